//! Named keys, their rotation, and the published key set.
//!
//! A version is published one period before it signs, so that a verifier with a cached key set knows
//! it. After its period only its public key is kept, until its tokens have expired.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use bincode::{Decode, Encode};
use keystead_keys::{JwtAlgorithm, SLOW_STACK_BYTES, StoredVersion, Version};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::{OIDC, raw};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        record::record,
        settings::settings,
    },
    secret::wiping_stack,
    state::{Cacheable, CpuQueue, Preparation},
};

/// The folder of the keys. The task that rotates a key has the path of its record as its name.
pub const KEYS: &str = "key";
/// The key that always exists. Its record is written when it is first needed.
const DEFAULT: &str = "default";
/// Default of `rotation_period`, `verification_ttl` and the `ttl` of roles.
pub const DAY_S: u64 = 86_400;
/// Limit of retired versions. At this number, a key refuses manual rotations.
const MAX_RETIRED: usize = 100;

settings! {
    /// The settings of a key that clients can change.
    #[derive(Clone)]
    pub struct Settings from KeyFields {
        /// RS256 (the default), RS384, RS512, ES256, ES384, ES512 or EdDSA. A change rotates the key.
        sent algorithm: String => |key| Some(key.algorithm.name()),
        stored algorithm: JwtAlgorithm = JwtAlgorithm::Rs256,
        /// Time between rotations, at least one minute. The default is 24 hours.
        rotation_period: Ttl = Ttl(DAY_S),
        /// How long a public key stays published after a rotation. The default is 24 hours.
        verification_ttl: Ttl = Ttl(DAY_S),
        /// Client ids of the roles that may use the key, or "*" for all.
        allowed_client_ids: Vec<String>,
    }
}

/// The record of a named key.
#[derive(Clone, Encode, Decode)]
pub struct NamedKey {
    pub settings: Settings,
    /// The roles that use the key, each with the lifetime of its tokens in seconds.
    pub roles: BTreeMap<String, u64>,
    current: StoredVersion,
    next: StoredVersion,
    rotated_ms: u64,
    retired: Vec<Retired>,
}
record!(NamedKey);

/// The public key of a version that no longer signs.
#[derive(Clone, Encode, Decode)]
struct Retired {
    algorithm: JwtAlgorithm,
    version: StoredVersion,
    expires_ms: u64,
}

/// A key in the cache. Its current version is parsed at its first use, which is slow for RSA.
pub struct CachedKey {
    pub key: NamedKey,
    signer: OnceLock<Version>,
}

#[derive(Deserialize, JsonSchema)]
pub struct RotateFields {
    /// How long the present public key stays published. With 0, its tokens are invalid at once.
    verification_ttl: Option<Ttl>,
}

impl Cacheable for CachedKey {
    type Stored = NamedKey;

    fn parse(key: NamedKey) -> Result<Self, ApiError> {
        Ok(Self { key, signer: OnceLock::new() })
    }

    fn memory_bytes(&self, stored_bytes: usize) -> usize {
        8_192 + 3 * stored_bytes
    }
}

impl CachedKey {
    /// Returns the version that signs. The caller wipes the stack.
    pub fn signer(&self) -> Result<&Version, ApiError> {
        if let Some(version) = self.signer.get() {
            return Ok(version);
        }
        let version = Version::parse(self.key.current.clone())?;
        Ok(self.signer.get_or_init(|| version))
    }
}

impl Settings {
    /// The settings of a key that has no record.
    fn initial(name: &str) -> Self {
        Self {
            allowed_client_ids: Vec::from_iter((name == DEFAULT).then(|| "*".to_owned())),
            ..Self::default()
        }
    }

    fn change(&mut self, mut fields: KeyFields) -> Result<(), ApiError> {
        self.merge(&mut fields);
        if self.rotation_period.0 < 60 {
            return Err(ApiError::invalid("rotation_period must be at least one minute"));
        }
        if self.verification_ttl.0 > self.rotation_period.0.saturating_mul(10) {
            return Err(ApiError::invalid("verification_ttl cannot be longer than 10x rotation_period"));
        }
        if let Some(name) = fields.algorithm {
            let found = JwtAlgorithm::ALL.into_iter().find(|algorithm| algorithm.name() == name);
            self.algorithm = found
                .ok_or_else(|| ApiError::invalid(format!("unknown signing algorithm \"{name:.32}\"")))?;
        }
        Ok(())
    }
}

