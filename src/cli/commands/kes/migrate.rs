//! `kes migrate`: copies the keys of KES into a transit mount, and compares both sides.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use base64::{Engine as _, prelude::BASE64_STANDARD as BASE64};
use keystead_keys::KesKey;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{MountFlags, fail, text, transit_mount};
use crate::{
    cli::{Error, Format, Invocation, Outcome, RequestError, RequestMode, flags, session::Session},
    logical::time::rfc3339,
    policy::kes::is_valid_name,
    secret::{SecretString, random_array},
    server::kes::{KesFile, KeyStoreConfig, StoreError, VaultLogin, VaultStore},
};

/// The key store of KES.
enum Source {
    Directory(PathBuf),
    Vault(Box<VaultStore>, tokio::runtime::Runtime),
}

/// The transit mount that gets the keys.
struct Target {
    session: Session,
    mount: String,
    dry_run: bool,
}

/// Why a key was not copied.
enum Failure {
    /// The reason concerns only this key.
    Key(String),
    /// A server cannot be used now, so the other keys would fail, too.
    Outage(String),
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        let text = format!("target: {}", error.cause());
        match error.status() {
            None | Some(429 | 502..=504) => Self::Outage(text),
            Some(_) => Self::Key(text),
        }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Outage(why) => Self::Outage(format!("source: {why}")),
            other => Self::Key(format!("source: {other}")),
        }
    }
}

flags! {
    /// Flags of `kes migrate`.
    pub struct MigrateFlags {
        from: Option<String> => "Configuration file of KES.",
        from_token_file: Option<String> =>
            "File with a token for the vault of KES, instead of the login in the configuration.",
        dry_run: bool => "Read and compare the keys, but copy none.",
        transit: MountFlags,
    }
}

/// Runs `kes migrate`.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &MigrateFlags) -> Outcome {
    if invocation.request_mode != RequestMode::Send || invocation.format != Format::Table {
        return Err(fail("this command has no -output-curl-string, -output-policy or -format"));
    }
    let source = Source::open(invocation, flags).map_err(fail)?;
    let (session, mount) = transit_mount(invocation, &flags.transit)?;
    let target = Target { session, mount, dry_run: flags.dry_run };
    let names = source.select(&invocation.args).map_err(|why| fail(why).with_code(2))?;

    let mut done = 0;
    for name in &names {
        let outcome = source.read(name).and_then(|key| target.copy(name, &key));
        let shown = name.escape_debug();
        match outcome {
            Ok(result) => {
                invocation.ui.output(&format!("{shown}: {result}"));
                done += 1;
            }
            Err(Failure::Key(why)) => invocation.ui.output(&format!("{shown}: NOT COPIED: {why}")),
            Err(Failure::Outage(why)) => {
                invocation.ui.output(&format!("{shown}: NOT COPIED, nor the keys after it: {why}"));
                break;
            }
        }
    }
    let (all, mount) = (names.len(), &target.mount);
    if done < all {
        let missing = all - done;
        return Err(Error::new(format!(
            "\nNot copied: {missing} of {all} keys. Keep KES and its key store. Remove the causes, and run \
             this command again."
        ))
        .with_code(2));
    }
    invocation.success(&match target.dry_run {
        true => format!("\nDry run: nothing was changed. Keys that are ready for {mount}/: {all}."),
        false => format!("\nSuccess! Keys that are equal in KES and in {mount}/: {all}."),
    })
}

