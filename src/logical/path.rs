//! The decoded path of a request.
//!
//! Policies, the router and the engines all use the same decoded path. Paths that can be
//! interpreted in two ways are refused, whatever their encoding: relative and empty segments,
//! control characters, and invalid UTF-8. Clients do not need them, and each of them has been used
//! to bypass a policy in some product.

use percent_encoding::percent_decode_str;

/// Maximum length of a decoded path in bytes.
pub const MAX_PATH_BYTES: usize = 8_192;
/// Maximum number of segments in a path.
pub const MAX_PATH_SEGMENTS: usize = 96;
/// Maximum length of a path segment in bytes.
pub const MAX_SEGMENT_BYTES: usize = 4_096;

/// The reason why the path of a request was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestPathError {
    /// A `%` is not followed by two hexadecimal digits.
    #[error("invalid percent-encoding in path")]
    InvalidEncoding,
    /// The decoded bytes are not valid UTF-8.
    #[error("path contains invalid UTF-8 characters")]
    InvalidUtf8,
    /// The decoded path contains a control character.
    #[error("path contains control characters")]
    ControlCharacter,
    /// A segment is `.` or `..`.
    #[error("vault request paths must be canonical and not relative")]
    Relative,
    /// A segment is empty.
    #[error("vault request paths must be canonical and not relative")]
    EmptySegment,
    /// The path, or one of its segments, is too long, or it has too many segments.
    #[error("path too long")]
    TooLong,
}

/// The decoded path of a request below `/v1/`, such as `secret/data/app`.
///
/// It is empty for `/v1/` itself.
///
/// Some things have several names, see [`canonical`](crate::core::pipeline::canonical). A policy must permit
/// both the canonical path and the path as sent, or at least not deny the alias that was sent.
/// Everything else uses the canonical path.
#[derive(Clone, PartialEq, Eq)]
pub struct RequestPath {
    /// The canonical path.
    text: String,
    /// The path as sent, if it differs from the canonical one.
    sent: Option<Box<str>>,
    /// The canonical path before its aliases were replaced, if it had any.
    with_aliases: Option<Box<str>>,
    /// Index of the first segment that policies compare without case. It is 3 for `sys/policies/acl/Admin`.
    folded_from: Option<usize>,
}

// A path can contain the name of a secret, so `Debug` does not print it.
impl std::fmt::Debug for RequestPath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RequestPath(..)")
    }
}

impl RequestPath {
    /// Decodes and checks the part of a URL after `/v1/`.
    pub fn from_encoded(encoded: &str) -> Result<Self, RequestPathError> {
        Self::from_decoded(percent_decode(encoded)?)
    }

    /// Checks a path that is already decoded.
    pub fn from_decoded(text: String) -> Result<Self, RequestPathError> {
        if text.len() > MAX_PATH_BYTES {
            return Err(RequestPathError::TooLong);
        }
        if text.chars().any(char::is_control) {
            return Err(RequestPathError::ControlCharacter);
        }
        let body = text.strip_suffix('/').unwrap_or(&text);
        if !text.is_empty() {
            let mut count = 0;
            for segment in body.split('/') {
                count += 1;
                match segment {
                    "" => return Err(RequestPathError::EmptySegment),
                    "." | ".." => return Err(RequestPathError::Relative),
                    _ if segment.len() > MAX_SEGMENT_BYTES => return Err(RequestPathError::TooLong),
                    _ => {}
                }
            }
            if count > MAX_PATH_SEGMENTS {
                return Err(RequestPathError::TooLong);
            }
        }
        Ok(Self::for_policies(text))
    }

    /// Creates a path that only policies are asked about, so it need not be valid.
    pub fn for_policies(text: String) -> Self {
        Self { text, sent: None, with_aliases: None, folded_from: None }
    }

    /// Returns the canonical path. For a LIST request, it ends with a slash.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the path as the client sent it. Only policies and messages may use it.
    pub fn sent(&self) -> &str {
        self.sent.as_deref().unwrap_or(&self.text)
    }

    /// Returns the path as the client sent it, if it differs from the canonical one.
    pub fn sent_if_different(&self) -> Option<&str> {
        self.sent.as_deref()
    }

    /// Returns the canonical path with the aliases that the client has sent, if it has sent any.
    pub fn with_aliases(&self) -> Option<&str> {
        self.with_aliases.as_deref()
    }

    /// Returns the index of the segment from which policies ignore the case, if there is one.
    pub fn folded_from(&self) -> Option<usize> {
        self.folded_from
    }

