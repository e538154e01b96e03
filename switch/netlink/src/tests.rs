vswitch_needs::needs!(Namespaces);

use std::collections::BTreeSet;

use nix::ifaddrs::getifaddrs;

use super::*;
use vswitch_dataplane::tap::{Tap, TapConfig};

fn eth0() -> LinkConfig {
    LinkConfig {
        mac: "02:42:ac:11:00:02".parse().unwrap(),
        mtu: 1400,
        tx_queue_frames: TX_QUEUE_FRAMES,
        gso_bytes: 61_833,
        addresses: vec!["172.17.0.2/16".parse().unwrap(), "fd00:17::2/64".parse().unwrap()],
        gateways: vec!["172.17.0.1".parse().unwrap(), "fd00:17::1".parse().unwrap()],
        route_metric: 100,
    }
}

fn addresses(ns: &NetNs, name: &str) -> BTreeSet<IpAddr> {
    let found = ns.run(|| getifaddrs().unwrap().collect::<Vec<_>>()).unwrap();
    let found = found.into_iter().filter(|a| a.interface_name == name).filter_map(|a| a.address);
    found
        .filter_map(|a| match (a.as_sockaddr_in(), a.as_sockaddr_in6()) {
            (Some(v4), _) => Some(IpAddr::V4(v4.ip())),
            (_, Some(v6)) => Some(IpAddr::V6(v6.ip())),
            _ => None,
        })
        .collect()
}

fn prefixes(texts: &[&str]) -> Vec<IpNet> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// Returns the source address that the kernel would use for this destination. Success proves that there is a route and a usable
/// address.
fn source_towards(ns: &NetNs, any: &str, destination: &str) -> io::Result<IpAddr> {
    ns.run(|| {
        let socket = std::net::UdpSocket::bind((any, 0))?;
        socket.connect((destination, 9))?;
        Ok(socket.local_addr()?.ip())
    })
    .unwrap()
}

fn sysctl(ns: &NetNs, key: &str, value: &str) {
    ns.run(|| std::fs::write(format!("/proc/sys/net/{key}"), value)).unwrap().unwrap();
}

#[test]
fn an_interface_is_what_was_asked_for_and_asking_again_changes_nothing() {
    let ns = NetNs::create().expect("needs root");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    for _ in 0..2 {
        configure(&ns, "eth0", &eth0()).unwrap();
        let link = links(&ns).unwrap().into_iter().find(|link| link.name == "eth0").unwrap();
        assert_eq!((link.mac, link.mtu, link.tx_queue_frames), (Some(eth0().mac), 1400, TX_QUEUE_FRAMES));
        assert_eq!(link.gso_bytes, 61_833);
        assert!(link.up && link.is_tap && link.is_ours);
        let present = present(&ns).unwrap().into_iter().find(|present| present.link == link).unwrap();
        assert!(eth0().addresses.iter().all(|address| present.addresses.contains(address)), "{present:?}");
        assert_eq!(present.gateways, eth0().gateways);
        let found = addresses(&ns, "eth0");
        assert!(found.contains(&"172.17.0.2".parse().unwrap()), "{found:?}");
        assert!(found.contains(&"fd00:17::2".parse().unwrap()), "{found:?}");
        assert_eq!(source_towards(&ns, "0.0.0.0", "192.0.2.1").unwrap().to_string(), "172.17.0.2");
        assert_eq!(source_towards(&ns, "::", "2001:db8::1").unwrap().to_string(), "fd00:17::2");
    }
}

/// The kernel adds the local route of an IPv6 address some time after the address itself.
#[test]
fn an_ipv6_address_receives_as_soon_as_its_interface_is_configured() {
    let ns = NetNs::create().expect("needs root");
    loopback_up(&ns).unwrap();
    let socket = ns.run(|| std::net::UdpSocket::bind("[::]:9").unwrap()).unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    for number in 0..20 {
        let name = format!("eth{number}");
        let _tap = Tap::open(&ns, &name, TapConfig::default()).unwrap();
        let addresses = prefixes(&[&format!("fd00:{number}::2/64")]);
        let own = addresses[0].addr();
        configure(&ns, &name, &LinkConfig { addresses, gateways: Vec::new(), ..eth0() }).unwrap();
        socket.send_to(b"hello", (own, 9)).unwrap();
        assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 5);
    }
}

