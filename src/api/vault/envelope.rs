//! Renders responses as JSON documents, with the keys in the same order as Vault.

use std::borrow::Cow;

use keystead_storage::RequestId;
use serde::{
    Serialize, Serializer,
    ser::{SerializeMap, SerializeStruct},
};

use super::status::errors;
use crate::logical::{ApiError, KvVersion, Logical, Response, ResponseBody, go_json, uuid};

/// The body and the content type of an HTTP response.
pub struct Rendered {
    /// The body. `None` if the response has none, or it is not text. JSON documents end in a newline.
    pub body: Option<String>,
    /// The content type. As in Vault, it is also set without a body, but not on redirects.
    pub content_type: Option<Cow<'static, str>>,
}

const JSON: &str = "application/json";

/// Renders a response as the JSON document that Vault would send.
pub fn render(response: Response) -> Rendered {
    let json = |body: String| Rendered { body: Some(body + "\n"), content_type: Some(JSON.into()) };
    match response.result {
        Ok(ResponseBody::NoContent) => Rendered { body: None, content_type: Some(JSON.into()) },
        Ok(ResponseBody::Logical(logical) | ResponseBody::NotFound(logical)) => {
            json(go_json::to_string(&Envelope { id: response.id, logical: &logical }))
        }
        Ok(ResponseBody::KvVersion(secret)) => json(secret_document(response.id, &secret)),
        Ok(ResponseBody::Raw(body) | ResponseBody::Health { body, .. }) => json(body),
        Ok(ResponseBody::Text { content_type, body }) => {
            Rendered { body: Some(body), content_type: Some(content_type.into()) }
        }
        Ok(ResponseBody::Download(download)) => {
            Rendered { body: None, content_type: Some(download.content_type().into()) }
        }
        Ok(ResponseBody::Redirect { .. } | ResponseBody::Http(_)) => {
            Rendered { body: None, content_type: None }
        }
        Err(error) => json(go_json::to_string(&Errors(&error))),
    }
}

/// The same document as [`Envelope`], without parsing the stored secret.
fn secret_document(id: RequestId, secret: &KvVersion) -> String {
    let mut out = String::with_capacity(secret.text.len() + 512);
    out.push_str("{\"request_id\":\"");
    out.push_str(&uuid::format(&id.0));
    out.push_str("\",\"lease_id\":\"\",\"renewable\":false,\"lease_duration\":0,\"data\":{\"data\":");
    go_json::push_escaped(&mut out, secret.text.expose());
    out.push_str(",\"metadata\":");
    out.push_str(&go_json::to_string(&secret.metadata));
    out.push_str("},\"wrap_info\":null,\"warnings\":");
    match secret.warnings.as_slice() {
        [] => out.push_str("null"),
        warnings => out.push_str(&go_json::to_string(warnings)),
    }
    out.push_str(",\"auth\":null,\"mount_type\":\"");
    out.push_str(&secret.mount_type);
    out.push_str("\"}");
    out
}

struct Errors<'a>(&'a ApiError);

impl Serialize for Errors<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut document = serializer.serialize_struct("Errors", 1)?;
        document.serialize_field("errors", &errors(self.0))?;
        if let ApiError::InvalidWithData(_, data) = self.0 {
            let data: serde_json::Value = serde_json::from_str(data).map_err(serde::ser::Error::custom)?;
            document.serialize_field("data", &data)?;
        }
        document.end()
    }
}

struct Envelope<'a> {
    id: RequestId,
    logical: &'a Logical,
}

