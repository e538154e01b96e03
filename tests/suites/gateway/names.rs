//! External DNS names, resolved by the C library in containers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use vswitch_tests::c_library::{self, CLibrary};
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{OTHER_SERVER, PAGE, SERVER, address, set_name_servers, set_resolv_conf};
use vswitch_tests::wait::wait_until;

use super::site::{GATEWAY, Site};

const A: u16 = 1;

/// Addresses of a name, as a program in the container sees them. `family` is `ahostsv4`, `ahostsv6` or `ahosts`.
fn resolve(site: &Site, container: &str, family: &str, name: &str) -> BTreeSet<IpAddr> {
    let output = site.lab.exec(container, &["getent", family, name]);
    // getent exits with 2 if the name is not found.
    assert!([0, 2].contains(&output.code), "{name}: {output:?}");
    let addresses = output.stdout.lines().filter_map(|line| line.split_whitespace().next());
    addresses.map(|text| text.parse().unwrap_or_else(|e| panic!("{text}: {e}"))).collect()
}

/// Error that `nslookup` prints about a name.
fn error(site: &Site, name: &str) -> String {
    let output = site.lab.exec("c", &["busybox", "nslookup", "-type=a", name, GATEWAY[0]]);
    format!("{}{}", output.stdout, output.stderr)
}

#[test]
fn names_come_from_the_hosts_name_server() {
    let site = Site::new();
    let names = NameServer::start(&site.outside, SERVER[0]);
    names.add("both.example", &SERVER);
    names.add("four.example", &SERVER[..1]);
    let many: Vec<IpAddr> = (1..=100).map(|last| Ipv4Addr::new(203, 0, 113, last).into()).collect();
    names.add("many.example", &many);
    let own = site.lab.exec_ok("c", &["cat", "/etc/resolv.conf"]);
    assert!(own.lines().any(|line| line == format!("nameserver {}", GATEWAY[0])), "{own}");
    assert_eq!(resolve(&site, "c", "ahosts", "both.example"), SERVER.into());
    assert_eq!(resolve(&site, "c", "ahostsv6", "Both.Example"), [SERVER[1]].into());
    assert_eq!(resolve(&site, "c", "ahostsv4", "four.example"), [SERVER[0]].into());
    assert_eq!(resolve(&site, "c", "ahosts", "missing.example"), [].into());
    // The response is too large for UDP, so both the container and the gateway retry over TCP.
    assert_eq!(resolve(&site, "c", "ahostsv4", "many.example"), many.into_iter().collect());
    assert!(names.asked("many.example").iter().any(|question| question.is_stream));
    assert!(names.asked("both.example").iter().all(|question| question.from == address(0)[0]));
    // Queries for container names are never forwarded, even if the container has no address of the requested family.
    site.lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "four"]);
    site.run("d", &["--net=four", "--network-alias=web"]);
    site.lab.ok(&["network", "connect", "four", "c"]);
    for name in ["d", "web", "d.four"] {
        assert_eq!(resolve(&site, "d", "ahosts", name), ["10.4.0.2".parse().unwrap()].into(), "{name}");
        assert_eq!(names.asked(name), [], "{name}");
    }
    // A container's dotted name and its aliases take precedence over real names.
    site.run("four.example", &["--net=four", "--network-alias=both.example"]);
    let own = ["10.4.0.4".parse().unwrap()];
    for name in ["four.example", "four.example.four", "both.example", "both.example.four"] {
        assert_eq!(resolve(&site, "d", "ahosts", name), own.into(), "{name}");
    }
}

#[test]
fn responses_are_kept_as_long_as_they_are_valid() {
    let site = Site::new();
    let names = NameServer::start(&site.outside, SERVER[0]);
    names.add("page.example", &SERVER);
    let asked = |name: &str| names.asked(name).iter().filter(|question| question.kind == A).count();
    for _ in 0..5 {
        assert_eq!(resolve(&site, "c", "ahostsv4", "page.example"), [SERVER[0]].into());
        assert_eq!(resolve(&site, "c", "ahostsv4", "missing.example"), [].into());
    }
    assert_eq!((asked("page.example"), asked("missing.example")), (1, 1));
    names.set_ttl(1);
    names.add("short.example", &SERVER);
    assert_eq!(resolve(&site, "c", "ahostsv4", "short.example"), [SERVER[0]].into());
    names.add("short.example", &OTHER_SERVER);
    let now = || resolve(&site, "c", "ahostsv4", "short.example");
    wait_until("the new address is seen", now, |now| *now == [OTHER_SERVER[0]].into());
}

#[test]
fn another_name_server_answers_instead_of_a_silent_one() {
    let site = Site::new();
    let first = NameServer::start(&site.outside, SERVER[0]);
    let second = NameServer::start(&site.outside, OTHER_SERVER[1]);
    first.set_silent(true);
    second.add("page.example", &SERVER);
    set_name_servers(&site.lab, &[SERVER[0], OTHER_SERVER[1]]);
    let found = || resolve(&site, "c", "ahostsv4", "page.example");
    wait_until("the second one answers", found, |found| *found == [SERVER[0]].into());
    // If no server responds, the gateway returns SERVFAIL.
    second.set_silent(true);
    let error = || error(&site, "other.example");
    wait_until("the failure is reported", error, |error| error.contains("SERVFAIL"));
}

