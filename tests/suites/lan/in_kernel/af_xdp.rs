//! Wires whose parent interface uses AF_XDP.

use std::net::IpAddr;

use vswitch_fastpath::xdp::Redirect;
use vswitch_proto::id::MacAddr;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lan::{exchange, mac_of, netns, plug_device};
use vswitch_tests::packet::{ETHERTYPE, Packet, frame, holds};
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

use super::{interfaces, refuses, tagged};

const CREATE: &str = "network create --wire -o vswitch.af-xdp=on -o parent=eth1 dut";
const DEVICE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 1));

/// Connects the container `a` to the device behind `eth1`.
fn connect(lab: &Lab) {
    lab.ok(&CREATE.split(' ').collect::<Vec<_>>());
    lab.run_idle("a", &["--net=dut"]);
    lab.exec_ok("a", &["ip", "address", "add", "10.1.0.2/24", "dev", "eth0"]);
}

fn has_program(lab: &Lab) -> bool {
    lab.sh("ip -details link show eth1").contains("prog/xdp")
}

fn attach_other_program(lab: &Lab) -> std::io::Result<Redirect> {
    let index = lab.sh("cat /sys/class/net/eth1/ifindex").trim().parse().unwrap();
    vswitch_tests::netns::inside(&netns(lab), || Redirect::attach(index))
}

fn wait_for_carrier(lab: &Lab, expected: bool) {
    let has_carrier = || lab.exec_ok("a", &["cat", "/sys/class/net/eth0/carrier"]) == "1\n";
    wait_until("the carrier changes", has_carrier, |found| *found == expected);
}

#[test]
fn every_frame_passes_unchanged_and_in_order() {
    let lab = Lab::new();
    let device = plug_device(&lab, "eth1", DEVICE);
    let before = interfaces(&lab, "eth1");
    connect(&lab);
    assert!(has_program(&lab));
    assert_says(&lab.sh("ethtool -k eth1"), &["rx-vlan-offload: off"]);
    assert_says(&lab.ok(&["port", "ls"]), &["the other end uses AF_XDP"]);
    let [near, far, host] = [(lab.netns("a"), "eth0"), (device.clone(), "far"), (netns(&lab), "eth1")]
        .map(|(ns, name)| Packet::open(&ns, name));
    // The kernel reports that the host's frame was dropped.
    _ = host.send(&frame(MacAddr::BROADCAST, mac_of(&lab, "eth1"), ETHERTYPE, b"<wire><host>"));
    let (lldp, source) = (MacAddr([0x01, 0x80, 0xc2, 0, 0, 14]), MacAddr([2, 0, 0, 0, 0, 9]));
    let mut sent = vec![
        frame(lldp, source, 0x88cc, b"<wire>"),
        tagged(frame(source, source, ETHERTYPE, &[&b"<wire>"[..], &[7; 1494]].concat()), 5),
    ];
    sent.extend((0..70).map(|n| frame(source, source, ETHERTYPE, &[&b"<wire>"[..], &[n]].concat())));
    sent.push(frame(mac_of(&lab, "eth1"), mac_of(&lab, "eth1"), ETHERTYPE, b"<wire><last>"));
    // Together, the rounds use each buffer more than twice.
    for (from, to) in [(&near, &far), (&far, &near)].repeat(40) {
        to.keep_tags();
        sent.iter().for_each(|frame| from.send(frame).unwrap());
        let mut arrived = to.drain_until(b"<last>");
        arrived.retain(|frame| holds(frame, b"<wire>"));
        assert_eq!(arrived, sent);
    }
    exchange(&lab.netns("a"), &device, DEVICE);
    lab.ok(&["verify"]);
    lab.ok(&["rm", "-f", "a"]);
    lab.ok(&["network", "rm", "dut"]);
    assert_eq!((interfaces(&lab, "eth1"), has_program(&lab)), (before, false));
}

#[test]
fn the_wire_survives_restarts_and_changes_of_its_parent() {
    let mut lab = Lab::new();
    let device = plug_device(&lab, "eth1", DEVICE);
    connect(&lab);
    let assert_works = |lab: &Lab| (0..4).for_each(|_| exchange(&lab.netns("a"), &device, DEVICE));
    lab.kill9();
    lab.start();
    assert_works(&lab);
    for change in [
        "ip link set eth1 down; ip link set eth1 up",
        // The connections now spread over four queues.
        "ethtool -L eth1 rx 4; ip netns exec far ethtool -L far tx 4",
        "ip link set eth1 netns far; ip -n far link set eth1 netns $$; ip link set eth1 up",
    ] {
        lab.sh(change);
        assert_works(&lab);
    }
    lab.sh("ip link set eth1 mtu 9000");
    wait_until(
        "doctor names the MTU",
        || lab.ctl(&["doctor"]).stdout,
        |found| found.contains("at most 3818"),
    );
    // The wire is out of order, but the device still cannot reach the host, and no other network can take the interface.
    lab.sh("ip address add 10.1.0.9/32 dev lo; ip route add 10.1.0.1 dev eth1");
    assert_says(&lab.sh("ip netns exec far busybox ping -c 1 -W 1 10.1.0.9 || true"), &["100% packet loss"]);
    refuses(&lab, "network create --wire -o parent=eth1 other", "network dut already uses eth1");
    lab.sh("ip link delete eth1; ip netns delete far");
    plug_device(&lab, "eth1", DEVICE);
    lab.exec_ok("a", &["ip", "neighbor", "flush", "all"]);
    assert_works(&lab);
}

