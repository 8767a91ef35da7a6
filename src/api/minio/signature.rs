//! Reads the signature of a request: AWS Signature Version 4, in the `Authorization` header.
//!
//! This file checks what needs no secret key: the format, the time, and the hash of the body. The
//! pipeline verifies the signature itself, in the transaction of the request. So a revoked access
//! key is refused at once.
//!
//! A signature may be repeated, because equal requests in one second have equal signatures.
//! Source: "Create a signed AWS API request", in the user guide of AWS IAM.

use chrono::NaiveDateTime;
use http::{StatusCode, header::AUTHORIZATION, request::Parts};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::error::MinioError;
use crate::logical::{SigV4Credential, parse_query};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";
const DATE: &str = "x-amz-date";
/// Maximum difference between the time of a request and the clock of this node, as in S3.
const MAX_CLOCK_SKEW_S: u64 = 15 * 60;
/// Maximum length of the `Authorization` header.
const MAX_HEADER_BYTES: usize = 1_024;
/// Maximum length of the query.
pub(super) const MAX_QUERY_BYTES: usize = 2_048;
/// The characters that the canonical query encodes: all but the unreserved ones of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

const OTHER_SCHEME: MinioError = MinioError::new(
    StatusCode::FORBIDDEN,
    "SignatureVersionNotSupported",
    "The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256.",
);
const MALFORMED: MinioError = MinioError::new(
    StatusCode::BAD_REQUEST,
    "AuthorizationHeaderMalformed",
    "The authorization header is malformed. Sign the request with AWS4-HMAC-SHA256 for the service s3.",
);
const UNSIGNED_HEADERS: MinioError = MinioError::new(
    StatusCode::BAD_REQUEST,
    "AccessDenied",
    "The headers Host and X-Amz-Date must be signed, and all signed headers must be present.",
);
const WRONG_DATE: MinioError = MinioError::new(
    StatusCode::BAD_REQUEST,
    "MalformedDate",
    "X-Amz-Date must have the format 20060102T150405Z, and the date of the credential.",
);
const WRONG_CLOCK: MinioError = MinioError::new(
    StatusCode::FORBIDDEN,
    "RequestTimeTooSkewed",
    "The difference between the request time and the server's time is too large.",
);
const WRONG_BODY: MinioError = MinioError::new(
    StatusCode::BAD_REQUEST,
    "XAmzContentSHA256Mismatch",
    "The provided 'x-amz-content-sha256' header does not match what was computed.",
);

/// The fields of the `Authorization` header.
struct Authorization<'a> {
    access_key: &'a str,
    /// `DATE/REGION/s3/aws4_request`. The region may be any text; `mc` sends an empty one.
    scope: &'a str,
    /// Names of headers, separated by semicolons.
    signed_headers: &'a str,
    signature: [u8; 32],
}

/// Returns the credential of a request for `mount`. `now_s` is in seconds since the Unix epoch.
///
/// # Errors
/// The request is not signed, or not in a valid way. Its time is wrong, or the hash of its body.
pub(super) fn read(
    head: &Parts,
    body: &[u8],
    mount: &str,
    now_s: i64,
) -> Result<SigV4Credential, MinioError> {
    let sent = head.headers.get(AUTHORIZATION).ok_or(MinioError::ACCESS_DENIED)?;
    if !sent.as_bytes().starts_with(ALGORITHM.as_bytes()) {
        return Err(OTHER_SCHEME);
    }
    let Authorization { access_key, scope, signed_headers, signature } =
        sent.to_str().ok().and_then(parse_authorization).ok_or(MALFORMED)?;
    let headers = canonical_headers(head, signed_headers).ok_or(UNSIGNED_HEADERS)?;
    let time = head.headers.get(DATE).and_then(|time| time.to_str().ok()).ok_or(WRONG_DATE)?;
    check_time(time, scope, now_s)?;
    let body_hash = body_hash(head, body)?;
    let query = canonical_query(head.uri.query().unwrap_or_default()).ok_or(MALFORMED)?;
    let (method, path) = (head.method.as_str(), head.uri.path());
    let request = [method, path, query.as_str(), headers.as_str(), signed_headers, body_hash.as_str()];
    let request_hash = hex::encode(Sha256::digest(request.join("\n")));
    Ok(SigV4Credential {
        access_key: access_key.to_owned(),
        scope: scope.to_owned(),
        string_to_sign: [ALGORITHM, time, scope, request_hash.as_str()].join("\n"),
        signature,
        mount: mount.to_owned(),
    })
}

