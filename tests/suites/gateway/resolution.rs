//! Containers resolve names as their host does, however the host's DNS servers and networks behave.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use vswitch_tests::c_library::{self, CLibrary, Resolved};
use vswitch_tests::name_server::{Manner, NameServer};
use vswitch_tests::outside::{OTHER_SERVER, ROUTER, SERVER, set_resolv_conf};
use vswitch_tests::wait::eventually;

use super::site::Site;

/// The host's DNS servers, in order.
const SERVERS: [std::net::IpAddr; 3] = [SERVER[0], OTHER_SERVER[0], OTHER_SERVER[1]];

/// Response delay of a slow server, in milliseconds. By then the gateway has already queried the next servers.
const DELAY_MS: u64 = 400;

/// Letters that encode how a server handles a query. The first letter of a name applies to the first server, and so on.
const MANNERS: &[u8] = b"adnrfst";

fn manner(name: &str, place: usize) -> Manner {
    match name.as_bytes().get(place) {
        Some(b'a') => Manner::Answer(Duration::ZERO),
        Some(b'd') => Manner::Answer(Duration::from_millis(DELAY_MS)),
        Some(b'n') => Manner::Code(3),
        Some(b'r') => Manner::Code(5),
        Some(b'f') => Manner::Code(2),
        Some(b't') => Manner::Truncate,
        _ => Manner::Ignore,
    }
}

/// Whether resolving such a name takes the maximum time, because the host waits twice for each server without getting an answer.
fn is_vain(manners: &str) -> bool {
    manners.contains('s') && !manners.contains(['a', 'd', 'n', 't'])
}

/// Starts a site with `count` DNS servers, each of which returns its own address for all names.
fn site(names: &[String], count: usize) -> (Site, Vec<NameServer>) {
    let site = Site::with(&[]);
    let manners: [fn(&str) -> Manner; 3] =
        [|name| manner(name, 0), |name| manner(name, 1), |name| manner(name, 2)];
    let start = |(at, manners): (&IpAddr, fn(&str) -> Manner)| {
        let server = NameServer::start(&site.outside, *at);
        names.iter().for_each(|name| server.add(name, &[*at]));
        server.set_manners(manners);
        server
    };
    let servers = SERVERS.iter().zip(manners).take(count).map(start).collect();
    let lines = SERVERS[..count].iter().map(|server| format!("nameserver {server}\n"));
    let lines = format!("{}options timeout:3\n", lines.collect::<String>());
    // Comments are skipped, whatever their encoding.
    set_resolv_conf(&site.lab, [&b"# caf\xe9\n"[..], lines.as_bytes()].concat());
    c_library::install(&site.lab);
    site.run("c", &["--net=net", c_library::VOLUME]);
    (site, servers)
}

/// Checks that a container resolves names as its host does.
fn compare(names: &[String], count: usize) {
    let (site, _servers) = site(names, count);
    let all: Vec<&str> = names.iter().map(String::as_str).collect();
    // This version of musl does not retry over TCP.
    let whole: Vec<&str> =
        all.iter().copied().filter(|name| !name.split('.').next().unwrap().contains('t')).collect();
    let (host, glibc, musl) = thread::scope(|scope| {
        let host = scope.spawn(|| CLibrary::Glibc.on_host(&site.lab, &all));
        let musl = scope.spawn(|| CLibrary::Musl.in_container(&site.lab, "c", &whole));
        let glibc = CLibrary::Glibc.in_container(&site.lab, "c", &all);
        (host.join().unwrap(), glibc, musl.join().unwrap())
    });
    assert_eq!(host.len(), names.len());
    let differences = |found: &Resolved| -> Vec<String> {
        let differs = found.iter().filter(|(name, found)| host[*name] != **found);
        differs.map(|(name, found)| format!("{name}: {found}, on the host {}", host[name])).collect()
    };
    assert_eq!((differences(&glibc), differences(&musl)), (vec![], vec![]));
}