#[test]
fn a_signature_stays_when_its_interface_is_set_up() {
    let ns = NetNs::create().expect("needs root");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    sign(&ns, "eth0", "1.2").unwrap();
    configure(&ns, "eth0", &eth0()).unwrap();
    let link = link(&ns, "eth0").unwrap().unwrap();
    assert_eq!((link.is_ours, link.owner.as_str()), (true, "1.2"));
}

#[test]
fn the_queueing_discipline_of_an_interface_in_use_stays() {
    let ns = NetNs::create().expect("needs root");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    let run = |program: &str, arguments: &str| {
        let mut command = std::process::Command::new(program);
        let done = ns.run(|| command.args(arguments.split(' ')).output().unwrap()).unwrap();
        assert!(done.status.success(), "{done:?}");
        String::from_utf8(done.stdout).unwrap()
    };
    configure(&ns, "eth0", &eth0()).unwrap();
    assert!(run("ip", "link show dev eth0").contains(" qdisc noqueue "));
    run("tc", "qdisc replace dev eth0 root pfifo");
    configure(&ns, "eth0", &eth0()).unwrap();
    let link = links(&ns).unwrap().into_iter().find(|link| link.name == "eth0").unwrap();
    take_qdisc(&ns, &link).unwrap();
    assert!(run("ip", "link show dev eth0").contains(" qdisc pfifo "));
    // Restore the default qdisc, which an interface has after it is moved.
    run("tc", "qdisc del dev eth0 root");
    take_qdisc(&ns, &link).unwrap();
    assert!(run("ip", "link show dev eth0").contains(" qdisc noqueue "));
}

#[test]
fn the_default_route_of_the_lowest_metric_wins() {
    let ns = NetNs::create().expect("needs root");
    let _taps = ["eth0", "eth1"].map(|name| Tap::open(&ns, name, TapConfig::default()).unwrap());
    let eth1 = LinkConfig {
        mac: "02:42:ac:12:00:02".parse().unwrap(),
        addresses: prefixes(&["172.18.0.2/16"]),
        gateways: vec!["172.18.0.1".parse().unwrap()],
        route_metric: 101,
        ..eth0()
    };
    configure(&ns, "eth1", &eth1).unwrap();
    assert_eq!(source_towards(&ns, "0.0.0.0", "192.0.2.1").unwrap().to_string(), "172.18.0.2");
    configure(&ns, "eth0", &eth0()).unwrap();
    assert_eq!(source_towards(&ns, "0.0.0.0", "192.0.2.1").unwrap().to_string(), "172.17.0.2");
}

#[test]
fn routes_are_connected_and_configured_prefixes_once() {
    let ns = NetNs::create().expect("needs root");
    assert_eq!(routes(&ns).unwrap(), []);
    loopback_up(&ns).unwrap();
    loopback_up(&ns).unwrap();
    assert_eq!(routes(&ns).unwrap(), []);
    let _taps = ["eth0", "eth1"].map(|name| Tap::open(&ns, name, TapConfig::default()).unwrap());
    configure(&ns, "eth0", &eth0()).unwrap();
    let eth1 = LinkConfig {
        mac: "02:42:ac:11:00:03".parse().unwrap(),
        addresses: prefixes(&["172.17.0.3/16", "10.1.2.3/8", "169.254.7.7/16"]),
        gateways: vec![],
        ..eth0()
    };
    configure(&ns, "eth1", &eth1).unwrap();
    assert_eq!(routes(&ns).unwrap(), prefixes(&["10.0.0.0/8", "172.17.0.0/16", "fd00:17::/64"]));
}