impl NamedKey {
    /// Generates a key. The caller saves it.
    fn generate(
        name: &str,
        settings: Settings,
        client: &str,
        view: &mut MountView,
    ) -> Result<Self, ApiError> {
        let [current, next] = generate(name, settings.algorithm, client, view)?;
        let (roles, retired) = (BTreeMap::new(), Vec::new());
        Ok(Self { settings, roles, current, next, rotated_ms: view.now_ms(), retired })
    }

    /// Loads a key for an update. The key `default` is generated if it has no record yet.
    pub fn load(name: &str, client: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        match view.get::<Self>(&[OIDC, KEYS, name])? {
            None if name == DEFAULT => Self::generate(name, Settings::initial(name), client, view).map(Some),
            found => Ok(found),
        }
    }

    /// Stores the key, and schedules its rotation.
    pub fn save(&self, name: &str, view: &mut MountView) -> Result<(), ApiError> {
        view.put(&[OIDC, KEYS, name], self)?;
        view.schedule(self.next_rotation_ms(), &[OIDC, KEYS, name])
    }

    /// Returns the versions that verifiers accept.
    pub fn published(&self, now_ms: u64) -> impl Iterator<Item = (JwtAlgorithm, &StoredVersion)> {
        let retired = self.retired.iter().filter(move |old| old.expires_ms > now_ms);
        let active = [&self.current, &self.next].map(|version| (self.settings.algorithm, version));
        active.into_iter().chain(retired.map(|old| (old.algorithm, &old.version)))
    }

    fn next_rotation_ms(&self) -> u64 {
        self.rotated_ms.saturating_add(self.settings.rotation_period.0.saturating_mul(1_000))
    }

    /// Replaces the current and the next version. The old current one stays published for `ttl_s`.
    fn replace_versions(&mut self, [current, next]: [StoredVersion; 2], ttl_s: u64, now_ms: u64) {
        let version = std::mem::replace(&mut self.current, current).without_secrets();
        let expires_ms = now_ms.saturating_add(ttl_s.saturating_mul(1_000));
        if ttl_s > 0 {
            self.retired.push(Retired { algorithm: self.settings.algorithm, version, expires_ms });
        }
        self.retired.retain(|old| old.expires_ms > now_ms);
        (self.next, self.rotated_ms) = (next, now_ms);
    }

    /// Rotates and saves the key. `trigger` is the label in metrics and in the log.
    fn rotate(
        mut self,
        name: &str,
        ttl_s: u64,
        (trigger, client): (&'static str, &str),
        view: &mut MountView,
    ) -> Result<(), ApiError> {
        let [next] = generate(name, self.settings.algorithm, client, view)?;
        self.replace_versions([self.next.clone(), next], ttl_s, view.now_ms());
        report_rotation(name, trigger, view);
        self.save(name, view)
    }

    fn check_room(&self, now_ms: u64) -> Result<(), ApiError> {
        match self.retired.iter().filter(|old| old.expires_ms > now_ms).count() < MAX_RETIRED {
            true => Ok(()),
            false => Err(ApiError::invalid(
                "the key publishes 100 former versions; wait until one expires, or rotate with verification_ttl=0",
            )),
        }
    }
}

/// Generates versions outside of the transaction. A request can call it only once.
fn generate<const N: usize>(
    name: &str,
    algorithm: JwtAlgorithm,
    client: &str,
    view: &mut MountView,
) -> Result<[StoredVersion; N], ApiError> {
    let now_ms = view.now_ms();
    view.prepare(|view| {
        // This read makes the result depend on the key: it is discarded if the key changes.
        let is_new = find(name, view)?.is_none();
        let one = move |_| Ok(StoredVersion::generate(algorithm.key_type(), 0, now_ms)?);
        let all = move || (0..N).map(one).collect::<Result<Vec<StoredVersion>, ApiError>>();
        let wiping = move || wiping_stack::<SLOW_STACK_BYTES, _>(all);
        let work = Preparation::on_cpu(CpuQueue::KeyGeneration, client, wiping);
        // Concurrent requests for one new key generate it once.
        Ok(if is_new { work.exclusive() } else { work })
    })?;
    let versions: Vec<StoredVersion> = view.prepared()?;
    versions.try_into().map_err(|_| ApiError::Busy("the key has changed; try again".into()))
}

fn report_rotation(name: &str, trigger: &'static str, view: &mut MountView) {
    let key = name.to_owned();
    view.after_commit(move || {
        metrics::counter!("keystead_identity_key_rotations_total", "trigger" => trigger).increment(1);
        tracing::info!(key, trigger, "a key for identity tokens was rotated");
    });
}

/// Returns a stored key. `None` also for `default` before its first use.
pub fn find(name: &str, view: &mut MountView) -> Result<Option<Arc<CachedKey>>, ApiError> {
    view.cached(&[OIDC, KEYS, name])
}

/// Returns the keys that roles use. As in Vault, only these are published.
pub fn in_use(view: &mut MountView) -> Result<Vec<Arc<CachedKey>>, ApiError> {
    let mut keys = Vec::new();
    for entry in view.list(&[OIDC, KEYS])? {
        keys.extend(find(&entry.name, view)?.filter(|cached| !cached.key.roles.is_empty()));
    }
    Ok(keys)
}

pub fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(request.param("name") == DEFAULT || find(request.param("name"), view)?.is_some())
}

