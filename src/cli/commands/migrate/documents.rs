//! Copies policies, roles and quotas.

use serde_json::{Map, Value, json};

use super::{Change, CopyResult, MISSING, Migration, api::Api, only_in_target};
use crate::{
    cli::RequestError,
    policy::{Policy, Rule},
};

/// Policies that a server defines itself.
const BUILT_IN_POLICIES: [&str; 4] = ["root", "default-ceiling", "response-wrapping", "control-group"];

/// The policy that every token has. Its initial text differs between the servers.
const DEFAULT_POLICY: &str = "sys/policies/acl/default";

/// Fields of token roles and mounts that Vault shows only if they have a value.
const OMITTED_IF_EMPTY: [&str; 7] = [
    "token_bound_cidrs",
    "token_num_uses",
    "listing_visibility",
    "audit_non_hmac_request_keys",
    "audit_non_hmac_response_keys",
    "passthrough_request_headers",
    "allowed_response_headers",
];

/// The fields of a JSON object.
pub type Fields = Map<String, Value>;

impl Migration<'_, '_> {
    /// Copies ACL policies and password policies to the target.
    pub async fn copy_policies(&self) -> Result<(), RequestError> {
        let mounts = self.source.read("sys/mounts").await?.unwrap_or_default();
        let transit = mounts.iter().filter(|(_, mount)| mount["type"] == "transit");
        let transit: Vec<&str> = transit.map(|(path, _)| path.as_str()).collect();
        let row = self.add_row("policies", "sys/policies/acl/");
        for path in self.selected_items("sys/policies/acl/").await? {
            if !BUILT_IN_POLICIES.contains(&path.trim_start_matches("sys/policies/acl/")) {
                self.count(row, &path, self.copy_policy(&path, &transit)).await?;
            }
        }
        self.copy_folder("password policies", "sys/policies/password/").await
    }

    /// Copies quotas, which can refer to mounts and roles.
    pub async fn copy_quotas(&self) -> Result<(), RequestError> {
        self.copy_folder("quotas", "sys/quotas/rate-limit/").await?;
        self.copy_folder("quotas", "sys/quotas/lease-count/").await
    }

    /// Copies the roles of an auth method of the type `kind`, and reports what cannot be copied.
    pub async fn copy_roles(&self, kind: &str, mount: &str) -> Result<(), RequestError> {
        match kind {
            "token" => self.copy_folder("roles", &format!("{mount}roles/")).await,
            "approle" => {
                let folder = format!("{mount}role/");
                self.copy_folder("roles", &folder).await?;
                for role in self.selected_items(&folder).await? {
                    self.report_secret_ids(&role).await?;
                }
                Ok(())
            }
            "cert" => {
                let (config, roles) = (format!("{mount}config"), format!("{mount}certs/"));
                if self.selection.contains(&config) {
                    let row = self.add_row("settings", &config);
                    self.count(row, &config, self.copy_config_unless_used(&config, &config, &roles)).await?;
                }
                self.copy_folder("roles", &roles).await?;
                self.check_folder("CRLs", &format!("{mount}crls/"), Self::compare_crl).await
            }
            "kubernetes" | "jwt" | "oidc" | "ldap" => self.copy_login_method(kind, mount).await,
            _ => self.check_folder("users", &format!("{mount}users/"), Self::copy_user).await,
        }
    }

    /// Copies the selected documents of a folder.
    pub async fn copy_folder(&self, kind: &'static str, folder: &str) -> Result<(), RequestError> {
        self.check_folder(kind, folder, Self::copy_document).await
    }

    /// Calls `check` for each selected item of a folder, and counts the results in a new row.
    pub async fn check_folder(
        &self,
        kind: &'static str,
        folder: &str,
        check: impl AsyncFn(&Self, &str) -> Result<CopyResult, RequestError>,
    ) -> Result<(), RequestError> {
        let row = self.add_row(kind, folder);
        for path in self.selected_items(folder).await? {
            self.count(row, &path, check(self, &path)).await?;
        }
        Ok(())
    }

    /// Returns the paths of the selected items that one of the servers has in a folder.
    pub async fn selected_items(&self, folder: &str) -> Result<Vec<String>, RequestError> {
        let paths = self.names(folder, folder).await?.into_iter().map(|name| format!("{folder}{name}"));
        Ok(paths.filter(|path| self.selection.contains(path)).collect())
    }

