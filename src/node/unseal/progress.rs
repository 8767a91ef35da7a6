//! Key shares that were entered to unseal this node, and limits for their reset.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use crate::{
    barrier::VaultId,
    logical::uuid,
    seal::{Share, SharePoint, ShareTextError},
};

/// The key shares that were entered to unseal this node.
/// They are removed at the threshold and at a reset.
#[derive(Default)]
pub struct EnteredShares {
    series: Option<Series>,
}

struct Series {
    vault_id: VaultId,
    generation: u32,
    nonce: String,
    points: Vec<SharePoint>,
}

impl EnteredShares {
    /// Number of distinct shares that were entered.
    pub fn count(&self) -> u32 {
        self.series.as_ref().map_or(0, |series| series.points.len() as u32)
    }

    /// Random nonce of the entered shares. Empty before the first share.
    pub fn nonce(&self) -> String {
        self.series.as_ref().map(|series| series.nonce.clone()).unwrap_or_default()
    }

    /// Removes the entered shares.
    pub fn reset(&mut self) {
        self.series = None;
    }

    /// Adds a valid share. When there are `threshold` shares, removes and returns all of them.
    /// Adding a share twice has no effect.
    pub fn add(
        &mut self,
        vault_id: VaultId,
        generation: u32,
        share: Share,
        threshold: u8,
    ) -> Option<Vec<SharePoint>> {
        let same = |series: &Series| series.vault_id == vault_id && series.generation == generation;
        if !self.series.as_ref().is_some_and(same) {
            self.series = Some(Series { vault_id, generation, nonce: uuid::random(), points: Vec::new() });
        }
        let series = self.series.as_mut().expect("it was created above");
        if series.points.iter().all(|point| point.x != share.point.x) {
            series.points.push(share.point);
        }
        if series.points.len() < usize::from(threshold) {
            return None;
        }
        self.series.take().map(|series| series.points)
    }
}

/// Limits how often clients can reset the entered shares: three times per minute.
/// Clients that send the nonce have a separate limit, so that other clients cannot use it up.
#[derive(Default)]
pub struct ResetLimits {
    without_nonce: VecDeque<Instant>,
    with_nonce: VecDeque<Instant>,
}

impl ResetLimits {
    /// Counts a reset, and returns false if there were too many within the last minute.
    /// `has_nonce` is true if the client sent the nonce.
    pub fn allow(&mut self, has_nonce: bool, now: Instant) -> bool {
        const MAX: usize = 3;
        const WINDOW: Duration = Duration::from_secs(60);
        let recent = if has_nonce { &mut self.with_nonce } else { &mut self.without_nonce };
        while recent.front().is_some_and(|at| now.duration_since(*at) >= WINDOW) {
            recent.pop_front();
        }
        let allowed = recent.len() < MAX;
        if allowed {
            recent.push_back(now);
        }
        allowed
    }
}

/// Returns the error message for a malformed key share, with Vault's wording.
pub fn share_error_text(error: &ShareTextError) -> String {
    match error {
        ShareTextError::NotHexOrBase64 => "'key' must be a valid hex or base64 string".into(),
        ShareTextError::WrongLength { len } if *len < 33 => format!(
            "invalid key: key is shorter than minimum 33 bytes: a share has 48 bytes, or 33 without its header, this one has {len}"
        ),
        ShareTextError::WrongLength { len } => format!(
            "invalid key: key is longer than maximum 48 bytes: a share has 48 bytes, or 33 without its header, this one has {len}"
        ),
        other => format!("invalid key: {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::ShareBytes;

    fn share(x: u8) -> Share {
        Share::new(VaultId([1; 16]), 1, SharePoint { x, y: ShareBytes::random() })
    }

    #[test]
    fn repeated_share_keeps_progress_and_nonce() {
        let mut progress = EnteredShares::default();
        assert!(progress.add(VaultId([1; 16]), 1, share(1), 3).is_none());
        let nonce = progress.nonce();
        assert!(progress.add(VaultId([1; 16]), 1, share(1), 3).is_none());
        assert_eq!((progress.count(), progress.nonce()), (1, nonce));
    }

    #[test]
    fn threshold_returns_the_shares_and_forgets_them() {
        let mut progress = EnteredShares::default();
        assert!(progress.add(VaultId([1; 16]), 1, share(1), 2).is_none());
        assert_eq!(progress.add(VaultId([1; 16]), 1, share(2), 2).unwrap().len(), 2);
        assert_eq!((progress.count(), progress.nonce()), (0, String::new()));
    }

    #[test]
    fn resets_are_limited_per_minute() {
        let (mut resets, start) = (ResetLimits::default(), Instant::now());
        assert!((0..3).all(|_| resets.allow(false, start)));
        assert!(!resets.allow(false, start + Duration::from_secs(59)));
        assert!((0..3).all(|_| resets.allow(true, start)), "clients with the nonce have their own limit");
        assert!(!resets.allow(true, start + Duration::from_secs(59)));
        assert!(resets.allow(false, start + Duration::from_secs(60)));
    }

    #[test]
    fn share_of_another_generation_starts_again() {
        let mut progress = EnteredShares::default();
        assert!(progress.add(VaultId([1; 16]), 1, share(1), 3).is_none());
        assert!(progress.add(VaultId([1; 16]), 2, share(2), 3).is_none());
        assert_eq!(progress.count(), 1);
    }
}
