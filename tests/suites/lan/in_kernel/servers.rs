//! Leases from several DHCP servers, compared with those of dhclient, and from servers that are slow, silent or unusual.

use std::thread;

use vswitch_tests::Lab;
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::dhcp::{self, Dhclient, Program, Server};
use vswitch_tests::lan::{Lan, ROUTER, exchange, netns};
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;

use super::{create, refuses, wait_for_doctor};

/// Returns a LAN with one host, whose DHCP server is stopped.
pub fn without_server() -> Lan {
    let mut lan = Lan::new();
    lan.stop_server();
    lan.add_host(&[]);
    lan
}

/// Returns the address that a container's interface has, or nothing while the container is being reconnected.
fn address_of(lab: &Lab, container: &str) -> String {
    let shown = lab.exec(container, &["ip", "-4", "-o", "address", "show", "scope", "global"]).stdout;
    shown.split([' ', '/']).skip_while(|word| *word != "inet").nth(1).unwrap_or_default().into()
}

/// Removes a pod's endpoint and creates a new one, as container engines do at a restart. Returns its address.
fn restart(lab: &Lab, pod: &Pod) -> String {
    pod.does(lab, "DEL");
    pod.does(lab, "ADD")["ips"][0]["address"].as_str().unwrap().trim_end_matches("/24").into()
}

fn containers_keep_their_addresses_like_dhclient(program: Program) {
    if !dhcp::is_available() {
        return;
    }
    let mut lan = without_server();
    let server = Server::start(lan.router(), program, 100);
    let mut dhclient = Dhclient::start(lan.plug(5));
    let reference = dhclient.address();
    let pod = super::pod(lan.host(0), "pod");
    let of_pod = restart(lan.host(0), &pod);
    lan.host(0).run_idle("a", &["--net=lan"]);
    let before = [reference, address_of(lan.host(0), "a"), of_pod.clone()];
    let renewed = |server: &Server, dhclient: &Dhclient, lab: &Lab, of_pod: &str| {
        let of_container = server.wait_for_lease(|| address_of(lab, "a"));
        [server.wait_for_lease(|| dhclient.address()), of_container, server.wait_for_lease(|| of_pod.into())]
    };
    let restarted = |dhclient: &mut Dhclient, lab: &Lab| {
        dhclient.restart();
        lab.ok(&["restart", "-t", "0", "a"]);
        let of_pod = restart(lab, &pod);
        [dhclient.address(), address_of(lab, "a"), of_pod]
    };
    assert_eq!(restarted(&mut dhclient, lan.host(0)), before, "after a restart");

    drop(server);
    assert_eq!(restarted(&mut dhclient, lan.host(0)), before, "after a restart without the server");
    let server = Server::start(lan.router(), program, 100);
    let after = renewed(&server, &dhclient, lan.host(0), &of_pod);
    assert_eq!(after[1..], before[1..], "after the server has returned without its leases");

    drop(server);
    let server = Server::start(lan.router(), program, 100);
    // dhclient does not ask for its previous address after a refusal, so it may fare worse than the containers.
    let after = renewed(&server, &dhclient, lan.host(0), &of_pod);
    assert_eq!(after[1..], before[1..], "after the server has lost its leases");
    wait_for_doctor(lan.host(0), &["DHCP"], false);

    lan.cluster.labs[0].kill9();
    drop(server);
    let server = Server::start(lan.router(), program, 200);
    lan.cluster.labs[0].start();
    dhclient.restart();
    let lab = lan.host(0);
    wait_for_doctor(lab, &["now assigns 10.8.0.2", "restart it"], true);
    let after = renewed(&server, &dhclient, lab, &restart(lab, &pod));
    assert!(after.iter().all(|address| address.starts_with("10.8.0.2")), "in another range: {after:?}");
    exchange(&netns(lan.router()), &lab.netns("a"), after[1].parse().unwrap());
}

#[test]
fn containers_keep_their_addresses_like_dhclient_with_dnsmasq() {
    containers_keep_their_addresses_like_dhclient(Program::Dnsmasq);
}

#[test]
fn containers_keep_their_addresses_like_dhclient_with_kea() {
    containers_keep_their_addresses_like_dhclient(Program::Kea);
}

#[test]
fn containers_keep_their_addresses_like_dhclient_with_udhcpd() {
    containers_keep_their_addresses_like_dhclient(Program::Udhcpd);
}