impl Serialize for Envelope<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let logical = self.logical;
        let mut document = serializer.serialize_map(None)?;
        if let (true, Some(data)) = (logical.also_top_level, &logical.data) {
            for (name, value) in data {
                document.serialize_entry(name, value)?;
            }
        }
        // With `wrap_info`, the id is empty. The client gets an id when it unwraps the response.
        let id = if logical.wrap_info.is_some() { String::new() } else { uuid::format(&self.id.0) };
        document.serialize_entry("request_id", &id)?;
        document.serialize_entry("lease_id", &logical.lease_id)?;
        document.serialize_entry("renewable", &logical.renewable)?;
        document.serialize_entry("lease_duration", &logical.lease_duration_s)?;
        document.serialize_entry("data", &logical.data)?;
        document.serialize_entry("wrap_info", &logical.wrap_info)?;
        let warnings = (!logical.warnings.is_empty()).then_some(&logical.warnings);
        document.serialize_entry("warnings", &warnings)?;
        document.serialize_entry("auth", &logical.auth)?;
        document.serialize_entry("mount_type", &logical.mount_type)?;
        document.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::text_to_map;

    fn body(result: Result<ResponseBody, ApiError>) -> String {
        let rendered = render(Response { id: RequestId([0x4a; 16]), result });
        assert_eq!(rendered.content_type.as_deref(), Some("application/json"));
        rendered.body.unwrap_or_default()
    }

    #[test]
    fn the_envelope_is_vaults_byte_for_byte() {
        let data = text_to_map(r#"{"b":2.50,"a":"<x>&"}"#).unwrap();
        assert_eq!(
            body(Ok(ResponseBody::data(data.clone()))),
            concat!(
                r#"{"request_id":"4a4a4a4a-4a4a-4a4a-4a4a-4a4a4a4a4a4a","lease_id":"","renewable":false,"#,
                r#""lease_duration":0,"data":{"a":"\u003cx\u003e\u0026","b":2.50},"wrap_info":null,"#,
                r#""warnings":null,"auth":null,"mount_type":""}"#,
                "\n"
            )
        );
        let shown = body(Ok(ResponseBody::data_and_top_level(data).with_warnings(vec!["w".to_owned()])));
        assert!(shown.starts_with(r#"{"a":"\u003cx\u003e\u0026","b":2.50,"request_id":"#), "{shown}");
        assert!(shown.contains(r#""warnings":["w"],"auth":null,"mount_type":""}"#), "{shown}");
    }

    #[test]
    fn a_secret_is_shown_as_the_same_data_would_be() {
        let text = r#"{"a<b":"x&y>\u2028\"\\é","n":2.50,"o":{"l":[1,null,true]}}"#;
        let text = text.replace("\\u2028", "\u{2028}");
        let metadata = text_to_map(r#"{"version":3,"custom_metadata":{"<k>":"v"}}"#).unwrap();
        for warnings in [Vec::new(), vec!["<w>".to_owned()]] {
            let mut data = text_to_map("{}").unwrap();
            data.insert("data".to_owned(), text_to_map(&text).unwrap().into());
            data.insert("metadata".to_owned(), metadata.clone().into());
            let (text, metadata) = (text.clone().into(), metadata.clone());
            let secret = KvVersion { text, metadata, warnings: warnings.clone(), mount_type: String::new() };
            let [mut secret, mut data] =
                [ResponseBody::KvVersion(secret), ResponseBody::data(data).with_warnings(warnings)];
            secret.set_mount_type("kv");
            data.set_mount_type("kv");
            let shown = body(Ok(secret));
            assert!(shown.ends_with("\"mount_type\":\"kv\"}\n"), "{shown}");
            assert_eq!(shown, body(Ok(data)));
        }
    }

    #[test]
    fn errors_are_wrapped_only_where_vault_wraps_them() {
        for (error, expected) in [
            (ApiError::NotFound, r#"{"errors":[]}"#),
            (ApiError::unauthenticated(), r#"{"errors":["permission denied"]}"#),
            (
                ApiError::InvalidToken,
                r#"{"errors":["2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n"]}"#,
            ),
            (ApiError::PermissionDenied, r#"{"errors":["1 error occurred:\n\t* permission denied\n\n"]}"#),
            (
                ApiError::UnsupportedPath { authenticated: true },
                r#"{"errors":["1 error occurred:\n\t* unsupported path\n\n"]}"#,
            ),
            (ApiError::UnsupportedPath { authenticated: false }, r#"{"errors":["unsupported path"]}"#),
            (
                ApiError::NoRoute("x/y".to_owned()),
                r#"{"errors":["no handler for route \"x/y\". route entry not found."]}"#,
            ),
            (ApiError::Sealed, r#"{"errors":["Vault is sealed"]}"#),
        ] {
            assert_eq!(body(Err(error)), format!("{expected}\n"));
        }
    }

    #[test]
    fn nothing_to_say_has_a_type_and_no_body() {
        assert_eq!(body(Ok(ResponseBody::NoContent)), "");
        let redirect = ResponseBody::Redirect { location: String::new() };
        let rendered = render(Response { id: RequestId::NONE, result: Ok(redirect) });
        assert!(rendered.body.is_none() && rendered.content_type.is_none());
    }
}
