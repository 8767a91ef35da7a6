//! Secrets in a KV engine of version 2.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Client, Error, cluster::Request};

/// A KV engine of version 2. [`Client::kv`] returns it.
///
/// A secret is any type that serde converts to and from a JSON object: a struct of the program, or
/// `BTreeMap<String, SecretString>`. Fields of type [`SecretString`](crate::SecretString) are wiped.
#[derive(Clone)]
pub struct Kv {
    client: Client,
    mount: String,
}

/// One version of a secret.
pub struct Versioned<T> {
    /// The fields of the secret.
    pub data: T,
    /// The number of the version, for [`Kv::check_and_set`]. The first one is 1.
    pub version: u64,
}

#[derive(Deserialize)]
struct Metadata {
    version: u64,
}

impl Client {
    /// Returns the KV engine at a path, such as `secret`. It sends no request.
    pub fn kv(&self, mount: &str) -> Kv {
        Kv { client: self.clone(), mount: mount.trim_matches('/').to_owned() }
    }
}

impl Kv {
    /// Reads the latest version of a secret. `None` if there is none, or if it is deleted.
    ///
    /// [`Error::UnexpectedResponse`] if the secret does not have the fields of `T`.
    pub async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<Option<Versioned<T>>, Error> {
        #[derive(Deserialize)]
        struct Secret<T> {
            data: T,
            metadata: Metadata,
        }
        let response = self.client.find(Request::get(self.path("data", path)?)).await?;
        let secret = response.map(|response| response.data::<Secret<T>>()).transpose()?;
        Ok(secret.map(|secret| Versioned { data: secret.data, version: secret.metadata.version }))
    }

    /// Returns the number of the latest version, even if it is deleted. 0 if there is none.
    pub async fn current_version(&self, path: &str) -> Result<u64, Error> {
        #[derive(Deserialize)]
        struct Versions {
            current_version: u64,
        }
        let response = self.client.find(Request::get(self.path("metadata", path)?)).await?;
        response.map_or(Ok(0), |response| Ok(response.data::<Versions>()?.current_version))
    }

    /// Writes a new version of a secret, and returns its number.
    pub async fn write(&self, path: &str, data: &impl Serialize) -> Result<u64, Error> {
        self.put(path, data, None).await
    }

    /// Writes a new version only if the current one is `version`, and returns its number.
    ///
    /// With 0, the secret must never have existed. After a deletion, use
    /// [`current_version`](Self::current_version). [`Error::VersionConflict`] if the check fails.
    pub async fn check_and_set(&self, path: &str, version: u64, data: &impl Serialize) -> Result<u64, Error> {
        self.put(path, data, Some(version)).await
    }

    /// Deletes the latest version of a secret, if there is one. An operator can undelete it.
    pub async fn delete(&self, path: &str) -> Result<(), Error> {
        self.client.send(Request::delete(self.path("data", path)?)).await.map(drop)
    }

    /// Returns the sorted names in a folder, also those of deleted secrets.
    ///
    /// The top folder is `""`. The names of folders end with a slash.
    pub async fn list(&self, folder: &str) -> Result<Vec<String>, Error> {
        #[derive(Deserialize)]
        struct Names {
            keys: Vec<String>,
        }
        let response = self.client.find(Request::list(self.path("metadata", folder)?)).await?;
        response.map_or(Ok(Vec::new()), |response| Ok(response.data::<Names>()?.keys))
    }

    async fn put(&self, path: &str, data: &impl Serialize, cas: Option<u64>) -> Result<u64, Error> {
        #[derive(Serialize)]
        struct Fields<T> {
            data: T,
            options: Options,
        }
        #[derive(Serialize)]
        struct Options {
            #[serde(skip_serializing_if = "Option::is_none")]
            cas: Option<u64>,
        }
        let request =
            Request::post(self.path("data", path)?).json(&Fields { data, options: Options { cas } })?;
        Ok(self.client.send(request).await?.data::<Metadata>()?.version)
    }

    /// Returns the path of the API. It refuses `..`, which a proxy could resolve to another mount.
    fn path(&self, kind: &str, path: &str) -> Result<String, Error> {
        if path.split('/').any(|segment| matches!(segment, "." | "..")) {
            return Err(Error::Invalid("the path of a secret must not contain `.` or `..`".to_owned()));
        }
        Ok(format!("{}/{kind}/{}", self.mount, path.trim_start_matches('/')))
    }
}
