//! Finds the links between containers and networks, and takes them down or up.

use std::cmp::Reverse;

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Attachment, Command, Impairment, ImpairmentRule};
use vswitch_proto::id::{ContainerId, Name, NetworkId};

use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::shared::{Daemon, error, find_container};
use vswitch_state::impairment_rules::KeptRules;
use vswitch_state::{Container, Phase, Snapshot, State, View};

/// Says why vswitch does not have the management interface of a lab node with an image.
pub const ENGINE_BRIDGE: &str = "the management interface (eth0) of a node with an image belongs to Docker's or Podman's bridge, not to vswitch, unless the topology file has mgmt: {driver: vswitch}";

/// The link between a container and a network, with its impairments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The container ID in the commands that change the link. Each endpoint of a Docker container has its own.
    pub record: ContainerId,
    pub network: NetworkId,
    /// Empty if the link has no interface yet.
    pub interface: String,
    /// Whether a runtime has removed the interface, so that only its rules are left.
    pub is_kept: bool,
    pub is_bare: bool,
    pub is_down: bool,
    pub impairment: Option<Impairment>,
    pub inbound_impairment: Option<Impairment>,
    pub rules: Vec<ImpairmentRule>,
}

impl Link {
    fn attached(state: &State, container: &Container, attachment: &Attachment) -> Link {
        Link {
            record: container.id,
            network: attachment.network,
            interface: interface(state, container, attachment),
            is_kept: false,
            is_bare: attachment.is_bare,
            is_down: attachment.is_down,
            impairment: attachment.impairment,
            inbound_impairment: attachment.inbound_impairment,
            rules: attachment.impairment_rules.clone(),
        }
    }

    fn kept(kept: &KeptRules) -> Link {
        Link {
            record: kept.container,
            network: kept.network,
            interface: String::new(),
            is_kept: true,
            is_bare: false,
            is_down: false,
            impairment: None,
            inbound_impairment: None,
            rules: kept.rules.clone(),
        }
    }

    /// Returns this link as it is in another state.
    pub fn current(&self, state: &State) -> Option<Link> {
        if self.is_kept {
            let is_same = |kept: &&KeptRules| kept.container == self.record && kept.network == self.network;
            return state.kept_rules().iter().find(is_same).map(Link::kept);
        }

        let container = state.container(&self.record)?;
        Some(Link::attached(state, container, container.attachment(&self.network)?))
    }

    pub fn network_name<'a>(&self, view: View<'a>) -> Option<&'a Name> {
        let known = view.network(&self.network).map(|network| &network.name);
        known.or_else(|| view.local.remembered_name(&self.network))
    }

    fn is_in(&self, view: View<'_>, network: &str) -> bool {
        if !self.is_kept {
            return view.find_attached(&self.record, network) == Ok(self.network);
        }
        self.network_name(view).is_some_and(|name| name.as_str() == network)
            || view.find_network(network).is_ok_and(|found| found.id == self.network)
    }
}

/// All links of one container.
#[derive(Debug, Clone)]
pub struct Links {
    /// The container's ID, as users see it.
    pub id: ContainerId,
    /// A name that leads to this container in commands.
    pub name: Name,
    pub all: Vec<Link>,
}

impl Links {
    /// Finds the links of a container, including those of which only the rules are kept. The container may be a stopped Docker or
    /// Podman container.
    pub fn find(daemon: &Daemon, view: View<'_>, reference: &str) -> Result<Links, Error> {
        Ok(Links::of(daemon, view, find_id(daemon, view, reference)?))
    }

    /// Like [`Links::find`], by the ID that users see.
    pub fn of(daemon: &Daemon, view: View<'_>, id: ContainerId) -> Links {
        let id = owner_of_links(view.local, id);
        let name = match records(view.local, &id).first() {
            Some(record) => Some(view.local.name_in_commands(record)),
            None => daemon.engine_lists.name(&id),
        };
        let name = name.filter(|name| find_id(daemon, view, name.as_str()).is_ok_and(|found| found == id));
        let name = name.unwrap_or_else(|| id.short().parse().expect("hexadecimal digits are a name"));
        let mut links = Links::attached(view.local, id, name);

        // The rules in a removed network can never apply again.
        let engine_id = view.local.container(&id).and_then(Container::engine_id);
        let is_own = |kept: &&KeptRules| kept.container == id || Some(kept.container) == engine_id;
        for kept in view.local.kept_rules().iter().filter(is_own) {
            if view.network(&kept.network).is_some() && !links.has(&kept.network) {
                links.all.push(Link::kept(kept));
            }
        }
        links
    }

    fn attached(state: &State, id: ContainerId, name: Name) -> Links {
        let mut links = Links { id, name, all: Vec::new() };
        let engine_id = state.container(&id).and_then(Container::engine_id);
        for record in engine_id.iter().chain([&id]).flat_map(|id| records(state, id)) {
            for attachment in &record.attachments {
                if !links.has(&attachment.network) {
                    links.all.push(Link::attached(state, record, attachment));
                }
            }
        }
        links
    }

    fn has(&self, network: &NetworkId) -> bool {
        self.all.iter().any(|link| link.network == *network)
    }

