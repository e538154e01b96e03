//! The `trace` command, which finds the path of a single packet using the workers' own forwarding logic. It sends and changes
//! nothing.
//!
//! The container's network stack chooses the interface, next hop and source address, so its routing table is queried first.
//! [`steps`] then follows the frame that the container would send.

use std::cmp::Reverse;
use std::net::IpAddr;

use vswitch_proto::api::{Error, ErrorKind, Trace, TraceDrop, TraceStep};
use vswitch_proto::id::{MacAddr, Name, NodeId, PortId, Vni};
use vswitch_proto::wire::vnet_hdr;

use super::query::{self, Query};
use crate::control::Control;
use crate::endpoints::link::{ENGINE_BRIDGE, missing_interface_advice};
use crate::host::Host;
use crate::host::interface::inspect;
use crate::read::interfaces::interfaces;
use crate::shared::{Daemon, error, find_container, lookup_failed};
use steps::{Onward, Steps};
use vswitch_datapath::forward::trace::first_packet;
use vswitch_datapath::forward::{Ingress, Tunnel};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::packet::Envelope;
use vswitch_datapath::gateway::egress::Service;
use vswitch_netlink::ResolvedRoute;
use vswitch_state::names::resolvable;
use vswitch_state::{Container, Interface, Phase, View};

mod steps;

/// Source port of the traced packet, a typical ephemeral port.
const SOURCE_PORT: u16 = 40_000;

const START_OR_CONNECT: &str = "start it, or connect it with `vswitchctl network connect`";

/// The packet to trace.
#[derive(Debug)]
pub enum Question {
    /// The first packet of a TCP connection, UDP flow or ping. The string is the destination: an IP address, a container or a DNS
    /// name.
    Service(String, Service),
    /// A raw Ethernet frame.
    Frame(Vec<u8>),
}

/// Traces a packet sent by a container.
///
/// # Errors
/// Fails if the container or the destination does not exist, or if the container has no vswitch interface.
pub async fn trace(control: &Control, from: &str, question: Question) -> Result<Trace, Error> {
    let seen = control.snapshot();
    let daemon = &control.daemon;
    let view = seen.view();
    let container = find_container(view, from)?;
    let tables = daemon.dataplane.tables();
    let mut steps = Steps::new(daemon, view, &tables);

    let sources = sources(view, container);
    if sources.is_empty() {
        let advice = missing_interface_advice(view.local, &container.id, START_OR_CONNECT);
        let message = format!("{} has no vswitch interface: {advice}", container.name);
        return Err(error(ErrorKind::Conflict, message));
    }

    let ended = match question {
        Question::Frame(bytes) => {
            let raw = [&[0; vnet_hdr::HEADER_BYTES][..], &bytes].concat();
            let sender = vswitch_datapath::frame::addresses(&raw).map(|(_, source)| source);
            let place = sources.iter().find(|(_, interface)| Some(interface.mac) == sender);
            let (_, interface) = place.unwrap_or(&sources[0]);
            follow(&mut steps, &control.host, interface.port, &raw).await?
        }
        Question::Service(to, service) => {
            let to = address(view, container, &sources, &to)?;
            if container.kind.sockets().is_none() {
                check_interfaces(control, view, &sources, &mut steps).await;
            }
            send(control, &sources, &mut steps, to, service).await?
        }
    };

    let onward = steps.onward.take();
    let mut trace = steps.end(ended);
    if let Some(onward) = onward {
        follow_to_node(daemon, view, onward, &mut trace).await;
    }

    make_printable(&mut trace);
    Ok(trace)
}

/// Replaces control characters with spaces. The text includes interface names chosen by containers and replies from other nodes,
/// and neither may control the user's terminal.
fn make_printable(trace: &mut Trace) {
    let steps = trace.steps.iter_mut().flat_map(|step| [&mut step.step, &mut step.result]);
    let drop = trace.drop.iter_mut().flat_map(|drop| [&mut drop.reason, &mut drop.cause, &mut drop.remedy]);
    for text in steps.chain(drop).chain(&mut trace.may_drop) {
        *text = text.replace(char::is_control, " ");
    }
}

