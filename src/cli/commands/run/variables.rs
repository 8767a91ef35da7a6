//! The environment of the program: which fields become variables, and which variables are removed.

use std::{collections::BTreeMap, process::Command};

use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::super::logical::secret_path;

/// Linux's limit for `NAME=value` with its final NUL byte (`MAX_ARG_STRLEN`).
const MAX_VARIABLE_BYTES: usize = 128 * 1024;

/// Variables that the program does not inherit, without their prefix.
const CREDENTIALS: &str = "TOKEN ROLE_ID SECRET_ID JWT JWT_FILE MFA CLIENT_CERT CLIENT_KEY LDAP_PASSWORD FROM_TOKEN DEV_ROOT_TOKEN_ID";

/// Names with which the writer of a secret could run code in the program, or redirect its
/// connections. A final `*` matches any rest. A name in lower case matches in every case.
const RESERVED: [(&str, &str); 6] = [
    (
        "the dynamic loader or the C library",
        "LD_* DYLD_* GLIBC_* MALLOC_* GCONV_PATH GETCONF_DIR LOCPATH NLSPATH TZDIR HOSTALIASES LOCALDOMAIN \
         RES_OPTIONS RESOLV_HOST_CONF",
    ),
    (
        "shells",
        "BASH* ENV IFS CDPATH FPATH GLOBIGNORE SHELL SHELLOPTS PROMPT_COMMAND PS0 PS1 PS2 PS3 PS4 ZDOTDIR",
    ),
    (
        "which programs and files are used",
        "PATH HOME PWD TMPDIR XDG_* EDITOR VISUAL PAGER MANPAGER BROWSER LESSOPEN LESSCLOSE SSH_ASKPASS* \
         SSH_AUTH_SOCK SUDO_ASKPASS GIT_ASKPASS GIT_CONFIG* GIT_DIR GIT_EDITOR GIT_EXEC_PATH GIT_EXTERNAL_DIFF \
         GIT_PAGER GIT_PROXY_COMMAND GIT_SSH GIT_SSH_COMMAND GIT_TEMPLATE_DIR TAR_OPTIONS KUBECONFIG \
         AWS_CONFIG_FILE AWS_SHARED_CREDENTIALS_FILE KRB5_CONFIG",
    ),
    (
        "the runtime of a programming language",
        "PYTHON* PERL* RUBYOPT RUBYLIB RUBYPATH GEM_HOME GEM_PATH BUNDLE_GEMFILE NODE_OPTIONS NODE_PATH \
         npm_config_* BUN_OPTIONS CLASSPATH JAVA_HOME JAVA_OPTS JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS \
         _JAVA_OPTIONS DOTNET_STARTUP_HOOKS DOTNET_ADDITIONAL_DEPS DOTNET_ROOT* CORECLR_* PHPRC \
         PHP_INI_SCAN_DIR LUA_* TCLLIBPATH ERL_AFLAGS ERL_FLAGS ERL_ZFLAGS ERL_LIBS ELIXIR_ERL_OPTIONS GODEBUG \
         GOFLAGS JAVA_OPTIONS GUNICORN_CMD_ARGS",
    ),
    (
        "proxies or TLS",
        "http_proxy https_proxy ftp_proxy grpc_proxy all_proxy no_proxy OPENSSL_* SSL_CERT_FILE SSL_CERT_DIR \
         SSLKEYLOGFILE CURL_HOME CURL_CA_BUNDLE REQUESTS_CA_BUNDLE AWS_CA_BUNDLE GIT_SSL_* NODE_EXTRA_CA_CERTS \
         NODE_TLS_REJECT_UNAUTHORIZED",
    ),
    ("clients of the vault", "KEYSTEAD_* BAO_* VAULT_*"),
];

/// Checked environment variables.
pub struct Variables {
    by_name: BTreeMap<String, Variable>,
    /// The values of `-rename` that no field has used yet.
    renames: Vec<Rename>,
}

/// A value of `-rename`: `[PATH:]FIELD=NAME`.
struct Rename {
    flag: String,
    /// `None` stands for the first secret that has the field.
    path: Option<String>,
    field: String,
    name: String,
}

struct Variable {
    /// Path of the secret that has the field.
    secret: String,
    value: Zeroizing<String>,
}

