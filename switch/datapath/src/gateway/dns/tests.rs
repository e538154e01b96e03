use std::collections::BTreeSet;

use super::*;

const TYPE_A: u16 = 1;
const TYPE_PTR: u16 = 12;
const TYPE_AAAA: u16 = 28;

fn names() -> Names {
    let web: Vec<IpAddr> = vec!["10.0.0.2".parse().unwrap(), "fd00::2".parse().unwrap()];
    let containers = web.iter().map(|ip| (*ip, "Web.blue".into())).collect();
    let one = |ip: &str| Arc::new(vec![ip.parse().unwrap()]);
    let addresses = [
        ("web".into(), web.into()),
        ("db".into(), one("10.0.0.3")),
        ("db.prod.svc".into(), one("10.0.0.4")),
        ("shop.example".into(), one("10.0.0.5")),
    ];
    let aliases = [("shop.example".into(), one("10.0.0.5")), (HOST_NAMES[0].into(), one("10.0.0.1"))];
    Names {
        network: "blue".into(),
        docker: vec!["front".into()],
        addresses: addresses.into(),
        aliases: aliases.into(),
        containers,
        subnets: vec!["10.0.0.0/24".parse().unwrap(), "fd00::/64".parse().unwrap()],
        has_other_machines: false,
    }
}

fn query(name: &str, kind: u16) -> Vec<u8> {
    let mut bytes = vec![0xab, 0xcd, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        bytes.push(label.len() as u8);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    bytes.extend([0, kind as u8, 0, 1]);
    bytes
}

/// Appends an OPT record with the given payload size and EDNS version to a query.
fn with_edns(mut query: Vec<u8>, bytes_max: u16, version: u8) -> Vec<u8> {
    query[11] = 1;
    query.extend([0, 0, 41]);
    query.extend(bytes_max.to_be_bytes());
    query.extend([0, version, 0, 0, 0, 0]);
    query
}

/// Returns the scope of a container in a single network without outbound access.
fn scope(names: &Names, server: Server) -> Scope<'_> {
    Scope {
        names: vec![names],
        server,
        has_way_out: false,
        is_only_server: false,
        intercepts_aliases: false,
        lab: None,
    }
}

fn ask_from(names: &Names, source_port: u16, message: &[u8]) -> Vec<u8> {
    let query = Query { transport: Transport::Udp, source_port, message };
    match answer(&scope(names, Server::Gateway), query) {
        Some(Answer::Response(response)) => response,
        other => panic!("{other:?}"),
    }
}

fn ask(names: &Names, server: Server, message: &[u8]) -> Option<Vec<u8>> {
    let query = Query { transport: Transport::Udp, source_port: 40_000, message };
    match answer(&scope(names, server), query)? {
        Answer::Response(response) => Some(response),
        Answer::Foreign { .. } => panic!("there is no way out"),
    }
}

/// Sends a query, and returns the response's flags and its number of answers.
fn told_by(server: Server, name: &str, kind: u16) -> ([u8; 2], u8) {
    let reply = ask(&names(), server, &query(name, kind)).unwrap();
    assert_eq!(reply[..2], [0xab, 0xcd]);
    ([reply[2], reply[3]], reply[7])
}

fn told(name: &str, kind: u16) -> ([u8; 2], u8) {
    told_by(Server::Gateway, name, kind)
}

/// Returns the addresses in the response to `question`, in order.
fn addresses(reply: &[u8], question: &[u8]) -> Vec<IpAddr> {
    let count = usize::from(u16::from_be_bytes([reply[6], reply[7]]));
    let mut at = question.len();
    let mut found = Vec::new();
    for _ in 0..count {
        let bytes = usize::from(u16::from_be_bytes([reply[at + 10], reply[at + 11]]));
        let data = &reply[at + 12..at + 12 + bytes];
        found.push(match data.len() {
            4 => <[u8; 4]>::try_from(data).unwrap().into(),
            _ => <[u8; 16]>::try_from(data).unwrap().into(),
        });
        at += 12 + bytes;
    }
    found
}

