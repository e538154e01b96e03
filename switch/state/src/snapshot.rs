//! Snapshot encoding: four magic bytes that identify the kind of state, a [protocol level](vswitch_proto::stored), and then
//! sections encoded with postcard.
//!
//! The structs in the sections are [records](vswitch_proto::record), so they can gain fields without a change here. A section
//! added by a later level goes after the others, and is present only in snapshots of that level or higher.
//!
//! The encoding is canonical: maps are ordered and derived data is omitted. Equal states therefore have equal bytes, which
//! [`State::digest`] hashes. The derived data (the ledgers) is rebuilt during decoding, and a snapshot that violates an invariant
//! is rejected.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use vswitch_proto::command::{Attachment, Driver, Scope};
use vswitch_proto::id::{ContainerId, NetworkId};
use vswitch_proto::stored::Levels;

use super::docker::Docker;
use super::endpoint::Endpoint;
use super::ledger::{Cursors, Ledger, Member};
use super::memory::Memory;
use super::requests::Requests;
use super::sharded::Sharded;
use super::{Applied, Container, GENERATION, NETWORKS_MAX, Network, State, owned};

/// Kind of state in a snapshot, identified by the snapshot's first four bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Local,
    Shared,
}

impl Kind {
    const fn magic(self) -> [u8; 4] {
        match self {
            Kind::Local => *b"vswL",
            Kind::Shared => *b"vswC",
        }
    }
}

/// Reason why a snapshot cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error(
        "the snapshot has protocol level {0}, but this vswitchd supports {own}: use the newer vswitchd \
         that wrote it", own = Levels::own()
    )]
    Newer(u8),
    #[error(
        "the snapshot has protocol level {0}, but this vswitchd supports {own}: use the older vswitchd \
         that wrote it", own = Levels::own()
    )]
    Older(u8),
    #[error("the data is not a snapshot of the expected kind: check that you are using the right file")]
    Foreign,
    #[error("the snapshot is damaged: restore the state from a backup")]
    Malformed,
    #[error("the snapshot is inconsistent ({0}): restore the state from a backup")]
    Inconsistent(&'static str),
}

/// Encodes a snapshot. `sections` is a tuple with one element per section.
pub(super) fn write(kind: Kind, level: u8, sections: &impl Serialize) -> Vec<u8> {
    let snapshot = (kind.magic(), level, sections);
    postcard::to_vec(&snapshot).expect("plain data into memory can always be encoded")
}

pub(super) struct Sections<'a> {
    pub(super) level: u8,
    rest: &'a [u8],
}

