//! Deterministic encryption of paths, so that records can be found and listed by prefix.
//!
//! A storage key is `s`, the mount's UUID, then for every segment its length (u16, big-endian) and
//! the segment encrypted with AES-SIV (RFC 5297). The AAD is the key of the parent folder. So the
//! same name has another ciphertext in another folder or mount. Lengths and the shape of the tree
//! stay visible.

use std::fmt;

use keystead_ciphers::Siv;

use super::aad::Aad;
use crate::secret::PathKey;

/// Maximum number of segments in a path.
pub const MAX_SEGMENTS: usize = 112;
/// Maximum length of a segment in bytes, before encryption.
pub const MAX_SEGMENT_LEN: usize = 4096;

const TYPE_TAG: &str = "keystead/v1/path";
/// Length of the synthetic IV, which is also the authentication tag.
const SIV_LEN: usize = 16;
const AREA: u8 = b's';
/// Stack that one call of the cipher uses at most. Code without optimisation needs more.
const STACK_BYTES: usize = if cfg!(debug_assertions) { 48 << 10 } else { 16 << 10 };
/// Length of the area byte and the mount's UUID.
const ROOT_LEN: usize = 17;

/// UUID of a mount, with which the storage keys of its records begin.
///
/// It is created with the mount, never reused, and not encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, bincode::Encode, bincode::Decode)]
pub struct MountId(pub [u8; 16]);

impl MountId {
    /// The mount of the vault's own records.
    pub const VAULT: Self = Self([0; 16]);
}

impl fmt::Display for MountId {
    /// Writes the UUID with hyphens.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = [b'-'; 36];
        let mut at = 0;
        for part in [&self.0[..4], &self.0[4..6], &self.0[6..8], &self.0[8..10], &self.0[10..]] {
            let end = at + 2 * part.len();
            hex::encode_to_slice(part, &mut text[at..end]).expect("two digits for each byte");
            at = end + 1;
        }
        f.write_str(str::from_utf8(&text).expect("digits are ASCII"))
    }
}

/// The reason why a path cannot be encrypted or decrypted. Messages contain no names.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// A record must have at least one segment.
    #[error("the path has no segments")]
    NoSegments,
    /// There are two slashes in a row, or one at the end.
    #[error("the path has an empty segment")]
    EmptySegment,
    /// A segment is longer than [`MAX_SEGMENT_LEN`].
    #[error("the path has a segment of {len} bytes, but {MAX_SEGMENT_LEN} are allowed")]
    SegmentTooLong {
        /// Its length in bytes.
        len: usize,
    },
    /// The path has more than [`MAX_SEGMENTS`] segments.
    #[error("the path has {count} segments, but {MAX_SEGMENTS} are allowed")]
    TooDeep {
        /// Number of segments.
        count: usize,
    },
    /// The bytes are not a storage key.
    #[error("not the storage key of a record")]
    Malformed,
    /// The segment was encrypted by another vault or for another folder, or was changed.
    #[error("path segment is not authentic: it was modified, or belongs to another vault or folder")]
    NotAuthentic,
}

/// Encrypts and decrypts the paths of records with the path key of a keyring.
///
/// The cipher is set up for every call. It costs little beside the cache in [`super::Barrier`].
pub(super) struct PathSealer(PathKey);

impl PathSealer {
    /// Creates the path cipher with a copy of the path key.
    pub(super) fn new(key: &PathKey) -> Self {
        Self(key.duplicate())
    }

    /// Encrypts the path of a record or folder. Returns its storage key.
    pub(super) fn seal(&self, mount: MountId, segments: &[&str]) -> Result<Vec<u8>, PathError> {
        if segments.len() > MAX_SEGMENTS {
            return Err(PathError::TooDeep { count: segments.len() });
        }
        let sealed_len: usize = segments.iter().map(|segment| segment.len() + SIV_LEN + 2).sum();
        let mut key = Vec::with_capacity(ROOT_LEN + sealed_len);
        key.push(AREA);
        key.extend_from_slice(&mount.0);
        for segment in segments {
            self.append(&mut key, segment)?;
        }
        Ok(key)
    }

