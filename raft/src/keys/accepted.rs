//! TLS keys of the members in the directory: which keys are accepted, and when a key or a CA is
//! replaced.
//!
//! A member's next key is pinned beside the present one before the member uses it. The member
//! switches when every member has that directory on its disk, because a member without it would
//! refuse the new key after a restart. The old pin goes when the member was seen with the new key.
//! A CA is replaced in the same way: every member trusts the next CA, every member gets a key that
//! it certified, the old CA goes. Each step can be repeated after a crash. An absent member delays
//! the steps until it returns or is removed.

use bincode::{Decode, Encode};
use keystead_tls::ClusterTls;

use crate::membership::directory::{Directory, DirectoryMember, KeyRotation, MembershipError, PinnedKey};

/// A member's request to the leader to certify its new TLS key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CertificateRequest {
    /// PKCS#10 certificate request, DER. It proves possession of the key.
    pub csr_der: Vec<u8>,
    /// Hashes of the member's present and next TLS key, as the member knows them.
    /// The leader refuses a delayed request with outdated pins, which could replace a key that the
    /// member already uses.
    pub known: ([u8; 32], Option<[u8; 32]>),
}

impl CertificateRequest {
    /// Decodes a member's request to certify its new TLS key.
    ///
    /// # Errors
    /// A text when the request is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        crate::codec::decode(bytes).map_err(|error| error.to_string())
    }

    /// Encodes the request to certify a new TLS key.
    pub fn encode(&self) -> Vec<u8> {
        crate::codec::encode(self).to_vec()
    }
}

/// What a node must do next to replace its TLS key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRotationStep {
    /// Nothing to do.
    Idle,
    /// Generate a key and have it certified and pinned.
    Renew,
    /// Switch to the prepared key as soon as every member has its pin on disk.
    Switch,
}

impl DirectoryMember {
    /// Returns whether a TLS key, given by its hash, is pinned for this member.
    pub(crate) fn has_key(&self, spki_sha256: &[u8; 32]) -> bool {
        let next = self.next_key.iter().map(|key| &key.spki_sha256);
        std::iter::once(&self.key.spki_sha256).chain(next).any(|key| key == spki_sha256)
    }

    /// Returns the hashes of the member's present and next TLS key.
    pub fn pins(&self) -> ([u8; 32], Option<[u8; 32]>) {
        (self.key.spki_sha256, self.next_key.map(|key| key.spki_sha256))
    }
}

impl Directory {
    /// Returns whether this node accepts a TLS key, given by its hash, from another node.
    /// `own` is the Raft id of this node, `raft_id` that of the other one.
    ///
    /// A directory without `own` is from before that node joined, and keys may have been replaced
    /// since. The certificate alone decides then.
    pub(crate) fn accepts_key(&self, own: u64, raft_id: u64, spki_sha256: &[u8; 32]) -> bool {
        let is_current = self.member(own).is_some();
        !is_current || self.member(raft_id).is_none_or(|member| member.has_key(spki_sha256))
    }

    /// CA certificates that the node with the Raft id `own` trusts.
    /// `None` if those of its identity apply.
    fn trusted_cas(&self, own: u64) -> Option<Vec<&[u8]>> {
        let applies = self.member(own).is_some() && !self.authorities.is_empty();
        applies.then(|| self.authorities.iter().map(|authority| authority.cert_der.as_slice()).collect())
    }

    /// Returns whether a member's TLS key must be replaced at the cluster time `now_ms`.
    pub(crate) fn is_key_due(&self, key: &PinnedKey, now_ms: u64) -> bool {
        let Some(newest) = self.authorities.last() else { return false };
        let KeyRotation { interval_s, due_before_ms, .. } = self.key_rotation;
        let is_old = interval_s > 0 && now_ms.saturating_sub(key.since_ms) / 1_000 >= interval_s;
        key.ca_number != newest.number || key.since_ms < due_before_ms || is_old
    }

    /// Returns whether the built-in CA must be replaced at the cluster time `now_ms`, by its age.
    pub fn is_ca_due(&self, now_ms: u64) -> bool {
        let interval_s = self.key_rotation.ca_interval_s;
        let [only] = self.authorities.as_slice() else { return false };
        interval_s > 0 && now_ms.saturating_sub(only.since_ms) / 1_000 >= interval_s
    }