#[test]
fn without_ipv6_there_is_ipv4() {
    let ns = NetNs::create().expect("needs root");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    sysctl(&ns, "ipv6/conf/eth0/disable_ipv6", "1");
    configure(&ns, "eth0", &eth0()).unwrap();
    assert_eq!(addresses(&ns, "eth0"), BTreeSet::from(["172.17.0.2".parse().unwrap()]));
    assert_eq!(source_towards(&ns, "0.0.0.0", "192.0.2.1").unwrap().to_string(), "172.17.0.2");
    assert_eq!(routes(&ns).unwrap(), prefixes(&["172.17.0.0/16"]));
}

#[test]
fn interfaces_have_the_ipv6_that_they_were_allotted() {
    let ns = NetNs::create().expect("needs root");
    let read = |name: &str, key: &str| {
        ns.run(|| std::fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{name}/{key}"))).unwrap().unwrap()
    };
    let _taps = ["eth0", "eth1"].map(|name| Tap::open(&ns, name, TapConfig::default()).unwrap());
    configure(&ns, "eth0", &eth0()).unwrap();
    assert_eq!((read("eth0", "accept_ra"), read("eth0", "disable_ipv6")), ("0\n".into(), "0\n".into()));
    let ipv4_only = LinkConfig { addresses: prefixes(&["10.1.2.3/8"]), gateways: vec![], ..eth0() };
    configure(&ns, "eth1", &ipv4_only).unwrap();
    assert_eq!((read("eth1", "accept_ra"), read("eth1", "disable_ipv6")), ("0\n".into(), "1\n".into()));
    assert_eq!(addresses(&ns, "eth1"), BTreeSet::from(["10.1.2.3".parse().unwrap()]), "no link-local one");
    // The user may enable IPv6, and a restarted daemon leaves it enabled.
    sysctl(&ns, "ipv6/conf/eth1/disable_ipv6", "0");
    configure(&ns, "eth1", &ipv4_only).unwrap();
    assert_eq!(read("eth1", "disable_ipv6"), "0\n");
}

#[test]
fn missing_interface_is_reported_as_none() {
    let ns = NetNs::create().expect("needs root");
    assert!(!delete_link(&ns, "eth0").unwrap());
    let error = configure(&ns, "eth0", &eth0()).unwrap_err();
    assert_eq!(error.to_string(), "there is no interface eth0 in the network namespace");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    assert!(delete_link(&ns, "eth0").unwrap());
    assert!(!delete_link(&ns, "eth0").unwrap());
}

#[test]
fn refused_request_is_named_in_the_error() {
    let ns = NetNs::create().expect("needs root");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    let unreachable = LinkConfig { gateways: vec!["192.0.2.1".parse().unwrap()], ..eth0() };
    let error = configure(&ns, "eth0", &unreachable).unwrap_err().to_string();
    assert!(error.starts_with("setting the default route via 192.0.2.1 on eth0 failed: "), "{error}");
}

#[test]
fn every_route_to_another_next_hop_bypasses_the_gateway() {
    for (command, expected) in [
        ("route add 192.0.2.0/24 via 172.17.0.1", None),
        ("route add 192.0.2.0/24 via 172.17.0.9", Some("192.0.2.0/24")),
        ("route add 192.0.2.0/24 dev eth0", Some("192.0.2.0/24")),
        ("route add 2001:db8::/32 via fd00:17::9", Some("2001:db8::/32")),
        ("route add default via 172.17.0.9", Some("0.0.0.0/0")),
        ("route add default via 172.17.0.9 table 7", Some("0.0.0.0/0")),
        ("route add default nexthop via 172.17.0.1 nexthop via 172.17.0.9", Some("0.0.0.0/0")),
        ("route add blackhole default", Some("0.0.0.0/0")),
        ("address add 192.0.2.7/32 dev eth0", Some("192.0.2.7/32")),
        ("route del default", Some("0.0.0.0/0")),
        ("-6 route add default via fe80::9 dev eth0", Some("::/0")),
    ] {
        let ns = NetNs::create().expect("needs root");
        let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
        configure(&ns, "eth0", &eth0()).unwrap();
        let status = ns.run(|| std::process::Command::new("ip").args(command.split(' ')).status()).unwrap();
        assert!(status.unwrap().success(), "{command}");

        let mut found = routes_bypassing(&ns, eth0().mac, &eth0().gateways).unwrap();
        found.retain(|prefix| eth0().addresses.iter().all(|address| !address.contains(prefix)));
        assert_eq!(found, prefixes(expected.as_slice()), "{command}");
    }
}

#[test]
fn a_host_is_known_by_its_own_addresses() {
    let ns = NetNs::create().expect("needs root");
    assert_eq!(super::addresses(&ns).unwrap(), Addresses::default());
    loopback_up(&ns).unwrap();
    let alone = super::addresses(&ns).unwrap();
    assert!(alone.local.contains(&"127.0.0.0/8".parse().unwrap()), "{alone:?}");
    assert_eq!((alone.ipv4, alone.ipv6), (None, None));

    let _taps = ["eth0", "eth1"].map(|name| Tap::open(&ns, name, TapConfig::default()).unwrap());
    let other = LinkConfig { addresses: prefixes(&["10.1.0.2/24"]), gateways: Vec::new(), ..eth0() };
    configure(&ns, "eth0", &other).unwrap();
    assert_eq!(super::addresses(&ns).unwrap().ipv4, Some([10, 1, 0, 2].into()));
    configure(&ns, "eth1", &eth0()).unwrap();
    let found = super::addresses(&ns).unwrap();
    assert_eq!(found.ipv4, Some([172, 17, 0, 2].into()), "that of the default route");
    assert_eq!(found.ipv6, "fd00:17::2".parse().ok());
    for own in ["10.1.0.2", "172.17.0.2", "fd00:17::2", "127.0.0.1", "::1"] {
        let own: IpAddr = own.parse().unwrap();
        assert!(found.local.iter().any(|prefix| prefix.contains(&own)), "{own} in {found:?}");
    }
    for other in ["10.1.0.3", "172.17.0.1", "fd00:17::1"] {
        let other: IpAddr = other.parse().unwrap();
        assert!(!found.local.iter().any(|prefix| prefix.contains(&other)), "{other} in {found:?}");
    }
    assert!(found.broadcast.contains(&"10.1.0.255/32".parse().unwrap()), "{found:?}");
}

#[test]
fn changes_of_addresses_and_ways_are_reported() {
    let ns = NetNs::create().expect("needs root");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    let reported = ns.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (mut addresses, mut ways) = (address_changes().unwrap(), way_changes().unwrap());
            configure(&ns, "eth0", &eth0()).unwrap();
            let both = async { (addresses.next().await, ways.next().await) };
            tokio::time::timeout(std::time::Duration::from_secs(60), both).await
        })
    });
    assert_eq!(reported.unwrap().expect("a change was made"), (Some(()), Some(())));
}

