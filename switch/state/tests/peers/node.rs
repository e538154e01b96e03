//! A simulated node: what it stores, and the real state machines that its daemon runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use vswitch_datapath::encryption::{KeyTable, Keyring, Limits, Local, Member, SystemRandom};
use vswitch_proto::api::Severity;
use vswitch_proto::id::{ClusterId, EndpointId, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::peers::nat_flag::{InboundProbes, NatFlag, VxlanUse};
use vswitch_state::peers::report::EncryptionMonitor;
use vswitch_state::peers::{Answer, Hints, PeerTable, ReplicaStatus, Settings};
use vswitch_state::replicas::Outages;
use vswitch_state::{Shared, State, View, plan};

use crate::underlay::ENCRYPTED_PORT;

pub fn id(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}

pub fn index(node: NodeId) -> usize {
    node.0 as usize - 1
}

/// The state that a restart loses.
pub struct Daemon {
    pub keyring: Keyring,
    pub keys: KeyTable,
    pub table: PeerTable,
    pub monitor: EncryptionMonitor,
    pub flag: NatFlag,
    pub inbound_probes: InboundProbes,
    pub probed_at: BTreeMap<NodeId, Instant>,
    pub hints: Hints,
    pub poll_keyring_at: Instant,
    pub poll_table_at: Instant,
    pub poll_flag_at: Instant,
}

impl Daemon {
    pub fn new(now: Instant, lost: &BTreeSet<NodeId>) -> Daemon {
        Daemon {
            keyring: Keyring::new(SystemRandom::new(), Limits::default()),
            keys: KeyTable::default(),
            table: PeerTable::new(now, lost),
            monitor: EncryptionMonitor::default(),
            flag: NatFlag::new(now),
            inbound_probes: InboundProbes::default(),
            probed_at: BTreeMap::new(),
            hints: Hints::default(),
            poll_keyring_at: now,
            poll_table_at: now,
            poll_flag_at: now,
        }
    }
}

pub struct Node {
    pub id: NodeId,
    pub local: State,
    /// This node's copy of the cluster's state.
    pub shared: Shared,
    /// The stored NAT flag.
    pub is_behind_nat: bool,
    pub is_running: bool,
    /// Whether this node returns VXLAN echo requests, which one that has just started may not do.
    pub returns_echoes: bool,
    pub lacks_vxlan: bool,
    pub opens_remote_ports: bool,
    /// Whether the leader has a connection to this node, which a firewall lets pass.
    pub has_leader_connection: bool,
    /// The containers that have stopped, unknown to the cluster's state.
    pub gone: BTreeSet<EndpointId>,
    /// The containers whose health check fails.
    pub unhealthy: BTreeSet<EndpointId>,
    pub outages: Outages,
    /// The nodes to which the shared name leads, in each of this node's networks.
    pub resolved: BTreeSet<(Encapsulation, usize)>,
    pub daemon: Daemon,
}

impl Node {
    pub fn vtep(&self, of: usize) -> IpAddr {
        self.shared.node(id(of)).unwrap().info.vtep
    }

    pub fn lists_behind_nat(&self, node: usize) -> bool {
        self.shared.node(id(node)).unwrap().info.is_behind_nat
    }

    pub fn vxlan_use(&self) -> VxlanUse {
        let view = View { shared: &self.shared, me: self.id, ..View::alone(&self.local) };
        VxlanUse::find(view, &self.daemon.table)
    }

    /// Returns this node's answer to a query about its replicas.
    pub fn answer(&self) -> Answer {
        let replicas = ReplicaStatus { gone: self.gone.clone(), unhealthy: self.unhealthy.clone() };
        Answer { replicas, returns_echoes: self.returns_echoes, lacks_vxlan: self.lacks_vxlan }
    }

    /// Returns the paths that this node reports as errors. Call it every second.
    pub fn errors(&mut self, now: Instant) -> Vec<(usize, Encapsulation)> {
        let Daemon { table, keyring, monitor, .. } = &mut self.daemon;
        let blocked = table.blocked_vxlan_paths().into_iter();
        let mut errors = Vec::from_iter(blocked.map(|node| (index(node), Encapsulation::Vxlan)));

        let view = View { shared: &self.shared, me: self.id, ..View::alone(&self.local) };
        if self.shared.has_encrypted_network()
            && let Some(problem) = monitor.poll(now, view, table, keyring.status(now))
            && problem.severity == Severity::Error
        {
            errors.extend(problem.nodes.into_iter().map(|node| (index(node), Encapsulation::Encrypted)));
        }
        errors
    }

    /// Passes the current state to the keyring and the table. The encrypted socket follows `ip`, the address of the host.
    pub fn configure(&mut self, now: Instant, ip: IpAddr) {
        let local = Local {
            cluster: ClusterId([7; 16]),
            node: self.id,
            address: SocketAddr::new(ip, ENCRYPTED_PORT),
            has_aes: true,
            underlay_mtu: 1500,
            is_behind_nat: self.lists_behind_nat(index(self.id)),
        };
        let members = self.shared.nodes().map(|node| Member {
            node: node.id,
            vtep: node.info.vtep,
            is_wanted: true,
            is_behind_nat: node.info.is_behind_nat,
        });

        let daemon = &mut self.daemon;
        daemon.keyring.configure(now, Some(local), members);
        daemon.keyring.set_relays(self.shared.relays());
        daemon.poll_keyring_at = now;

        let view = View { shared: &self.shared, me: self.id, ..View::alone(&self.local) };
        daemon.table.configure(
            now,
            view,
            Settings { opens_remote_ports: self.opens_remote_ports, uses_vxlan: !self.is_behind_nat },
        );
        daemon.poll_table_at = now;
    }

    /// Reads the shared name from the tables that the daemon would give to its DNS server.
    pub fn resolve(&mut self) {
        let view =
            View { shared: &self.shared, me: self.id, outages: &self.outages, ..View::alone(&self.local) };
        let tables = plan::tables(view, &plan::Settings { mtu: 1500, underlay_mtu: 1500 });

        self.resolved.clear();
        for id in self.local.overlays() {
            let network = self.shared.network(id).unwrap();
            let Some(addresses) = tables.networks[&network.vni].names.addresses.get("web") else { continue };
            let listed = self
                .shared
                .leases_in(id)
                .filter(|lease| lease.addresses.ips().any(|ip| addresses.contains(&ip)));
            self.resolved.extend(listed.map(|lease| (network.encapsulation().unwrap(), index(lease.node))));
        }
    }
}
