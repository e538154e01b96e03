//! A simulated cluster node, for tests that need both the local and the shared state.

use std::collections::HashSet;

use proptest::prelude::*;
use vswitch_proto::command::{
    Attachment, Command, ContainerKind, CreateContainer, LabSpec, NewEndpoint, NodeInfo, Reserve, Scope,
    SharedChange, Start,
};
use vswitch_proto::id::{ContainerId, Name, NodeId};

use super::{Lab, adopted, id32};
use crate::View;
use crate::claims::claims;
use crate::shared::testing::{Fleet, info};

/// ID of the node under test.
pub const ME: NodeId = NodeId(2);

/// One node of three; its methods attach containers to overlay networks as the daemon does.
#[derive(Clone)]
pub struct ClusterNode {
    pub lab: Lab,
    pub fleet: Fleet,
}

impl ClusterNode {
    pub fn new() -> ClusterNode {
        let mut fleet = Fleet::new(3);
        fleet.apply(ME, SharedChange::RaiseLevel { level: vswitch_proto::stored::WORKING }).unwrap();
        ClusterNode { lab: Lab::new(), fleet }
    }

    pub fn view(&self) -> View<'_> {
        View { shared: &self.fleet.shared, me: ME, ..View::alone(&self.lab.state) }
    }

    /// Creates an endpoint, and reserves a lease if the network needs one.
    fn endpoint(&mut self, id: ContainerId, name: &Name, attachment: &Attachment) -> Option<NewEndpoint> {
        let new = self.lab.endpoint_id();
        if attachment.scope == Scope::Local {
            return Some(new);
        }
        let container_name = name.clone();
        let attachment = attachment.clone();
        let request =
            Reserve { endpoint: new.id, container: id, container_name, attachment, is_fixed: false };
        self.fleet.apply(ME, SharedChange::Reserve(request)).ok()?;
        let lease = self.fleet.shared.lease(&new.id).map(|lease| lease.addresses);
        Some(NewEndpoint { lease, ..new })
    }

    pub fn create(&mut self, name: &str, kind: ContainerKind, on: Vec<Attachment>) -> Option<ContainerId> {
        let id = ContainerId(id32(self.lab.draw()));
        let name: Name = name.parse().unwrap();
        let mut attachments = Vec::new();
        for attachment in on {
            let Some(endpoint) = self.endpoint(id, &name, &attachment) else { continue };
            attachments.push((attachment, endpoint));
        }
        let request = CreateContainer { id, name, kind, attachments };
        let made = self.lab.apply(Command::CreateContainer(request)).is_ok();
        made.then_some(id)
    }

    pub fn run(&mut self, name: &str, on: Vec<Attachment>) -> ContainerId {
        let id = self.create(name, ContainerKind::Lab(LabSpec::default()), on).unwrap();
        self.start(id);
        id
    }

    fn start(&mut self, container: ContainerId) {
        let found = self.lab.state.container(&container).unwrap().clone();
        let mut endpoints = Vec::new();
        for attachment in &found.attachments {
            let live = found.is_live();
            let new = if live { None } else { self.endpoint(container, &found.name, attachment) };
            endpoints.push(new.unwrap_or_else(|| self.lab.endpoint_id()));
        }
        // Rejected if a lease is missing.
        let _outcome = self.lab.apply(Command::StartContainer {
            container,
            endpoints,
            start: Start::Asked,
            ports: vec![],
        });
    }

    fn connect(&mut self, container: ContainerId, attachment: Attachment) {
        let found = self.lab.state.container(&container).unwrap().clone();
        let live = found.is_live();
        let new = if live { self.endpoint(container, &found.name, &attachment) } else { None };
        let endpoint = new.unwrap_or_else(|| self.lab.endpoint_id());
        let _outcome = self.lab.apply(Command::Connect { container, attachment, endpoint });
    }

    /// Proposes the node's claims, as the daemon does after each change. Returns whether the cluster accepted any.
    pub fn reconcile(&mut self) -> bool {
        let claims = claims(self.view(), &HashSet::new());
        // Rejected if another container took the address meanwhile.
        let accepted = claims.into_iter().filter(|claim| self.fleet.apply(ME, claim.clone()).is_ok());
        accepted.count() > 0
    }
}

