//! Converts one version to and from its entry in a backup.

use aws_lc_rs::{
    rsa::{KeyPairComponents, PublicKeyComponents},
    signature::RsaKeyPair,
};
use num_bigint_dig::{BigUint, ModInverse};
use pkcs1::{
    UintRef,
    der::{Decode, Encode},
};
use zeroize::Zeroizing;

use super::json::{Bytes, Entry, Number, Policy, RsaKey, RsaPublicKey, Time, VersionExtras};
use crate::{
    Error, Key, KeyType, Secret, StoredVersion, Version,
    certificate::check_chain,
    decode_base64,
    encoding::left_pad,
    error::ensure,
    export::public_key_text,
    format_id,
    key_type::Family,
    parse_id,
    private_key::{PrivateKey, rejected},
    public_key::{PublicKey, UNCOMPRESSED},
    version::{Convergence, KeyBytes},
};

pub(super) fn encode(key: &Key, stored: &StoredVersion) -> Result<Entry, Error> {
    ensure!(stored.hsm_object().is_none(), "a key in an HSM cannot be backed up");
    let chain = &stored.certificate_chain;
    let mut entry = Entry {
        hmac_key: stored.hmac_key().ok().map(Bytes::copy_of),
        time: Time(stored.created_ms),
        creation_time: u32::try_from(stored.created_ms / 1_000).unwrap_or(u32::MAX),
        convergent_version: match stored.convergence {
            _ if !key.convergent => 0,
            Convergence::ClientNonce => 1,
            Convergence::ContextKey => 2,
            Convergence::Plaintext | Convergence::PlaintextAndAssociatedData => 3,
        },
        certificate_chain: (!chain.is_empty()).then(|| chain.iter().map(|der| Bytes::copy_of(der)).collect()),
        keystead: Some(VersionExtras {
            id: format_id(&stored.id),
            nonce_covers_associated_data: stored.convergence == Convergence::PlaintextAndAssociatedData,
            from_kes: stored.from_kes,
            kes_key: stored.from_kes.then(|| stored.expose().map(Bytes::copy_of)).transpose()?,
        }),
        ..Default::default()
    };
    if stored.key_type.is_asymmetric() {
        encode_key_pair(&Version::parse(stored.clone())?, &mut entry)?;
    } else {
        entry.key = Some(Bytes(stored.vault_key()?));
    }
    Ok(entry)
}

fn encode_key_pair(version: &Version, entry: &mut Entry) -> Result<(), Error> {
    let public = version.stored().public_key()?;
    let private = version.private_key().ok().map(PrivateKey::to_raw).transpose()?;
    match public.key_type.family() {
        Family::Rsa => {
            let failed = Error::failed_to("decode the RSA key");
            let number = |number: UintRef<'_>| Number::copy_of(number.as_bytes());
            let key = pkcs1::RsaPublicKey::from_der(public.bytes).map_err(&failed)?;
            let (n, e) = (number(key.modulus), number(key.public_exponent));
            entry.rsa_public_key = Some(RsaPublicKey { n: n.clone(), e: e.clone() });
            if let Some(der) = private {
                let key = pkcs1::RsaPrivateKey::from_der(&der).map_err(&failed)?;
                let primes = vec![number(key.prime1), number(key.prime2)];
                entry.rsa_key = Some(RsaKey { n, e, d: number(key.private_exponent), primes });
            }
            return Ok(());
        }
        Family::Ecdsa => {
            let (x, y) = public.bytes[1..].split_at(public.key_type.size_bytes());
            (entry.ec_x, entry.ec_y) = (Some(Number::copy_of(x)), Some(Number::copy_of(y)));
            entry.ec_d = private.map(Number);
        }
        _ => entry.key = private.map(Bytes),
    }
    entry.public_key = public_key_text(public)?;
    Ok(())
}

/// Returns the version of an entry, after checking that all its parts fit together.
pub(super) fn decode(policy: &Policy, key_type: KeyType, entry: &Entry) -> Result<StoredVersion, Error> {
    // Old releases of Vault have only the time in seconds.
    let created_ms = if entry.time.0 > 0 { entry.time.0 } else { u64::from(entry.creation_time) * 1_000 };
    let extras = entry.keystead.as_ref();
    let mut version = match key_type.family() {
        Family::Aead | Family::Hmac => {
            let kes_key =
                extras.filter(|extras| extras.from_kes).and_then(|extras| non_empty(&extras.kes_key));
            StoredVersion::import(key_type, kes_key.or(non_empty(&entry.key)).unwrap_or_default(), created_ms)
        }
        Family::Ecdsa => decode_ecdsa(key_type, entry, created_ms),
        Family::Rsa => decode_rsa(key_type, entry, created_ms),
        Family::Ed25519 | Family::MlDsa => decode_seed(key_type, entry, created_ms),
    }?;
    version.hmac_key =
        non_empty(&entry.hmac_key).filter(|_| key_type != KeyType::Hmac).map(KeyBytes::copy_of);
    version.certificate_chain = entry.certificate_chain.iter().flatten().map(|der| der.0.to_vec()).collect();
    check_chain(&version)?;
    if policy.convergent_encryption {
        let number =
            if entry.convergent_version != 0 { entry.convergent_version } else { policy.convergent_version };
        version.convergence = match number {
            0 | 1 => Convergence::ClientNonce,
            2 => Convergence::ContextKey,
            3 if extras.is_some_and(|extras| extras.nonce_covers_associated_data) => {
                Convergence::PlaintextAndAssociatedData
            }
            3 => Convergence::Plaintext,
            _ => return Err(Error::Invalid(format!("unhandled convergent version {number}"))),
        };
    }
    if let Some(extras) = extras {
        version.id = parse_id(&extras.id).ok_or_else(|| Error::invalid("its id is no UUID"))?;
        version.from_kes = extras.from_kes;
        ensure!(
            !extras.from_kes || matches!(key_type, KeyType::Aes256Gcm96 | KeyType::ChaCha20Poly1305),
            "KES has no keys of type {key_type}"
        );
    }
    Ok(version)
}

