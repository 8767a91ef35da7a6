//! `sign`, `verify` and `hmac`.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_keys::{
    self as algorithms, HashAlgorithm, Key, RsaScheme, Secret, SignOptions, Versioned, decode_base64,
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    batch::{Item, Items, Job, KeyOperation},
    path_below, store,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult,
        fields::{self, Unparsed},
        json,
    },
    secret::SecretString,
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct InputFields {
    /// The data, in base64.
    input: Option<SecretString>,
    /// Hash algorithm, unless the path or hash_algorithm has it. The default is sha2-256.
    algorithm: String,
    /// List of items, each with the fields of one operation and an optional reference.
    batch_input: Unparsed,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VersionField {
    /// Version of the key. The default is the latest one.
    key_version: i64,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ContextFields {
    /// Context from which the key is derived, in base64. Only derived keys use it, and they need it.
    context: String,
    /// Not supported. It must be empty.
    signature_context: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SchemeFields {
    /// Hash algorithm, unless the path has it: sha1, sha2 or sha3 with 224, 256, 384 or 512 bits,
    /// keccak-256, or none. The default is sha2-256.
    hash_algorithm: String,
    /// Whether the input is already a digest of that algorithm.
    prehashed: bool,
    /// Scheme for RSA keys: pss (the default) or pkcs1v15.
    signature_algorithm: String,
    /// Encoding of the signature: asn1 (the default) or jws.
    marshaling_algorithm: String,
    /// Length of the salt for RSA-PSS: auto (the default), hash, or a number of bytes.
    salt_length: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VerifyFields {
    /// The signature to verify.
    signature: String,
    /// The HMAC to verify.
    hmac: String,
}

pub fn sign(
    request: &EngineRequest<'_>,
    (input, requested, _, scheme): (InputFields, VersionField, ContextFields, SchemeFields),
    view: &mut MountView,
) -> HandlerResult {
    let (options, items) = (scheme.options(request, &input)?, Items::of(request)?);
    let is_batch = items.is_batch;
    let operation = KeyOperation {
        name: "sign",
        missing_key: "signing key not found",
        in_each_result: Some(("key_version", 0.into())),
        ..KeyOperation::default()
    };
    operation.run(request, &items, view, |key, item, view| {
        let (input, in_item, context): (InputFields, VersionField, ContextFields) = fields::parse(item)?;
        let options = scheme.with_rsa_scheme(key, options)?;
        let number = key.version_to_sign(requested.key_version)?;
        in_item.check_is(number)?;
        if is_batch && input.input.is_none() {
            return Err(ApiError::invalid("missing input"));
        }
        let (key, version) = (Arc::clone(key), store::version(key, number, view)?);
        Ok(Box::new(move || {
            let (input, context) = (input.decode("unable to decode input")?, context.decode()?);
            let signed = algorithms::sign(
                &key,
                number,
                &version,
                &input,
                &SignOptions { context: &context, ..options },
            )?;
            let mut data =
                json::object([("signature", signed.signature.into()), ("key_version", number.into())]);
            if let Some(public_key) = signed.public_key {
                // Vault has two names for this field.
                let name = if is_batch { "publickey" } else { "public_key" };
                data.insert(name.to_owned(), STANDARD.encode(public_key).into());
            }
            if let Some(parts) = signed.recoverable {
                data.extend(json::object([
                    ("r", hex::encode(parts.r).into()),
                    ("s", hex::encode(parts.s).into()),
                    ("recovery_id", parts.recovery_id.into()),
                ]));
            }
            Ok(data.into())
        }))
    })
}

pub fn hmac(
    request: &EngineRequest<'_>,
    (input, requested): (InputFields, VersionField),
    view: &mut MountView,
) -> HandlerResult {
    let (hash, items) = (hash_algorithm(request, [&input.algorithm, ""])?, Items::of(request)?);
    hmac_operation("hmac").run(request, &items, view, |key, item, view| {
        let (input, in_item): (InputFields, VersionField) = fields::parse(item)?;
        let number = key.version_to_hmac(requested.key_version)?;
        in_item.check_is(number)?;
        if input.input.is_none() {
            return Err(ApiError::invalid("missing input for HMAC"));
        }
        let version = store::version(key, number, view)?;
        Ok(Box::new(move || {
            let hmac =
                algorithms::hmac(number, &version, hash, &input.decode("unable to decode input as base64")?)?;
            Ok(json::object([("hmac", hmac.into())]).into())
        }))
    })
}

/// Verifies signatures or HMACs. A wrong one is no error: the response has `valid: false`.
pub fn verify(
    request: &EngineRequest<'_>,
    (input, _, _, scheme): (InputFields, VerifyFields, ContextFields, SchemeFields),
    view: &mut MountView,
) -> HandlerResult {
    let items = Items::of(request)?;
    let all = items.fields.len();
    let refusal = match (items.count_with("signature"), items.count_with("hmac")) {
        (signatures, 0) if signatures == all => {
            let operation = KeyOperation {
                missing_key: "signature verification key not found",
                is_hmac: false,
                is_public: true,
                ..hmac_operation("verify")
            };
            let options = scheme.options(request, &input)?;
            return operation.run(request, &items, view, |key, item, view| {
                signature_check(key, item, scheme.with_rsa_scheme(key, options)?, view)
            });
        }
        (0, hmacs) if hmacs == all => {
            let hash = hash_algorithm(request, [&scheme.hash_algorithm, &input.algorithm])?;
            let job = |key: &Arc<Key>, item: &Item, view: &mut MountView| {
                hmac_check(key, item, hash, items.is_batch, view)
            };
            return hmac_operation("verify").run(request, &items, view, job);
        }
        (0, 0) if items.is_batch => "no batch_input elements have 'signature', 'hmac' or 'cmac'",
        (0, 0) => "missing one of 'signature', 'hmac' or 'cmac' arguments to verify",
        (_, 0) => "some elements of batch_input are missing 'signature'",
        (0, _) => "some elements of batch_input are missing 'hmac'",
        _ if items.is_batch => {
            "elements of batch_input must all provide either 'signature', 'hmac' or 'cmac'"
        }
        _ => "provide one of 'signature' or 'hmac'",
    };
    Err(ApiError::invalid(refusal))
}

fn signature_check(
    key: &Arc<Key>,
    item: &Item,
    options: SignOptions<'static>,
    view: &mut MountView,
) -> Result<Job, ApiError> {
    if !key.key_type.supports_signing() {
        // This has the right error, whatever the signature looks like.
        key.version_to_sign(0)?;
    }
    let (input, VerifyFields { signature, .. }, context): (InputFields, _, ContextFields) =
        fields::parse(item)?;
    let number = key.version_to_verify(&Versioned::signature(&signature)?)?;
    let (key, version) = (Arc::clone(key), store::version(key, number, view)?);
    Ok(Box::new(move || {
        let (input, context) = (input.decode("unable to decode input")?, context.decode()?);
        let options = SignOptions { context: &context, ..options };
        let valid = algorithms::verify(&key, &version, &input, &Versioned::signature(&signature)?, &options)?;
        Ok(json::object([("valid", valid.into())]).into())
    }))
}

fn hmac_check(
    key: &Key,
    item: &Item,
    hash: HashAlgorithm,
    is_batch: bool,
    view: &mut MountView,
) -> Result<Job, ApiError> {
    let (input, VerifyFields { hmac, .. }): (InputFields, _) = fields::parse(item)?;
    if is_batch && input.input.is_none() {
        return Err(ApiError::invalid("missing input"));
    }
    let version = store::version(key, key.version_to_verify_hmac(&Versioned::hmac(&hmac)?)?, view)?;
    Ok(Box::new(move || {
        let input = input.decode("unable to decode input as base64")?;
        let valid = algorithms::verify_hmac(&version, hash, &input, &Versioned::hmac(&hmac)?)?;
        Ok(json::object([("valid", valid.into())]).into())
    }))
}

fn hmac_operation(name: &'static str) -> KeyOperation {
    KeyOperation {
        name,
        missing_key: "encryption key not found",
        is_hmac: true,
        is_public: false,
        partial_failure_status: None,
        in_each_result: Some(("valid", false.into())),
    }
}

/// Returns the hash algorithm in the path, or else the first one that is set in `fields`.
fn hash_algorithm(request: &EngineRequest<'_>, fields: [&str; 2]) -> Result<HashAlgorithm, ApiError> {
    let in_path = path_below(request).split_once('/').map_or("", |(_, algorithm)| algorithm);
    let name = [in_path].into_iter().chain(fields).find(|name| !name.is_empty());
    Ok(name.map_or(Ok(HashAlgorithm::default()), str::parse)?)
}

impl SchemeFields {
    fn options(
        &self,
        request: &EngineRequest<'_>,
        input: &InputFields,
    ) -> Result<SignOptions<'static>, ApiError> {
        let or = |text: &str, default: &str| if text.is_empty() { default } else { text }.to_owned();
        Ok(SignOptions {
            context: &[],
            hash: hash_algorithm(request, [&self.hash_algorithm, &input.algorithm])?,
            prehashed: self.prehashed,
            scheme: RsaScheme::default(),
            marshaling: or(&self.marshaling_algorithm, "asn1").parse()?,
            salt_length: or(&self.salt_length, "auto").parse()?,
        })
    }

    /// Adds `signature_algorithm` to the options. As in Vault, only RSA keys refuse an unknown one.
    fn with_rsa_scheme(
        &self,
        key: &Key,
        options: SignOptions<'static>,
    ) -> Result<SignOptions<'static>, ApiError> {
        match self.signature_algorithm.parse() {
            Ok(scheme) => Ok(SignOptions { scheme, ..options }),
            Err(error) if key.key_type.is_rsa() => Err(ApiError::from(error)),
            Err(_) => Ok(options),
        }
    }
}

impl InputFields {
    /// Decodes the input. `failure` is the beginning of the error message.
    fn decode(&self, failure: &str) -> Result<Secret, ApiError> {
        let text = self.input.as_ref().map_or("", SecretString::expose);
        decode_base64(text).map_err(|error| ApiError::invalid(format!("{failure}: {error}")))
    }
}

impl ContextFields {
    fn decode(&self) -> Result<Secret, ApiError> {
        if !self.signature_context.is_empty() {
            return Err(ApiError::invalid("signature_context is not supported; it must be empty"));
        }
        decode_base64(&self.context).map_err(|_| ApiError::invalid("failed to base64-decode context"))
    }
}

impl VersionField {
    /// Checks that an item names no other version than its request, whose fields a policy can restrict.
    fn check_is(&self, number: u32) -> Result<(), ApiError> {
        if self.key_version == 0 || self.key_version == i64::from(number) {
            return Ok(());
        }
        Err(ApiError::invalid("an item cannot choose its version; set key_version beside batch_input"))
    }
}
