//! Real DNS servers in a Docker container, whose queries to other servers pass the gateway.

use std::net::IpAddr;

use vswitch_needs::Need;
use vswitch_tests::docker::Docker;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{OTHER_SERVER, SERVER};
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab, Outside};

use crate::combination::probes::resolve;

/// Directory into which `packaging/setup` unpacks Unbound and the tools that sign zones.
const UNPACKED: &str = "/var/cache/vswitch/dns";

/// The address of all names in public DNS.
const PUBLIC: &str = "192.0.2.80";
const PROXY: &str = "10.5.0.8";
const APP: &str = "10.5.0.9";
const GATEWAY: &str = "10.5.0.1";

/// Waits until a server gives this address for a name, when it is asked from a container's namespace.
fn expect(docker: &Docker, container: &str, server: &str, name: &str, address: &str) {
    let netns = docker.path(format!("/proc/{}/ns/net", docker.pid(container)));
    let expected: IpAddr = address.parse().unwrap();
    wait_until(
        &format!("{server} tells {container} that {name} is {address}"),
        || resolve(&netns, server.parse().unwrap(), name, false).ok(),
        |found| found.as_ref().is_some_and(|found| found.iter().eq([&expected])),
    );
}

#[test]
fn dns_servers_in_a_container_get_the_answers_of_their_upstream_servers() {
    Need::Installed("dnsmasq").require();
    let outside = Outside::new();
    let upstream = SERVER[0].to_string();
    let names = NameServer::start(&outside, SERVER[0]);
    names.set_ttl(0);
    for name in ["shop.example.com", "wiki.example.com"] {
        names.add(name, &[PUBLIC.parse().unwrap()]);
    }

    let mut docker = Docker::beside(Lab::with(outside.machine(), &["--docker-plugin"]));
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.5.0.0/24", "blue"]);
    docker.starts("proxy", &["--net=blue", "--ip", PROXY, "--network-alias=shop.example.com"]);
    docker.starts("app", &["--net=blue", "--ip", APP, "--dns", &upstream]);
    docker.starts("dns", &["--net=blue"]);
    let _dnsmasq = start_dnsmasq(&docker, "127.0.0.1", 0);

    // Only Docker's containers are in the network, so its resolver knows all aliases.
    expect(&docker, "dns", GATEWAY, "shop.example.com", PROXY);
    expect(&docker, "dns", "127.0.0.1", "shop.example.com", PUBLIC);
    expect(&docker, "app", "127.0.0.11", "shop.example.com", PROXY);
    expect(&docker, "app", "127.0.0.11", "host.docker.internal", GATEWAY);
    expect(&docker, "dns", &upstream, "app", APP);
    other_record_types_do_not_hide_a_name_from_a_cache(&docker, &names);
    if Need::Installed(UNPACKED).check() {
        unbound_validates_names_under_app(&docker, &outside);
    }

    // In a mixed network, the DNS proxy answers the aliases that Docker does not know.
    docker.run_idle("wiki", &["--net=blue", "--ip=10.5.0.20", "--network-alias=wiki.example.com"]);
    expect(&docker, "app", "127.0.0.11", "wiki.example.com", "10.5.0.20");
    expect(&docker, "dns", "127.0.0.11", "wiki.example.com", "10.5.0.20");
    for name in ["shop.example.com", "wiki.example.com"] {
        expect(&docker, "dns", "127.0.0.1", name, PUBLIC);
    }

    // Without the proxy, the gateway must intercept them, but only for as long as the network is mixed.
    docker.kill9();
    docker.start_with_environment(&["VSWITCH_NO_DNS_PROXY=true"]);
    expect(&docker, "app", "127.0.0.11", "wiki.example.com", "10.5.0.20");
    expect(&docker, "dns", "127.0.0.1", "shop.example.com", PROXY);
    docker.ok(&["rm", "-f", "wiki"]);
    expect(&docker, "dns", "127.0.0.1", "shop.example.com", PUBLIC);
    docker.run_idle("wiki", &["--net=blue", "--ip=10.5.0.21", "--network-alias=wiki.example.com"]);
    expect(&docker, "app", "127.0.0.11", "wiki.example.com", "10.5.0.21");
}