fn non_empty(bytes: &Option<Bytes>) -> Option<&[u8]> {
    bytes.as_ref().map(|bytes| bytes.0.as_slice()).filter(|bytes| !bytes.is_empty())
}

/// Returns a version with `public`, and with its private key if there is one.
fn version_from_key_pair(
    public: PublicKey<'_>,
    private: Option<PrivateKey>,
    created_ms: u64,
) -> Result<StoredVersion, Error> {
    let Some(private) = private else { return Ok(StoredVersion::from_public_key(public, created_ms)) };
    ensure!(private.public_key() == public.bytes, "the public key does not match the private key");
    StoredVersion::from_private_key(public.key_type, &private, created_ms)
}

fn decode_seed(key_type: KeyType, entry: &Entry, created_ms: u64) -> Result<StoredVersion, Error> {
    let public = decode_base64(&entry.public_key)?;
    let private = non_empty(&entry.key).map(|key| match key_type {
        KeyType::Ed25519 => match key.strip_suffix(public.as_slice()) {
            Some(seed) => PrivateKey::from_seed(key_type, seed),
            None => Err(Error::invalid("the public key does not match the private key")),
        },
        _ => PrivateKey::from_seed(key_type, key),
    });
    version_from_key_pair(PublicKey::new(key_type, &public)?, private.transpose()?, created_ms)
}

fn decode_ecdsa(key_type: KeyType, entry: &Entry, created_ms: u64) -> Result<StoredVersion, Error> {
    let padded = |number: &Option<Number>| {
        let padded = number.as_ref().and_then(|number| left_pad(&number.0, key_type.size_bytes()));
        padded.ok_or_else(|| Error::invalid("a number of the key is missing or too large"))
    };
    let point = [&[UNCOMPRESSED], padded(&entry.ec_x)?.as_slice(), padded(&entry.ec_y)?.as_slice()].concat();
    let public = PublicKey::new(key_type, &point)?;
    ensure!(
        entry.public_key.is_empty() || entry.public_key.trim() == public.to_pem()?.trim(),
        "the public key does not match its coordinates"
    );
    let private = entry.ec_d.is_some().then(|| PrivateKey::from_scalar(public, &padded(&entry.ec_d)?));
    version_from_key_pair(public, private.transpose()?, created_ms)
}

fn decode_rsa(key_type: KeyType, entry: &Entry, created_ms: u64) -> Result<StoredVersion, Error> {
    let (n, e) = match (&entry.rsa_public_key, &entry.rsa_key) {
        (Some(RsaPublicKey { n, e }), _) | (None, Some(RsaKey { n, e, .. })) => (n, e),
        (None, None) => return Err(Error::invalid("the RSA key is missing")),
    };
    let der = UintRef::new(&n.0)
        .and_then(|modulus| pkcs1::RsaPublicKey { modulus, public_exponent: UintRef::new(&e.0)? }.to_der())
        .map_err(Error::failed_to("encode the RSA key"))?;
    let public = PublicKey::new(key_type, &der)?;
    let private = entry.rsa_key.as_ref().map(|key| PrivateKey::from_rsa(key_type, rsa_key_pair(key)?));
    version_from_key_pair(public, private.transpose()?, created_ms)
}

/// Adds the CRT values (RFC 8017, section 3.2), which a backup can lack. AWS-LC checks all of them.
fn rsa_key_pair(key: &RsaKey) -> Result<RsaKeyPair, Error> {
    let invalid = || Error::invalid("the RSA key does not have two different primes");
    let [p, q] = key.primes.as_slice() else { return Err(invalid()) };
    let (d, p_value, q_value, one) = (key.d.value(), p.value(), q.value(), BigUint::from(1_u8));
    if *p_value <= one || *q_value <= one {
        return Err(invalid());
    }
    let bytes = |number: BigUint| Secret::new(Zeroizing::new(number).to_bytes_be());
    let inverse =
        (&*q_value).mod_inverse(&*p_value).and_then(|inverse| inverse.to_biguint()).ok_or_else(invalid)?;
    let (d_p, d_q, q_inverse) =
        (bytes(&*d % (&*p_value - &one)), bytes(&*d % (&*q_value - &one)), bytes(inverse));
    RsaKeyPair::from_components(&KeyPairComponents {
        public_key: PublicKeyComponents { n: &key.n.0, e: &key.e.0 },
        d: &key.d.0,
        p: &p.0,
        q: &q.0,
        dP: &d_p,
        dQ: &d_q,
        qInv: &q_inverse,
    })
    .map_err(rejected)
}
