//! Public and private keys, as `ssh-keygen` writes them.

use aws_lc_rs::{
    digest::{SHA256, digest},
    rsa::{KeyPairComponents, PublicKeyComponents},
    signature::RsaKeyPair,
};
use base64::Engine as _;
use num_bigint_dig::BigUint;
use pkcs1::der::Decode as _;
use ssh_key::{
    Algorithm, EcdsaCurve, LineEnding, Mpint,
    encoding::Encode as _,
    private::{Ed25519Keypair, KeypairData, RsaKeypair},
    public::{EcdsaPublicKey, Ed25519PublicKey, KeyData, RsaPublicKey},
};
use zeroize::Zeroizing;

use crate::{
    Error, KeyType, Secret, SecretText, StoredVersion, decode_base64,
    encoding::{BASE64, decode_pem, encode_pem},
    error::ensure,
    private_key::{PrivateKey, rejected},
    public_key::PublicKey as RawPublicKey,
};

/// The longest keys that are supported have less than half of this.
const MAX_TEXT_BYTES: usize = 8 << 10;

/// The type and the length of a key, by which a role restricts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyShape {
    /// `rsa`, `dsa`, `ecdsa` or `ed25519`. The last two include the keys of FIDO authenticators.
    pub family: &'static str,
    /// The length. As in Vault, it is 0 for Ed25519.
    pub bits: u32,
}

/// A valid public key.
#[derive(Debug, PartialEq, Eq)]
pub struct PublicKey {
    /// Its type and length.
    pub shape: KeyShape,
    pub(super) algorithm: Algorithm,
    /// The encoding of RFC 4253, section 6.6.
    pub(super) bytes: Vec<u8>,
}

impl PublicKey {
    /// Parses `TYPE BASE64 [COMMENT]`, or only its Base64.
    pub fn parse(line: &str) -> Result<Self, Error> {
        ensure!(line.len() <= MAX_TEXT_BYTES, "it has more than {MAX_TEXT_BYTES} bytes");
        ensure!(!line.contains("PRIVATE KEY-"), "it is a private key; send the file that ends in .pub");
        let bytes = decode_base64(line.split_whitespace().take(2).last().unwrap_or_default())?;
        Self::new(ssh_key::PublicKey::from_bytes(&bytes).map_err(malformed)?.key_data())
    }

    /// Returns the public key of an RSA, ECDSA or Ed25519 key.
    pub fn of(key: &StoredVersion) -> Result<Self, Error> {
        let bytes = key.public_key_bytes()?;
        Self::new(&if key.key_type.is_rsa() {
            let rsa = pkcs1::RsaPublicKey::from_der(bytes).map_err(malformed)?;
            let [e, n] =
                [rsa.public_exponent, rsa.modulus].map(|number| Mpint::from_bytes(number.as_bytes()));
            KeyData::Rsa(RsaPublicKey::new(e.map_err(malformed)?, n.map_err(malformed)?).map_err(malformed)?)
        } else if key.key_type == KeyType::Ed25519 {
            KeyData::Ed25519(Ed25519PublicKey::try_from(bytes).map_err(malformed)?)
        } else {
            KeyData::Ecdsa(EcdsaPublicKey::from_sec1_bytes(bytes).map_err(malformed)?)
        })
    }

    /// Returns the line for a file such as `authorized_keys`, with its line break.
    pub fn to_line(&self) -> String {
        format!("{} {}\n", self.algorithm.as_str(), BASE64.encode(&self.bytes))
    }

    /// Returns the fingerprint in hexadecimal.
    pub fn sha256_hex(&self) -> String {
        hex::encode(digest(&SHA256, &self.bytes))
    }

    fn new(key: &KeyData) -> Result<Self, Error> {
        let (family, bits) = match key {
            KeyData::Rsa(key) => ("rsa", bit_length(key.n())),
            KeyData::Dsa(key) => ("dsa", bit_length(key.p())),
            KeyData::Ecdsa(key) => ("ecdsa", check_point(key.curve(), key.as_sec1_bytes())?.1),
            KeyData::SkEcdsaSha2NistP256(key) => {
                ("ecdsa", check_point(EcdsaCurve::NistP256, key.ec_point().as_bytes())?.1)
            }
            KeyData::Ed25519(_) | KeyData::SkEd25519(_) => ("ed25519", 0),
            KeyData::Certificate(_) => {
                return Err(Error::invalid("it is a certificate; send the key itself"));
            }
            _ => return Err(unsupported()),
        };
        let bytes = key.encode_vec().map_err(malformed)?;
        Ok(Self { shape: KeyShape { family, bits }, algorithm: key.algorithm(), bytes })
    }
}

/// Returns the key that the fields `key_type` and `key_bits` ask for. 0 is the default length.
pub fn key_type(name: &str, bits: u32) -> Result<(KeyType, KeyShape), Error> {
    let refused = |why: String| Err(Error::Invalid(why));
    let (key_type, family, bits) = match (name, bits) {
        ("rsa" | "ssh-rsa", 2_048) => (KeyType::Rsa2048, "rsa", 2_048),
        ("rsa" | "ssh-rsa", 3_072) => (KeyType::Rsa3072, "rsa", 3_072),
        ("rsa" | "ssh-rsa", 0 | 4_096) => (KeyType::Rsa4096, "rsa", 4_096),
        ("ec", 0 | 256) | ("ecdsa-sha2-nistp256", _) => (KeyType::EcdsaP256, "ecdsa", 256),
        ("ec", 384) | ("ecdsa-sha2-nistp384", _) => (KeyType::EcdsaP384, "ecdsa", 384),
        ("ec", 521) | ("ecdsa-sha2-nistp521", _) => (KeyType::EcdsaP521, "ecdsa", 521),
        ("ed25519" | "ssh-ed25519", _) => (KeyType::Ed25519, "ed25519", 0),
        ("rsa" | "ssh-rsa", ..2_048) => {
            return refused(format!("refusing to generate weak {name} key: {bits} bits < 2048 bits"));
        }
        ("rsa" | "ssh-rsa", _) => return refused("an RSA key must have 2048, 3072 or 4096 bits".to_owned()),
        ("ec", _) => return refused(format!("unknown ECDSA key pair algorithm and bits: ec / {bits}")),
        _ => return refused(format!("unknown ssh key pair algorithm: {name:.64}")),
    };
    Ok((key_type, KeyShape { family, bits }))
}

