//! Machines connected by a bridge, each with a daemon that listens for cluster connections.
//!
//! A test can unplug a machine's cable, or drop the packets in one direction between two machines.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::ensure;
use vswitch_proto::api::{
    ClusterFounded, ClusterHash, ClusterJoined, ClusterStatus, ClusterToken, Membership, Node, NodeState,
};
use vswitch_sys::netns::NetNs;

use crate::internet::{Conditions, InternetLink};
use crate::lab::DATA_DIR;
use crate::process::Output;
use crate::wait::{eventually, wait_until};
use crate::{Host, Lab};

/// Port of the cluster protocol.
pub const PORT: u16 = 7946;

/// The machines and the bridge between them. A machine's index determines its address.
pub struct Cluster {
    pub labs: Vec<Lab>,
    fabric: Host,
}

impl Cluster {
    /// Creates `count` machines whose daemons are not joined: `host0` with the address 10.8.0.1, and so on.
    pub fn unjoined(count: usize) -> Cluster {
        Cluster::with(count, &[])
    }

    /// Creates unjoined machines with additional arguments for every daemon.
    pub fn with(count: usize, arguments: &[&str]) -> Cluster {
        let mut cluster = Cluster::without_daemons();
        for index in 0..count {
            let host = cluster.plug(index);
            cluster.labs.push(daemon(host, index, arguments));
        }
        cluster
    }

    /// Creates the bridge only.
    pub fn without_daemons() -> Cluster {
        let fabric = Host::new();
        fabric.sh("ip link add bridge0 type bridge forward_delay 0 && ip link set bridge0 up");
        Cluster { labs: Vec::new(), fabric }
    }

    /// Creates machines in one cluster, founded by the first. All are eligible as voters.
    pub fn joined(count: usize) -> Cluster {
        let cluster = Cluster::unjoined(count);
        cluster.join_all();
        cluster
    }

    pub fn join_all(&self) {
        self.labs[0].http("POST", "/v1/cluster/init", "{}").parsed::<ClusterFounded>();
        (1..self.labs.len()).for_each(|index| self.join(index));
        self.wait_until_settled();
    }

    /// Joins machine `index` to the cluster of the first machine.
    pub fn join(&self, index: usize) {
        self.join_by(index, &join_request(&self.token()));
    }

    /// Joins machine `index` to a cluster, using the given join request.
    pub fn join_by(&self, index: usize, request: &str) {
        eventually("the node joins", || {
            let answer = self.labs[index].http("POST", "/v1/cluster/join", request);
            // An earlier attempt may have succeeded even though it timed out.
            if self.status(index).membership == Membership::Member {
                return Ok(());
            }
            answer.decoded::<ClusterJoined>().map(drop)
        });
    }

    /// Creates the overlay network `net` in a cluster of two, with the idle container `a` on the first machine and `b` on the
    /// second. Returns both machines.
    pub fn start_pair(&self) -> (&Lab, &Lab) {
        let [one, two] = &self.labs[..] else { panic!("there are two") };
        one.ok(&["network", "create", "-d", "overlay", "net"]);
        one.run_idle("a", &["--net=net"]);
        two.run_idle("b", &["--net=net"]);
        (one, two)
    }

    /// Returns the machine that hosts the bridge.
    pub fn fabric(&self) -> &Host {
        &self.fabric
    }

    /// Connects a new machine to the bridge.
    pub fn plug(&self, index: usize) -> Host {
        let host = Host::new();
        self.connect(index, &host);
        host
    }

    /// Connects one of `count` machines that know each other's MAC addresses. All namespaces share the kernel's limit on learned ones.
    pub fn plug_among(&self, index: usize, count: usize) -> Host {
        let (host, mac) = (self.plug(index), |index| format!("02:00:00:00:00:{index:02x}"));
        let neighbor = |other| format!("neighbor add {} lladdr {} dev u0\n", address(other), mac(other));
        let neighbors: String = (0..count).filter(|other| *other != index).map(neighbor).collect();
        host.sh(&format!("ip -batch - <<END\nlink set u0 address {}\n{neighbors}END", mac(index)));
        host
    }

