//! Checks the containers' interfaces, as the kernel reports them.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use vswitch_netlink::Present;
use vswitch_sys::netns::NetNs;
use vswitch_tests::rootless::assert_fabric_is_refused;

use crate::combination::model::{ContainerId, ContainerKind, Endpoint, Model, NetworkKind};
use crate::combination::world::World;

/// Checks that every interface is the one that its command created, and that containers have no others.
pub fn are_unchanged(world: &World) -> anyhow::Result<()> {
    for (id, container) in world.model.running() {
        let name = format!("{} on host{}", container.name, container.host);
        let mut present = world.present(id).with_context(|| format!("the namespace of {name}"))?;
        if let Some(owner) = namespace_owner(&world.model, id) {
            ensure!(
                NetNs::open(&world.netns(id))? == NetNs::open(&world.netns(owner))?,
                "{name} has another namespace"
            );
            continue;
        }
        for endpoint in world.model.endpoints().filter(|endpoint| endpoint.id == id) {
            let interface = world.interface(endpoint);
            let position = present.iter().position(|present| present.link.index == interface.index);
            let position =
                position.with_context(|| format!("{} of {name} was deleted: {present:?}", interface.name))?;
            let found = present.remove(position);
            is_unchanged(world, endpoint, &found)
                .with_context(|| format!("{} of {name}: {found:?}", interface.name))?;
        }
        present.retain(|present| present.link.is_port());
        ensure!(container.kind == ContainerKind::Host || present.is_empty(), "{name} also has {present:?}");
    }
    Ok(())
}

/// Returns the other container whose namespace a container uses. If that container has exited since, the result is `None`, and the
/// namespace has no interfaces.
fn namespace_owner(model: &Model, id: ContainerId) -> Option<ContainerId> {
    let container = &model.containers[&id];
    match container.kind {
        ContainerKind::HostNetwork => Some(container.host),
        ContainerKind::Sharing(main) => (model.containers.get(&main)?.run? < container.run?).then_some(main),
        _ => None,
    }
}

fn is_unchanged(world: &World, endpoint: Endpoint<'_>, found: &Present) -> anyhow::Result<()> {
    let (interface, mtu) = (world.interface(endpoint), world.model.mtu(endpoint.network));
    ensure!(found.link.name == interface.name && found.link.up, "it was renamed or is down");
    ensure!(found.link.mac == Some(interface.mac), "its MAC address is not {}", interface.mac);
    ensure!(found.link.mtu == mtu, "its MTU is not {mtu}");
    for address in interface.addresses.iter().chain([&interface.own_address]) {
        ensure!(found.addresses.iter().any(|found| found.addr() == *address), "it lacks {address}");
    }
    let families = 1 + usize::from(endpoint.network.has_ipv6);
    ensure!(interface.addresses.len() == families, "it was given {:?}", interface.addresses);
    Ok(())
}

/// Checks that no two interfaces have the same IP address, and no two in a network the same MAC address.
pub fn addresses_are_unique(world: &World) {
    let mut holders = BTreeMap::new();
    for endpoint in world.model.endpoints() {
        let interface = world.interface(endpoint);
        let mac = format!("{} in network {}", interface.mac, endpoint.link.network);
        for address in interface.addresses.iter().map(ToString::to_string).chain([mac]) {
            let other = holders.insert(address.clone(), &endpoint.container.name);
            assert_eq!(other, None, "{} also has {address}", endpoint.container.name);
        }
    }
}

/// Checks that no container with a veth interface has power over the namespace at its other end.
pub fn fabrics_are_refused(world: &World) {
    let model = &world.model;
    for (id, container) in model.running().filter(|(_, container)| container.has_process()) {
        let owner = &model.containers[&namespace_owner(model, id).unwrap_or(id)];
        let mut kinds = model.networks_of(owner).map(|network| network.kind);
        let has_veth = kinds.any(|kind| matches!(kind, NetworkKind::LocalWire | NetworkKind::Bridge));
        let variant = model.hosts.variants[container.host];
        if has_veth && (variant.is_rootless || variant.has_veth) {
            assert_fabric_is_refused(world.lab(container.host), &container.name);
        }
    }
}
