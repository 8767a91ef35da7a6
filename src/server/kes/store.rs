//! The keys of KES in the KV engine of a vault, at the paths and in the format that KES uses.

use std::{collections::HashMap, sync::Arc};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use keystead_client::{Client, ClientTls, Config, Error, Login, Request, Response, SecretString};
use keystead_keys::{KesKey, decode_base64};
use serde::{Deserialize, Serialize};

use super::config::{VaultConfig, VaultLogin};

/// Why the key store did not do what was asked. No message contains a secret.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The vault does not answer, is sealed, or has no leader.
    #[error("{0}")]
    Outage(String),
    /// The policy of the login does not permit the request.
    #[error("{0}")]
    Denied(String),
    /// Any other reason, such as a refused login or a damaged key.
    #[error("{0}")]
    Other(String),
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable(_) | Error::OutcomeUnknown(_) => Self::Outage(error.to_string()),
            Error::PermissionDenied(why) => Self::Denied(why),
            other => Self::Other(other.to_string()),
        }
    }
}

/// A client of the vault with the keys. It renews its token, and logs in again if necessary.
pub struct VaultStore {
    client: Client,
    config: VaultConfig,
}

/// A secret of KES has one field. Its name is that of the key.
type Fields = HashMap<String, SecretString>;

/// The body of a read and of a write in KV version 2.
#[derive(Serialize, Deserialize)]
struct Versioned {
    data: Fields,
    #[serde(skip_deserializing)]
    options: serde_json::Value,
}

impl VaultStore {
    /// Logs in to the vault.
    pub async fn connect(config: VaultConfig, login: &VaultLogin) -> Result<Self, StoreError> {
        let (login, login_mount) = match login {
            VaultLogin::Token(token) => (Login::Token(token.expose().into()), None),
            VaultLogin::AppRole { mount, id, secret } => (
                Login::AppRole { role_id: id.clone(), secret_id: Some(secret.expose().into()) },
                Some(mount.clone()),
            ),
            VaultLogin::Kubernetes { mount, role, file } => {
                (Login::Kubernetes { role: role.clone(), file: file.clone() }, Some(mount.clone()))
            }
        };
        let mut settings = Config::new(&config.endpoint, login)?;
        settings.login_mount = login_mount;
        settings.namespace = config.namespace.clone();
        settings.timeout = std::time::Duration::from_secs(5);
        let variables = keystead_client::environment::Environment::from_process();
        settings.proxies = Arc::new(variables.proxies().map_err(StoreError::Other)?);
        settings.tls = ClientTls {
            ca_file: config.ca.clone().filter(|ca| !ca.is_dir()),
            ca_path: config.ca.clone().filter(|ca| ca.is_dir()),
            client_cert: config.client_cert.clone(),
            client_key: config.client_key.clone(),
            ..ClientTls::default()
        };
        Ok(Self { client: Client::connect(settings).await?, config })
    }

    /// Whether a node of the vault serves requests.
    pub async fn is_healthy(&self) -> bool {
        self.client.health().await.is_healthy()
    }

    /// Reads a key. `None` if it does not exist. The caller has checked the name.
    pub async fn read(&self, name: &str) -> Result<Option<KesKey>, StoreError> {
        let request = Request::get(self.path("data", name));
        // KES never writes a second version. One that exists must not replace the key.
        let request = if self.config.versioned { request.query("version", "1") } else { request };
        let Some(response) = self.find(request).await? else { return Ok(None) };
        let mut fields: Fields = match self.config.versioned {
            true => response.data::<Versioned>()?.data,
            false => response.data()?,
        };
        let damaged =
            |why: &dyn std::fmt::Display| StoreError::Other(format!("{}: {why}", self.path("data", name)));
        let stored = fields.remove(name).ok_or_else(|| damaged(&"the secret is not a key of KES"))?;
        if !stored.expose().starts_with("vault:v") {
            return KesKey::parse(stored.expose()).map(Some).map_err(|error| damaged(&error));
        }
        let plaintext = self.transit("decrypt", ("ciphertext", stored), "plaintext").await?;
        let stored = decode_base64(plaintext.expose()).map_err(|error| damaged(&error))?;
        KesKey::parse(str::from_utf8(&stored).unwrap_or_default()).map(Some).map_err(|error| damaged(&error))
    }