/// Returns a new private key as a PEM block that OpenSSH reads, and its public key.
pub fn generate_for_client(key_type: KeyType) -> Result<(SecretText, PublicKey), Error> {
    let key = PrivateKey::generate(key_type)?;
    let stored = StoredVersion::from_private_key(key_type, &key, 0)?;
    let pem = if key_type == KeyType::Ed25519 {
        Ed25519Keypair::try_from(key.to_raw()?.as_slice())
            .and_then(|pair| ssh_key::PrivateKey::from(pair).to_openssh(LineEnding::LF))
            .map_err(Error::failed_to("encode the private key"))?
    } else {
        let (label, der) = stored.private_key_traditional()?;
        encode_pem(label, &der)
    };
    Ok((pem, PublicKey::of(&stored)?))
}

/// Parses a PEM block in the format of OpenSSH, PKCS #8, PKCS #1 or SEC 1.
pub fn import_private_key(pem: &str, now_ms: u64) -> Result<StoredVersion, Error> {
    const ENCRYPTED: &str = "it has a passphrase; remove that from a copy with ssh-keygen -p";
    ensure!(pem.len() <= MAX_TEXT_BYTES, "it has more than {MAX_TEXT_BYTES} bytes");
    ensure!(!pem.contains("ENCRYPTED"), "{ENCRYPTED}");
    let block = decode_pem(pem).into_iter().flatten().find(|(label, _)| label.ends_with("PRIVATE KEY"));
    let (label, bytes) = block.ok_or_else(|| Error::invalid("ssh: no key found"))?;
    if label != "OPENSSH PRIVATE KEY" {
        return StoredVersion::import_private_key(&bytes, now_ms);
    }
    let (key_type, key) = match ssh_key::PrivateKey::from_bytes(&bytes).map_err(malformed)?.key_data() {
        KeypairData::Ed25519(pair) => {
            (KeyType::Ed25519, PrivateKey::from_seed(KeyType::Ed25519, pair.private.as_ref())?)
        }
        KeypairData::Ecdsa(pair) => {
            let (public, _) = check_point(pair.curve(), pair.public_key_bytes())?;
            (public.key_type, PrivateKey::from_scalar(public, pair.private_key_bytes())?)
        }
        KeypairData::Rsa(pair) => {
            let (key_type, _) = key_type("rsa", bit_length(pair.public().n()))?;
            (key_type, PrivateKey::from_rsa(key_type, rsa_key_pair(pair)?)?)
        }
        KeypairData::Encrypted(_) => return Err(Error::invalid(ENCRYPTED)),
        _ => return Err(unsupported()),
    };
    StoredVersion::from_private_key(key_type, &key, now_ms)
}

/// Adds the CRT exponents (RFC 8017, section 3.2), which OpenSSH omits. AWS-LC checks all numbers.
fn rsa_key_pair(pair: &RsaKeypair) -> Result<RsaKeyPair, Error> {
    let (public, private) = (pair.public(), pair.private());
    let value = |number: &Mpint| Zeroizing::new(BigUint::from_bytes_be(number.as_bytes()));
    ensure!(
        bit_length(private.p()) > 1 && bit_length(private.q()) > 1,
        "the RSA key does not have two primes"
    );
    let [d_p, d_q] = [private.p(), private.q()].map(|prime| {
        let order = Zeroizing::new(&*value(prime) - BigUint::from(1_u8));
        Secret::new(Zeroizing::new(&*value(private.d()) % &*order).to_bytes_be())
    });
    RsaKeyPair::from_components(&KeyPairComponents {
        public_key: PublicKeyComponents { n: public.n().as_bytes(), e: public.e().as_bytes() },
        d: private.d().as_bytes(),
        p: private.p().as_bytes(),
        q: private.q().as_bytes(),
        dP: d_p.as_slice(),
        dQ: d_q.as_slice(),
        qInv: private.iqmp().as_bytes(),
    })
    .map_err(rejected)
}

/// Checks that a point is on its curve. Returns the key and its length in bits.
fn check_point(curve: EcdsaCurve, point: &[u8]) -> Result<(RawPublicKey<'_>, u32), Error> {
    let (key_type, shape) = key_type(Algorithm::Ecdsa { curve }.as_str(), 0)?;
    Ok((RawPublicKey::new(key_type, point)?, shape.bits))
}

fn bit_length(number: &Mpint) -> u32 {
    let bytes = number.as_bytes();
    bytes.first().map_or(0, |first| bytes.len() as u32 * 8 - first.leading_zeros())
}

/// The cause is left out, because it can quote the input.
fn malformed<E>(_: E) -> Error {
    Error::invalid("the key is malformed")
}

fn unsupported() -> Error {
    Error::invalid("the type of the key is not supported; use Ed25519, ECDSA or RSA")
}
