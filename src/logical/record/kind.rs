//! Types of encrypted records. The number is authenticated with the record.
//!
//! Never reuse a number for another type. An older release cannot re-encrypt or restore a record with
//! a number that it does not know, so a new record should use [`ENGINE`].

use crate::barrier::RecordType;

macro_rules! kinds {
    ($($(#[$doc:meta])+ $name:ident = $number:literal,)+) => {
        $($(#[$doc])+ pub const $name: RecordType = RecordType($number);)+
        /// All record types.
        pub const ALL: &[RecordType] = &[$($name),+];
    };
}

kinds! {
    /// Response to a write, kept for a client that repeats the request.
    RESPONSE = 1,
    /// Mount table.
    MOUNTS = 2,
    /// Token.
    TOKEN = 3,
    /// Latest moves of mounts.
    MOUNT_MOVES = 4,
    /// Cluster CA.
    CLUSTER_CA = 5,
    /// Schedule for rotations of the barrier key.
    ROTATION = 6,
    /// Barrier key term under which all records are sealed.
    SEALED_UNDER = 7,
    /// Encrypted key shares of a rekey, for their holders.
    SHARE_BACKUP = 8,
    /// Schedule of automatic snapshots.
    SNAPSHOT_AUTO = 9,
    /// Results of the latest automatic snapshots of a schedule.
    SNAPSHOT_AUTO_STATUS = 10,
    /// Hash of the token that an accessor belongs to.
    ACCESSOR = 11,
    /// Entry of the expiry index: a lease or record that expires in a certain minute.
    DUE = 12,
    /// Lease.
    LEASE = 13,
    /// Link from a token to one that it created.
    TOKEN_CHILD = 14,
    /// Token role.
    TOKEN_ROLE = 15,
    /// Secret of KV version 1. `snapshot inspect` counts secrets by these types.
    KV1 = 16,
    /// Configuration of a KV version 2 mount.
    KV2_CONFIG = 17,
    /// Metadata of a KV version 2 key.
    KV2_META = 18,
    /// One version of a KV version 2 secret.
    KV2_VERSION = 19,
    /// Deleted versions of KV version 2 that the garbage collection still has to delete.
    KV2_GARBAGE = 20,
    /// Record of any other engine or auth method. Its path says what it is.
    ENGINE = 21,
    /// Wrapped response.
    WRAPPED = 22,
    /// Revoked token whose children and leases the garbage collection still has to revoke.
    TOKEN_GONE = 23,
    /// Path prefixes below which an operator has revoked all leases.
    REVOCATIONS = 24,
    /// Batch token. It is sealed but not stored.
    BATCH_TOKEN = 25,
    /// ACL policy.
    POLICY = 26,
    /// Record that every change of a policy writes.
    POLICY_EPOCH = 27,
    /// Enabled audit devices, or the key of a disabled one.
    AUDIT = 31,
    /// Progress of the hash chains of an audit device on one node.
    AUDIT_HEAD = 32,
    /// Password policy.
    PASSWORD_POLICY = 38,
    /// CORS settings.
    CORS = 39,
    /// Allow list of client addresses.
    ALLOW_LIST = 50,
    /// Rate limit quotas.
    RATE_LIMITS = 51,
    /// Lease count quotas.
    LEASE_QUOTAS = 52,
    /// Link from a lease count quota to a token that it counts.
    COUNTED = 53,
    /// Session of the web console. It is sealed into a cookie, and not stored.
    CONSOLE_SESSION = 54,
    /// The mounts that a node without a quorum may read.
    READS_WITHOUT_QUORUM = 55,
}

#[cfg(test)]
mod tests {
    use super::ALL;

    #[test]
    fn record_types_have_different_numbers() {
        let numbers: std::collections::BTreeSet<u8> = ALL.iter().map(|kind| kind.0).collect();
        assert_eq!(numbers.len(), ALL.len());
    }
}
