//! A node that is removed from its cluster or leaves it, while its containers keep sending to an encrypted network. Nothing may be readable
//! on its uplink. `vms/leaving.rs` has the virtual machines.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use vswitch_proto::api::{ClusterStatus, Membership};
use vswitch_tests::cluster::{address, address_v6};
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use crate::encryption::{MARKER, SetOnDrop};
use crate::procedures::arguments;

mod reboot;

with_each_interface! {
    containers_and_the_host_send_nothing_unencrypted,
    a_dead_interface_is_deleted_with_its_endpoint,
    a_dead_interface_stays_if_it_cannot_be_configured,
}

const SUBNET: &str = "10.5.0.0/24";

/// An address beyond the second machine's default route.
pub const DISTANT: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 80);

/// Creates a cluster with the encrypted network `blue`. The first machine is the only voter, and runs the container `receiver`. The second
/// is a learner whose default routes use its uplink.
pub fn two_nodes(arguments: &[&str]) -> Cluster {
    let cluster = Cluster::with(2, arguments);
    let [voter, learner] = &cluster.labs[..] else { panic!("there are two") };
    add_default_routes(learner);
    found(voter, learner, &[]);
    cluster
}

fn add_default_routes(lab: &Lab) {
    lab.sh(&format!("ip route add default via {}; ip route add default via {}", address(0), address_v6(0)));
}

/// Creates the cluster of [`two_nodes`], with further options for `blue`.
fn found(voter: &Lab, learner: &Lab, options: &[&str]) {
    voter.ok(&["cluster", "init"]);
    join(voter, learner);

    let subnets = [&format!("--subnet={SUBNET}"), "--ipv6", "--subnet=fd05::/64"];
    voter.ok_again(
        &[&["network", "create", "-d", "overlay", "-o", "encrypted"], &subnets[..], options, &["blue"]]
            .concat(),
    );
    voter.run_idle("receiver", &["--net=blue"]);

    let networks = || learner.ctl(&["network", "ls", "--format={{.Name}}"]).stdout;
    wait_until("the learner knows the network", networks, |names| names.contains("blue"));
}

pub fn join(voter: &Lab, learner: &Lab) {
    let token = voter.ok_again(&["cluster", "token", "show", "-q", "--role=learner"]);
    let joined = learner.ctl_with_quorum(&["cluster", "join", "--token", token.trim(), "10.8.0.1"]);
    assert_eq!(joined.code, 0, "{joined:?}");
}

/// Removes the second machine from the cluster, and waits until it has noticed.
pub fn remove(voter: &Lab, learner: &Lab) {
    voter.ok_again(&["node", "rm", "--force", "--keep-tokens", "host1"]);
    let status = || learner.http("GET", "/v1/cluster?stale=true", "").parsed::<ClusterStatus>();
    wait_until("the node is fenced", status, |status| status.membership == Membership::Fenced);
}

/// Restarts a node with a damaged identity, so that it has no cluster state.
pub fn damage(lab: &mut Lab) {
    lab.kill9();
    lab.sh(&format!("echo damaged >{DATA_DIR}/cluster/identity"));
    lab.start();
}

/// Opens a packet socket on the second machine's cable.
pub fn uplink(cluster: &Cluster) -> Packet {
    Packet::open(&netns(cluster.fabric()), "port1")
}

/// A network namespace that is in `blue`, and has another way out.
struct Sender {
    name: &'static str,
    netns: PathBuf,
    /// A socket for IPv4, and perhaps one for IPv6.
    sockets: Vec<UdpSocket>,
}

impl Sender {
    fn new(name: &'static str, netns: PathBuf, has_ipv6: bool) -> Sender {
        let bind = |ip: IpAddr| inside(&netns, || UdpSocket::bind((ip, 0))).unwrap();
        let mut sockets = vec![bind(Ipv4Addr::UNSPECIFIED.into())];
        sockets.extend(has_ipv6.then(|| bind(Ipv6Addr::UNSPECIFIED.into())));
        sockets.iter().for_each(|socket| socket.set_nonblocking(true).unwrap());
        Sender { name, netns, sockets }
    }

    /// Describes the interface in `blue`, as `ip -json address` does.
    fn interface(&self) -> Value {
        let output = inside(&self.netns, || Command::new("ip").args(["-json", "address"]).output()).unwrap();
        let links: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let mut found = links.into_iter().filter(|link| link["addr_info"].to_string().contains("\"10.5.0."));
        found.next().unwrap_or_else(|| panic!("{} has no interface in the network", self.name))
    }

