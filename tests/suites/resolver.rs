//! The resolver at a network's gateway, queried with datagrams from containers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, ensure};
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Cluster, Lab, netns};

const A: u16 = 1;
const PTR: u16 = 12;
const AAAA: u16 = 28;

/// Number of queries for an alias.
const ASKED: usize = 40;

/// A socket in a container, and the address of its resolver.
struct Asker {
    socket: UdpSocket,
    next: u16,
}

/// A response: its code, whether it is truncated, and the data of its records.
#[derive(Debug)]
struct Answer {
    code: u8,
    is_truncated: bool,
    records: Vec<Vec<u8>>,
}

impl Asker {
    fn new(lab: &Lab, container: &str, resolver: &str) -> Asker {
        let resolver: SocketAddr = (resolver.parse::<IpAddr>().unwrap(), 53).into();
        let any: SocketAddr = match resolver {
            SocketAddr::V4(_) => "0.0.0.0:0".parse().unwrap(),
            SocketAddr::V6(_) => "[::]:0".parse().unwrap(),
        };
        let socket = netns::inside(&lab.netns(container), || UdpSocket::bind(any)).unwrap();
        socket.connect(resolver).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        Asker { socket, next: 1 }
    }

    /// Sends a query with the next ID, and repeats it if a datagram is lost.
    fn ask(&mut self, name: &str, kind: u16) -> Answer {
        self.next = self.next.wrapping_add(1);
        let query = query(self.next, name, kind);
        eventually(&format!("an answer to {name}"), || {
            self.socket.send(&query)?;
            let mut reply = [0; 2048];
            let bytes = self.socket.recv(&mut reply).context("no answer")?;
            ensure!(reply[..2] == query[..2], "an answer to another question");
            Ok(parse(&reply[..bytes], query.len()))
        })
    }

    fn addresses(&mut self, name: &str, kind: u16) -> Vec<IpAddr> {
        let answer = self.ask(name, kind);
        assert!(answer.code == 0 && !answer.is_truncated, "{name}: {answer:?}");
        answer.records.iter().map(|data| ip(data)).collect()
    }

    /// Resolves an address to its name.
    fn name(&mut self, address: IpAddr) -> Result<String, u8> {
        let answer = self.ask(&reverse(address), PTR);
        let Some(mut data) = answer.records.first().map(Vec::as_slice) else { return Err(answer.code) };
        let mut labels = Vec::new();
        while let Some((length, rest)) = data.split_first().filter(|(length, _)| **length > 0) {
            let (label, rest) = rest.split_at(usize::from(*length));
            labels.push(String::from_utf8_lossy(label).into_owned());
            data = rest;
        }
        Ok(labels.join("."))
    }
}

fn query(id: u16, name: &str, kind: u16) -> Vec<u8> {
    let mut query = id.to_be_bytes().to_vec();
    query.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    query.push(0);
    query.extend([kind.to_be_bytes(), [0, 1]].concat());
    query
}

/// Parses the records of a response, whose names must be pointers of two bytes.
fn parse(reply: &[u8], mut at: usize) -> Answer {
    let mut records = Vec::new();
    for _ in 0..u16::from_be_bytes([reply[6], reply[7]]) {
        let bytes = usize::from(u16::from_be_bytes([reply[at + 10], reply[at + 11]]));
        records.push(reply[at + 12..at + 12 + bytes].to_vec());
        at += 12 + bytes;
    }
    assert_eq!(at, reply.len(), "{reply:?}");
    Answer { code: reply[3] & 0xf, is_truncated: reply[2] & 2 != 0, records }
}

fn ip(data: &[u8]) -> IpAddr {
    match <[u8; 4]>::try_from(data) {
        Ok(four) => four.into(),
        Err(_) => <[u8; 16]>::try_from(data).unwrap().into(),
    }
}