    /// Replaces the canonical path by another spelling, whose case does not matter from a segment on.
    pub fn set_canonical(&mut self, canonical: String, folded_from: Option<usize>) {
        let before = std::mem::replace(&mut self.text, canonical);
        let sent = self.sent.take().unwrap_or_else(|| before.into_boxed_str());
        self.sent = (*sent != *self.text).then_some(sent);
        (self.with_aliases, self.folded_from) = (None, folded_from);
    }

    /// Replaces the canonical path by one that has the stored names of its objects.
    pub fn set_own_names(&mut self, own: String, folded_from: Option<usize>) {
        let with_aliases =
            self.with_aliases.take().or_else(|| (own != self.text).then(|| self.as_str().into()));
        self.set_canonical(own, folded_from.or(self.folded_from));
        self.with_aliases = with_aliases;
    }

    /// Whether the path ends with a slash.
    pub fn is_folder(&self) -> bool {
        self.text.ends_with('/')
    }

    /// Appends a slash, unless the path is empty or has one.
    ///
    /// Must be called before [`RequestPath::set_canonical`].
    pub fn into_folder(mut self) -> Self {
        if !self.text.is_empty() && !self.is_folder() {
            self.text.push('/');
        }
        self
    }

    /// Returns the segments of the canonical path.
    #[cfg(test)]
    pub fn segments(&self) -> impl Iterator<Item = &str> {
        segments(&self.text)
    }
}

/// Returns the non-empty segments of a path.
pub fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|segment| !segment.is_empty())
}

/// Decodes `%XX`. A `+` is a space only in forms, not in paths.
fn percent_decode(encoded: &str) -> Result<String, RequestPathError> {
    if encoded.len() > 3 * MAX_PATH_BYTES {
        return Err(RequestPathError::TooLong);
    }
    if !has_valid_escapes(encoded) {
        return Err(RequestPathError::InvalidEncoding);
    }
    Ok(percent_decode_str(encoded).decode_utf8().map_err(|_| RequestPathError::InvalidUtf8)?.into_owned())
}

/// Whether two hexadecimal digits follow each `%`. The decoder would keep any other `%` as it is.
pub(super) fn has_valid_escapes(encoded: &str) -> bool {
    encoded.split('%').skip(1).all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_decoded_exactly_once() {
        for (sent, seen) in [
            ("secret/data/a", "secret/data/a"),
            ("", ""),
            ("secret/", "secret/"),
            ("kp%2Fa", "kp/a"),
            ("a%252Fb", "a%2Fb"),
            ("a%252e%252e/b", "a%2e%2e/b"),
            ("a+b", "a+b"),
            ("a%20b", "a b"),
            ("a%3Fb%23c", "a?b#c"),
            ("x..y/..a/.../b", "x..y/..a/.../b"),
            ("\\..", "\\.."),
            ("%C3%A9", "é"),
        ] {
            assert_eq!(RequestPath::from_encoded(sent).unwrap().as_str(), seen, "{sent}");
        }
    }

    #[test]
    fn ambiguous_paths_are_refused_in_every_encoding() {
        use RequestPathError::*;
        for (sent, error) in [
            ("a/../b", Relative),
            ("a/%2e%2e/b", Relative),
            ("a/.%2E/b", Relative),
            ("..%2Fb", Relative),
            ("a/./b", Relative),
            ("a/%2e", Relative),
            ("a/..", Relative),
            ("a/../", Relative),
            ("a//b", EmptySegment),
            ("a/%2Fb", EmptySegment),
            ("a//", EmptySegment),
            ("/a", EmptySegment),
            ("/", EmptySegment),
            ("a%00b", ControlCharacter),
            ("a%0ab", ControlCharacter),
            ("a%7f", ControlCharacter),
            ("a%c2%80", ControlCharacter),
            ("a%ff", InvalidUtf8),
            ("a%c0%ae", InvalidUtf8),
            ("a%zz", InvalidEncoding),
            ("a%4", InvalidEncoding),
            ("a%", InvalidEncoding),
        ] {
            assert_eq!(RequestPath::from_encoded(sent), Err(error), "{sent}");
        }
    }

    #[test]
    fn length_and_depth_are_limited() {
        let deep = vec!["a"; MAX_PATH_SEGMENTS + 1].join("/");
        assert_eq!(RequestPath::from_encoded(&deep), Err(RequestPathError::TooLong));
        let long = "a".repeat(MAX_SEGMENT_BYTES + 1);
        assert_eq!(RequestPath::from_encoded(&long), Err(RequestPathError::TooLong));
        let longer = "%41".repeat(MAX_PATH_BYTES + 1);
        assert_eq!(RequestPath::from_encoded(&longer), Err(RequestPathError::TooLong));
    }

    #[test]
    fn debug_does_not_print_the_path() {
        let path = RequestPath::from_encoded("secret/data/payroll").unwrap();
        assert_eq!(format!("{path:?}"), "RequestPath(..)");
    }
}