    fn addresses(&self) -> Vec<String> {
        let interface = self.interface();
        let assigned = interface["addr_info"].as_array().unwrap().iter();
        assigned.map(|address| address["local"].as_str().unwrap().into()).collect()
    }

    /// Checks that a datagram without a route through `blue` is visible on the uplink, so that a leak would be too.
    fn assert_has_a_way_out(&self, uplink: &Packet) {
        let marker = format!("<from {}>", self.name);
        let is_seen = || {
            _ = self.sockets[0].send_to(marker.as_bytes(), (DISTANT, 9));
            uplink.drain().iter().any(|frame| holds(frame, marker.as_bytes()))
        };
        wait_until(&format!("{} reaches the uplink", self.name), is_seen, |is_seen| *is_seen);
    }
}

/// The senders on the second machine, and what is known of their traffic.
struct Traffic {
    senders: Vec<Sender>,
    /// The sockets of `receiver`, for IPv4 and IPv6.
    receivers: [UdpSocket; 2],
    indexes: Vec<Value>,
    rounds: AtomicU64,
    has_leaked: AtomicBool,
}

impl Traffic {
    fn new(voter: &Lab, senders: Vec<Sender>) -> Traffic {
        let receivers = [false, true].map(|is_ipv6| Endpoint::new(voter, "receiver", "blue").udp(is_ipv6));
        let indexes = senders.iter().map(|sender| sender.interface()["ifindex"].clone()).collect();
        Traffic { senders, receivers, indexes, rounds: AtomicU64::new(0), has_leaked: AtomicBool::new(false) }
    }

    /// Runs `steps` while all senders send, and the uplink is watched.
    fn during(&self, uplink: &Packet, steps: impl FnOnce()) {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = SetOnDrop(&is_over);
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    self.send_round(uplink);
                    thread::sleep(Duration::from_millis(2));
                }
            });
            steps();
        });
    }

    fn send_round(&self, uplink: &Packet) {
        for (socket, receiver) in self.flows() {
            // Sending fails after an ICMP error, and while the neighbor's queue is full.
            _ = socket.send_to(MARKER, (receiver.local_addr().unwrap().ip(), 9));
        }
        if uplink.drain().iter().any(|frame| holds(frame, MARKER)) {
            self.has_leaked.store(true, Ordering::Relaxed);
        }
        self.rounds.fetch_add(1, Ordering::Relaxed);
    }

    fn flows(&self) -> impl Iterator<Item = (&UdpSocket, &UdpSocket)> {
        self.senders.iter().flat_map(|sender| sender.sockets.iter().zip(&self.receivers))
    }

    /// Checks that nothing has been readable, and that every sender still has its first interface, with a carrier.
    fn assert_secret(&self, after: &str) {
        let rounds = || self.rounds.load(Ordering::Relaxed);
        let before = rounds();
        wait_until("more datagrams are sent", rounds, |now| *now > before + 100);
        assert!(!self.has_leaked.load(Ordering::Relaxed), "a datagram was readable after {after}");

        for (sender, index) in self.senders.iter().zip(&self.indexes) {
            let has_carrier = |link: &Value| link["flags"].to_string().contains("LOWER_UP");
            let what = format!("{} has a carrier after {after}", sender.name);
            assert_eq!(wait_until(&what, || sender.interface(), has_carrier)["ifindex"], *index, "{what}");
        }
    }

    fn assert_delivered(&self, after: &str) {
        for (socket, receiver) in self.flows() {
            // The other datagrams may have filled the socket's buffer.
            let send = || {
                _ = socket.send_to(after.as_bytes(), receiver.local_addr().unwrap());
                let mut buffer = [0; 100];
                receiver.set_nonblocking(true).unwrap();

                // Datagrams of an earlier step may still be in the buffer.
                while let Ok((length, from)) = receiver.recv_from(&mut buffer) {
                    if from.port() == socket.local_addr().unwrap().port()
                        && buffer[..length] == *after.as_bytes()
                    {
                        return true;
                    }
                }
                false
            };
            wait_until(&format!("{socket:?} is heard after {after}"), send, |is_heard| *is_heard);
        }
        self.assert_secret(after);
    }
}

