//! Interfaces that are deleted inside a container or moved out of it: the daemon reports and restores them.

use std::time::Duration;

use vswitch_proto::api::Port;
use vswitch_tests::Lab;
use vswitch_tests::wait::wait_until;

fn port(lab: &Lab, container: &str, network: &str) -> Port {
    let ports = lab.ports();
    let is_it = |p: &Port| p.container.as_str() == container && p.network.as_str() == network;
    ports.into_iter().find(is_it).unwrap_or_else(|| panic!("{container} has no port in {network}"))
}

fn wait_until_up(lab: &Lab, container: &str, network: &str) {
    let port = || port(lab, container, network);
    wait_until(&format!("the port of {container} in {network} is up"), port, |port| {
        port.up && port.problem.is_none()
    });
}

/// Runs one of the machine's programs in a container's network namespace.
fn inside(lab: &Lab, container: &str, command: &str) -> String {
    let pid = lab.inspect(container).state.pid;
    lab.sh(&format!("nsenter --net=/proc/{pid}/ns/net {command}"))
}

fn wait_until_moved(lab: &Lab) {
    let rows = || lab.ok(&["port", "ls"]);
    wait_until("port ls reports it", rows, |rows| {
        rows.contains("down: the interface was moved to another network namespace")
    });
}

/// IPv4 addresses and routes of a container.
fn addresses_and_routes(lab: &Lab, container: &str) -> String {
    let addresses = inside(lab, container, "ip -4 -o addr show scope global");
    let shown =
        addresses.lines().map(|line| line.split_whitespace().skip(1).take(3).collect::<Vec<_>>().join(" "));
    let shown: Vec<String> = shown.collect();
    let routes = inside(lab, container, "ip -4 route show");
    let routes: Vec<&str> = routes.lines().map(str::trim_end).collect();
    format!("{}\n{}", shown.join("\n"), routes.join("\n"))
}

/// Waits until the interface exists again with its previous configuration.
fn wait_until_repaired(lab: &Lab, before: &str, addresses: impl Fn() -> String) {
    wait_until("the interface is restored", addresses, |now| *now == before);
    lab.wait_for_log("was deleted inside the container");
}

#[test]
fn a_deleted_interface_is_made_again_as_it_was() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--ipv6", "--subnet=10.6.0.0/24", "--subnet=fd00:6::/64", "net"]);
    lab.run_idle("victim", &[]);
    lab.ok(&["network", "connect", "net", "victim"]);
    lab.run_idle("beside", &[]);
    lab.ok(&["network", "connect", "net", "beside"]);
    let shown = || {
        let addresses = "ip -o addr show scope global | awk '{print $2, $4}' | sort";
        let routes = "ip route show default; ip -6 route show default | grep -v -e ra -e expires; ip -o link | grep -o 'link/ether [^ ]*' | sort";
        let pid = lab.inspect("victim").state.pid;
        lab.sh(&format!(
            "nsenter --net=/proc/{pid}/ns/net sh -c \"{}; {routes}\"",
            addresses.replace('$', "\\$")
        ))
    };
    let before = shown();
    assert!(before.contains("172.17.0.2/16") && before.contains("fd00:6::2/64"), "{before}");
    for interface in ["eth0", "eth1"] {
        inside(&lab, "victim", &format!("ip link del {interface}"));
        wait_until_repaired(&lab, &before, shown);
    }
    for network in ["bridge", "net"] {
        wait_until_up(&lab, "victim", network);
    }
    lab.assert_reaches("victim", "beside");
    lab.assert_reaches("beside", "10.6.0.2");
    // Deleted interfaces are restored any number of times.
    for _ in 0..3 {
        inside(&lab, "victim", "sh -c 'ip link del eth0; ip link del eth1'");
        wait_until_repaired(&lab, &before, shown);
    }
    lab.ok(&["network", "disconnect", "net", "victim"]);
    lab.ok(&["rm", "-f", "victim"]);
}

#[test]
fn a_deleted_interface_of_an_adopted_namespace_is_made_again() {
    let lab = Lab::new();
    lab.sh("ip netns add outside");
    lab.ok(&["adopt", "--netns=/run/netns/outside", "--name=outside"]);
    lab.sh("ip -n outside link del eth0");
    wait_until_up(&lab, "outside", "bridge");
    let look = || lab.run(&["ip", "netns", "exec", "outside", "busybox", "ping", "-c1", "-W1", "172.17.0.1"]);
    wait_until("it answers", look, |ping| ping.code == 0);
}

#[test]
fn a_deleted_interface_whose_name_is_taken_is_reported() {
    let lab = Lab::with_idle(&["victim"]);
    inside(
        &lab,
        "victim",
        "sh -ec 'ip link set eth0 down; ip link set eth0 name old; ip tuntap add eth0 mode tap; ip link del old'",
    );
    let rows = || lab.ok(&["port", "ls"]);
    wait_until("port ls reports it as down", rows, |rows| {
        rows.contains("down: the interface could not be created")
    });
    inside(&lab, "victim", "ip link del eth0");
    wait_until_up(&lab, "victim", "bridge");
}

