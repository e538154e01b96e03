//! Addresses from the LAN's DHCP server.

use std::fs;

use vswitch_tests::Host;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::guest::{self, Guest};
use vswitch_tests::lan::{Lan, ROUTER, exchange, mac_of, netns};
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;

use super::guests::wait_until_listed;
use super::{RANGE, create, interfaces, pod, refuses, wait_for_doctor};

#[test]
fn leases_outlast_the_daemon_and_follow_the_server() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let before = interfaces(lan.host(0), "u0");
    create(lan.host(0), &["-o", "parent=u0", "lan"]);
    let ip = Endpoint::run(lan.host(0), "a", "lan").ip(false);
    let (mac, container) = (lan.host(0).mac("a", "lan"), lan.host(0).netns("a"));
    lan.host(0).run_idle("fixed", &["--net=lan", "--ip=10.8.0.53"]);
    exchange(&netns(lan.router()), &container, ip);

    // The server loses its leases while no daemon runs. It then ignores requests to confirm an address.
    lan.cluster.labs[0].kill9();
    exchange(&netns(lan.router()), &container, ip);
    lan.serve("10.8.0.100,10.8.0.149");
    lan.cluster.labs[0].start();
    lan.wait_for_lease(&["a", &ip.to_string()], true);
    lan.wait_for_lease(&["fixed"], false);
    lan.host(0).ok(&["rm", "-f", "a"]);
    lan.wait_for_lease(&["a"], false);
    assert_eq!(Endpoint::run(lan.host(0), "a", "lan").ip(false), ip);
    assert_eq!(lan.host(0).mac("a", "lan"), mac);

    lan.cluster.labs[0].kill9();
    lan.serve("10.8.0.160,10.8.0.160");
    lan.cluster.labs[0].start();
    let lab = lan.host(0);
    let look = || lab.exec("a", &["ip", "-4", "address"]).stdout;
    wait_until("the container has its new address", look, |shown| shown.contains("10.8.0.160/24"));
    lab.wait_until_reaches("a", &ROUTER.to_string());

    // A daemon other than the one that set the promiscuous flag clears it.
    lab.ok(&["rm", "-f", "a", "fixed"]);
    lab.ok(&["network", "rm", "lan"]);
    assert_eq!(interfaces(lab, "u0"), before);
}

#[test]
fn a_silent_dhcp_server_is_reported() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "lan"]);
    // The LAN's switch delivers unicast frames to one MAC address only.
    let own = mac_of(lab, "u0");
    lan.router().sh(&format!(
        "bridge link set dev port0 learning off flood off; bridge fdb replace {own} dev port0 master static"
    ));
    refuses(lab, "run -d --name a --net lan sleep 1000", "no DHCP server answered");
    assert_eq!(lab.names(), [""; 0]);
    wait_for_doctor(lab, &["network lan: no DHCP server answered", "several MAC addresses"], true);
    lan.router().sh("bridge link set dev port0 learning on flood on");
    lab.run_idle("a", &["--net=lan"]);
    wait_for_doctor(lab, &["DHCP"], false);
}

#[test]
fn a_lease_is_renewed_and_its_address_is_kept_while_the_server_is_down() {
    // This is the shortest lease time that dnsmasq allows.
    const SHORT_LEASES: &str = "10.8.0.100,10.8.0.149,2m";
    let mut lan = Lan::new();
    lan.serve(SHORT_LEASES);
    lan.add_host(&[]);
    create(lan.host(0), &[RANGE[0], "--ipam-driver=dhcp", "-o", "parent=u0", "lan"]);
    let ip = Endpoint::run(lan.host(0), "a", "lan").ip(false);
    lan.wait_for_lease(&["a", &ip.to_string()], true);

    lan.stop_server();
    let lab = lan.host(0);
    lab.ok(&["restart", "-t", "0", "a"]);
    wait_for_doctor(lab, &["network lan: no DHCP server answered"], true);
    exchange(&netns(lan.router()), &lab.netns("a"), ip);
    lan.serve(SHORT_LEASES);
    lan.wait_for_lease(&["a", &ip.to_string()], true);
    wait_for_doctor(lan.host(0), &["DHCP"], false);
}

