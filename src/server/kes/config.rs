//! Reads the configuration file of KES, in its present format and in those before KES 0.17.2.
//!
//! Each method of [`KesFile`] removes the settings that it reads. So a command needs only the
//! variables of its part of the file, and [`KesFile::unread`] names the settings that nothing reads.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use zeroize::Zeroizing;

use crate::{
    config::parse_duration,
    policy::kes::{KesPolicy, is_valid_name},
    secret::SecretString,
};

/// A function that returns the value of an environment variable.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The settings of a configuration file of KES that were not read yet.
///
/// Errors are messages that name the setting. They contain no secret.
pub struct KesFile<'a> {
    settings: Value,
    variables: Variables<'a>,
    is_old_format: bool,
}

/// The identities that may call a KES server, and their policies.
#[derive(Default)]
pub struct AccessRules {
    /// The identity that may do everything.
    pub admin: Option<String>,
    /// Policies by name.
    pub policies: BTreeMap<String, KesPolicy>,
    /// The name of the policy of each identity.
    pub identities: BTreeMap<String, String>,
    /// Messages about entries that have no effect, in KES as well.
    pub warnings: Vec<String>,
}

/// The place where KES stores its keys.
pub enum KeyStoreConfig {
    /// A directory with a file for each key.
    Directory(PathBuf),
    /// The KV engine of a vault.
    Vault(Box<VaultConfig>),
}

/// The section `keystore.vault`.
pub struct VaultConfig {
    /// URL of the vault, or several that are separated by commas.
    pub endpoint: String,
    /// Namespace of the requests.
    pub namespace: Option<String>,
    /// Mount path of the KV engine.
    pub engine: String,
    /// Whether the KV engine has version 2.
    pub versioned: bool,
    /// Folder of the keys in the engine, without a slash at its ends. It may be empty.
    pub prefix: String,
    /// Mount path and name of the transit key that encrypts the stored keys.
    pub transit: Option<(String, String)>,
    /// File or directory with trusted certificates.
    pub ca: Option<PathBuf>,
    /// File with the client certificate.
    pub client_cert: Option<PathBuf>,
    /// File with the private key of the client certificate.
    pub client_key: Option<PathBuf>,
    /// Time between two checks of the vault.
    pub ping: Duration,
}

/// How KES logs in to its vault.
pub enum VaultLogin {
    /// The section `approle`.
    AppRole {
        /// Mount path of the auth method.
        mount: String,
        /// Role ID.
        id: String,
        /// Secret ID.
        secret: SecretString,
    },
    /// The section `kubernetes`.
    Kubernetes {
        /// Mount path of the auth method.
        mount: String,
        /// Name of the role.
        role: String,
        /// The file with the token of the service account.
        file: PathBuf,
    },
    /// A token from the command line.
    Token(SecretString),
}

impl<'a> KesFile<'a> {
    /// Reads and parses a file. `variables` gives the values for `${NAME}`.
    pub fn read(path: &Path, variables: Variables<'a>) -> Result<Self, String> {
        let text = std::fs::read_to_string(path).map(Zeroizing::new).map_err(|error| error.to_string())?;
        Self::parse(&text, variables)
    }

