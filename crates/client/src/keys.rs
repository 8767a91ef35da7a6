//! The life cycle of keys: create, describe, list, enable, disable, rotate and delete.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};

use crate::{Client, Error, cluster::Request};

/// Number of keys that one request lists.
const PAGE_SIZE: &str = "500";

/// The properties of a new key. The default is an AES-256-GCM key.
#[derive(Debug, Clone, Default, Serialize)]
pub struct KeyOptions {
    /// A type of the transit engine, such as `chacha20-poly1305`.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub key_type: Option<String>,
    /// A text for people.
    pub description: String,
    /// Further names of the key.
    pub aliases: Vec<String>,
    /// Names and values for people and programs.
    pub tags: BTreeMap<String, String>,
    /// Whether the key may be destroyed at once, or after less than 7 days.
    pub deletion_allowed: bool,
    /// The HSM that holds the key, by its name in the server's configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hsm: Option<String>,
}

/// The description of a key, `keys/NAME/metadata`. It contains no secret.
///
/// `keystead key describe` prints the fields in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMetadata {
    /// The name.
    pub name: String,
    /// The permanent id, a UUID.
    pub id: String,
    /// Further names.
    pub aliases: Vec<String>,
    /// A text for people.
    pub description: String,
    /// Names and values for people and programs.
    pub tags: BTreeMap<String, String>,
    /// The type, such as `aes256-gcm96`.
    #[serde(rename = "type")]
    pub key_type: String,
    /// The parameter set of an `ml-dsa` key.
    pub parameter_set: Option<String>,
    /// The only permitted use, such as `sign-verify`, if the key is restricted to one.
    pub usage: Option<String>,
    /// Whether the key can be used.
    pub state: KeyState,
    /// When the key will be destroyed, if its deletion is scheduled.
    #[serde(default, with = "optional_time")]
    pub deletion_time: Option<SystemTime>,
    /// Where the key material comes from.
    #[serde(default)]
    pub origin: String,
    /// The HSM that holds the key, if there is one.
    pub hsm: Option<String>,
    /// Whether each context has a key of its own.
    #[serde(default)]
    pub derived: bool,
    /// Whether the key material may be exported.
    #[serde(default)]
    pub exportable: bool,
    /// Whether the key may be destroyed at once, or after less than 7 days.
    pub deletion_allowed: bool,
    /// The version that encrypts. The first one is 1.
    pub latest_version: u32,
    /// The oldest version that decrypts.
    pub min_decryption_version: u32,
    /// When the key was created.
    #[serde(with = "time")]
    pub creation_time: SystemTime,
    /// When the key was last changed or rotated.
    #[serde(with = "time")]
    pub update_time: SystemTime,
    /// When the key will be rotated, if it rotates automatically.
    #[serde(default, with = "optional_time")]
    pub next_rotation_time: Option<SystemTime>,
    /// The address of the latest version of a wallet key.
    pub ethereum_address: Option<String>,
    /// The public key of the latest version of an asymmetric key.
    pub public_key: Option<String>,
}

/// Whether a key can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum KeyState {
    /// The key can be used.
    Enabled,
    /// The key neither encrypts nor decrypts until it is enabled.
    Disabled,
    /// The key is disabled, and will be destroyed at its deletion time.
    PendingDeletion,
    /// A state of a newer server.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for KeyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The life cycle of keys. Except for a new key, `key` is a name, an alias or an id.
