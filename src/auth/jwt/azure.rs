//! Groups from Microsoft Graph. Entra ID leaves them out of the token of a user with more than 200.

use bytes::Bytes;
use http::header;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{
    Refusal,
    claims::Claims,
    provider::{Provider, json_object, unreachable},
};
use crate::{framework::HttpClient, secret::SecretString};

/// The endpoint with the groups of the user of an access token.
const OWN_GROUPS: &str = "https://graph.microsoft.com/v1.0/me/getMemberObjects";
/// Tokens still name the retired Azure AD Graph. Microsoft Graph has the same paths.
const SUCCESSORS: [(&str, &str); 2] = [
    ("https://graph.windows.net/", "https://graph.microsoft.com/v1.0/"),
    ("https://graph.microsoftazure.us/", "https://graph.microsoft.us/v1.0/"),
];

/// Adds the claim `name` to the claims of an ID token, if the groups are not in the token.
pub(super) async fn add_groups(
    claims: &mut Claims,
    name: &str,
    access_token: &SecretString,
    provider: &Provider,
    http: &HttpClient,
) -> Result<(), Refusal> {
    let name = name.trim_start_matches('/');
    let url = match provider.config.is_azure && !name.is_empty() {
        true if provider.always_fetches_groups => Some(OWN_GROUPS.to_owned()),
        true if claims.0[name].is_null() => source_url(&claims.0, name),
        _ => None,
    };
    let Some(url) = url else { return Ok(()) };
    if !url.starts_with("https://") && provider.config.oidc_discovery_url.starts_with("https://") {
        return Err(unreachable("the source of the groups has no https URL".to_owned()));
    }
    let bearer = Zeroizing::new(format!("Bearer {}", access_token.expose()));
    let headers = [(header::AUTHORIZATION, bearer.as_str()), (header::CONTENT_TYPE, "application/json")];
    let body = Bytes::from_static(br#"{"securityEnabledOnly":false}"#);
    let mut answer = json_object(http.send("POST", &url, &headers, Some(body)).await).map_err(unreachable)?;
    claims.0[name] = answer.remove("value").unwrap_or_default();
    Ok(())
}

/// Returns the URL of a distributed claim (OpenID Connect Core 1.0, section 5.6.2).
fn source_url(claims: &Value, name: &str) -> Option<String> {
    let url = claims["_claim_sources"][claims["_claim_names"][name].as_str()?]["endpoint"].as_str()?;
    let moved = SUCCESSORS.iter().find_map(|(old, new)| Some(format!("{new}{}", url.strip_prefix(old)?)));
    Some(moved.unwrap_or_else(|| url.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn retired_graph_is_replaced_by_its_successor() {
        let source = json!({ "endpoint": "https://graph.windows.net/t/users/u/getMemberObjects" });
        let claims = json!({ "_claim_names": { "groups": "a" }, "_claim_sources": { "a": source } });
        let expected = "https://graph.microsoft.com/v1.0/t/users/u/getMemberObjects";
        assert_eq!(source_url(&claims, "groups").as_deref(), Some(expected));
        assert_eq!(source_url(&claims, "roles"), None);
    }
}
