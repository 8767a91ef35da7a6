//! Messages between a node and its PKCS#11 helper process: length (u32, big-endian), then bincode.

use std::io::{self, Read, Write};
use std::path::PathBuf;

use bincode::enc::write::SizeWriter;
use keystead_keys::{HsmCipher, HsmPublicKey, HsmScheme, KeyType};
use zeroize::Zeroizing;

use crate::config::{OaepHash, Pkcs11Config, WrapMechanism};
use crate::secret::SecretBytes;

/// Maximum length of a message in bytes. The largest input for a transit key is half as long.
pub(super) const MAX_FRAME_LEN: usize = 64 * 1024;

/// The PKCS#11 token and keys to use: a [`Pkcs11Config`] without its PIN.
#[derive(Clone, Debug, bincode::Encode, bincode::Decode)]
pub(super) struct TokenConfig {
    /// Path of the PKCS#11 module.
    pub(super) lib: PathBuf,
    pub(super) slot: Option<u64>,
    pub(super) token_label: Option<String>,
    /// Serial number of the token.
    pub(super) serial: Option<String>,
    /// `CKA_LABEL` of the wrapping key.
    pub(super) key_label: String,
    /// `CKA_ID` of the wrapping key, if several keys have the label.
    pub(super) key_id: Option<Vec<u8>>,
    /// Wrapping mechanism. `None` selects the best one that the token supports.
    pub(super) mechanism: Option<WrapMechanism>,
    pub(super) oaep_hash: Option<OaepHash>,
    /// Whether to always open read-write sessions, because some modules support no others.
    pub(super) force_rw_session: bool,
    /// `CKA_LABEL` of the HMAC key for OAEP. `None` means the label of the wrapping key.
    pub(super) hmac_key_label: Option<String>,
    /// `CKA_ID` of the HMAC key.
    pub(super) hmac_key_id: Option<Vec<u8>>,
}

impl TokenConfig {
    pub(super) fn new(config: &Pkcs11Config) -> Self {
        Self {
            lib: config.lib.clone(),
            slot: config.slot,
            token_label: config.token_label.clone(),
            serial: config.serial.clone(),
            key_label: config.key_label.clone(),
            key_id: config.key_id.clone(),
            mechanism: config.mechanism,
            oaep_hash: config.oaep_hash,
            force_rw_session: config.force_rw_session,
            hmac_key_label: config.hmac_key_label.clone(),
            hmac_key_id: config.hmac_key_id.clone(),
        }
    }
}

/// A request to the PKCS#11 helper process. `Open` and `Login` must be the first two.
#[derive(bincode::Encode, bincode::Decode)]
pub(super) enum HelperRequest {
    /// Load the PKCS#11 module and find the token.
    Open(TokenConfig),
    /// Log in with this PIN.
    Login(SecretBytes),
    Encrypt {
        kek: SecretBytes,
        aad: Vec<u8>,
    },
    Decrypt {
        blob: Vec<u8>,
        aad: Vec<u8>,
    },
    Random {
        len: u32,
    },
    Facts,
    /// Create the wrapping key if there is none. With `rotate`, always create a new one.
    Generate {
        rotate: bool,
    },
    /// Work with the transit key that has this `CKA_ID`.
    Object(Vec<u8>, ObjectCall),
}

/// A call for a transit key on the token. [`keystead_keys::Hsm`] describes each.
#[derive(bincode::Encode, bincode::Decode)]
pub(super) enum ObjectCall {
    Generate(KeyType),
    Destroy,
    Encrypt(HsmCipher, SecretBytes),
    Decrypt(HsmCipher, Vec<u8>),
    Sign(HsmScheme, Vec<u8>),
}

/// A reply of the PKCS#11 helper process.
#[derive(bincode::Encode, bincode::Decode)]
pub(super) enum HelperReply {
    Opened(HsmTokenFacts),
    Done,
    Sealed {
        key_id: String,
        blob: Vec<u8>,
    },
    Kek(SecretBytes),
    Random(SecretBytes),
    /// The token has no random generator.
    NoRandom,
    Facts(HsmKeyFacts),
    Failed(Failure),
    /// The public half of a new transit key.
    PublicKey(HsmPublicKey),
    /// A ciphertext, plaintext or signature of a transit key.
    Output(SecretBytes),
    /// The transit key works, but it does not decrypt this ciphertext.
    BadCiphertext,
    /// The module shows no object of the transit key.
    NothingToDestroy,
}

/// Information about a PKCS#11 token that is available without a login.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct HsmTokenFacts {
    /// Description and version of the module.
    pub module: String,
    /// Label of the token.
    pub label: String,
    /// Serial number of the token.
    pub serial: String,
    /// Manufacturer and model.
    pub model: String,
    /// Current slot id.
    pub slot: u64,
    /// `CKF_USER_PIN_COUNT_LOW`: a wrong PIN was entered since the last login.
    pub pin_count_low: bool,
    /// `CKF_USER_PIN_FINAL_TRY`: one more wrong PIN locks the token.
    pub pin_final_try: bool,
    /// `CKF_USER_PIN_LOCKED`: no login is possible.
    pub pin_locked: bool,
    /// `CKF_USER_PIN_INITIALIZED`: the user has a PIN.
    pub pin_initialized: bool,
}