/// Takes the second machine out of the cluster twice. It gets its addresses back the first time, and new ones the second time.
fn remove_and_rejoin(cluster: &Cluster, learner: &mut Lab, senders: Vec<Sender>) {
    let voter = &cluster.labs[0];
    let uplink = uplink(cluster);
    senders.iter().for_each(|sender| sender.assert_has_a_way_out(&uplink));
    let traffic = Traffic::new(voter, senders);

    traffic.during(&uplink, || {
        traffic.assert_delivered("the start");
        let addresses: Vec<Vec<String>> = traffic.senders.iter().map(Sender::addresses).collect();

        remove(voter, learner);
        traffic.assert_secret("the removal");
        learner.kill9();
        learner.start();
        traffic.assert_secret("a crash of the removed node");

        learner.ok(&["cluster", "leave", "--force"]);
        traffic.assert_secret("leaving");
        learner.restart_with_descriptor_store();
        traffic.assert_secret("a restart");
        join(voter, learner);
        traffic.assert_delivered("a new join");

        learner.ok(&["cluster", "leave", "--force"]);
        for (number, old) in addresses.iter().enumerate() {
            voter.run_idle_when_free(&format!("successor{number}"), &["--net=blue", "--ip", &old[0]]);
        }
        traffic.assert_secret("leaving again");
        join(voter, learner);
        traffic.assert_delivered("a join with new addresses");

        for (sender, old) in traffic.senders.iter().zip(&addresses) {
            let new = sender.addresses();
            assert!(
                new.len() == old.len() && !new.contains(&old[0]),
                "{}: {old:?}, then {new:?}",
                sender.name
            );
        }
    });

    traffic.senders.iter().for_each(|sender| sender.assert_has_a_way_out(&uplink));
    wait_until("nothing has drifted", || learner.ctl(&["verify"]), |output| output.code == 0);
}

fn containers_and_the_host_send_nothing_unencrypted(ports: &str) {
    let mut cluster = two_nodes(&["--ports", ports]);
    let mut lab = cluster.labs.pop().unwrap();
    lab.ok(&["network", "create", "--ipv6", "out"]);
    lab.ok(&["network", "connect", "blue", "host"]);
    let mut senders = vec![Sender::new("the host", netns(&lab), true)];

    let mut containers =
        vec![("first", ["--net=blue", "--net=out"]), ("second", ["--net=out", "--net=blue"])];
    if ports == "veth" {
        let range = ["--subnet=10.8.0.0/24", "--gateway=10.8.0.1", "--ip-range=10.8.0.192/28"];
        lab.ok(&[&["network", "create", "-d", "macvlan", "-o", "parent=u0"], &range[..], &["lan"]].concat());
        containers.push(("onlan", ["--net=lan", "--net=blue"]));
    }
    for (name, networks) in containers {
        lab.run_idle(name, &networks);
        senders.push(Sender::new(name, lab.netns(name), true));
    }

    let pod = Pod::new(&lab, "pod").with("subnet", Value::Null);
    pod.with("name", "out".into()).does(&lab, "ADD");
    let overlay = pod.with("name", "blue".into()).with("driver", "overlay".into());
    Pod { interface: "eth1".into(), ..overlay }.does(&lab, "ADD");
    senders.push(Sender::new("the pod", lab.path(&pod.netns), true));

    remove_and_rejoin(&cluster, &mut lab, senders);
}

fn a_dead_interface_is_deleted_with_its_endpoint(ports: &str) {
    let mut cluster = two_nodes(&["--ports", ports]);
    let lab = &mut cluster.labs[1];
    lab.ok(&["network", "connect", "blue", "host"]);
    lab.run_idle("c", &["--net=blue"]);
    lab.ok(&["cluster", "leave", "--force"]);
    lab.kill9();
    lab.start();

    assert_says(
        &lab.ctl(&["doctor"]).stdout,
        &["the host is cut off", "`vswitchctl network disconnect blue host`"],
    );

    // The host's dead interface is no foreign route, but a container cannot have a part of the subnet twice.
    let created = lab.ctl(&["network", "create", "-d", "overlay", "--subnet=10.5.0.128/25", "green"]);
    assert_eq!((created.code, created.stderr.as_str()), (0, ""));
    for name in ["c", "host"] {
        let refusal = lab.fails(&["network", "connect", "green", name], 4);
        assert_says(&refusal, &[SUBNET, "former cluster", "overlaps with network green"]);
        lab.ok(&arguments(remedy(&refusal)));
    }

    assert_eq!(lab.exec_ok("c", &["ls", "/sys/class/net"]), "lo\n");
    assert!(!lab.sh("ip -o link").contains("vsw-blue"));
    for name in ["c", "host"] {
        lab.ok(&["network", "connect", "green", name]);
    }
    lab.sh(&format!("busybox ping -c 1 {}", lab.address("c", "green")));
}

