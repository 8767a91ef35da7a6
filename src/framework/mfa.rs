//! Login MFA: the step between accepted credentials and the token.
//!
//! A login that needs a code has it in the header `X-Vault-MFA`, or is stored as pending until
//! [`validate`] gets it. Before that, its entity gains neither groups nor metadata. The second step
//! reads the mount, the entity and the enforcements again.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};
use serde_json::{Map, Value, json};

use super::{
    EngineRequest, Login, LoginLog, MountView,
    auth_method::{finish_login, log_if_disabled},
};
use crate::{
    barrier::MountId,
    identity::{Enforcement, MfaConfig, MfaSecrets, Store, TotpSecret},
    logical::{ApiError, Auth, HandlerResult, Logical, Request, ResponseBody, record::record, uuid},
    secret::SecretString,
    state::{MountEntry, MountTable, Transaction},
    token::Unsealed,
};

/// Time for which a login waits for its code, as in Vault.
const PENDING_MS: u64 = 300_000;
/// Maximum number of pending logins of one entity. A further one replaces the oldest.
const MAX_PENDING: usize = 32;
/// Maximum number of pending logins that one step of the garbage collection checks.
const COLLECTED_AT_ONCE: usize = 200;

const WARNING: &str = "A login request was issued that is subject to MFA validation. Please make sure to validate \
                       the login by sending another request to mfa/validate endpoint.";

/// The codes that a client has sent, by the id or name of their method.
pub type Codes = BTreeMap<String, Vec<SecretString>>;

/// A login that has passed its auth method and waits for an MFA code.
#[derive(Encode, Decode)]
struct Pending {
    login: Login,
    mount_id: MountId,
    mount_path: String,
    entity_id: String,
    expires_ms: u64,
    /// New secrets from [`enrol`], by method id. One is saved when the login succeeds with its code.
    offered: BTreeMap<String, TotpSecret>,
}
record!(Pending);

/// The MFA requirements of one login, and the TOTP secrets of its entity.
struct Challenge<'a> {
    config: &'a MfaConfig,
    /// The enforcements that apply, with their names.
    enforcements: Vec<(&'a String, &'a Enforcement)>,
    entity_id: String,
    secrets: MfaSecrets,
}

/// Issues the token if the login needs no code, or has a valid one in its header.
///
/// A login that needs a code and has no header is stored as pending.
pub(super) fn begin(request: &EngineRequest<'_>, login: Login, view: &mut MountView) -> HandlerResult {
    let config = view.identity().mfa_config()?;
    if config.enforcements.is_empty() {
        return finish_login(request.original, request.mount, login, request.unsealed, view.txn);
    }
    let mut challenge =
        Challenge::new(&config, request.mount, &login, &mut view.identity()).inspect_err(|error| {
            log_if_disabled(error, request.original, request.mount, &login.token.display_name)
        })?;
    if !challenge.enforcements.is_empty() {
        challenge.load_secrets(&mut view.identity())?;
        if request.original.mfa.is_empty() {
            return challenge.postpone(request.mount, login, &mut view.identity());
        }
        let checked = challenge.check(&header_codes(request.original), BTreeMap::new(), view.now_ms());
        view.identity().save_mfa_secrets(&challenge.entity_id, &challenge.secrets)?;
        if let Err(reason) = checked {
            view.keep_writes();
            LoginLog::new(request).failed(&login.token.display_name, "mfa", reason);
            return Err(ApiError::unauthenticated());
        }
    }
    finish_login(request.original, request.mount, login, request.unsealed, view.txn)
}