#[test]
fn a_name_of_the_network_in_full() {
    let reply = ask(&names(), Server::Gateway, &query("WEB", TYPE_A)).unwrap();
    let expected: &[u8] = &[
        0xab, 0xcd, 0x85, 0, 0, 1, 0, 1, 0, 0, 0, 0, 3, b'W', b'E', b'B', 0, 0, 1, 0, 1, 0xc0, 12, 0, 1, 0,
        1, 0, 0, 0, 5, 0, 4, 10, 0, 0, 2,
    ];
    assert_eq!(reply, expected);
}

#[test]
fn missing_name_below_the_network_is_denied() {
    assert_eq!(told("web.blue", TYPE_AAAA), ([0x85, 0], 1));
    assert_eq!(told("db", TYPE_AAAA), ([0x85, 0], 0), "the name is there, such an address is not");
    assert_eq!(told("db", 15), ([0x85, 0], 0));
    assert_eq!(told("cache", TYPE_A), ([0x81, 5], 0), "another server may know it");
    assert_eq!(told_by(Server::Elsewhere, "cache", TYPE_A), ([0x81, 3], 0), "none does, and fast");
    assert_eq!(told("cache.blue", TYPE_A), ([0x85, 3], 0));
    assert_eq!(told("web.front", TYPE_A), ([0x85, 0], 1), "what Docker calls the network here");
    assert_eq!(told("cache.front", TYPE_A), ([0x85, 3], 0));
    assert_eq!(told("web.red", TYPE_A), ([0x81, 5], 0), "another network's");
    for server in [Server::Gateway, Server::Elsewhere] {
        assert_eq!(told_by(server, "example.com", TYPE_A), ([0x81, 5], 0));
        assert_eq!(told_by(server, "web", TYPE_A), ([0x85, 0], 1));
    }
    assert_eq!(told("blue", TYPE_A), ([0x81, 5], 0));
}

/// Returns the records of a second network, in which `web` is a different container.
fn red() -> Names {
    let addresses: Vec<(&str, Vec<IpAddr>)> =
        vec![("web", vec!["10.0.1.2".parse().unwrap()]), ("mail", vec!["10.0.1.3".parse().unwrap()])];
    Names {
        network: "red".into(),
        docker: Vec::new(),
        addresses: addresses.into_iter().map(|(name, ips)| (name.into(), ips.into())).collect(),
        aliases: [].into(),
        containers: [("10.0.1.3".parse().unwrap(), "mail.red".into())].into(),
        subnets: vec!["10.0.1.0/24".parse().unwrap()],
        has_other_machines: false,
    }
}

#[test]
fn a_container_resolves_names_of_all_its_networks() {
    let (blue, red) = (names(), red());
    let told = |name: &str, kind: u16| {
        let scope = Scope { names: vec![&blue, &red], ..scope(&blue, Server::Gateway) };
        let message = &query(name, kind)[..];
        let answer = answer(&scope, Query { transport: Transport::Udp, source_port: 40_000, message });
        let Some(Answer::Response(reply)) = answer else { panic!("{answer:?}") };
        (reply[3] & 0xf, reply[reply.len() - 4..].to_vec())
    };
    for (name, address) in [
        ("web", [10, 0, 0, 2]),
        ("web.red", [10, 0, 1, 2]),
        ("mail", [10, 0, 1, 3]),
        ("mail.red", [10, 0, 1, 3]),
    ] {
        assert_eq!(told(name, TYPE_A), (0, address.to_vec()), "{name}");
    }
    assert_eq!(told("mail.blue", TYPE_A).0, 3);
    assert_eq!(told("db.red", TYPE_A).0, 3);
    assert_eq!(told("3.1.0.10.in-addr.arpa", TYPE_PTR), (0, b"red\0".to_vec()));
    assert_eq!(told("4.1.0.10.in-addr.arpa", TYPE_PTR).0, 3);
}

#[test]
fn other_servers_are_asked_for_other_names_only() {
    let names = names();
    for server in [Server::Gateway, Server::Elsewhere] {
        let scope = Scope { has_way_out: true, ..scope(&names, server) };
        let is_foreign = |name: &str, kind: u16| {
            let message = &query(name, kind)[..];
            let query = Query { transport: Transport::Udp, source_port: 40_000, message };
            answer(&scope, query) == Some(Answer::Foreign { is_alias: false })
        };
        for (name, kind) in [
            ("example.com", TYPE_A),
            ("printer", TYPE_A),
            ("gone.blue", TYPE_A),
            ("1.2.0.192.in-addr.arpa", TYPE_PTR),
        ] {
            assert!(is_foreign(name, kind), "{name}");
        }
        for (name, kind) in [
            ("web", TYPE_AAAA),
            ("db", TYPE_AAAA),
            ("db", 15),
            ("web.blue", TYPE_A),
            ("web.front", TYPE_A),
            ("77.0.0.10.in-addr.arpa", TYPE_PTR),
        ] {
            assert!(!is_foreign(name, kind), "{name}");
        }
    }
}

