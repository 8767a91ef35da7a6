//! Credentials with which a request is authenticated instead of a token.

use bincode::{Decode, Encode};

/// What a front end knows about a client that has no token.
///
/// It is forwarded with its request. The pipeline checks it in the transaction of the request, and
/// derives a token record that exists only in memory. A client cannot choose its fields.
#[derive(Clone, Encode, Decode)]
pub enum Credential {
    /// The TLS certificate of a client of the KES API.
    Kes(KesCredential),
    /// The signature of a client of the MinIO API.
    SigV4(SigV4Credential),
}

/// A client of the KES API, and what it asked for.
#[derive(Clone, Encode, Decode)]
pub struct KesCredential {
    /// The hash of the public key whose private key the client has proved to have.
    pub identity: String,
    /// Whether it is the `admin_identity` of the listener that received the request.
    pub is_admin: bool,
    /// The path of the listener's transit mount, with a final slash.
    pub mount: String,
    /// The decoded path of the KES request, such as `/v1/key/generate/NAME`. Policies match it.
    pub api_path: String,
}

/// An AWS Signature Version 4 that is not verified yet.
#[derive(Clone, Encode, Decode)]
pub struct SigV4Credential {
    /// The id of the access key that the client names.
    pub access_key: String,
    /// Date, region and service, from which the signing key is derived.
    pub scope: String,
    /// The text that the signature must cover. The front end has computed it from the request.
    pub string_to_sign: String,
    /// The HMAC that the client has sent.
    pub signature: [u8; 32],
    /// The path of the listener's transit mount, with a final slash.
    pub mount: String,
}
