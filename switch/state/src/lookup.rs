//! Resolves a user's reference to a network or container. A reference is tried as a full ID, then as a name, and then as a unique
//! ID prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use vswitch_proto::api::ErrorKind;
use vswitch_proto::command::{HOST_NAMESPACE, LAB_NAMES_LABEL};
use vswitch_proto::id::{ContainerId, Name, NetworkId};
use vswitch_proto::spelling::nearest;

use super::{Container, Feature, Network, Shared, State, View};

/// Name that refers to the host itself in commands, unless a container has this name.
const HOST: &str = "host";

/// Reason why a reference does not identify exactly one object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error("network {0} not found: see `vswitchctl network ls`")]
    NoNetwork(Unknown),
    #[error("no such container: {0}: see `vswitchctl ps -a`")]
    NoContainer(Unknown),
    #[error("no such object: {0}: see `vswitchctl ps -a` and `vswitchctl network ls`")]
    NoObject(Unknown),
    #[error(
        "container {container} is on node {node}: {} there, for example with `ssh {node} vswitchctl ...`",
        vswitch_proto::api::Error::ON_OTHER_HOST
    )]
    OnOtherNode { container: Name, node: Name },
    #[error("the host is not connected to a network: see `vswitchctl network connect --help`")]
    NoHostPort,
    #[error("network {reference} is ambiguous: {matches} ids begin with it; give a longer prefix")]
    AmbiguousNetwork { reference: String, matches: usize },
    #[error(
        "the name {reference} matches both a local network ({here}) and a cluster network ({shared}): use an id instead"
    )]
    TwoNetworks { reference: String, here: String, shared: String },
    #[error("{matches} containers have the name {reference}: give an id, see `vswitchctl ps -a`")]
    SharedName { reference: String, matches: usize },
    #[error("container {reference} is ambiguous: {matches} ids begin with it; give a longer prefix")]
    AmbiguousContainer { reference: String, matches: usize },
}

/// Result of [`View::find_object`].
#[derive(Debug, Clone, Copy)]
pub enum Object<'a> {
    Container(&'a Container),
    Network(&'a Network),
}

/// A name or ID that matches no object, with a suggestion for the name that was probably meant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unknown {
    reference: String,
    near: Option<Name>,
}

impl Unknown {
    fn among<'a>(names: impl Iterator<Item = &'a Name>, reference: &str) -> Unknown {
        let near = nearest(reference, names.map(Name::as_str)).and_then(|near| near.parse().ok());
        Unknown { reference: printable(reference), near }
    }
}

impl Display for Unknown {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reference)?;
        self.near.iter().try_for_each(|near| write!(f, " (did you mean {near}?)"))
    }
}

impl LookupError {
    pub fn kind(&self) -> ErrorKind {
        match self {
            LookupError::NoNetwork(_)
            | LookupError::NoContainer(_)
            | LookupError::NoObject(_)
            | LookupError::OnOtherNode { .. }
            | LookupError::NoHostPort => ErrorKind::NotFound,
            LookupError::AmbiguousNetwork { .. }
            | LookupError::TwoNetworks { .. }
            | LookupError::AmbiguousContainer { .. }
            | LookupError::SharedName { .. } => ErrorKind::Invalid,
        }
    }
}

impl State {
    pub fn find_network(&self, reference: &str) -> Result<&Network, LookupError> {
        if let Ok(id) = reference.parse::<NetworkId>()
            && let Some(network) = self.network(&id)
        {
            return Ok(network);
        }
        find_network(self.networks(), reference)
    }

    /// Finds a container by reference. A name may have a leading slash, as in the output of `inspect`.
    pub fn find_container(&self, reference: &str) -> Result<&Container, LookupError> {
        self.find_named(reference).unwrap_or_else(|| self.find_by_prefix(reference))
    }

    /// Finds a container by full ID or name. Returns `None` if nothing matches.
    fn find_named(&self, reference: &str) -> Option<Result<&Container, LookupError>> {
        if reference == HOST_NAMESPACE {
            return Some(self.host_port().ok_or(LookupError::NoHostPort));
        }

        if let Ok(id) = reference.parse::<ContainerId>()
            && let Some(found) = self.find_by_id(&id)
        {
            return Some(Ok(found));
        }

        let name = reference.strip_prefix('/').unwrap_or(reference);
        if let Ok(name) = name.parse::<Name>()
            && let Some(found) = self.namesake(&name)
        {
            return Some(Ok(found));
        }

        // Containers of other runtimes need not have unique names, so there may be several matches.
        let named = || self.containers().filter(|c| c.name.as_str() == name);
        let found = named().next()?;
        let ids: BTreeSet<&ContainerId> = named().map(Container::shown_id).collect();
        match ids.len() {
            1 => Some(Ok(found)),
            matches => Some(Err(LookupError::SharedName { reference: printable(reference), matches })),
        }
    }

