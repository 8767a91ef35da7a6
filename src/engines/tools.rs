//! Random bytes and hashes, for `sys/tools` and for the transit engine.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use sha2::Digest;
use zeroize::Zeroizing;

use crate::{
    logical::{ApiError, HandlerResult, ResponseBody, json},
    secret::{SecretString, fill_random},
};

/// The fields of [`random`].
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RandomFields {
    /// Number of bytes, unless the path has it. The default is 32.
    bytes: Option<u64>,
    /// Encoding of the result: base64 (the default) or hex.
    format: String,
    /// Source of the bytes: platform, seal or all. Each is the generator of the operating system.
    source: String,
}

/// The fields of [`hash`].
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HashFields {
    /// The data, in base64.
    input: SecretString,
    /// Hash algorithm, unless the path has it: sha2 or sha3 with 224, 256, 384 or 512 bits.
    /// The default is sha2-256.
    algorithm: String,
    /// Encoding of the result: hex (the default) or base64.
    format: String,
}

/// Maximum number of random bytes per request, as in Vault.
const MAX_RANDOM_BYTES: u64 = 128 * 1024;
/// Number of random bytes if the request names none.
const DEFAULT_RANDOM_BYTES: u64 = 32;

/// Returns random bytes. `below` is the rest of the path: nothing, a count, a source, or a source
/// and a count.
///
/// # Errors
/// [`ApiError::Invalid`] for an invalid count, source or format.
pub fn random(below: &str, fields: RandomFields) -> HandlerResult {
    let not_a_count = || ApiError::invalid("error parsing url-set byte count: not a number");
    let (source, count) = match below.split_once('/') {
        Some((source, count)) => (Some(source.to_owned()), Some(count.parse().map_err(|_| not_a_count())?)),
        None if below.is_empty() => (None, None),
        None => match below.parse::<u64>() {
            Ok(count) => (None, Some(count)),
            Err(_) if SOURCES.contains(&below) => (Some(below.to_owned()), None),
            Err(_) => return Err(not_a_count()),
        },
    };
    let count = count.or(fields.bytes).unwrap_or(DEFAULT_RANDOM_BYTES);
    let source = source.unwrap_or(fields.source);
    if !source.is_empty() && !SOURCES.contains(&source.as_str()) {
        return Err(ApiError::invalid("unsupported entropy source; use platform, seal or all"));
    }
    if count == 0 {
        return Err(ApiError::invalid("\"bytes\" cannot be less than 1"));
    }
    if count > MAX_RANDOM_BYTES {
        return Err(ApiError::invalid(format!("\"bytes\" should be less than {MAX_RANDOM_BYTES}")));
    }
    let mut bytes = Zeroizing::new(vec![0; usize::try_from(count).unwrap_or(0)]);
    fill_random(&mut bytes);
    let text = match fields.format.as_str() {
        "" | "base64" => STANDARD.encode(&*bytes),
        "hex" => hex::encode(&*bytes),
        _ => return Err(ApiError::invalid("unsupported encoding format; must be \"hex\" or \"base64\"")),
    };
    Ok(one("random_bytes", text))
}

/// All sources are the random number generator of the operating system. Seals are not asked for
/// random bytes.
const SOURCES: [&str; 3] = ["platform", "seal", "all"];