    /// Joins the machines from `first` on as learners, all at the same time. Returns what each command has printed.
    pub fn join_at_once(&self, first: usize) -> Vec<Output> {
        let token = self.labs[0].ok_again(&["cluster", "token", "show", "-q", "--role=learner"]);
        let command = &["cluster", "join", "--token", token.trim(), "10.8.0.1"];
        std::thread::scope(|scope| {
            let joins = Vec::from_iter(self.labs[first..].iter().map(|lab| scope.spawn(|| lab.ctl(command))));
            joins.into_iter().map(|join| join.join().expect("the command ends")).collect()
        })
    }

    /// Connects a machine to the bridge.
    pub fn connect(&self, index: usize, host: &Host) {
        // From here on, the machine's namespace is identified by the pid of its first process.
        let (fabric, machine) = (self.fabric.pid(), host.pid());
        let script = format!(
            "ip link add port{index} netns {fabric} type veth peer name u0 netns {machine}\n\
             nsenter -t {fabric} -n ip link set port{index} master bridge0 up\n\
             nsenter -t {machine} -n ip address add {}/24 dev u0\n\
             nsenter -t {machine} -n ip address add {}/64 dev u0 nodad\n\
             nsenter -t {machine} -n ip link set u0 up",
            address(index),
            address_v6(index)
        );
        let done = Output::of(shell(&script), b"");
        assert_eq!(done.code, 0, "{done:?}");
    }

    /// Puts an internet link between a machine and the bridge. Upstream is the direction from the machine.
    pub fn add_internet_link(&self, index: usize, conditions: Conditions) -> InternetLink {
        let ns = NetNs::of_pid(self.fabric.pid()).expect("the bridge's machine runs");
        let (near, far) = (format!("near{index}"), format!("far{index}"));
        let link = InternetLink::new(&ns, &near, &far, conditions).expect("TAPs can be created");
        self.fabric.sh(&format!(
            "ip link add line{index} up type bridge forward_delay 0
             ip link set port{index} master line{index}
             ip link set {near} master line{index} txqueuelen 10000 up
             ip link set {far} master bridge0 txqueuelen 10000 up"
        ));
        link
    }

    /// Makes a machine's link behave like a network card: it carries only packets of wire size, and the machine merges them with GRO.
    pub fn imitate_network_card(&self, index: usize, host: &Host) {
        const WIRE_SIZE: &str = "tso off gso off tx-udp-segmentation off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off";
        self.fabric.sh(&format!("ethtool -K port{index} {WIRE_SIZE}"));
        // Like a card's interrupt coalescing, the timeout of 50 µs gives GRO several packets at once.
        host.sh(&format!(
            "ethtool -K u0 {WIRE_SIZE} gro on; echo 50000 >/sys/class/net/u0/gro_flush_timeout"
        ));
    }

    pub fn token(&self) -> String {
        eventually("there is a token", || {
            let answer = self.labs[0].http("GET", "/v1/cluster/token?role=voter", "");
            Ok(answer.decoded::<ClusterToken>()?.token.0)
        })
    }

    /// Plugs the cable of a machine in, or unplugs it.
    pub fn set_cable(&self, index: usize, is_plugged: bool) {
        let state = if is_plugged { "up" } else { "down" };
        self.fabric.sh(&format!("ip link set port{index} {state}"));
    }

    /// Drops packets from one machine to another, or stops doing so. The opposite direction is not affected.
    pub fn set_one_way_cut(&self, from: usize, to: usize, is_cut: bool) {
        let verb = if is_cut { "add" } else { "del" };
        self.labs[from].sh(&format!("ip route {verb} blackhole {}/32", address(to)));
    }

    /// Waits until a container on a host can resolve a name.
    pub fn wait_for_name(&self, host: usize, container: &str, name: &str) {
        let hosts = || self.labs[host].exec_ok(container, &["cat", "/etc/hosts"]);
        wait_until(&format!("{container} knows {name}"), hosts, |hosts| {
            hosts.lines().any(|line| line.ends_with(&format!("\t{name}")))
        });
    }