/// Starts dnsmasq at `address`, in the network namespace of the container `dns`.
fn start_dnsmasq(docker: &Docker, address: &str, cache_size: usize) -> Process {
    let command = format!(
        "nsenter -t {} -n dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --cache-size={cache_size} \
         --server={} --bind-interfaces --listen-address={address}",
        docker.pid("dns"),
        SERVER[0]
    );
    let dnsmasq = Process::spawn(docker, &command.split(' ').collect::<Vec<_>>());
    dnsmasq.wait_for("started");
    dnsmasq
}

/// If the upstream server answered an MX query with NXDOMAIN, the cache would deny the name's address too.
fn other_record_types_do_not_hide_a_name_from_a_cache(docker: &Docker, names: &NameServer) {
    let cache = "127.0.0.4";
    let _dnsmasq = start_dnsmasq(docker, cache, 100);
    names.set_ttl(3600);

    for (name, address) in [("host.docker.internal", GATEWAY), ("app.blue", APP), ("app", APP)] {
        docker.docker(&["exec", "dns", "busybox", "nslookup", "-type=mx", name, cache]);
        expect(docker, "dns", cache, name, address);
    }
    names.set_ttl(0);
}

/// Returns a script that runs with the unpacked programs.
fn with_unpacked(script: &str) -> String {
    format!(
        "export PATH={UNPACKED}/usr/sbin:{UNPACKED}/usr/bin:$PATH LD_LIBRARY_PATH=$(echo {UNPACKED}/usr/lib/*-linux-gnu*)
         cd /tmp
         {script}"
    )
}

/// Starts Unbound at `address`, in the network namespace of a process. `settings` continues the `server` section.
fn start_unbound(host: &Host, pid: u64, address: &str, settings: &str) -> Process {
    let configuration = format!(
        "server:
           interface: {address}
           access-control: 0.0.0.0/0 allow
           directory: /tmp
           chroot: \"\"
           username: \"\"
           pidfile: \"\"
           use-syslog: no
           trust-anchor-signaling: no
           {settings}\n"
    );
    let path = format!("/tmp/unbound-{address}.conf");
    std::fs::write(host.path(&path), configuration).unwrap();

    let script = with_unpacked(&format!("exec nsenter -t {pid} -n unbound -d -c {path}"));
    let unbound = Process::spawn(host, &["sh", "-ec", &script]);
    unbound.wait_for("start of service");
    unbound
}

/// A validating resolver needs the keys of the top-level domain `app`, which is also the name of a container.
fn unbound_validates_names_under_app(docker: &Docker, outside: &Outside) {
    let zone =
        format!("app. 60 SOA ns.app. admin.app. 1 60 60 60 60\napp. 60 NS ns.app.\nwww.app. 60 A {PUBLIC}\n");
    std::fs::write(outside.distant().path("/tmp/zone"), zone).unwrap();
    let sign = "key=$(ldns-keygen -a ECDSAP256SHA256 -k app); ldns-signzone zone $key; cat $key.ds";
    std::fs::write(docker.path("/tmp/anchor"), outside.distant().sh(&with_unpacked(sign))).unwrap();

    let authority = OTHER_SERVER[0].to_string();
    let _authority =
        start_unbound(outside.distant(), 1, &authority, "auth-zone:\n name: app\n zonefile: zone.signed");

    // Only the first of these asks for recursion.
    for (address, kind) in [("127.0.0.2", "forward"), ("127.0.0.3", "stub")] {
        let settings =
            format!("trust-anchor-file: anchor\n{kind}-zone:\n name: app\n {kind}-addr: {authority}");
        let _resolver = start_unbound(docker, docker.pid("dns"), address, &settings);
        expect(docker, "dns", address, "www.app", PUBLIC);
    }
}