#[test]
fn an_interface_that_is_moved_away_is_reported_until_it_is_back() {
    let lab = Lab::with_idle(&["mover", "beside"]);
    lab.sh("ip netns add elsewhere");
    let before = addresses_and_routes(&lab, "mover");
    inside(&lab, "mover", "ip link set eth0 netns elsewhere");
    wait_until_moved(&lab);
    assert!(port(&lab, "beside", "bridge").up);
    lab.wait_for_log("was moved to another network namespace");
    let pid = lab.inspect("mover").state.pid;
    lab.sh(&format!("ip -n elsewhere link set eth0 netns {pid}"));
    wait_until_up(&lab, "mover", "bridge");
    // When the interface was moved, the kernel removed its addresses and routes and set it down; the daemon
    // configures it again.
    assert_eq!(addresses_and_routes(&lab, "mover"), before);
    lab.assert_reaches("mover", "beside");
    lab.assert_reaches("beside", "mover");
    // The interface is also restored if it returns under another name.
    inside(&lab, "mover", "ip link set eth0 netns elsewhere");
    wait_until_moved(&lab);
    lab.sh(&format!("ip -n elsewhere link set eth0 netns {pid} name uplink0"));
    wait_until_up(&lab, "mover", "bridge");
    assert_eq!(addresses_and_routes(&lab, "mover"), before.replace("eth0", "uplink0"));
    lab.assert_reaches("mover", "beside");
    inside(&lab, "mover", "sh -ec 'ip link set uplink0 down; ip link set uplink0 name eth0 up'");
    // The interface is deleted with the namespace that it was moved to, and created again.
    inside(&lab, "mover", "ip link set eth0 netns elsewhere");
    lab.sh("ip netns del elsewhere");
    lab.wait_until_reaches("mover", "beside");
}

/// The daemon stops polling a veth interface once it has found it in its container, and relies on notifications.
#[test]
fn an_interface_that_was_idle_is_still_watched() {
    let lab = Lab::with_idle(&["mover"]);
    let pid = lab.inspect("mover").state.pid;
    lab.sh("ip netns add elsewhere");
    let stay_idle = || std::thread::sleep(Duration::from_millis(2500));
    // Moving an interface that is down causes no notification.
    for state in ["up", "down"] {
        inside(&lab, "mover", &format!("ip link set eth0 {state}"));
        stay_idle();
        inside(&lab, "mover", "ip link set eth0 netns elsewhere");
        wait_until_moved(&lab);
        lab.sh(&format!("ip -n elsewhere link set eth0 netns {pid}"));
        wait_until_up(&lab, "mover", "bridge");
    }
    let before = addresses_and_routes(&lab, "mover");
    stay_idle();
    inside(&lab, "mover", "ip link del eth0");
    wait_until_repaired(&lab, &before, || addresses_and_routes(&lab, "mover"));
}

#[test]
fn an_interface_that_is_set_down_and_up_again_goes_on() {
    let lab = Lab::with_idle(&["victim", "beside"]);
    for _ in 0..3 {
        inside(&lab, "victim", "ip link set eth0 down");
        wait_until(
            "port ls reports it",
            || lab.ok(&["port", "ls"]),
            |rows| rows.contains("down: the interface is down inside the container"),
        );
        let address = lab.address("victim", "bridge");
        lab.assert_cannot_reach("beside", &address);
        inside(&lab, "victim", "ip link set eth0 up");
        lab.assert_reaches("beside", "victim");
        lab.assert_reaches("victim", "beside");
        wait_until_up(&lab, "victim", "bridge");
    }
}

#[test]
fn a_renamed_interface_goes_on_also_after_a_restart_of_the_daemon() {
    let mut lab = Lab::new();
    lab.ok(&["network", "create", "net"]);
    lab.run_idle("victim", &[]);
    lab.run_idle("beside", &[]);
    lab.ok(&["network", "connect", "net", "beside"]);
    inside(
        &lab,
        "victim",
        "sh -ec 'ip link set eth0 down; ip link set eth0 name uplink0 up; ip route add default via 172.17.0.1'",
    );
    let works = |lab: &Lab| {
        wait_until_up(lab, "victim", "bridge");
        lab.assert_reaches("beside", "victim");
        lab.assert_reaches("victim", "beside");
    };
    works(&lab);
    // Each `network connect` sets the default route again.
    lab.ok(&["network", "connect", "net", "victim"]);
    works(&lab);
    lab.ok(&["network", "disconnect", "net", "victim"]);
    works(&lab);
    for _ in 0..2 {
        lab.kill9();
        lab.start();
        works(&lab);
        let links = inside(&lab, "victim", "ip -o link");
        assert!(
            links.contains("uplink0") && !links.contains("eth0"),
            "there is no second interface: {links}"
        );
    }
    // A deleted interface is restored with its original name.
    inside(&lab, "victim", "ip link del uplink0");
    wait_until_up(&lab, "victim", "bridge");
    assert!(inside(&lab, "victim", "ip -o link").contains("eth0"));
    lab.assert_reaches("victim", "beside");
    lab.ok(&["rm", "-f", "victim"]);
}

#[test]
fn an_exit_is_not_reported_as_a_deleted_interface() {
    let lab = Lab::with_ports("veth");
    lab.run_idle("exiting", &[]);
    lab.run_idle("victim", &[]);

    // A stopped shim reports the exit late, as on a busy host.
    let init = lab.inspect("exiting").state.pid;
    let shim = lab.sh(&format!("cut -d ' ' -f 4 /proc/{init}/stat"));
    lab.sh(&format!("kill -STOP {}; kill -KILL {init}", shim.trim()));
    wait_until("the interface is gone", || port(&lab, "exiting", "bridge"), |port| !port.up);

    // The search that finds this deletion also finds the other one.
    inside(&lab, "victim", "ip link delete eth0");
    lab.wait_for_log("the interface has been restored");
    assert_eq!(lab.log().matches("was deleted inside the container").count(), 1, "{}", lab.log());

    lab.sh(&format!("kill -CONT {shim}"));
    assert_eq!(lab.wait_until_exited("exiting"), 137);
}
