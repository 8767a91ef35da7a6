//! The key with which a mount signs certificates.

use std::sync::Arc;

use bincode::{Decode, Encode};
use keystead_keys::{
    SLOW_STACK_BYTES, StoredVersion, Version,
    ssh::{self, PublicKey},
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::on_cpu;
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields, json::object, record::record},
    secret::{SecretString, wiping_stack},
    state::{Cacheable, CpuQueue},
};

pub const PATH: &[&str] = &["ca"];
/// The message of the error 400 for a mount without a CA. Terraform recognizes it.
pub const NO_CA: &str = "keys haven't been configured yet";

/// The record of the CA.
#[derive(Clone, Encode, Decode)]
pub struct StoredCa {
    key: StoredVersion,
    /// An imported one is kept as it was sent, with its comment.
    public_key: String,
}
record!(StoredCa);

/// The parsed CA.
pub struct Ca {
    pub key: Version,
    public_key: String,
}

impl Cacheable for Ca {
    type Stored = StoredCa;

    fn parse(StoredCa { key, public_key }: StoredCa) -> Result<Self, ApiError> {
        Ok(Self { key: wiping_stack::<SLOW_STACK_BYTES, _>(|| Version::parse(key))?, public_key })
    }
}

impl Ca {
    pub fn required(view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        view.cached(PATH)?.ok_or_else(|| ApiError::invalid(NO_CA))
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CaFields {
    /// Whether to generate a key if `private_key` is empty. The default is true.
    generate_signing_key: Option<bool>,
    /// Type of the generated key: `rsa` (the default), `ec` or `ed25519`.
    key_type: String,
    /// Length of the generated key. The default is 4096 for `rsa`, and 256 for `ec`.
    key_bits: u32,
    /// A private key to import, in PEM and without a passphrase. It cannot be read back.
    private_key: SecretString,
    /// The public key. It is optional in an import.
    public_key: String,
    /// Not supported.
    managed_key_name: String,
    /// Not supported.
    managed_key_id: String,
}

pub fn write(request: &EngineRequest<'_>, fields: CaFields, view: &mut MountView) -> HandlerResult {
    if view.get::<StoredCa>(PATH)?.is_some() {
        return Err(ApiError::invalid("keys are already configured; delete them before reconfiguring"));
    }
    let now_ms = view.now_ms();
    view.prepare(|_| {
        Ok(on_cpu(CpuQueue::KeyGeneration, request, move || fields.into_ca(now_ms)).exclusive())
    })?;
    let (ca, mount) = (view.prepared::<StoredCa>()?, request.mount.path.clone());
    view.put(PATH, &ca)?;
    view.after_commit(move || tracing::info!(mount, "stored the key of an SSH CA"));
    Ok(ResponseBody::data(object([("public_key", ca.public_key.into())])))
}

pub fn read(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(object([("public_key", Ca::required(view)?.public_key.as_str().into())])))
}

/// Returns the public key as plain text, for `TrustedUserCAKeys` or `known_hosts`.
pub fn public_key(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let ca = view.cached::<Ca>(PATH)?.ok_or(ApiError::NotFound)?;
    Ok(ResponseBody::Text { content_type: "text/plain".to_owned(), body: ca.public_key.clone() })
}

pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    if view.get::<StoredCa>(PATH)?.is_some() {
        let mount = request.mount.path.clone();
        view.delete(PATH)?;
        view.after_commit(move || tracing::info!(mount, "deleted the key of an SSH CA"));
    }
    Ok(ResponseBody::NoContent)
}

impl CaFields {
    /// Generates or imports the key. If the client has sent any part of a key, none is generated.
    fn into_ca(self, now_ms: u64) -> Result<StoredCa, ApiError> {
        if !self.managed_key_name.is_empty() || !self.managed_key_id.is_empty() {
            return Err(ApiError::invalid("managed keys are not supported: generate or import a key"));
        }
        let key = if !self.private_key.is_empty() {
            ssh::import_private_key(self.private_key.expose(), now_ms).map_err(|why| {
                ApiError::invalid(format!("Unable to parse private_key as an SSH private key: {why}"))
            })?
        } else if self.generate_signing_key == Some(false) {
            return Err(ApiError::invalid(
                "if generate_signing_key is false, either both public_key and private_key or a managed key \
                 must be provided",
            ));
        } else if !self.public_key.is_empty() {
            return Err(ApiError::invalid("missing private_key; to generate a key, send no public_key"));
        } else {
            let name = if self.key_type.is_empty() { "ssh-rsa" } else { &self.key_type };
            StoredVersion::generate(ssh::key_type(name, self.key_bits)?.0, 0, now_ms)?
        };
        let own = PublicKey::of(&key)?;
        if self.public_key.is_empty() {
            return Ok(StoredCa { key, public_key: own.to_line() });
        }
        let sent = PublicKey::parse(&self.public_key).map_err(|why| {
            ApiError::invalid(format!("Unable to parse public_key as an SSH public key: {why}"))
        })?;
        // Servers would trust the key on a second line, too.
        if sent != own || self.public_key.trim().contains('\n') {
            return Err(ApiError::invalid("public_key does not belong to private_key"));
        }
        Ok(StoredCa { key, public_key: self.public_key })
    }
}
