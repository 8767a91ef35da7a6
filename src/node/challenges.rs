//! Single-use challenges, with which nodes prove that they have the root key.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;

use crate::{
    barrier::Mac,
    secret::{LogKey, random_array},
};

const CHALLENGE_TAG: &str = "keystead/v1/join-challenge";
/// How long a challenge is valid.
const CHALLENGE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of used challenges that are remembered.
const MAX_USED: usize = 1024;

/// Issues and verifies the challenges of the join protocol.
///
/// A challenge is `issued[8] random[8] MAC[16]`.
/// `issued` is in milliseconds since the start of the process, and the MAC key is random for each
/// process. So challenges need no memory until they are used, and a client that requests many of
/// them does not affect others. Used challenges are remembered until they expire.
pub struct ChallengeIssuer {
    key: LogKey,
    /// How long a challenge is valid.
    ttl: Duration,
    began: Instant,
    used: Mutex<HashMap<[u8; 32], Instant>>,
}

impl Default for ChallengeIssuer {
    fn default() -> Self {
        Self::with_ttl(CHALLENGE_TTL)
    }
}

impl ChallengeIssuer {
    /// Creates an issuer. Its challenges expire after `ttl`.
    pub fn with_ttl(ttl: Duration) -> Self {
        Self { key: LogKey::random(), ttl, began: Instant::now(), used: Mutex::default() }
    }

    /// Returns a fresh challenge.
    pub fn issue(&self, now: Instant) -> [u8; 32] {
        let made = u64::try_from(now.saturating_duration_since(self.began).as_millis()).unwrap_or(u64::MAX);
        let mut challenge = [0; 32];
        challenge[..8].copy_from_slice(&made.to_be_bytes());
        challenge[8..16].copy_from_slice(&random_array::<8>());
        let mac = self.mac(&challenge);
        challenge[16..].copy_from_slice(&mac);
        challenge
    }

    fn mac(&self, challenge: &[u8; 32]) -> [u8; 16] {
        let mac = Mac::new(self.key.expose(), CHALLENGE_TAG).field(&challenge[..16]).finish();
        *mac.first_chunk().expect("HMAC-SHA256 is longer than 16 bytes")
    }

    /// Whether this process issued the challenge, and it is neither expired nor used.
    pub fn is_valid(&self, challenge: &[u8; 32], now: Instant) -> bool {
        let (made, _) = challenge.split_first_chunk().expect("32 bytes have eight at their front");
        let made = Duration::from_millis(u64::from_be_bytes(*made));
        let ours = bool::from(self.mac(challenge).ct_eq(&challenge[16..]));
        let age = now.saturating_duration_since(self.began).saturating_sub(made);
        ours && age < self.ttl && !self.used.lock().contains_key(challenge)
    }

    /// Marks a valid challenge as used. False if it was used before, or if too many are stored.
    pub fn use_up(&self, challenge: &[u8; 32], now: Instant) -> bool {
        let mut used = self.used.lock();
        used.retain(|_, since| now.saturating_duration_since(*since) < self.ttl);
        used.len() < MAX_USED && used.insert(*challenge, now).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_is_valid_once() {
        let challenges = ChallengeIssuer::default();
        let now = Instant::now();
        let challenge = challenges.issue(now);
        assert!(challenges.is_valid(&challenge, now));
        assert!(challenges.use_up(&challenge, now));
        assert!(!challenges.is_valid(&challenge, now));
        assert!(!challenges.use_up(&challenge, now), "a second answer at the same time");
    }

    #[test]
    fn challenge_expires_after_a_minute() {
        let challenges = ChallengeIssuer::default();
        let now = challenges.began + Duration::from_secs(3_600);
        let (early, late) = (challenges.issue(now), challenges.issue(now));
        assert!(challenges.is_valid(&early, now + CHALLENGE_TTL - Duration::from_secs(1)));
        assert!(!challenges.is_valid(&late, now + CHALLENGE_TTL));
        assert!(challenges.use_up(&early, now));
        assert!(challenges.use_up(&late, now + CHALLENGE_TTL));
        assert_eq!(challenges.used.lock().len(), 1);
    }

    #[test]
    fn challenge_of_another_process_or_with_a_changed_bit_is_refused() {
        let challenges = ChallengeIssuer::default();
        let now = Instant::now();
        assert!(!challenges.is_valid(&ChallengeIssuer::default().issue(now), now));
        assert!(!challenges.is_valid(&[0; 32], now));
        for bit in 0..256 {
            let mut challenge = challenges.issue(now);
            challenge[bit / 8] ^= 1 << (bit % 8);
            assert!(!challenges.is_valid(&challenge, now), "bit {bit}");
        }
    }

    #[test]
    fn many_challenges_use_no_memory_and_displace_none() {
        let challenges = ChallengeIssuer::default();
        let now = Instant::now();
        let first = challenges.issue(now);
        let distinct: std::collections::HashSet<_> = (0..10_000).map(|_| challenges.issue(now)).collect();
        assert_eq!(distinct.len(), 10_000);
        assert!(challenges.used.lock().is_empty());
        assert!(challenges.is_valid(&first, now));
        // The number of used challenges is bounded, too.
        for challenge in distinct {
            challenges.use_up(&challenge, now);
        }
        assert_eq!(challenges.used.lock().len(), MAX_USED);
    }
}
