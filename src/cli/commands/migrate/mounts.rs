//! Copies secrets engines and auth methods with their settings.

use serde_json::{Value, json};

use super::{
    Change, CopyResult, MISSING, Migration, ONLY_IN_TARGET, Pass,
    api::Api,
    documents::{
        Fields, add_omitted, describe_differences, differences, is_default, object, text, unsupported,
    },
};
use crate::cli::RequestError;

/// Mounts that every server has and that are not copied.
const SYSTEM_MOUNTS: [&str; 4] = ["sys/", "identity/", "cubbyhole/", "agent-registry/"];

/// The auth methods that are copied.
const AUTH_METHODS: [&str; 8] = ["approle", "cert", "jwt", "kubernetes", "ldap", "oidc", "token", "userpass"];

/// The numeric lockout settings of an auth method, with the values that 0 stands for.
const LOCKOUT_DEFAULTS: [(&str, u64); 3] =
    [("lockout_threshold", 5), ("lockout_duration", 900), ("lockout_counter_reset_duration", 900)];

/// The fields of a mount that are no settings: each server has its own ids and its own code.
const OWN_FIELDS: [&str; 5] =
    ["accessor", "uuid", "deprecation_status", "running_plugin_version", "running_sha256"];

/// A secrets engine or an auth method, as the list of mounts of each server shows it.
struct Mount {
    /// The path of its settings, such as `sys/auth/approle/`.
    settings: String,
    /// The path of its content, such as `auth/approle/`.
    content: String,
    source: Value,
    target: Option<Value>,
}

impl Migration<'_, '_> {
    /// Copies secrets engines with their content, and reports those that Keystead lacks.
    pub async fn copy_secrets_engines(&self) -> Result<(), RequestError> {
        let mounts_row = self.add_row("secrets engines", "sys/mounts/");
        for mount in self.mounts("sys/mounts", "").await? {
            let (kind, is_version_2) = kind_and_version(&mount.source);
            if !matches!(kind, "kv" | "generic" | "transit" | "pki" | "ssh" | "totp" | "database") {
                let reason =
                    format!("secrets engines of type {kind} are not copied; keep the old server for them");
                self.report_mount(&mount, reason);
                continue;
            }
            if !self.copy_mount(mounts_row, &mount).await? {
                continue;
            }
            if kind == "transit" {
                Box::pin(self.copy_transit(&mount.content)).await?;
            } else if kind == "pki" {
                Box::pin(self.copy_pki(&mount.content)).await?;
            } else if kind == "ssh" {
                Box::pin(self.copy_ssh(&mount.content)).await?;
            } else if kind == "totp" {
                Box::pin(self.check_totp(&mount.content)).await?;
            } else if kind == "database" {
                Box::pin(self.copy_database(&mount.content)).await?;
            } else if is_version_2 {
                // A secret can have the name `config`, so the report uses the path of the settings.
                let config = format!("{}config", mount.content);
                let secrets = format!("{}metadata/", mount.content);
                self.count(
                    mounts_row,
                    &mount.settings,
                    self.copy_config_unless_used(&mount.settings, &config, &secrets),
                )
                .await?;
                self.copy_kv2(&mount.content).await?;
            } else {
                self.copy_kv1(&mount.content).await?;
            }
        }
        Ok(())
    }

    /// Copies the mounts of auth methods, and reports those that cannot be copied.
    /// Returns the type and the path of each auth mount that is ready for its roles.
    pub async fn copy_auth_mounts(&self) -> Result<Vec<(String, String)>, RequestError> {
        let (mounts_row, mut copied) = (self.add_row("auth methods", "sys/auth/"), Vec::new());
        for mount in self.mounts("sys/auth", "auth/").await? {
            let (kind, _) = kind_and_version(&mount.source);
            if !AUTH_METHODS.contains(&kind) {
                let remedy = format!("let the clients log in with one of {}", AUTH_METHODS.join(", "));
                self.report_mount(&mount, format!("auth methods of type {kind} are not copied; {remedy}"));
            } else if self.copy_mount(mounts_row, &mount).await? {
                copied.push((kind.to_owned(), mount.content.clone()));
            }
        }
        Ok(copied)
    }

    /// Returns the selected mounts of the source, and reports those that only the target has.
    /// `prefix` is the beginning of the paths of their content.
    async fn mounts(&self, area: &str, prefix: &str) -> Result<Vec<Mount>, RequestError> {
        let mut existing = self.target.read(area).await?.unwrap_or_default();
        let mount = |path: &str, source, target| {
            let (settings, content) = (format!("{area}/{path}"), format!("{prefix}{path}"));
            // Both calls must run, because each marks the paths of `-path` that it uses.
            let is_selected = self.selection.contains(&settings) | self.selection.reaches(&content);
            (is_selected && !SYSTEM_MOUNTS.contains(&content.as_str())).then_some(Mount {
                settings,
                content,
                source,
                target,
            })
        };
        let mut mounts = Vec::new();
        for (path, source) in self.source.read(area).await?.unwrap_or_default() {
            mounts.extend(mount(&path, source, existing.remove(&path)));
        }
        for only_in_target in existing.keys().filter_map(|path| mount(path, Value::Null, None)) {
            self.report_mount(&only_in_target, ONLY_IN_TARGET.to_owned());
        }
        Ok(mounts)
    }

    fn report_mount(&self, mount: &Mount, reason: String) {
        self.report.borrow_mut().add_to_do(&mount.content, reason);
    }