    /// Returns what the node with the Raft id `own` must do next to replace its TLS key.
    /// It uses the key `present` and has generated the key `prepared`.
    pub(crate) fn key_step(
        &self,
        own: u64,
        present: &[u8; 32],
        prepared: Option<&[u8; 32]>,
        now_ms: u64,
    ) -> KeyRotationStep {
        let Some(member) = self.member(own) else { return KeyRotationStep::Idle };
        if self.authorities.is_empty() {
            return KeyRotationStep::Idle;
        }
        match &member.next_key {
            // The node has switched, and the leader has not dropped the old pin yet.
            Some(next) if next.spki_sha256 == *present => KeyRotationStep::Idle,
            Some(next) if Some(&next.spki_sha256) == prepared => KeyRotationStep::Switch,
            // An earlier process prepared the pinned key, and it was lost.
            Some(_) => KeyRotationStep::Renew,
            None if self.is_key_due(&member.key, now_ms) => KeyRotationStep::Renew,
            None => KeyRotationStep::Idle,
        }
    }

    /// Pins a member's next TLS key beside the present one, if its pins are still `known`.
    /// Both keys are accepted then.
    ///
    /// # Errors
    /// [`MembershipError::Invalid`] when the member's pins or the CA have changed,
    /// [`MembershipError::Removed`].
    pub(crate) fn pin_next_key(
        &mut self,
        raft_id: u64,
        known: ([u8; 32], Option<[u8; 32]>),
        key: PinnedKey,
    ) -> Result<(), MembershipError> {
        let by_newest_ca = self.authorities.last().is_some_and(|newest| newest.number == key.ca_number);
        let member = self.members.iter_mut().find(|member| member.raft_id == raft_id);
        let member = member.ok_or(MembershipError::Removed)?;
        if !by_newest_ca || member.pins() != known {
            return Err(MembershipError::Invalid("the member's keys have changed since the request".into()));
        }
        member.next_key = Some(key);
        Ok(())
    }

    /// Removes old TLS keys of members that use their next one. Returns whether there were any.
    /// `was_seen` tells whether a member has used a key.
    pub(crate) fn drop_replaced_keys(&mut self, was_seen: impl Fn(u64, &[u8; 32]) -> bool) -> bool {
        let mut any = false;
        for member in &mut self.members {
            let next = member.next_key.take_if(|next| was_seen(member.raft_id, &next.spki_sha256));
            if let Some(next) = next {
                member.key = next;
                any = true;
            }
        }
        any
    }

    /// Returns whether the newest CA has certified the keys of all members.
    pub fn former_ca_is_unused(&self) -> bool {
        let [_, newest] = self.authorities.as_slice() else { return false };
        self.members.iter().all(|member| member.key.ca_number == newest.number && member.next_key.is_none())
    }
}

