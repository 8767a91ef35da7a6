//! The claims of a verified token, and the checks of a role (RFC 7519, section 4.1).

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::{Refusal, role::Role};
use crate::logical::glob_matches;

/// Default for `clock_skew_leeway` in seconds.
const DEFAULT_CLOCK_SKEW_S: i64 = 60;
/// Default for `expiration_leeway` and `not_before_leeway` in seconds.
const DEFAULT_LEEWAY_S: i64 = 150;

/// The claims of a token whose signature is valid: a JSON object.
#[derive(Clone)]
pub(super) struct Claims(pub Value);

impl Claims {
    /// Returns a claim. A name that begins with a slash is a JSON pointer (RFC 6901).
    fn get(&self, name: &str) -> Option<&Value> {
        let value = if name.starts_with('/') { self.0.pointer(name) } else { self.0.get(name) };
        value.filter(|value| !value.is_null())
    }

    /// Returns a claim that is a string, or else the empty string.
    pub fn text(&self, name: &str) -> &str {
        self.0[name].as_str().unwrap_or_default()
    }

    /// Returns the values of `aud`, which can be a string or a list.
    pub fn audiences(&self) -> &[Value] {
        self.get("aud").filter(|audience| *audience != "").map_or(&[], as_list)
    }

    /// Returns a claim that is a time, in seconds since the Unix epoch.
    pub fn time(&self, name: &str) -> Result<Option<i64>, Refusal> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let invalid = || Refusal::new("format", format!("claim {name:?} is not a number"));
        Ok(Some(value.as_f64().ok_or_else(invalid)? as i64))
    }

    /// Checks issuer, subject, audience and times. An empty `issuer` allows all.
    pub fn check_registered(&self, issuer: &str, role: &Role, now_ms: u64) -> Result<(), Refusal> {
        let differs = |check: &'static str, message: &str, claim: &str| -> Result<(), Refusal> {
            Err(Refusal::new(check, message).with_detail(format!("the token has {}", self.0[claim])))
        };
        if !issuer.is_empty() && issuer != self.text("iss") {
            return differs("bound_issuer", "invalid issuer (iss) claim", "iss");
        }
        if !role.bound_subject.is_empty() && role.bound_subject != self.text("sub") {
            return differs("bound_subject", "invalid subject (sub) claim", "sub");
        }
        let is_named = |bound: &String| self.audiences().iter().any(|audience| audience == bound);
        if !role.bound_audiences.is_empty() && !role.bound_audiences.iter().any(is_named) {
            let message = "invalid audience (aud) claim: audience claim does not match any expected audience";
            return differs("bound_audiences", message, "aud");
        }
        self.check_times(role, (now_ms / 1_000) as i64)
    }

    /// A missing `exp` or `nbf` is derived from the other times and a leeway, as in Vault.
    fn check_times(&self, role: &Role, now_s: i64) -> Result<(), Refusal> {
        let (issued, not_before, expires) = (self.time("iat")?, self.time("nbf")?, self.time("exp")?);
        let lifetime_s = leeway(role.expiration_leeway.0, DEFAULT_LEEWAY_S);
        let Some(expires) = expires.or(issued.max(not_before).map(|start| start.saturating_add(lifetime_s)))
        else {
            let message = "no issued at (iat), not before (nbf), or expiration time (exp) claims in token";
            return Err(Refusal::new("exp", message));
        };
        let earliest = expires.saturating_sub(leeway(role.not_before_leeway.0, DEFAULT_LEEWAY_S));
        let not_before = not_before.or(issued).unwrap_or(earliest);

        let skew_s = clock_skew_s(role);
        let (check, message, time) = if now_s.saturating_add(skew_s) < not_before {
            ("nbf", "invalid not before (nbf) claim: token not yet valid", not_before)
        } else if now_s.saturating_sub(skew_s) >= expires {
            ("exp", "invalid expiration time (exp) claim: token is expired", expires)
        } else if let Some(issued) = issued.filter(|issued| now_s.saturating_add(skew_s) < *issued) {
            ("iat", "invalid issued at (iat) claim: token issued in the future", issued)
        } else {
            return Ok(());
        };
        Err(Refusal::new(check, message).with_detail(format!("{check} is {time}, and now is {now_s}")))
    }

    /// Checks that each bound claim has one of its allowed values.
    pub fn check_bound(&self, bound: &Map<String, Value>, uses_globs: bool) -> Result<(), Refusal> {
        let matches = |allowed: &Value, actual: &Value| match (allowed, actual) {
            (Value::String(glob), Value::String(text)) if uses_globs => glob_matches(glob, text),
            _ => allowed == actual,
        };
        for (name, allowed) in bound {
            let missing = || Refusal::new("bound_claims", format!("claim {name:?} is missing"));
            let actual = self.get(name).ok_or_else(missing)?;
            if !as_list(allowed)
                .iter()
                .any(|allowed| as_list(actual).iter().any(|value| matches(allowed, value)))
            {
                let message = format!("claim {name:?} does not match any associated bound claim values");
                return Err(
                    Refusal::new("bound_claims", message).with_detail(format!("the token has {actual}"))
                );
            }
        }
        Ok(())
    }

    /// Returns the name of the client's alias.
    pub fn user(&self, role: &Role) -> Result<String, Refusal> {
        let name = &role.user_claim;
        let value = if role.user_claim_json_pointer { self.get(name) } else { self.0.get(name) };
        let problem = match value {
            Some(Value::String(user)) if !user.is_empty() => return Ok(user.clone()),
            Some(Value::String(_)) => "is empty",
            None | Some(Value::Null) => "not found in token",
            Some(_) => "could not be converted to string",
        };
        Err(Refusal::new("user_claim", format!("claim {name:?} {problem}")))
    }

    /// Returns the mapped claims. A claim that the token does not have is left out.
    pub fn metadata(&self, role: &Role) -> Result<BTreeMap<String, String>, Refusal> {
        let mut metadata = BTreeMap::new();
        for (name, key) in &role.claim_mappings.0 {
            let Some(value) = self.get(name) else { continue };
            let invalid =
                || Refusal::new("claim_mappings", format!("error converting claim '{name}' to string"));
            metadata.insert(key.clone(), value.as_str().ok_or_else(invalid)?.to_owned());
        }
        Ok(metadata)
    }

    /// Returns the names of the client's groups.
    pub fn groups(&self, role: &Role) -> Result<Vec<String>, Refusal> {
        let name = &role.groups_claim;
        if name.is_empty() {
            return Ok(Vec::new());
        }
        let Some(groups) = self.get(name) else {
            let is_overage = self.0["_claim_names"].get(name).is_some() || self.get("hasgroups").is_some();
            let cause = if is_overage { GROUPS_OVERAGE } else { "" };
            let message = format!("failed to fetch groups: {name:?} claim not found in token{cause}");
            return Err(Refusal::new("groups_claim", message));
        };
        let names = as_list(groups).iter().filter(|group| *group != "");
        names.map(|group| group.as_str().map(str::to_owned)).collect::<Option<_>>().ok_or_else(|| {
            Refusal::new("groups_claim", format!("{name:?} claim could not be converted to string list"))
        })
    }
}

const GROUPS_OVERAGE: &str = "; the provider left it out because the user has too many groups (group overage: \
    Entra ID sends at most 200); let it send only the groups that are assigned to the application, or, for OIDC \
    logins, set provider=azure in provider_config";

/// Returns by how many seconds the clock of the provider may differ from ours.
pub(super) fn clock_skew_s(role: &Role) -> i64 {
    leeway(role.clock_skew_leeway.0, DEFAULT_CLOCK_SKEW_S)
}

/// Returns a leeway in seconds. The setting 0 selects the default, and a negative one gives 0.
fn leeway(configured_s: i64, default_s: i64) -> i64 {
    if configured_s == 0 { default_s } else { configured_s.max(0) }
}

/// Returns the items of a list, or a single value as the only item.
pub(super) fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}