#[test]
fn queries_of_dns_servers_are_not_intercepted() {
    const TYPE_NS: u16 = 2;
    const TYPE_SOA: u16 = 6;
    const TYPE_DS: u16 = 43;
    const TYPE_DNSKEY: u16 = 48;
    let names = names();
    let is_answered = |server, has_way_out, message: &[u8]| {
        let scope = Scope { has_way_out, intercepts_aliases: true, ..scope(&names, server) };
        let query = Query { transport: Transport::Udp, source_port: 40_000, message };
        matches!(answer(&scope, query).unwrap(), Answer::Response(_))
    };

    let mut messages = [TYPE_SOA, TYPE_NS, TYPE_DS, TYPE_DNSKEY].map(|kind| query("db", kind)).to_vec();
    for (name, kind) in [
        ("db", TYPE_A),
        ("web.blue", TYPE_AAAA),
        ("shop.example", TYPE_A),
        (HOST_NAMES[0], TYPE_A),
        ("2.0.0.10.in-addr.arpa", TYPE_PTR),
    ] {
        let mut message = query(name, kind);
        assert!(is_answered(Server::Elsewhere, true, &message), "{name}");
        // Clear the flag that asks for recursion.
        message[2] = 0;
        messages.push(message);
    }

    for message in messages {
        assert!(!is_answered(Server::Elsewhere, true, &message), "{message:?}");
        assert!(is_answered(Server::Elsewhere, false, &message), "no other server is reachable: {message:?}");
        assert!(is_answered(Server::Gateway, true, &message), "{message:?}");
    }
}

/// The result of a query: the last byte of the address, no records, or forwarding to an upstream server.
#[derive(Debug, PartialEq)]
enum Told {
    Address(u8),
    Nothing,
    Missing,
    Elsewhere { is_alias: bool },
}

#[test]
fn a_name_with_dots_hides_none_of_the_world_unless_it_is_an_alias() {
    const TYPE_TXT: u16 = 16;
    const TYPE_HTTPS: u16 = 65;
    let names = names();
    let told = |scope: &Scope<'_>, name: &str, kind: u16| {
        let message = &query(name, kind)[..];
        match answer(scope, Query { transport: Transport::Udp, source_port: 40_000, message }).unwrap() {
            Answer::Foreign { is_alias } => Told::Elsewhere { is_alias },
            Answer::Response(reply) if reply[7] > 0 => Told::Address(*reply.last().unwrap()),
            Answer::Response(reply) if reply[3] & 0xf == 0 => Told::Nothing,
            Answer::Response(_) => Told::Missing,
        }
    };
    let (foreign, alias) = (Told::Elsewhere { is_alias: false }, Told::Elsewhere { is_alias: true });
    for server in [Server::Gateway, Server::Elsewhere] {
        let scope = Scope { has_way_out: true, ..scope(&names, server) };
        // A container's own name.
        assert_eq!(told(&scope, "db.prod.svc", TYPE_A), foreign);
        assert_eq!(told(&scope, "DB.prod.svc.blue", TYPE_A), Told::Address(4));
        assert_eq!(told(&scope, "shop.example.blue", TYPE_A), Told::Address(5));
        assert_eq!(told(&scope, HOST_NAMES[0], TYPE_A), Told::Address(1));
        let closed = Scope { has_way_out: false, ..scope.clone() };
        assert_eq!(told(&closed, "db.prod.svc", TYPE_A), Told::Missing);
        assert_eq!(told(&closed, "shop.example", TYPE_A), Told::Address(5), "there is no other answer");
        assert_eq!(told(&closed, "shop.example", TYPE_TXT), Told::Nothing);
    }
    let gateway = Scope { has_way_out: true, ..scope(&names, Server::Gateway) };
    let relayed = Scope { server: Server::Elsewhere, intercepts_aliases: true, ..gateway.clone() };
    for scope in [&gateway, &relayed] {
        assert_eq!(told(scope, "Shop.example", TYPE_A), Told::Address(5));
        assert_eq!(told(scope, "shop.example", TYPE_AAAA), Told::Nothing, "not the address of the real one");
        for kind in [TYPE_TXT, TYPE_HTTPS] {
            assert_eq!(told(scope, "shop.example", kind), alias);
        }
    }
    let asked_itself = Scope { server: Server::Elsewhere, ..gateway };
    for kind in [TYPE_A, TYPE_AAAA, TYPE_TXT] {
        assert_eq!(told(&asked_itself, "shop.example", kind), foreign);
    }
}