    /// Encrypts the last segment of a path. `folder` is the storage key of the parent folder.
    ///
    /// Returns the storage key of the whole path.
    pub(super) fn seal_below(&self, folder: &[u8], segment: &str) -> Result<Vec<u8>, PathError> {
        let mut key = Vec::with_capacity(folder.len() + 2 + SIV_LEN + segment.len());
        key.extend_from_slice(folder);
        self.append(&mut key, segment)?;
        Ok(key)
    }

    fn append(&self, key: &mut Vec<u8>, segment: &str) -> Result<(), PathError> {
        let sealed = self.seal_segment(key, segment)?;
        let len = u16::try_from(sealed.len()).expect("the length of segments is limited");
        key.extend_from_slice(&len.to_be_bytes());
        key.extend_from_slice(&sealed);
        Ok(())
    }

    fn seal_segment(&self, folder: &[u8], segment: &str) -> Result<Vec<u8>, PathError> {
        if segment.is_empty() {
            return Err(PathError::EmptySegment);
        }
        if segment.len() > MAX_SEGMENT_LEN {
            return Err(PathError::SegmentTooLong { len: segment.len() });
        }
        let mut sealed = vec![0; SIV_LEN + segment.len()];
        let (siv, text) = sealed.split_at_mut(SIV_LEN);
        text.copy_from_slice(segment.as_bytes());
        siv.copy_from_slice(&self.with_cipher(|cipher| cipher.encrypt(&aad(folder), text)));
        Ok(sealed)
    }

    /// Decrypts a storage key. Returns the mount and the segments of the path.
    pub(super) fn open(&self, key: &[u8]) -> Result<(MountId, Vec<String>), PathError> {
        let (root, mut rest) = key.split_first_chunk::<ROOT_LEN>().ok_or(PathError::Malformed)?;
        let (area, mount) = root.split_first().expect("the root has 17 bytes");
        if *area != AREA {
            return Err(PathError::Malformed);
        }
        let mut segments = Vec::new();
        while !rest.is_empty() {
            let folder = &key[..key.len() - rest.len()];
            let (len, tail) = rest.split_first_chunk::<2>().ok_or(PathError::Malformed)?;
            let len = usize::from(u16::from_be_bytes(*len));
            let (sealed, tail) = tail.split_at_checked(len).ok_or(PathError::Malformed)?;
            segments.push(self.open_segment(folder, sealed)?);
            rest = tail;
        }
        Ok((MountId(mount.try_into().expect("16 of 17 bytes are left")), segments))
    }

    /// Decrypts one segment of a path. `folder` is the storage key of the parent folder.
    fn open_segment(&self, folder: &[u8], sealed: &[u8]) -> Result<String, PathError> {
        self.with_cipher(|cipher| decrypt(cipher, &aad(folder), sealed))
    }

    /// Decrypts names in one folder. It sets the cipher up once, which costs more than a name.
    pub(super) fn open_segments<'a>(
        &self,
        folder: &[u8],
        sealed: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Vec<String>, PathError> {
        let aad = aad(folder);
        self.with_cipher(|cipher| sealed.map(|sealed| decrypt(cipher, &aad, sealed)).collect())
    }

    /// Calls `work` with the cipher, then overwrites the stack: `aes-siv` leaves copies of the AES
    /// key there.
    fn with_cipher<R>(&self, work: impl FnOnce(&mut Siv) -> R) -> R {
        crate::secret::wiping_stack::<STACK_BYTES, R>(|| work(&mut Siv::new(self.0.expose())))
    }
}

fn decrypt(cipher: &mut Siv, aad: &[u8], sealed: &[u8]) -> Result<String, PathError> {
    let (siv, text) = sealed.split_first_chunk::<SIV_LEN>().ok_or(PathError::Malformed)?;
    let mut text = text.to_vec();
    cipher.decrypt(aad, &mut text, siv).map_err(|_| PathError::NotAuthentic)?;
    String::from_utf8(text).map_err(|_| PathError::Malformed)
}