impl<'a> Sections<'a> {
    pub(super) fn of(kind: Kind, bytes: &'a [u8]) -> Result<Sections<'a>, SnapshotError> {
        let (magic, rest) = bytes.split_first_chunk().ok_or(SnapshotError::Malformed)?;
        if *magic != kind.magic() {
            return Err(SnapshotError::Foreign);
        }

        let levels = Levels::own();
        match rest.split_first() {
            Some((&level, _)) if level > levels.newest => Err(SnapshotError::Newer(level)),
            Some((&level @ 1.., _)) if level < levels.oldest => Err(SnapshotError::Older(level)),
            Some((&level @ 1.., rest)) => Ok(Sections { level, rest }),
            _ => Err(SnapshotError::Malformed),
        }
    }

    pub(super) fn next<T: DeserializeOwned>(&mut self) -> Result<T, SnapshotError> {
        let (section, rest) = postcard::take_from_bytes(self.rest).map_err(|_| SnapshotError::Malformed)?;
        self.rest = rest;
        Ok(section)
    }

    pub(super) fn end(self) -> Result<(), SnapshotError> {
        if self.rest.is_empty() { Ok(()) } else { Err(SnapshotError::Malformed) }
    }
}

pub(super) fn digest(snapshot: &[u8]) -> [u8; 32] {
    Sha256::digest(snapshot).into()
}

/// Decoded first section of a snapshot. Its fields are encoded as a tuple.
#[derive(Deserialize)]
struct ReadState {
    networks: Vec<(Network, Cursors)>,
    containers: Vec<Container>,
    endpoints: Vec<Endpoint>,
    next_port: u32,
    next_vni: u32,
    requests: Requests<Applied, GENERATION>,
}

impl State {
    pub fn to_bytes(&self) -> Vec<u8> {
        let networks = with_cursors(self.networks(), &self.ledgers);
        let containers: Vec<&Container> = self.containers().collect();
        let endpoints: Vec<&Endpoint> = self.endpoints().collect();
        let state = (networks, containers, endpoints, self.next_port, self.next_vni, &self.requests);
        write(Kind::Local, self.level, &(state, &*self.docker, self.memory()))
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<State, SnapshotError> {
        let mut sections = Sections::of(Kind::Local, bytes)?;
        let level = sections.level;
        let read = sections.next()?;
        let docker = sections.next()?;
        let memory = sections.next()?;
        sections.end()?;

        Ok(State { level, ..rebuild(read, docker, memory)? })
    }

    /// Returns the SHA-256 hash of the snapshot, which is equal on all nodes that applied the same entries.
    pub fn digest(&self) -> [u8; 32] {
        digest(&self.to_bytes())
    }
}

pub(super) fn with_cursors<'a, M: Member>(
    networks: impl Iterator<Item = &'a Network>,
    ledgers: &Sharded<NetworkId, Arc<Ledger<M>>>,
) -> Vec<(&'a Network, Cursors)> {
    networks.map(|n| (n, ledgers.get(&n.id).map(|ledger| ledger.cursors).unwrap_or_default())).collect()
}

fn rebuild(read: ReadState, docker: Docker, memory: Memory) -> Result<State, SnapshotError> {
    let (networks, mut ledgers) = rebuild_networks(read.networks)?;
    let mut state = State {
        networks,
        next_port: read.next_port,
        next_vni: read.next_vni,
        requests: read.requests,
        ..State::default()
    };

    for container in read.containers {
        if state.containers.insert(container).is_some() {
            return Err(SnapshotError::Inconsistent("duplicate container"));
        }
    }

    for endpoint in read.endpoints {
        if scope_of(&state, &endpoint) == Some(Scope::Cluster) && !ledgers.contains_key(&endpoint.network) {
            ledgers.insert(endpoint.network, Arc::default());
        }

        let endpoint = Arc::new(endpoint);
        enter(&mut ledgers, &endpoint.network, &endpoint)?;
        if state.endpoints.insert(endpoint.id, endpoint).is_some() {
            return Err(SnapshotError::Inconsistent("duplicate endpoint"));
        }
    }
    state.ledgers = ledgers;

    check_networks(state.networks(), |driver| driver != Driver::Overlay)?;
    check_endpoints(&state)?;
    check_containers(&state)?;
    if let Some(what) = docker.contradiction(&state).or_else(|| owned::contradiction(&state)) {
        return Err(SnapshotError::Inconsistent(what));
    }
    if let Some(what) = memory.contradiction(&state) {
        return Err(SnapshotError::Inconsistent(what));
    }

    state.docker = Arc::new(docker);
    state.memory = Arc::new(memory);
    Ok(state)
}

type Ledgers<M> = Sharded<NetworkId, Arc<Ledger<M>>>;
type Networks = Sharded<NetworkId, Arc<Network>>;

pub(super) fn rebuild_networks<M: Member>(
    read: Vec<(Network, Cursors)>,
) -> Result<(Networks, Ledgers<M>), SnapshotError> {
    let mut networks = Sharded::new();
    let mut ledgers = Sharded::new();
    for (network, cursors) in read {
        if !cursors.is_sound() {
            return Err(SnapshotError::Inconsistent("an allocation cursor has the wrong IP version"));
        }

        ledgers.insert(network.id, Arc::new(Ledger::with_cursors(cursors)));
        if networks.insert(network.id, Arc::new(network)).is_some() {
            return Err(SnapshotError::Inconsistent("duplicate network"));
        }
    }
    Ok((networks, ledgers))
}

/// Inserts an endpoint or lease into its network's address index (ledger). Fails if the network does not exist, or already has an
/// entry with the same container, IP address or MAC address.
pub(super) fn enter<M: Member>(
    ledgers: &mut Ledgers<M>,
    network: &NetworkId,
    member: &Arc<M>,
) -> Result<(), SnapshotError>
where
    Ledger<M>: Clone,
{
    let Some(ledger) = ledgers.get_mut(network) else {
        return Err(SnapshotError::Inconsistent("an endpoint refers to a missing network"));
    };
    let ledger = Arc::make_mut(ledger);
    if let Some(what) = ledger.contradiction(member) {
        return Err(SnapshotError::Inconsistent(what));
    }

    ledger.insert(member);
    Ok(())
}

pub(super) fn check_networks<'a>(
    networks: impl Iterator<Item = &'a Network>,
    belongs: impl Fn(Driver) -> bool,
) -> Result<(), SnapshotError> {
    let mut names = BTreeSet::new();
    let mut vnis = BTreeSet::new();
    for network in networks {
        if !network.is_sound() || !belongs(network.driver) {
            return Err(SnapshotError::Inconsistent("a network has invalid subnets or an invalid driver"));
        }

        let overlay = network.driver == Driver::Overlay;
        if overlay != (network.vni.get() >= vswitch_proto::id::Vni::FIRST_OVERLAY) {
            return Err(SnapshotError::Inconsistent("a VNI is outside the range for its kind of network"));
        }
        if !names.insert(&network.name) || !vnis.insert(network.vni) {
            return Err(SnapshotError::Inconsistent("two networks have the same name or VNI"));
        }
    }

    if names.len() > NETWORKS_MAX {
        return Err(SnapshotError::Inconsistent("too many networks"));
    }
    Ok(())
}