#[test]
fn two_name_servers_with_all_manners() {
    let pairs = MANNERS.iter().flat_map(|one| MANNERS.iter().map(|other| [*one, *other]));
    let names = pairs.map(|pair| String::from_utf8_lossy(&pair).into_owned()).filter(|pair| !is_vain(pair));
    compare(&names.map(|pair| format!("{pair}.example")).collect::<Vec<_>>(), 2);
}

#[test]
fn three_name_servers_with_random_manners() {
    const NAMES: usize = 40;
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let draw =
        || (0..3).map(|_| char::from(*MANNERS.choose(&mut rng).expect("there are some"))).collect::<String>();
    let names: BTreeSet<String> =
        std::iter::repeat_with(draw).filter(|manners| !is_vain(manners)).take(NAMES).collect();
    compare(&names.iter().map(|manners| format!("{manners}.example")).collect::<Vec<_>>(), 3);
}

/// Names that are resolved while a VPN goes up and down. The first one needs the host's search domain.
const NAMES: [&str; 4] = ["intranet", "intranet.corp.test", "www.example", "missing.example"];

/// The part of name resolution that a VPN changes.
#[derive(Debug, Clone, Copy)]
enum Change {
    /// The stub resolver on the host's loopback interface forwards to other servers.
    Stub,
    /// The route to the DNS server changes.
    Way,
    /// resolv.conf lists other servers.
    File,
}

#[test]
fn containers_follow_a_vpn_as_soon_as_their_host() {
    let site = Site::with(&[]);
    let stub = NameServer::start_within(&site.netns(), [127, 0, 0, 53].into());
    let (public, office) =
        (NameServer::start(&site.outside, SERVER[0]), NameServer::start(&site.outside, OTHER_SERVER[0]));
    // Each server returns different addresses, which shows which one was queried.
    for (server, addresses) in [(&stub, &ROUTER), (&public, &SERVER), (&office, &OTHER_SERVER)] {
        server.add("www.example", addresses);
    }
    office.add("intranet.corp.test", &OTHER_SERVER);
    let set_servers = |servers: &[&str]| {
        let lines: String = servers.iter().map(|server| format!("nameserver {server}\n")).collect();
        set_resolv_conf(&site.lab, format!("search corp.test\n{lines}"));
    };
    let (public_at, office_at) = (SERVER[0].to_string(), OTHER_SERVER[0].to_string());
    set_servers(&[&public_at]);
    c_library::install(&site.lab);
    site.run("c", &["--net=net", c_library::VOLUME]);
    let check = |is_up: bool| {
        let host = CLibrary::Glibc.on_host(&site.lab, &NAMES);
        assert_eq!(host["intranet"] != "none", is_up, "{host:?}");
        for library in [CLibrary::Glibc, CLibrary::Musl] {
            let found = library.in_container(&site.lab, "c", &NAMES);
            // Each C library orders IPv4 and IPv6 addresses differently.
            ensure!(sorted(&found) == sorted(&host), "{library:?}: {found:?}, on the host {host:?}");
        }
        Ok(())
    };
    for change in [Change::Stub, Change::Way, Change::File] {
        let before = if matches!(change, Change::Stub) { "127.0.0.53" } else { &public_at };
        set_servers(&[before]);
        eventually("the servers are known", || check(false));
        for is_up in [true, false, true, false] {
            let set = |server: &NameServer| match is_up {
                true => server.add("intranet.corp.test", &OTHER_SERVER),
                false => server.remove("intranet.corp.test"),
            };
            match change {
                Change::Stub => set(&stub),
                Change::Way => {
                    set(&public);
                    let verb = if is_up { "add" } else { "del" };
                    site.lab.sh(&format!("ip route {verb} 192.0.2.0/24 via {}", ROUTER[0]));
                }
                Change::File if is_up => set_servers(&[&office_at, &public_at]),
                Change::File => set_servers(&[&public_at]),
            }
            match change {
                // This change takes effect immediately.
                Change::Stub => check(is_up).unwrap(),
                _ => eventually(&format!("{change:?}, up: {is_up}"), || check(is_up)),
            }
        }
    }
}

fn sorted(resolved: &Resolved) -> Vec<(&String, BTreeSet<&str>)> {
    resolved.iter().map(|(name, found)| (name, found.split(' ').collect())).collect()
}