impl Client {
    /// Creates a key. [`Error::KeyExists`] if the name is in use.
    pub async fn create_key(&self, name: &str, options: &KeyOptions) -> Result<(), Error> {
        #[derive(Serialize)]
        struct Fields<'a> {
            #[serde(flatten)]
            options: &'a KeyOptions,
            fail_if_exists: bool,
        }
        let fields = Fields { options, fail_if_exists: true };
        self.send(Request::post(self.key_path("keys", name)?).json(&fields)?).await.map(drop)
    }

    /// Returns the metadata of a key. [`Error::NotFound`] if it does not exist.
    pub async fn describe_key(&self, key: &str) -> Result<KeyMetadata, Error> {
        self.send(Request::get(self.key_path("keys", key)? + "/metadata")).await?.data()
    }

    /// Returns the metadata of all keys, sorted by name.
    pub async fn list_keys(&self) -> Result<Vec<KeyMetadata>, Error> {
        #[derive(Deserialize)]
        struct Page {
            key_info: BTreeMap<String, KeyMetadata>,
        }
        let mut keys: Vec<KeyMetadata> = Vec::new();
        loop {
            let after = keys.last().map_or("", |key| &key.name);
            let request = Request::list(format!("{}/metadata", self.transit_mount));
            let response = self.find(request.query("after", after).query("limit", PAGE_SIZE)).await?;
            let mut page = match response {
                Some(response) => response.data::<Page>()?.key_info,
                None => BTreeMap::new(),
            };
            page.retain(|_, key| key.name.as_str() > after);
            if page.is_empty() {
                return Ok(keys);
            }
            keys.extend(page.into_values());
        }
    }

    /// Enables a disabled key.
    pub async fn enable_key(&self, key: &str) -> Result<KeyMetadata, Error> {
        self.send(self.change_key(key, "enable")?).await?.data()
    }

    /// Disables a key. When this returns, no node encrypts or decrypts with it.
    pub async fn disable_key(&self, key: &str) -> Result<KeyMetadata, Error> {
        self.send(self.change_key(key, "disable")?).await?.data()
    }

    /// Adds a version to a key, and returns its number. Earlier versions still decrypt.
    pub async fn rotate_key(&self, key: &str) -> Result<u32, Error> {
        #[derive(Deserialize)]
        struct Rotated {
            latest_version: u32,
        }
        Ok(self.send(self.change_key(key, "rotate")?).await?.data::<Rotated>()?.latest_version)
    }

    /// Disables a key now, and destroys it after a time, which is rounded down to seconds.
    ///
    /// All ciphertexts of the key are lost then. A time below 7 days needs
    /// [`KeyOptions::deletion_allowed`].
    pub async fn schedule_key_deletion(&self, key: &str, after: Duration) -> Result<KeyMetadata, Error> {
        let request = Request::delete(self.key_path("keys", key)? + "/scheduled");
        self.send(request.query("after", &format!("{}s", after.as_secs()))).await?.data()
    }

    /// Cancels the deletion of a key. The key stays disabled.
    pub async fn cancel_key_deletion(&self, key: &str) -> Result<KeyMetadata, Error> {
        self.send(self.change_key(key, "cancel-deletion")?).await?.data()
    }

    fn change_key(&self, key: &str, action: &str) -> Result<Request, Error> {
        Ok(Request::post(format!("{}/{action}", self.key_path("keys", key)?)))
    }

    /// Returns the path `MOUNT/FOLDER/KEY`.
    pub(crate) fn key_path(&self, folder: &str, key: &str) -> Result<String, Error> {
        check_key_name(key)?;
        Ok(format!("{}/{folder}/{key}", self.transit_mount))
    }
}

/// Refuses a name that is not one segment of a path, or that cannot be stored in a ciphertext.
pub(crate) fn check_key_name(name: &str) -> Result<(), Error> {
    if matches!(name, "" | "." | "..") || name.contains(['/', ':']) {
        let rule = "the name of a key must not be empty, `.` or `..`, and must not contain `/` or `:`";
        return Err(Error::Invalid(rule.to_owned()));
    }
    Ok(())
}

/// A time as an RFC 3339 text.
mod time {
    use std::time::SystemTime;

    use chrono::{DateTime, Utc};
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    use crate::documents::{rfc3339, unix_ms};

    pub fn serialize<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&rfc3339(unix_ms(*time)))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
        // With a sign, a year may have more than four digits.
        let time = format!("+{}", String::deserialize(deserializer)?).parse::<DateTime<Utc>>();
        time.map(SystemTime::from).map_err(de::Error::custom)
    }
}

/// A time as an RFC 3339 text, or `null`.
mod optional_time {
    use super::{Deserialize, Serialize, SystemTime};

    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct Time(#[serde(with = "super::time")] SystemTime);

    pub fn serialize<S: serde::Serializer>(time: &Option<SystemTime>, to: S) -> Result<S::Ok, S::Error> {
        time.map(Time).serialize(to)
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<SystemTime>, D::Error> {
        Ok(Option::<Time>::deserialize(from)?.map(|time| time.0))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    #[test]
    fn times_are_written_as_they_were_read() {
        for text in
            [json!("2026-03-01T14:05:00.123000000Z"), json!("12026-03-01T14:05:00.000000000Z"), Value::Null]
        {
            let time = super::optional_time::deserialize(&text).unwrap();
            assert_eq!(super::optional_time::serialize(&time, serde_json::value::Serializer).unwrap(), text);
        }
    }
}
