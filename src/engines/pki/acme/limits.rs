//! Limits on the work and the records that clients without a token can cause.

use std::collections::HashMap;

use bincode::{Decode, Encode};
use keystead_limits::client_network;
use parking_lot::Mutex;

use super::{
    ACME,
    problem::{Error, Kind, Problem},
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, client_address, record::record},
};

/// The period in which requests are counted.
pub(super) const WINDOW_S: u64 = 10;
/// Maximum number of runs of signed requests of one address in a period.
const MAX_REQUESTS: u32 = 3_000;
/// Maximum numbers of reservations.
const MAX_PER_ACCOUNT: u64 = 300;
const MAX_PER_ADDRESS: u64 = 1_000;
const MAX_PER_MOUNT: u64 = 20_000;
const RESERVED: &str = "reserved";

/// A record whose path says everything.
#[derive(Encode, Decode)]
pub(super) struct Mark;
record!(Mark);

/// The number of the current period, and the signed requests of each address in it.
#[derive(Default)]
pub(super) struct RequestCounts(Mutex<(u64, HashMap<String, u32>)>);

impl RequestCounts {
    /// Counts a request. Fails if its address has sent too many.
    pub fn add(&self, address: String, now_ms: u64) -> Result<(), Problem> {
        let (window, counts) = &mut *self.0.lock();
        let current = now_ms / 1_000 / WINDOW_S;
        if current != *window {
            (*window, *counts) = (current, HashMap::new());
        }
        let count = counts.entry(address).or_default();
        if *count == MAX_REQUESTS {
            return Kind::RateLimited.fail("too many requests from this address; try again in ten seconds");
        }
        *count += 1;
        Ok(())
    }
}

/// Returns the address of the client; for IPv6 that of its network.
pub(super) fn address_of(request: &EngineRequest<'_>) -> String {
    let ip = client_address::ip(&request.original.client_address);
    ip.map_or_else(|| "local".to_owned(), |ip| client_network(ip).to_string())
}

/// Counts an order or a new account until it has led to a certificate.
///
/// It has a mark in a folder for each limit. Concurrent requests can exceed a limit slightly.
#[derive(Default, Encode, Decode)]
pub(super) struct Reservation {
    folders: Vec<String>,
}

impl Reservation {
    /// Reserves room for the object `id` of an account.
    ///
    /// An account with an external binding has only its own limit, so that others cannot lock it out.
    pub fn new(
        id: &str,
        account: &str,
        is_bound: bool,
        request: &EngineRequest<'_>,
        view: &mut MountView,
    ) -> Result<Self, Error> {
        let mut limits = vec![("account", account.to_owned(), MAX_PER_ACCOUNT)];
        if !is_bound {
            limits.push(("address", address_of(request), MAX_PER_ADDRESS));
            limits.push(("mount", "all".to_owned(), MAX_PER_MOUNT));
        }
        for (owner, folder, max) in &limits {
            if view.count(&[ACME, RESERVED, folder])? >= *max {
                return Kind::RateLimited.fail(format!(
                    "this {owner} has {max} orders or new accounts without a certificate; finish them, or wait \
                     up to a day"
                ));
            }
        }
        let folders: Vec<_> = limits.into_iter().map(|(_, folder, _)| folder).collect();
        folders.iter().try_for_each(|folder| view.put(&[ACME, RESERVED, folder, id], &Mark))?;
        Ok(Self { folders })
    }

    /// Frees the room of the object `id`. Returns false if that was done before.
    pub fn release(&mut self, id: &str, view: &mut MountView) -> Result<bool, ApiError> {
        let folders = std::mem::take(&mut self.folders);
        folders.iter().try_for_each(|folder| view.delete(&[ACME, RESERVED, folder, id]))?;
        Ok(!folders.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_limited_for_each_address_and_period() {
        let counts = RequestCounts::default();
        (0..MAX_REQUESTS).for_each(|_| counts.add("a".to_owned(), 0).unwrap());
        assert_eq!(counts.add("a".to_owned(), 9_999).unwrap_err().kind, Kind::RateLimited);
        counts.add("b".to_owned(), 9_999).unwrap();
        counts.add("a".to_owned(), 10_000).unwrap();
    }
}
