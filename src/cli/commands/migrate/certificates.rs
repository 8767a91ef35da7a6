//! Copies the roles and settings of the engines `pki` and `ssh`, and checks the keys of `totp`.
//!
//! No server returns the keys of these engines. Each is an item to do until the target has one.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    Change, CopyResult, Migration,
    api::Api,
    documents::{Fields, describe_differences, differences, document, is_default, object, text},
    only_in_target,
};
use crate::cli::RequestError;

/// The settings of delta CRLs, which Keystead does not build.
const DELTA_FIELDS: [&str; 2] = ["enable_delta", "delta_crl_distribution_points"];

/// The settings of an issuer that restrict it.
const ISSUER_RESTRICTIONS: [&str; 3] = ["usage", "leaf_not_after_behavior", "revoked"];

impl Migration<'_, '_> {
    /// Copies the settings and roles of a `pki` mount, and reports its CAs and certificates.
    pub async fn copy_pki(&self, mount: &str) -> Result<(), RequestError> {
        let (roles, issuers) = (format!("{mount}roles/"), format!("{mount}issuers"));
        let is_unused =
            self.target.list(&roles).await?.is_empty() && self.target.list(&issuers).await?.is_empty();
        let row = self.add_row("settings", &format!("{mount}config/"));
        for name in ["cluster", "urls", "crl", "auto-tidy", "acme"] {
            // The settings of ACME refer to roles.
            if name == "acme" {
                self.copy_folder("roles", &roles).await?;
            }
            let path = format!("{mount}config/{name}");
            if self.selection.contains(&path) {
                self.count(row, &path, self.copy_pki_config(&path, is_unused)).await?;
            }
        }
        let path = format!("{mount}config/issuers");
        if self.selection.contains(&path) {
            self.count(row, &path, self.copy_issuers_config(&path)).await?;
        }
        if self.selection.reaches(&format!("{mount}issuer/")) {
            self.or_report(&issuers, self.report_issuers(mount)).await?;
        }
        Ok(())
    }

    /// Copies a configuration. That of a mount without roles and CAs is replaced without `-force`.
    async fn copy_pki_config(&self, path: &str, is_unused: bool) -> Result<CopyResult, RequestError> {
        // Older versions of Vault lack some of these paths.
        let Some(mut source) = document(&self.source, path).await? else { return Ok(CopyResult::Unchanged) };
        let target = document(&self.target, path).await?;
        if !DELTA_FIELDS.map(|name| source.remove(name)).iter().flatten().all(is_default) {
            self.note(path, "the target has no delta CRLs; its complete CRL has each revocation");
        }
        if path.ends_with("/acme") && source.get("enabled") == Some(&Value::Bool(true)) {
            self.note(
                path,
                "ACME accounts and keys for account binding are not copied; clients register again",
            );
        }
        let is_equal = target.as_ref().is_some_and(|target| differences(&source, target).is_empty());
        if path.ends_with("/urls") || path.ends_with("/cluster") {
            if !is_equal && !self.force && target.iter().flatten().any(|(_, value)| !is_default(value)) {
                self.note(path, "the target keeps its own addresses");
                return Ok(CopyResult::Unchanged);
            }
            if !source.values().all(is_default) {
                self.note(
                    path,
                    "new certificates name these addresses; change those that lead to the old server",
                );
            }
        }
        if is_unused && !is_equal {
            let change = Change::Add("the target has no roles and no CA yet");
            return self.apply(path, change, self.write_document(path, source, target)).await;
        }
        self.copy_fields(path, path, Some(source), target).await
    }