fn parse_authorization(header: &str) -> Option<Authorization<'_>> {
    let fields = header.strip_prefix(ALGORITHM).filter(|_| header.len() <= MAX_HEADER_BYTES)?;
    let field = |name: &str| fields.split(',').find_map(|field| field.trim().strip_prefix(name));
    let (access_key, scope) = field("Credential=")?.split_once('/')?;
    let mut signature = [0; 32];
    hex::decode_to_slice(field("Signature=")?, &mut signature).ok()?;
    let is_for_s3 = scope.split('/').skip(2).eq(["s3", "aws4_request"]);
    is_for_s3.then_some(Authorization {
        access_key,
        scope,
        signed_headers: field("SignedHeaders=")?,
        signature,
    })
}

fn check_time(time: &str, scope: &str, now_s: i64) -> Result<(), MinioError> {
    let parsed = NaiveDateTime::parse_from_str(time, "%Y%m%dT%H%M%SZ").map_err(|_| WRONG_DATE)?;
    // Otherwise the signing key of one day would be valid forever.
    if time.split('T').next() != scope.split('/').next() {
        return Err(WRONG_DATE);
    }
    if parsed.and_utc().timestamp().abs_diff(now_s) > MAX_CLOCK_SKEW_S {
        return Err(WRONG_CLOCK);
    }
    Ok(())
}

/// Returns the hash of the body, as the signature covers it.
fn body_hash(head: &Parts, body: &[u8]) -> Result<String, MinioError> {
    let hash = hex::encode(Sha256::digest(body));
    match head.headers.get("x-amz-content-sha256") {
        // `mc` sends this over TLS. It is safe without a body.
        Some(sent) if sent == UNSIGNED_PAYLOAD && body.is_empty() => Ok(UNSIGNED_PAYLOAD.to_owned()),
        Some(sent) if sent != hash.as_str() => Err(WRONG_BODY),
        // Older versions of curl sign the hash without sending it.
        _ => Ok(hash),
    }
}

/// Returns a line `name:value` for each signed header.
///
/// `None` if one is missing or named twice, or if the host or the time is not signed.
fn canonical_headers(head: &Parts, signed_headers: &str) -> Option<String> {
    let names: Vec<&str> = signed_headers.split(';').collect();
    let is_lower_case = !signed_headers.bytes().any(|byte| byte.is_ascii_uppercase());
    let is_sorted = is_lower_case && names.is_sorted_by(|first, second| first < second);
    if !is_sorted || !names.contains(&"host") || !names.contains(&DATE) {
        return None;
    }
    let line = |name: &str| {
        let sent = head.headers.get_all(name).iter().map(|value| value.to_str().ok());
        let mut values = sent.collect::<Option<Vec<&str>>>()?;
        // HTTP/2 has the host in the URI.
        if values.is_empty() {
            values.push(head.uri.authority().filter(|_| name == "host")?.as_str());
        }
        let trimmed = values.iter().map(|value| value.split_ascii_whitespace().collect::<Vec<_>>().join(" "));
        Some(format!("{name}:{}\n", trimmed.collect::<Vec<_>>().join(",")))
    };
    names.into_iter().map(line).collect()
}

