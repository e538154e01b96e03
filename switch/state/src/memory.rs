//! Remembers the addresses of exited containers, and the names of removed networks that containers are still attached to.
//!
//! A container that is stopped and started again keeps its IPv4, IPv6 and MAC addresses if possible. Another container gets one
//! of these addresses only if it requests that address explicitly, or if no other address is free.
//!
//! # Limits
//! There is at most one entry per attachment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_proto::command::{Addresses, Attachment};
use vswitch_proto::id::{ContainerId, MacAddr, Name, NetworkId};

use super::impairment_rules::KeptRules;
use super::{Applied, ENDPOINTS_MAX, Rejected, State};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Memory {
    /// Names of the cluster networks that containers are attached to, and of local networks that were removed while exited
    /// containers were attached to them.
    names: BTreeMap<NetworkId, Name>,
    kept: BTreeMap<(NetworkId, ContainerId), Addresses>,
    /// The impairment rules of stopped Docker and Podman containers, oldest first.
    pub(super) rules: Vec<KeptRules>,
}

vswitch_proto::record!(unleveled Memory { names, kept } 17 { rules });

/// Addresses of exited containers in one network. They are not reallocated while other addresses are free.
#[derive(Debug, Default)]
pub(super) struct RetainedAddresses {
    ips: BTreeSet<IpAddr>,
    macs: BTreeSet<MacAddr>,
}

impl RetainedAddresses {
    pub(super) fn has(&self, ip: IpAddr) -> bool {
        let mac = match ip {
            IpAddr::V4(ip) => MacAddr::from_ipv4(ip),
            IpAddr::V6(ip) => MacAddr::from_ipv6(ip),
        };
        self.ips.contains(&ip) || self.macs.contains(&mac)
    }
}

impl State {
    /// Returns the remembered name of a network that a container is attached to, even if the network was removed.
    pub fn remembered_name(&self, network: &NetworkId) -> Option<&Name> {
        self.memory.names.get(network)
    }

    pub fn remembered_addresses(&self, container: &ContainerId, network: &NetworkId) -> Option<Addresses> {
        self.memory.kept.get(&(*network, *container)).copied()
    }

    pub(super) fn memory(&self) -> &Memory {
        &self.memory
    }

    pub(super) fn memory_mut(&mut self) -> &mut Memory {
        Arc::make_mut(&mut self.memory)
    }

    /// Remembers the name of a cluster network. Call this before attaching a container to the network.
    pub(super) fn note_network(&mut self, network: &NetworkId, name: &Name) -> Result<Applied, Rejected> {
        let used = self.attached_networks();
        let names = &mut self.memory_mut().names;
        names.retain(|network, _| used.contains(network));
        names.insert(*network, name.clone());
        Ok(Applied::NetworkNoted { network: *network })
    }

    /// Remembers the name of a local network that is being removed, if exited containers are still attached to it.
    pub(super) fn remember_network(&mut self, network: &NetworkId) {
        if let Some(removed) = self.network(network)
            && self.is_attached_to(network)
        {
            let name = removed.name.clone();
            self.memory_mut().names.insert(*network, name);
        }
        self.forget_addresses(|(of, _)| of == network);
    }

    pub(super) fn remember_addresses(&mut self, container: &ContainerId) {
        let had: Vec<_> = self.endpoints_of(container).map(|e| (e.network, e.interface.clone())).collect();
        for (network, interface) in had {
            if let Some(interface) = interface
                && self.memory.kept.len() < ENDPOINTS_MAX
            {
                self.memory_mut().kept.insert((network, *container), interface.granted());
            }
        }
    }

    pub(super) fn forget_container(&mut self, container: &ContainerId) {
        self.forget_addresses(|(_, of)| of == container);
        self.forget_names();
    }

    pub(super) fn forget_attachment(&mut self, container: &ContainerId, network: &NetworkId) {
        self.forget_addresses(|place| *place == (*network, *container));
        self.forget_names();
    }

