//! Lists the features that a script uses, alone and together.
//!
//! Variants that exclude each other, such as IPv4 and IPv6 between the hosts, are not listed. The soak test covers them.

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::commands::Command;
use super::faults::Fault;
use super::hosts::Addressing;
use super::model::{Container, ContainerKind, Endpoint, Model, NetworkKind, Reach};
use super::script::{Script, Step};

pub fn features(script: &Script) -> BTreeSet<String> {
    let mut model = Model::new(script.hosts);
    let mut features = BTreeSet::new();
    for step in &script.steps {
        features.insert(variant_name(step));
        match step {
            Step::Run(Command::CreateNetwork(network))
                if network.is_encrypted && model.encrypts_by_default() =>
            {
                features.insert("encrypted by default".into());
            }
            Step::Run(command) => _ = features.insert(variant_name(command)),
            Step::Inject(fault) => features.extend(at_fault(&model, *fault)),
            Step::Check => features.extend([traffic(&model), ports(&model), rootless(&model)].concat()),
            _ => {}
        }
        step.apply(&mut model);
    }
    features
}

fn variant_name(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

fn at_fault(model: &Model, fault: Fault) -> Vec<String> {
    let mut features = vec![variant_name(&fault)];
    if let Fault::Terminate(host) | Fault::Kill(host) = fault {
        for (_, container) in model.running().filter(|(_, container)| container.host == host) {
            let owner = match container.kind {
                ContainerKind::Sharing(main) => {
                    model.containers.get(&main).filter(|main| main.run < container.run)
                }
                ContainerKind::HostNetwork => Some(&model.containers[&host]),
                _ => Some(container),
            };
            if owner.is_some_and(|owner| owner.run.is_some() && !owner.links.is_empty()) {
                features.push(format!("daemon restart with {}", variant_name(&container.kind)));
            }
            let has_wire = model.networks_of(container).any(|network| network.kind == NetworkKind::LocalWire);
            if model.hosts.variants[host].is_rootless && has_wire {
                features.push("rootless: daemon restart with a wire".into());
            }
        }
    }
    features
}

fn traffic(model: &Model) -> Vec<String> {
    let mut features = Vec::new();
    for from in model.endpoints() {
        let peers = model.endpoints_in(from.link.network).filter(|to| to.id != from.id);
        for to in peers {
            match model.reach(from.id, to) {
                Reach::Always => features
                    .extend(between(model, from, to).into_iter().map(|kind| format!("traffic: {kind}"))),
                _ if from.link.is_down => features.push("link down".into()),
                _ => {}
            }
            features.extend(from.link.impairment.as_ref().map(variant_name));
        }
    }
    features
}

/// Returns the features that the traffic between two endpoints uses.
fn between(model: &Model, from: Endpoint<'_>, to: Endpoint<'_>) -> Vec<String> {
    let network = from.network;
    let kind = if network.is_lan() { "LAN".into() } else { variant_name(&network.kind) };
    if from.container.host == to.container.host {
        return if network.is_cluster_wide() { Vec::new() } else { vec![kind] };
    }
    let variant = model.hosts.variants[from.container.host];
    let is_vxlan = network.kind == NetworkKind::Overlay && !network.is_encrypted;
    let conditions = [
        (network.is_encrypted, "encrypted"),
        (
            network.is_encrypted
                && [from, to].iter().all(|end| model.behind_nat.contains(&end.container.host)),
            "relayed",
        ),
        (network.has_ipv6, "IPv6"),
        (is_vxlan && !variant.has_veth, "VXLAN from a TAP"),
        (is_vxlan && variant.has_veth && variant.addressing == Addressing::Loopback, "VXLAN from lo"),
        (
            is_vxlan
                && variant.has_veth
                && matches!(variant.addressing, Addressing::Second | Addressing::Temporary),
            "VXLAN from one of several addresses",
        ),
    ];
    let met = conditions.into_iter().filter(|(is_met, _)| *is_met).map(|(_, name)| name.into());
    met.chain([kind, variant_name(&from.container.kind)]).collect()
}

fn ports(model: &Model) -> Vec<String> {
    let mut features = Vec::new();
    for (_, container) in model.running() {
        for port in
            container.ports.iter().filter(|port| model.answer(**port, container.host).0 == Reach::Always)
        {
            features.push(format!("port: UDP {}, cluster-wide {}", port.is_udp, port.is_cluster_wide));
            let first = model.networks_of(container).find(|network| network.has_nat());
            if port.is_cluster_wide && first.is_some_and(|network| !network.is_cluster_wide()) {
                features.push("cluster-wide port with a bridge as the first network".into());
            }
        }
    }
    features
}

/// Returns the features that the containers of rootless daemons use.
fn rootless(model: &Model) -> Vec<String> {
    let mut features = Vec::new();
    let is_rootless = |container: &Container| model.hosts.variants[container.host].is_rootless;
    for (_, container) in model.running().filter(|(_, container)| is_rootless(container)) {
        features.push(variant_name(&container.kind));
        let open =
            container.ports.iter().filter(|port| model.answer(**port, container.host).0 == Reach::Always);
        features.extend(open.map(|port| format!("port, cluster-wide {}", port.is_cluster_wide)));
    }
    for from in model.endpoints().filter(|from| is_rootless(from.container)) {
        let mut peers = model.endpoints_in(from.link.network).filter(|to| to.id != from.id);
        if !from.network.is_lan() && peers.any(|to| model.reach(from.id, to) == Reach::Always) {
            features.push(variant_name(&from.network.kind));
            features.extend(from.network.is_encrypted.then(|| "encrypted".into()));
        }
    }
    features.iter().map(|feature| format!("rootless: {feature}")).collect()
}