#[test]
fn only_server_denies_foreign_names_without_a_way_out() {
    let names = names();
    let scope = Scope { is_only_server: true, ..scope(&names, Server::Gateway) };
    let message = &query("example.com", TYPE_A)[..];
    let answer = answer(&scope, Query { transport: Transport::Udp, source_port: 40_000, message });
    assert!(matches!(answer, Some(Answer::Response(reply)) if reply[2..4] == [0x81, 3]));
}

#[test]
fn all_addresses_fit_into_a_stream() {
    let (names, question) = (many(200), query("many", TYPE_AAAA));
    let query = Query { transport: Transport::Tcp, source_port: 40_000, message: &question };
    let answer = answer(&scope(&names, Server::Gateway), query);
    let Some(Answer::Response(reply)) = answer else { panic!("{answer:?}") };
    assert_eq!(addresses(&reply, &question).len(), 200);
}

#[test]
fn reverse_lookup_returns_the_container() {
    let six = "2.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.D.F.ip6.arpa";
    for name in ["2.0.0.10.in-addr.arpa", six] {
        let question = query(name, TYPE_PTR);
        let reply = ask(&names(), Server::Gateway, &question).unwrap();
        assert_eq!((reply[2..4].to_vec(), reply[7]), (vec![0x85, 0], 1), "{name}");
        assert_eq!(reply[question.len() + 12..], *b"\x03Web\x04blue\0", "{name}");
        assert_eq!(told(name, TYPE_A), ([0x85, 0], 0), "there is a name, but no address of a name");
    }
    assert_eq!(told("77.0.0.10.in-addr.arpa", TYPE_PTR), ([0x85, 3], 0), "of the network, and unused");
    assert_eq!(told(&format!("4{}", &six[1..]), TYPE_PTR), ([0x85, 3], 0));
    for other in ["2.0.1.10.in-addr.arpa", "0.0.10.in-addr.arpa", &six.replace('D', "e")] {
        assert_eq!(told(other, TYPE_PTR), ([0x81, 5], 0), "{other}: another server may know it");
    }
}

#[test]
fn names_that_fit_no_record_are_left_out() {
    let label = "x".repeat(63);
    for (name, count) in
        [(label.clone(), 1), (format!("{label}x"), 0), ("a..b".to_owned(), 0), ([&*label; 4].join("."), 0)]
    {
        let containers = [("10.0.0.2".parse().unwrap(), name.clone().into())].into();
        let names = Names { containers, ..names() };
        let reply = ask(&names, Server::Gateway, &query("2.0.0.10.in-addr.arpa", TYPE_PTR)).unwrap();
        assert_eq!((reply[2..4].to_vec(), reply[7]), (vec![0x85, 0], count), "{name}");
    }
}

/// Returns records for `count` containers that share one name, each with an IPv4 and an IPv6 address.
fn many(count: u8) -> Names {
    let ips = |n: u8| [IpAddr::from([10, 0, 1, n]), format!("fd00::{n:x}").parse().unwrap()];
    Names { addresses: [("many".into(), Arc::new((1..=count).flat_map(ips).collect()))].into(), ..names() }
}

