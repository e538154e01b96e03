//! Snapshots of the shared state, in the same format as snapshots of [`State`](super::super::State).

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Deserialize;
use vswitch_proto::command::Driver;
use vswitch_proto::id::NetworkId;

use super::super::ledger::Cursors;
use super::super::requests::Requests;
use super::super::snapshot::{self, Kind, Sections, SnapshotError};
use super::replay::SPARES_LEVEL;
use super::{
    Authorities, BINDINGS_MAX, Binding, GENERATION, LEASES_MAX, Lease, NODES_MAX, Network, Node, Shared,
    SharedApplied, Spare, TokenEpochs, VOTERS_MAX,
};

/// Decoded first section of a snapshot. Its fields are encoded as a tuple.
#[derive(Deserialize)]
struct ReadShared {
    nodes: Vec<Node>,
    networks: Vec<(Network, Cursors)>,
    leases: Vec<Lease>,
    last_node: u64,
    next_vni: u32,
    next_service: u32,
    tokens: TokenEpochs,
    authorities: Option<Authorities>,
    requests: Requests<SharedApplied, GENERATION>,
}

impl Shared {
    pub fn to_bytes(&self) -> Vec<u8> {
        let nodes: Vec<&Node> = self.nodes().collect();
        let networks = snapshot::with_cursors(self.networks(), &self.ledgers);
        let leases: Vec<&Lease> = self.leases().collect();
        let numbers = (self.last_node, self.next_vni, self.next_service);
        let shared = (nodes, networks, leases, numbers, self.tokens, self.authorities(), &self.requests);
        let sections = (shared, self.bindings().collect::<Vec<_>>());
        if self.level < SPARES_LEVEL {
            return snapshot::write(Kind::Shared, self.level, &sections);
        }

        let spares: Vec<(&NetworkId, &Vec<Spare>)> =
            self.spares.iter().map(|(id, spares)| (id, &**spares)).collect();
        snapshot::write(Kind::Shared, self.level, &(sections, spares))
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Shared, SnapshotError> {
        let mut sections = Sections::of(Kind::Shared, bytes)?;
        let level = sections.level;
        let read = sections.next()?;
        let bindings = sections.next()?;
        let spares = if level < SPARES_LEVEL { Vec::new() } else { sections.next()? };
        sections.end()?;

        let mut shared = Shared { level, ..rebuild(read, bindings)? };
        add_spares(&mut shared, spares)?;
        Ok(shared)
    }

    /// Returns the SHA-256 hash of the snapshot, which is equal on all nodes that applied the same entries.
    pub fn digest(&self) -> [u8; 32] {
        snapshot::digest(&self.to_bytes())
    }
}

fn rebuild(read: ReadShared, bindings: Vec<Binding>) -> Result<Shared, SnapshotError> {
    let (networks, mut ledgers) = snapshot::rebuild_networks(read.networks)?;
    snapshot::check_networks(networks.values().map(Arc::as_ref), |driver| driver == Driver::Overlay)?;

    let mut shared = Shared {
        networks,
        last_node: read.last_node,
        next_vni: read.next_vni,
        next_service: read.next_service,
        tokens: read.tokens,
        authorities: read.authorities.map(Arc::new),
        requests: read.requests,
        ..Shared::new()
    };

    for node in read.nodes {
        if shared.nodes.insert(node.id, Arc::new(node)).is_some() {
            return Err(SnapshotError::Inconsistent("duplicate node"));
        }
    }
    if shared.authorities().is_some_and(|authorities| !authorities.is_sound()) {
        return Err(SnapshotError::Inconsistent("invalid certificate authority"));
    }
    check_nodes(&shared)?;

    for lease in read.leases {
        let fits = shared.network(&lease.network).is_some_and(|network| network.fits(lease.addresses.ips()));
        if !fits || shared.node(lease.node).is_none() {
            return Err(SnapshotError::Inconsistent("a lease does not match its network or node"));
        }
        if lease.service.as_ref().is_some_and(|service| service.number >= shared.next_service) {
            return Err(SnapshotError::Inconsistent("a service number was never allocated"));
        }

        let lease = Arc::new(lease);
        snapshot::enter(&mut ledgers, &lease.network, &lease)?;
        if lease.service.is_some() {
            shared.serving.insert(lease.endpoint);
        }
        if shared.leases.insert(lease).is_some() {
            return Err(SnapshotError::Inconsistent("duplicate lease"));
        }
    }
    if shared.leases.len() > LEASES_MAX {
        return Err(SnapshotError::Inconsistent("too many leases"));
    }
    shared.ledgers = ledgers;

    add_bindings(&mut shared, bindings)?;
    Ok(shared)
}

fn add_spares(shared: &mut Shared, all: Vec<(NetworkId, Vec<Spare>)>) -> Result<(), SnapshotError> {
    for (id, spares) in all {
        let mut ips = BTreeSet::new();
        let are_valid = spares.iter().all(|spare| {
            is_valid_spare(shared, &id, spare) && spare.addresses.ips().all(|ip| ips.insert(ip))
        });
        if spares.is_empty() || !are_valid || shared.spares.insert(id, Arc::new(spares)).is_some() {
            return Err(SnapshotError::Inconsistent(
                "a spare address is in use, or does not match its network or node",
            ));
        }
    }
    Ok(())
}

/// Whether a spare belongs to a member, and its IP addresses fit its network and are not leased.
fn is_valid_spare(shared: &Shared, id: &NetworkId, spare: &Spare) -> bool {
    shared.network(id).is_some_and(|network| network.fits(spare.addresses.ips()))
        && shared.node(spare.node).is_some()
        && shared.ledgers.get(id).is_some_and(|ledger| spare.addresses.ips().all(|ip| !ledger.has(&ip)))
}

fn add_bindings(shared: &mut Shared, bindings: Vec<Binding>) -> Result<(), SnapshotError> {
    if bindings.len() > BINDINGS_MAX {
        return Err(SnapshotError::Inconsistent("too many Docker networks"));
    }

    for binding in bindings {
        if shared.network(&binding.network).is_none() || shared.node(binding.node).is_none() {
            return Err(SnapshotError::Inconsistent("a Docker network refers to a missing network or node"));
        }
        if shared.bindings.insert((binding.docker, binding.node), Arc::new(binding)).is_some() {
            return Err(SnapshotError::Inconsistent("duplicate Docker network"));
        }
    }
    Ok(())
}

fn check_nodes(shared: &Shared) -> Result<(), SnapshotError> {
    let mut names = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    let mut vteps = BTreeSet::new();
    let mut families = BTreeSet::new();
    for node in shared.nodes() {
        if !(1..=shared.last_node).contains(&node.id.0) {
            return Err(SnapshotError::Inconsistent("a node id was never allocated"));
        }
        if node.authority > shared.authority_generation() {
            return Err(SnapshotError::Inconsistent(
                "a node refers to a certificate authority that does not exist yet",
            ));
        }

        let info = &node.info;
        if !names.insert(&info.name)
            || !(info.is_behind_nat || addresses.insert(info.address))
            || !vteps.insert(info.vtep)
        {
            return Err(SnapshotError::Inconsistent("two nodes have the same name or address"));
        }
        families.insert(info.vtep.is_ipv6());
    }

    if families.len() > 1 {
        return Err(SnapshotError::Inconsistent("tunnel endpoints mix IPv4 and IPv6"));
    }
    let voters = shared.voters().count();
    if names.len() > NODES_MAX || voters > VOTERS_MAX || (voters == 0 && !names.is_empty()) {
        return Err(SnapshotError::Inconsistent("invalid number of nodes or voters"));
    }
    Ok(())
}
