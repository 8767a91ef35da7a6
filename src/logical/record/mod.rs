//! The trait [`Record`]: the versioned format of stored values and of messages between nodes.
//!
//! A record is one byte for its version, followed by bincode. Each type counts its versions itself.
//! bincode has no field names, so every change of a type needs a new version, also a new variant of
//! an enum, and also in a type that it contains. Only a new last field of the type [`Added`] needs
//! none. `CONTRIBUTING.md` has the steps. [`kind`] lists the numbers with which the barrier
//! authenticates stored records.

mod added;
pub mod kind;

use std::any::type_name;

use bincode::{
    Decode, Encode,
    config::{Configuration, Limit, LittleEndian, Varint},
    enc::write::SizeWriter,
};

pub use self::added::Added;
use super::ApiError;
use crate::{barrier::RecordType, secret::SecretBytes};

/// Maximum memory for decoding a record, whatever lengths the record claims.
const LIMIT_BYTES: usize = 34 << 20;

const CONFIG: Configuration<LittleEndian, Varint, Limit<LIMIT_BYTES>> =
    bincode::config::standard().with_limit::<LIMIT_BYTES>();

/// A value that is stored or sent to another node, in a format that can get new versions.
///
/// The macro `record!` declares version 1 of a type. A later version implements this trait and names
/// the previous one. Older versions are upgraded when they are read. During a rolling upgrade, a
/// node writes the newest version that all members can read.
pub trait Record: Encode + Decode<()> {
    /// The type of the previous version. The oldest version names itself.
    type Previous: Record;
    /// The feature level of the first release that reads this version. 0 if all supported ones do.
    ///
    /// The level of this release is `FEATURE_LEVEL` in `raft/src/transport/handshake.rs`.
    const FEATURE_LEVEL: u32;
    /// The first byte of the format.
    const VERSION: u8 = Self::Previous::VERSION + 1;
    /// The number that is authenticated with a stored record. It is the same for all versions.
    const KIND: RecordType = Self::Previous::KIND;

    /// Converts the previous version to this one.
    fn upgrade(previous: Self::Previous) -> Self;

    /// Converts this version to the previous one. `None` if that would lose something.
    fn downgrade(&self) -> Option<Self::Previous> {
        None
    }

    /// Returns the feature level that the values of the [`Added`] fields need. 0 without any.
    fn level_of_added_fields(&self) -> u32 {
        0
    }

    /// Encodes the record for a cluster at `feature_level`. Leaves no copy in freed memory.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if no version that all members read can hold the value.
    /// [`ApiError::TooLarge`].
    fn to_bytes(&self, feature_level: u32) -> Result<SecretBytes, ApiError> {
        if feature_level < self.level_of_added_fields() {
            return Err(upgrade_needed(feature_level, self.level_of_added_fields()));
        }
        if feature_level < Self::FEATURE_LEVEL {
            let previous = self.downgrade();
            let previous = previous.ok_or_else(|| upgrade_needed(feature_level, Self::FEATURE_LEVEL))?;
            return previous.to_bytes(feature_level);
        }
        let failed = |error| ApiError::internal("encoding a record", &error);
        // The size comes first, because a buffer that grows leaves copies behind.
        let mut size = SizeWriter::default();
        bincode::encode_into_writer(self, &mut size, CONFIG).map_err(failed)?;
        if size.bytes_written >= LIMIT_BYTES {
            return Err(ApiError::TooLarge(format!("record larger than {LIMIT_BYTES} bytes")));
        }
        let mut bytes = SecretBytes::from(vec![Self::VERSION; 1 + size.bytes_written]);
        bincode::encode_into_slice(self, &mut bytes.as_mut()[1..], CONFIG).map_err(failed)?;
        Ok(bytes)
    }

    /// Decodes this version of the record or an older one.
    ///
    /// # Errors
    /// [`ApiError::Internal`] for an unknown version, and for missing or additional bytes.
    fn from_bytes(bytes: &[u8]) -> Result<Self, ApiError> {
        let damaged =
            |what: &str| ApiError::internal("decoding a record", &format!("{}: {what}", type_name::<Self>()));
        match *bytes {
            [] | [0, ..] => Err(damaged("no version")),
            [version, ..] if version < Self::VERSION && Self::Previous::VERSION < Self::VERSION => {
                Self::Previous::from_bytes(bytes).map(Self::upgrade)
            }
            [version, ..] if version != Self::VERSION => {
                Err(unknown_version(type_name::<Self>(), version, Self::VERSION))
            }
            _ => match bincode::decode_from_slice(&bytes[1..], CONFIG) {
                Ok((record, used)) if 1 + used == bytes.len() => Ok(record),
                Ok(_) => Err(damaged("trailing bytes")),
                Err(_) => Err(damaged("does not decode")),
            },
        }
    }
}

/// Returns the error for a record whose `version` is above the newest or below the oldest `known` one.
fn unknown_version(record: &str, version: u8, known: u8) -> ApiError {
    ApiError::Internal(if version > known {
        tracing::error!(record, version, "a record is from a newer release");
        format!(
            "a newer release wrote a record in version {version}, but this node reads only up to version {known}: upgrade this node"
        )
    } else {
        tracing::error!(record, version, "a record is from a release that is too old");
        format!(
            "an older release wrote a record in version {version}, but this node reads only from version {known} on: use the release that wrote it"
        )
    })
}

