//! Reports the restrictions and settings of the source that the command does not copy, and copies
//! the one setting of the audit log that does not depend on the machine.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    Change, CopyResult, MISSING, Migration,
    api::Api,
    documents::{Fields, describe_differences, differences, is_default, object, text},
    only_in_target,
};
use crate::cli::RequestError;

const NO_SENTINEL: &str = "the target has no Sentinel policies; restrict these clients with ACL policies";

/// Folders with items that Keystead does not have, and the reason for the report.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("sys/config/ui/headers/", "the web console of the target has no custom headers"),
    ("sys/policies/egp/", NO_SENTINEL),
    ("sys/policies/rgp/", NO_SENTINEL),
    ("sys/namespaces/", "a child namespace is copied by a run with -namespace"),
];

/// The folders of Vault's OIDC provider, with the object that each has from the start.
const OIDC_PROVIDER: [(&str, &str); 4] = [
    ("identity/oidc/client/", ""),
    ("identity/oidc/provider/", "default"),
    ("identity/oidc/scope/", ""),
    ("identity/oidc/assignment/", "allow_all"),
];

/// Settings of the whole server, which are compared.
const SERVER_SETTINGS: [&str; 4] =
    ["sys/config/cors", "sys/quotas/config", "sys/rotate/config", "sys/storage/raft/autopilot/configuration"];

/// The request headers that audit entries have.
const AUDITED_HEADERS: &str = "sys/config/auditing/request-headers";

/// The headers that Vault audits by default, except in older versions.
const DEFAULT_HEADERS: [&str; 3] = ["correlation-id", "x-correlation-id", "user-agent"];

/// Paths that only Keystead has, and that it exempts from rate limits.
const OWN_EXEMPT_PATHS: [&str; 4] =
    ["sys/livez", "sys/readyz", "sys/storage/raft/bootstrap/*", "sys/unseal-members"];

/// The endpoint that shows the configuration file.
const CONFIGURATION: &str = "sys/config/state/sanitized";

impl Migration<'_, '_> {
    /// Reports audit devices, settings of the server, and features that Keystead lacks.
    pub async fn report_uncopied(&self) -> Result<(), RequestError> {
        let selection = &self.selection;
        if selection.is_everything() {
            self.note("auth/token/", "tokens and leases are not copied; clients log in again");
            self.note("*", "creation times, the authors of objects and the counts of clients are not copied");
        }
        for (folder, reason) in UNSUPPORTED.into_iter().filter(|(folder, _)| selection.reaches(folder)) {
            for name in self.or_report(folder, self.source.list(folder)).await?.unwrap_or_default() {
                self.report_if_selected(&format!("{folder}{name}"), reason);
            }
        }
        for path in SERVER_SETTINGS.into_iter().filter(|path| selection.contains(path)) {
            self.or_report(path, self.compare_settings(path)).await?;
        }
        if selection.reaches("sys/audit/") {
            self.or_report("sys/audit", self.report_audit_devices()).await?;
        }
        for (folder, built_in) in OIDC_PROVIDER.into_iter().filter(|(folder, _)| selection.reaches(folder)) {
            self.or_report(folder, self.report_oidc_objects(folder, built_in)).await?;
        }
        if selection.contains(CONFIGURATION) {
            self.or_report("sys/mounts/cubbyhole/tune", self.compare_lease_limits()).await?;
            self.or_report(CONFIGURATION, self.report_configuration()).await?;
        }
        Ok(())
    }

    async fn report_audit_devices(&self) -> Result<(), RequestError> {
        let existing = self.target.read("sys/audit").await?.unwrap_or_default();
        // Each server has its own destination.
        let options = |device: &Value| {
            let mut options = object(&device["options"]);
            options.retain(|name, _| !matches!(name.as_str(), "file_path" | "path" | "address"));
            options.insert("type".to_owned(), device["type"].clone());
            options
        };
        for (path, device) in self.source.read("sys/audit").await?.unwrap_or_default() {
            if !self.selection.contains(&format!("sys/audit/{path}")) {
                continue;
            }
            let kind = text(&device, "type");
            let reason = match existing.get(&path).map(|copy| differences(&options(&device), &options(copy)))
            {
                None => format!("audit devices are not copied; enable one of type {kind} in the target"),
                Some(differing) if differing.is_empty() => continue,
                Some(differing) => format!("{}; enable the device again", describe_differences(&differing)),
            };
            self.report(&format!("sys/audit/{path}"), reason);
        }
        Ok(())
    }