impl Rename {
    fn parse(flag: &str) -> Result<Self, String> {
        let invalid = |why: &str| format!("Cannot use -rename={flag}: {why}.");
        let (source, name) =
            flag.rsplit_once('=').ok_or_else(|| invalid("the form is FIELD=NAME or PATH:FIELD=NAME"))?;
        check_name(name).map_err(|why| invalid(&why))?;
        let (path, field) =
            source.rsplit_once(':').map_or((None, source), |(path, field)| (Some(secret_path(path)), field));
        Ok(Self { flag: flag.to_owned(), path, field: field.to_owned(), name: name.to_owned() })
    }
}

impl Variables {
    /// Returns an empty set. Fails if a value of `-rename` is invalid.
    pub fn new(renames: &[String]) -> Result<Self, String> {
        let renames = renames.iter().map(|flag| Rename::parse(flag)).collect::<Result<_, _>>()?;
        Ok(Self { by_name: BTreeMap::new(), renames })
    }

    /// Adds the fields of the secret with the path `secret`.
    ///
    /// # Errors
    /// One line for each refused field. It never has the value.
    pub fn add(&mut self, secret: &str, fields: Map<String, Value>) -> Result<(), String> {
        let mut errors = Vec::new();
        for (field, value) in fields {
            match self.take_name(secret, &field).and_then(|name| Ok((text_of(&name, value)?, name))) {
                Ok((value, name)) => {
                    drop(self.by_name.insert(name, Variable { secret: secret.to_owned(), value }))
                }
                Err(why) => errors.push(format!("Cannot use the field {field:?} of {secret}: {why}")),
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
    }

    /// Fails if a value of `-rename` has matched no field.
    pub fn check_renames(&self) -> Result<(), String> {
        let Some(Rename { flag, .. }) = self.renames.first() else { return Ok(()) };
        Err(format!("Cannot use -rename={flag}: no secret has this field, or it is renamed twice."))
    }

    /// Sets the variables for `command`, and removes the credentials for the vault.
    pub fn apply_to(&self, command: &mut Command) {
        for prefix in ["KEYSTEAD_", "BAO_", "VAULT_"] {
            for name in CREDENTIALS.split(' ') {
                command.env_remove(format!("{prefix}{name}"));
            }
        }
        command.envs(self.by_name.iter().map(|(name, variable)| (name, variable.value.as_str())));
    }

    /// Returns the name of the variable for a field, and uses up its `-rename`.
    fn take_name(&mut self, secret: &str, field: &str) -> Result<String, String> {
        let find = |path: Option<&str>| {
            self.renames.iter().position(|rename| rename.field == field && rename.path.as_deref() == path)
        };
        let position = find(Some(secret)).or_else(|| find(None));
        let name = position.map_or_else(|| field.to_owned(), |at| self.renames.remove(at).name);
        check_name(&name).map_err(|why| format!("{why}. Rename the field."))?;
        match self.by_name.get(&name) {
            Some(Variable { secret: other, .. }) => {
                Err(format!("{other} sets {name}, too. Use -rename={secret}:{field}=OTHER_NAME."))
            }
            None => Ok(name),
        }
    }
}

fn check_name(name: &str) -> Result<(), String> {
    let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_valid {
        return Err("a variable name has only A-Z, a-z, 0-9 and _, and no digit first".into());
    }
    let lower = name.to_ascii_lowercase();
    let matches = |pattern: &str| match pattern.strip_suffix('*') {
        Some(start) => name.starts_with(start) || lower.starts_with(start),
        None => name == pattern || lower == pattern,
    };
    if let Some((subject, _)) = RESERVED.iter().find(|(_, patterns)| patterns.split(' ').any(matches)) {
        return Err(format!("such a variable controls {subject}"));
    }
    Ok(())
}

/// Returns the value of a variable: a string as it is, and other values as JSON.
fn text_of(name: &str, value: Value) -> Result<Zeroizing<String>, String> {
    let text = Zeroizing::new(match value {
        Value::Null => return Err("it is null. Give it a value, or remove it.".into()),
        Value::String(text) => text,
        other => other.to_string(),
    });
    if text.contains('\0') {
        return Err("a variable cannot contain a NUL byte. Store the value as base64.".into());
    }
    if name.len() + text.len() + "=\0".len() > MAX_VARIABLE_BYTES {
        return Err(
            "a variable holds less than 128 KiB. Move the field to another secret, and use \"kv get\"."
                .into(),
        );
    }
    Ok(text)
}