fn reverse(address: IpAddr) -> String {
    let (digits, end): (Vec<String>, _) = match address {
        IpAddr::V4(ip) => (ip.octets().iter().map(u8::to_string).collect(), "in-addr.arpa"),
        IpAddr::V6(ip) => {
            let nibbles = ip.octets().into_iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
            (nibbles.map(|nibble| format!("{nibble:x}")).collect(), "ip6.arpa")
        }
    };
    let mut digits = digits;
    digits.reverse();
    format!("{}.{end}", digits.join("."))
}

/// IPv4 and IPv6 addresses of a container in a network.
fn addresses_of(lab: &Lab, container: &str, network: &str) -> [IpAddr; 2] {
    let settings = lab.endpoint(container, network);
    [settings.ip_address, settings.global_ipv6_address].map(|text| text.parse().unwrap())
}

/// Resolves an alias repeatedly and checks that each response has all addresses, and that the first one
/// varies.
fn check_alias(asker: &mut Asker, alias: &str, expected: &BTreeSet<IpAddr>) {
    for kind in [A, AAAA] {
        let family = |ip: &&IpAddr| ip.is_ipv4() == (kind == A);
        let expected: BTreeSet<IpAddr> = expected.iter().filter(family).copied().collect();
        let mut first: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for _ in 0..ASKED {
            let told = asker.addresses(alias, kind);
            assert_eq!(told.iter().copied().collect::<BTreeSet<_>>(), expected, "all of them");
            assert_eq!(told.len(), expected.len(), "each once");
            *first.entry(told[0]).or_default() += 1;
        }
        assert!(first.len() * 2 >= expected.len(), "the first one changes: {first:?}");
    }
}

#[test]
fn an_alias_names_twelve_containers_on_two_hosts() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let subnets = ["--ipv6", "--subnet=10.3.0.0/24", "--subnet=fd03::/64"];
    one.ok(&[&["network", "create", "-d", "overlay"], &subnets[..], &["net"]].concat());
    cluster.wait_until_equal();
    let mut expected = BTreeSet::new();
    for n in 0..12 {
        let (lab, name) = (&cluster.labs[n % 2], format!("c{n}"));
        lab.run_idle(&name, &["--net=net", "--network-alias=web"]);
        expected.extend(addresses_of(lab, &name, "net"));
    }
    cluster.wait_until_equal();
    for (lab, container, resolver) in [(one, "c0", "10.3.0.1"), (two, "c1", "fd03::1")] {
        let mut asker = Asker::new(lab, container, resolver);
        wait_until("the host knows all containers", || asker.addresses("web", A).len(), |told| *told == 12);
        check_alias(&mut asker, "web", &expected);
        check_alias(&mut asker, "web.net", &expected);
        // Containers of both hosts can be resolved.
        for (lab, name) in [(one, "c2"), (two, "c3")] {
            for address in addresses_of(lab, name, "net") {
                assert_eq!(asker.name(address), Ok(format!("{name}.net")), "{address}");
            }
        }
    }
}

#[test]
fn addresses_have_names_while_somebody_has_them() {
    let lab = Lab::new();
    let subnets = ["--ipv6", "--subnet=10.3.0.0/24", "--subnet=fd03::/64"];
    lab.ok(&[&["network", "create"], &subnets[..], &["Net-1"]].concat());
    lab.run_idle("a", &["--net=Net-1"]);
    let id = lab.run_idle("Web.One", &["--net=Net-1", "--network-alias=front"]);
    let elsewhere = lab.run_idle("elsewhere", &[]);
    let mut asker = Asker::new(&lab, "a", "10.3.0.1");
    let [four, six] = addresses_of(&lab, "Web.One", "Net-1");
    for address in [four, six] {
        assert_eq!(asker.name(address), Ok("Web.One.Net-1".into()), "as it is written");
    }
    // Each name resolves to the address, and the address back to the name.
    for name in ["Web.One.Net-1", "web.one.net-1", "front", &id[..12], &format!("{}.net-1", &id[..12])] {
        assert_eq!(asker.addresses(name, A), [four], "{name}");
        assert_eq!(asker.addresses(name, AAAA), [six], "{name}");
    }
    // The machine cannot reach any upstream DNS server.
    const SERVER_FAILURE: u8 = 2;
    const NO_SUCH_NAME: u8 = 3;
    for (address, code) in [
        ("10.3.0.77", NO_SUCH_NAME),
        ("fd03::77", NO_SUCH_NAME),
        ("172.17.0.2", SERVER_FAILURE),
        ("192.0.2.1", SERVER_FAILURE),
        ("2001:db8::1", SERVER_FAILURE),
    ] {
        assert_eq!(asker.name(address.parse().unwrap()), Err(code), "{address}");
    }
    assert_eq!(asker.ask(&elsewhere[..12], A).code, SERVER_FAILURE, "of another network");
    lab.ok(&["rm", "-f", "Web.One"]);
    wait_until(
        "the name is gone with the container",
        || asker.name(four).err(),
        |code| *code == Some(NO_SUCH_NAME),
    );
}