/// Continues the trace on the node that the frame is tunneled to.
async fn follow_to_node(daemon: &Daemon, view: View<'_>, onward: Onward, trace: &mut Trace) {
    let Onward { vtep, vni, frame } = onward;
    // A static remote VTEP is not a cluster node, so it cannot be queried.
    let Some(node) = view.shared.nodes().find(|node| node.info.vtep == vtep) else { return };
    match query::ask::<Trace>(daemon, node.id, &Query::Trace { vni, frame }).await {
        Ok(rest) => add_steps(trace, &node.info.name, rest),
        Err(reason) => trace.steps.push(TraceStep {
            node: node.info.name.clone(),
            step: "verdict".into(),
            result: format!("unknown: {reason}"),
        }),
    }
}

/// Appends the trace steps that another node reported. Each step is labeled with the node name from the cluster state; the name
/// in the reply is ignored.
fn add_steps(trace: &mut Trace, node: &Name, rest: Trace) {
    let own = |step| TraceStep { node: node.clone(), ..step };
    trace.steps.extend(rest.steps.into_iter().map(own));
    trace.may_drop.extend(rest.may_drop);
    trace.drop = rest.drop;
}

/// Traces a frame that another node would send to this node. Returns `None` if the frame is invalid or the sender is not a
/// cluster member.
pub async fn from_node(daemon: &Daemon, host: &Host, from: NodeId, vni: Vni, bytes: &[u8]) -> Option<Trace> {
    let seen = daemon.snapshot();
    let view = seen.view();
    let tables = daemon.dataplane.tables();
    let vtep = view.shared.node(from)?.info.vtep;
    let mut steps = Steps::new(daemon, view, &tables);
    let frame = Frame::complete(bytes).ok()?;
    let encapsulation = tables.networks.get(&vni).map(|network| network.encapsulation).unwrap_or_default();
    let dropped = steps.follow(host, &frame, Ingress::Tunnel(Tunnel { vni, vtep, encapsulation })).await;
    Some(steps.end(dropped))
}

/// An interface and the container record that it belongs to. A container of an external runtime has one record per endpoint.
type Source<'a> = (&'a Container, &'a Interface);

fn sources<'a>(view: View<'a>, container: &'a Container) -> Vec<Source<'a>> {
    let others = view.local.endpoints_of_workload(container).filter(|other| other.id != container.id);
    let of =
        |record: &'a Container| view.interfaces_of(&record.id).map(move |(_, interface)| (record, interface));
    view.local.engine_records(container).chain([container]).chain(others).flat_map(of).collect()
}

/// Resolves the destination `to` as the sending container would. If that fails, `to` is looked up as a container name, and that
/// container's address is returned.
fn address(view: View<'_>, from: &Container, sources: &[Source<'_>], to: &str) -> Result<IpAddr, Error> {
    if let Ok(address) = vswitch_proto::address::ip(to) {
        return Ok(address);
    }

    let has_ipv4 = sources.iter().any(|(_, interface)| interface.ipv4.is_some());
    let best = |addresses: &mut dyn Iterator<Item = IpAddr>| {
        let mut addresses: Vec<IpAddr> = addresses.collect();
        addresses.sort_by_key(|address| address.is_ipv4() != has_ipv4);
        addresses.first().copied()
    };

    let own = sources.iter().flat_map(|(record, _)| &record.attachments).map(|attachment| attachment.network);
    for network in own {
        let members = resolvable(view, &network, None);
        let found =
            members.iter().find(|member| member.names.iter().any(|name| name.eq_ignore_ascii_case(to)));
        if let Some(address) = found.and_then(|member| best(&mut member.addresses.ips())) {
            return Ok(address);
        }
    }

    if let Some(lease) = view.shared.leases().find(|lease| lease.container_name.as_str() == to) {
        return best(&mut lease.addresses.ips()).ok_or_else(|| without_address(view, to));
    }

    let other = view.local.find_container(to).map_err(lookup_failed)?;
    if other.id == from.id {
        let (_, interface) = sources[0];
        return best(&mut interface.addresses()).ok_or_else(|| without_address(view, to));
    }

    let mut addresses =
        self::sources(view, other).into_iter().flat_map(|(_, interface)| interface.addresses());
    best(&mut addresses).ok_or_else(|| without_address(view, to))
}