    /// Finds a container by the ID under which it is stored, or else by the ID that users see.
    fn find_by_id(&self, id: &ContainerId) -> Option<&Container> {
        self.container(id).or_else(|| self.containers().find(|container| container.shown_id() == id))
    }

    fn find_by_prefix(&self, reference: &str) -> Result<&Container, LookupError> {
        // All endpoints of the same Docker container count as one match.
        let shown: BTreeMap<_, _> = self.containers().map(|c| (c.shown_id(), c)).collect();
        let matches = if self.is_name_in_lab(reference) {
            Matches::None
        } else {
            by_prefix(shown.into_values(), |container| &container.shown_id().0, reference)
        };

        match matches {
            Matches::One(found) => Ok(found),
            Matches::None if reference == HOST => self.host_port().ok_or(LookupError::NoHostPort),
            Matches::None => {
                let names = self.containers().map(|container| &container.name);
                let name = reference.strip_prefix('/').unwrap_or(reference);
                Err(LookupError::NoContainer(Unknown::among(names, name)))
            }
            Matches::Many(matches) => {
                Err(LookupError::AmbiguousContainer { reference: printable(reference), matches })
            }
        }
    }

    /// Whether a lab has a name, such as `b` or `c1`. That name is never an ID prefix, even while its node has no container.
    fn is_name_in_lab(&self, name: &str) -> bool {
        let mut lists =
            self.containers_with(Feature::LabNode).filter_map(|node| node.labels().get(LAB_NAMES_LABEL));
        lists.any(|list| list.split(',').any(|listed| listed == name))
    }

    /// Whether a container reference refers to the host itself, even if the host is not connected to any network yet.
    pub fn means_host(&self, reference: &str) -> bool {
        match self.find_container(reference) {
            Ok(found) => found.kind.is_host(),
            Err(error) => error == LookupError::NoHostPort,
        }
    }

    /// Returns the name to use for a container in commands. The host itself is called `host`, unless a container has that name.
    pub fn name_in_commands(&self, container: &Container) -> Name {
        match HOST.parse::<Name>() {
            Ok(host) if container.kind.is_host() && self.means_host(HOST) => host,
            _ => container.name.clone(),
        }
    }

    pub fn host_port(&self) -> Option<&Container> {
        self.containers().find(|container| container.kind.is_host())
    }

    /// Finds the network from which to disconnect a container. A network that was removed while the container was stopped can
    /// still be found by its former name, ID or ID prefix, so that the orphaned attachment can be removed.
    pub fn find_attached(&self, container: &ContainerId, reference: &str) -> Result<NetworkId, LookupError> {
        View::alone(self).find_attached(container, reference)
    }
}

impl Shared {
    pub fn find_network(&self, reference: &str) -> Result<&Network, LookupError> {
        if let Ok(id) = reference.parse::<NetworkId>()
            && let Some(network) = self.network(&id)
        {
            return Ok(network);
        }
        find_network(self.networks(), reference)
    }
}

