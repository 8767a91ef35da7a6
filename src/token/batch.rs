//! Batch tokens.
//! A batch token contains its encrypted record, so creating one needs no write, and every node can
//! check it.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

use super::TokenRecord;
use crate::{
    barrier::Barrier,
    logical::{
        ApiError,
        record::{Record, kind},
    },
    secret::SecretString,
};

const PREFIX: &str = "hvb.";
/// The associated data in place of a path, which a batch token does not have.
const CONTEXT: &[u8] = b"batch-token";

/// Whether a token has the prefix of a batch token, `hvb.`.
pub(crate) fn is_batch_token(token: &SecretString) -> bool {
    token.expose().starts_with(PREFIX)
}

/// Creates a batch token: the encrypted record is the token itself, and nothing is stored.
pub(crate) fn seal(
    record: &TokenRecord,
    barrier: &Barrier,
    feature_level: u32,
) -> Result<SecretString, ApiError> {
    let sealed = barrier.seal_value(kind::BATCH_TOKEN, CONTEXT, &record.to_bytes(feature_level)?);
    Ok(SecretString::new(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(sealed))))
}

/// Decrypts the record in a batch token. `None` if this vault has not created the token.
pub(crate) fn open(token: &SecretString, barrier: &Barrier) -> Option<TokenRecord> {
    if token.len() > super::MAX_TOKEN_BYTES {
        return None;
    }
    let sealed = URL_SAFE_NO_PAD.decode(token.expose().strip_prefix(PREFIX)?).ok()?;
    let plain = barrier.open_value(kind::BATCH_TOKEN, CONTEXT, &sealed).ok()?;
    TokenRecord::from_bytes(&plain).ok()
}