    fn parse(text: &str, variables: Variables<'a>) -> Result<Self, String> {
        let mut options = serde_saphyr::Options::default();
        options.with_snippet = false; // a line of the file may contain a secret
        options.strict_booleans = true;
        options.leading_zero_numbers_as_strings = true;
        options.allow_numeric_underscores = false;
        let mut settings: Value =
            serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())?;
        if !settings.is_object() {
            return Err("the file has no settings of KES".to_owned());
        }
        // Until KES 0.13.5, `keys` was the key store. Since then, it lists keys to create.
        let keys_are_store = settings["keys"].is_object() && is_empty(&settings["keystore"]);
        let mut policies = settings["policy"].as_object().into_iter().flatten();
        let has_paths = policies.any(|(_, policy)| policy.get("paths").is_some());
        let is_old_format = keys_are_store || has_paths || settings.get("root").is_some();
        if keys_are_store {
            settings["keystore"] = settings["keys"].take();
        }
        let mut file = Self { settings, variables, is_old_format };
        match file.text("version")?.as_deref() {
            None | Some("v1") => Ok(file),
            Some(other) => Err(format!("version: {other:?} is unknown; use v1")),
        }
    }

    /// Whether the file is for KES before 0.17.2. Those releases verify client certificates by
    /// default, and their `*` does not match `/`.
    pub fn is_old_format(&self) -> bool {
        self.is_old_format
    }

    /// Reads the admin, the policies and their identities. `admin` replaces the admin of the file.
    pub fn access_rules(&mut self, admin: Option<&str>) -> Result<AccessRules, String> {
        let admin = match admin {
            Some(admin) => Some(admin.to_owned()),
            None => self.text("admin.identity")?.or(self.text("root")?),
        };
        self.discard(&["admin.identity", "root"]);
        // Any other text, such as `disabled`, means that there is no admin.
        let mut rules = AccessRules { admin: admin.filter(|admin| is_identity(admin)), ..Default::default() };
        for name in self.names("policy") {
            if !is_valid_name(&name) {
                return Err(format!("policy: rename {name:?}; a name has letters, digits, - and _"));
            }
            let mut allow = self.patterns(&format!("policy.{name}.allow"))?;
            allow.extend(self.patterns(&format!("policy.{name}.paths"))?);
            let deny = self.patterns(&format!("policy.{name}.deny"))?;
            let setting = format!("policy.{name}.identities");
            for identity in self.list(&setting)? {
                if !is_identity(&identity) {
                    let warning = format!("{setting}: an entry is ignored, because it is not 64 hex digits");
                    rules.warnings.push(warning);
                } else if rules.admin.as_ref() == Some(&identity) {
                    return Err(format!("{setting}: {identity} is the admin, and cannot have a policy"));
                } else if let Some(other) = rules.identities.insert(identity.clone(), name.clone())
                    && other != name
                {
                    return Err(format!("{setting}: {identity} already has the policy {other}"));
                }
            }
            let policy = KesPolicy { allow, deny };
            policy.check().map_err(|error| format!("policy.{name}: {error}"))?;
            rules.policies.insert(name, policy);
        }
        Ok(rules)
    }

    /// Reads path patterns. Refuses those that may match other paths here than they did in KES.
    fn patterns(&mut self, setting: &str) -> Result<Vec<String>, String> {
        let patterns = self.list(setting)?;
        for pattern in &patterns {
            let prefix = pattern.strip_suffix('*');
            let problem = if !pattern.starts_with('/') && pattern != "*" {
                "does not start with /"
            } else if prefix.unwrap_or(pattern).contains(['*', '?', '[']) {
                "has a wildcard other than a final *"
            } else if self.is_old_format && prefix.is_some_and(spans_segments) {
                "would match more paths than in old releases of KES, where * does not match /"
            } else {
                continue;
            };
            return Err(format!(
                "{setting}: {pattern:?} {problem}; write a pattern for each route, such as /v1/key/create/app-*"
            ));
        }
        Ok(patterns)
    }

    /// Reads whether client certificates must be signed by a CA. `None` if the file does not say.
    pub fn verifies_clients(&mut self) -> Result<Option<bool>, String> {
        self.switch("tls.auth")
    }

    /// Reads the key store, except for its login.
    pub fn key_store(&mut self) -> Result<KeyStoreConfig, String> {
        // The template of KES has a section for each store, with defaults in some of them.
        self.discard(&["keystore.gemalto.keysecure.credentials.retry"]);
        let mut stores = self.names("keystore");
        stores.retain(|name| match name.as_str() {
            "vault" => self.has("keystore.vault.endpoint"),
            other => self.has(&format!("keystore.{other}")),
        });
        match stores.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["fs"] => Ok(KeyStoreConfig::Directory(self.required("keystore.fs.path")?.into())),
            ["vault"] => self.vault().map(|vault| KeyStoreConfig::Vault(Box::new(vault))),
            [] => Err("keystore: set keystore.vault.endpoint or keystore.fs.path".to_owned()),
            [other] => Err(format!(
                "keystore.{other} is not supported; copy the keys to a vault with `kes migrate` of KES first"
            )),
            _ => Err(format!("keystore: keep only one of {}", stores.join(", "))),
        }
    }

    fn vault(&mut self) -> Result<VaultConfig, String> {
        let versioned = match self.text("keystore.vault.version")?.as_deref() {
            None | Some("v1") => false,
            Some("v2") => true,
            Some(other) => return Err(format!("keystore.vault.version: {other:?} is unknown; use v1 or v2")),
        };
        let transit_mount = self.folder("keystore.vault.transit.engine", "transit")?;
        let ping = self.duration("keystore.vault.status.ping")?.filter(|ping| !ping.is_zero());
        Ok(VaultConfig {
            endpoint: self.required("keystore.vault.endpoint")?,
            namespace: self.text("keystore.vault.namespace")?,
            engine: self.folder("keystore.vault.engine", "kv")?,
            versioned,
            prefix: self.folder("keystore.vault.prefix", "")?,
            transit: self.text("keystore.vault.transit.key")?.map(|key| (transit_mount, key)),
            ca: self.text("keystore.vault.tls.ca")?.map(PathBuf::from),
            client_cert: self.text("keystore.vault.tls.cert")?.map(PathBuf::from),
            client_key: self.text("keystore.vault.tls.key")?.map(PathBuf::from),
            ping: ping.unwrap_or(Duration::from_secs(10)),
        })
    }

    /// Reads the login of the key store `vault`.
    pub fn vault_login(&mut self) -> Result<VaultLogin, String> {
        self.discard(&[
            "keystore.vault.approle.retry",
            "keystore.vault.kubernetes.retry",
            "keystore.vault.verbose",
        ]);
        let is_kubernetes = self.has("keystore.vault.kubernetes.jwt");
        if is_kubernetes && self.has("keystore.vault.approle.id") {
            return Err("keystore.vault has two logins; remove approle or kubernetes".to_owned());
        }
        let (used, unused) =
            if is_kubernetes { ("kubernetes", "approle") } else { ("approle", "kubernetes") };
        if self.has(&format!("keystore.vault.{used}.namespace")) {
            return Err(format!("keystore.vault.{used}.namespace is not supported; remove it"));
        }
        self.discard(&[&format!("keystore.vault.{unused}")]);
        if is_kubernetes {
            // As in KES, a value with a slash is a path.
            let file = Some(self.required("keystore.vault.kubernetes.jwt")?).filter(|jwt| jwt.contains('/'));
            let file =
                file.ok_or("keystore.vault.kubernetes.jwt must be the path of a file with the token")?;
            return Ok(VaultLogin::Kubernetes {
                mount: self.folder("keystore.vault.kubernetes.engine", "kubernetes")?,
                role: self.required("keystore.vault.kubernetes.role")?,
                file: file.into(),
            });
        }
        Ok(VaultLogin::AppRole {
            mount: self.folder("keystore.vault.approle.engine", "approle")?,
            id: self.required("keystore.vault.approle.id")?,
            secret: SecretString::new(self.required("keystore.vault.approle.secret")?),
        })
    }

    /// Reads the names of the keys that KES creates at its start.
    pub fn initial_keys(&mut self) -> Result<Vec<String>, String> {
        let mut names = Vec::new();
        for mut key in self.items("keys")? {
            let name = self.resolve("keys", key.get_mut("name").map(Value::take).unwrap_or_default())?;
            match name.filter(|name| is_valid_name(name)) {
                Some(name) => names.push(name),
                None => return Err("keys: each entry needs a name of letters, digits, - and _".to_owned()),
            }
        }
        Ok(names)
    }

    /// Reads a text. `None` if it is missing or empty. `setting` is a path such as `tls.cert`.
    pub fn text(&mut self, setting: &str) -> Result<Option<String>, String> {
        let value = self.take(setting);
        self.resolve(setting, value)
    }

    /// Reads a setting that is `on` or `off`, or `true` or `false`.
    pub fn switch(&mut self, setting: &str) -> Result<Option<bool>, String> {
        match self.text(setting)?.map(|text| text.to_ascii_lowercase()).as_deref() {
            None => Ok(None),
            Some("on" | "true") => Ok(Some(true)),
            Some("off" | "false") => Ok(Some(false)),
            Some(other) => Err(format!("{setting}: {other:?} is neither on nor off")),
        }
    }

    /// Reads a duration such as `5m0s`.
    pub fn duration(&mut self, setting: &str) -> Result<Option<Duration>, String> {
        let parse = |text: String| parse_duration(&text).map_err(|why| format!("{setting}: {why}"));
        self.text(setting)?.map(parse).transpose()
    }

    /// Returns the names of the entries of a section.
    pub fn names(&self, section: &str) -> Vec<String> {
        self.get(section).as_object().into_iter().flatten().map(|(name, _)| name.clone()).collect()
    }

    /// Whether a setting, or one below it, has a value and was not read yet.
    pub fn has(&self, setting: &str) -> bool {
        !is_empty(self.get(setting))
    }

    /// Removes settings that do not concern the caller.
    pub fn discard(&mut self, settings: &[&str]) {
        for setting in settings {
            self.take(setting);
        }
    }

    /// Returns the names of all settings that have a value and were not read.
    pub fn unread(&self) -> Vec<String> {
        let mut found = Vec::new();
        let mut pending = vec![(String::new(), &self.settings)];
        while let Some((path, value)) = pending.pop() {
            match value {
                Value::Object(entries) => {
                    pending.extend(entries.iter().map(|(name, value)| (format!("{path}{name}."), value)));
                }
                _ if is_empty(value) => {}
                _ => found.push(path.trim_end_matches('.').to_owned()),
            }
        }
        found.sort();
        found
    }

    fn required(&mut self, setting: &str) -> Result<String, String> {
        self.text(setting)?.ok_or_else(|| format!("{setting} is missing"))
    }

    /// Reads a path in the vault, without the slashes at its ends.
    fn folder(&mut self, setting: &str, default: &str) -> Result<String, String> {
        Ok(self.text(setting)?.as_deref().unwrap_or(default).trim_matches('/').to_owned())
    }

    fn list(&mut self, setting: &str) -> Result<Vec<String>, String> {
        self.items(setting)?.into_iter().filter_map(|item| self.resolve(setting, item).transpose()).collect()
    }

    fn items(&mut self, setting: &str) -> Result<Vec<Value>, String> {
        match self.take(setting) {
            Value::Array(items) => Ok(items),
            other if is_empty(&other) => Ok(Vec::new()),
            _ => Err(format!("{setting} must be a list")),
        }
    }

    /// Converts a value to a text. As in KES, only a whole value can be a variable.
    fn resolve(&self, setting: &str, value: Value) -> Result<Option<String>, String> {
        let text = match value {
            Value::Null => return Ok(None),
            Value::String(text) => text,
            Value::Bool(value) => value.to_string(),
            Value::Number(number) if number.is_u64() => number.to_string(),
            Value::Number(_) => return Err(format!("{setting}: put the value in quotes")),
            Value::Array(_) | Value::Object(_) => return Err(format!("{setting} must be a single value")),
        };
        let text = match text.trim().strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
            Some(name) => (self.variables)(name.trim())
                .ok_or_else(|| format!("{setting}: set the environment variable {name}"))?,
            None => text,
        };
        Ok(Some(text).filter(|text| !text.is_empty()))
    }

    fn get(&self, setting: &str) -> &Value {
        setting.split('.').fold(&self.settings, |value, name| &value[name])
    }

    fn take(&mut self, setting: &str) -> Value {
        let found = setting.split('.').try_fold(&mut self.settings, |value, name| value.get_mut(name));
        found.map(Value::take).unwrap_or_default()
    }
}

/// Whether a text is an identity: a SHA-256 hash in lowercase hexadecimal.
pub fn is_identity(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Whether the path of a route can have a further `/` after this prefix.
fn spans_segments(prefix: &str) -> bool {
    let overlaps = |group: &&str| group.starts_with(prefix) || prefix.starts_with(group);
    prefix.matches('/').count() < 4 && ["/v1/key/", "/v1/policy/", "/v1/identity/"].iter().any(overlaps)
        || "/v1/log".starts_with(prefix)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_empty),
        Value::Object(entries) => entries.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) => false,
    }
}