/// Issues the token of the pending login `id` if the codes satisfy all enforcements.
///
/// # Errors
/// 400 if there is no such login. 403 for a wrong code, which is counted; the login stays pending.
pub fn validate(
    request: &Request,
    id: &str,
    codes: &Codes,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> HandlerResult {
    let mounts = MountTable::load(txn)?;
    let mut store = Store::with_cache(txn, &unsealed.parsed);
    let config = store.mfa_config()?;
    let (pending, mount, mut challenge) = resume(request, id, &config, &mounts, &mut store)?;
    let checked = challenge.check(codes, pending.offered, store.now_ms());
    if let Err(reason) = checked {
        store.save_mfa_secrets(&challenge.entity_id, &challenge.secrets)?;
        txn.keep_writes();
        LoginLog::at(request, &mount.path).failed(&pending.login.token.display_name, "mfa", &reason);
        return Err(ApiError::Forbidden(reason));
    }
    let name = record_name(id);
    challenge.secrets.pending.retain(|other| *other != name);
    store.save_mfa_secrets(&challenge.entity_id, &challenge.secrets)?;
    store.delete(&pending_path(&name))?;
    finish_login(request, mount, pending.login, unsealed, txn)
}

/// Returns a new secret for the entity of the pending login `id`. A repeated call returns the same.
///
/// # Errors
/// 400 if there is no such login. 403 if the method does not allow it, or the entity has enrolled.
pub fn enrol(request: &Request, id: &str, method_id: &str, view: &mut MountView) -> HandlerResult {
    let mounts = view.mounts()?;
    let mut store = view.identity();
    let config = store.mfa_config()?;
    let (mut pending, mount, challenge) = resume(request, id, &config, &mounts, &mut store)?;
    let is_allowed = challenge.enforcements.iter().any(|(_, rule)| challenge.may_enrol(rule, method_id));
    let Some(method) = config.methods.get(method_id).filter(|_| is_allowed) else {
        let reason = "this login cannot enrol in this MFA method: the method needs enable_self_enrollment, and \
                      the entity must not have a secret yet; ask an operator";
        LoginLog::at(request, &mount.path).failed(
            &pending.login.token.display_name,
            "mfa_enrollment",
            reason,
        );
        return Err(ApiError::Forbidden(reason.to_owned()));
    };
    let secret = pending.offered.entry(method_id.to_owned()).or_insert_with(|| TotpSecret::generate(method));
    let data = secret.enrolment(method, &challenge.entity_id)?;
    store.put(&pending_path(&record_name(id)), &pending)?;
    Ok(ResponseBody::data(data))
}

/// Deletes some pending logins that have expired. Returns true if there may be more.
pub fn collect_garbage(store: &mut Store<'_>) -> Result<bool, ApiError> {
    let mut has_deleted = false;
    for entry in store.some_pending_logins(COLLECTED_AT_ONCE)? {
        let path = pending_path(&entry.name);
        let pending = store.without_dependency(|store| store.get::<Pending>(&path))?;
        if pending.is_some_and(|pending| pending.expires_ms <= store.now_ms()) {
            store.delete(&path)?;
            has_deleted = true;
        }
    }
    Ok(has_deleted)
}

/// Reads a pending login, and checks that its mount and its entity are still the same.
fn resume<'a>(
    request: &Request,
    id: &str,
    config: &'a MfaConfig,
    mounts: &'a MountTable,
    store: &mut Store<'_>,
) -> Result<(Pending, &'a MountEntry, Challenge<'a>), ApiError> {
    if id.is_empty() {
        return Err(ApiError::invalid("missing request ID"));
    }
    let pending = store.get::<Pending>(&pending_path(&record_name(id)))?;
    let recovered_ms = store.recovered_ms()?;
    let pending = pending.filter(|pending| pending.expires_ms >= recovered_ms + PENDING_MS);
    let Some(pending) = pending.filter(|pending| pending.expires_ms > store.now_ms()) else {
        LoginLog::at(request, "").failed(
            "",
            "mfa_request_id",
            "the login is unknown, has ended or has expired",
        );
        return Err(ApiError::invalid("invalid request ID"));
    };
    let refuse = |check: &'static str, reason: &str| {
        LoginLog::at(request, &pending.mount_path).failed(&pending.login.token.display_name, check, reason);
        ApiError::Forbidden(format!("permission denied: {reason}"))
    };
    let mount =
        mounts.auth_methods().find(|mount| mount.id == pending.mount_id && mount.path == pending.mount_path);
    let mount =
        mount.ok_or_else(|| refuse("mount", "the auth method was disabled or moved; log in again"))?;
    let mut challenge = match Challenge::new(config, mount, &pending.login, store) {
        Ok(challenge) if challenge.entity_id == pending.entity_id => challenge,
        Ok(_) => return Err(refuse("entity", "the account now belongs to another entity; log in again")),
        Err(ApiError::Forbidden(_)) => return Err(refuse("entity", "the entity is disabled")),
        Err(error) => return Err(error),
    };
    challenge.load_secrets(store)?;
    Ok((pending, mount, challenge))
}