fn without_address(view: View<'_>, name: &str) -> Error {
    let message = match view.local.find_container(name) {
        Ok(node) if node.phase == Phase::Running && view.local.is_on_engine_bridge(&node.id) => {
            format!(
                "vswitch knows no IP address of {name}; specify the address of a link, because {ENGINE_BRIDGE}"
            )
        }
        Ok(node) if node.phase == Phase::Running && node.engine().is_some() => {
            format!("vswitch knows no IP address of {name}; specify the address of a link")
        }
        _ => format!("{name} has no IP address on any network: {START_OR_CONNECT}"),
    };
    error(ErrorKind::Conflict, message)
}

/// Adds a trace step if the interfaces inside the container are misconfigured.
async fn check_interfaces(control: &Control, view: View<'_>, sources: &[Source<'_>], steps: &mut Steps<'_>) {
    let settings = control.daemon.settings();
    let mut problems = Vec::new();
    for (record, interface) in sources {
        let mut wanted = interfaces(view, record, 0, &settings).interfaces;
        wanted.retain(|wanted| wanted.name == interface.name());
        let found = inspect::check(&control.host.namespaces, view, record, wanted, None).await;
        problems.extend(found.into_iter().flat_map(|interface| interface.problems));
    }
    if !problems.is_empty() {
        steps.note("interface", problems.join("; "));
    }
}