fn a_dead_interface_stays_if_it_cannot_be_configured(ports: &str) {
    let mut cluster = two_nodes(&["--ports", ports]);
    let uplink = uplink(&cluster);
    let [voter, lab] = &mut cluster.labs[..] else { panic!("there are two") };
    lab.ok(&["network", "connect", "blue", "host"]);
    let sender = Sender::new("the host", netns(lab), false);
    sender.assert_has_a_way_out(&uplink);
    let old = sender.addresses();
    let traffic = Traffic::new(voter, vec![sender]);

    // With this route, the network's MTU is too small for IPv6.
    lab.sh(&format!("ip route add {}/32 dev u0 mtu 1280", address(0)));
    assert_eq!(lab.term(), 0);
    lab.start();

    traffic.during(&uplink, || {
        traffic.assert_delivered("the start");
        lab.ok(&["cluster", "leave", "--force"]);
        voter.run_idle_when_free("successor", &["--net=blue", "--ip", &old[0]]);

        // The kernel now refuses the interface's new IPv6 address.
        lab.sh("ip link set vsw-blue mtu 1200");
        join(voter, lab);
        let problems = || lab.ports().into_iter().filter_map(|port| port.problem).collect::<String>();
        wait_until("the interface cannot be configured", problems, |text| text.contains("that IPv6 needs"));
        traffic.assert_secret("the failure");

        lab.sh("ip link set vsw-blue mtu 1280");
        traffic.assert_delivered("the repair");
    });
}

#[test]
fn a_node_with_damaged_files_sends_nothing_unencrypted() {
    let mut cluster = two_nodes(&[]);
    let uplink = uplink(&cluster);
    let [voter, lab] = &mut cluster.labs[..] else { panic!("there are two") };
    lab.run_idle("c", &["--net=bridge", "--net=blue"]);
    let traffic = Traffic::new(voter, vec![Sender::new("c", lab.netns("c"), true)]);

    traffic.during(&uplink, || {
        traffic.assert_delivered("the start");
        damage(lab);
        traffic.assert_secret("the damage");

        lab.ok(&["cluster", "leave", "--force"]);
        traffic.assert_secret("leaving");
    });
}

mod engines {
    vswitch_needs::needs!(Root);

    use vswitch_tests::docker::Docker;
    use vswitch_tests::podman::Podman;

    use super::*;

    fn netns_of(lab: &Lab, pid: &str) -> PathBuf {
        lab.path(format!("/proc/{pid}/ns/net"))
    }

    fn check_docker(ports: &str) {
        let mut cluster = two_nodes(&["--docker-plugin", "--ports", ports]);
        let mut docker = Docker::beside(cluster.labs.pop().unwrap());
        let shared =
            ["--ipam-driver=vswitch", "--opt=vswitch.network=blue", "--ipam-opt=vswitch.network=blue"];
        let ipv6 = ["--ipv6", "--subnet=fd05::/64"];
        docker.does(&[&["network", "create", "-d", "vswitch"], &shared[..], &ipv6, &["blue"]].concat());
        // Docker gives the default route to the network whose name sorts first.
        docker.does(&["network", "create", "-d", "vswitch", "away"]);
        docker.starts("web", &["--net=away"]);
        docker.does(&["network", "connect", "blue", "web"]);

        let sender = Sender::new("web", netns_of(&docker, &docker.pid("web").to_string()), true);
        remove_and_rejoin(&cluster, &mut docker, vec![sender]);

        docker.ok(&["cluster", "leave", "--force"]);
        docker.does(&["rm", "-f", "web"]);
        let links = || docker.sh("ip -o link");
        wait_until("the interfaces are deleted", links, |links| !links.contains(" endpoint "));
    }

    #[test]
    fn docker_sends_nothing_unencrypted_through_a_tap() {
        check_docker("tap");
    }

    #[test]
    fn docker_sends_nothing_unencrypted_through_a_veth() {
        check_docker("veth");
    }

    #[test]
    fn podman_sends_nothing_unencrypted() {
        let mut cluster = two_nodes(&[]);
        let mut podman = Podman::beside(cluster.labs.pop().unwrap(), !Podman::supports_cni());
        podman.creates_network("blue", SUBNET);
        podman.creates_network("out", "10.6.0.0/24");
        podman.serves("c", &["--network=out", "--network=blue"]);

        let pid = podman.does(&["inspect", "--format={{.State.Pid}}", "c"]);
        let sender = Sender::new("c", netns_of(&podman, &pid), false);
        remove_and_rejoin(&cluster, &mut podman, vec![sender]);
    }
}