fn attachment_of<'a>(
    state: &'a State,
    container: &ContainerId,
    network: &NetworkId,
) -> Option<&'a Attachment> {
    state.container(container)?.attachment(network)
}

fn scope_of(state: &State, endpoint: &Endpoint) -> Option<Scope> {
    attachment_of(state, &endpoint.container, &endpoint.network).map(|attachment| attachment.scope)
}

fn check_endpoints(state: &State) -> Result<(), SnapshotError> {
    let mut ports = BTreeSet::new();
    for endpoint in state.endpoints() {
        let network = state.network(&endpoint.network);
        let bridge = network.is_none_or(|network| network.driver == Driver::Bridge);
        let Some(interface) = &endpoint.interface else {
            if bridge {
                return Err(SnapshotError::Inconsistent("an endpoint has no interface"));
            }
            continue;
        };

        if !ports.insert(interface.port) || interface.port.0 >= state.next_port {
            return Err(SnapshotError::Inconsistent("duplicate or unallocated port id"));
        }
        let fits = network.is_none_or(|network| network.fits(interface.addresses()));
        if !bridge || !fits {
            return Err(SnapshotError::Inconsistent("an endpoint does not match its network"));
        }
    }
    Ok(())
}

fn check_containers(state: &State) -> Result<(), SnapshotError> {
    let mut names = BTreeSet::new();
    let mut endpoints = 0;
    for container in state.containers() {
        if container.kind.has_unique_name() && !names.insert(&container.name) {
            return Err(SnapshotError::Inconsistent("two containers have the same name"));
        }

        let networks: BTreeSet<NetworkId> = container.attachments.iter().map(|a| a.network).collect();
        if networks.len() != container.attachments.len() {
            return Err(SnapshotError::Inconsistent("a container is in the same network twice"));
        }

        if !container.ports.is_empty() && !container.is_live() {
            return Err(SnapshotError::Inconsistent("an exited container has published ports"));
        }

        let mut of_cluster = container.attachments.iter().filter(|a| a.scope == Scope::Cluster);
        if of_cluster.any(|a| state.network(&a.network).is_some()) {
            return Err(SnapshotError::Inconsistent("a network is both local and cluster-wide"));
        }

        let held = state.endpoints_of(&container.id).count();
        let expected = if container.is_live() { networks.len() } else { 0 };
        if held != expected {
            return Err(SnapshotError::Inconsistent("a container's endpoints do not match its attachments"));
        }

        let interfaces = || state.endpoints_of(&container.id).filter_map(|e| e.interface.as_ref());
        let numbers: BTreeSet<u8> = interfaces().map(|interface| interface.number).collect();
        if numbers.len() != interfaces().count() {
            return Err(SnapshotError::Inconsistent("duplicate interface number in a container"));
        }

        endpoints += held;
    }

    if endpoints != state.endpoints.len() {
        return Err(SnapshotError::Inconsistent("an endpoint refers to a missing container"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use vswitch_proto::stored::NEWEST;

    use super::super::testing::{Lab, to};
    use super::*;

    fn sample() -> Lab {
        let mut lab = Lab::new();
        let six = lab.create("six", |r| r.ipv6 = true).unwrap();
        let bridge = lab.named("bridge");
        let c = lab.run("c", vec![to(bridge), to(six)]).unwrap();
        lab.run("d", vec![to(bridge)]).unwrap();
        lab.exit(c).unwrap();
        lab.start(c).unwrap();
        lab
    }

    #[test]
    fn a_restored_snapshot_goes_on_like_the_original() {
        let mut lab = sample();
        let mut read = lab.clone();
        read.state = State::from_bytes(&lab.state.to_bytes()).unwrap();
        for lab in [&mut lab, &mut read] {
            let bridge = lab.named("bridge");
            let e = lab.run("e", vec![to(bridge)]).unwrap();
            assert_eq!(lab.ipv4(e, bridge), "172.17.0.4", "the cursor was kept");
        }
        assert_eq!(lab.state.digest(), read.state.digest());
        let other = sample();
        assert_ne!(other.state.digest(), lab.state.digest());
    }

    #[test]
    fn damaged_and_unreadable_snapshots_are_refused() {
        let bytes = sample().state.to_bytes();
        for length in 0..bytes.len() {
            assert_eq!(State::from_bytes(&bytes[..length]), Err(SnapshotError::Malformed), "{length}");
        }
        let long = [&bytes[..], &[0]].concat();
        assert_eq!(State::from_bytes(&long), Err(SnapshotError::Malformed));
        let newer = [&bytes[..4], &[NEWEST + 1], &bytes[5..]].concat();
        assert_eq!(State::from_bytes(&newer), Err(SnapshotError::Newer(NEWEST + 1)));
        let earlier = [&bytes[..4], &[4], &bytes[5..]].concat();
        assert_eq!(State::from_bytes(&earlier), Err(SnapshotError::Older(4)));
        assert_eq!(State::from_bytes(b"SQLite format 3"), Err(SnapshotError::Foreign));
    }

    #[test]
    fn contradictions_are_refused() {
        let broken = |change: &dyn Fn(&mut State)| {
            let mut state = sample().state;
            change(&mut state);
            State::from_bytes(&state.to_bytes()).unwrap_err()
        };
        let bridge = |state: &State| state.find_network("bridge").unwrap().id;
        let first_endpoint = |state: &State| *state.endpoints.keys().next().unwrap();
        let first_interface = |state: &mut State, change: &dyn Fn(&mut super::super::Interface)| {
            let id = first_endpoint(state);
            let endpoint = state.endpoints.get_mut(&id).unwrap();
            change(Arc::make_mut(endpoint).interface.as_mut().unwrap());
        };
        let first_container = |state: &State| *state.containers.keys().next().unwrap();
        for error in [
            broken(&|s| drop(s.networks.remove(&bridge(s)))),
            broken(&|s| drop(s.containers.remove(&first_container(s)))),
            broken(&|s| drop(s.endpoints.remove(&first_endpoint(s)))),
            broken(&|s| s.next_port = 0),
            broken(&|s| Arc::make_mut(s.networks.get_mut(&bridge(s)).unwrap()).pools.clear()),
            broken(&|s| {
                Arc::make_mut(s.networks.get_mut(&bridge(s)).unwrap()).name = "host".parse().unwrap();
            }),
            broken(&|s| {
                let container = s.container(&first_container(s)).unwrap().clone();
                s.containers.insert(Container { attachments: Vec::new(), ..container });
            }),
            broken(&|s| first_interface(s, &|w| w.ipv4 = Some([192, 0, 2, 1].into()))),
            broken(&|s| first_interface(s, &|w| w.port.0 += 1000)),
        ] {
            assert!(matches!(error, SnapshotError::Inconsistent(_)), "{error}");
        }
    }
}