    /// Waits until all nodes agree on the leader, every node responds, and all designated voters have been promoted.
    pub fn wait_until_settled(&self) {
        let count = self.labs.len();
        eventually("the cluster settles", || {
            let nodes: Vec<Node> = self.labs[0].http("GET", "/v1/nodes", "").decoded()?;
            ensure!(nodes.len() == count, "{nodes:?}");
            ensure!(nodes.iter().all(|n| n.state == NodeState::Ready && n.role == n.wanted), "{nodes:?}");
            let leaders: Vec<_> = (0..count).map(|index| self.status(index).leader).collect();
            ensure!(leaders[0].is_some() && leaders.iter().all(|l| *l == leaders[0]), "{leaders:?}");
            Ok(())
        });
    }

    pub fn status(&self, index: usize) -> ClusterStatus {
        self.labs[index].http("GET", "/v1/cluster?stale=true", "").parsed()
    }

    /// Returns the index of the leader, as reported by the node `seen_by`.
    pub fn leader(&self, seen_by: usize) -> usize {
        eventually("there is a leader", || {
            let name = self.status(seen_by).leader_name;
            let index = name.as_ref().and_then(|name| name.as_str().strip_prefix("host")?.parse().ok());
            index.ok_or_else(|| anyhow::anyhow!("the leader is {name:?}"))
        })
    }

    /// Waits until all nodes have the same state.
    pub fn wait_until_equal(&self) {
        eventually("all nodes have the same state", || {
            let hash: ClusterHash = self.labs[0].http("GET", "/v1/cluster/hash", "").decoded()?;
            ensure!(hash.is_equal && hash.nodes.len() == self.labs.len(), "{hash:?}");
            Ok(())
        });
    }
}

impl Lab {
    /// Waits until the node has stored the IDs of its spare addresses in this many networks. It has eight in each.
    pub fn wait_for_spares(&self, networks: usize) {
        wait_until(
            "the node has spare addresses",
            || self.idle_leases().len(),
            |count| *count >= 8 * networks,
        );
    }

    /// Returns the stored IDs of the leases and spare addresses that the node may assign without a quorum.
    pub fn idle_leases(&self) -> BTreeSet<Vec<u8>> {
        let bytes = std::fs::read(self.path(DATA_DIR).join("idle-leases")).unwrap_or_default();
        bytes.chunks(32).map(Vec::from).collect()
    }
}

/// Starts a daemon on a machine that is connected to the bridge.
pub fn daemon(host: Host, index: usize, arguments: &[&str]) -> Lab {
    daemon_without("", host, index, arguments)
}

/// Starts a daemon as if the machine's kernel lacked some features. See [`Lab::on_kernel_without`].
pub fn daemon_without(missing: &str, host: Host, index: usize, arguments: &[&str]) -> Lab {
    let (listen, name) = (format!("--listen={}:{PORT}", address(index)), format!("--node-name=host{index}"));
    let mut all = vec![listen.as_str(), name.as_str()];
    all.extend(arguments);
    Lab::on_kernel_without(missing, host, &all)
}

pub fn address(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 8, 0, index as u8 + 1)
}

/// IPv6 address of a machine.
pub fn address_v6(index: usize) -> Ipv6Addr {
    Ipv6Addr::new(0xfd08, 0, 0, 0, 0, 0, 0, index as u16 + 1)
}

/// Builds a request to join the cluster of the first machine.
pub fn join_request(token: &str) -> String {
    join_request_to(SocketAddr::new(address(0).into(), PORT), token)
}

pub fn join_request_to(node: SocketAddr, token: &str) -> String {
    serde_json::json!({ "addresses": [node], "token": token }).to_string()
}

fn shell(script: &str) -> std::process::Command {
    let mut command = std::process::Command::new("sh");
    command.args(["-ec", script]);
    command
}
