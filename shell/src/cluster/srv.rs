//! Looks up the initial members in the SRV records `_etcd-server-ssl._tcp` and `_etcd-server._tcp` of a domain.

use std::hash::{BuildHasher, RandomState};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

use super::discovery::Members;
use super::peer_urls::Resolver;
use crate::config::Url;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The name servers in `/etc/resolv.conf`. The search list is not used, so domains must be fully qualified.
pub(super) fn name_servers() -> Vec<SocketAddr> {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let named = text.lines().filter_map(|line| {
        line.strip_prefix("nameserver")?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    });
    named.map(|address| SocketAddr::new(address, 53)).collect()
}

/// Returns the peer URLs in the SRV records. Any failed lookup is an error, because members that see different lists
/// would bootstrap different clusters.
pub(super) fn peer_urls(servers: &[SocketAddr], domain: &str, suffix: &str) -> Result<Vec<Url>> {
    let mut urls = Vec::new();
    for (service, scheme) in [("etcd-server-ssl", "https"), ("etcd-server", "http")] {
        let name = format!("_{service}{suffix}._tcp.{domain}");
        let mut found = Err(anyhow!("/etc/resolv.conf has no name server"));
        for server in servers.iter().chain(servers) {
            found = found.or_else(|_| look_up(*server, &name));
        }
        for target in found.with_context(|| format!("cannot look up {name}"))? {
            urls.push(format!("{scheme}://{target}").parse().context(target)?);
        }
    }
    Ok(urls)
}

/// Names the members: this member gets `name`, and every other member is named after its URL.
pub(super) fn name_members(urls: Vec<Url>, name: &str, advertised: &[Url]) -> Result<Members> {
    let mut resolver = Resolver::new(Duration::ZERO);
    let is_own = |at: &usize| advertised.iter().any(|it| resolver.is_same(it, &urls[*at]));
    // A second record would be a voter that never starts.
    let own: Vec<usize> = (0..urls.len()).filter(is_own).collect();
    let [own] = own[..] else {
        bail!(
            "{} of its {} SRV records lead to --initial-advertise-peer-urls, but exactly one must",
            own.len(),
            urls.len()
        );
    };
    let named = urls.into_iter().enumerate().map(|(at, url)| {
        (
            if at == own {
                name.to_owned()
            } else {
                url.to_string()
            },
            vec![url],
        )
    });
    Ok(named.collect())
}

/// Each record as `host:port`.
fn look_up(server: SocketAddr, name: &str) -> Result<Vec<String>> {
    let mut query = Packet::new_query(u16::try_from(RandomState::new().hash_one(name) >> 48)?);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(
        Name::new(name)?,
        TYPE::SRV.into(),
        CLASS::IN.into(),
        false,
    ));
    let response = exchange(server, &query.build_bytes_vec()?)?;
    let response = Packet::parse(&response)?;
    if response.id() != query.id()
        || ![RCODE::NoError, RCODE::NameError].contains(&response.rcode())
    {
        bail!("{server} answers {:?}", response.rcode());
    }
    let targets = response
        .answers
        .iter()
        .filter_map(|answer| match &answer.rdata {
            RData::SRV(record) => {
                Some(format!("{}:{}", record.target, record.port).to_ascii_lowercase())
            }
            _ => None,
        });
    Ok(targets.collect())
}

/// By UDP, and again by TCP if the response did not fit.
fn exchange(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    const HEADER_BYTES: usize = 12;
    let udp = UdpSocket::bind(if server.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    })?;
    udp.set_read_timeout(Some(TIMEOUT))?;
    udp.connect(server)?;
    udp.send(query)?;
    let mut response = vec![0; u16::MAX.into()];
    let mut length = udp.recv(&mut response)?;
    if header_buffer::has_flags(&response, PacketFlag::TRUNCATION)? {
        let (mut tcp, mut prefix) = (TcpStream::connect_timeout(&server, TIMEOUT)?, [0; 2]);
        tcp.set_read_timeout(Some(TIMEOUT))?;
        tcp.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), query].concat())?;
        tcp.read_exact(&mut prefix)?;
        length = u16::from_be_bytes(prefix).into();
        tcp.read_exact(&mut response[..length])?;
    }
    response.truncate(length);
    ensure!(length >= HEADER_BYTES, "the response is too short");
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use metastore_test_support::server_process::free_addresses;
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::SRV;

    use super::*;

    fn answer(query: &[u8], is_udp: bool) -> Vec<u8> {
        let mut reply = Packet::parse(query).unwrap().into_reply();
        let name = reply.questions[0].qname.clone();
        match (
            name.to_string() == "_etcd-server-blue._tcp.example.test",
            is_udp,
        ) {
            (false, _) => *reply.rcode_mut() = RCODE::NameError,
            (true, true) => reply.set_flags(PacketFlag::TRUNCATION),
            (true, false) => {
                for port in [1, 2] {
                    let record = SRV {
                        priority: 0,
                        weight: 0,
                        port,
                        target: Name::new("localhost").unwrap(),
                    };
                    reply.answers.push(ResourceRecord::new(
                        name.clone(),
                        CLASS::IN,
                        60,
                        RData::SRV(record),
                    ));
                }
            }
        }
        reply.build_bytes_vec_compressed().unwrap()
    }

    #[test]
    fn a_member_finds_itself_by_address_in_records_that_need_tcp() {
        let servers = free_addresses(2);
        let (udp, tcp) = (
            UdpSocket::bind(servers[1]).unwrap(),
            TcpListener::bind(servers[1]).unwrap(),
        );
        std::thread::spawn(move || {
            let mut query = [0; 512];
            for _ in 0..2 {
                let (length, from) = udp.recv_from(&mut query).unwrap();
                udp.send_to(&answer(&query[..length], true), from).unwrap();
            }
            let mut stream = tcp.accept().unwrap().0;
            let length = stream.read(&mut query).unwrap();
            let reply = answer(&query[2..length], false);
            stream
                .write_all(
                    &[
                        &u16::try_from(reply.len()).unwrap().to_be_bytes(),
                        &reply[..],
                    ]
                    .concat(),
                )
                .unwrap();
        });
        let urls = peer_urls(&servers, "example.test", "-blue").expect("the second server answers");
        let members = |own: &str| name_members(urls.clone(), "me", &[own.parse().unwrap()]);
        assert_eq!(
            members("http://127.0.0.1:2")
                .unwrap()
                .keys()
                .collect::<Vec<_>>(),
            ["http://localhost:1", "me"]
        );
        assert!(members("https://127.0.0.1:2").is_err());
        assert!(name_members(urls.clone(), "me", &urls).is_err());
        assert!(peer_urls(&servers[..1], "example.test", "").is_err());
    }
}