    /// Stores a key if its name is free. Returns whether the vault now has this very key.
    ///
    /// KV version 1 has no conditional write. There, only a policy without `update` stops two
    /// processes that create the same name at the same time.
    pub async fn create(&self, name: &str, key: &KesKey) -> Result<bool, StoreError> {
        if self.read(name).await?.is_some() {
            return Ok(false);
        }
        let encoded = key.encode();
        let stored = match self.config.transit {
            None => encoded.as_str().into(),
            Some(_) => {
                let plaintext = BASE64_STANDARD.encode(encoded.as_bytes()).into();
                self.transit("encrypt", ("plaintext", plaintext), "ciphertext").await?
            }
        };
        let data = Fields::from([(name.to_owned(), stored)]);
        let request = Request::post(self.path("data", name));
        let request = match self.config.versioned {
            true => request.json(&Versioned { data, options: serde_json::json!({ "cas": 0 }) })?,
            false => request.json(&data)?,
        };
        let written = self.client.send(request).await;
        // The stored key decides: the write may have lost a race, or only its response.
        match (self.read(name).await?, written) {
            (Some(stored), _) => Ok(stored.has_same_material(key)),
            (None, Err(error)) => Err(error.into()),
            (None, Ok(_)) => {
                Err(StoreError::Other("the vault does not return the key that it has stored".into()))
            }
        }
    }

    /// Deletes a key. Returns whether it existed.
    pub async fn delete(&self, name: &str) -> Result<bool, StoreError> {
        let exists = self.find(Request::get(self.path("data", name))).await?.is_some();
        if exists {
            self.client.send(Request::delete(self.path("metadata", name))).await?;
        }
        Ok(exists)
    }

    /// Returns all names below the prefix. Those of folders end in `/`.
    pub async fn list(&self) -> Result<Vec<String>, StoreError> {
        #[derive(Deserialize)]
        struct Listing {
            keys: Vec<String>,
        }
        let Some(response) = self.find(Request::list(self.path("metadata", ""))).await? else {
            return Ok(Vec::new());
        };
        Ok(response.data::<Listing>()?.keys)
    }

    /// Returns the API path of a name. Only KV version 2 has the segment `kind`.
    fn path(&self, kind: &str, name: &str) -> String {
        let VaultConfig { engine, versioned, prefix, .. } = &self.config;
        let segments = [engine.as_str(), if *versioned { kind } else { "" }, prefix, name];
        segments.into_iter().filter(|segment| !segment.is_empty()).collect::<Vec<_>>().join("/")
    }

    async fn find(&self, request: Request) -> Result<Option<Response>, StoreError> {
        match self.client.send(request).await {
            Err(Error::NotFound(_)) => Ok(None),
            response => Ok(Some(response?)),
        }
    }

    /// Sends one field to an operation of the transit key, and returns the field `output`.
    async fn transit(
        &self,
        operation: &str,
        input: (&str, SecretString),
        output: &str,
    ) -> Result<SecretString, StoreError> {
        #[derive(Deserialize)]
        struct Texts {
            plaintext: Option<SecretString>,
            ciphertext: Option<SecretString>,
        }
        let Some((mount, key)) = &self.config.transit else {
            return Err(StoreError::Other("the key is encrypted; set keystore.vault.transit.key".to_owned()));
        };
        let request = Request::post(format!("{mount}/{operation}/{key}")).json(&HashMap::from([input]))?;
        let texts: Texts = self.client.send(request.repeatable()).await?.data()?;
        let text = if output == "plaintext" { texts.plaintext } else { texts.ciphertext };
        text.ok_or_else(|| StoreError::Other(format!("the response of {mount}/{operation} has no {output}")))
    }
}
