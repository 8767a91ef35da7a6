//! Compares client addresses with the CIDR ranges that tokens and roles are bound to.

use std::net::{IpAddr, SocketAddr};

use crate::config::IpRange;

/// Returns the IP address in `address:port`. `None` for a host name or the client of a Unix socket.
pub fn ip(client_address: &str) -> Option<IpAddr> {
    client_address.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical())
}

/// Whether a client address (`address:port`) is in one of the CIDR ranges, or there are no ranges.
///
/// An invalid address is in no range.
pub fn matches_cidrs(ranges: &[String], client_address: &str) -> bool {
    if ranges.is_empty() {
        return true;
    }
    let Some(ip) = ip(client_address) else { return false };
    ranges.iter().any(|range| IpRange::parse(range).is_ok_and(|range| range.contains(ip)))
}

/// Removes the mask from each range that is a single address, as Vault does in `token_bound_cidrs`.
pub fn without_host_masks(ranges: &[String]) -> Vec<String> {
    let without_mask = |range: &String| {
        let mask = if range.contains(':') { "/128" } else { "/32" };
        range.strip_suffix(mask).unwrap_or(range).to_owned()
    };
    ranges.iter().map(without_mask).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_ranges_are_matched() {
        let ranges = ["10.0.0.0/8".to_owned(), "::1".to_owned()];
        for (address, matches) in [
            ("10.2.3.4:99", true),
            ("[::ffff:10.2.3.4]:99", true),
            ("[::1]:99", true),
            ("11.0.0.1:99", false),
            ("10.2.3.4", false),
            ("@", false),
        ] {
            assert_eq!(matches_cidrs(&ranges, address), matches, "{address}");
        }
        assert!(matches_cidrs(&[], "@"));
    }
}