/// Random change to a node or its cluster. Objects are identified by small numbers, so that steps often refer to the same object.
#[derive(Debug, Clone)]
pub enum NodeStep {
    Run {
        name: u8,
        on: Vec<u8>,
        lab: bool,
    },
    Start(u8),
    Exit(u8),
    Remove(u8),
    Connect(u8, u8),
    Disconnect(u8, u8),
    /// A container appears on another node, possibly with an alias.
    Arrive {
        node: u8,
        network: u8,
        name: u8,
        alias: bool,
    },
    Leave(prop::sample::Index),
    /// One of this node's leases is lost.
    Lose(prop::sample::Index),
    Reconcile,
    Renumber {
        node: u8,
        last: u8,
    },
}

pub fn node_step() -> impl Strategy<Value = NodeStep> {
    let container = || 0..6u8;
    let network = || 0..7u8;
    let on = prop::collection::vec(network(), 0..4);
    prop_oneof![
        3 => (container(), on, any::<bool>()).prop_map(|(name, on, lab)| NodeStep::Run { name, on, lab }),
        2 => container().prop_map(NodeStep::Start),
        1 => container().prop_map(NodeStep::Exit),
        1 => container().prop_map(NodeStep::Remove),
        3 => (container(), network()).prop_map(|(c, n)| NodeStep::Connect(c, n)),
        2 => (container(), network()).prop_map(|(c, n)| NodeStep::Disconnect(c, n)),
        4 => (0..3u8, network(), container(), any::<bool>())
            .prop_map(|(node, network, name, alias)| NodeStep::Arrive { node, network, name, alias }),
        2 => any::<prop::sample::Index>().prop_map(NodeStep::Leave),
        1 => any::<prop::sample::Index>().prop_map(NodeStep::Lose),
        2 => Just(NodeStep::Reconcile),
        1 => (1..4u8, 1..6u8).prop_map(|(node, last)| NodeStep::Renumber { node, last }),
    ]
}

/// Executes a step. The step's network numbers are indexes into `networks`.
pub fn take(node: &mut ClusterNode, networks: &[Attachment], step: &NodeStep) {
    let on = |n: &u8| networks[usize::from(*n)].clone();
    let found =
        |node: &ClusterNode, name: &u8| node.lab.state.find_container(&format!("c{name}")).ok().map(|c| c.id);
    match step {
        NodeStep::Run { name, on: wanted, lab } => {
            let kind = if *lab { ContainerKind::Lab(LabSpec::default()) } else { adopted(u32::from(*name)) };
            node.create(&format!("c{name}"), kind, wanted.iter().map(on).collect());
        }
        NodeStep::Arrive { node: from, network, name, alias } => {
            let aliases = if *alias { vec!["front".parse().unwrap()] } else { vec![] };
            let wanted = Attachment { aliases, ..on(network) };
            let _outcome = node.fleet.reserve(NodeId(u64::from(*from) + 1), &format!("c{name}"), wanted);
        }
        NodeStep::Leave(which) | NodeStep::Lose(which) => {
            let lose = matches!(step, NodeStep::Lose(_));
            let leases = node.fleet.shared.leases().filter(|lease| (lease.node == ME) == lose);
            let leases: Vec<_> = leases.map(|lease| (lease.node, lease.endpoint)).collect();
            if !leases.is_empty() {
                let (from, endpoint) = *which.get(&leases);
                node.fleet.release(from, endpoint).unwrap();
            }
        }
        NodeStep::Reconcile => _ = node.reconcile(),
        NodeStep::Renumber { node: n, last } => {
            let told = NodeInfo { vtep: [198, 51, 100, *last].into(), ..info(*n) };
            let change = SharedChange::UpdateNode { node: NodeId((*n).into()), info: told };
            let _outcome = node.fleet.apply(NodeId(1), change);
        }
        NodeStep::Start(name) | NodeStep::Exit(name) | NodeStep::Remove(name) => {
            let Some(container) = found(node, name) else { return };
            // Rejected steps change nothing, which other tests verify.
            match step {
                NodeStep::Start(_) => node.start(container),
                NodeStep::Exit(_) => _ = node.lab.exit(container),
                _ => _ = node.lab.apply(Command::RemoveContainer { container }),
            }
        }
        NodeStep::Connect(name, network) => {
            if let Some(container) = found(node, name) {
                node.connect(container, on(network));
            }
        }
        NodeStep::Disconnect(name, network) => {
            if let Some(container) = found(node, name) {
                let _outcome = node.lab.disconnect(container, on(network).network);
            }
        }
    }
}