/// Returns the parameters in their sorted and encoded form. `None` if one is invalid or repeated.
fn canonical_query(query: &str) -> Option<String> {
    let encode = |text: &str| utf8_percent_encode(text, ENCODED).to_string();
    let pair = |(name, value): (&String, &Value)| Some((encode(name), encode(value.as_str()?)));
    let mut pairs = parse_query(query).ok()?.iter().map(pair).collect::<Option<Vec<_>>>()?;
    pairs.sort_unstable();
    Some(pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use keystead_fuzz::{Bounds, check};

    use super::*;
    use crate::{secret::SecretString, token::access_key::is_signed_with};

    const EMPTY_HASH: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    /// A request of `mc admin kms key list`, with the secret key `secretsecret`.
    const LIST: &str = "/minio/kms/v1/key/list?pattern=%2A";
    const SIGNED: &str = "AWS4-HMAC-SHA256 Credential=AKID/20261226//s3/aws4_request, \
                          SignedHeaders=host;x-amz-content-sha256;x-amz-date, \
                          Signature=d362d5b5b31d435fc7da592ed76ab34f328e6a46851673e1aa16b8cff7ab8677";
    const SIGNED_AT_S: i64 = 1_798_253_600;

    fn head(uri: &str, authorization: &str) -> Parts {
        let mut request = http::Request::get(uri).header(AUTHORIZATION, authorization);
        if uri.starts_with('/') {
            request = request.header("host", "localhost:19555");
        }
        let request = request.header(DATE, "20261226T025320Z").header("x-amz-content-sha256", EMPTY_HASH);
        request.body(()).unwrap().into_parts().0
    }

    fn verifies(head: &Parts, secret: &str) -> bool {
        is_signed_with(
            &read(head, b"", "transit/", SIGNED_AT_S).unwrap(),
            &SecretString::new(secret.to_owned()),
        )
    }

    #[test]
    fn signature_covers_host_path_and_query() {
        for uri in [LIST, "/minio/kms/v1/key/list?pattern=*", &format!("https://localhost:19555{LIST}")] {
            assert!(verifies(&head(uri, SIGNED), "secretsecret"), "{uri}");
        }
        assert!(!verifies(&head(LIST, SIGNED), "secretsecreT"));
        for uri in [
            "/minio/kms/v1/key/list?pattern=a",
            "/minio/kms/v1/key/list?pattern=%2A&a",
            "/minio/kms/v1/key/status?pattern=%2A",
            &format!("https://localhost:19556{LIST}"),
        ] {
            assert!(!verifies(&head(uri, SIGNED), "secretsecret"), "{uri}");
        }
    }

    #[test]
    fn clock_may_differ_by_15_minutes() {
        for (skew_s, error) in
            [(-901, Some(WRONG_CLOCK)), (-900, None), (900, None), (901, Some(WRONG_CLOCK))]
        {
            assert_eq!(
                read(&head(LIST, SIGNED), b"", "transit/", SIGNED_AT_S + skew_s).err(),
                error,
                "{skew_s}"
            );
        }
    }

    #[test]
    fn incomplete_signatures_are_refused() {
        for (part, replacement, error) in [
            ("AWS4-HMAC-SHA256", "AWS", OTHER_SCHEME),
            ("/s3/", "/kms/", MALFORMED),
            ("aws4_request", "aws4_request/x", MALFORMED),
            ("Signature=d3", "Signature=", MALFORMED),
            ("AKID", &"A".repeat(1_000), MALFORMED),
            ("host;", "", UNSIGNED_HEADERS),
            (";x-amz-date", "", UNSIGNED_HEADERS),
            ("host;", "host;host;", UNSIGNED_HEADERS),
            ("host;", "Host;host;", UNSIGNED_HEADERS),
            ("host;", "accept;host;", UNSIGNED_HEADERS),
            ("host;", ";host;", UNSIGNED_HEADERS),
            ("20261226", "20261225", WRONG_DATE),
        ] {
            let head = head(LIST, &SIGNED.replace(part, replacement));
            assert_eq!(read(&head, b"", "transit/", SIGNED_AT_S).err(), Some(error), "{part} {replacement}");
        }
        assert_eq!(read(&head(LIST, SIGNED), b"x", "transit/", SIGNED_AT_S).err(), Some(WRONG_BODY));
    }

    #[test]
    fn fuzz_aws_signatures() {
        let bounds = Bounds { base_bytes: 64 << 10, bytes_per_byte: 256 };
        check!(vec![format!("{LIST}\n{SIGNED}").into_bytes()], bounds, |input: &[u8]| {
            let Ok(text) = std::str::from_utf8(input) else { return };
            let Some((uri, authorization)) = text.split_once('\n') else { return };
            if uri.parse::<http::Uri>().is_err() || authorization.parse::<http::HeaderValue>().is_err() {
                return;
            }
            let head = head(uri, authorization);
            if read(&head, b"", "transit/", SIGNED_AT_S).is_ok() && verifies(&head, "secretsecret") {
                // The signature fits no other request.
                assert_eq!(head.uri.path(), "/minio/kms/v1/key/list");
                assert_eq!(canonical_query(head.uri.query().unwrap()).unwrap(), "pattern=%2A");
            }
        });
    }
}
