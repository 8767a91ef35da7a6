//! List of client addresses that are allowed to connect.

use std::fmt;
use std::net::IpAddr;

use bincode::{Decode, Encode};

use super::IpRange;

/// The IP addresses and ranges of allowed clients. An empty list allows all clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct AllowList(Vec<IpRange>);

impl AllowList {
    /// Maximum number of entries.
    pub const MAX_ENTRIES: usize = 1_024;

    /// Parses a list of IP addresses and ranges.
    ///
    /// # Errors
    /// A phrase that follows the name of the key. A range of all addresses is refused, because it
    /// would look like a restriction and have no effect.
    pub fn parse(entries: &[String]) -> Result<Self, String> {
        if entries.len() > Self::MAX_ENTRIES {
            return Err(format!("has {} entries; the maximum is {}", entries.len(), Self::MAX_ENTRIES));
        }
        let mut ranges = Vec::with_capacity(entries.len());
        for entry in entries {
            let range = IpRange::parse(entry)?;
            if range.prefix_bits == 0 {
                return Err(format!("has {range}, which allows all clients; leave the list empty for that"));
            }
            ranges.push(range);
        }
        Ok(Self(ranges))
    }

    /// Whether a client with this address is allowed. IPv4-mapped IPv6 addresses count as IPv4.
    #[must_use]
    pub fn admits(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.is_empty() || self.0.iter().any(|range| range.contains(address))
    }

    /// Whether the list is empty, so that all clients are allowed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the addresses and ranges as text.
    #[must_use]
    pub fn entries(&self) -> Vec<String> {
        self.0.iter().map(IpRange::to_string).collect()
    }
}

impl fmt::Display for IpRange {
    /// The form that [`IpRange::parse`] accepts. A single address has no prefix length.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let alone = if self.address.is_ipv4() { 32 } else { 128 };
        match self.prefix_bits {
            bits if bits == alone => write!(f, "{}", self.address),
            bits => write!(f, "{}/{bits}", self.address),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(entries: &[&str]) -> Result<AllowList, String> {
        AllowList::parse(&entries.iter().map(|entry| (*entry).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn empty_list_allows_all_clients() {
        let entries = ["10.0.0.0/8", "192.0.2.7", "fd00::/8", "::1"];
        let some = list(&entries).unwrap();
        assert_eq!(some.entries(), entries);
        let admits = |list: &AllowList, address: &str| list.admits(address.parse().unwrap());
        for (address, admitted) in [
            ("10.255.0.1", true),
            ("::ffff:10.255.0.1", true),
            ("192.0.2.7", true),
            ("192.0.2.8", false),
            ("127.0.0.1", false),
            ("fd12::1", true),
            ("fe80::1", false),
        ] {
            assert_eq!(admits(&some, address), admitted, "{address}");
        }
        let none = list(&[]).unwrap();
        assert!(none.is_empty() && admits(&none, "203.0.113.1"));
    }

    #[test]
    fn range_of_all_addresses_is_refused() {
        for entry in ["0.0.0.0/0", "::/0", "10.0.0.0/0"] {
            let refused = list(&["10.0.0.1", entry]).unwrap_err();
            assert!(refused.contains(entry) && refused.contains("leave the list empty"), "{refused}");
        }
        assert!(list(&["10.0.0.0/33"]).is_err() && list(&["host"]).is_err());
        let many = |count: u32| -> Vec<String> {
            (1..=count).map(|number| std::net::Ipv4Addr::from(number).to_string()).collect()
        };
        assert!(AllowList::parse(&many(1_024)).is_ok() && AllowList::parse(&many(1_025)).is_err());
    }
}