#[test]
fn a_change_of_the_hosts_name_servers_is_followed() {
    let site = Site::new();
    let first = NameServer::start(&site.outside, SERVER[0]);
    let second = NameServer::start(&site.outside, OTHER_SERVER[0]);
    // Many hosts run a local resolver on the loopback interface.
    let local = NameServer::start_within(&site.netns(), Ipv4Addr::new(127, 0, 0, 53).into());
    for (server, at) in [(&first, SERVER[0]), (&second, OTHER_SERVER[0]), (&local, [127, 0, 0, 53].into())] {
        let name = format!("only-at-{}.example", at.to_string().replace('.', "-"));
        server.add(&name, &SERVER);
        set_name_servers(&site.lab, &[at]);
        // A negative response is cached for a while.
        let found = || resolve(&site, "c", "ahostsv4", &name);
        wait_until(&format!("{at} is asked"), found, |found| *found == [SERVER[0]].into());
    }
}

#[test]
fn a_container_may_have_name_servers_of_its_own() {
    let site = Site::with(&[]);
    let default = NameServer::start(&site.outside, SERVER[0]);
    let own = NameServer::start(&site.outside, OTHER_SERVER[0]);
    own.add("page.corp.example", &SERVER);
    let dns = format!("--dns={}", OTHER_SERVER[0]);
    site.run("c", &["--net=net", &dns, "--dns-search=corp.example", "--dns-option=ndots:2"]);
    site.run("d", &["--net=net"]);
    let settings = site.lab.exec_ok("c", &["cat", "/etc/resolv.conf"]);
    for line in ["search containers.vswitch.internal corp.example", "options ndots:2"] {
        assert!(settings.lines().any(|own| own == line), "{settings}");
    }
    assert_eq!(resolve(&site, "c", "ahostsv4", "page"), [SERVER[0]].into());
    assert_eq!(default.asked("page.corp.example"), []);
    // Container names still resolve.
    assert_eq!(resolve(&site, "c", "ahostsv4", "d"), [site.address("d", SERVER[0])].into());
}

#[test]
fn a_search_domain_does_not_hide_replicas() {
    let site = Site::with(&[]);
    let upstream = NameServer::start(&site.outside, SERVER[0]);
    for name in ["db.corp.example", "page.corp.example"] {
        upstream.add(name, &SERVER[..1]);
    }
    set_resolv_conf(&site.lab, format!("nameserver {}\nsearch corp.example\n", SERVER[0]));
    c_library::install(&site.lab);
    site.lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "four"]);
    for name in ["one", "two"] {
        site.run(name, &["--net=four", "--network-alias=db", c_library::VOLUME]);
    }

    for library in [CLibrary::Glibc, CLibrary::Musl] {
        let found = library.in_container(&site.lab, "one", &["db", "page", "db.corp.example"]);
        assert_eq!(found["db"].split(' ').collect::<BTreeSet<_>>(), ["10.4.0.2", "10.4.0.3"].into());
        assert_eq!([&found["page"], &found["db.corp.example"]], [&SERVER[0].to_string(); 2], "{library:?}");
    }
    assert_eq!(upstream.asked("page.containers.vswitch.internal"), []);

    // This container does not query the gateway.
    site.lab.sh(&format!("printf 'nameserver {}\\nsearch corp.example\\n' >/tmp/own.conf", SERVER[0]));
    site.run("own", &["--net=four", "-v/tmp/own.conf:/etc/resolv.conf:ro", c_library::VOLUME]);
    let found = CLibrary::Glibc.in_container(&site.lab, "own", &["db"]);
    assert!(found["db"].starts_with("10.4.0."), "{found:?}");
}

#[test]
fn the_host_has_a_name() {
    let site = Site::new();
    let serve = |at: &str, port: &str| {
        let at = format!("{at}:{port}");
        let script = "echo a page from outside >/tmp/index.html; exec busybox httpd -f -p $0 -h /tmp";
        vswitch_tests::process::Process::spawn(&site.lab, &["sh", "-c", script, &at])
    };
    let _servers = [serve("[::]", "8000"), serve("127.0.0.1", "8001")];
    for name in ["host.vswitch.internal", "host.docker.internal"] {
        let url = format!("http://{name}:8000/");
        let page = || site.lab.exec("c", &["busybox", "wget", "-q", "-O", "-", &url]);
        wait_until("a service of the host answers", page, |page| page.stdout == PAGE);
        // A service that listens only on loopback is not reachable through these names.
        let addresses = resolve(&site, "c", "ahosts", name);
        assert!(!addresses.is_empty());
        for address in addresses {
            assert!(site.connect("c", (address, 8001)).is_err(), "{address}");
        }
    }
}
