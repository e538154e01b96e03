//! A Docker container without outbound access resolves no external names, as on an internal bridge.

use std::collections::BTreeSet;
use std::net::IpAddr;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::Docker;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::set_name_servers;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Lab, Outside};

use crate::combination::probes::resolve;

const PUBLIC: [u8; 4] = [192, 0, 2, 80];
const EXTERNAL: &str = "www.example.com";

/// Returns the addresses that Docker's resolver in a container gives for a name, or `None` if it does not respond.
fn look_up(docker: &Docker, container: &str, name: &str) -> Option<BTreeSet<IpAddr>> {
    resolve(&docker.netns_of(container), [127, 0, 0, 11].into(), name, false).ok()
}

fn assert_resolves(docker: &Docker, container: &str, name: &str, address: [u8; 4]) {
    let expected = Some(BTreeSet::from([address.into()]));
    wait_until(
        &format!("{container} resolves {name}"),
        || look_up(docker, container, name),
        |found| *found == expected,
    );
}

fn wait_until_denied(docker: &Docker, container: &str) {
    let expected = Some(BTreeSet::new());
    wait_until(
        &format!("{container} is denied"),
        || look_up(docker, container, EXTERNAL),
        |found| *found == expected,
    );
}

/// Checks that a container's query for an external name fails, and does not leave the host.
fn assert_no_external_names(docker: &Docker, upstream: &NameServer, container: &str) {
    let name = format!("{container}.example.com");
    upstream.add(&name, &[PUBLIC.into()]);
    let found = wait_until("the resolver responds", || look_up(docker, container, &name), Option::is_some);
    assert_eq!(found, Some(BTreeSet::new()), "{container}");
    assert!(upstream.asked(&name).is_empty(), "{container}");
}

#[test]
fn containers_without_outbound_access_resolve_only_internal_names() {
    let outside = Outside::new();
    let host = outside.machine();
    // Every version of Docker queries a server on loopback from the host.
    let stub = IpAddr::from([127, 0, 0, 53]);
    set_name_servers(&host, &[stub]);
    let upstream = NameServer::start_within(&host.path("/proc/1/ns/net"), stub);
    upstream.add(EXTERNAL, &[PUBLIC.into()]);

    let mut docker = Docker::beside(Lab::with(host, &["--docker-plugin"]));
    docker.sh("docker network create -d vswitch --subnet=10.5.0.0/24 -o vswitch.egress=off off
         docker network create -d vswitch open
         docker network create --internal --subnet=10.6.0.0/24 inner
         docker network create outer");

    docker.starts("control", &["--net=inner", "--ip=10.6.0.9"]);
    // Older engines resolve external names even in their own internal networks.
    if docker.version() >= 26 {
        assert_no_external_names(&docker, &upstream, "control");
    }

    // The container's very first query must not get out either.
    docker.docker(&["run", "--rm", "--net=off", "busybox", "nslookup", "first.example.com"]);
    assert!(upstream.asked("first.example.com").is_empty());

    docker.starts("app", &["--net=off"]);
    assert_no_external_names(&docker, &upstream, "app");
    docker.within("app", &["sh", "-c", "nslookup 192.0.2.80; nslookup -type=txt short; true"]);
    assert!(upstream.asked("80.2.0.192.in-addr.arpa").is_empty() && upstream.asked("short").is_empty());

    docker.starts("db", &["--net=off", "--ip=10.5.0.9", "--network-alias=db.example.org"]);
    for name in ["db.example.org", "db", "DB.off"] {
        assert_resolves(&docker, "app", name, [10, 5, 0, 9]);
    }
    assert_says(&docker.within("app", &["nslookup", "10.5.0.9"]), &["db.off"]);

    docker.does(&["network", "connect", "inner", "app"]);
    assert_resolves(&docker, "app", "control", [10, 6, 0, 9]);
    assert_resolves(&docker, "app", "control.inner", [10, 6, 0, 9]);
    assert_says(&docker.within("app", &["nslookup", "10.6.0.9"]), &["control.inner"]);
    assert_no_external_names(&docker, &upstream, "app");

    for network in ["outer", "bridge", "open"] {
        docker.does(&["network", "connect", network, "db"]);
        assert_resolves(&docker, "db", EXTERNAL, PUBLIC);
        docker.does(&["network", "disconnect", network, "db"]);
        wait_until_denied(&docker, "db");
    }

    // A DNS server in the container's own network decides for itself.
    let own_server = NameServer::start_within(&docker.netns_of("db"), [10, 5, 0, 9].into());
    own_server.add(EXTERNAL, &[PUBLIC.into()]);
    docker.starts("client", &["--net=off", "--dns=10.5.0.9"]);
    assert_resolves(&docker, "client", EXTERNAL, PUBLIC);

    docker.kill9();
    docker.start();
    wait_until_denied(&docker, "app");
    assert_resolves(&docker, "app", "db.example.org", [10, 5, 0, 9]);
}
