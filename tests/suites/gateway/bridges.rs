//! Which of the host's routes count as those of Docker's bridges. `docker::with_docker::bridges` tests the real engine.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use vswitch_tests::outside::{SERVER, set_name_servers};
use vswitch_tests::wait::wait_until;

use super::site::Site;

/// Waits until `trace` reports that a destination is blocked, or that it is not.
fn wait_for(site: &Site, address: &str, service: &str, is_blocked: bool) {
    let trace = || site.lab.ctl(&["trace", "c", address, service]).stdout;
    let verdict = if is_blocked { "dropped: egress_docker_bridge" } else { "this host" };
    wait_until(&format!("{address} {service}: {verdict}"), trace, |shown| shown.contains(verdict));
}

#[test]
fn only_what_the_host_routes_to_dockers_bridges_is_blocked() {
    let site = Site::with(&["--egress-allow=10.60.0.80"]);
    site.run("c", &["--net=net"]);
    site.lab.sh("add() { ip link add $1 type bridge; ip address add $2 dev $1; ip link set $1 up; }
         add br-0123456789ab 10.60.0.1/16
         add docker0 fd60::1/64
         add docker_gwbridge 10.66.0.1/16
         add podman1 10.61.0.1/16
         add br-lan 10.62.0.1/16
         ip link add port up master docker0 type veth peer name far; ip link set far up
         ip route add 10.60.7.0/24 dev w0
         ip route add 10.60.7.128/25 dev br-0123456789ab
         ip route add 10.63.0.0/16 via 10.60.0.9
         ip route add 10.64.0.0/16 via 10.60.0.9 metric 20
         ip route add 10.64.0.0/16 dev w0 metric 10
         ip route add 0.0.0.0/1 via 10.60.0.9");
    set_name_servers(&site.lab, &[[10, 60, 0, 53].into(), SERVER[0]]);

    for address in ["10.63.0.2", "10.60.0.2", "fd60::2", "10.60.7.130", "10.60.0.53", "10.66.0.2"] {
        wait_for(&site, address, "--tcp=80", true);
    }
    wait_for(&site, "10.60.0.53", "--tcp=53", false);
    for address in
        ["10.60.0.1", "10.60.0.80", "10.60.7.2", "10.61.0.2", "10.62.0.2", "10.64.0.2", "10.65.0.2"]
    {
        wait_for(&site, address, "--tcp=80", false);
    }

    let blocked: IpAddr = "fd60::2".parse().unwrap();
    assert_eq!(
        site.connect("c", SocketAddr::new(blocked, 80)).unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    site.lab.wait_for_log("container c may not reach fd60::2");
    site.lab.wait_for_log(r#"`egress-allow = ["10.60.0.80/32", "fd60::/64"]`"#);

    // The gateway would never send a packet to this server.
    site.run("asks", &["--net=net", "--dns=10.60.0.54"]);
    site.lab.wait_for_log("container asks may not reach 10.60.0.54");
    site.lab.wait_for_log(r#"`egress-allow = ["10.60.0.80/32", "10.60.0.0/16", "fd60::/64"]`"#);

    site.lab.sh("ip link del br-0123456789ab");
    wait_for(&site, "10.60.0.2", "--tcp=80", false);
}