/// Information about the wrapping key on a PKCS#11 token.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct HsmKeyFacts {
    /// Label and id, as in [`SealedKek::key_id`](crate::seal::SealedKek). Empty if there is no key.
    pub key_id: String,
    /// PKCS#11 name of the mechanism.
    pub mechanism: String,
    /// `CKA_CHECK_VALUE` in hexadecimal.
    pub kcv: String,
    /// Number of wrapping keys with the same label. Older ones are kept to decrypt older KEKs.
    pub keys_with_label: u32,
    /// Whether the key was created on the token and cannot leave it.
    /// The attributes are `CKA_ALWAYS_SENSITIVE` and `CKA_NEVER_EXTRACTABLE`.
    pub never_left_token: bool,
    /// Why there is no usable key. Empty if there is one.
    pub missing: String,
}

/// Why a request to the PKCS#11 helper process failed.
/// Most variants correspond to those of `SealError`.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(super) enum Failure {
    Unavailable(String),
    NeedsOperator(String),
    WrongKey(String),
    /// The token rejected the PIN.
    PinRefused(String),
}

fn encoding() -> impl bincode::config::Config {
    bincode::config::standard().with_big_endian().with_fixed_int_encoding().with_limit::<MAX_FRAME_LEN>()
}

/// Encodes a message with its length. The buffer is zeroized on drop and never reallocated.
pub(super) fn encode_message(message: &impl bincode::Encode) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut size = SizeWriter::default();
    bincode::encode_into_writer(message, &mut size, encoding()).map_err(io::Error::other)?;
    let mut bytes = Zeroizing::new(vec![0; (4 + size.bytes_written).min(MAX_FRAME_LEN)]);
    let len = bincode::encode_into_slice(message, &mut bytes[4..], encoding()).map_err(io::Error::other)?;
    let prefix = u32::try_from(len).map_err(io::Error::other)?;
    bytes[..4].copy_from_slice(&prefix.to_be_bytes());
    Ok(bytes)
}

/// Decodes the length at the start of a message, and checks that it is permitted.
pub(super) fn body_len(prefix: [u8; 4]) -> io::Result<usize> {
    let len = usize::try_from(u32::from_be_bytes(prefix)).unwrap_or(usize::MAX);
    if len > MAX_FRAME_LEN { Err(io::Error::other("the message is too long")) } else { Ok(len) }
}

/// Decodes a message without its length. Trailing bytes are an error.
pub(super) fn decode_message<M: bincode::Decode<()>>(body: &[u8]) -> io::Result<M> {
    let (message, read) = bincode::decode_from_slice(body, encoding()).map_err(io::Error::other)?;
    if read == body.len() { Ok(message) } else { Err(io::Error::other("the message has trailing bytes")) }
}

/// Writes a reply of the helper process.
pub(super) fn write_reply(stream: &mut impl Write, reply: &HelperReply) -> io::Result<()> {
    stream.write_all(&encode_message(reply)?)
}

/// Reads a request to the helper process. Returns `None` at the end of the stream.
pub(super) fn read_request(stream: &mut impl Read) -> io::Result<Option<HelperRequest>> {
    let mut prefix = [0; 4];
    match stream.read_exact(&mut prefix) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        done => done?,
    }
    let mut body = Zeroizing::new(vec![0; body_len(prefix)?]);
    stream.read_exact(&mut body)?;
    decode_message(&body).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_decoded_and_other_lengths_are_refused() {
        let frame = encode_message(&HelperRequest::Login(SecretBytes::from(b"1234".to_vec()))).unwrap();
        let Some(HelperRequest::Login(pin)) = read_request(&mut frame.as_slice()).unwrap() else {
            panic!("a login")
        };
        assert_eq!(*pin, *b"1234");
        assert!(decode_message::<HelperRequest>(&[&frame[4..], &[0]].concat()).is_err(), "something follows");
        assert!(read_request(&mut &frame[..frame.len() - 1]).is_err(), "cut off");
        assert!(read_request(&mut [].as_slice()).unwrap().is_none());
    }

    #[test]
    fn fuzz_pkcs11_replies() {
        let replies = [
            HelperReply::Done,
            HelperReply::PublicKey(HsmPublicKey::default()),
            HelperReply::Kek(SecretBytes::from(vec![7; 32])),
            HelperReply::Sealed { key_id: "k".to_owned(), blob: vec![1; 100] },
            HelperReply::Opened(HsmTokenFacts::default()),
            HelperReply::Facts(HsmKeyFacts::default()),
            HelperReply::Failed(Failure::PinRefused("no".to_owned())),
        ];
        let samples =
            replies.iter().map(|reply| super::encode_message(reply).unwrap()[4..].to_vec()).collect();
        let bounds = keystead_fuzz::Bounds { base_bytes: 256 << 10, bytes_per_byte: 8 };
        keystead_fuzz::check!(samples, bounds, |input: &[u8]| {
            if let Ok(reply) = decode_message::<HelperReply>(input) {
                assert_eq!(super::encode_message(&reply).unwrap()[4..], *input, "a reply has one encoding");
            }
        });
    }

    #[test]
    fn too_long_message_is_refused_before_allocation() {
        assert!(read_request(&mut [0xFF; 8].as_slice()).is_err());
        assert!(
            super::encode_message(&HelperReply::Random(SecretBytes::from(vec![0; MAX_FRAME_LEN]))).is_err()
        );
    }
}