    /// Enables a mount in the target, or compares its settings if the mount exists there.
    /// Returns whether its content can be copied.
    async fn copy_mount(&self, row: usize, mount: &Mount) -> Result<bool, RequestError> {
        let path = &mount.settings;
        let Some(target) = &mount.target else {
            let enable = self.apply(path, Change::Add(MISSING), self.enable(mount));
            self.count(row, path, enable).await?;
            // A dry run lists the content that it would copy.
            return Ok(self.pass.get() == Pass::DryRun || self.target_entry(mount).await?.is_some());
        };
        if kind_and_version(target) != kind_and_version(&mount.source) {
            let reason = "the target has a mount of another type or version at this path";
            self.report_mount(mount, reason.to_owned());
            return Ok(false);
        }
        self.count(row, path, self.copy_settings(mount)).await?;
        Ok(true)
    }

    async fn enable(&self, mount: &Mount) -> Result<(), RequestError> {
        let source = &mount.source;
        let mut config = object(&source["config"]);
        config.remove("user_lockout_config");
        let body = json!({
            "type": source["type"], "description": source["description"], "options": source["options"],
            "local": source["local"], "seal_wrap": source["seal_wrap"], "config": config,
        });
        self.target.write(mount.settings.trim_end_matches('/'), &body).await?;
        self.tune(mount).await
    }

    /// Copies the settings of a mount that both servers have.
    async fn copy_settings(&self, mount: &Mount) -> Result<CopyResult, RequestError> {
        let (source, target) = self.both_settings(mount).await?;
        let differing = differences(&source, &target);
        if differing.is_empty() {
            return Ok(CopyResult::Unchanged);
        }
        let has_same_description = source.get("description") == target.get("description");
        let is_initial = |(name, value): (&String, &Value)| {
            is_default(value) || name == "description" && has_same_description
        };
        let change = match target.iter().all(is_initial) {
            true => Change::Add("the target has the default settings"),
            false => Change::Replace(describe_differences(&differing)),
        };
        self.apply(&mount.settings, change, self.tune(mount)).await
    }

    /// Writes the settings of a mount that differ in the target, and verifies them.
    async fn tune(&self, mount: &Mount) -> Result<(), RequestError> {
        let (source, target) = self.both_settings(mount).await?;
        let mut body = json!({});
        for name in differences(&source, &target) {
            let value = source.get(&name).cloned();
            match name.strip_prefix("user_").filter(|name| name.starts_with("lockout_")) {
                Some(short) => body["user_lockout_config"][short] = lockout_value(short, value),
                None if name == "token_type" && value.as_ref().is_none_or(is_default) => {
                    body[name] = "default-service".into();
                }
                None => body[name] = value.unwrap_or_default(),
            }
        }
        if is_default(&body) {
            return Ok(());
        }
        self.target.write(&format!("{}tune", mount.settings), &body).await?;
        let (source, target) = self.both_settings(mount).await?;
        match differences(&source, &target) {
            ignored if ignored.is_empty() => Ok(()),
            ignored => Err(unsupported(&ignored)),
        }
    }

    async fn both_settings(&self, mount: &Mount) -> Result<(Fields, Fields), RequestError> {
        let target = self.target_entry(mount).await?.unwrap_or_default();
        let mut source = settings(&self.source, mount, &mount.source).await?;
        let target = settings(&self.target, mount, &target).await?;
        add_omitted(&mut source, &target);
        Ok((source, target))
    }

    /// Reads the present entry of a mount in the target's list of mounts.
    async fn target_entry(&self, mount: &Mount) -> Result<Option<Value>, RequestError> {
        let (area, path) = match mount.content.strip_prefix("auth/") {
            Some(path) => ("sys/auth", path),
            None => ("sys/mounts", mount.content.as_str()),
        };
        Ok(self.target.read(area).await?.and_then(|mut mounts| mounts.remove(path)))
    }
}

/// Returns the settings of a mount. A setting with its default value is empty.
/// `entry` is the mount as the list of mounts shows it.
async fn settings(api: &Api, mount: &Mount, entry: &Value) -> Result<Fields, RequestError> {
    let mut fields = object(entry);
    fields.extend(object(&entry["config"]));
    // The type and the version are compared before. The lockout is read below.
    fields.retain(|name, _| {
        !OWN_FIELDS.contains(&name.as_str())
            && !matches!(name.as_str(), "type" | "config" | "user_lockout_config")
    });
    if let Some(Value::Object(options)) = fields.get_mut("options") {
        options.remove("version");
    }
    if let Some(token_type) = fields.get_mut("token_type").filter(|value| **value == "default-service") {
        *token_type = Value::Null;
    }
    if matches!(text(entry, "type"), "userpass" | "approle" | "ldap") {
        let mut tuned = api.read(&format!("{}tune", mount.settings)).await?.unwrap_or_default();
        let defaults = LOCKOUT_DEFAULTS.map(|(name, default)| (name, Value::from(default)));
        for (name, default) in defaults.into_iter().chain([("lockout_disable", false.into())]) {
            let name = format!("user_{name}");
            let value = tuned.remove(&name).filter(|value| *value != default);
            fields.insert(name, value.unwrap_or_default());
        }
    }
    Ok(fields)
}

/// Returns the value that sets a lockout setting to `value`, or to its default.
fn lockout_value(name: &str, value: Option<Value>) -> Value {
    let default = LOCKOUT_DEFAULTS.iter().find(|(known, _)| *known == name);
    let default = default.map_or(false.into(), |(_, default)| Value::from(*default));
    value.filter(|value| !is_default(value)).unwrap_or(default)
}

/// Returns the type of a mount, and whether it is KV version 2.
fn kind_and_version(mount: &Value) -> (&str, bool) {
    let kind = match text(mount, "type") {
        // The token store of a child namespace.
        "ns_token" => "token",
        kind => kind,
    };
    (kind, text(&mount["options"], "version") == "2")
}