impl<'a> Challenge<'a> {
    /// Finds the enforcements that apply to a login.
    ///
    /// Most logins have none, so `secrets` stays empty. The caller loads it if needed.
    fn new(
        config: &'a MfaConfig,
        mount: &MountEntry,
        login: &Login,
        store: &mut Store<'_>,
    ) -> Result<Self, ApiError> {
        let entity = store.entity_for_alias(&mount.accessor, &login.alias)?;
        let identity = store.preview_login(entity, &mount.accessor, &login.groups)?;
        let enforcements: Vec<_> =
            config.enforcements.iter().filter(|(_, rule)| rule.applies(mount, &identity)).collect();
        let entity_id = identity.entity.id;
        Ok(Self { config, enforcements, entity_id, secrets: MfaSecrets::default() })
    }

    /// Reads the secrets of the entity. A recovery may have lost the use of earlier codes.
    fn load_secrets(&mut self, store: &mut Store<'_>) -> Result<(), ApiError> {
        self.secrets = store.mfa_secrets(&self.entity_id)?;
        let recovered_ms = store.recovered_ms()?;
        self.secrets.by_method.values_mut().for_each(|secret| secret.use_codes_until(recovered_ms));
        Ok(())
    }

    /// Whether the entity may enrol in a method during this login, to satisfy `rule`.
    ///
    /// An entity that has a secret may enrol only if this login also needs a code of such a secret.
    /// Otherwise a stolen password would be enough to bypass it, here or at another mount.
    fn may_enrol(&self, rule: &Enforcement, method_id: &str) -> bool {
        let has_secret = |id: &String| self.secrets.by_method.contains_key(id);
        let needs_own_code = |rule: &Enforcement| rule.mfa_method_ids.iter().any(has_secret);
        rule.mfa_method_ids.iter().any(|id| id == method_id)
            && self.config.methods.get(method_id).is_some_and(|method| method.self_enrollment)
            && !needs_own_code(rule)
            && (!self.config.methods.keys().any(has_secret)
                || self.enforcements.iter().any(|(_, rule)| needs_own_code(rule)))
    }

    /// Stores the login as pending, and tells the client which codes it needs.
    fn postpone(mut self, mount: &MountEntry, login: Login, store: &mut Store<'_>) -> HandlerResult {
        let mut constraints = Map::new();
        for (name, rule) in &self.enforcements {
            let any: Vec<Value> = rule.mfa_method_ids.iter().map(|id| self.describe(rule, id)).collect();
            constraints.insert((*name).clone(), json!({ "any": any }));
        }
        let id = uuid::random();
        let name = record_name(&id);
        if self.secrets.pending.len() >= MAX_PENDING {
            store.delete(&pending_path(&self.secrets.pending.remove(0)))?;
        }
        self.secrets.pending.push(name.clone());
        store.save_mfa_secrets(&self.entity_id, &self.secrets)?;
        let pending = Pending {
            login,
            mount_id: mount.id,
            mount_path: mount.path.clone(),
            entity_id: self.entity_id,
            expires_ms: store.now_ms() + PENDING_MS,
            offered: BTreeMap::new(),
        };
        store.put(&pending_path(&name), &pending)?;
        let auth = Auth::pending(&json!({ "mfa_request_id": id, "mfa_constraints": constraints }));
        let warnings = vec![WARNING.to_owned()];
        Ok(ResponseBody::Logical(Logical { auth: Some(Box::new(auth)), warnings, ..Logical::default() }))
    }