pub fn list(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let stored = view.list(&[OIDC, KEYS])?.into_iter().map(|entry| entry.name);
    let mut names: Vec<String> = stored.chain([DEFAULT.to_owned()]).collect();
    names.sort_unstable();
    names.dedup();
    ResponseBody::keys(names)
}

pub fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let settings = match (find(request.param("name"), view)?, request.param("name")) {
        (Some(cached), _) => cached.key.settings.clone(),
        (None, DEFAULT) => Settings::initial(DEFAULT),
        (None, _) => return Err(ApiError::NotFound),
    };
    Ok(ResponseBody::data(settings.to_json()))
}

pub fn write(request: &EngineRequest<'_>, fields: KeyFields, view: &mut MountView) -> HandlerResult {
    let (name, client) = (request.param("name"), request.original.client_address.as_str());
    let old = view.get::<NamedKey>(&[OIDC, KEYS, name])?;
    let mut settings = old.as_ref().map_or_else(|| Settings::initial(name), |old| old.settings.clone());
    settings.change(fields)?;
    let Some(mut key) = old else {
        NamedKey::generate(name, settings, client, view)?.save(name, view)?;
        return Ok(ResponseBody::NoContent);
    };
    if key.roles.values().any(|ttl_s| *ttl_s > settings.verification_ttl.0) {
        return Err(ApiError::invalid(format!(
            "unable to update key \"{name}\" because it is currently referenced by one or more roles with a \
             token ttl greater than {} seconds",
            settings.verification_ttl.0
        )));
    }
    if settings.algorithm != key.settings.algorithm {
        key.check_room(view.now_ms())?;
        let versions = generate(name, settings.algorithm, client, view)?;
        key.replace_versions(versions, key.settings.verification_ttl.0, view.now_ms());
        report_rotation(name, "request", view);
    }
    key.settings = settings;
    key.save(name, view)?;
    Ok(ResponseBody::NoContent)
}

pub fn rotate(request: &EngineRequest<'_>, fields: RotateFields, view: &mut MountView) -> HandlerResult {
    let (name, client) = (request.param("name"), request.original.client_address.as_str());
    match view.get::<NamedKey>(&[OIDC, KEYS, name])? {
        Some(key) => {
            let ttl_s = fields.verification_ttl.map_or(key.settings.verification_ttl.0, |ttl| ttl.0);
            if ttl_s > 0 {
                key.check_room(view.now_ms())?;
            }
            key.rotate(name, ttl_s, ("request", client), view)?;
        }
        // It has no versions yet.
        None if name == DEFAULT => {}
        None => return Err(ApiError::invalid(format!("no named key found at \"{name}\""))),
    }
    Ok(ResponseBody::NoContent)
}

/// Runs the task that rotates a key.
pub fn rotate_when_due(name: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(key) = view.get::<NamedKey>(&[OIDC, KEYS, name])? else { return Ok(()) };
    if key.next_rotation_ms() > view.now_ms() {
        return view.schedule(key.next_rotation_ms(), &[OIDC, KEYS, name]);
    }
    let ttl_s = key.settings.verification_ttl.0;
    key.rotate(name, ttl_s, ("schedule", ""), view)
}

pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if name == DEFAULT {
        return Err(ApiError::invalid("deletion of key \"default\" not allowed"));
    }
    if let Some(cached) = find(name, view)?.filter(|cached| !cached.key.roles.is_empty()) {
        let roles = Vec::from_iter(cached.key.roles.keys().map(String::as_str)).join(", ");
        return Err(ApiError::invalid(format!(
            "unable to delete key \"{name}\" because it is currently referenced by these roles: {roles}"
        )));
    }
    view.delete(&[OIDC, KEYS, name])?;
    view.cancel(&[OIDC, KEYS, name])?;
    Ok(ResponseBody::NoContent)
}

/// Responds with the JSON Web Key Set.
pub fn publish(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut keys = Vec::new();
    for cached in in_use(view)? {
        for (algorithm, version) in cached.key.published(view.now_ms()) {
            keys.push(algorithm.jwk(version)?);
        }
    }
    raw(&json!({ "keys": keys }))
}
