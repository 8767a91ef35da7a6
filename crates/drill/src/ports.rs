//! Free ports on loopback.
//!
//! The ports are below the range of ephemeral ports. Otherwise an outgoing connection could take
//! the port of a node that is restarting. No port is returned twice. Tests that run at the same
//! time use different ranges, selected by the slot number of cargo-nextest.

use std::{
    collections::HashSet,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::{Mutex, PoisonError},
};

use crate::{Error, Result};

const FIRST: u16 = 18_000;
/// Ports of one slot.
const COUNT: u16 = 875;
const SLOTS: u16 = 16;
const TRIES: usize = 1_000;

static GIVEN: Mutex<Option<HashSet<u16>>> = Mutex::new(None);

/// Returns an address on 127.0.0.1 with a free port. No port is returned twice.
///
/// # Errors
/// [`Error::Broken`] if 1000 ports were all in use.
pub fn free() -> Result<SocketAddr> {
    let mut given = GIVEN.lock().unwrap_or_else(PoisonError::into_inner);
    let given = given.get_or_insert_default();
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").ok().and_then(|slot| slot.parse::<u16>().ok());
    // Other processes, such as a drill that a test has started, use the upper half of the ranges.
    let by_process =
        SLOTS / 2 + u16::try_from(std::process::id() % u32::from(SLOTS / 2)).expect("it is small");
    // `cargo test` runs all tests in one process, which continues in the next range when half of
    // one is used.
    let used_slots = u16::try_from(given.len()).expect("ports have 16 bits") / (COUNT / 2);
    let first = FIRST + (slot.unwrap_or(by_process) + used_slots) % SLOTS * COUNT;
    for _ in 0..TRIES {
        let mut random = [0; 2];
        getrandom::fill(&mut random).expect("the system's generator works");
        let port = first + u16::from_be_bytes(random) % COUNT;
        let address = loopback(port);
        if !given.contains(&port) && TcpListener::bind(address).is_ok() {
            given.insert(port);
            return Ok(address);
        }
    }
    Err(Error::Broken(format!("no free port in {TRIES} tries")))
}

/// Returns the first of `count` free ports whose numbers differ by `step`.
/// A development cluster needs such a row.
///
/// # Errors
/// As [`free`].
pub fn free_row(count: u16, step: u16) -> Result<SocketAddr> {
    for _ in 0..TRIES {
        let first = free()?;
        let others = (1..count * step).map(|above| first.port() + above);
        let mut given = GIVEN.lock().unwrap_or_else(PoisonError::into_inner);
        let given = given.get_or_insert_default();
        if others.clone().all(|port| !given.contains(&port) && TcpListener::bind(loopback(port)).is_ok()) {
            given.extend(others);
            return Ok(first);
        }
    }
    Err(Error::Broken("no free row of ports".into()))
}

/// Returns the address of a port on 127.0.0.1.
pub fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_unique_and_not_ephemeral() {
        let mut seen = HashSet::new();
        for _ in 0..2 * COUNT {
            let port = free().unwrap().port();
            assert!(port < 32_768);
            assert!(seen.insert(port));
        }
    }
}
