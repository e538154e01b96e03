//! The containers of a node, indexed by ID, name, adopted namespace and [`Feature`].
//!
//! Commands must check whether a name or namespace is in use. With a linear search, a thousand commands would take a million
//! steps, so names and namespaces are indexed by hash. The indexes are derived from the containers and are not stored.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use vswitch_proto::command::{ContainerKind, Runtime};
use vswitch_proto::id::ContainerId;

use super::Container;
use super::lab_names::lab_of;
use super::sharded::{ShardKey, Sharded};

/// Index key: the hash of a name or namespace, and the ID of the container that has it.
type HashKey = (u64, ContainerId);

impl ShardKey for HashKey {
    type Part = u8;

    fn part(&self) -> u8 {
        self.0.to_be_bytes()[0]
    }
}

/// A property of containers that some task looks for after every change. The index spares that task the other containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// It has published ports.
    Ports,
    /// It is an endpoint that a container engine owns.
    Owner,
    /// It belongs to Podman.
    Podman,
    /// It is a node of a lab.
    LabNode,
    /// It was given its own DNS servers.
    NameServers,
    /// One of its links has impairment rules.
    ImpairmentRules,
}

impl Feature {
    const ALL: [Feature; 6] = [
        Feature::Ports,
        Feature::Owner,
        Feature::Podman,
        Feature::LabNode,
        Feature::NameServers,
        Feature::ImpairmentRules,
    ];

    fn applies_to(self, container: &Container) -> bool {
        match self {
            Feature::Ports => !container.ports.is_empty(),
            Feature::Owner => container.owner().is_some(),
            Feature::Podman => container.kind.runtime() == Some(Runtime::Podman),
            Feature::LabNode => lab_of(container).is_some(),
            Feature::NameServers => !container.name_servers().is_empty(),
            Feature::ImpairmentRules => {
                container.attachments.iter().any(|link| !link.impairment_rules.is_empty())
            }
        }
    }
}

/// Indexed set of containers. It dereferences to a map keyed by container ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Containers {
    by_id: Sharded<ContainerId, Arc<Container>>,
    by_hash: Sharded<HashKey, ()>,
    by_feature: [Sharded<ContainerId, Arc<Container>>; Feature::ALL.len()],
}

impl Deref for Containers {
    type Target = Sharded<ContainerId, Arc<Container>>;

    fn deref(&self) -> &Sharded<ContainerId, Arc<Container>> {
        &self.by_id
    }
}

impl Containers {
    /// Inserts a container, and returns the previous container with the same ID, if any.
    pub(super) fn insert(&mut self, container: Container) -> Option<Arc<Container>> {
        let id = container.id;
        let new = hashes(&container);
        let container = Arc::new(container);
        for feature in Feature::ALL {
            let index = &mut self.by_feature[feature as usize];
            if feature.applies_to(&container) {
                index.insert(id, Arc::clone(&container));
            } else {
                index.remove(&id);
            }
        }

        let before = self.by_id.insert(id, container);
        let old = before.as_deref().map(hashes).unwrap_or_default();
        if old != new {
            self.forget(id, old);
            for hash in new.into_iter().flatten() {
                self.by_hash.insert((hash, id), ());
            }
        }
        before
    }

    pub(super) fn remove(&mut self, id: &ContainerId) -> Option<Arc<Container>> {
        let removed = self.by_id.remove(id)?;
        self.forget(*id, hashes(&removed));
        for index in &mut self.by_feature {
            index.remove(id);
        }
        Some(removed)
    }

    fn forget(&mut self, id: ContainerId, hashes: [Option<u64>; 2]) {
        for hash in hashes.into_iter().flatten() {
            self.by_hash.remove(&(hash, id));
        }
    }

    /// Returns the containers that have a feature, sorted by ID.
    pub(super) fn with(&self, feature: Feature) -> impl Iterator<Item = &Container> {
        self.by_feature[feature as usize].values().map(Arc::as_ref)
    }

    /// Returns the containers whose unique name or adopted namespace has the same hash as `wanted`, sorted by ID. The caller must
    /// filter out hash collisions.
    pub(super) fn candidates(&self, wanted: &impl Hash) -> impl Iterator<Item = &Container> {
        let hash = hash_of(wanted);
        let from = self.by_hash.range_from((hash, ContainerId([0; 32])));
        let same = from.take_while(move |(key, ())| key.0 == hash);
        same.filter_map(move |(key, ())| self.by_id.get(&key.1)).map(Arc::as_ref)
    }
}

