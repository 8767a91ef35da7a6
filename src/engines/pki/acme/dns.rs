//! Questions to a recursive DNS resolver (RFC 1035). Nothing is cached.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, rdata::RData};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket, lookup_host},
    time::timeout,
};

use crate::secret::random_array;

/// Time for the answer of one server.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the addresses of a host. Without a `resolver`, it asks the operating system.
pub(super) async fn addresses(resolver: Option<SocketAddr>, host: &str) -> io::Result<Vec<IpAddr>> {
    let Some(server) = resolver else {
        return Ok(lookup_host((host, 0)).await?.map(|address| address.ip()).collect());
    };
    let records = match tokio::join!(ask(server, host, TYPE::A), ask(server, host, TYPE::AAAA)) {
        (Err(error), Err(_)) => return Err(error),
        (v4, v6) => v4.into_iter().chain(v6).flatten(),
    };
    let address = |record| match record {
        RData::A(record) => Some(IpAddr::V4(record.into())),
        RData::AAAA(record) => Some(IpAddr::V6(record.into())),
        _ => None,
    };
    Ok(records.filter_map(address).collect())
}

/// Returns the TXT records of a name. Without a `resolver`, it asks those of `/etc/resolv.conf`.
pub(super) async fn texts(resolver: Option<SocketAddr>, name: &str) -> io::Result<Vec<String>> {
    let servers = match resolver {
        Some(server) => vec![server],
        None => name_servers(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default()),
    };
    let text = |record| if let RData::TXT(text) = record { String::try_from(text).ok() } else { None };
    let mut failure = io::Error::other("/etc/resolv.conf names no server; set dns_resolver in config/acme");
    for server in servers {
        match ask(server, name, TYPE::TXT).await {
            Ok(records) => return Ok(records.into_iter().filter_map(text).collect()),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let ip = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    resolv_conf.lines().filter_map(ip).map(|ip| SocketAddr::new(ip, 53)).collect()
}

/// Returns the records of the answer. The resolver has followed each CNAME.
async fn ask(server: SocketAddr, name: &str, kind: TYPE) -> io::Result<Vec<RData<'static>>> {
    let mut query = Packet::new_query(u16::from_be_bytes(random_array()));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(io::Error::other)?;
    query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    let bytes = query.build_bytes_vec().map_err(io::Error::other)?;
    let reply = timeout(TIMEOUT, exchange(server, &bytes)).await;
    records(&query, &reply.map_err(|_| io::Error::other("the resolver does not answer"))??)
}

/// Sends a query over UDP, and again over TCP if the reply was truncated.
async fn exchange(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut reply = Vec::with_capacity(4_096);
    socket.recv_buf(&mut reply).await?;
    if Packet::parse(&reply).is_ok_and(|reply| !reply.has_flags(PacketFlag::TRUNCATION)) {
        return Ok(reply);
    }
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    reply.resize(stream.read_u16().await?.into(), 0);
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

fn records(query: &Packet<'_>, reply: &[u8]) -> io::Result<Vec<RData<'static>>> {
    let reply = Packet::parse(reply).map_err(io::Error::other)?;
    let asked = |packet: &Packet<'_>| {
        let question = packet.questions.first();
        (packet.id(), question.map(|question| (question.qname.to_string().to_lowercase(), question.qtype)))
    };
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("the resolver answers {:?}", reply.rcode())));
    }
    if !reply.has_flags(PacketFlag::RESPONSE) || asked(&reply) != asked(query) {
        return Err(io::Error::other("the resolver answers another question"));
    }
    Ok(reply.answers.into_iter().map(|record| record.rdata.into_owned()).collect())
}

#[cfg(test)]
mod tests {
    use keystead_fuzz::{Bounds, check};

    use super::*;

    /// The TXT record `hi` of the name `a`, for the query 7.
    const REPLY: &[u8] = b"\0\x07\x81\x80\0\x01\0\x01\0\0\0\0\x01a\0\0\x10\0\x01\
        \xc0\x0c\0\x10\0\x01\0\0\0\0\0\x03\x02hi";

    #[test]
    fn name_servers_are_read_from_resolv_conf() {
        let servers =
            name_servers("#nameserver 10.0.0.9\nsearch a\nnameserver 10.0.0.1 # b\nnameserver\t::1");
        assert_eq!(format!("{servers:?}"), "[10.0.0.1:53, [::1]:53]");
    }

    #[test]
    fn fuzz_dns_replies() {
        check!(
            vec![REPLY.to_vec()],
            Bounds { base_bytes: 64 << 10, bytes_per_byte: 1_024 },
            |input: &[u8]| {
                match records(&Packet::parse(REPLY).unwrap(), input) {
                    Ok(_) => assert_eq!(input[..2], REPLY[..2]),
                    Err(_) => assert_ne!(input, REPLY),
                }
            }
        );
    }
}