    /// Finds a link by interface name or network name.
    pub fn get(&self, view: View<'_>, link_name: &str) -> Result<&Link, Error> {
        let name = &self.name;
        let mut named = self.all.iter().filter(|link| link.interface == link_name);
        match (named.next(), named.next()) {
            (Some(link), None) => return Ok(link),
            (Some(_), Some(_)) => {
                let message = format!(
                    "container {name} has several interfaces named {link_name}; specify the network instead: {name}:NETWORK"
                );
                return Err(error(ErrorKind::Conflict, message));
            }
            (None, _) => {}
        }

        if let Some(link) = self.all.iter().find(|link| link.is_in(view, link_name)) {
            return Ok(link);
        }

        let interfaces = self.all.iter().map(|link| link.interface.as_str());
        let interfaces: Vec<&str> = interfaces.filter(|interface| !interface.is_empty()).collect();
        let is_running = view.local.container(&self.id).is_some_and(|found| found.phase == Phase::Running);
        let has = if link_name == "eth0" && view.local.is_on_engine_bridge(&self.id) {
            ENGINE_BRIDGE.into()
        } else if !interfaces.is_empty() {
            format!("it has {}", interfaces.join(", "))
        } else if self.all.is_empty() || is_running {
            "it is not connected to any network".into()
        } else {
            "specify the network, since the container is not running".into()
        };

        let message = format!("container {name} has no interface or network {link_name:?}: {has}");
        Err(error(ErrorKind::NotFound, message))
    }

    /// Returns a name for which [`Links::get`] returns this link: that of its interface if possible, or else that of its network.
    pub fn link_name(&self, view: View<'_>, link: &Link) -> String {
        let network = link.network_name(view).map(ToString::to_string).unwrap_or_default();
        for name in [link.interface.clone(), network] {
            if !name.is_empty() && self.get(view, &name).is_ok_and(|found| found.network == link.network) {
                return name;
            }
        }
        link.network.short()
    }

    /// Returns a link as `CONTAINER:INTERFACE`.
    pub fn label(&self, view: View<'_>, link: &Link) -> String {
        format!("{}:{}", self.name, self.link_name(view, link))
    }
}

/// Returns the ID under which a container's links are listed. An engine's ID for a lab node stands for that node.
pub fn owner_of_links(state: &State, id: ContainerId) -> ContainerId {
    state.node_with_engine_id(&id).map_or(id, |node| node.id)
}

/// Says what to do about a container that lacks a vswitch interface. `usual` applies unless it is a running lab node with an image.
pub fn missing_interface_advice(state: &State, id: &ContainerId, usual: &'static str) -> &'static str {
    match state.container(id).filter(|container| container.phase == Phase::Running) {
        Some(_) if state.is_on_engine_bridge(id) => ENGINE_BRIDGE,
        Some(node) if node.engine().is_some() => "give it one in the topology file",
        _ => usual,
    }
}

/// Returns the ID that users see for a container, which may have nothing left but its rules.
fn find_id(daemon: &Daemon, view: View<'_>, reference: &str) -> Result<ContainerId, Error> {
    let found = find_container(view, reference);
    if let Ok(container) = found
        && container.name.as_str() == reference
    {
        return Ok(*container.shown_id());
    }

    for kept in view.local.kept_rules() {
        if refers_to(daemon, reference, &kept.container) {
            return Ok(kept.container);
        }
    }
    found.map(|container| *container.shown_id())
}

/// Whether `reference` is a container's name in its engine, or a prefix of its ID that includes the short ID.
fn refers_to(daemon: &Daemon, reference: &str, id: &ContainerId) -> bool {
    daemon.engine_lists.name(id).is_some_and(|name| name.as_str() == reference)
        || reference.starts_with(&id.short()) && id.to_string().starts_with(reference)
}

/// Returns a container's records in the state. A Docker container has one for each endpoint. The newest come first, because an
/// endpoint from its previous run may be left over.
fn records<'a>(state: &'a State, id: &ContainerId) -> Vec<&'a Container> {
    if let Some(container) = state.container(id) {
        return vec![container];
    }

    let mut records: Vec<&Container> = state.containers().filter(|record| record.shown_id() == id).collect();
    records.sort_by_key(|record| Reverse(record.created_at_ms));
    records
}

/// Sets the link of an interface up or down.
pub async fn set_link(
    change: Change<'_>,
    container: &str,
    link_name: &str,
    is_up: bool,
) -> Result<(), Error> {
    let (container, network) = find_link(&change.control.snapshot(), container, link_name)?;
    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let state = turn.control.state();
        let attachment = state.container(&container).and_then(|container| container.attachment(&network));
        let was_down = attachment.ok_or_else(just_disconnected)?.is_down;

        let set = |is_down| Command::SetLink { container, network, is_down };
        commit(&turn.control, turn.id, set(!is_up), Some(set(was_down))).await.map(|_| ())
    })
    .await
}

pub(super) fn just_disconnected() -> Error {
    error(ErrorKind::Conflict, "the container was just connected or disconnected; try again")
}

/// Finds a container's link by interface name or network name.
pub fn find_link(
    seen: &Snapshot,
    reference: &str,
    link_name: &str,
) -> Result<(ContainerId, NetworkId), Error> {
    let found = find_container(seen.view(), reference)?;
    let links = Links::attached(&seen.local, *found.shown_id(), seen.local.name_in_commands(found));
    links.get(seen.view(), link_name).map(|link| (link.record, link.network))
}

/// Returns the name of an attachment's interface, or an empty string if it has none yet.
fn interface(state: &State, container: &Container, attachment: &Attachment) -> String {
    let endpoint = state.endpoint_at(&container.id, &attachment.network);
    match endpoint.and_then(|endpoint| endpoint.interface.as_ref()) {
        Some(interface) => interface.name(),
        None => attachment.interface.as_ref().map(ToString::to_string).unwrap_or_default(),
    }
}