/// Implements [`Record`] for the oldest version of a type: `record!(User);`.
///
/// A second argument names another [`kind`] than `ENGINE`: `record!(Lease, LEASE);`. A third one is
/// the number of the version, if that is not 1.
/// The last one names each [`Added`] field with its feature level: `record!(User, added { email: 6 });`.
macro_rules! record {
    ($type:ty $(, added $added:tt)?) => {
        $crate::logical::record::record!($type, ENGINE $(, added $added)?);
    };
    ($type:ty, $kind:ident $(, added $added:tt)?) => {
        $crate::logical::record::record!($type, $kind, 1 $(, added $added)?);
    };
    ($type:ty, $kind:ident, $version:literal $(, added { $($field:ident: $level:literal),+ })?) => {
        impl $crate::logical::record::Record for $type {
            type Previous = Self;
            const FEATURE_LEVEL: u32 = 0;
            const VERSION: u8 = $version;
            const KIND: $crate::barrier::RecordType = $crate::logical::record::kind::$kind;

            fn upgrade(previous: Self) -> Self {
                previous
            }

            $(fn level_of_added_fields(&self) -> u32 {
                0_u32$(.max(if self.$field.is_stored() { $level } else { 0 }))+
            })?
        }
    };
}
pub(crate) use record;

/// Returns the error for a request that needs a higher feature level than the cluster has.
pub fn upgrade_needed(cluster: u32, needed: u32) -> ApiError {
    ApiError::invalid(format!(
        "the cluster is at feature level {cluster}, and this needs level {needed}: upgrade all nodes first; the level then rises automatically"
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Version 1 of [`Pet`].
    #[derive(Debug, PartialEq, Encode, Decode)]
    pub struct PetV1 {
        pub name: String,
    }
    record!(PetV1, TOKEN_ROLE);

    /// A record with two versions. The second one needs feature level 5.
    #[derive(Debug, PartialEq, Encode, Decode)]
    pub struct Pet {
        pub name: String,
        pub age: Option<u8>,
    }

    impl Record for Pet {
        type Previous = PetV1;
        const FEATURE_LEVEL: u32 = 5;

        fn upgrade(PetV1 { name }: PetV1) -> Self {
            Self { name, age: None }
        }

        fn downgrade(&self) -> Option<PetV1> {
            self.age.is_none().then(|| PetV1 { name: self.name.clone() })
        }
    }

    fn rex(age: Option<u8>) -> Pet {
        Pet { name: "Rex".to_owned(), age }
    }

    #[test]
    fn newest_version_is_written_at_its_feature_level() {
        assert_eq!(*rex(Some(7)).to_bytes(5).unwrap(), *b"\x02\x03Rex\x01\x07");
        assert_eq!(Pet::from_bytes(b"\x02\x03Rex\x01\x07"), Ok(rex(Some(7))));
    }

    #[test]
    fn older_version_is_upgraded() {
        assert_eq!(Pet::from_bytes(b"\x01\x03Rex"), Ok(rex(None)));
        assert_eq!(Pet::KIND, kind::TOKEN_ROLE);
    }

    #[test]
    fn older_version_is_written_while_a_member_needs_it() {
        assert_eq!(*rex(None).to_bytes(4).unwrap(), *b"\x01\x03Rex");
    }

    #[test]
    fn value_that_a_member_cannot_read_is_refused() {
        let Err(ApiError::Invalid(text)) = rex(Some(7)).to_bytes(4) else { panic!("it was not refused") };
        assert!(text.contains("feature level 4, and this needs level 5: upgrade all nodes"), "{text}");
    }

    #[test]
    fn newer_version_names_the_remedy() {
        let text = PetV1::from_bytes(b"\x02\x03Rex\x00").unwrap_err().to_string();
        assert!(text.contains("version 2") && text.ends_with("upgrade this node"), "{text}");
    }

    #[test]
    fn version_below_the_oldest_one_is_refused() {
        #[derive(Debug, PartialEq, Encode, Decode)]
        struct Name(String);
        record!(Name, ENGINE, 2);

        assert_eq!(Name::from_bytes(b"\x02\x03Rex"), Ok(Name("Rex".to_owned())));
        let text = Name::from_bytes(b"\x01\x03Rex").unwrap_err().to_string();
        assert!(text.contains("an older release wrote a record in version 1"), "{text}");
    }

    #[test]
    fn damaged_record_is_refused() {
        for bytes in [&b""[..], b"\x00\x03Rex", b"\x01\x03Re", b"\x01\x03Rex\x00", b"\x02\x03Rex"] {
            assert!(Pet::from_bytes(bytes).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn encoding_allocates_only_its_result() {
        let pet = Pet { name: "x".repeat(100_000), age: None };
        assert_eq!(allocation_counter::measure(|| drop(pet.to_bytes(5))).count_total, 1);
    }
}