#[test]
fn an_alias_of_twelve_has_all_addresses_in_changing_order() {
    for kind in [TYPE_A, TYPE_AAAA] {
        // Try random IDs, sequential IDs, and a constant ID with varying source ports.
        let random = |n: u16| (n.wrapping_mul(40_503) ^ 0x5a5a, 40_000);
        for asked in [random, |n| (n, 40_000), |n| (7, 32_768 + n)] {
            let mut first = BTreeSet::new();
            for n in 0..40 {
                let (id, source_port) = asked(n);
                let mut question = query("many", kind);
                question[..2].copy_from_slice(&id.to_be_bytes());
                let told = addresses(&ask_from(&many(12), source_port, &question), &question);
                let all: BTreeSet<_> = told.iter().collect();
                assert_eq!((told.len(), all.len()), (12, 12), "{told:?}");
                first.insert(told[0]);
            }
            assert!(first.len() >= 6, "{} of 12 were the first: {first:?}", first.len());
        }
    }
}

#[test]
fn an_answer_is_as_long_as_the_client_takes() {
    let names = many(200);
    for (kind, record_bytes) in [(TYPE_A, 16), (TYPE_AAAA, 28)] {
        let plain = query("many", kind);
        for (question, bytes_max) in [
            (plain.clone(), 512),
            (with_edns(plain.clone(), 100, 0), 512),
            (with_edns(plain.clone(), 800, 0), 800),
            (with_edns(plain.clone(), 4096, 0), EDNS_BYTES_MAX),
        ] {
            let reply = ask(&names, Server::Gateway, &question).unwrap();
            let count = addresses(&reply, &plain).len();
            assert!(reply.len() <= bytes_max && reply.len() + record_bytes > bytes_max, "{}", reply.len());
            assert!(reply[2] & 2 != 0 && count > 15, "truncated: TCP has all of them");
            let elsewhere = ask(&names, Server::Elsewhere, &question).unwrap();
            assert_eq!(elsewhere[2] & 2, 0, "another server does not know them");
            let has_opt = question.len() > plain.len();
            assert_eq!(reply[11], u8::from(has_opt));
            if has_opt {
                assert_eq!(reply[reply.len() - 11..], [0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 0]);
            }
        }
    }
    // Every address eventually appears in a response.
    let mut seen = BTreeSet::new();
    for id in 0..2000u16 {
        let mut question = query("many", TYPE_A);
        question[..2].copy_from_slice(&id.to_be_bytes());
        seen.extend(addresses(&ask(&names, Server::Gateway, &question).unwrap(), &question));
    }
    assert_eq!(seen.len(), 200);
}

#[test]
fn unknown_edns_version_is_refused() {
    let question = query("web", TYPE_A);
    let reply = ask(&names(), Server::Gateway, &with_edns(question.clone(), 1232, 1)).unwrap();
    assert_eq!((reply[3] & 0xf, reply[7], reply[11]), (0, 0, 1));
    assert_eq!(reply[question.len() + 5], 1, "the upper part of BADVERS");
    // A truncated OPT record is invalid.
    let cut = with_edns(question.clone(), 1232, 0);
    for length in question.len()..cut.len() {
        let reply = ask(&names(), Server::Gateway, &cut[..length]).unwrap();
        assert_eq!((reply[7], reply[11]), (1, 0), "{length}");
    }
}

#[test]
fn invalid_query_gets_no_response() {
    let answer = |query: &[u8]| ask(&names(), Server::Gateway, query);
    let good = query("web", TYPE_A);
    for length in 0..good.len() {
        assert_eq!(answer(&good[..length]), None, "{length}");
    }
    let with = |at: usize, byte: u8| {
        let mut query = good.clone();
        query[at] = byte;
        answer(&query)
    };
    assert!(with(2, 0x81).is_none(), "a response");
    assert!(with(5, 2).is_none(), "two questions");
    assert!(with(12, 0xc0).is_none(), "a pointer");
    for to in 0..=12 {
        let pointer = [&good[..12], &[0xc0, to, 0, 1, 0, 1]].concat();
        let behind_label = [&good[..12], &[1, b'a', 0xc0, to, 0, 1, 0, 1]].concat();
        assert!(answer(&pointer).is_none() && answer(&behind_label).is_none(), "a pointer to {to}");
    }
    assert!(with(13, 0xff).is_none(), "no text");
    assert_eq!(with(20, 3).unwrap()[3] & 0xf, 5, "another class");
    let long = [b"x".repeat(63).as_slice(); 5].join(&b'.');
    assert!(answer(&query(std::str::from_utf8(&long).unwrap(), TYPE_A)).is_none());
}
