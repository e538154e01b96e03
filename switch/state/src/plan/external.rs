//! Plans the interfaces of networks that use a third-party driver.

use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_proto::command::Attachment;
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, NetworkId};

use super::{Action, with_prefix};
use crate::{Endpoint, View};

/// Interface that a third-party driver creates and that is then moved into a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct External {
    pub driver: String,
    pub network: NetworkId,
    pub endpoint: EndpointId,
    pub container: ContainerId,
    pub interface: String,
    pub mac: MacAddr,
    pub addresses: Vec<IpNet>,
    /// Whether the network allows outbound traffic. A container sends outbound traffic through this network only if none of its
    /// vswitch networks allows outbound traffic.
    pub is_way_out: bool,
}

/// Returns the actions that notify third-party drivers about containers that have exited since `old`. Startup recovery uses this
/// for containers that exited while the daemon was down.
pub fn ends(old: View<'_>, new: View<'_>) -> Vec<Action> {
    let (mut ends, _joins) = changes(old, new);
    ends.extend(releases(old, new));
    ends
}

/// Returns the actions that remove third-party interfaces, and the actions that add them.
pub(super) fn changes(old: View<'_>, new: View<'_>) -> (Vec<Action>, Vec<Action>) {
    let mut leaves = Vec::new();
    let mut joins = Vec::new();
    for change in new.local.changed_endpoints(old.local) {
        let before = change.before.and_then(|endpoint| external(old, endpoint));
        let after = change.after.and_then(|endpoint| external(new, endpoint));
        if before != after {
            leaves.extend(before.map(Action::Leave));
            joins.extend(after.map(Action::Join));
        }
    }
    (leaves, joins)
}

/// Returns the actions that give addresses back to third-party IPAM drivers, for attachments that were removed.
pub(super) fn releases(old: View<'_>, new: View<'_>) -> Vec<Action> {
    let mut releases = Vec::new();
    for change in new.local.changed_containers(old.local) {
        let Some(before) = change.before else { continue };
        for attachment in &before.attachments {
            let Some(network) = old.local.network(&attachment.network) else { continue };
            let is_kept = change.after.is_some_and(|after| after.attachment(&attachment.network).is_some());
            if is_kept || network.options.external_ipam.is_none() {
                continue;
            }

            releases.push(Action::Release {
                container: before.id,
                network: Box::new(network.clone()),
                addresses: addresses_of(attachment).collect(),
            });
        }
    }
    releases
}

pub(super) fn is_assigned(view: View<'_>, network: &NetworkId, address: &IpAddr) -> bool {
    let mut attachments = view.local.containers().flat_map(|container| &container.attachments);
    attachments
        .any(|attachment| attachment.network == *network && addresses_of(attachment).any(|ip| ip == *address))
}

fn addresses_of(attachment: &Attachment) -> impl Iterator<Item = IpAddr> {
    [attachment.ipv4.map(IpAddr::V4), attachment.ipv6.map(IpAddr::V6)].into_iter().flatten()
}

pub(super) fn external(view: View<'_>, endpoint: &Endpoint) -> Option<External> {
    let network = view.network(&endpoint.network)?;
    let interface = view.member(endpoint)?;
    Some(External {
        driver: network.external_driver()?.to_owned(),
        network: network.id,
        endpoint: endpoint.id,
        container: endpoint.container,
        interface: interface.name(),
        mac: interface.mac,
        addresses: interface.addresses().map(|address| with_prefix(network, address)).collect(),
        is_way_out: !network.internal,
    })
}

#[cfg(test)]
mod tests {
    use super::super::{Settings, actions};
    use super::*;
    use crate::State;
    use crate::testing::{Lab, to};
    use vswitch_proto::command::options::EXTERNAL_DRIVER_OPTION;

    #[test]
    fn a_driver_makes_the_interfaces_of_its_network() {
        let mut lab = Lab::new();
        let set = |request: &mut vswitch_proto::command::CreateNetwork| {
            request.options.insert(EXTERNAL_DRIVER_OPTION.into(), "other".into());
            request.options.insert("anything".into(), "is the driver's".into());
        };
        let other = lab.create("ext", set).unwrap();
        let bridge = lab.named("bridge");
        let settings = Settings { mtu: 1500, underlay_mtu: 1500 };
        let planned = |old: &State, new: &State| actions(View::alone(old), View::alone(new), &settings);
        let before = lab.state.clone();
        let c = lab.run("c", vec![to(other), to(bridge)]).unwrap();
        let running = lab.state.clone();
        let plan = planned(&before, &running);
        let joins: Vec<&External> =
            plan.iter().filter_map(|a| if let Action::Join(join) = a { Some(join) } else { None }).collect();
        let [join] = &joins[..] else { panic!("{plan:?}") };
        assert_eq!((join.driver.as_str(), join.interface.as_str(), join.is_way_out), ("other", "eth0", true));
        assert_eq!(plan.iter().filter(|action| matches!(action, Action::Attach(_))).count(), 1);
        lab.apply(vswitch_proto::command::Command::Disconnect { container: c, network: other }).unwrap();
        let plan = planned(&running, &lab.state);
        assert!(
            plan.iter().any(|action| matches!(action, Action::Leave(leave) if leave == *join)),
            "{plan:?}"
        );
    }
}