impl Source {
    fn open(invocation: &Invocation<'_, '_>, flags: &MigrateFlags) -> Result<Self, String> {
        let path = flags.from.as_deref().ok_or("name the configuration file of KES with -from")?;
        let variables = |name: &str| invocation.environment.variable(name).map(str::to_owned);
        let in_file = |why: String| format!("{path}: {why}");
        let mut file = KesFile::read(Path::new(path), &variables).map_err(in_file)?;
        let config = match file.key_store().map_err(in_file)? {
            KeyStoreConfig::Directory(directory) => return Ok(Self::Directory(directory)),
            KeyStoreConfig::Vault(config) => config,
        };
        let login = match flags.from_token_file.as_deref() {
            Some(path) => {
                let token = fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
                VaultLogin::Token(SecretString::new(Zeroizing::new(token).trim().to_owned()))
            }
            None => file.vault_login().map_err(|why| in_file(format!("{why}, or use -from-token-file")))?,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start the async runtime: {error}"))?;
        let store = runtime.block_on(VaultStore::connect(*config, &login));
        let store = store.map_err(|error| format!("cannot log in to the vault of KES: {error}"))?;
        Ok(Self::Vault(Box::new(store), runtime))
    }

    /// Returns the names that the arguments select. Only a prefix needs the right to list keys.
    fn select(&self, arguments: &[String]) -> Result<BTreeSet<String>, String> {
        let everything = ["*".to_owned()];
        let mut names = BTreeSet::new();
        for argument in if arguments.is_empty() { &everything[..] } else { arguments } {
            let Some(prefix) = argument.strip_suffix('*') else {
                names.insert(argument.clone());
                continue;
            };
            let mut found = self.list()?;
            found.retain(|name| name.starts_with(prefix));
            if found.is_empty() {
                return Err(format!("no key of the source matches {argument:?}; check keystore in the file"));
            }
            names.extend(found);
        }
        Ok(names)
    }

    fn list(&self) -> Result<Vec<String>, String> {
        match self {
            Self::Directory(directory) => {
                let name =
                    |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
                let names = fs::read_dir(directory).and_then(|entries| entries.map(name).collect());
                names.map_err(|error| format!("cannot list {}: {error}", directory.display()))
            }
            Self::Vault(store, runtime) => runtime.block_on(store.list()).map_err(|error| match error {
                StoreError::Denied(why) => format!(
                    "cannot list the keys of KES: {why}\nName the keys as arguments, or use -from-token-file \
                     with a token that may list them."
                ),
                other => format!("cannot list the keys of KES: {other}"),
            }),
        }
    }

    fn read(&self, name: &str) -> Result<KesKey, Failure> {
        if !is_valid_name(name) {
            return Err(Failure::Key(
                "the KES API has no such names; they have letters, digits, - and _".into(),
            ));
        }
        match self {
            Self::Directory(directory) => {
                let stored = fs::read_to_string(directory.join(name)).map(Zeroizing::new);
                let stored = stored.map_err(|error| Failure::Key(format!("source: {error}")))?;
                KesKey::parse(&stored).map_err(|error| Failure::Key(format!("source: {error}")))
            }
            Self::Vault(store, runtime) => {
                let key = runtime.block_on(store.read(name))?;
                key.ok_or_else(|| Failure::Key("source: the key does not exist".to_owned()))
            }
        }
    }
}

impl Target {
    /// Imports a key if its name is free, and compares it. Returns the text for the report.
    fn copy(&self, name: &str, key: &KesKey) -> Result<&'static str, Failure> {
        let path = format!("{}/keys/{name}", self.mount);
        let mut is_new = self.session.read(&path, &[])?.is_none();
        if is_new && self.dry_run {
            return Ok("would be copied");
        }
        if is_new {
            let mut body = json!({ "key": BASE64.encode(key.expose_key()), "cipher": key.cipher.name() });
            let optional = [
                ("hmac_key", key.expose_hmac_key().map(|hmac_key| BASE64.encode(hmac_key))),
                ("creation_time", key.created_ms.map(rfc3339)),
                ("created_by", Some(key.created_by.clone()).filter(|by| !by.is_empty())),
            ];
            for (field, value) in optional {
                if let Some(value) = value {
                    body[field] = value.into();
                }
            }
            // The server refuses to replace a key that another client has just created.
            match self.session.send("POST", &format!("{path}/import-kes"), Some(&body)) {
                Err(error) if error.status() == Some(400) && self.session.read(&path, &[])?.is_some() => {
                    is_new = false;
                }
                outcome => drop(outcome?),
            }
        }
        self.compare(name, key)?;
        Ok(if is_new { "copied" } else { "already there" })
    }

    /// Checks that the target decrypts a ciphertext of the source key, and computes the same HMAC.
    fn compare(&self, name: &str, key: &KesKey) -> Result<(), Failure> {
        const CONTEXT: &[u8] = b"keystead kes migrate";
        let differs =
            |how: &str| Failure::Key(format!("the target has a key of this name that {how}; it was kept"));
        let message: [u8; 32] = random_array();
        let ciphertext = key.encrypt(&message, CONTEXT).map_err(|error| Failure::Key(error.to_string()))?;
        let body =
            json!({ "ciphertext": BASE64.encode(ciphertext), "associated_data": BASE64.encode(CONTEXT) });
        match self.call("decrypt", name, &body) {
            Ok(data) if text(&data, "plaintext") == BASE64.encode(message) => {}
            Ok(_) => return Err(differs("decrypts to another plaintext")),
            Err(error) if error.status() == Some(400) => {
                return Err(differs(&format!("does not decrypt the data of KES ({})", error.cause())));
            }
            Err(error) => return Err(error.into()),
        }
        let Some(hmac) = key.hmac(&message) else { return Ok(()) };
        let body = json!({ "input": BASE64.encode(message), "key_version": 1 });
        match text(&self.call("hmac", name, &body)?, "hmac").strip_prefix("vault:v1:") {
            Some(other) if SecretString::new(BASE64.encode(&*hmac)).ct_eq(other) => Ok(()),
            _ => Err(differs("computes another HMAC")),
        }
    }

    fn call(&self, operation: &str, name: &str, body: &Value) -> Result<Value, RequestError> {
        let response =
            self.session.send("POST", &format!("{}/{operation}/{name}", self.mount), Some(body))?;
        Ok(Value::from(response.and_then(|response| response.data).unwrap_or_default()))
    }
}