#[test]
fn addresses_that_are_in_use_are_declined() {
    if !dhcp::is_available() {
        return;
    }
    let lan = without_server();
    let server = Server::start(lan.router(), Program::Kea, 100);
    let (lab, printer) = (lan.host(0), lan.plug(5));
    create(lab, &["-o", "parent=u0", "lan"]);
    // Kea offers its addresses in order, and has offered the first one to `network create`.
    printer.sh("ip address add 10.8.0.100/24 dev u0; ip address add 10.8.0.101/24 dev u0");
    lab.run_idle("fixed", &["--net=lan", "--ip=10.8.0.102"]);
    lab.ok(&["stop", "-t", "0", "fixed"]);
    lab.sh("ip address add 10.8.0.103/24 dev u0");
    lab.run_idle("a", &["--net=lan"]);
    assert_eq!(address_of(lab, "a"), "10.8.0.104");
    wait_for_doctor(lab, &["assigned 10.8.0.103, which is already in use"], true);

    // The printer takes the address of a removed container while the server is down.
    lab.ok(&["rm", "-f", "a"]);
    drop(server);
    printer.sh("ip address add 10.8.0.104/24 dev u0");
    refuses(lab, "run -d --name a --net lan sleep 1000", "no DHCP server answered");
}

#[test]
fn ten_containers_start_at_once_while_the_server_pings_each_address() {
    let lan = without_server();
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "lan"]);
    let _server = Server::start(lan.router(), Program::Dnsmasq, 100);
    thread::scope(|scope| {
        for n in 0..10 {
            scope.spawn(move || lab.run_idle(&format!("c{n}"), &["--net=lan"]));
        }
    });
    assert_eq!(lab.names().len(), 10);
}

#[test]
fn a_silent_server_does_not_delay_the_renewals_on_another_lan() {
    let (mut lan, mut other) = (without_server(), Lan::without_router());
    let (fabric, machine) = (other.router().pid(), lan.host(0).pid());
    let link = format!("ip link add port netns {fabric} type veth peer name u1 netns {machine}");
    vswitch_tests::Host::real().sh(&link);
    other.router().sh("ip link set port master bridge0 up; ip address add 10.9.0.254/24 dev bridge0");
    other.serve("10.9.0.100,10.9.0.149");
    let server = Server::start(lan.router(), Program::Dnsmasq, 100);
    let lab = lan.host(0);
    lab.sh("ip link set u1 up");
    create(lab, &["-o", "parent=u0", "lan"]);
    create(lab, &["-o", "parent=u1", "silent"]);
    lab.run_idle("a", &["--net=lan"]);
    (0..24).for_each(|n| drop(lab.ok(&["create", &format!("--name=c{n}"), "--net=silent", "true"])));
    other.stop_server();
    lan.cluster.labs[0].kill9();
    lan.cluster.labs[0].start();
    wait_for_doctor(lan.host(0), &["network silent: no DHCP server answered"], true);
    let count = || server.acknowledgments(&address_of(lan.host(0), "a"));
    let before = count();
    wait_until("the lease is renewed three times", count, |now| *now >= before + 3);
}

#[test]
fn the_lease_describes_a_lan_in_which_the_host_has_no_address() {
    let mut lan = without_server();
    lan.host(0).sh("ip address flush dev u0");
    refuses(lan.host(0), "network create -d macvlan -o parent=u0 lan", "no DHCP server answered");
    lan.serve_with(
        "10.8.0.100,10.8.0.149",
        &["--dhcp-option=option:mtu,1400", "--dhcp-option=6,10.8.0.53,10.8.0.54"],
    );
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "lan"]);
    lab.run_idle("a", &["--net=lan", "--hostname=box.example"]);
    lab.run_idle("fixed", &["--net=lan", "--ip=10.8.0.53"]);
    for container in ["a", "fixed"] {
        let shown = lab.exec_ok(container, &["sh", "-c", "ip address; ip route; cat /etc/resolv.conf"]);
        assert_says(
            &shown,
            &["mtu 1400", "default via 10.8.0.254", "nameserver 10.8.0.53\nnameserver 10.8.0.54"],
        );
    }
    lan.wait_for_lease(&["box", &address_of(lab, "a")], true);
    exchange(&lab.netns("a"), &netns(lan.router()), ROUTER.into());
}

#[test]
fn a_vlan_without_an_interface_gets_its_settings_from_the_lease() {
    let lan = without_server();
    // A second daemon removes the tags for the server, because the kernel may lack VLAN interfaces.
    let router = Lab::with(lan.plug(5), &[]);
    create(&router, &["-o", "parent=u0.42", "--subnet=10.42.0.0/24", "-o", "vswitch.servers=dhcp", "iot"]);
    router.run_idle("server", &["--net=iot", "--ip=10.42.0.2"]);
    let _server =
        serve_in(&router, "server", "--dhcp-range=10.42.0.100,10.42.0.149 --dhcp-option=3,10.42.0.77");
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0.42", "iot"]);
    lab.run_idle("a", &["--net=iot"]);
    assert_says(&lab.exec_ok("a", &["ip", "route"]), &["default via 10.42.0.77", "10.42.0.0/24"]);
    lab.wait_until_reaches("a", "10.42.0.2");
}