fn aad(folder: &[u8]) -> Vec<u8> {
    Aad::new(TYPE_TAG).field(folder).finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNT: MountId = MountId([0x44; 16]);

    fn sealer() -> PathSealer {
        PathSealer::new(&PathKey::filled(|key| (0..).zip(key).for_each(|(n, byte)| *byte = n)))
    }

    fn seal(segments: &[&str]) -> Vec<u8> {
        sealer().seal(MOUNT, segments).unwrap()
    }

    /// The expected bytes were computed with OpenSSL.
    #[test]
    fn format_is_stable() {
        let expected = [
            "7344444444444444444444444444444444",
            "0013",
            "74102b79eb69d242bbaabdbf611d6fd92a906c",
            "0012",
            "a69cf26a65506f5e49e1219ac3dab2fd81b3",
        ];
        assert_eq!(hex::encode(seal(&["app", "db"])), expected.concat());
    }

    #[test]
    fn encrypted_path_can_be_decrypted() {
        let key = seal(&["app", "ä b", "c"]);
        let (mount, segments) = sealer().open(&key).unwrap();
        assert_eq!(mount, MOUNT);
        assert_eq!(segments, ["app", "ä b", "c"]);
        assert_eq!(sealer().open(&seal(&[])).unwrap(), (MOUNT, vec![]));
        let folder = seal(&["app", "ä b"]);
        assert!(key.starts_with(&folder));
        assert_eq!(sealer().open_segment(&folder, &key[folder.len() + 2..]).unwrap(), "c");
    }

    #[test]
    fn ciphertext_of_a_name_depends_on_folder_mount_and_key() {
        let name = |key: Vec<u8>| key[key.len() - 17..].to_vec();
        let here = name(seal(&["a", "x"]));
        assert_eq!(here, name(seal(&["a", "x"])));
        assert_ne!(here, name(seal(&["b", "x"])));
        assert_ne!(here, name(seal(&["x"])));
        assert_ne!(here, name(sealer().seal(MountId::VAULT, &["a", "x"]).unwrap()));
        assert_ne!(here, name(PathSealer::new(&PathKey::random()).seal(MOUNT, &["a", "x"]).unwrap()));
    }

    #[test]
    fn segment_moved_to_another_folder_is_refused() {
        let (from, to) = (seal(&["a"]), seal(&["b"]));
        let key = seal(&["a", "x"]);
        let sealed = &key[from.len() + 2..];
        assert_eq!(sealer().open_segment(&from, sealed).unwrap(), "x");
        assert_eq!(sealer().open_segment(&to, sealed), Err(PathError::NotAuthentic));
        let moved = [&to[..], &key[from.len()..]].concat();
        assert_eq!(sealer().open(&moved), Err(PathError::NotAuthentic));
        let mut elsewhere = key.clone();
        elsewhere[1] ^= 1;
        assert_eq!(sealer().open(&elsewhere), Err(PathError::NotAuthentic));
        assert_eq!(PathSealer::new(&PathKey::random()).open(&key), Err(PathError::NotAuthentic));
    }

    #[test]
    fn changed_or_truncated_path_is_refused() {
        let key = seal(&["app", "db"]);
        for n in 0..key.len() {
            let mut changed = key.clone();
            changed[n] ^= 1;
            assert!(sealer().open(&changed).is_err(), "byte {n}");
            if let Ok((_, segments)) = sealer().open(&key[..n]) {
                assert!(n == ROOT_LEN || (n == seal(&["app"]).len() && segments == ["app"]), "cut at {n}");
            }
        }
    }

    #[test]
    fn limits_are_enforced_without_showing_the_name() {
        let long = "x".repeat(MAX_SEGMENT_LEN + 1);
        let refused = sealer().seal(MOUNT, &["a", &long]).unwrap_err();
        assert_eq!(refused, PathError::SegmentTooLong { len: MAX_SEGMENT_LEN + 1 });
        assert!(!refused.to_string().contains('x'));
        assert_eq!(sealer().seal(MOUNT, &["a", ""]), Err(PathError::EmptySegment));
        assert_eq!(
            sealer().seal(MOUNT, &["a"; MAX_SEGMENTS + 1]),
            Err(PathError::TooDeep { count: MAX_SEGMENTS + 1 })
        );
        let deepest = sealer().seal(MOUNT, &[&long[1..]; MAX_SEGMENTS]).unwrap();
        assert_eq!(sealer().open(&deepest).unwrap().1.len(), MAX_SEGMENTS);
    }

    #[test]
    fn mount_id_is_formatted_as_a_uuid() {
        let mount = MountId(std::array::from_fn(|n| u8::try_from(n).unwrap()));
        assert_eq!(mount.to_string(), "00010203-0405-0607-0809-0a0b0c0d0e0f");
    }
}