    fn describe(&self, rule: &Enforcement, method_id: &str) -> Value {
        let mut described = json!({ "type": "totp", "id": method_id, "uses_passcode": true });
        if let Some(method) = self.config.methods.get(method_id).filter(|method| !method.name.is_empty()) {
            described["name"] = method.name.as_str().into();
        }
        if self.may_enrol(rule, method_id) {
            described["self_enrollment_enabled"] = true.into();
        }
        described
    }

    /// Checks that each enforcement has a valid code. The error is Vault's message for the client.
    ///
    /// The caller must save `secrets` also after an error, because they record used and wrong codes.
    fn check(
        &mut self,
        codes: &Codes,
        mut offered: BTreeMap<String, TotpSecret>,
        now_ms: u64,
    ) -> Result<(), String> {
        // Enforcements can share a method. Its code is checked and counted only once.
        let mut results: BTreeMap<&String, Result<(), String>> = BTreeMap::new();
        let mut enrolled = BTreeSet::new();
        let config = self.config;
        for (name, rule) in self.enforcements.clone() {
            let (mut errors, mut is_satisfied) = (Vec::new(), false);
            for id in &rule.mfa_method_ids {
                let Some(method) = config.methods.get(id) else { continue };
                let by_name = codes.get(&method.name).filter(|_| !method.name.is_empty());
                let Some(sent) = codes.get(id).or(by_name) else { continue };
                let is_new = self.may_enrol(rule, id);
                let secret = if is_new { offered.get_mut(id) } else { self.secrets.by_method.get_mut(id) };
                let result = match (secret, sent.as_slice()) {
                    (_, []) => Err("MFA credentials not supplied".to_owned()),
                    (None, _) => Err(format!(
                        "MFA secret for method ID \"{id}\" not present in entity \"{}\" or cached MFA auth response",
                        self.entity_id
                    )),
                    (Some(secret), [code]) => {
                        let code = code.expose().strip_prefix("passcode=").unwrap_or(code.expose());
                        results.entry(id).or_insert_with(|| secret.check(code, method, now_ms)).clone()
                    }
                    _ => Err("found multiple passcodes for the same MFA method".to_owned()),
                };
                match result {
                    Ok(()) => {
                        enrolled.extend(is_new.then_some(id));
                        is_satisfied = true;
                        break;
                    }
                    Err(error) => errors.push(error),
                }
            }
            if !is_satisfied {
                return Err(format!(
                    "failed to satisfy enforcement {name}. error: {}",
                    explain(rule, errors)
                ));
            }
        }
        offered.retain(|id, _| enrolled.contains(id));
        self.secrets.by_method.append(&mut offered);
        Ok(())
    }
}

/// Lists why no method of an enforcement has accepted a code.
fn explain(rule: &Enforcement, mut errors: Vec<String>) -> String {
    if errors.is_empty() {
        errors.push("MFA credentials not supplied".to_owned());
    }
    errors.push(format!("login MFA validation failed for methodID: [{}]", rule.mfa_method_ids.join(" ")));
    format!("{} errors occurred:\n\t* {}\n\n", errors.len(), errors.join("\n\t* "))
}

/// Parses the headers `X-Vault-MFA: METHOD:CODE`.
fn header_codes(request: &Request) -> Codes {
    let mut codes = Codes::new();
    for (method, code) in request.mfa.iter().filter_map(|header| header.expose().split_once(':')) {
        codes.entry(method.to_owned()).or_default().push(SecretString::new(code.to_owned()));
    }
    codes
}

/// Returns the hash of a pending login's id. The id is a credential, so it is not stored.
fn record_name(id: &str) -> String {
    hex::encode(blake3::hash(id.as_bytes()).as_bytes())
}

fn pending_path(name: &str) -> [&str; 3] {
    ["mfa", "pending", name]
}
