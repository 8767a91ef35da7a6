//! Encryption, decryption and data keys.

use serde::{Deserialize, Serialize};

use crate::{
    Ciphertext, Client, EncryptionContext, Error, Plaintext,
    cluster::{Request, Response},
    secret::Base64,
};

/// A random key with which a program encrypts large data itself (envelope encryption).
pub struct DataKey {
    /// The 32 bytes of the key. Use them, and drop them.
    pub plaintext: Plaintext,
    /// The encrypted key. Store it beside the data. [`Client::decrypt`] returns the bytes again.
    pub ciphertext: Ciphertext,
}

/// The fields of a request to `encrypt`, `decrypt` or `datakey`.
#[derive(Default, Serialize)]
struct Fields<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    plaintext: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ciphertext: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    associated_data: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    upsert: Option<bool>,
}

#[derive(Deserialize)]
struct Encrypted {
    ciphertext: String,
}

#[derive(Deserialize)]
struct Decrypted {
    #[serde(deserialize_with = "Plaintext::from_base64")]
    plaintext: Plaintext,
}

/// The use of keys. These operations change nothing, so the client repeats them on another node.
///
/// Each can fail with [`Error::NotFound`], [`Error::KeyDisabled`], [`Error::KeyPendingDeletion`]
/// or [`Error::WrongKeyUsage`].
impl Client {
    /// Encrypts a short message with the latest version of a key. It never creates the key.
    pub async fn encrypt(
        &self,
        key: &str,
        plaintext: &[u8],
        context: &EncryptionContext,
    ) -> Result<Ciphertext, Error> {
        let fields = Fields { plaintext: Some(Base64(plaintext)), upsert: Some(false), ..Fields::default() };
        let response = self.use_key("encrypt", key, fields, context).await?;
        Ciphertext::new(key, response.data::<Encrypted>()?.ciphertext)
    }

    /// Decrypts a message or a data key. [`Error::InvalidCiphertext`] if the context differs.
    pub async fn decrypt(
        &self,
        ciphertext: &Ciphertext,
        context: &EncryptionContext,
    ) -> Result<Plaintext, Error> {
        let fields = Fields { ciphertext: Some(ciphertext.text()), ..Fields::default() };
        let response = self.use_key("decrypt", ciphertext.key(), fields, context).await?;
        Ok(response.data::<Decrypted>()?.plaintext)
    }

    /// Returns a new data key of 256 bits, in plaintext and encrypted with `key`.
    pub async fn generate_data_key(&self, key: &str, context: &EncryptionContext) -> Result<DataKey, Error> {
        let response = self.use_key("datakey/plaintext", key, Fields::default(), context).await?;
        Ok(DataKey {
            plaintext: response.data::<Decrypted>()?.plaintext,
            ciphertext: Ciphertext::new(key, response.data::<Encrypted>()?.ciphertext)?,
        })
    }

    async fn use_key(
        &self,
        operation: &str,
        key: &str,
        fields: Fields<'_>,
        context: &EncryptionContext,
    ) -> Result<Response, Error> {
        let bytes = context.associated_data();
        let fields = Fields { associated_data: (!bytes.is_empty()).then_some(Base64(&bytes)), ..fields };
        self.send(Request::post(self.key_path(operation, key)?).json(&fields)?.repeatable()).await
    }
}