#[test]
fn the_wire_has_no_carrier_while_another_program_holds_its_parent() {
    let mut lab = Lab::new();
    plug_device(&lab, "eth1", DEVICE);
    connect(&lab);
    lab.kill9();
    let _other = eventually("the interface is free", || Ok(attach_other_program(&lab)?));
    lab.start();
    wait_for_carrier(&lab, false);
    assert_says(&lab.ctl(&["doctor"]).stdout, &["eth1 already has an XDP program"]);
}

#[test]
fn the_host_stays_off_the_wire_while_the_daemon_lacks_descriptors() {
    let lab = Lab::new();
    let device = plug_device(&lab, "eth1", DEVICE);
    connect(&lab);
    let filters = || lab.sh("tc filter show dev eth1 ingress");
    let before = filters();
    assert_says(&before, &["bpf"]);
    // At some of these limits, the daemon could still remove its programs, but cannot look up the interface.
    lab.sh("daemon=$(pidof vswitchd); open=$(ls /proc/$daemon/fd | wc -l)
            for limit in $(seq $((open + 6)) -1 $((open - 6))) 3; do
                prlimit --pid $daemon --nofile=$limit:; ip link set eth1 alias $limit; sleep 0.2
            done");
    lab.wait_for_log("cannot read the interface eth1");
    assert_eq!(filters(), before);
    lab.sh("prlimit --pid $(pidof vswitchd) --nofile=1024:");
    wait_for_carrier(&lab, true);
    exchange(&lab.netns("a"), &device, DEVICE);
}

#[test]
fn sending_resumes_after_the_parent_was_down_with_full_buffers() {
    let lab = Lab::new();
    let device = plug_device(&lab, "eth1", DEVICE);
    // A frame from the device would make the kernel send, too.
    lab.sh("ip netns exec far sysctl -qw net.ipv6.conf.far.disable_ipv6=1");
    connect(&lab);
    let [near, far] = [(lab.netns("a"), "eth0"), (device, "far")].map(|(ns, name)| Packet::open(&ns, name));
    let source = MacAddr([2, 0, 0, 0, 0, 9]);
    lab.pause();
    (0..2000).for_each(|_| near.send(&frame(source, source, ETHERTYPE, b"<early>")).unwrap());
    lab.sh("ip link set eth1 down");
    lab.resume();
    wait_for_carrier(&lab, false);
    lab.sh("ip link set eth1 up");
    let arrives = || {
        _ = near.send(&frame(source, source, ETHERTYPE, b"<late>"));
        far.drain().iter().any(|frame| holds(frame, b"<late>"))
    };
    wait_until("a new frame arrives", arrives, |has_arrived| *has_arrived);
}

#[test]
fn unsuitable_interfaces_are_refused_by_name() {
    let lab = Lab::new();
    lab.sh("ip link add eth1 up type veth peer name eth2; ip link add bridge0 up type bridge
            ip link add jumbo mtu 9000 type veth peer name small
            ip link add many numrxqueues 65 type veth peer name few; ethtool -L many rx 65");
    for (arguments, text) in [
        ("--wire -o parent=bridge0", "the driver of bridge0 does not support XDP"),
        ("--wire -o parent=jumbo", "at most 3818, but jumbo has 9000"),
        ("--wire -o parent=small", "not with its current MTU"),
        ("--wire -o parent=many", "at most 64 receive queues"),
        ("--wire -o parent=eth1.42", "eth1.42 is a VLAN"),
        ("-d macvlan -o parent=eth1", "only for a wire"),
        ("--wire", "it needs -o parent="),
    ] {
        refuses(&lab, &format!("network create -o vswitch.af-xdp=on {arguments} dut"), text);
    }
    let other = attach_other_program(&lab);
    refuses(&lab, CREATE, "eth1 already has an XDP program");
    drop(other.unwrap());
    refuses(&lab, &CREATE.replace("--wire", "--wire -o misspelled=on"), "misspelled");
    assert_says(&lab.sh("ethtool -k eth1"), &["rx-vlan-offload: on"]);
    assert!(!lab.ok(&["network", "ls"]).contains("dut") && !has_program(&lab));
}

#[test]
fn a_wire_is_refused_if_its_buffers_exceed_the_memlock_limit() {
    let mut lab = Lab::without_daemon(Host::new(), &[]);
    let limited = "exec prlimit --memlock=8388608 setpriv --bounding-set=-ipc_lock /mnt/vswitchd --data-dir /tmp/limited --no-uring";
    let mut daemon = Process::spawn(&lab, &["sh", "-c", limited]);
    wait_until("the daemon answers", || lab.ctl(&["info"]), |info| info.code == 0);
    lab.sh("ip link add eth1 numrxqueues 4 type veth peer name far; ethtool -L eth1 rx 4");
    refuses(&lab, CREATE, "needs 20 MiB of locked memory on eth1");
    assert!(!lab.ok(&["network", "ls"]).contains("dut") && !has_program(&lab));
    daemon.signal("TERM");
    daemon.wait();
    lab.start();
    connect(&lab);
    assert!(has_program(&lab));
}
