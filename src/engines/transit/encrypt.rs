//! `encrypt`, `decrypt`, `rewrap` and `datakey`.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_keys::{
    self as algorithms, CipherOptions, Ciphertext, CiphertextFormat, Key, KeyOptions, KeyType, Padding,
    Secret, Version, decode_base64,
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    batch::{Item, Items, Job, KeyOperation, Output},
    config, keys, store,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, KeyErrorCode,
        fields::{self, Unparsed},
        json,
    },
    secret::{SecretString, fill_random},
};

const MISSING_KEY: &str = "encryption key not found";

/// The fields that belong to a ciphertext. Decryption needs the same values as encryption.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ContextFields {
    /// Context from which the key is derived, in base64. Only derived keys use it, and they need it.
    context: String,
    /// Data that is authenticated but not encrypted, in base64. Decryption needs the same data.
    associated_data: String,
    /// Nonce in base64. Only restored keys with convergent encryption of version 1 take one.
    nonce: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PaddingField {
    /// Padding for RSA keys: oaep (the default) or pkcs1v15.
    padding_scheme: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OutputFields {
    /// Version of the key that encrypts. The default is the latest one.
    key_version: i64,
    /// Format of the ciphertext: vault (the default), or envelope, which contains the id of the key.
    ciphertext_format: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlaintextField {
    /// The data to encrypt, in base64.
    plaintext: SecretString,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CiphertextField {
    /// A ciphertext of this key.
    ciphertext: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BatchFields {
    /// List of items, each with the fields of one operation and an optional reference.
    batch_input: Unparsed,
    /// HTTP status for a batch in which some items fail, but not all. The default is 400.
    partial_failure_response_code: Option<u64>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpsertFields {
    /// Whether a missing key is created. The default is true, unless config/keys disables it.
    upsert: Option<bool>,
    /// Type of the key, if it is created. The default is aes256-gcm96.
    r#type: Option<String>,
    /// If the key is created: whether equal plaintexts give equal ciphertexts. It needs a context.
    convergent_encryption: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RewrapFields {
    /// For RSA keys: padding of the ciphertext, oaep (the default) or pkcs1v15.
    decrypt_padding_scheme: String,
    /// For RSA keys: padding of the new ciphertext, oaep (the default) or pkcs1v15.
    encrypt_padding_scheme: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DataKeyFields {
    /// Length of the data key: 128, 256 (the default) or 512 bits.
    bits: Option<i64>,
}

/// Whether `encrypt` needs the capability `update`, and not `create`.
pub fn key_exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    let may_create =
        || request.original.fields().map_or(true, |fields: UpsertFields| fields.upsert != Some(false));
    Ok(store::find(request.param("name"), view)?.is_some() || !may_create())
}

pub fn encrypt(
    request: &EngineRequest<'_>,
    (_, _, _, defaults, batch, upsert): (
        PlaintextField,
        ContextFields,
        PaddingField,
        OutputFields,
        BatchFields,
        UpsertFields,
    ),
    view: &mut MountView,
) -> HandlerResult {
    let (operation, items) = (batch.operation("encrypt")?, items(request)?);
    let job = |key: &Arc<Key>, item: &Item, view: &mut MountView| -> Result<Job, ApiError> {
        if !item.contains_key("plaintext") {
            return Err(ApiError::invalid("missing plaintext to encrypt"));
        }
        let (PlaintextField { plaintext }, context, PaddingField { padding_scheme }, output): (
            _,
            ContextFields,
            _,
            _,
        ) = fields::parse(item)?;
        let encryption = Encryption::new(key, &output, &defaults, &padding_scheme, view)?;
        Ok(Box::new(move || encryption.run(&decode_base64(plaintext.expose())?, &context.decode()?)))
    };
    let response = match store::find(request.param("name"), view)? {
        Some(_) => operation.run(request, &items, view, job),
        None => {
            let key = create_missing_key(request, &upsert, items.count_with("context") > 0, view)?;
            operation.run_inline(&key, &items, view, job)
        }
    };
    Ok(response?.with_warnings(batch_warnings(request, &items)))
}

pub fn decrypt(
    request: &EngineRequest<'_>,
    (single, _, _, batch): (CiphertextField, ContextFields, PaddingField, BatchFields),
    view: &mut MountView,
) -> HandlerResult {
    let operation =
        KeyOperation { in_each_result: Some(("plaintext", "".into())), ..batch.operation("decrypt")? };
    let items = items(request)?;
    if !items.is_batch {
        single.check_is_present()?;
    }
    let response = operation.run(request, &items, view, |key, item, view| {
        let (ciphertext, context, PaddingField { padding_scheme }): (_, ContextFields, _) =
            fields::parse(item)?;
        let decryption = Decryption::new(key, &ciphertext, &padding_scheme, view)?;
        Ok(Box::new(move || {
            let plaintext = decryption.run(&context.decode()?)?;
            Ok(json::object([("plaintext", STANDARD.encode(&*plaintext).into())]).into())
        }))
    });
    Ok(response?.with_warnings(batch_warnings(request, &items)))
}

/// Encrypts a ciphertext again with a newer version, without showing its plaintext.
pub fn rewrap(
    request: &EngineRequest<'_>,
    (single, _, _, defaults, batch): (
        CiphertextField,
        ContextFields,
        RewrapFields,
        OutputFields,
        BatchFields,
    ),
    view: &mut MountView,
) -> HandlerResult {
    let (mut operation, items) = (batch.operation("rewrap")?, items(request)?);
    if batch.partial_failure_response_code.is_none() {
        // As in Vault, the status does not show that items have failed.
        operation.partial_failure_status = None;
    }
    if !items.is_batch {
        single.check_is_present()?;
    }
    let response = operation.run(request, &items, view, |key, item, view| {
        let (ciphertext, context, padding, output): (_, ContextFields, RewrapFields, OutputFields) =
            fields::parse(item)?;
        let decryption = Decryption::new(key, &ciphertext, &padding.decrypt_padding_scheme, view)?;
        let mut encryption = Encryption::new(key, &output, &defaults, &padding.encrypt_padding_scheme, view)?;
        encryption.format.get_or_insert(decryption.ciphertext.format());
        Ok(Box::new(move || {
            let context = context.decode()?;
            encryption.run(&decryption.run(&context)?, &context)
        }))
    });
    Ok(response?.with_warnings(batch_warnings(request, &items)))
}

/// Generates a random key for the client, and encrypts it.
pub fn data_key(
    request: &EngineRequest<'_>,
    (DataKeyFields { bits }, _, PaddingField { padding_scheme }, output): (
        DataKeyFields,
        ContextFields,
        PaddingField,
        OutputFields,
    ),
    view: &mut MountView,
) -> HandlerResult {
    let shows_plaintext = match request.param("plaintext") {
        "plaintext" => true,
        "wrapped" => false,
        _ => return Err(ApiError::invalid("Invalid path, must be 'plaintext' or 'wrapped'")),
    };
    let length = match bits.unwrap_or(256) {
        128 => 16,
        256 => 32,
        512 => 64,
        _ => return Err(ApiError::invalid("invalid bit length")),
    };
    let operation = KeyOperation { name: "datakey", missing_key: MISSING_KEY, ..KeyOperation::default() };
    operation.run(request, &Items::only(request), view, |key, item, view| {
        let context: ContextFields = fields::parse(item)?;
        let encryption = Encryption::new(key, &output, &output, &padding_scheme, view)?;
        Ok(Box::new(move || {
            let mut data_key = Secret::new(vec![0; length]);
            fill_random(&mut data_key);
            let mut output = encryption.run(&data_key, &context.decode()?)?;
            if shows_plaintext {
                output.data.insert("plaintext".to_owned(), STANDARD.encode(&*data_key).into());
            }
            Ok(output)
        }))
    })
}

/// The key version and the settings with which an item is encrypted.
struct Encryption {
    key: Arc<Key>,
    number: u32,
    version: Arc<Version>,
    padding: Option<Padding>,
    format: Option<CiphertextFormat>,
}

impl Encryption {
    /// `defaults` are the fields beside `batch_input`, which apply where an item has none.
    fn new(
        key: &Arc<Key>,
        item: &OutputFields,
        defaults: &OutputFields,
        padding: &str,
        view: &mut MountView,
    ) -> Result<Self, ApiError> {
        let number = key.version_to_encrypt(if item.key_version == 0 {
            defaults.key_version
        } else {
            item.key_version
        })?;
        Ok(Self {
            key: Arc::clone(key),
            number,
            version: store::version(key, number, view)?,
            padding: optional(padding)?,
            format: optional(&item.ciphertext_format)?.or(optional(&defaults.ciphertext_format)?),
        })
    }

    fn run(&self, plaintext: &[u8], context: &Context) -> Result<Output, ApiError> {
        let options =
            CipherOptions { format: self.format.unwrap_or_default(), ..context.options(self.padding) };
        let encrypted = algorithms::encrypt(&self.key, self.number, &self.version, plaintext, &options)?;
        let data =
            json::object([("ciphertext", encrypted.ciphertext.into()), ("key_version", self.number.into())]);
        Ok(Output { data, warning: encrypted.warning })
    }
}

/// A ciphertext with the key version that decrypts it.
struct Decryption {
    key: Arc<Key>,
    version: Arc<Version>,
    ciphertext: Ciphertext,
    padding: Option<Padding>,
}

impl Decryption {
    fn new(
        key: &Arc<Key>,
        field: &CiphertextField,
        padding: &str,
        view: &mut MountView,
    ) -> Result<Self, ApiError> {
        field.check_is_present()?;
        let ciphertext = Ciphertext::parse(&field.ciphertext)?;
        let version = store::version(key, key.version_to_decrypt(&ciphertext)?, view)?;
        Ok(Self { key: Arc::clone(key), version, ciphertext, padding: optional(padding)? })
    }

    fn run(&self, context: &Context) -> Result<Secret, ApiError> {
        Ok(algorithms::decrypt(&self.key, &self.version, &self.ciphertext, &context.options(self.padding))?)
    }
}

/// The bytes of [`ContextFields`].
struct Context {
    context: Secret,
    associated_data: Secret,
    nonce: Secret,
}

impl ContextFields {
    fn decode(&self) -> Result<Context, ApiError> {
        Ok(Context {
            context: decode_base64(&self.context)?,
            associated_data: decode_base64(&self.associated_data)?,
            nonce: decode_base64(&self.nonce)?,
        })
    }
}

impl Context {
    fn options(&self, padding: Option<Padding>) -> CipherOptions<'_> {
        let Self { context, associated_data, nonce } = self;
        CipherOptions { context, associated_data, nonce, padding, ..CipherOptions::default() }
    }
}

impl CiphertextField {
    fn check_is_present(&self) -> Result<(), ApiError> {
        if self.ciphertext.is_empty() {
            Err(ApiError::invalid("missing ciphertext to decrypt"))
        } else {
            Ok(())
        }
    }
}

impl BatchFields {
    fn operation(&self, name: &'static str) -> Result<KeyOperation, ApiError> {
        let status = match u16::try_from(self.partial_failure_response_code.unwrap_or(0)) {
            Ok(0) => 400,
            // These three cannot have a body.
            Ok(status @ 200..=599) if ![204, 205, 304].contains(&status) => status,
            _ => {
                return Err(ApiError::invalid(
                    "partial_failure_response_code must be an HTTP status with a body, such as 207",
                ));
            }
        };
        Ok(KeyOperation {
            name,
            missing_key: MISSING_KEY,
            partial_failure_status: Some(status),
            ..KeyOperation::default()
        })
    }
}

fn items<'a>(request: &EngineRequest<'a>) -> Result<Items<'a>, ApiError> {
    let items = Items::of(request)?;
    if ![0, items.fields.len()].contains(&items.count_with("context")) {
        return Err(ApiError::invalid("context should be set either in all the request blocks or in none"));
    }
    Ok(items)
}

/// Returns a warning if a batch has `associated_data` beside `batch_input`. As in Vault, that value
/// does not apply to the items.
fn batch_warnings(request: &EngineRequest<'_>, items: &Items<'_>) -> Vec<String> {
    let is_ignored = items.is_batch && Items::only(request).count_with("associated_data") > 0;
    let warning = "associated_data beside batch_input is ignored; set it in each item";
    is_ignored.then(|| warning.to_owned()).into_iter().collect()
}

/// Creates the key of a first encryption.
fn create_missing_key(
    request: &EngineRequest<'_>,
    fields: &UpsertFields,
    derived: bool,
    view: &mut MountView,
) -> Result<Arc<Key>, ApiError> {
    if fields.upsert == Some(false) || config::load(view)?.disable_upsert {
        return Err(ApiError::Key(KeyErrorCode::NotFound, MISSING_KEY.to_owned()));
    }
    if fields.convergent_encryption && !derived {
        return Err(ApiError::invalid(
            "convergent encryption requires derivation to be enabled, so context is required",
        ));
    }
    let key_type = fields.r#type.as_deref().map_or(Ok(KeyType::default()), str::parse)?;
    if !key_type.supports_encryption() {
        return Err(ApiError::invalid(format!("key type {key_type} not supported for this operation")));
    }
    let options =
        KeyOptions { key_type, derived, convergent: fields.convergent_encryption, ..KeyOptions::default() };
    keys::create_key(request, options, view).map(Arc::new)
}

/// Parses a field in which an empty text means that the client has not set it.
fn optional<T: std::str::FromStr>(text: &str) -> Result<Option<T>, T::Err> {
    (!text.is_empty()).then(|| text.parse()).transpose()
}