    /// Copies an ACL policy. `transit` has the paths of the transit mounts.
    async fn copy_policy(&self, path: &str, transit: &[&str]) -> Result<CopyResult, RequestError> {
        let (mut source, target) = (document(&self.source, path).await?, document(&self.target, path).await?);
        if let Some(Value::String(text)) = source.as_mut().and_then(|fields| fields.get_mut("policy")) {
            self.replace_accessors(path, text);
        }
        if let Some(wanted) = source.as_ref().and_then(rules) {
            // The operator may allow slashes in the target. Vault does not have this argument.
            let plain = |rule: &Rule| Rule { allows_slashes: false, ..rule.clone() };
            let equivalent = target.as_ref().and_then(rules).filter(|found| {
                (path == DEFAULT_POLICY || found.iter().any(|rule| rule.allows_slashes))
                    && found.iter().map(plain).eq(wanted.iter().map(plain))
            });
            self.check_rules(path, equivalent.as_ref().unwrap_or(&wanted), transit);
            if equivalent.is_some() {
                return Ok(CopyResult::Unchanged);
            }
        }
        self.copy_fields(path, path, source, target).await
    }

    /// Copies the settings of a user that the operator has created in the target.
    async fn copy_user(&self, path: &str) -> Result<CopyResult, RequestError> {
        if self.target.read(path).await?.is_some() {
            return self.copy_document(path).await;
        }
        let reason = "passwords cannot be read; create the user in the target with a new one";
        Ok(CopyResult::Failed(reason.to_owned()))
    }

    /// Checks that the CRLs of both servers revoke the same certificates.
    async fn compare_crl(&self, path: &str) -> Result<CopyResult, RequestError> {
        let serials = async |api: &Api| {
            let crl = api.read(path).await?;
            Ok::<_, RequestError>(crl.map(|mut crl| object(&crl.remove("serials").unwrap_or_default())))
        };
        let reason = match (serials(&self.source).await?, serials(&self.target).await?) {
            (None, target) => return Ok(only_in_target(target.is_some())),
            (source, target) if source == target => return Ok(CopyResult::Unchanged),
            (_, None) => "the text of a CRL cannot be read; write it to the target",
            _ => "the target revokes other certificates; write the present CRL to the target",
        };
        Ok(CopyResult::Failed(reason.to_owned()))
    }

    /// Copies the policy or role at `path`.
    pub async fn copy_document(&self, path: &str) -> Result<CopyResult, RequestError> {
        let existing = document(&self.target, path).await?;
        self.copy_fields(path, path, document(&self.source, path).await?, existing).await
    }

    /// Copies a configuration that exists from the start. `item` is its path in the report.
    ///
    /// Its default values are replaced without `-force`. Those of a role are not: an operator can
    /// have emptied it.
    pub async fn copy_config(&self, item: &str, path: &str) -> Result<CopyResult, RequestError> {
        match (document(&self.source, path).await?, document(&self.target, path).await?) {
            (Some(source), Some(target))
                if target.values().all(is_default) && !differences(&source, &target).is_empty() =>
            {
                let change = Change::Add("the target has the default settings");
                self.apply(item, change, self.write_document(path, source, Some(target))).await
            }
            (source, target) => self.copy_fields(item, path, source, target).await,
        }
    }

    /// Like [`copy_config`](Self::copy_config), but default values stay if the target has objects in `folder`.
    ///
    /// A client can have chosen these values, and a limit of the source could delete its data.
    pub async fn copy_config_unless_used(
        &self,
        item: &str,
        path: &str,
        folder: &str,
    ) -> Result<CopyResult, RequestError> {
        if self.target.list(folder).await?.is_empty() {
            return self.copy_config(item, path).await;
        }
        self.copy_fields(item, path, document(&self.source, path).await?, document(&self.target, path).await?)
            .await
    }

    /// Makes the document at `path`, which the target has as `existing`, equal to `source`.
    pub async fn copy_fields(
        &self,
        item: &str,
        path: &str,
        source: Option<Fields>,
        existing: Option<Fields>,
    ) -> Result<CopyResult, RequestError> {
        let Some(mut source) = source else {
            return Ok(only_in_target(existing.is_some()));
        };
        let change = match &existing {
            None => Change::Add(MISSING),
            Some(target) => {
                add_omitted(&mut source, target);
                match differences(&source, target) {
                    differing if differing.is_empty() => return Ok(CopyResult::Unchanged),
                    differing => Change::Replace(describe_differences(&differing)),
                }
            }
        };
        self.apply(item, change, self.write_document(path, source, existing)).await
    }

    /// Writes a document to the target, and verifies it.
    ///
    /// If the target ignored a field, the write is undone: without one of its restrictions, a role
    /// would permit more clients than in the source.
    pub async fn write_document(
        &self,
        path: &str,
        source: Fields,
        previous: Option<Fields>,
    ) -> Result<(), RequestError> {
        self.target.write(path, &source.clone().into()).await?;
        let written = document(&self.target, path).await?.unwrap_or_default();
        let ignored = differences(&source, &written);
        if ignored.is_empty() {
            return Ok(());
        }
        match previous {
            Some(previous) => self.target.write(path, &previous.into()).await?,
            None => self.target.delete(path).await?,
        }
        Err(unsupported(&ignored))
    }