    /// Reports the CAs of the source with their settings.
    async fn report_issuers(&self, mount: &str) -> Result<(), RequestError> {
        let existing = issuers(&self.target, mount).await?;
        let signing: Vec<&Value> = existing.iter().filter(|issuer| has_key(issuer)).collect();
        for issuer in issuers(&self.source, mount).await? {
            let name = Some(text(&issuer, "issuer_name")).filter(|name| !name.is_empty());
            let path = format!("{mount}issuer/{}", name.unwrap_or(text(&issuer, "issuer_id")));
            if !self.selection.contains(&path) {
                continue;
            }
            let pem = text(&issuer, "certificate").trim();
            let copy = existing.iter().find(|copy| text(copy, "certificate").trim() == pem);
            match (has_key(&issuer), copy) {
                (_, Some(copy)) if has_key(copy) => {
                    self.compare_imported(mount, &path, &issuer, copy).await?
                }
                (true, _) if signing.is_empty() => self.report(
                    &path,
                    "the key of a CA cannot be read; let your root sign a new intermediate CA in the target",
                ),
                (true, _) => {
                    self.note(&path, "the target has another CA; keep the old server for the CRL of this one")
                }
                (false, None) => {
                    self.note(&path, "a CA without a key is not copied; import it if a chain needs it")
                }
                (false, Some(_)) => {}
            }
            let settings = changed_settings(&issuer).join(", ");
            if !settings.is_empty() {
                self.note(&path, format!("these settings of the issuer are not copied: {settings}"));
            }
            self.note(&format!("{mount}certs/"), "certificates and revocations are not copied");
        }
        if !self.source.list(&format!("{mount}keys")).await?.is_empty() {
            self.note(
                &format!("{mount}keys/"),
                "keys, and the choice of the default key and issuer, are not copied",
            );
        }
        if signing.is_empty() { Ok(()) } else { self.report_missing_issuers(mount, &signing).await }
    }

    /// Copies `default_follows_latest_issuer`. The target keeps its own default issuer.
    async fn copy_issuers_config(&self, path: &str) -> Result<CopyResult, RequestError> {
        let mut source = self.source.read(path).await?.unwrap_or_default();
        let target = self.target.read(path).await?.unwrap_or_default();
        let default = target.get("default").cloned().unwrap_or_default();
        source.insert("default".to_owned(), default.clone());
        if differences(&source, &target).is_empty() {
            return Ok(CopyResult::Unchanged);
        }
        if is_default(&default) {
            let reason = "default_follows_latest_issuer needs a CA in the target; create it, and run again";
            return Ok(CopyResult::Failed(reason.to_owned()));
        }
        self.copy_fields(path, path, Some(source), Some(target)).await
    }

    /// Reports the roles whose CA is not among the `existing` ones of the target.
    async fn report_missing_issuers(&self, mount: &str, existing: &[&Value]) -> Result<(), RequestError> {
        for path in self.selected_items(&format!("{mount}roles/")).await? {
            let role = Value::from(self.target.read(&path).await?);
            let wanted = role["issuer_ref"].as_str().unwrap_or("default");
            let is_named = |issuer: &&Value| issuer["issuer_name"] == wanted || issuer["issuer_id"] == wanted;
            if wanted != "default" && !existing.iter().any(is_named) {
                self.report(&path, format!("the target has no issuer {wanted}; give its CA this name"));
            }
        }
        Ok(())
    }

    /// Checks a CA that the operator has imported with its key. The target then signs its CRL.
    async fn compare_imported(
        &self,
        mount: &str,
        path: &str,
        issuer: &Value,
        copy: &Value,
    ) -> Result<(), RequestError> {
        let mut differing = differences(&object(issuer), &object(copy));
        differing.retain(|name| ISSUER_RESTRICTIONS.contains(&name.as_str()));
        if !differing.is_empty() {
            self.report(path, format!("{}; change it there", describe_differences(&differing)));
        }
        let revoked = format!("{mount}certs/revoked");
        let known: BTreeSet<String> = self.target.list(&revoked).await?.into_iter().collect();
        let missing =
            self.source.list(&revoked).await?.iter().filter(|serial| !known.contains(*serial)).count();
        if missing > 0 {
            let remedy = format!("send each certificate to {mount}revoke there");
            self.report(
                &revoked,
                format!("the target has the same CA, but lacks {missing} revocations; {remedy}"),
            );
        }
        Ok(())
    }

