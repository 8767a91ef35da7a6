//! The endpoints of the KES API, and the parsed head of a request.

use http::{Method, StatusCode, request::Parts};
use percent_encoding::percent_decode_str;

use super::{KesError, KesResult, Listing};
use crate::{
    api::listener::{VaultRequest, client_key_hash},
    policy::kes::{DESCRIBE_SELF, is_valid_name, is_valid_prefix},
};

/// Maximum length of a request body, as in KES.
pub(super) const MAX_BODY_BYTES: usize = 1_000_000;

/// The operation of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Version,
    Ready,
    Status,
    Metrics,
    Api,
    CreateKey,
    ImportKey,
    DescribeKey,
    DeleteKey,
    Generate,
    Encrypt,
    Decrypt,
    Hmac,
    List(Listing),
    DescribePolicy,
    ReadPolicy,
    DescribeIdentity,
    DescribeSelf,
    ErrorLog,
    AuditLog,
}

/// An endpoint of the KES API.
#[derive(Debug)]
pub struct Endpoint {
    /// The HTTP method. An endpoint for PUT also accepts POST.
    pub method: &'static str,
    /// The path. If it ends in a slash, a name follows.
    pub path: &'static str,
    pub(super) action: Action,
}

const fn endpoint(method: &'static str, path: &'static str, action: Action) -> Endpoint {
    Endpoint { method, path, action }
}

/// All endpoints.
pub(super) static ENDPOINTS: &[Endpoint] = &[
    endpoint("PUT", "/v1/key/generate/", Action::Generate),
    endpoint("PUT", "/v1/key/decrypt/", Action::Decrypt),
    endpoint("PUT", "/v1/key/encrypt/", Action::Encrypt),
    endpoint("PUT", "/v1/key/hmac/", Action::Hmac),
    endpoint("PUT", "/v1/key/create/", Action::CreateKey),
    endpoint("PUT", "/v1/key/import/", Action::ImportKey),
    endpoint("GET", "/v1/key/describe/", Action::DescribeKey),
    endpoint("GET", "/v1/key/list/", Action::List(Listing::Keys)),
    endpoint("DELETE", "/v1/key/delete/", Action::DeleteKey),
    endpoint("GET", "/v1/policy/describe/", Action::DescribePolicy),
    endpoint("GET", "/v1/policy/read/", Action::ReadPolicy),
    endpoint("GET", "/v1/policy/list/", Action::List(Listing::Policies)),
    endpoint("GET", "/v1/identity/describe/", Action::DescribeIdentity),
    endpoint("GET", "/v1/identity/list/", Action::List(Listing::Identities)),
    endpoint("GET", DESCRIBE_SELF, Action::DescribeSelf),
    endpoint("GET", "/v1/log/error", Action::ErrorLog),
    endpoint("GET", "/v1/log/audit", Action::AuditLog),
    endpoint("GET", "/v1/ready", Action::Ready),
    endpoint("GET", "/v1/status", Action::Status),
    endpoint("GET", "/v1/metrics", Action::Metrics),
    endpoint("GET", "/v1/api", Action::Api),
    endpoint("GET", "/version", Action::Version),
];

impl Endpoint {
    /// Returns the rest of a path that belongs to this endpoint.
    fn argument<'p>(&self, path: &'p str) -> Option<&'p str> {
        match self.path.strip_suffix('/') {
            // Clients leave out the slash before an empty prefix.
            Some(bare) if bare != path => path.strip_prefix(self.path),
            bare => (bare.unwrap_or(self.path) == path).then_some(""),
        }
    }

    /// Checks the rest of a path, and returns the name or the prefix in it.
    fn name<'p>(&self, argument: &'p str) -> KesResult<&'p str> {
        // Unlike those of KES, the messages do not repeat the name.
        let invalid = |text: String| Err(KesError::new(StatusCode::BAD_REQUEST, text));
        if let Action::List(_) = self.action {
            let prefix = argument.strip_suffix('*').unwrap_or(argument);
            return match is_valid_prefix(prefix) {
                true => Ok(prefix),
                false => invalid("listing pattern is empty, too long or is invalid".to_owned()),
            };
        }
        if self.path.ends_with('/') && !is_valid_name(argument) {
            let subject = self.path.split('/').nth(2).unwrap_or_default();
            return invalid(format!("{subject} name is empty, too long or contains invalid characters"));
        }
        Ok(argument)
    }
}

/// A request to an endpoint of the KES API, without its body.
pub struct Call {
    /// The endpoint.
    pub endpoint: &'static Endpoint,
    /// The decoded path, which policies match.
    pub path: String,
    /// The valid name of a key, a policy or an identity. For a listing, the prefix without `*`.
    pub name: String,
    identity: Option<String>,
    /// Address and port of the client. The router sets it.
    pub(super) client_address: String,
    /// The request that has passed the layers of a vault's listener.
    pub(super) vault: Option<Box<VaultRequest>>,
}

impl Call {
    /// Finds the endpoint of a request, and checks its method and the name in its path.
    pub(super) fn parse(head: &Parts) -> KesResult<Self> {
        let path = percent_decode_str(head.uri.path()).decode_utf8_lossy();
        let found = ENDPOINTS.iter().find_map(|endpoint| Some((endpoint, endpoint.argument(&path)?)));
        let (endpoint, argument) =
            found.ok_or_else(|| KesError::new(StatusCode::NOT_FOUND, "404 page not found"))?;
        let method = if head.method == Method::POST { "PUT" } else { head.method.as_str() };
        if method != endpoint.method {
            let text = format!("method not allowed: use {}", endpoint.method);
            return Err(KesError::new(StatusCode::METHOD_NOT_ALLOWED, text));
        }
        let identity = client_key_hash(head).map(str::to_owned);
        let name = match endpoint.action {
            Action::DescribeSelf => identity.clone().ok_or(KesError::NO_CERTIFICATE)?,
            _ => endpoint.name(argument)?.to_owned(),
        };
        let path = [endpoint.path, argument].concat();
        Ok(Self { endpoint, path, name, identity, client_address: String::new(), vault: None })
    }

    /// Returns the identity of the client.
    ///
    /// # Errors
    /// The client has sent no TLS certificate.
    pub fn identity(&self) -> KesResult<&str> {
        self.identity.as_deref().ok_or(KesError::NO_CERTIFICATE)
    }

    /// Returns the same call as a new request.
    pub(super) fn repeated(&self) -> Self {
        Self {
            endpoint: self.endpoint,
            path: self.path.clone(),
            name: self.name.clone(),
            identity: self.identity.clone(),
            client_address: self.client_address.clone(),
            vault: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use keystead_fuzz::{Bounds, check};

    use super::*;

    #[test]
    fn fuzz_kes_path() {
        let samples =
            ["/v1/key/describe/my-key", "/v1/key/list/a%2A", "/v1/key%2Flist", "/v1/policy/read/..%2Fa"];
        let bounds = Bounds { base_bytes: 16 << 10, bytes_per_byte: 32 };
        check!(samples.map(|text| text.as_bytes().to_vec()).to_vec(), bounds, |input: &[u8]| {
            let Ok(request) = http::Request::get(input).body(()) else { return };
            let Ok(call) = Call::parse(&request.into_parts().0) else { return };
            // The name is one segment of a vault path, and policies see the same one.
            assert!(call.name.len() <= 80 && !call.name.contains(['/', '.', '%', '*']));
            assert_eq!(call.path.trim_end_matches('*'), [call.endpoint.path, &call.name].concat());
        });
    }
}