/// Traces the first packet that the container would send to a service.
async fn send(
    control: &Control,
    sources: &[Source<'_>],
    steps: &mut Steps<'_>,
    to: IpAddr,
    service: Service,
) -> Result<Option<TraceDrop>, Error> {
    let (record, _) = sources[0];
    if record.kind.sockets().is_some() {
        return send_from_vm(control, sources, steps, to, service).await;
    }

    let route = control
        .host
        .namespaces
        .of(record)
        .resolve_route(to)
        .await
        .map_err(|reason| error(ErrorKind::Failed, reason))?;
    let Some(ResolvedRoute { link, next_hop, source, neighbor }) = route else {
        steps.note("route", format!("{} has no route to {to}", record.name));
        return Ok(Some(no_route(to)));
    };

    // Also match by MAC address, because a container engine may have renamed the interface.
    let is_link = |interface: &Interface| interface.name() == link.name || Some(interface.mac) == link.mac;
    let Some((_, interface)) = sources.iter().find(|(_, interface)| is_link(interface)) else {
        let place =
            if link.name == "lo" { "stays inside the container" } else { "is not a vswitch interface" };
        steps.note("route", format!("{to} through {}, which {place}", link.name));
        return Ok(None);
    };

    let hop = if next_hop == to { String::new() } else { format!(", next hop {next_hop}") };
    steps.note("route", format!("{to} through {}{hop}", link.name));

    let known = steps.neighbor(interface.port, next_hop);
    // On a LAN or in a network without IP addresses, the container first broadcasts a request for the next hop's MAC address.
    let asked = steps.has_unknown_addresses(interface.port).then_some(MacAddr::BROADCAST);
    let Some(receiver) = neighbor.or(known).or(asked) else {
        steps.note("neighbour", format!("no endpoint in the network has address {next_hop}"));
        return Ok(Some(no_neighbor(next_hop)));
    };
    if known.is_some_and(|known| known != receiver) {
        steps.note(
            "neighbour",
            format!("the container's neighbor entry for {next_hop} ({receiver}) is outdated"),
        );
    }

    let own = if to.is_ipv4() { interface.ipv4.map(IpAddr::V4) } else { interface.ipv6.map(IpAddr::V6) };
    let Some(source) = source.or(own).filter(|source| source.is_ipv4() == to.is_ipv4()) else {
        return Ok(Some(no_route(to)));
    };

    let ends =
        Envelope { gateway: link.mac.unwrap_or(interface.mac), container: receiver, source, destination: to };
    let raw = first_packet(&ends, SOURCE_PORT, service);
    follow(steps, &control.host, interface.port, &raw).await
}

/// Traces the first packet that a virtual machine would send to a service. The guest's routing table cannot be read, so it is
/// assumed to hold the routes that DHCP provides.
async fn send_from_vm(
    control: &Control,
    sources: &[Source<'_>],
    steps: &mut Steps<'_>,
    to: IpAddr,
    service: Service,
) -> Result<Option<TraceDrop>, Error> {
    let (vm, _) = sources[0];
    let described = interfaces(control.snapshot().view(), vm, 0, &control.daemon.settings()).interfaces;

    let route = |(_, interface): &Source<'_>| {
        let known = described.iter().find(|known| known.name == interface.name())?;
        let own =
            known.addresses.iter().map(|own| own.address).find(|own| own.addr().is_ipv4() == to.is_ipv4())?;
        let statics = known.routes.iter().map(|route| (route.destination, route.gateway));
        let matching = statics.chain([(own, to)]).filter(|(prefix, _)| prefix.contains(&to));
        let defaults = known.gateways.iter().filter(|gateway| gateway.is_ipv4() == to.is_ipv4());
        let all =
            matching.map(|(prefix, hop)| (prefix.prefix_len(), hop)).chain(defaults.map(|hop| (0, *hop)));
        all.max().map(|(length, next_hop)| (length, Reverse(interface.port), next_hop, own.addr(), known))
    };

    let best = sources.iter().filter_map(route).max_by_key(|(length, port, ..)| (*length, *port));
    let Some((_, Reverse(port), next_hop, source, interface)) = best else {
        steps.note("route", format!("DHCP gives {} no route to {to}", vm.name));
        return Ok(Some(no_route(to)));
    };

    let hop = if next_hop == to { String::new() } else { format!(", next hop {next_hop}") };
    steps.note("route", format!("{to} through {}{hop}, if the guest uses DHCP", interface.name));

    // On a LAN, the guest first broadcasts a request for the next hop's MAC address.
    let asked = steps.has_unknown_addresses(port).then_some(MacAddr::BROADCAST);
    let Some(receiver) = steps.neighbor(port, next_hop).or(asked) else {
        steps.note("neighbour", format!("no endpoint in the network has address {next_hop}"));
        return Ok(Some(no_neighbor(next_hop)));
    };

    let ends = Envelope { gateway: interface.mac, container: receiver, source, destination: to };
    follow(steps, &control.host, port, &first_packet(&ends, SOURCE_PORT, service)).await
}

async fn follow(
    steps: &mut Steps<'_>,
    host: &Host,
    port: PortId,
    raw: &[u8],
) -> Result<Option<TraceDrop>, Error> {
    let frame =
        Frame::parse(raw).map_err(|e| error(ErrorKind::Invalid, format!("invalid Ethernet frame: {e}")))?;
    Ok(steps.follow(host, &frame, Ingress::Port(port)).await)
}

fn no_route(to: IpAddr) -> TraceDrop {
    TraceDrop {
        reason: "no_route".into(),
        cause: format!("The container has no route to {to}."),
        remedy: "Connect the container to a network that is not internal, or bring its interface up.".into(),
    }
}

fn no_neighbor(address: IpAddr) -> TraceDrop {
    TraceDrop {
        reason: "no_neighbor".into(),
        cause: format!("No running container in this network has address {address}."),
        remedy: "Look up the correct address with `vswitchctl network inspect`, or start the container."
            .into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_of_another_node_have_its_name_in_the_cluster() {
        let [here, there, claimed] = ["here", "there", "claimed"].map(|name| name.parse::<Name>().unwrap());
        let told = |node: &Name| Trace {
            steps: vec![TraceStep { node: node.clone(), step: "verdict".into(), result: String::new() }],
            drop: None,
            may_drop: Vec::new(),
        };
        let mut trace = told(&here);
        add_steps(&mut trace, &there, told(&claimed));
        let nodes: Vec<Name> = trace.steps.into_iter().map(|step| step.node).collect();
        assert_eq!(nodes, [here, there]);
    }

    #[test]
    fn what_others_have_written_does_not_control_a_terminal() {
        let text = || String::from("eth0\u{1b}[2J\n");
        let step = TraceStep { node: "lab".parse().unwrap(), step: text(), result: text() };
        let drop = TraceDrop { reason: text(), cause: text(), remedy: text() };
        let mut trace = Trace { steps: vec![step], drop: Some(drop), may_drop: vec![text()] };
        make_printable(&mut trace);
        let shown = format!("{trace:?}");
        assert_eq!(shown.matches("\"eth0 [2J \"").count(), 6, "{shown}");
    }
}
