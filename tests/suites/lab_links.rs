//! TCP over lab links: through a userspace switch, and with MTUs that are too large for the network between the hosts.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use vswitch_tests::cluster::daemon;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::Packet;
use vswitch_tests::ssh::Ssh;
use vswitch_tests::wait::DEADLINE;
use vswitch_tests::{Cluster, Host, Lab, pattern};

with_each_interface!(tcp_passes_a_userspace_switch, tcp_passes_a_userspace_switch_on_another_host,);

const FILE: &str = "/tmp/x.clab.yml";

/// Nodes `a` and `b` with the node `sw` between them.
const SWITCHED: &str = "
name: x
topology:
  defaults: {network-mode: none}
  nodes:
    a: {exec: [ip addr add 192.0.2.1/24 dev eth1]}
    b: {exec: [ip addr add 192.0.2.2/24 dev eth1]}
    sw: {}
  links:
    - endpoints: ['a:eth1', 'sw:eth1']
    - endpoints: ['b:eth1', 'sw:eth2']
";

/// Sends a stream from `a` on one machine to `b` on another.
fn transfer(of_a: &Lab, of_b: &Lab) {
    of_a.wait_until_reaches("clab-x-a", "192.0.2.2");
    let listener = inside(&of_b.netns("clab-x-b"), || TcpListener::bind("192.0.2.2:0")).unwrap();
    let server = listener.local_addr().unwrap();
    let sender = inside(&of_a.netns("clab-x-a"), || TcpStream::connect_timeout(&server, DEADLINE)).unwrap();
    pattern::transfer(sender, listener.accept().unwrap().0, 1 << 20);
}

/// Runs `work` while a thread copies frames between the interfaces of `sw`, as a userspace switch does.
fn with_switch(lab: &Lab, work: impl FnOnce() + Send) {
    let ports = ["eth1", "eth2"].map(|name| Packet::open(&lab.netns("clab-x-sw"), name));
    thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            for (from, to) in [(&ports[0], &ports[1]), (&ports[1], &ports[0])] {
                for frame in from.drain() {
                    to.send(&frame).expect("every frame fits the MTU");
                }
            }
            thread::sleep(Duration::from_millis(1));
        }
    });
}

fn tcp_passes_a_userspace_switch(ports: &str) {
    let lab = Lab::with(Host::new(), &["--ports", ports]);
    fs::write(lab.path(FILE), SWITCHED).unwrap();
    lab.ok(&["lab", "up", FILE]);
    with_switch(&lab, || transfer(&lab, &lab));
    if ports == "veth" {
        assert_eq!(lab.port("clab-x-a").path, "fast");
    }
}

fn tcp_passes_a_userspace_switch_on_another_host(ports: &str) {
    let cluster = Cluster::with(2, &["--ports", ports]);
    cluster.join_all();
    let [here, there] = &cluster.labs[..] else { panic!("there are two") };
    fs::write(here.path(FILE), SWITCHED.replace("sw: {}", "sw: {host: host1}")).unwrap();
    Ssh::new(&cluster).ok(&["lab", "up", FILE]);
    with_switch(there, || transfer(here, here));
}

#[test]
fn the_mtu_of_a_link_between_hosts_fits_both_or_is_warned_about() {
    let mut cluster = Cluster::unjoined(1);
    let host = cluster.plug(1);
    host.sh("ip link set u0 mtu 1400");
    cluster.labs.push(daemon(host, 1, &[]));
    cluster.join_all();
    let [here, there] = &cluster.labs[..] else { panic!("there are two") };
    let ssh = Ssh::new(&cluster);
    let up = |mtu: &str| {
        let (nodes, _) = SWITCHED.split_once("    sw:").unwrap();
        let nodes = nodes.replace("b: {", "b: {host: host1, ");
        fs::write(here.path(FILE), format!("{nodes}  links: [{{endpoints: ['a:eth1', 'b:eth1']{mtu}}}]\n"))
            .unwrap();
        let up = ssh.ctl(&["lab", "up", FILE]);
        assert_eq!(up.code, 0, "{up:?}");
        let is_warning = |line: &&str| !line.contains("changing the links of node");
        up.stderr.lines().filter(is_warning).collect::<Vec<_>>().join("\n")
    };
    for mtu in [1500, 1500, 1351] {
        let warning = up(&format!(", mtu: {mtu}"));
        assert_eq!(warning.lines().count(), 1, "{warning}");
        assert_says(
            &warning,
            &[&format!("warning: link x-a.eth1: the MTU is {mtu}, but only 1350 bytes fit")],
        );
    }
    for mtu in [", mtu: 1350", ""] {
        assert_eq!(up(mtu), "");
        transfer(here, there);
    }
    let create = ["network", "create", "-d", "overlay", "-o", "com.docker.network.driver.mtu=1500", "big"];
    assert_says(
        &here.ctl_with_quorum(&create).stderr,
        &["warning: the MTU is 1500, but only 1450 bytes fit"],
    );
}
