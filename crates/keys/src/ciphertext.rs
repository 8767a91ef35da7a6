//! The formats of ciphertexts, signatures and HMACs.
//!
//! Vault's format is `vault:vN:` and base64. An envelope names its key, so it needs no prefix:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | `KSE` and the number of the format, 1 |
//! | 16 | id of the key |
//! | 4 | number of the version, big-endian |
//! | 16 | random salt |
//! | 12 | random nonce |
//! | rest | encrypted plaintext, and a tag of 16 bytes |
//!
//! The cipher key is HKDF-SHA256 of the key and the salt, so GCM's limit of 2^32 messages for one
//! key does not apply. The tag covers the header, followed by the associated data of the client.
//!
//! A key in an HSM is itself the cipher key. The HSM can choose the nonce, so the associated data has
//! the header without the nonce.

use std::{mem, str::FromStr};

use base64::{Engine, engine::GeneralPurpose};

use crate::{Error, decode_base64, encoding::fill_random, kes, symmetric::TAG_BYTES};

pub(crate) const NO_PREFIX: &str = "invalid ciphertext: no prefix";
const PREFIX: &str = "vault:v";
const ENVELOPE_FORMAT: [u8; 4] = *b"KSE\x01";

/// The format of a new ciphertext.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CiphertextFormat {
    /// `vault:vN:` and base64.
    #[default]
    Vault,
    /// Base64 of an envelope, which contains the id of the key and the number of the version.
    Envelope,
}

impl FromStr for CiphertextFormat {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "" | "vault" => Ok(Self::Vault),
            "envelope" => Ok(Self::Envelope),
            _ => Err(Error::Invalid(format!("unknown ciphertext format {name:?}; use vault or envelope"))),
        }
    }
}

/// A decoded ciphertext. Nothing in it is authenticated yet.
pub struct Ciphertext {
    pub(crate) layout: Layout,
    /// Everything after the prefix. An envelope includes its header.
    pub(crate) bytes: Vec<u8>,
}

pub(crate) enum Layout {
    Vault {
        version: u32,
    },
    Envelope(EnvelopeHeader),
    /// Bytes without a known header, which can come from KES.
    Unversioned,
}

impl Ciphertext {
    /// Parses `vault:vN:...`, or the base64 of an envelope or of a ciphertext from MinIO KES.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let decode = |text| decode_base64(text).map(|mut bytes| mem::take(&mut *bytes));
        if let Some(rest) = text.strip_prefix(PREFIX) {
            let Versioned { version, body } =
                Versioned::split("ciphertext", rest).map_err(Error::InvalidCiphertext)?;
            let bytes =
                decode(body).map_err(|_| Error::ciphertext("invalid ciphertext: could not decode base64"))?;
            // The first releases of Vault counted from 0.
            return Ok(Self { layout: Layout::Vault { version: version.max(1) }, bytes });
        }
        let bytes = decode(text).ok().filter(|bytes| bytes.len() >= kes::OVERHEAD_BYTES);
        let bytes = bytes.ok_or_else(|| Error::ciphertext(NO_PREFIX))?;
        Ok(Self {
            layout: EnvelopeHeader::parse(&bytes).map_or(Layout::Unversioned, Layout::Envelope),
            bytes,
        })
    }

    /// The version that the ciphertext names. It is 1 for a ciphertext from KES.
    pub fn version(&self) -> u32 {
        match &self.layout {
            Layout::Vault { version } => *version,
            Layout::Envelope(header) => header.version,
            Layout::Unversioned => 1,
        }
    }

    /// The id of the key that made an envelope.
    pub fn key_id(&self) -> Option<[u8; 16]> {
        match &self.layout {
            Layout::Envelope(header) => Some(header.key_id),
            _ => None,
        }
    }

    /// The format in which a client expects this ciphertext after a rewrap.
    pub fn format(&self) -> CiphertextFormat {
        match self.layout {
            Layout::Vault { .. } => CiphertextFormat::Vault,
            _ => CiphertextFormat::Envelope,
        }
    }

    pub(crate) fn is_unversioned(&self) -> bool {
        matches!(self.layout, Layout::Unversioned)
    }
}

/// The part of an envelope that is not encrypted.
pub(crate) struct EnvelopeHeader {
    pub(crate) key_id: [u8; 16],
    pub(crate) version: u32,
    pub(crate) salt: [u8; 16],
    pub(crate) nonce: [u8; 12],
}

impl EnvelopeHeader {
    pub(crate) const BYTES: usize = 52;
    pub(crate) const BYTES_BEFORE_NONCE: usize = 40;

    pub(crate) fn random(key_id: [u8; 16], version: u32) -> Self {
        let mut header = Self { key_id, version, salt: [0; 16], nonce: [0; 12] };
        fill_random(&mut header.salt);
        fill_random(&mut header.nonce);
        header
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [&ENVELOPE_FORMAT[..], &self.key_id, &self.version.to_be_bytes(), &self.salt, &self.nonce].concat()
    }

    fn parse(envelope: &[u8]) -> Option<Self> {
        let (key_id, rest) = envelope.strip_prefix(&ENVELOPE_FORMAT)?.split_first_chunk()?;
        let (version, rest) = rest.split_first_chunk()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let (nonce, rest) = rest.split_first_chunk()?;
        let header =
            Self { key_id: *key_id, version: u32::from_be_bytes(*version), salt: *salt, nonce: *nonce };
        (rest.len() >= TAG_BYTES).then_some(header)
    }
}

/// A signature or an HMAC in the form `vault:vN:...`.
pub struct Versioned<'a> {
    version: u32,
    /// The text after the prefix.
    pub(crate) body: &'a str,
}

impl<'a> Versioned<'a> {
    /// Parses the prefix of a signature.
    pub fn signature(text: &'a str) -> Result<Self, Error> {
        let rest = text.strip_prefix(PREFIX).ok_or_else(|| Error::invalid("invalid signature: no prefix"))?;
        Self::split("signature", rest).map_err(Error::Invalid)
    }

    /// Parses the prefix of an HMAC.
    pub fn hmac(text: &'a str) -> Result<Self, Error> {
        let rest =
            text.strip_prefix(PREFIX).ok_or_else(|| Error::invalid("invalid HMAC to verify: no prefix"))?;
        Self::split("HMAC", rest).map_err(Error::Invalid)
    }

    /// The version that the prefix names.
    pub fn version(&self) -> u32 {
        self.version
    }

    fn split(subject: &str, text: &'a str) -> Result<Self, String> {
        let (digits, body) =
            text.split_once(':').ok_or_else(|| format!("invalid {subject}: wrong number of fields"))?;
        let number: u64 =
            digits.parse().map_err(|_| format!("invalid {subject}: version number could not be decoded"))?;
        Ok(Self { version: u32::try_from(number).unwrap_or(u32::MAX), body })
    }
}

/// Returns `vault:vN:` and the encoded bytes.
pub(crate) fn with_prefix(number: u32, encoding: &GeneralPurpose, bytes: &[u8]) -> String {
    [PREFIX, &number.to_string(), ":", &encoding.encode(bytes)].concat()
}
