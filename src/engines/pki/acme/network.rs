//! Connections to hosts that clients name.
//!
//! A name is resolved once for a connection, which then goes to an address that was checked. So a
//! second DNS answer cannot lead it elsewhere. No proxy is used, because it would resolve the name.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use tokio::{net::TcpStream, time::timeout};

use super::{
    dns,
    problem::{Kind, Problem},
};

/// Time for the connection to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of addresses of a host that are tried.
const MAX_ADDRESSES: usize = 8;
/// The metadata service of EC2. Unlike its IPv4 address, this one is not link-local.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// The resolver of a mount, and the addresses that its challenges may reach.
pub(super) struct Network {
    pub resolver: Option<SocketAddr>,
    pub permitted: Vec<IpNet>,
    pub excluded: Vec<IpNet>,
}

impl Network {
    /// Connects to the first allowed address of a host that answers.
    pub async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, Problem> {
        let addresses = match host.parse() {
            Ok(ip) => vec![ip],
            Err(_) => dns::addresses(self.resolver, host)
                .await
                .map_err(|error| Kind::Dns.because(format!("cannot resolve {host}: {error}")))?,
        };
        let Some(first) = addresses.first() else { return Kind::Dns.fail(format!("{host} has no address")) };
        let mut problem = Kind::RejectedIdentifier.because(format!(
            "challenges must not reach {first}, the address of {host}; see challenge_permitted_ip_ranges \
             and challenge_excluded_ip_ranges in config/acme"
        ));
        let allowed: Vec<_> =
            addresses.into_iter().filter(|ip| self.allows(*ip)).take(MAX_ADDRESSES).collect();
        for ip in allowed {
            let address = SocketAddr::new(ip, port);
            let cause = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no answer".to_owned(),
            };
            problem = Kind::Connection.because(format!("cannot connect to {host} at {address}: {cause}"));
        }
        Err(problem)
    }

    fn allows(&self, ip: IpAddr) -> bool {
        let ip = embedded_ipv4(ip);
        if ip.is_unspecified() || ip.is_multicast() || self.excluded.iter().any(|range| range.contains(&ip)) {
            return false;
        }
        let mut ranges = self.permitted.iter().filter(|range| range.contains(&ip));
        if is_local(ip) {
            // A wide range, such as 0.0.0.0/0, does not show that the operator means these addresses.
            return ranges.any(|range| is_local(range.network()) && is_local(range.broadcast()));
        }
        self.permitted.is_empty() || ranges.next().is_some()
    }
}

/// Parses a range in CIDR notation, or a single address.
pub(super) fn parse_range(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Returns the IPv4 address that a mapped or a NAT64 address (RFC 6052) stands for, or else `ip`.
fn embedded_ipv4(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V6(v6) if v6.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => {
            let [.., a, b, c, d] = v6.octets();
            Ipv4Addr::new(a, b, c, d).into()
        }
        _ => ip.to_canonical(),
    }
}

fn is_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip == EC2_METADATA,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_need_a_range_of_their_own() {
        let local = "127.0.0.1 127.9.9.9 ::1 169.254.169.254 fe80::1 fd00:ec2::254 0.0.0.0 :: 224.0.0.1 \
                     ::ffff:127.0.0.1 ::ffff:0.0.0.0 64:ff9b::169.254.169.254";
        for (permitted, excluded, allowed, refused) in [
            ("", "", "10.0.0.1 192.0.2.1 fd00::1", local),
            ("0.0.0.0/0 ::/0", "", "10.0.0.1 fd00::1", local),
            ("127.0.0.0/8 ::1", "127.0.0.2", "127.0.0.1 ::1", "127.0.0.2 10.0.0.1 169.254.0.1"),
            ("", "10.1.0.0/16", "10.2.0.1", "10.1.0.1 ::ffff:10.1.0.1"),
        ] {
            let ranges = |text: &str| text.split_whitespace().map(|one| parse_range(one).unwrap()).collect();
            let network =
                Network { resolver: None, permitted: ranges(permitted), excluded: ranges(excluded) };
            for (addresses, expected) in [(allowed, true), (refused, false)] {
                for ip in addresses.split_whitespace() {
                    assert_eq!(network.allows(ip.parse().unwrap()), expected, "{ip} with {permitted:?}");
                }
            }
        }
    }
}
