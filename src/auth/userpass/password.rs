//! Password hashes: Argon2id (RFC 9106) in the PHC string format.
//!
//! A user from Vault can have a bcrypt hash until the first login.

use argon2::{
    Algorithm, Argon2, Params, PasswordHash, PasswordHasher, PasswordVerifier, Version,
    password_hash::SaltString,
};

use crate::{
    logical::ApiError,
    secret::{SecretString, random_array},
};

/// Memory for a hash: 19 MiB.
///
/// With two passes and one lane, it is the minimum of OWASP's Password Storage Cheat Sheet.
const MEMORY_KIB: u32 = 19_456;
const PASSES: u32 = 2;
const LANES: u32 = 1;
/// Longest password.
const MAX_PASSWORD_BYTES: usize = 1_024;
/// The costs of bcrypt hashes that are accepted, as in Vault. Cost 12 takes about 0.25 seconds.
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 5..=12;

fn argon2() -> Argon2<'static> {
    let params = Params::new(MEMORY_KIB, PASSES, LANES, None).expect("the parameters are valid");
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

/// Hashes a new password with a random salt.
///
/// # Errors
/// [`ApiError::Invalid`] for a password that is too long.
pub fn hash(password: &str) -> Result<SecretString, ApiError> {
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(ApiError::invalid("the password is too long: 1024 bytes are allowed"));
    }
    let salt: [u8; 16] = random_array();
    let salt =
        SaltString::encode_b64(&salt).map_err(|error| ApiError::internal("encoding a salt", &error))?;
    let hash = argon2().hash_password(password.as_bytes(), &salt);
    hash.map(|hash| SecretString::new(hash.to_string()))
        .map_err(|error| ApiError::internal("hashing a password", &error))
}

/// Whether a text is an Argon2id hash with the parameters of this server.
///
/// With other parameters, the duration of a login would reveal that the user exists.
pub fn is_hash(text: &str) -> bool {
    let Ok(hash) = PasswordHash::new(text) else { return false };
    let Ok(params) = Params::try_from(&hash) else { return false };
    hash.algorithm == argon2::ARGON2ID_IDENT
        && hash.hash.is_some()
        && (params.m_cost(), params.t_cost(), params.p_cost()) == (MEMORY_KIB, PASSES, LANES)
}

/// Whether `password` has this hash. Without a hash, takes as long and returns false.
///
/// # Errors
/// [`ApiError::Internal`] if the hash cannot be read.
pub fn matches(password: &str, hash: Option<&str>) -> Result<bool, ApiError> {
    let password = if password.len() > MAX_PASSWORD_BYTES { "" } else { password };
    let Some(hash) = hash else {
        let mut out = [0; 32];
        // Only the duration matters, not the result.
        let _ = argon2().hash_password_into(password.as_bytes(), b"nobody has this.", &mut out);
        std::hint::black_box(&out);
        return Ok(false);
    };
    let parsed =
        PasswordHash::new(hash).map_err(|error| ApiError::internal("reading a password's hash", &error))?;
    Ok(argon2().verify_password(password.as_bytes(), &parsed).is_ok() && !password.is_empty())
}

/// Returns the cost of a bcrypt hash. `None` for other texts, and for a cost outside of 5 to 12.
pub fn bcrypt_cost(text: &str) -> Option<u32> {
    let cost = text.parse::<bcrypt::HashParts>().ok()?.get_cost();
    // `2x` marks hashes of a faulty implementation.
    (BCRYPT_COSTS.contains(&cost) && !text.starts_with("$2x")).then_some(cost)
}

/// The result of the check of a password.
#[derive(Clone)]
pub struct Checked {
    /// Whether the password is right.
    pub matches: bool,
    /// For a bcrypt hash: the Argon2id hash of the password, which replaces it.
    pub new_hash: Option<SecretString>,
}

/// Checks a password against the hash of a user, if there is one.
///
/// The work is always that of one Argon2id hash, and of one bcrypt hash with `highest_cost`.
///
/// # Errors
/// [`ApiError::Internal`] if the hash cannot be read.
pub fn check(password: &str, stored: Option<&str>, highest_cost: Option<u32>) -> Result<Checked, ApiError> {
    let password = if password.len() > MAX_PASSWORD_BYTES { "" } else { password };
    let spend = |cost| drop(std::hint::black_box(bcrypt::hash_with_salt(password, cost, [0; 16])));
    let Some((stored, cost)) = stored.zip(stored.and_then(bcrypt_cost)) else {
        highest_cost.into_iter().for_each(spend);
        return Ok(Checked { matches: matches(password, stored)?, new_hash: None });
    };
    let is_right = bcrypt::verify(password, stored)
        .map_err(|_| ApiError::internal("reading a password's hash", &"it is no bcrypt hash"))?;
    // Each cost takes twice as long as the one before, so these add up to the highest.
    (cost..highest_cost.unwrap_or(cost)).for_each(spend);
    Ok(Checked { matches: is_right && !password.is_empty(), new_hash: Some(hash(password)?) })
}