    /// Copies the list of the request headers that audit entries have.
    pub async fn copy_audited_headers(&self) -> Result<(), RequestError> {
        let folder = format!("{AUDITED_HEADERS}/");
        if !self.selection.reaches(&folder) {
            return Ok(());
        }
        let both = async {
            Ok((self.source.read(AUDITED_HEADERS).await?, self.target.read(AUDITED_HEADERS).await?))
        };
        // A child namespace does not have this path.
        let Some((Some(source), Some(target))) = self.or_report(&folder, both).await? else { return Ok(()) };
        let [source, target] = [source, target].map(|fields| object(&Value::from(fields)["headers"]));
        let row = self.add_row("audited headers", &folder);
        for name in source.keys().chain(target.keys()).collect::<BTreeSet<_>>() {
            let (path, wanted, found) = (format!("{folder}{name}"), source.get(name), target.get(name));
            let is_built_in =
                DEFAULT_HEADERS.contains(&name.as_str()) && (wanted.is_none() || wanted == found);
            if is_built_in || !self.selection.contains(&path) {
                continue;
            }
            let copy = async {
                let Some(wanted) = wanted else { return Ok(only_in_target(true)) };
                let change = match found {
                    None => Change::Add(MISSING),
                    Some(found) if found == wanted => return Ok(CopyResult::Unchanged),
                    Some(_) => Change::Replace("the target has another value of hmac".to_owned()),
                };
                self.apply(&path, change, self.target.write(&path, wanted)).await
            };
            self.count(row, &path, copy).await?;
        }
        Ok(())
    }

    async fn compare_settings(&self, path: &str) -> Result<(), RequestError> {
        let read = async |api: &Api| {
            let mut fields = api.read(path).await?;
            let exempt = fields.as_mut().and_then(|fields| fields.get_mut("rate_limit_exempt_paths"));
            if let Some(Value::Array(paths)) = exempt {
                paths.retain(|path| OWN_EXEMPT_PATHS.iter().all(|own| path != own));
            }
            Ok::<_, RequestError>(fields)
        };
        // A child namespace does not have these paths.
        let Some(source) = read(&self.source).await? else { return Ok(()) };
        let differing = differences(&source, &read(&self.target).await?.unwrap_or_default());
        if !differing.is_empty() {
            self.report(
                path,
                format!("{}; write these settings to the target", describe_differences(&differing)),
            );
        }
        Ok(())
    }

    /// Compares the lease TTLs in the configuration files of both servers. The mount `cubbyhole/`
    /// shows them, because it cannot be tuned.
    async fn compare_lease_limits(&self) -> Result<(), RequestError> {
        let read = async |api: &Api| api.read("sys/mounts/cubbyhole/tune").await.map(Value::from);
        let (source, target) = (read(&self.source).await?, read(&self.target).await?);
        for name in ["default_lease_ttl", "max_lease_ttl"] {
            if source[name] != target[name] {
                let reason =
                    format!("set {name} = \"{}s\" in the configuration file of the target", source[name]);
                self.report(CONFIGURATION, reason);
            }
        }
        Ok(())
    }

    /// Reports restrictions in the configuration file of the source, unless the target shows them.
    async fn report_configuration(&self) -> Result<(), RequestError> {
        let Some(source) = self.source.read(CONFIGURATION).await? else { return Ok(()) };
        let shown = restrictions(self.target.read(CONFIGURATION).await?.unwrap_or_default());
        for name in restrictions(source).into_iter().filter(|name| !shown.contains(name)) {
            let remedy = "check by hand that the configuration file of the target has it";
            self.report(CONFIGURATION, format!("the source is configured with {name}; {remedy}"));
        }
        Ok(())
    }
}

/// Returns the names of the settings in a configuration that restrict clients.
fn restrictions(configuration: Fields) -> Vec<&'static str> {
    let configuration = Value::from(configuration);
    let mut names = Vec::new();
    if !is_default(&configuration["user_lockout_configs"]) {
        names.push("user_lockout");
    }
    for listener in configuration["listeners"].as_array().into_iter().flatten() {
        let config = &listener["config"];
        let is_set =
            |name: &&str| !is_default(&config[*name]) && config[*name] != "false" && config[*name] != "0";
        names.extend(
            ["tls_require_and_verify_client_cert", "x_forwarded_for_authorized_addrs"]
                .into_iter()
                .filter(is_set),
        );
        for (name, value) in [("tls_min_version", "tls13"), ("proxy_protocol_behavior", "deny_unauthorized")]
        {
            names.extend((config[name] == value).then_some(name));
        }
    }
    names
}