impl<'a> View<'a> {
    /// Finds a container on this node, like [`State::find_container`]. A reference that names a container on another node is not
    /// treated as an ID prefix.
    ///
    /// # Errors
    /// Fails unless exactly one container matches. If the container is on another node, the error names that node.
    pub fn find_container(&self, reference: &str) -> Result<&'a Container, LookupError> {
        if let Some(named) = self.local.find_named(reference) {
            return named;
        }
        match self.find_elsewhere(reference) {
            Some(elsewhere) if reference != HOST => Err(elsewhere),
            _ => self.local.find_by_prefix(reference),
        }
    }

    /// Finds a container or, failing that, a network. Names of either kind take precedence over ID prefixes.
    ///
    /// # Errors
    /// Fails if nothing matches or the reference is ambiguous. If the container is on another node, the error names that node.
    pub fn find_object(&self, reference: &str) -> Result<Object<'a>, LookupError> {
        let container = self.find_container(reference);
        let is_named = self.local.find_named(reference).is_some() || reference == HOST && container.is_ok();
        let names_network = self.networks().any(|network| network.name.as_str() == reference);
        let is_missing = matches!(container, Err(LookupError::NoContainer(_)));

        if is_named || !(names_network || is_missing) {
            return container.map(Object::Container);
        }
        if !names_network && self.local.is_name_in_lab(reference) {
            return container.map(Object::Container);
        }

        match self.find_network_here_first(reference) {
            Err(LookupError::NoNetwork(_)) => {
                let containers = self.local.containers().map(|container| &container.name);
                let names = containers.chain(self.networks().map(|network| &network.name));
                Err(LookupError::NoObject(Unknown::among(names, reference)))
            }
            found => found.map(Object::Network),
        }
    }

    fn find_elsewhere(&self, reference: &str) -> Option<LookupError> {
        let name = reference.strip_prefix('/').unwrap_or(reference);
        let mut others = self.shared.leases().filter(|lease| lease.node != self.me);
        let lease = others.find(|lease| lease.container_name.as_str() == name)?;
        let node = self.shared.node(lease.node)?.info.name.clone();
        Some(LookupError::OnOtherNode { container: lease.container_name.clone(), node })
    }

    /// Finds a local or cluster network.
    ///
    /// # Errors
    /// Fails if no network matches, or if a local and a cluster network both have the name. The three default networks are
    /// exempt: their names always refer to the local network.
    pub fn find_network(&self, reference: &str) -> Result<&'a Network, LookupError> {
        let found = self.find_network_here_first(reference)?;
        let shared = self.shared.networks().find(|network| network.name.as_str() == reference);
        match shared {
            Some(shared) if shared.id != found.id && shared.name == found.name && !found.builtin => {
                Err(LookupError::TwoNetworks {
                    reference: reference.into(),
                    here: found.id.short(),
                    shared: shared.id.short(),
                })
            }
            _ => Ok(found),
        }
    }

    /// Finds a local or cluster network, preferring the local network if both have the name. Plugins need this, because their
    /// container runtimes do not know about the cluster.
    pub fn find_network_here_first(&self, reference: &str) -> Result<&'a Network, LookupError> {
        if let Ok(id) = reference.parse::<NetworkId>()
            && let Some(network) = self.network(&id)
        {
            return Ok(network);
        }
        find_network(self.networks(), reference)
    }

    /// Finds an attached network like [`State::find_attached`], but also searches the cluster's networks.
    pub fn find_attached(&self, container: &ContainerId, reference: &str) -> Result<NetworkId, LookupError> {
        let attachments = self.local.container(container).map_or(&[][..], |c| &c.attachments);
        let found = match self.find_network(reference) {
            Err(error @ LookupError::TwoNetworks { .. }) => {
                let attached = attachments.iter().filter_map(|a| self.network(&a.network));
                let mut named = attached.filter(|network| network.name.as_str() == reference);
                match (named.next(), named.next()) {
                    (Some(only), None) => Ok(only),
                    _ => Err(error),
                }
            }
            found => found,
        };

        // Also search the container's removed networks by name, because an unrelated network may have taken that name.
        let mut gone = attachments.iter().map(|a| a.network).filter(|id| self.network(id).is_none());
        let is_called =
            |id: &NetworkId| self.local.remembered_name(id).is_some_and(|name| name.as_str() == reference);
        match found {
            Ok(network) if attachments.iter().any(|a| a.network == network.id) => Ok(network.id),
            Ok(network) => Ok(gone.find(is_called).unwrap_or(network.id)),
            Err(error @ LookupError::NoNetwork(_)) => {
                let by_prefix = |id: &NetworkId| has_prefix(&id.0, reference);
                gone.clone().find(is_called).or_else(|| gone.find(by_prefix)).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }
}

fn find_network<'a>(
    networks: impl Iterator<Item = &'a Network> + Clone,
    reference: &str,
) -> Result<&'a Network, LookupError> {
    if let Some(found) = networks.clone().find(|n| n.name.as_str() == reference) {
        return Ok(found);
    }

    match by_prefix(networks.clone(), |network| &network.id.0, reference) {
        Matches::One(found) => Ok(found),
        Matches::None => {
            let names = networks.map(|network| &network.name);
            Err(LookupError::NoNetwork(Unknown::among(names, reference)))
        }
        Matches::Many(matches) => {
            Err(LookupError::AmbiguousNetwork { reference: printable(reference), matches })
        }
    }
}

enum Matches<'a, T> {
    None,
    One(&'a T),
    Many(usize),
}

fn by_prefix<'a, T>(
    values: impl Iterator<Item = &'a T>,
    id: impl Fn(&T) -> &[u8; 32],
    prefix: &str,
) -> Matches<'a, T> {
    let mut matching = values.filter(|value| has_prefix(id(value), prefix));
    match (matching.next(), matching.count()) {
        (None, _) => Matches::None,
        (Some(only), 0) => Matches::One(only),
        (Some(_), others) => Matches::Many(others + 1),
    }
}