/// Makes the cluster port trust the CAs in the member directory.
/// Does nothing if the directory has no CAs, or does not contain this node (Raft id `own`).
pub(crate) fn trust_directory_cas(tls: &ClusterTls, directory: &Directory, own: u64) {
    if let Some(trusted) = directory.trusted_cas(own)
        && let Err(error) = tls.set_trusted_cas(&trusted)
    {
        tracing::error!(%error, "cannot use a CA certificate of the directory; the former CAs stay trusted");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::directory::{CaCertificate, tests::sample};

    const OWN: u64 = 11;
    const OLD: [u8; 32] = [1; 32];
    const NEW: [u8; 32] = [2; 32];

    fn authority(number: u32) -> CaCertificate {
        CaCertificate { number, cert_der: vec![number as u8], since_ms: 5 }
    }

    /// One member, whose key was pinned at 5 ms, in a cluster that can replace keys.
    fn directory() -> Directory {
        Directory { authorities: vec![authority(1)], ..sample() }
    }

    fn key(spki_sha256: [u8; 32], ca_number: u32) -> PinnedKey {
        PinnedKey { spki_sha256, ca_number, since_ms: 50 }
    }

    fn step(
        directory: &Directory,
        present: [u8; 32],
        prepared: Option<[u8; 32]>,
        now_ms: u64,
    ) -> KeyRotationStep {
        directory.key_step(OWN, &present, prepared.as_ref(), now_ms)
    }

    #[test]
    fn key_is_due_by_age_on_demand_and_after_ca_change() {
        let mut directory = directory();
        directory.key_rotation = KeyRotation { interval_s: 10, ..KeyRotation::default() };
        assert_eq!(step(&directory, OLD, None, 10_004), KeyRotationStep::Idle);
        assert_eq!(step(&directory, OLD, None, 10_005), KeyRotationStep::Renew);
        directory.key_rotation.interval_s = 0;
        assert_eq!(step(&directory, OLD, None, u64::MAX), KeyRotationStep::Idle);
        directory.key_rotation.due_before_ms = 6;
        assert_eq!(step(&directory, OLD, None, 6), KeyRotationStep::Renew);
        directory.key_rotation.due_before_ms = 0;
        directory.authorities.push(authority(2));
        assert_eq!(step(&directory, OLD, None, 6), KeyRotationStep::Renew);
        // An external CA certifies its own keys.
        let external_ca = Directory { authorities: Vec::new(), ..directory };
        assert_eq!(step(&external_ca, OLD, None, u64::MAX), KeyRotationStep::Idle);
    }

    #[test]
    fn key_in_use_is_pinned_at_every_step() {
        let mut directory = directory();
        directory.key_rotation.due_before_ms = 6;
        let pins = directory.members[0].pins();
        directory.pin_next_key(OWN, pins, key(NEW, 1)).unwrap();
        let member = |directory: &Directory| directory.members[0].clone();
        assert!(member(&directory).has_key(&OLD) && member(&directory).has_key(&NEW));
        assert_eq!(step(&directory, OLD, Some(NEW), 60), KeyRotationStep::Switch);
        // The process ended before it switched. The new key is lost, and its pin is replaced.
        assert_eq!(step(&directory, OLD, None, 60), KeyRotationStep::Renew);
        // The process ended after it had switched.
        assert_eq!(step(&directory, NEW, None, 60), KeyRotationStep::Idle);
        assert!(!directory.drop_replaced_keys(|_, seen| *seen == OLD));
        assert!(directory.drop_replaced_keys(|id, seen| id == OWN && *seen == NEW));
        assert!(!member(&directory).has_key(&OLD) && member(&directory).has_key(&NEW));
        assert_eq!(step(&directory, NEW, None, 60), KeyRotationStep::Idle);
    }

    #[test]
    fn delayed_request_replaces_no_key() {
        let mut directory = directory();
        let early = directory.members[0].pins();
        directory.pin_next_key(OWN, early, key(NEW, 1)).unwrap();
        // The member may use the new key already.
        assert!(matches!(
            directory.pin_next_key(OWN, early, key([3; 32], 1)),
            Err(MembershipError::Invalid(_))
        ));
        assert!(directory.members[0].has_key(&NEW));
        directory.drop_replaced_keys(|_, _| true);
        assert!(matches!(
            directory.pin_next_key(OWN, early, key([3; 32], 1)),
            Err(MembershipError::Invalid(_))
        ));
        assert!(matches!(directory.pin_next_key(99, early, key([3; 32], 1)), Err(MembershipError::Removed)));
    }

    #[test]
    fn former_ca_is_unused_when_all_keys_are_replaced() {
        let mut directory = directory();
        assert!(!directory.former_ca_is_unused());
        directory.authorities.push(authority(2));
        let other = DirectoryMember { raft_id: 12, node_id: "n2".into(), ..directory.members[0].clone() };
        directory.members.push(other);
        assert!(!directory.is_ca_due(u64::MAX), "a replacement is under way");
        for id in [OWN, 12] {
            assert!(!directory.former_ca_is_unused());
            let pins = directory.member(id).unwrap().pins();
            assert!(
                matches!(directory.pin_next_key(id, pins, key(NEW, 1)), Err(MembershipError::Invalid(_))),
                "certified by the former CA"
            );
            directory.pin_next_key(id, pins, key(NEW, 2)).unwrap();
            assert!(!directory.former_ca_is_unused());
            directory.drop_replaced_keys(|_, _| true);
        }
        assert!(directory.former_ca_is_unused());
    }

    #[test]
    fn ca_is_due_by_age() {
        let mut directory = directory();
        directory.key_rotation.ca_interval_s = 10;
        assert!(!directory.is_ca_due(10_004));
        assert!(directory.is_ca_due(10_005));
        directory.key_rotation.ca_interval_s = 0;
        assert!(!directory.is_ca_due(u64::MAX), "0 disables rotation");
    }

    #[test]
    fn directory_from_before_a_join_accepts_every_key() {
        let directory = directory();
        assert!(directory.accepts_key(OWN, OWN, &OLD) && !directory.accepts_key(OWN, OWN, &NEW));
        assert!(directory.accepts_key(OWN, 12, &NEW), "a node that joins");
        assert!(directory.accepts_key(12, OWN, &NEW), "as the joining node sees it");
        assert_eq!(directory.trusted_cas(OWN), Some(vec![&[1_u8][..]]));
        assert_eq!(directory.trusted_cas(12), None);
    }
}
