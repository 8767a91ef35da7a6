//! The backend of a `listener "kes"`: each call is one request on a transit mount.
//!
//! The request has the client's identity as its credential. The pipeline authorizes and audits it.

use std::sync::Arc;

use axum::{
    Router,
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{StatusCode, request::Parts};
use keystead_client::{
    KeyMetadata,
    documents::{rfc3339, unix_ms},
};
use keystead_keys::KesCipher;
use serde::Deserialize as _;
use serde_json::{Map, Value};
use tokio::sync::watch;

use super::{
    Backend, Call, Created, DataKey, IdentityInfo, KesError, KesResult, KeyInfo, Listing, PolicyInfo,
    call::Action, router::router,
};
use crate::{
    api::listener::{FrontEnd, ListenerRules, VaultRequest},
    config::KesListenerConfig,
    core::{Core, pipeline::RequestContext},
    logical::{
        ApiError, Credential, KesCredential, KeyErrorCode,
        Operation::{Delete, List, Read, Update},
        Request, RequestPath, ResponseBody, json,
    },
    policy::kes::{KesPolicy, is_valid_name},
    secret::{SecretBytes, fill_random},
};

/// The version of a key that computes its HMACs.
///
/// An HMAC of KES does not name a version, and MinIO derives its root credentials from one.
const HMAC_VERSION: u32 = 1;
/// The tag of a key with the identity that created it.
const CREATED_BY: &str = "created_by";

/// The front end of a `listener "kes"`.
#[derive(Clone)]
pub struct KesApi {
    core: Arc<Core>,
    config: KesListenerConfig,
    shutdown: watch::Receiver<bool>,
}

impl KesApi {
    /// Creates the front end. Its log streams end when `shutdown` becomes true.
    pub fn new(core: Arc<Core>, config: KesListenerConfig, shutdown: watch::Receiver<bool>) -> Self {
        Self { core, config, shutdown }
    }

    /// Returns the request on the transit mount that a call stands for, without its fields.
    fn vault_request(&self, call: &Call) -> KesResult<VaultRequest> {
        let (mount, name) = (&self.config.mount, call.name.as_str());
        let (operation, path) = match call.endpoint.action {
            Action::Generate => (Update, format!("{mount}datakey/plaintext/{name}")),
            Action::Encrypt => (Update, format!("{mount}encrypt/{name}")),
            Action::Decrypt => (Update, format!("{mount}decrypt/{name}")),
            Action::Hmac => (Update, format!("{mount}hmac/{name}")),
            Action::CreateKey => (Update, format!("{mount}keys/{name}")),
            Action::ImportKey => (Update, format!("{mount}keys/{name}/import-kes")),
            Action::DescribeKey => (Read, format!("{mount}keys/{name}/metadata")),
            Action::DeleteKey => (Delete, format!("{mount}keys/{name}")),
            Action::List(Listing::Keys) => (List, format!("{mount}keys/")),
            Action::List(Listing::Policies) => (List, format!("{mount}kes/policies/")),
            Action::List(Listing::Identities) => (List, format!("{mount}kes/identities/")),
            Action::DescribePolicy | Action::ReadPolicy => (Read, format!("{mount}kes/policies/{name}")),
            Action::DescribeIdentity | Action::DescribeSelf if self.admin() != Some(name) => {
                (Read, format!("{mount}kes/identities/{name}"))
            }
            // The router has the answer. The request only authorizes and audits the call.
            _ => (Read, format!("{mount}kes/status")),
        };
        let path = RequestPath::from_decoded(path);
        let path = path.map_err(|error| KesError::new(StatusCode::BAD_REQUEST, error.to_string()))?;
        let mut request = Request::with_uri(operation, path, String::new());
        request.client_address.clone_from(&call.client_address);
        if call.endpoint.action != Action::Version {
            let identity = call.identity()?;
            request.credential = Some(Box::new(Credential::Kes(KesCredential {
                identity: identity.to_owned(),
                is_admin: self.admin() == Some(identity),
                mount: mount.clone(),
                api_path: call.path.clone(),
            })));
        }
        Ok(VaultRequest { request, context: RequestContext::default() })
    }

    /// Runs the request of a call with these fields, and waits until it is audited.
    async fn run(&self, mut call: Call, fields: Map<String, Value>) -> KesResult<Data> {
        let mut vault = match call.vault.take() {
            Some(vault) => vault,
            None => Box::new(self.vault_request(&call)?),
        };
        vault.request.data = fields;
        // Boxed, because the future of the router would have a copy for each endpoint.
        let (response, completion) = Box::pin(self.core.handle_request(vault.request, vault.context)).await;
        let result = response.result.map(|mut body| match &mut body {
            ResponseBody::Logical(logical) => Data(logical.data.take().unwrap_or_default()),
            _ => Data::default(),
        });
        match (completion.finish().await.and(result), call.endpoint.action) {
            (Ok(data), _) => Ok(data),
            (Err(ApiError::NotFound), Action::List(_)) => Ok(Data::default()),
            (Err(ApiError::NotFound), Action::DescribePolicy | Action::ReadPolicy) => {
                Err(KesError::POLICY_NOT_FOUND)
            }
            (Err(ApiError::NotFound), Action::DescribeIdentity) => Err(KesError::IDENTITY_NOT_FOUND),
            (Err(ApiError::Key(KeyErrorCode::WrongUsage, _)), Action::Hmac) => Err(KesError::NO_HMAC),
            (Err(error), _) => Err(kes_error(error)),
        }
    }
}

impl FrontEnd for KesApi {
    fn router(&self) -> Router<Arc<Core>> {
        router(self.clone(), self.shutdown.clone())
    }

    fn translate(&self, _: &Core, _: &ListenerRules, head: &Parts) -> Result<VaultRequest, Box<Response>> {
        let translated = Call::parse(head).and_then(|call| self.vault_request(&call));
        translated.map_err(|error| Box::new(error.into_response()))
    }

    fn error_renderer(&self, _head: &Parts) -> fn(ApiError) -> Response {
        |error| kes_error(error).into_response()
    }
}

impl Backend for KesApi {
    fn admin(&self) -> Option<&str> {
        self.config.admin_identity.as_deref()
    }

    fn admit(&self, call: &Call) -> KesResult<()> {
        call.identity().map(drop)
    }

    async fn authorize(&self, call: Call) -> KesResult<()> {
        self.run(call, Map::new()).await.map(drop)
    }

    async fn status(&self, call: Call) -> KesResult<()> {
        self.authorize(call).await
    }

    async fn create_key(&self, call: Call) -> KesResult<()> {
        let tags = json::object([(CREATED_BY, call.identity()?.into())]);
        let fields =
            [("deletion_allowed", true.into()), ("fail_if_exists", true.into()), ("tags", tags.into())];
        self.run(call, json::object(fields)).await.map(drop)
    }

    async fn import_key(&self, call: Call, key: SecretBytes, cipher: KesCipher) -> KesResult<()> {
        // As in KES, an imported key gets a random HMAC key.
        let mut hmac_key = SecretBytes::from(vec![0; 32]);
        fill_random(hmac_key.as_mut());
        let fields = json::object([
            ("key", base64(&key)),
            ("hmac_key", base64(&hmac_key)),
            ("cipher", cipher.name().into()),
            (CREATED_BY, call.identity()?.into()),
        ]);
        self.run(call, fields).await.map(drop)
    }

    async fn describe_key(&self, call: Call) -> KesResult<KeyInfo> {
        let data = self.run(call, Map::new()).await?;
        let key = KeyMetadata::deserialize(&data.0);
        let mut key =
            key.map_err(|error| kes_error(ApiError::internal("reading the metadata of a key", &error)))?;
        // Clients refuse other names, and use this one only to show it.
        let cipher = if key.key_type.contains("chacha20") { KesCipher::ChaCha20 } else { KesCipher::Aes256 };
        let by = key.tags.remove(CREATED_BY).unwrap_or_default();
        let created = Created { at: rfc3339(unix_ms(key.creation_time)), by };
        Ok(KeyInfo { algorithm: cipher.name().to_owned(), created })
    }

    async fn delete_key(&self, call: Call) -> KesResult<()> {
        self.run(call, Map::new()).await.map(drop)
    }

    async fn generate(&self, call: Call, context: &[u8]) -> KesResult<DataKey> {
        let fields = [("associated_data", base64(context)), ("ciphertext_format", "envelope".into())];
        let data = self.run(call, json::object(fields)).await?;
        Ok(DataKey { plaintext: data.bytes("plaintext")?.into(), ciphertext: data.bytes("ciphertext")? })
    }

    async fn encrypt(&self, call: Call, plaintext: &[u8], context: &[u8]) -> KesResult<Vec<u8>> {
        let fields = json::object([
            ("plaintext", base64(plaintext)),
            ("associated_data", base64(context)),
            ("ciphertext_format", "envelope".into()),
            ("upsert", false.into()),
        ]);
        self.run(call, fields).await?.bytes("ciphertext")
    }

    async fn decrypt(&self, call: Call, ciphertext: &[u8], context: &[u8]) -> KesResult<SecretBytes> {
        let ciphertext = match str::from_utf8(ciphertext) {
            Ok("") => return Err(KesError::NOT_AUTHENTIC),
            Ok(text) if text.starts_with("vault:v") => text.into(),
            _ => base64(ciphertext),
        };
        let fields = [("ciphertext", ciphertext), ("associated_data", base64(context))];
        Ok(self.run(call, json::object(fields)).await?.bytes("plaintext")?.into())
    }

    async fn hmac(&self, call: Call, message: &[u8]) -> KesResult<SecretBytes> {
        let fields = [("input", base64(message)), ("key_version", HMAC_VERSION.into())];
        Ok(self.run(call, json::object(fields)).await?.bytes("hmac")?.into())
    }

    async fn list(&self, call: Call, _: Listing) -> KesResult<Vec<String>> {
        let mut names = self.run(call, Map::new()).await?.strings("keys");
        // A KES client cannot use a key with a name that KES forbids, so the list omits it.
        names.retain(|name| is_valid_name(name));
        Ok(names)
    }

    async fn policy(&self, call: Call) -> KesResult<PolicyInfo> {
        Ok(self.run(call, Map::new()).await?.policy())
    }

    async fn identity(&self, call: Call) -> KesResult<IdentityInfo> {
        let data = self.run(call, Map::new()).await?;
        let PolicyInfo { policy, created } = data.policy();
        Ok(IdentityInfo { policy_name: data.text("policy").to_owned(), policy, created })
    }
}

/// The fields of a response of the transit engine. They are wiped when dropped.
#[derive(Default)]
struct Data(Map<String, Value>);

impl Drop for Data {
    fn drop(&mut self) {
        json::wipe(&mut self.0.values_mut());
    }
}

impl Data {
    fn text(&self, name: &str) -> &str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    fn strings(&self, name: &str) -> Vec<String> {
        let values = self.0.get(name).and_then(Value::as_array).into_iter().flatten();
        values.filter_map(|value| value.as_str().map(str::to_owned)).collect()
    }

    /// Decodes a field in base64, after its prefix `vault:vN:` if it has one.
    fn bytes(&self, name: &str) -> KesResult<Vec<u8>> {
        let text = self.0.get(name).and_then(|value| value.as_str()?.rsplit(':').next());
        let bytes = text.and_then(|text| STANDARD.decode(text).ok());
        bytes.ok_or_else(|| kes_error(ApiError::internal("decoding a field of a transit response", &name)))
    }

    fn policy(&self) -> PolicyInfo {
        let created =
            Created { at: self.text("created_at").to_owned(), by: self.text("created_by").to_owned() };
        PolicyInfo { policy: KesPolicy { allow: self.strings("allow"), deny: self.strings("deny") }, created }
    }
}

fn base64(bytes: &[u8]) -> Value {
    STANDARD.encode(bytes).into()
}

/// Converts an error of the vault to the one that KES has for the case, or keeps its message.
fn kes_error(error: ApiError) -> KesError {
    let status = match &error {
        ApiError::PermissionDenied | ApiError::Forbidden(_) => return KesError::NOT_ALLOWED,
        ApiError::NotFound | ApiError::Key(KeyErrorCode::NotFound, _) => return KesError::KEY_NOT_FOUND,
        ApiError::Key(KeyErrorCode::Exists, _) => return KesError::KEY_EXISTS,
        ApiError::Key(KeyErrorCode::InvalidCiphertext, _) => return KesError::NOT_AUTHENTIC,
        ApiError::BodyTooLarge => return KesError::INVALID_BODY,
        ApiError::NoRoute(mount) => {
            let text = format!(
                "no transit engine is mounted at {mount}: run `keystead secrets enable -path={mount} transit`"
            );
            return KesError::new(StatusCode::SERVICE_UNAVAILABLE, text);
        }
        ApiError::Key(KeyErrorCode::Disabled | KeyErrorCode::PendingDeletion, _) => StatusCode::FORBIDDEN,
        // Clients repeat a request after this status. No call of the KES API replaces a key.
        ApiError::OutcomeUnknown | ApiError::OutcomeUnknownBecause(_) => StatusCode::SERVICE_UNAVAILABLE,
        other => crate::api::vault::error_status(other),
    };
    KesError::new(status, error.to_string())
}