/// Runs dnsmasq in the network namespace of a container.
fn serve_in(lab: &Lab, container: &str, options: &str) -> Process {
    let script = format!(
        "exec nsenter -n -t $(/mnt/vswitchctl inspect -f '{{{{.State.Pid}}}}' {container}) \
         dnsmasq --no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping {options}"
    );
    let server = Process::spawn(lab, &["sh", "-c", &script]);
    server.wait_for("DHCP, IP range");
    server
}

#[test]
fn a_container_is_the_dhcp_server_of_its_neighbors() {
    let lan = without_server();
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "-o", "vswitch.servers=dhcp", "lan"]);
    lab.run_idle("pihole", &["--net=lan", "--ip=10.8.0.53"]);
    let server = serve_in(lab, "pihole", "--dhcp-range=10.8.0.100,10.8.0.149 --dhcp-option=option:T1,3");
    lab.run_idle("a", &["--net=lan"]);
    lab.assert_reaches("a", "pihole");
    let count = || server.output().matches("DHCPACK").count();
    wait_until("the lease is renewed", count, |count| *count >= 6);
    assert_eq!(server.output().matches("DHCPNAK").count(), 0);
    wait_for_doctor(lab, &["DHCP"], false);
    lab.ok(&["rm", "-f", "a"]);
    server.wait_for("DHCPRELEASE");
}

#[test]
fn the_return_of_the_carrier_announces_addresses_and_confirms_leases() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    create(lan.host(0), &["-o", "parent=u0", "lan"]);
    lan.host(0).run_idle("a", &["--net=lan"]);
    lan.host(0).run_idle("fixed", &["--net=lan", "--ip=10.8.0.53"]);
    let replug = |lan: &mut Lan, script: &str, range: &str| {
        lan.cluster.set_cable(0, false);
        wait_for_doctor(lan.host(0), &["no carrier"], true);
        lan.router().sh(script);
        lan.serve(range);
        lan.cluster.set_cable(0, true);
    };
    let learn = "echo 1 >/proc/sys/net/ipv4/conf/bridge0/arp_accept; ip neighbor flush dev bridge0";
    let _keeps_bridge_up = lan.plug(5);
    replug(&mut lan, learn, "10.8.0.160,10.8.0.160");
    wait_until(
        "the router learns the address",
        || lan.router().sh("ip neighbor"),
        |shown| shown.contains("10.8.0.53 "),
    );
    wait_until(
        "the container has its new address",
        || address_of(lan.host(0), "a"),
        |now| now == "10.8.0.160",
    );

    // The LAN moves to another subnet, and the user follows the advice.
    replug(
        &mut lan,
        "ip -4 address flush dev bridge0; ip address add 10.9.0.254/24 dev bridge0",
        "10.9.0.100,10.9.0.149",
    );
    let lab = lan.host(0);
    wait_for_doctor(lab, &["outside the subnet 10.8.0.0/24", "remove the network, create it again"], true);
    assert_eq!(address_of(lab, "a"), "10.8.0.160");
    for container in ["a", "fixed"] {
        lab.ok(&["network", "disconnect", "lan", container]);
    }
    lab.ok(&["network", "rm", "lan"]);
    create(lab, &["-o", "parent=u0", "lan"]);
    lab.ok(&["network", "connect", "lan", "a"]);
    lab.wait_until_reaches("a", "10.9.0.254");
    wait_for_doctor(lab, &["DHCP"], false);
}

#[test]
fn a_quicker_server_of_another_subnet_is_ignored() {
    let mut lan = without_server();
    lan.serve_with("10.8.0.100,10.8.0.149", &["--dhcp-reply-delay=1"]);
    let other = lan.plug(5);
    other.sh("ip -4 address flush dev u0; ip address add 10.9.0.1/24 dev u0");
    let command = "dnsmasq --no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --dhcp-authoritative \
                   --dhcp-range=10.9.0.100,10.9.0.149";
    let foreign = Process::spawn(&other, &command.split(' ').collect::<Vec<_>>());
    foreign.wait_for("DHCP, IP range");
    let pod = super::pod(lan.host(0), "pod");
    let address = restart(lan.host(0), &pod);
    lan.wait_for_lease(&[&address], true);
    foreign.wait_for("DHCPOFFER");

    lan.stop_server();
    assert_eq!(restart(lan.host(0), &pod), address);
    foreign.wait_for("wrong network");
    assert!(!foreign.output().contains("DHCPACK"), "{}", foreign.output());
}
