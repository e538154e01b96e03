//! Stock ufw and firewalld decide which of the host's services a container reaches. The container `old` is on a Docker bridge.

use std::net::{IpAddr, SocketAddr};

use vswitch_tests::outside::address;
use vswitch_tests::wait::wait_until;

use super::Server;
use crate::host_link::Service;

/// The host's address on a Docker bridge, like the one that `host-gateway` stands for.
const ON_BRIDGE: [u8; 4] = [10, 21, 0, 1];

/// Starts `old` and `new`, which both publish a port, and returns the addresses at which they reach the host.
fn start_containers(server: &Server) -> [IpAddr; 3] {
    let docker = &server.docker;
    let subnets = |number| [format!("--subnet=10.{number}.0.0/24"), format!("--subnet=fd{number}::/64")];
    for (driver, number, name, port) in [("bridge", 21, "old", "7000:80"), ("vswitch", 22, "new", "8000:80")]
    {
        let [ipv4, ipv6] = subnets(number);
        docker.does(&["network", "create", "-d", driver, "--ipv6", &ipv4, &ipv6, name]);
        server.start(name, &["--net", name, "-p", port, "-p", &format!("{port}/udp")]);
    }
    [ON_BRIDGE.into(), address(0)[0], address(0)[1]]
}

/// Waits until the log names a blocked port, and runs the command in that line that begins with `program`.
fn follow_advice(server: &Server, program: &str, parts: &[&str]) {
    let find = || {
        let log = server.docker.log();
        let mut commands = log.split('`').filter(|command| command.starts_with(program));
        commands.find(|command| parts.iter().all(|part| command.contains(part))).map(str::to_owned)
    };
    let command = wait_until(&format!("the log has {parts:?}"), find, Option::is_some);
    server.docker.sh(&command.unwrap());
}

/// Checks that `new` reaches the published ports of both containers at the host's address, without a rule for them.
fn assert_published_ports_are_reached(server: &Server) {
    for (name, port) in [("old", 7000), ("new", 8000)] {
        let service = Service::start(&server.netns(name), 80);
        service.assert_serves(&server.netns("new"), SocketAddr::new(address(0)[0], port));
    }
}

#[test]
fn ufw_blocks_the_same_services_as_on_a_bridge() {
    let server = Server::new();
    server.docker.sh("ufw allow 8123; ufw --force enable");
    let addresses = start_containers(&server);
    let open = Service::start(&server.host_netns(), 8123);
    let closed = Service::start(&server.host_netns(), 5432);

    for at in addresses {
        super::assert_connects(&server.netns("old"), (at, 8123).into());
        open.assert_reached(&server.netns("new"), at);
        for name in ["old", "new"] {
            closed.assert_blocked(&server.netns(name), at);
        }
    }
    assert_published_ports_are_reached(&server);

    follow_advice(&server, "ufw", &["5432 proto tcp"]);
    follow_advice(&server, "ufw", &["5432 proto udp"]);
    for at in addresses {
        closed.assert_reached(&server.netns("new"), at);
    }
    closed.assert_blocked(&server.netns("old"), address(0)[0]);
    closed.assert_blocked(&server.outside.netns(), address(0)[0]);
}

#[test]
fn firewalld_applies_its_default_zone() {
    let mut server = Server::new();
    server.docker.stop_engine();
    server.docker.sh("mkdir /run/dbus; dbus-daemon --system --fork >/dev/null 2>&1
        firewall-offline-cmd --add-port=8123/tcp --add-port=8123/udp; firewalld --nopid >/dev/null 2>&1");
    wait_until("firewalld runs", || server.docker.run(&["firewall-cmd", "--state"]), |state| state.code == 0);
    server.docker.start_engine();

    let addresses = start_containers(&server);
    let open = Service::start(&server.host_netns(), 8123);
    let closed = Service::start(&server.host_netns(), 5432);
    for at in addresses {
        open.assert_reached(&server.netns("new"), at);
        closed.assert_blocked(&server.netns("new"), at);
    }
    assert_published_ports_are_reached(&server);

    // Docker puts its bridges into a zone that accepts everything.
    super::assert_connects(&server.netns("old"), (address(0)[0], 5432).into());

    for family in ["ipv4", "ipv6"] {
        follow_advice(&server, "firewall-cmd", &[family, "5432 protocol=tcp"]);
        follow_advice(&server, "firewall-cmd", &[family, "5432 protocol=udp"]);
    }
    for at in addresses {
        closed.assert_reached(&server.netns("new"), at);
    }
    closed.assert_blocked(&server.outside.netns(), address(0)[0]);
}