    /// Returns a copy of `wanted` that requests the container's previous addresses, if they are still free.
    pub(super) fn with_previous_addresses(&self, container: &ContainerId, wanted: &Attachment) -> Attachment {
        let mut again = wanted.clone();
        let Some(had) = self.remembered_addresses(container, &wanted.network) else { return again };

        let fits = had.satisfies(wanted) && wanted.mac.is_none_or(|mac| had.mac == mac);
        let ledger = self.ledgers.get(&wanted.network);
        if fits && ledger.is_none_or(|ledger| ledger.is_free(&had)) {
            again.ipv4 = had.ipv4;
            again.ipv6 = had.ipv6;
            again.mac = Some(had.mac);
        }
        again
    }

    pub(super) fn retained_in(&self, network: &NetworkId) -> RetainedAddresses {
        let mut kept = RetainedAddresses::default();
        let first = (*network, ContainerId([0; 32]));
        for (_, had) in self.memory.kept.range(first..).take_while(|((of, _), _)| of == network) {
            kept.ips.extend(had.ips());
            kept.macs.insert(had.mac);
        }
        kept
    }

    pub(super) fn forget_addresses(&mut self, is_it: impl Fn(&(NetworkId, ContainerId)) -> bool) {
        if self.memory.kept.keys().any(&is_it) {
            self.memory_mut().kept.retain(|place, _| !is_it(place));
        }
    }

    fn forget_names(&mut self) {
        if self.memory.names.is_empty() {
            return;
        }

        let used = self.attached_networks();
        if self.memory.names.keys().any(|network| !used.contains(network)) {
            self.memory_mut().names.retain(|network, _| used.contains(network));
        }
    }

    fn attached_networks(&self) -> BTreeSet<NetworkId> {
        self.containers().flat_map(|container| container.attachments.iter().map(|a| a.network)).collect()
    }

    fn is_attached_to(&self, network: &NetworkId) -> bool {
        self.containers().any(|container| container.attachment(network).is_some())
    }
}