#[test]
fn the_end_of_an_interface_is_reported_as_another_path() {
    let ns = NetNs::create().expect("needs root");
    let _tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    let ipv4 = LinkConfig { addresses: prefixes(&["10.1.0.2/24"]), gateways: Vec::new(), ..eth0() };
    configure(&ns, "eth0", &ipv4).unwrap();
    let reported = ns.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let used = nix::net::if_::if_nametoindex("eth0").unwrap();
            let mut paths = path_changes(move |index| index == used).unwrap();
            // The kernel does not announce the removal of the interface's IPv4 route.
            let down = std::process::Command::new("ip").args(["link", "set", "eth0", "down"]).status();
            assert!(down.unwrap().success());
            tokio::time::timeout(std::time::Duration::from_secs(60), paths.next()).await
        })
    });
    assert_eq!(reported.unwrap().expect("a change was made"), Some(()));
}

#[test]
fn changed_rules_of_the_firewall_are_reported() {
    vswitch_needs::Need::Installed("nft").require();
    let ns = NetNs::create().expect("needs root");
    let reported = ns.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let changes = RuleChanges::open().unwrap();
            for verb in ["add", "delete"] {
                let changed = std::process::Command::new("nft").args([verb, "table", "t"]).status();
                assert!(changed.unwrap().success());
                let change = tokio::time::timeout(std::time::Duration::from_secs(60), changes.next());
                change.await.expect("a change was made").unwrap();
            }
        });
    });
    reported.unwrap();
}

