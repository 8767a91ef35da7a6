//! `keys/<name>`: create, read, configure, rotate, trim and delete a key, as in Vault.

use std::{collections::BTreeMap, sync::Arc};

use keystead_client::documents::{KeyVersion, TransitKey, to_map};
use keystead_keys::{
    self as algorithms, ConfigUpdate, Event, Key, KeyOptions, KeyType, SLOW_STACK_BYTES, StoredVersion,
    Version, decode_base64, format_id,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{MAX_RECORDED_BYTES, hsm, life_cycle::LabelFields, slow_work, store};
use crate::{
    framework::{EngineRequest, MountView, list_response},
    logical::{
        ApiError, HandlerResult, KeyErrorCode, ResponseBody,
        fields::{NoFields, Ttl},
        json::object,
        time::rfc3339,
    },
    seal::object_label,
    secret::wiping_stack,
    state::CpuQueue,
};

/// The settings of a new key, whether it is generated or imported.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewKeyFields {
    /// Type of the key: aes256-gcm96 (the default), aes128-gcm96, chacha20-poly1305,
    /// xchacha20-poly1305, ed25519, ecdsa-p256, ecdsa-p384, ecdsa-p521, ecdsa-secp256k1, rsa-2048,
    /// rsa-3072, rsa-4096, ml-dsa or hmac.
    r#type: Option<String>,
    /// For the type ml-dsa: 44, 65 or 87.
    parameter_set: String,
    /// Whether each operation uses a key that is derived from this one and a context.
    derived: bool,
    /// Whether equal plaintexts with equal contexts give equal ciphertexts. It needs derived.
    convergent_encryption: bool,
    /// Whether clients can export the key material. It cannot be switched off later.
    exportable: bool,
    /// Whether clients can take a backup of an exportable key. It cannot be switched off later.
    allow_plaintext_backup: bool,
    /// Whether DELETE destroys the key. It is ignored if the client may not set it in the key's config.
    deletion_allowed: bool,
    /// Time between automatic rotations, at least one hour. The default is 0, which means never.
    auto_rotate_period: Ttl,
    /// Restricts the key to encrypt-decrypt, sign-verify or generate-verify-mac, for good.
    usage: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateFields {
    /// For the type hmac: length of the key, 32 to 512 bytes.
    key_size: i64,
    /// Name of the HSM that generates and keeps the key, from the configuration of the server.
    hsm: String,
    /// Whether an existing key is an error. By default, it is returned unchanged.
    fail_if_exists: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ContextField {
    /// For a derived ed25519 key: the context whose public keys are shown, in base64.
    context: String,
}

#[derive(Deserialize, JsonSchema)]
pub struct ConfigFields {
    /// Oldest version that decrypts and verifies.
    min_decryption_version: Option<i64>,
    /// Oldest version that a client can choose to encrypt or sign. 0 sets no limit.
    min_encryption_version: Option<i64>,
    /// Whether DELETE destroys the key.
    deletion_allowed: Option<bool>,
    /// Whether clients can export the key material. It cannot be switched off later.
    exportable: Option<bool>,
    /// Whether clients can take a backup of an exportable key. It cannot be switched off later.
    allow_plaintext_backup: Option<bool>,
    /// Time between automatic rotations, at least one hour. 0 means never.
    auto_rotate_period: Option<Ttl>,
}

#[derive(Deserialize, JsonSchema)]
pub struct TrimFields {
    /// Oldest version to keep. All older ones are destroyed.
    min_available_version: Option<i64>,
}

impl NewKeyFields {
    /// Returns the options of a key with these settings.
    pub fn options(self, labels: LabelFields, request: &EngineRequest<'_>) -> Result<KeyOptions, ApiError> {
        Ok(KeyOptions {
            key_type: KeyType::parse(self.r#type.as_deref().unwrap_or("aes256-gcm96"), &self.parameter_set)?,
            derived: self.derived,
            convergent: self.convergent_encryption,
            exportable: self.exportable,
            allow_plaintext_backup: self.allow_plaintext_backup,
            deletion_allowed: self.deletion_allowed && may_allow_deletion(request),
            auto_rotate_period_s: self.auto_rotate_period.0,
            usage: (!self.usage.is_empty()).then(|| self.usage.parse()).transpose()?,
            description: labels.description.unwrap_or_default(),
            tags: labels.tags.0,
            aliases: labels.aliases,
            ..KeyOptions::default()
        })
    }
}

/// Whether the client may set `deletion_allowed` as Vault demands it: in the configuration of the key.
pub fn may_allow_deletion(request: &EngineRequest<'_>) -> bool {
    let path = format!("keys/{}/config", request.param("name"));
    request.caller_may_write(&path, &object([("deletion_allowed", true.into())]))
}

pub fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_response(view.list_page(&[store::KEYS], &request.original.page()?)?)
}

pub fn read(request: &EngineRequest<'_>, fields: ContextField, view: &mut MountView) -> HandlerResult {
    let key = store::find(request.param("name"), view)?.ok_or(ApiError::NotFound)?;
    let context =
        decode_base64(&fields.context).map_err(|_| ApiError::invalid("failed to base64-decode context"))?;
    describe(&key, &context, usize::MAX, view)
}

pub fn create(
    request: &EngineRequest<'_>,
    (settings, labels, fields, _): (NewKeyFields, LabelFields, CreateFields, ContextField),
    view: &mut MountView,
) -> HandlerResult {
    let names_kind = settings.r#type.is_some() || settings.derived;
    let hsm = (!fields.hsm.is_empty()).then_some(fields.hsm);
    let options = KeyOptions { key_size: fields.key_size, hsm, ..settings.options(labels, request)? };
    let Some(key) = store::find(request.param("name"), view)? else {
        return describe_changed(&create_key(request, options, view)?, view);
    };
    if fields.fail_if_exists {
        return Err(ApiError::Key(KeyErrorCode::Exists, format!("key \"{}\" already exists", key.name)));
    }
    let wanted = Key::new(&key.name, options, view.now_ms())?;
    // Vault's clients repeat this request, and expect that it succeeds.
    if (wanted.hsm.is_some() && wanted.hsm != key.hsm)
        || (wanted.usage.is_some() && wanted.usage != key.usage)
    {
        let text =
            format!("key \"{}\" already exists with another HSM or usage; choose another name", key.name);
        return Err(ApiError::Key(KeyErrorCode::Exists, text));
    }
    let kind = |key: &Key| (key.key_type, key.is_derived(), key.convergent);
    let warning =
        format!("key {} already existed with another type or derivation, and was not changed", key.name);
    Ok(describe_changed(&key, view)?
        .with_warnings(Vec::from_iter((names_kind && kind(&wanted) != kind(&key)).then_some(warning))))
}

/// Generates and stores the key that the path of a request names.
pub fn create_key(
    request: &EngineRequest<'_>,
    options: KeyOptions,
    view: &mut MountView,
) -> Result<Key, ApiError> {
    let key = Key::new(request.param("name"), options, view.now_ms())?;
    let version = generate(&key, &request.original.client_address, view)?;
    store::create(&key, version, view)?;
    Ok(key)
}

/// Generates the material of a new version.
fn generate(key: &Key, client: &str, view: &mut MountView) -> Result<StoredVersion, ApiError> {
    if let Some(name) = &key.hsm {
        return generate_in_hsm(name, key, view);
    }
    let (key_type, key_size, now_ms) = (key.key_type, key.key_size, view.now_ms());
    let generate = move || Ok(StoredVersion::generate(key_type, key_size, now_ms)?);
    if !key_type.is_rsa() {
        return wiping_stack::<SLOW_STACK_BYTES, _>(generate);
    }
    view.prepare(|view| {
        // The result is only for this key, as it is now.
        let is_new = store::find(&key.name, view)?.is_none();
        let work = slow_work(CpuQueue::KeyGeneration, client, generate);
        // A rotation holds no lock, so that the key can be disabled meanwhile.
        Ok(if is_new { work.exclusive() } else { work })
    })?;
    view.prepared()
}

pub fn configure(request: &EngineRequest<'_>, fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let old = store::require(name, &format!("no existing key named {name} could be found"), view)?;
    let update = ConfigUpdate {
        min_decryption_version: fields.min_decryption_version,
        min_encryption_version: fields.min_encryption_version,
        deletion_allowed: fields.deletion_allowed,
        exportable: fields.exportable,
        allow_plaintext_backup: fields.allow_plaintext_backup,
        auto_rotate_period_s: fields.auto_rotate_period.map(|period| period.0),
    };
    let mut key = Key::clone(&old);
    let warnings = key.configure(update, view.now_ms())?;
    store::save(Some(&old), &key, view)?;
    Ok(describe_changed(&key, view)?.with_warnings(warnings))
}

pub fn rotate(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let old = store::require(request.param("name"), "key not found", view)?;
    let key = add_version(&old, "request", &request.original.client_address, view)?;
    describe_changed(&key, view)
}

/// Runs the task that rotates a key. Each change of the key moves or cancels the task.
pub fn rotate_when_due(name: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(key) = store::find(name, view)? else { return Ok(()) };
    match key.next_rotation_ms() {
        Some(due_ms) if due_ms <= view.now_ms() => add_version(&key, "schedule", "", view).map(drop),
        Some(due_ms) => view.schedule(due_ms, &[store::ROTATE, name]),
        None => Ok(()),
    }
}

/// Rotates a key. `trigger` is the label in metrics and in the log.
fn add_version(
    old: &Key,
    trigger: &'static str,
    client: &str,
    view: &mut MountView,
) -> Result<Key, ApiError> {
    let mut key = old.clone();
    let number = key.rotate(view.now_ms())?;
    let version = generate(&key, client, view)?;
    store::save(Some(old), &key, view)?;
    store::put_versions(&key, [(number, version)], view)?;
    let id = format_id(&key.id);
    view.after_commit(move || {
        metrics::counter!("keystead_transit_rotations_total", "trigger" => trigger).increment(1);
        tracing::info!(key_id = id, version = number, trigger, "a transit key was rotated");
    });
    Ok(key)
}

pub fn trim(request: &EngineRequest<'_>, fields: TrimFields, view: &mut MountView) -> HandlerResult {
    let old = store::require(request.param("name"), "invalid key name", view)?;
    let oldest =
        fields.min_available_version.ok_or_else(|| ApiError::invalid("missing min_available_version"))?;
    let mut key = Key::clone(&old);
    key.trim(oldest, view.now_ms())?;
    store::save(Some(&old), &key, view)?;
    store::prune(&format_id(&key.id), view)?;
    describe_changed(&key, view)
}

pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let key = store::require(
        name,
        &format!("error deleting policy {name}: could not delete key; not found"),
        view,
    )?;
    key.check_deletion()?;
    destroy(&key, "request", view)?;
    Ok(ResponseBody::NoContent)
}

/// Destroys a key. `trigger` is the label in metrics and in the log.
pub fn destroy(key: &Key, trigger: &'static str, view: &mut MountView) -> Result<(), ApiError> {
    view.mark_delete();
    let id = format_id(&key.id);
    view.after_commit(move || {
        metrics::counter!("keystead_transit_deletions_total", "trigger" => trigger).increment(1);
        tracing::info!(key_id = id, trigger, "a transit key was destroyed");
    });
    store::destroy(key, view)
}

/// Returns the response to a request that can change a key.
fn describe_changed(key: &Key, view: &mut MountView) -> HandlerResult {
    describe(key, &[], MAX_RECORDED_BYTES, view)
}

/// Returns the response with Vault's fields of a key, and the latest versions that fit in `max_bytes`.
fn describe(key: &Key, context: &[u8], max_bytes: usize, view: &mut MountView) -> HandlerResult {
    let key_type = key.key_type;
    let (mut keys, mut warnings) = (None, Vec::new());
    if !matches!(key_type, KeyType::Hmac) {
        let versions = store::versions(key, key.usable_versions(), view)?;
        let described =
            wiping_stack::<SLOW_STACK_BYTES, _>(|| describe_versions(key, &versions, context, max_bytes))?;
        if described.len() < versions.len() {
            warnings.push("keys has only the latest versions; read the key to see all".to_owned());
        }
        keys = Some(described);
    }
    let mut data = to_map(&TransitKey {
        name: key.name.clone(),
        key_type: key_type.to_string(),
        derived: key.is_derived(),
        deletion_allowed: key.deletion_allowed,
        exportable: key.exportable,
        allow_plaintext_backup: key.allow_plaintext_backup,
        auto_rotate_period: key.auto_rotate_period_s,
        imported_key: key.imported,
        latest_version: key.latest_version,
        min_available_version: key.min_available_version,
        min_decryption_version: key.min_decryption_version,
        min_encryption_version: key.min_encryption_version,
        supports_encryption: key_type.supports_encryption(),
        supports_decryption: key_type.supports_encryption(),
        supports_signing: key_type.supports_signing(),
        supports_derivation: key_type.supports_derivation(),
        keys,
    });
    let event = |event: &Event| json!({ "time": rfc3339(event.time_ms), "version": event.version });
    let optional: [(&str, Option<Value>); 8] = [
        ("key_size", (key.key_size != 0).then(|| key.key_size.into())),
        ("parameter_set", key_type.parameter_set().map(Value::from)),
        ("imported_key_allow_rotation", key.imported.then(|| key.allow_rotation.into())),
        ("backup_info", key.backup_info.as_ref().map(event)),
        ("restore_info", key.restore_info.as_ref().map(event)),
        ("kdf", key.kdf.map(|kdf| kdf.to_string().into())),
        ("convergent_encryption", key.is_derived().then(|| key.convergent.into())),
        // In Vault, -1 says that each version of the key has its own.
        ("convergent_encryption_version", key.convergent.then(|| (-1).into())),
    ];
    data.extend(optional.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
    Ok(ResponseBody::data(data).with_warnings(warnings))
}

fn describe_versions(
    key: &Key,
    versions: &[(u32, Arc<Version>)],
    context: &[u8],
    max_bytes: usize,
) -> Result<BTreeMap<String, KeyVersion>, ApiError> {
    let (mut described, mut bytes) = (BTreeMap::new(), 0);
    for (number, version) in versions.iter().rev() {
        let created_ms = version.stored().created_ms;
        let value = match key.key_type.is_asymmetric() {
            false => KeyVersion::Symmetric(created_ms / 1_000),
            true => KeyVersion::Asymmetric {
                name: key.key_type.algorithm_name().to_string(),
                public_key: algorithms::public_key(key, version, context)?.unwrap_or_default(),
                hybrid_public_key: String::new(),
                certificate_chain: version.certificate_chain_pem(),
                creation_time: rfc3339(created_ms),
            },
        };
        bytes += json!(value).to_string().len();
        if bytes > max_bytes {
            break;
        }
        described.insert(number.to_string(), value);
    }
    Ok(described)
}

/// Generates the latest version of `key` in its HSM, which has the name `name`.
fn generate_in_hsm(name: &str, key: &Key, view: &mut MountView) -> Result<StoredVersion, ApiError> {
    if key.latest_version == 1 {
        hsm::check_name(name, view)?;
    }
    let (version, _) = hsm::generate(name, key.key_type, view, |_| Ok(Vec::new()))?;
    let (key_id, number) = (format_id(&key.id), key.latest_version);
    let label = version.hsm_object().map(|(_, id)| object_label(id));
    view.after_commit(move || tracing::info!(key_id, version = number, label, "a transit key is in an HSM"));
    Ok(version)
}