#[test]
fn a_guest_asks_the_dhcp_server_itself() {
    const EARLY_RENEWAL: &str = "--dhcp-option=option:T1,4";
    if !guest::is_available() {
        return;
    }
    let mut lan = Lan::new();
    lan.serve_with("10.8.0.100,10.8.0.149", &[EARLY_RENEWAL]);
    lan.add_host(&[]);
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "lan"]);
    lab.ok(&["vm", "add", "--name=vm", "--net=lan", "--stream"]);
    let mut guest =
        Guest::boot(lab, &[], &lab.ok(&["vm", "options", "vm", "--memory=192m", "--model=vmxnet3"]));
    guest.eventually("udhcpc -nq -s /dhcp -i eth0");
    guest.eventually(&format!("ping -c 1 -W 1 {ROUTER}"));
    lab.sh(&format!("busybox ping -c 1 -W 60 {}", lab.address("vm", "lan")));

    // The guest moves to a reserved address, and QEMU stays connected.
    let reservation = format!("--dhcp-host={},10.8.0.60", lab.mac("vm", "lan"));
    lan.serve_with("10.8.0.100,10.8.0.149", &[EARLY_RENEWAL, &reservation]);
    guest.eventually("ip -4 address flush dev eth0; udhcpc -nq -s /dhcp -i eth0");
    wait_until_listed(lan.host(0), "10.8.0.60");
    guest.eventually(&format!("ping -c 1 -W 1 {ROUTER}"));
}

/// Script that applies the network configuration of a seed with cloud-init, netplan and systemd-networkd. A veth interface has no
/// permanent MAC address, and a read-only /sys keeps systemd-networkd from waiting for udev.
const CONFIGURE_FROM_SEED: &str = "
cloud-init devel net-convert --network-data /tmp/network-config --kind yaml --directory / --distro debian --output-kind netplan
/usr/libexec/netplan/generate
sed -i s/PermanentMACAddress/MACAddress/ /run/systemd/network/*.network
mount -o remount,bind,ro /sys
exec /usr/lib/systemd/systemd-networkd";

/// Lets another machine take over the seed and the MAC address of `vm`, because an emulated guest would take minutes to boot.
pub fn apply_seed(lan: &Lan, stand_in: &Host) -> Process {
    let lab = lan.host(0);
    let seed = lab.file("vm", "/run/vswitch-guest/seed/network-config");
    fs::copy(seed, stand_in.path("/tmp/network-config")).unwrap();
    let mac = lab.mac("vm", "lan");
    lan.cluster.connect(1, stand_in);
    stand_in.sh(&format!("ip address flush u0; ip link set u0 down; ip link set u0 name eth0 address {mac}"));
    Process::spawn(stand_in, &["sh", "-ec", CONFIGURE_FROM_SEED])
}

#[test]
fn a_guest_with_systemd_networkd_gets_the_address_of_its_endpoint() {
    if !guest::is_available() {
        return;
    }
    let stand_in = Host::with_services();
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "lan"]);
    lab.sh("truncate -s 1M /tmp/a.img");
    lab.ok(&["vm", "run", "--no-kvm", "-m16m", "--name=vm", "--network=lan", "/tmp/a.img", "--", "-S"]);
    let address = lab.address("vm", "lan");
    lan.wait_for_lease(&[&address], true);

    let networkd = apply_seed(&lan, &stand_in);

    let look = || (stand_in.sh("ip -4 -brief address show eth0"), networkd.output());
    let (shown, _) = wait_until("the guest has a lease", look, |(shown, _)| shown.contains("10.8.0."));
    assert!(shown.contains(&format!(" {address}/24")), "{address}: {shown}");
}

#[test]
fn the_lease_of_a_container_that_has_moved_is_not_released() {
    const MACS: [&str; 2] = ["02:00:00:00:08:01", "02:00:00:00:08:02"];
    let mut lan = Lan::new();
    (0..2).for_each(|_| lan.add_host(&[]));
    let (old, new) = (lan.host(0), lan.host(1));
    // On the new host, the pod is stopped, and the container runs.
    for lab in [old, new] {
        let mut moved = pod(lab, "moved");
        moved.arguments += &format!(";MAC={}", MACS[0]);
        moved.does(lab, "ADD");
        lab.ok(&["create", "--name=a", "--net=lan", "--mac-address", MACS[1], "sleep", "1000"]);
        moved.does(lab, "DEL");
    }
    new.ok(&["start", "a"]);
    new.wait_until_reaches("a", &ROUTER.to_string());
    old.ok(&["rm", "a"]);

    let others: Vec<_> = (0..17).map(|n| pod(old, &format!("pod{n}"))).collect();
    let added: Vec<_> = others.iter().map(|other| other.does(old, "ADD")).collect();
    let oldest = added[0]["ips"][0]["address"].as_str().unwrap().trim_end_matches("/24");
    others[0].does(old, "DEL");
    // This waits until the daemon has seen the first pod go.
    old.ok(&["create", "--net=lan", "true"]);
    others[1..].iter().for_each(|other| drop(other.does(old, "DEL")));
    lan.wait_for_lease(&[oldest], false);
    MACS.iter().for_each(|mac| lan.wait_for_lease(&[mac], true));
}