/// Runs a script in a namespace, and returns whether it succeeded.
fn sh(ns: &NetNs, script: &str) -> bool {
    ns.run(|| std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success()).unwrap()
}

fn namespace_with_uplink() -> NetNs {
    let ns = NetNs::create().expect("needs root");
    assert!(sh(
        &ns,
        "ip link add u0 up type veth peer name u1; ip link set u1 up; ip address add 10.8.0.1/24 dev u0"
    ));
    ns
}

#[test]
fn routes_with_unusual_attributes_are_resolved_and_listed() {
    let ns = namespace_with_uplink();
    assert!(sh(&ns, "ip link set lo up; ip nexthop add id 1 via 10.8.0.2 dev u0"));
    let (from, to) = ("10.8.0.1".parse().unwrap(), "10.9.0.1".parse().unwrap());
    for options in [
        "via 10.8.0.2 congctl reno",
        "via 10.8.0.2 congctl lock reno rtt 5ms features ecn quickack 1 initcwnd 9 fastopen_no_cookie 1",
        "congctl reno nexthop via 10.8.0.2 nexthop via 10.8.0.3",
        "congctl reno nhid 1",
        "via inet6 fe80::1 dev u0",
        "encap ip id 1 dst 10.8.0.9 dev u0",
        "encap ip6 id 1 dst fd08::9 dev u0",
        "encap seg6 mode encap.red segs fd08::9 dev u0",
        "encap mpls 100 via 10.8.0.2",
        "nexthop encap ip6 id 1 dst fd08::9 via 10.8.0.2 nexthop via 10.8.0.3",
    ] {
        if !sh(&ns, &format!("ip route add 10.9.0.0/16 mtu 1300 {options}")) {
            assert!(
                options.contains("encap"),
                "only lightweight tunnels are optional in a kernel: {options}"
            );
            continue;
        }
        assert_eq!(routes(&ns).unwrap(), prefixes(&["10.8.0.0/24", "10.9.0.0/16"]), "{options}");
        assert_eq!(resolve_route(&ns, to).unwrap().unwrap().link.name, "u0", "{options}");
        let smallest = RouteMtu { mtu: 1300, destination: to, interface: "u0".into() };
        assert_eq!(route_mtu(&ns, from, &[to]).unwrap(), Some(smallest), "{options}");
        assert!(sh(&ns, "ip route del 10.9.0.0/16"));
    }
}

#[test]
fn interfaces_and_addresses_with_latin1_text_are_listed() {
    let ns = namespace_with_uplink();
    let script = r"e=$(printf '\351'); ip link set u0 alias caf$e; ip link property add dev u0 altname alt$e
        ip address add 10.7.0.1/24 dev u0 label u0:$e; ip link add br$e type bridge";
    assert!(sh(&ns, script));
    assert!(links(&ns).unwrap().iter().any(|link| link.name == "br?" && link.is_bridge));
    let found = parent(&ns, "u0").unwrap().unwrap();
    assert!(found.link.has_alias && found.link.peer.is_some());
    assert_eq!(found.addresses, prefixes(&["10.8.0.1/24", "10.7.0.1/24"]));
}

#[tokio::test]
async fn changes_with_undecodable_attributes_are_reported() {
    let (ns, runtime) = (namespace_with_uplink(), tokio::runtime::Handle::current());
    for change in
        ["ip route add default via 10.8.0.2 congctl reno", r"ip rule add iif $(printf '\351') table 9"]
    {
        let subscribe = || {
            let _context = runtime.enter();
            path_changes(|_| false).unwrap()
        };
        let mut changes = ns.run(subscribe).unwrap();
        assert!(sh(&ns, change));
        let reported = tokio::time::timeout(std::time::Duration::from_secs(60), changes.next()).await;
        assert_eq!(reported, Ok(Some(())), "{change}");
    }
}