    /// Reports a role that has secret IDs in the source, but none in the target.
    async fn report_secret_ids(&self, role: &str) -> Result<(), RequestError> {
        let path = format!("{role}/secret-id");
        let has_ids = async |api: &Api| {
            Ok::<_, RequestError>(api.read(role).await?.is_some() && !api.list(&path).await?.is_empty())
        };
        let is_missing = async { Ok(has_ids(&self.source).await? && !has_ids(&self.target).await?) };
        if self.or_report(role, is_missing).await? == Some(true) {
            let reason =
                "secret IDs cannot be read; create new ones in the target for the clients of this role";
            self.report(&path, reason);
        }
        Ok(())
    }
}

/// Reads those fields of a policy, a role or a configuration that can be written.
pub async fn document(api: &Api, path: &str) -> Result<Option<Fields>, RequestError> {
    let Some(mut fields) = api.read(path).await? else { return Ok(None) };
    if path.starts_with("sys/policies/") {
        // OpenBao records the history of a policy.
        fields.retain(|name, _| !matches!(name.as_str(), "version" | "modified"));
    }
    // Only roles of AppRole have this field. Their role ID has a separate path.
    if fields.contains_key("bind_secret_id") {
        fields.extend(api.read(&format!("{path}/role-id")).await?.unwrap_or_default());
    }
    // In a role of pki, both values mean SHA-256. Which one a server stores depends on its CA.
    if let Some(bits) = fields.get_mut("signature_bits").filter(|bits| **bits == 256) {
        *bits = 0.into();
    }
    // Remove the counter of a quota, and deprecated names such as `policies` for `token_policies`.
    let names: Vec<String> = fields.keys().cloned().collect();
    fields.retain(|name, _| {
        !matches!(name.as_str(), "name" | "counter") && !names.contains(&format!("token_{name}"))
    });
    Ok(Some(fields))
}

/// Returns a text field of an object. Empty if it is missing.
pub fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the fields of an object. Empty for other values.
pub fn object(value: &Value) -> Fields {
    value.as_object().cloned().unwrap_or_default()
}

/// Whether a value has the same effect as a missing one.
pub fn is_default(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => matches!(text.as_str(), "" | "0s"),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Returns the names of the fields of the source that have another value in the target.
pub fn differences(source: &Fields, target: &Fields) -> Vec<String> {
    let differs = |(name, value): &(&String, &Value)| match target.get(*name) {
        Some(found) => found != *value && !(is_default(found) && is_default(value)),
        None => !is_default(value),
    };
    source.iter().filter(differs).map(|(name, _)| name.clone()).collect()
}

/// Adds empty values to the source for the fields that Vault omits and the target has.
pub fn add_omitted(source: &mut Fields, target: &Fields) {
    for (name, value) in target.iter().filter(|(name, _)| OMITTED_IF_EMPTY.contains(&name.as_str())) {
        source.entry(name).or_insert_with(|| match value {
            Value::Array(_) => json!([]),
            Value::Number(_) => json!(0),
            _ => json!(""),
        });
    }
}

/// Describes a difference in these fields.
pub fn describe_differences(names: &[String]) -> String {
    format!("the target has another value of {}", names.join(", "))
}

/// The error for fields that the target has accepted and not stored.
pub fn unsupported(names: &[String]) -> RequestError {
    RequestError::Unreadable(format!("the target does not support {}", names.join(", ")))
}

/// Returns the rules of a policy that can have an effect in the target, without their positions.
/// `None` if the target would refuse the policy.
fn rules(document: &Fields) -> Option<Vec<Rule>> {
    let policy = Policy::parse("", document.get("policy")?.as_str()?).ok()?;
    // Keystead has no OIDC provider and no control groups.
    let has_effect = |rule: &Rule| {
        !rule.path.starts_with("identity/oidc/provider/") && rule.path != "sys/control-group/request"
    };
    let mut rules: Vec<_> =
        policy.rules.into_iter().filter(has_effect).map(|rule| Rule { line: 0, ..rule }).collect();
    rules.sort_by(|a, b| a.path.cmp(&b.path));
    Some(rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_default_values_do_not_differ() {
        let source = json!({ "a": 0, "b": null, "c": [], "d": "0s", "e": 1, "f": "x", "g": [1] });
        let target = json!({ "a": null, "d": "", "e": 1, "f": "y", "z": 1 });
        assert_eq!(differences(&object(&source), &object(&target)), ["f", "g"]);
    }
}
