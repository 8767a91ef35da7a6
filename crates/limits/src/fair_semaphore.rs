//! A semaphore with a dynamic limit for each client address.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;

/// A semaphore with a limit for all clients together and one for each client address.
/// The counted resource is for example connections or bytes.
///
/// The limit per address shrinks as the resource runs out: no address may hold more than is still
/// free. So one address can take at most half of what is free, and with `n` greedy addresses each
/// ends up with one part in `n + 1`. This is the dynamic threshold of Choudhury and Hahne (IEEE/ACM
/// Transactions on Networking 6, 1998).
pub struct FairSemaphore {
    total: usize,
    per_address: usize,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    /// Only addresses that hold a permit.
    by_address: HashMap<IpAddr, usize>,
}

/// Error of a [`FairSemaphore`]: all units are in use, or too many by this client address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too much is in use already")]
pub struct LimitReached;

/// Units that were acquired from a [`FairSemaphore`]. Dropping it releases them.
pub struct FairPermit {
    semaphore: Arc<FairSemaphore>,
    address: Option<IpAddr>,
    amount: usize,
}

impl FairSemaphore {
    /// Creates a semaphore of `total` units, of which one address may hold `per_address`.
    #[must_use]
    pub fn new(total: usize, per_address: usize) -> Arc<Self> {
        Arc::new(Self { total, per_address, usage: Mutex::default() })
    }

    /// Acquires `amount` units for a client address, without waiting.
    ///
    /// Without an address only the total is limited. This is for proxies, which connect for many
    /// clients.
    ///
    /// # Errors
    /// [`LimitReached`].
    pub fn try_acquire(
        self: &Arc<Self>,
        address: Option<IpAddr>,
        amount: usize,
    ) -> Result<FairPermit, LimitReached> {
        let address = address.map(client_network);
        let mut permit = FairPermit { semaphore: Arc::clone(self), address, amount: 0 };
        permit.try_grow(amount)?;
        Ok(permit)
    }

    /// Returns the number of units that all clients hold.
    #[must_use]
    pub fn in_use(&self) -> usize {
        self.usage.lock().total
    }
}

impl FairPermit {
    /// Acquires `more` units for the client address of this permit, without waiting.
    ///
    /// # Errors
    /// [`LimitReached`]; the permit keeps its former size.
    pub fn try_grow(&mut self, more: usize) -> Result<(), LimitReached> {
        let mut usage = self.semaphore.usage.lock();
        let free = self.semaphore.total.saturating_sub(usage.total).checked_sub(more).ok_or(LimitReached)?;
        if let Some(address) = self.address {
            let held = usage.by_address.get(&address).copied().unwrap_or(0) + more;
            if held > self.semaphore.per_address || held > free + 1 {
                return Err(LimitReached);
            }
            usage.by_address.insert(address, held);
        }
        usage.total += more;
        self.amount += more;
        Ok(())
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let mut usage = self.semaphore.usage.lock();
        usage.total -= self.amount;
        if let Some(address) = self.address
            && let Some(held) = usage.by_address.get_mut(&address)
        {
            *held -= self.amount;
            if *held == 0 {
                usage.by_address.remove(&address);
            }
        }
    }
}

/// Returns the network that counts as one client: an IPv4 address, or the /64 of an IPv6 address.
///
/// A single IPv6 host usually has a whole /64 to itself.
#[must_use]
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u8) -> Option<IpAddr> {
        Some(IpAddr::from([10, 0, 0, n]))
    }

    /// Acquires single units until the semaphore refuses.
    fn acquire_all(semaphore: &Arc<FairSemaphore>, address: Option<IpAddr>) -> Vec<FairPermit> {
        std::iter::from_fn(|| semaphore.try_acquire(address, 1).ok()).collect()
    }

    #[test]
    fn address_can_reuse_what_it_released() {
        let semaphore = FairSemaphore::new(100, 10);
        let mut permits = acquire_all(&semaphore, address(1));
        assert_eq!((permits.len(), semaphore.in_use()), (10, 10));
        permits.pop();
        assert!(semaphore.try_acquire(address(1), 1).is_ok());
        drop(permits);
        assert_eq!(semaphore.in_use(), 0);
        assert!(semaphore.usage.lock().by_address.is_empty(), "addresses without permits are forgotten");
    }

    #[test]
    fn greedy_addresses_leave_a_share_for_the_next_one() {
        let semaphore = FairSemaphore::new(1_000, 1_000);
        let mut permits = Vec::new();
        let mut free_before = 1_000;
        for n in 0..8 {
            permits.push(acquire_all(&semaphore, address(n)));
            let free = 1_000 - semaphore.in_use();
            assert!(free + 1 >= free_before / 2, "address {n} found {free_before} and left {free}");
            assert!(semaphore.try_acquire(address(100), 1).is_ok());
            free_before = free;
        }
        // The others get what the first address releases: it gets nothing while it holds the most.
        permits[0].truncate(300);
        assert_eq!(semaphore.try_acquire(address(0), 1).err(), Some(LimitReached));
        assert!(semaphore.try_acquire(address(7), 90).is_ok());
    }

    #[test]
    fn total_limits_clients_with_and_without_address() {
        let semaphore = FairSemaphore::new(5, 100);
        let permits = acquire_all(&semaphore, None);
        assert_eq!(permits.len(), 5);
        assert_eq!(semaphore.try_acquire(address(1), 1).err(), Some(LimitReached));
    }

    #[test]
    fn permit_that_cannot_grow_keeps_its_size() {
        let semaphore = FairSemaphore::new(100, 30);
        let mut permit = semaphore.try_acquire(address(1), 20).unwrap();
        assert_eq!(permit.try_grow(11), Err(LimitReached));
        assert_eq!(permit.try_grow(usize::MAX), Err(LimitReached));
        assert_eq!(permit.try_grow(10), Ok(()));
        drop(permit);
        assert_eq!(semaphore.in_use(), 0);
    }

    #[test]
    fn ipv6_network_and_ipv4_mapped_address_count_as_one_client() {
        let semaphore = FairSemaphore::new(100, 1);
        let one: IpAddr = "2001:db8:1:2::1".parse().unwrap();
        let other: IpAddr = "2001:db8:1:2:ffff::9".parse().unwrap();
        let _permit = semaphore.try_acquire(Some(one), 1).unwrap();
        assert!(semaphore.try_acquire(Some(other), 1).is_err());
        assert!(semaphore.try_acquire("2001:db8:1:3::1".parse().ok(), 1).is_ok());
        let _mapped = semaphore.try_acquire("::ffff:10.0.0.1".parse().ok(), 1).unwrap();
        assert!(semaphore.try_acquire(address(1), 1).is_err());
    }
}