/// Whether `prefix` is a non-empty prefix of the ID's 64 hexadecimal digits.
fn has_prefix(id: &[u8; 32], prefix: &str) -> bool {
    let digits = prefix.as_bytes();
    let matches = |(i, digit): (usize, &u8)| {
        let nibble = if i % 2 == 0 { id[i / 2] >> 4 } else { id[i / 2] & 15 };
        char::from(*digit).to_digit(16) == Some(u32::from(nibble))
    };
    !digits.is_empty() && digits.len() <= 64 && digits.iter().enumerate().all(matches)
}

/// Escapes and truncates a reference so that it is safe to print on one line.
fn printable(reference: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 80;
    let mut text: String = reference.chars().take(SHOWN_CHARS_MAX).flat_map(char::escape_debug).collect();
    if reference.chars().nth(SHOWN_CHARS_MAX).is_some() {
        text.push_str("...");
    }
    if text.is_empty() { "\"\"".into() } else { text }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Command, ContainerKind, LabSpec};

    use super::super::testing::{Lab, bridge};
    use super::*;

    fn network(lab: &mut Lab, id: &str, name: &str) -> NetworkId {
        let id = format!("{id:0<64}").parse().unwrap();
        lab.apply(Command::CreateNetwork(bridge(id, name))).unwrap();
        id
    }

    #[test]
    fn a_reference_matches_a_full_id_then_a_name_then_a_prefix() {
        let mut lab = Lab::default();
        let a = network(&mut lab, "7fca4eb8c647", "bridge");
        let b = network(&mut lab, "7fca4eb8c6ff", "isolated_nw");
        let c = network(&mut lab, "8b05faa32aeb", "7fca4eb8c647");
        let found = |reference: &str| lab.state.find_network(reference).map(|n| n.id);
        assert_eq!(found("isolated_nw"), Ok(b));
        assert_eq!(found(&a.to_string()), Ok(a));
        assert_eq!(found("7fca4eb8c647"), Ok(c), "a name wins over a prefix");
        assert_eq!(found("7fca4eb8c6470"), Ok(a));
        assert_eq!(found("7FCA4EB8C6F"), Ok(b), "an odd number of digits in either case");
        assert_eq!(found("8"), Ok(c));
        let ambiguous = found("7fca4").unwrap_err();
        assert_eq!(ambiguous, LookupError::AmbiguousNetwork { reference: "7fca4".into(), matches: 2 });
        assert_eq!(ambiguous.kind(), ErrorKind::Invalid);
        for missing in ["", "9", "bridg", "7fca4eb8c647g", &"7".repeat(65), "isolated_nw "] {
            let error = found(missing).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NotFound, "{missing}");
        }
    }

    #[test]
    fn the_name_of_a_network_goes_before_the_prefix_of_a_container() {
        let mut lab = Lab::default();
        let [db, other] = [("10", "db"), ("ca", "other")].map(|(id, name)| network(&mut lab, id, name));
        let id: ContainerId = format!("{:0<64}", "db").parse().unwrap();
        lab.container_with_id(id, "other", ContainerKind::Lab(LabSpec::default()), vec![]).unwrap();
        let found = |reference: &str| match View::alone(&lab.state).find_object(reference) {
            Ok(Object::Container(container)) => container.id.to_string(),
            Ok(Object::Network(network)) => network.id.to_string(),
            Err(error) => error.to_string(),
        };
        assert_eq!(found("db"), db.to_string());
        assert_eq!([found("d"), found("db0"), found("other")], [id; 3].map(|id| id.to_string()));
        assert_eq!(found("ca"), other.to_string());
        assert!(found("ohter").starts_with("no such object: ohter (did you mean other?): see"));
    }

    #[test]
    fn a_container_is_found_and_hostile_text_is_escaped() {
        let mut lab = Lab::default();
        let id: ContainerId = format!("{:0<64}", "f2870c98fd50").parse().unwrap();
        lab.container_with_id(id, "container1", ContainerKind::Lab(LabSpec::default()), vec![]).unwrap();
        for reference in ["container1", "/container1", "f", "f2870c98fd50"] {
            assert_eq!(lab.state.find_container(reference).map(|c| c.id), Ok(id), "{reference}");
        }
        let error = lab.state.find_container(&format!("a\n\u{1b}[2J{}", "x".repeat(10_000))).unwrap_err();
        let text = error.to_string();
        assert!(!text.contains(['\n', '\u{1b}']) && text.len() < 200, "{text}");
        assert!(lab.state.find_attached(&id, "f").is_err());
        let said = |reference: &str| lab.state.find_container(reference).unwrap_err().to_string();
        assert_eq!(
            said("contaienr1"),
            "no such container: contaienr1 (did you mean container1?): see `vswitchctl ps -a`"
        );
        assert_eq!(said("db"), "no such container: db: see `vswitchctl ps -a`");
    }
}