impl Memory {
    pub(super) fn contradiction(&self, state: &State) -> Option<&'static str> {
        for (network, id) in self.kept.keys() {
            let has_ended = state
                .container(id)
                .is_some_and(|container| !container.is_live() && container.attachment(network).is_some());
            if !has_ended {
                return Some("addresses are remembered for a container that has not exited");
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::Command;

    use super::super::testing::{Lab, pool, to};
    use super::*;

    fn interfaces(lab: &Lab, containers: &[ContainerId], network: NetworkId) -> Vec<super::super::Interface> {
        containers.iter().map(|container| lab.interface(*container, network)).collect()
    }

    #[test]
    fn addresses_stay_over_stop_and_start() {
        let mut lab = Lab::new();
        let make = |r: &mut vswitch_proto::command::CreateNetwork| {
            r.ipv6 = true;
            r.pools = vec![pool("10.0.0.0/29"), pool("fd00::/125")];
        };
        let net = lab.create("net", make).unwrap();
        let mac = Some("02:00:00:00:00:01".parse().unwrap());
        let a = lab.run("a", vec![to(net)]).unwrap();
        let b = lab.run("b", vec![Attachment { mac, ..to(net) }]).unwrap();
        let before = interfaces(&lab, &[a, b], net);
        let same = |lab: &Lab| {
            interfaces(lab, &[a, b], net)
                .iter()
                .zip(&before)
                .all(|(now, before)| now.granted() == before.granted())
        };
        lab.exit(a).unwrap();
        lab.exit(b).unwrap();
        // Start and remove more containers than the subnet has addresses.
        for n in 0..12 {
            let other = lab.run(&format!("o{n}"), vec![to(net)]).unwrap();
            let given = lab.interface(other, net);
            assert!(
                before.iter().all(|b| b.ipv4 != given.ipv4 && b.ipv6 != given.ipv6 && b.mac != given.mac)
            );
            lab.exit(other).unwrap();
            lab.apply(Command::RemoveContainer { container: other }).unwrap();
        }
        lab.start(b).unwrap();
        lab.start(a).unwrap();
        assert!(same(&lab));
        assert!(lab.state.memory.kept.is_empty());
    }

    #[test]
    fn an_address_of_an_ended_container_is_given_when_it_is_needed() {
        let mut lab = Lab::new();
        let net = lab.subnet("net", "10.0.0.0/29").unwrap();
        let a = lab.run("a", vec![to(net)]).unwrap();
        assert_eq!(lab.ipv4(a, net), "10.0.0.2");
        lab.exit(a).unwrap();
        let all: Vec<_> = (0..5).map(|n| lab.run(&format!("c{n}"), vec![to(net)]).unwrap()).collect();
        assert_eq!(lab.ipv4(all[4], net), "10.0.0.2", "the last one that there is");
        assert!(matches!(lab.start(a), Err(Rejected::PoolExhausted { .. })));
        lab.exit(all[0]).unwrap();
        lab.start(a).unwrap();
        assert_eq!(
            lab.ipv4(a, net),
            "10.0.0.3",
            "another one, which is kept for a container that does not need it now"
        );
        // An explicit request can take a remembered address.
        lab.exit(a).unwrap();
        let wanted = Attachment { ipv4: Some([10, 0, 0, 3].into()), ..to(net) };
        let asking = lab.run("asking", vec![wanted]).unwrap();
        assert_eq!(lab.ipv4(asking, net), "10.0.0.3");
    }

    #[test]
    fn removed_networks_attachments_and_containers_are_forgotten() {
        let mut lab = Lab::new();
        let (net, other) = (lab.create("net", |_| ()).unwrap(), lab.create("other", |_| ()).unwrap());
        let a = lab.run("a", vec![to(net), to(other)]).unwrap();
        lab.exit(a).unwrap();
        assert_eq!(lab.state.memory.kept.len(), 2);
        lab.disconnect(a, other).unwrap();
        assert_eq!(lab.state.memory.kept.len(), 1);
        lab.apply(Command::RemoveNetwork { network: net }).unwrap();
        assert_eq!((lab.state.memory.kept.len(), lab.state.memory.names.len()), (0, 1));
        let read = State::from_bytes(&lab.state.to_bytes()).unwrap();
        assert_eq!(read.digest(), lab.state.digest());
        assert_eq!(read.remembered_name(&net).map(Name::as_str), Some("net"));
        lab.apply(Command::RemoveContainer { container: a }).unwrap();
        assert_eq!(*lab.state.memory, Memory::default());
    }

    #[test]
    fn a_network_that_is_gone_is_called_by_its_name() {
        let mut lab = Lab::new();
        let net = lab.create("net", |_| ()).unwrap();
        let a = lab.run("a", vec![to(net)]).unwrap();
        lab.exit(a).unwrap();
        lab.apply(Command::RemoveNetwork { network: net }).unwrap();
        let refused = lab.start(a).unwrap_err().to_string();
        assert!(refused.starts_with("network net of container a no longer exists"), "{refused}");
        assert_eq!(lab.state.find_attached(&a, "net"), Ok(net));
        // The name does not refer to a new network of the same name, unless the container is attached to that network.
        let second = lab.create("net", |_| ()).unwrap();
        assert_eq!(lab.state.find_attached(&a, "net"), Ok(net));
        lab.disconnect(a, net).unwrap();
        assert_eq!(lab.state.find_attached(&a, "net"), Ok(second));
        // The name of a cluster network is recorded in advance.
        let elsewhere = NetworkId([9; 32]);
        let note = Command::NoteNetwork { network: elsewhere, name: "blue".parse().unwrap() };
        lab.apply(note).unwrap();
        assert_eq!(lab.state.remembered_name(&elsewhere).map(Name::as_str), Some("blue"));
        lab.start(a).unwrap();
        lab.exit(a).unwrap();
        lab.apply(Command::RemoveContainer { container: a }).unwrap();
        assert_eq!(lab.state.remembered_name(&elsewhere), None, "no container is attached to it");
    }
}