/// Returns the hashes under which a container is indexed: its name if that must be unique, and its adopted namespace if any.
fn hashes(container: &Container) -> [Option<u64>; 2] {
    let name = container.kind.has_unique_name().then(|| hash_of(&container.name));
    let namespace = match &container.kind {
        ContainerKind::Adopted(spec) => Some(hash_of(&spec.source)),
        ContainerKind::Lab(_) | ContainerKind::Owned(_) | ContainerKind::Vm(_) => None,
    };
    [name, namespace]
}

/// Hashes a value with a fixed key, so that equal values always have equal hashes.
fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;
    use vswitch_proto::command::{LabSpec, Protocol, PublishMode, PublishedPort};
    use vswitch_proto::id::Name;

    use super::super::Phase;
    use super::super::testing::{adopted, id32};
    use super::*;

    fn container(id: u8, name: u8, namespace: Option<u8>) -> Container {
        Container {
            id: ContainerId(id32(id.into())),
            name: format!("c{name}").parse().unwrap(),
            kind: namespace.map_or_else(|| ContainerKind::Lab(LabSpec::default()), |pid| adopted(pid.into())),
            phase: Phase::Created,
            attachments: Vec::new(),
            created_at_ms: 0,
            started_at_ms: None,
            finished_at_ms: None,
            restarts: 0,
            stopped_by_hand: false,
            ports: Vec::new(),
        }
    }

    fn port() -> PublishedPort {
        PublishedPort {
            protocol: Protocol::Tcp,
            host_ip: [0, 0, 0, 0].into(),
            host_port: 8080,
            container_port: 80,
            mode: PublishMode::Host,
            nodes: Vec::new(),
        }
    }

    fn check_names(containers: &Containers, name: &Name) -> Result<(), TestCaseError> {
        let has_it = |c: &&Container| c.name == *name;
        let found: Vec<&Container> = containers.candidates(name).filter(has_it).collect();
        let all = containers.values().map(Arc::as_ref);
        prop_assert_eq!(found, all.filter(has_it).collect::<Vec<_>>());
        Ok(())
    }

    fn check_namespaces(containers: &Containers, kind: &ContainerKind) -> Result<(), TestCaseError> {
        let ContainerKind::Adopted(wanted) = kind else { unreachable!("it is adopted") };
        let has_it =
            |c: &&Container| matches!(&c.kind, ContainerKind::Adopted(spec) if spec.source == wanted.source);
        let found: Vec<&Container> = containers.candidates(&wanted.source).filter(has_it).collect();
        let all = containers.values().map(Arc::as_ref);
        prop_assert_eq!(found, all.filter(has_it).collect::<Vec<_>>());
        Ok(())
    }

    proptest! {
        #[test]
        fn containers_with_a_feature_are_those_of_a_search_through_all(
            steps in prop::collection::vec((0..4u8, any::<[bool; 3]>()), 1..40),
        ) {
            let mut containers = Containers::default();
            for (id, [has_port, has_server, is_kept]) in steps {
                let mut spec = LabSpec::default();
                spec.settings.dns.servers.extend(has_server.then_some(IpAddr::from([192, 0, 2, 53])));
                let ports = has_port.then(port).into_iter().collect();
                let container = Container { kind: ContainerKind::Lab(spec), ports, ..container(id, id, None) };
                if is_kept {
                    containers.insert(container);
                } else {
                    containers.remove(&container.id);
                }

                for feature in Feature::ALL {
                    let all = containers.values().map(Arc::as_ref).filter(|c| feature.applies_to(c));
                    prop_assert_eq!(containers.with(feature).collect::<Vec<_>>(), all.collect::<Vec<_>>());
                }
            }
        }

        #[test]
        fn candidates_are_those_of_a_search_through_all(
            steps in prop::collection::vec((0..12u8, 0..6u8, prop::option::of(0..6u8), any::<bool>()), 1..60),
        ) {
            let mut containers = Containers::default();
            for (id, name, namespace, is_kept) in steps {
                let container = container(id, name, namespace);
                if is_kept {
                    containers.insert(container);
                } else {
                    containers.remove(&container.id);
                }
                for n in 0..6u8 {
                    check_names(&containers, &format!("c{n}").parse().unwrap())?;
                    check_namespaces(&containers, &adopted(n.into()))?;
                }
            }
            let ids: Vec<ContainerId> = containers.keys().copied().collect();
            ids.iter().for_each(|id| _ = containers.remove(id));
            prop_assert_eq!(containers, Containers::default());
        }
    }
}
