//! Lab nodes that Docker or Podman runs.
//!
//! `lab up` adopts the network namespace of such a node, and that record has the node's name, labels and links. If the management network
//! uses vswitch's plugin, the engine adds a record of its own for `eth0`. The node's labels tie the two together, so that users see one
//! container. The engine sees only its own record.

use vswitch_proto::command::{
    ContainerKind, LAB_ENGINE_BRIDGE_LABEL, LAB_ENGINE_ID_LABEL, LAB_ENGINE_LABEL, LAB_NODE_LABEL,
};
use vswitch_proto::id::ContainerId;

use crate::impairment_rules::has_runtime;
use crate::{Container, Feature, State};

impl Container {
    fn is_adopted_node(&self) -> bool {
        matches!(self.kind, ContainerKind::Adopted(_)) && self.labels().contains_key(LAB_NODE_LABEL)
    }

    /// Returns the command of the engine that runs this lab node.
    pub fn engine(&self) -> Option<&str> {
        if !self.is_adopted_node() {
            return None;
        }
        self.labels().get(LAB_ENGINE_LABEL).map(String::as_str)
    }

    /// Returns the engine's ID for this lab node.
    pub fn engine_id(&self) -> Option<ContainerId> {
        if !self.is_adopted_node() {
            return None;
        }
        self.labels().get(LAB_ENGINE_ID_LABEL)?.parse().ok()
    }
}

impl State {
    /// Returns the lab node that has this ID in its engine.
    pub fn node_with_engine_id(&self, id: &ContainerId) -> Option<&Container> {
        let id = id.to_string();
        self.containers_with(Feature::LabNode)
            .find(|node| node.labels().get(LAB_ENGINE_ID_LABEL) == Some(&id) && node.is_adopted_node())
    }

    /// Returns the lab node that an engine's record belongs to.
    pub fn node_of(&self, record: &Container) -> Option<&Container> {
        if has_runtime(record) { self.node_with_engine_id(record.shown_id()) } else { None }
    }

    /// Returns the records that an engine has added for a lab node. Other containers have none.
    pub fn engine_records<'a>(&'a self, node: &Container) -> impl Iterator<Item = &'a Container> + use<'a> {
        node.engine_id().into_iter().flat_map(move |id| {
            let of_podman = self.container(&id).filter(|record| has_runtime(record));
            let of_docker = self.owned_endpoints().filter(move |(_, owner)| owner.workload == Some(id));
            of_podman.into_iter().chain(of_docker.map(|(record, _)| record))
        })
    }

    /// Whether a container is a lab node whose `eth0` may be on its engine's bridge, where vswitch has no control over it.
    pub fn is_on_engine_bridge(&self, id: &ContainerId) -> bool {
        self.container(id).is_some_and(|node| {
            node.is_adopted_node()
                && node.labels().get(LAB_ENGINE_BRIDGE_LABEL).is_none_or(|value| value != "false")
                && self.engine_records(node).next().is_none()
        })
    }
}