    /// Copies the roles and settings of an `ssh` mount, and reports its CA.
    pub async fn copy_ssh(&self, mount: &str) -> Result<(), RequestError> {
        self.copy_folder("roles", &format!("{mount}roles/")).await?;
        let row = self.add_row("settings", &format!("{mount}config/"));
        let (any_address, ca) = (format!("{mount}config/zeroaddress"), format!("{mount}config/ca"));
        if self.selection.contains(&any_address) {
            self.count(row, &any_address, self.copy_zero_address(&any_address)).await?;
        }
        if self.selection.contains(&ca) {
            self.count(row, &ca, self.compare_ssh_ca(&ca)).await?;
        }
        Ok(())
    }

    async fn copy_zero_address(&self, path: &str) -> Result<CopyResult, RequestError> {
        // After its last role was deleted, the list is empty. No server accepts that in a write.
        let has_roles = |fields: &Fields| !fields.values().all(is_default);
        let (source, target) = (self.source.read(path).await?, self.target.read(path).await?);
        self.copy_fields(path, path, source.filter(has_roles), target.filter(has_roles)).await
    }

    async fn compare_ssh_ca(&self, path: &str) -> Result<CopyResult, RequestError> {
        let read = async |api: &Api| match api.read(path).await {
            // The answer of a mount without a CA.
            Err(error) if error.status() == Some(400) => Ok(None::<Fields>),
            result => result,
        };
        match (read(&self.source).await?, read(&self.target).await?) {
            (Some(_), None) => {
                let reason = "the key of a CA cannot be read; create or import one in the target";
                return Ok(CopyResult::Failed(reason.to_owned()));
            }
            (Some(source), Some(target)) if !differences(&source, &target).is_empty() => {
                self.note(path, "the target has another CA; hosts and users must trust both public keys");
            }
            _ => {}
        }
        Ok(CopyResult::Unchanged)
    }

    /// Reports the keys of a `totp` mount that the target lacks.
    pub async fn check_totp(&self, mount: &str) -> Result<(), RequestError> {
        self.check_folder("TOTP keys", &format!("{mount}keys/"), Self::compare_totp_key).await
    }

    async fn compare_totp_key(&self, path: &str) -> Result<CopyResult, RequestError> {
        let problem = match (self.source.read(path).await?, self.target.read(path).await?) {
            (None, target) => return Ok(only_in_target(target.is_some())),
            (Some(_), None) => "the secret of a TOTP key cannot be read".to_owned(),
            (Some(source), Some(target)) if differences(&source, &target).is_empty() => {
                self.note(path, "the secret of a TOTP key is not compared");
                return Ok(CopyResult::Unchanged);
            }
            (Some(source), Some(target)) => describe_differences(&differences(&source, &target)),
        };
        Ok(CopyResult::Failed(format!("{problem}; write its URL to the target, or enrol again")))
    }
}

/// Reads the issuers of a mount.
async fn issuers(api: &Api, mount: &str) -> Result<Vec<Value>, RequestError> {
    let mut issuers = Vec::new();
    for id in api.list(&format!("{mount}issuers")).await? {
        issuers.push(Value::from(api.read(&format!("{mount}issuer/{id}")).await?));
    }
    Ok(issuers)
}

fn has_key(issuer: &Value) -> bool {
    !text(issuer, "key_id").is_empty()
}

/// Returns the names of the settings that a new issuer would not have.
fn changed_settings(issuer: &Value) -> Vec<String> {
    let is_changed = |(name, value): &(String, Value)| match name.as_str() {
        "certificate" | "ca_chain" | "issuer_id" | "issuer_name" | "key_id" => false,
        "revocation_time" | "revocation_time_rfc3339" => false,
        "leaf_not_after_behavior" => value != "err",
        "usage" => value != "crl-signing,issuing-certificates,ocsp-signing,read-only",
        _ => !is_default(value),
    };
    object(issuer).into_iter().filter(is_changed).map(|(name, _)| name).collect()
}
