//! Shamir's secret sharing (Communications of the ACM 22, 1979) of 32 bytes.
//!
//! Each byte of the secret is the value at 0 of a separate polynomial. With a threshold of 1, `y`
//! is the secret itself.
//!
//! The crate `sharks` splits. We use its fork `blahaj`, in which all coefficients are uniformly
//! random (RUSTSEC-2024-0398). Its arithmetic uses tables, so splitting is not constant-time. That
//! happens once for each set of shares. Combining happens at every unseal, so [`combine`] is our
//! own, and constant-time.

use std::convert::Infallible;

use rand::rand_core::{TryCryptoRng, TryRng};
use sharks::{Share, Sharks};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use super::gf256::{invert, mul};
use crate::secret::{Kek, ShareBytes, fill_key};

/// The content of a share: the values of 32 polynomials at one x coordinate.
pub struct SharePoint {
    /// The public x coordinate. It is never 0, because the values at 0 are the secret.
    pub x: u8,
    /// The 32 values at x.
    pub y: ShareBytes,
}

/// Why a secret was not split. The messages about invalid numbers are Vault's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// The number of shares is 0.
    #[error("shares must be at least one")]
    NoShares,
    /// The threshold is 0.
    #[error("threshold must be at least one")]
    NoThreshold,
    /// The threshold is larger than the number of shares.
    #[error("threshold cannot be larger than shares")]
    ThresholdAboveShares,
    /// The new shares do not recover the secret, which means faulty hardware or a bug.
    #[error(
        "the new key shares do not recover the key, so they were discarded; check the memory of this machine"
    )]
    WrongShares,
}

/// Why shares cannot be combined. Too few shares are no error: they give a wrong secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CombineError {
    /// There are no shares.
    #[error("no shares were given")]
    NoShares,
    /// A share has x = 0, which [`split`] never creates.
    #[error("a share has the invalid number 0")]
    ZeroX,
    /// Two shares have the same x.
    #[error("share {x} was given twice")]
    RepeatedX {
        /// The x coordinate.
        x: u8,
    },
}

/// Splits `secret` into `shares` points with x = 1, 2, .... Any `threshold` of them recover it.
///
/// # Errors
/// [`SplitError`] if the parameters are invalid, or if [`combine`] does not confirm the points.
pub fn split(secret: &[u8; 32], shares: u8, threshold: u8) -> Result<Vec<SharePoint>, SplitError> {
    match (shares, threshold) {
        (0, _) => return Err(SplitError::NoShares),
        (_, 0) => return Err(SplitError::NoThreshold),
        _ if threshold > shares => return Err(SplitError::ThresholdAboveShares),
        _ => {}
    }
    let points: Vec<_> = Sharks(threshold)
        .dealer_rng(secret, &mut KeyRng)
        .take(shares.into())
        .map(|share| SharePoint::from(&share))
        .collect();
    match points.len() == usize::from(shares) && all_recover(&points, threshold, secret) {
        true => Ok(points),
        false => Err(SplitError::WrongShares),
    }
}

/// Whether each of the points recovers `secret` together with `threshold - 1` others.
fn all_recover(points: &[SharePoint], threshold: u8, secret: &[u8; 32]) -> bool {
    let threshold = usize::from(threshold);
    let mut groups = points.chunks_exact(threshold).chain(points.rchunks_exact(threshold).take(1));
    groups.all(|group| combine(group).is_ok_and(|combined| combined.expose().ct_eq(secret).into()))
}

impl From<&Share> for SharePoint {
    fn from(share: &Share) -> Self {
        let y = ShareBytes::filled(|y| y.iter_mut().zip(&share.y).for_each(|(to, from)| *to = from.0));
        Self { x: share.x.0, y }
    }
}

/// The source of new keys, in the type that `sharks` expects.
///
/// Unlike the crate's own generator, it keeps no state from which the coefficients could be found.
struct KeyRng;

impl TryRng for KeyRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.try_next_u64().map(|number| number as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let mut bytes = Zeroizing::new([0; 8]);
        fill_key(&mut bytes[..]);
        Ok(u64::from_le_bytes(*bytes))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        fill_key(bytes);
        Ok(())
    }
}

impl TryCryptoRng for KeyRng {}

/// Recovers the secret from `points`, and uses all of them.
///
/// Too few or wrong points result in a wrong secret. Callers detect this with a commitment.
///
/// # Errors
/// [`CombineError`] if there are no points, or x is 0 or repeated.
pub fn combine(points: &[SharePoint]) -> Result<Kek, CombineError> {
    if points.is_empty() {
        return Err(CombineError::NoShares);
    }
    for (n, point) in points.iter().enumerate() {
        if point.x == 0 {
            return Err(CombineError::ZeroX);
        }
        if points[..n].iter().any(|earlier| earlier.x == point.x) {
            return Err(CombineError::RepeatedX { x: point.x });
        }
    }
    Ok(Kek::filled(|secret| {
        for point in points {
            let weight = weight_at_zero(point.x, points);
            for (secret, y) in secret.iter_mut().zip(point.y.expose()) {
                *secret ^= mul(weight, *y);
            }
        }
    }))
}

