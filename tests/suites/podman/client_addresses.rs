//! The addresses under which a Podman container sees its clients.

use vswitch_tests::outside::SERVER;
use vswitch_tests::podman::Podman;
use vswitch_tests::{Host, Lab, Outside};

use crate::gateway::client_addresses::{DUMMY, MailServer, TWO_PORTS};

#[test]
fn with_podman_an_ipv6_client_has_the_dummy_address() {
    let Some(host) = Host::with_newer_podman() else { return };
    let outside = Outside::new();
    outside.plug(&host, 0);
    let podman = Podman::beside(Lab::with(host, &[]), true);
    podman.creates_network("blue", "10.5.0.0/24");
    podman.serves("mail", &[&["--network=blue"], &TWO_PORTS[..]].concat());

    let pid = podman.does(&["inspect", "--format={{.State.Pid}}", "mail"]);
    let server = MailServer::open(&podman.path(format!("/proc/{pid}/ns/net")), &outside);
    server.assert_sees_at_two_ports(0, &SERVER[0].to_string());
    server.assert_sees_at_two_ports(1, DUMMY[0]);

    // A network that Podman connects later takes the default route.
    podman.sh(&format!("nsenter -t {pid} -n sh -ec 'ip link add other up type veth peer name far; ip route add default dev other'"));
    server.assert_sees_at_two_ports(1, DUMMY[0]);
    podman.does(&["rm", "-f", "-t", "0", "mail"]);
}