/// Returns the hash of the input. `below` is the rest of the path: nothing, or the algorithm.
///
/// # Errors
/// [`ApiError::Invalid`] for an unknown algorithm or an input that is not base64.
pub fn hash(below: &str, fields: HashFields) -> HandlerResult {
    let algorithm = if below.is_empty() { fields.algorithm.as_str() } else { below };
    let input = STANDARD
        .decode(fields.input.expose())
        .map(Zeroizing::new)
        .map_err(|_| ApiError::invalid("unable to decode input as base64"))?;
    let digest = match algorithm {
        "" | "sha2-256" => sha2::Sha256::digest(&*input).to_vec(),
        "sha2-224" => sha2::Sha224::digest(&*input).to_vec(),
        "sha2-384" => sha2::Sha384::digest(&*input).to_vec(),
        "sha2-512" => sha2::Sha512::digest(&*input).to_vec(),
        "sha3-224" => sha3::Sha3_224::digest(&*input).to_vec(),
        "sha3-256" => sha3::Sha3_256::digest(&*input).to_vec(),
        "sha3-384" => sha3::Sha3_384::digest(&*input).to_vec(),
        "sha3-512" => sha3::Sha3_512::digest(&*input).to_vec(),
        "md5" | "sha1" | "none" => {
            return Err(ApiError::invalid(format!("unsupported algorithm {algorithm}")));
        }
        _ => {
            return Err(ApiError::invalid("unsupported algorithm; use sha2-256 or another of sha2 and sha3"));
        }
    };
    let text = match fields.format.as_str() {
        "" | "hex" => hex::encode(digest),
        "base64" => STANDARD.encode(digest),
        _ => return Err(ApiError::invalid("unsupported encoding format; must be \"hex\" or \"base64\"")),
    };
    Ok(one("sum", text))
}

fn one(name: &str, text: String) -> ResponseBody {
    ResponseBody::data(json::object([(name, Value::from(text))]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::{fields::parse, text_to_map};

    fn field(answer: HandlerResult, name: &str) -> String {
        match answer {
            Ok(ResponseBody::Logical(logical)) => logical.data.unwrap()[name].as_str().unwrap().to_owned(),
            other => panic!("{other:?}"),
        }
    }

    fn draw(below: &str, body: &str) -> HandlerResult {
        random(below, parse(&text_to_map(body).unwrap())?)
    }

    #[test]
    fn random_returns_the_requested_number_of_bytes() {
        for (below, body, length) in [
            ("", r#"{"format":"hex"}"#, 64),
            ("16", r#"{"format":"hex"}"#, 32),
            ("", r#"{"format":"hex","bytes":"5"}"#, 10),
            ("platform/3", r#"{"format":"hex"}"#, 6),
            ("all", r#"{"format":"hex","bytes":7}"#, 14),
            ("131072", r#"{"format":"hex"}"#, 262_144),
            ("3", "{}", 4),
        ] {
            assert_eq!(field(draw(below, body), "random_bytes").len(), length, "{below} {body}");
        }
        assert_ne!(field(draw("", "{}"), "random_bytes"), field(draw("", "{}"), "random_bytes"));
        for (below, body) in [
            ("0", "{}"),
            ("131073", "{}"),
            ("-1", "{}"),
            ("moon", "{}"),
            ("platform/x", "{}"),
            ("", r#"{"source":"moon"}"#),
            ("", r#"{"format":"octal"}"#),
            ("", r#"{"bytes":-5}"#),
            ("", r#"{"bytes":1.5}"#),
        ] {
            assert!(matches!(draw(below, body), Err(ApiError::Invalid(_))), "{below} {body}");
        }
    }

    #[test]
    fn hashes_match_test_vectors_of_the_standards() {
        // The empty message and "abc", FIPS 180-4 and FIPS 202.
        for (algorithm, input, sum) in [
            ("sha2-256", "", "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"),
            ("sha2-224", "YWJj", "23097d223405d8228642a477bda255b32aadbce4bda0b3f7e36c9da7"),
            ("sha3-224", "YWJj", "e642824c3f8cf24ad09234ee7d3c766fc9a3a5168d0c94ad73b46fdf"),
            ("sha3-256", "YWJj", "3a985da74fe225b2045c172d6bd390bd855f086e3e9d525b46bfe24511431532"),
        ] {
            let body = text_to_map(&format!(r#"{{"input":"{input}"}}"#)).unwrap();
            assert_eq!(field(hash(algorithm, parse(&body).unwrap()), "sum"), sum, "{algorithm}");
        }
        let body = text_to_map(r#"{"input":"YWJj","algorithm":"md5"}"#).unwrap();
        assert!(hash("", parse(&body).unwrap()).is_err());
        let body = text_to_map(r#"{"input":"%%%"}"#).unwrap();
        assert_eq!(
            hash("", parse(&body).unwrap()),
            Err(ApiError::invalid("unable to decode input as base64"))
        );
    }
}