/// Returns the Lagrange basis polynomial of `x` at 0.
/// This is the product of `xj / (xj - x)` for all other `xj`.
fn weight_at_zero(x: u8, points: &[SharePoint]) -> u8 {
    let others = points.iter().map(|point| point.x).filter(|other| *other != x);
    others.fold(1, |weight, other| mul(weight, mul(other, invert(other ^ x))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn copy(points: &[&SharePoint]) -> Vec<SharePoint> {
        points.iter().map(|point| SharePoint { x: point.x, y: point.y.duplicate() }).collect()
    }

    fn to_sharks(point: &SharePoint) -> Share {
        Share::try_from(&[&[point.x], &point.y.expose()[..]].concat()[..]).unwrap()
    }

    #[test]
    fn check_of_new_shares_notices_each_wrong_one() {
        let secret: [u8; 32] = crate::secret::random_array();
        for wrong in 0..5 {
            let mut points = split(&secret, 5, 3).unwrap();
            points[wrong].y = ShareBytes::random();
            assert!(!all_recover(&points, 3, &secret), "share {wrong}");
        }
    }

    #[test]
    fn only_enough_shares_recover_the_secret() {
        let secret: [u8; 32] = crate::secret::random_array();
        for threshold in 1..=5 {
            let points = split(&secret, 5, threshold).unwrap();
            assert_eq!(points.iter().map(|point| point.x).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
            for choice in 1_u32..32 {
                let chosen: Vec<_> = points.iter().filter(|point| choice >> (point.x - 1) & 1 == 1).collect();
                let combined = *combine(&copy(&chosen)).unwrap().expose();
                assert_eq!(combined == secret, choice.count_ones() >= u32::from(threshold), "{choice:b}");
            }
        }
    }

    #[test]
    fn single_share_is_the_secret() {
        let points = split(&[0xAB; 32], 1, 1).unwrap();
        assert_eq!((points.len(), points[0].x), (1, 1));
        assert_eq!(*points[0].y.expose(), [0xAB; 32]);
    }

    #[test]
    fn maximum_of_255_shares_works() {
        let secret: [u8; 32] = crate::secret::random_array();
        let points = split(&secret, 255, 255).unwrap();
        assert_eq!(*combine(&points).unwrap().expose(), secret);
        assert_ne!(*combine(&points[1..]).unwrap().expose(), secret);
    }

    #[test]
    fn invalid_parameters_are_refused() {
        assert_eq!(split(&[0; 32], 0, 0).err().unwrap(), SplitError::NoShares);
        assert_eq!(split(&[0; 32], 5, 0).err().unwrap(), SplitError::NoThreshold);
        assert_eq!(split(&[0; 32], 5, 6).err().unwrap(), SplitError::ThresholdAboveShares);
    }

    #[test]
    fn zero_and_repeated_x_are_refused() {
        let point = |x| SharePoint { x, y: ShareBytes::random() };
        assert_eq!(combine(&[]).err().unwrap(), CombineError::NoShares);
        assert_eq!(combine(&[point(1), point(0)]).err().unwrap(), CombineError::ZeroX);
        assert_eq!(combine(&[point(0)]).err().unwrap(), CombineError::ZeroX);
        assert_eq!(combine(&[point(3), point(1), point(3)]).err().unwrap(), CombineError::RepeatedX { x: 3 });
    }

    #[test]
    fn coefficients_include_zero() {
        // With a threshold of 2 and the secret byte 0, the value at x = 1 is the coefficient.
        let mut seen = [false; 256];
        for _ in 0..400 {
            for y in split(&[0; 32], 2, 2).unwrap()[0].y.expose() {
                seen[usize::from(*y)] = true;
            }
        }
        assert!(
            seen.iter().all(|seen| *seen),
            "12,800 draws miss one of 256 values about once in 10^19 runs"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn sharks_combines_our_shares(secret: [u8; 32], threshold in 1_u8..=8, extra in 0_u8..=4) {
            let points = split(&secret, threshold + extra, threshold).unwrap();
            let shares: Vec<_> = points[usize::from(extra)..].iter().map(to_sharks).collect();
            prop_assert_eq!(Sharks(threshold).recover(&shares).unwrap(), secret);
        }

        #[test]
        fn shares_of_sharks_can_be_combined(secret: [u8; 32], threshold in 1_u8..=8, skip in 0_usize..=200) {
            let points: Vec<_> = Sharks(threshold)
                .dealer(&secret)
                .skip(skip)
                .take(usize::from(threshold))
                .map(|share| SharePoint::from(&share))
                .collect();
            prop_assert_eq!(*combine(&points).unwrap().expose(), secret);
        }
    }
}