/// Returns messages that the gateway cannot serve, each with the expected response code.
fn unsupported_messages() -> Vec<(Vec<u8>, u8)> {
    const SOA: u16 = 6;
    const IXFR: u16 = 251;
    const AXFR: u16 = 252;
    const FORMERR: u8 = 1;
    const NOTIMP: u8 = 4;
    const REFUSED: u8 = 5;

    let with = |mut message: Vec<u8>, at: usize, byte: u8, record: &[u8]| {
        message[at] = byte;
        message.extend(record);
        message
    };
    let tsig = [&b"\x03key\0\0\xfa\0\xff\0\0\0\0\0\x1d\x0bhmac-sha256\0"[..], &[0; 16]].concat();
    let soa = [&b"\xc0\x0c\0\x06\0\x01\0\0\0\0\0\x16"[..], &[0; 22]].concat();
    vec![
        (with(query(1, "www.example.test", A), 11, 1, &tsig), REFUSED),
        (with(query(2, "c", A), 11, 1, &tsig), REFUSED),
        (query(3, "example.test", AXFR), REFUSED),
        (with(query(4, "example.test", IXFR), 9, 1, &soa), REFUSED),
        // An UPDATE and a NOTIFY.
        (with(query(5, "example.test", SOA), 2, 5 << 3, &[]), NOTIMP),
        (with(query(6, "example.test", SOA), 2, 4 << 3, &[]), NOTIMP),
        (with(query(7, "example.test", A), 5, 2, &[]), FORMERR),
    ]
}

#[test]
fn signed_queries_transfers_and_updates_get_an_error_and_responses_get_nothing() {
    let lab = Lab::new();
    for (network, internal, gateway) in [("open", false, "10.3.0.1"), ("closed", true, "10.4.0.1")] {
        let subnet = format!("--subnet={}/24", gateway.replace(".0.1", ".0.0"));
        lab.ok(&["network", "create", &format!("--internal={internal}"), &subnet, network]);
        lab.run_idle("c", &["--net", network]);
        let socket = Asker::new(&lab, "c", gateway).socket;
        socket.set_read_timeout(Some(DEADLINE)).unwrap();

        for (message, code) in unsupported_messages() {
            let check = |reply: &[u8]| {
                assert_eq!(
                    (&reply[..2], reply[2] & 0x80, reply[3]),
                    (&message[..2], 0x80, code),
                    "{network}"
                );
            };
            let mut reply = [0; 512];
            socket.send(&message).unwrap();
            let bytes = socket.recv(&mut reply).unwrap();
            check(&reply[..bytes]);

            // An answer to this response would arrive in place of the next reply.
            socket.send(&reply[..bytes]).unwrap();

            let mut stream = netns::inside(&lab.netns("c"), || TcpStream::connect((gateway, 53))).unwrap();
            stream.set_read_timeout(Some(DEADLINE)).unwrap();
            stream.write_all(&[&(message.len() as u16).to_be_bytes(), &message[..]].concat()).unwrap();
            stream.read_exact(&mut reply[..2 + bytes]).unwrap();
            check(&reply[2..]);
        }
        lab.ok(&["rm", "-f", "c"]);
    }
}
