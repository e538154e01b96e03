//! Describes each step that a frame takes through this node's switch.

use std::net::IpAddr;
use std::time::Instant;

use vswitch_proto::api::{Interface, Trace, TraceDrop, TraceStep};
use vswitch_proto::command::{Impairment, Protocol, PublishMode, PublishedPort, list_destinations};
use vswitch_proto::id::{MacAddr, Name, PortId, Vni};
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::fabric::{Fabric, PortPath, SlowReason};
use crate::host::interface::inspect::{Difference, adapted, differences, with_mtu_limit};
use crate::host::{Host, docker_bridges};
use crate::read::interfaces::interfaces;
use crate::read::locations::Locations;
use crate::read::vm;
use crate::shared::Daemon;
use vswitch_datapath::forward::trace::{self, Found, Outcome, closer_look, closer_look_for_host};
use vswitch_datapath::forward::{Budget, DropReason, EntryPoint, Ingress, Side};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::summary::Summary;
use vswitch_datapath::gateway::dns::HOST_NAMES;
use vswitch_datapath::gateway::egress::Service;
use vswitch_datapath::link::{LinkSettings, Rates, RuleTable};
use vswitch_datapath::tables::{Location, Tables};
use vswitch_state::View;
use vswitch_state::plan::link_settings;

/// The trace steps collected so far, with the state needed to name ports and hosts.
pub struct Steps<'a> {
    daemon: &'a Daemon,
    view: View<'a>,
    locations: Locations<'a>,
    tables: &'a Tables,
    node: Name,
    steps: Vec<TraceStep>,
    may_drop: Vec<DropReason>,
    /// The frame to continue tracing with, if it is tunneled to another host.
    pub onward: Option<Onward>,
}

/// A frame that is tunneled to another host.
#[derive(Debug)]
pub struct Onward {
    /// Tunnel endpoint of the receiving host.
    pub vtep: IpAddr,
    pub vni: Vni,
    pub frame: Vec<u8>,
}

impl<'a> Steps<'a> {
    pub fn new(daemon: &'a Daemon, view: View<'a>, tables: &'a Tables) -> Steps<'a> {
        let node = daemon.cluster.name();
        Steps {
            daemon,
            view,
            locations: Locations(view),
            tables,
            node,
            steps: Vec::new(),
            may_drop: Vec::new(),
            onward: None,
        }
    }

    pub fn note(&mut self, step: &str, result: impl Into<String>) {
        self.steps.push(TraceStep { node: self.node.clone(), step: step.into(), result: result.into() });
    }

    /// Finishes the trace and returns it.
    pub fn end(self, drop: Option<TraceDrop>) -> Trace {
        let may_drop = self.may_drop.iter().filter(|_| drop.is_none()).map(|reason| reason.name().into());
        Trace { steps: self.steps, may_drop: may_drop.collect(), drop }
    }

    /// Returns the MAC address of the gateway or endpoint that has `address` in the port's network.
    pub fn neighbor(&self, port: PortId, address: IpAddr) -> Option<MacAddr> {
        let (_, network) = self.tables.port(port)?;
        let gateway = network.gateway.filter(|gateway| gateway.has(address)).map(|gateway| gateway.mac);
        gateway.or_else(|| network.neighbors.get(&address).copied())
    }

    /// Returns whether the port's network may have IP addresses that vswitch does not know.
    pub fn has_unknown_addresses(&self, port: PortId) -> bool {
        self.tables
            .port(port)
            .is_some_and(|(_, network)| !network.kind.has_addresses() || network.lan.is_some())
    }

    /// Follows a frame from where it enters the switch. Returns the reason if it is not delivered.
    pub async fn follow(&mut self, host: &Host, frame: &Frame<'_>, ingress: Ingress) -> Option<TraceDrop> {
        let way = trace::trace(self.tables, &self.daemon.fdb, frame, ingress, Instant::now());
        self.note("packet", Summary(frame.bytes()).to_string());
        self.note("ingress", self.entrance(ingress, way.decision.entry.as_ref()));

        // A wire with only one end has no carrier either, but report that drop as a missing receiver, which is the root cause.
        if let Ingress::Port(port) = ingress
            && way.outcome != Outcome::Dropped(DropReason::NoReceiver)
            && let Some(reason) = self.sender_link(port, frame)
        {
            return Some(self.end_dropped(reason, frame));
        }

        if let Some(entry) = &way.decision.entry {
            use DropReason::{LinkLocal, Oversized, UnknownVtep};
            // These drops happen before the source address is checked.
            let is_unseen = matches!(way.outcome, Outcome::Dropped(LinkLocal | Oversized | UnknownVtep));
            let source = match (way.decision.learn, way.found, &way.outcome) {
                (_, Some(Found::OtherEnd), _) => "not checked",
                _ if is_unseen => "not checked",
                (None, None, Outcome::Dropped(_)) => "rejected",
                (Some(_), ..) => "not registered, and is learned from this frame",
                (None, ..) => "registered",
            };
            self.note("source", format!("{} is {source}", frame.ethernet().source()));

            if let Some(found) = way.found {
                self.note("destination", self.found(found, entry, frame.ethernet().destination()));
            }
            if let Side::Port(port, settings) = entry.side {
                let bytes = frame.packet_bytes();
                let mtu = settings.mtu;
                self.note("mtu", format!("{bytes} bytes (limit {mtu})"));
                self.note("path", self.path(port, entry, frame, &way));
            }
        }

        if let (Outcome::Tunneled(vtep), Some(entry)) = (&way.outcome, &way.decision.entry) {
            let refusal = self.daemon.dataplane.tunnel_refusal(entry.network.encapsulation, *vtep);
            if let Some(reason) = refusal.or_else(|| trace::tunnel_refusal(frame)) {
                return Some(self.end_dropped(reason, frame));
            }
            self.onward = Some(Onward { vtep: *vtep, vni: entry.vni, frame: frame.bytes().to_vec() });
        }

        self.warn(&way);
        if let Outcome::Delivered(to) = way.outcome
            && self.link(to).is_some_and(|link| link.is_down)
        {
            self.note("link", format!("the link of {} is down", self.locations.interface(to)));
            return Some(self.end_dropped(DropReason::LinkDown, frame));
        }

        if let Outcome::Delivered(to) = way.outcome
            && let Some(impairment) = self.link(to).and_then(|link| link.inbound_impairment)
        {
            self.note_impairment("impaired toward the receiver", impairment);
        }

        if let Outcome::Delivered(to) = way.outcome
            && self.note_disconnected(to)
        {
            return Some(self.end_dropped(DropReason::VmDisconnected, frame));
        }
        if let Outcome::Delivered(to) = way.outcome
            && !self.check_receiver(host, to).await
        {
            return Some(self.end_dropped(DropReason::TapGone, frame));
        }

        let (verdict, reason) = self.verdict(&way.outcome);
        self.note("verdict", verdict);
        reason.map(|reason| self.dropped(reason, frame))
    }

    /// Returns the settings of the link between a port and its container.
    fn link(&self, port: PortId) -> Option<LinkSettings> {
        let (network, endpoint, _) = self.locations.endpoint(port)?;
        Some(link_settings(self.view, network, &endpoint.container))
    }

    /// Adds a step and returns `true` if the port belongs to a virtual machine whose guest is not connected.
    fn note_disconnected(&mut self, port: PortId) -> bool {
        let is_disconnected = self.tables.guests.contains_key(&port) && !vm::is_running(self.daemon, port);
        if is_disconnected {
            self.note("link", format!("no guest is connected to {}", self.locations.interface(port)));
        }
        is_disconnected
    }

    /// Adds a step if the sender's link is down or impaired. Returns a drop reason if the link passes no frames at all.
    fn sender_link(&mut self, port: PortId, frame: &Frame<'_>) -> Option<DropReason> {
        let LinkSettings { impairment, rules, is_down, .. } = self.link(port)?;
        if is_down {
            self.note("link", format!("the link of {} is down", self.locations.interface(port)));
            return Some(DropReason::LinkDown);
        }
        if self.note_disconnected(port) {
            return Some(DropReason::VmDisconnected);
        }

        let Some(index) = RuleTable::new(&rules).find(frame.bytes()) else {
            self.note_impairment("impaired", impairment?);
            return None;
        };
        let rule = &rules[index].rule;
        self.note_impairment(
            &format!("impaired by the rule to {}", list_destinations(&rule.to)),
            rule.impairment,
        );
        if rule.impairment.is_partition() {
            return Some(DropReason::ImpairLoss);
        }
        None
    }

    fn note_impairment(&mut self, label: &str, impairment: Impairment) {
        self.note("link", format!("{label}: {impairment}"));
        if impairment.loss_ppm > 0 || impairment.schedule.is_some() {
            self.may_drop.push(DropReason::ImpairLoss);
        }
        if impairment.delay_us > 0
            || impairment.bits_per_s > 0
            || impairment.schedule.or(impairment.trace).is_some()
        {
            self.may_drop.push(DropReason::ImpairQueue);
        }
    }

    /// Adds a step if the receiver's interface is misconfigured inside its container. Returns whether it can receive frames.
    async fn check_receiver(&mut self, host: &Host, port: PortId) -> bool {
        let Some((_, endpoint, _)) = self.locations.endpoint(port) else { return true };
        let Some(container) = self.view.local.container(&endpoint.container) else { return true };
        if container.kind.sockets().is_some() {
            return true;
        }

        let described = interfaces(self.view, container, 0, &self.daemon.settings()).interfaces;
        // Skip bare interfaces, which another program configures.
        let is_wanted = |wanted: &&Interface| wanted.endpoint_id == endpoint.id && !wanted.is_bare;
        let Some(wanted) = described.iter().find(is_wanted) else { return true };

        let present = match host.namespaces.of(container).interfaces().await {
            Ok(present) => present,
            Err(reason) => {
                self.note("receiver", reason);
                return true;
            }
        };

        let wanted = with_mtu_limit(self.view, wanted.clone());
        let found = differences(&adapted(container, &wanted, &present), &present);
        if !found.is_empty() {
            let told: Vec<String> = found.iter().map(Difference::to_string).collect();
            self.note("receiver", format!("{}: {}", container.name, told.join("; ")));
        }

        !found.iter().any(|found| matches!(found, Difference::NoInterface { .. } | Difference::Down { .. }))
    }

    fn end_dropped(&mut self, reason: DropReason, frame: &Frame<'_>) -> TraceDrop {
        self.note("verdict", format!("dropped: {}", reason.name()));
        self.dropped(reason, frame)
    }

    fn entrance(&self, ingress: Ingress, entry: Option<&EntryPoint<'_>>) -> String {
        let network = entry.map(|entry| format!(" in network {}", self.network(entry))).unwrap_or_default();
        match ingress {
            Ingress::Port(port) => format!("{}, port {port}{network}", self.locations.interface(port)),
            Ingress::Tunnel(tunnel) => format!("tunnel from {}{network}", self.locations.host(tunnel.vtep)),
        }
    }

    fn network(&self, entry: &EntryPoint<'_>) -> String {
        let found = self.view.networks().find(|network| network.vni == entry.vni);
        found.map_or_else(|| format!("with VNI {}", entry.vni), |network| network.name.to_string())
    }

    fn location(&self, location: Location) -> String {
        match location {
            Location::Port(port) => self.locations.interface(port),
            Location::Vtep(vtep) => self.locations.host(vtep),
        }
    }

    fn found(&self, found: Found, entry: &EntryPoint<'_>, destination: MacAddr) -> String {
        match found {
            Found::Gateway => format!("{destination} is the gateway"),
            Found::Registered(at) => format!("{destination} is registered for {}", self.location(at)),
            Found::Static(at) => format!("{destination} has a static entry: {}", self.location(at)),
            Found::Learned(at, age) => {
                format!("{destination} was seen {} s ago: {}", age.as_secs(), self.location(at))
            }
            Found::OtherEnd => "not checked: a wire delivers every frame to its other end".into(),
            Found::Group => format!("{destination} is a broadcast or multicast address"),
            Found::Nowhere if entry.network.lan.is_some() => {
                format!("{destination} is not a container, so it is on the LAN")
            }
            Found::Nowhere => format!("{destination} is unknown, so the frame is flooded"),
        }
    }

    /// Describes whether the frame takes the fast path or the slow path, and why.
    fn path(
        &self,
        port: PortId,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
        way: &trace::Trace<'_>,
    ) -> String {
        let own = |port| self.daemon.veth_ports().and_then(|ports| ports.path(port, self.tables));
        let slow = |reason: &str| format!("slow (userspace): {reason}");
        let device = |port| {
            if self.tables.guests.contains_key(&port) {
                "is a virtual machine"
            } else {
                "has a TAP interface"
            }
        };

        match own(port) {
            None => return slow(&format!("the sender {}", device(port))),
            Some(PortPath::Slow(reason)) => return slow(&reason.to_string()),
            Some(PortPath::Fast) => {}
        }

        let receiver = match (way.found, &way.outcome) {
            (Some(Found::Registered(_) | Found::OtherEnd), Outcome::Delivered(to)) => match own(*to) {
                Some(path) => path,
                None => return slow(&format!("the receiver {}", device(*to))),
            },
            (Some(Found::Nowhere), Outcome::Delivered(to)) if to.lan().is_some() => PortPath::Fast,
            (_, Outcome::Tunneled(_)) if entry.network.encapsulation == Encapsulation::Encrypted => {
                PortPath::Slow(SlowReason::Encrypted)
            }
            (Some(Found::Registered(_) | Found::OtherEnd), Outcome::Tunneled(_)) => {
                let has_device = self.daemon.fabrics.ebpf.as_ref().is_ok_and(Fabric::has_tunnel);
                if has_device { PortPath::Fast } else { PortPath::Slow(SlowReason::UserspaceTunnel) }
            }
            (_, Outcome::Forwarded(to, Service::Tcp(_) | Service::Udp(_)))
                if !self.tables.outside.is_host(*to)
                    && self.daemon.fabric_of(port).is_some_and(|fabric| fabric.has_translated(port)) =>
            {
                return slow("a worker handles the first packet, and may offload the rest to the kernel");
            }
            _ => return slow("the kernel forwards only frames between registered endpoints"),
        };
        if let PortPath::Slow(reason) = receiver {
            return slow(&reason.to_string());
        }

        let reason = closer_look(entry, frame);
        match reason.or_else(|| self.closer_look_for_host(entry, frame, &way.outcome)) {
            Some(reason) => slow(reason),
            None => "fast: the kernel forwards it".into(),
        }
    }

    fn closer_look_for_host(
        &self,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
        outcome: &Outcome,
    ) -> Option<&'static str> {
        let Outcome::Delivered(to) = outcome else { return None };
        let (host, _) = self.tables.port(*to).filter(|_| entry.network.host == Some(*to))?;
        closer_look_for_host(host, &self.tables.outside, frame)
    }

    /// Adds the reasons why the frame may still be dropped at run time, such as rate limits and full queues. The forwarding
    /// tables cannot predict these drops.
    fn warn(&mut self, way: &trace::Trace<'_>) {
        match way.decision.charge {
            Some(Budget::Storm) => self.may_drop.push(DropReason::StormControl),
            Some(Budget::Gateway) => self.may_drop.push(DropReason::GatewayLimit),
            None => {}
        }

        let sender = way.decision.entry.and_then(|entry| entry.port());
        let receiver = if let Outcome::Delivered(to) = way.outcome { Some(to) } else { None };
        if [sender, receiver].into_iter().flatten().any(|port| self.is_limited(port)) {
            self.may_drop.push(DropReason::RateLimit);
        }

        self.may_drop.push(match way.outcome {
            Outcome::Delivered(_) | Outcome::Flooded { .. } | Outcome::Answered => DropReason::TapFull,
            Outcome::Tunneled(_) => DropReason::UnderlayFull,
            Outcome::Forwarded(..) => DropReason::EgressUnreachable,
            Outcome::Returned => DropReason::EgressUnknown,
            Outcome::Collected => DropReason::EgressInvalid,
            Outcome::Dropped(_) => return,
        });
    }

    fn is_limited(&self, port: PortId) -> bool {
        self.link(port).is_some_and(|link| link.rates != Rates::default())
    }

    fn verdict(&self, outcome: &Outcome) -> (String, Option<DropReason>) {
        let network = self.onward.as_ref().and_then(|onward| self.tables.networks.get(&onward.vni));
        let is_encrypted = network.is_some_and(|network| network.encapsulation == Encapsulation::Encrypted);

        let told = match outcome {
            Outcome::Tunneled(vtep) if is_encrypted => {
                let node = self.view.shared.nodes().find(|node| node.info.vtep == *vtep);
                let relay = node.and_then(|node| crate::paths::encryption::relay_to(self.daemon, node.id));
                let relay = relay.map(|relay| format!(", through the relay {relay}")).unwrap_or_default();
                format!("sent encrypted to {}{relay}", self.locations.host(*vtep))
            }
            Outcome::Delivered(to) => format!("delivered to {}", self.locations.interface(*to)),
            Outcome::Tunneled(vtep) => format!("sent to {} over VXLAN", self.locations.host(*vtep)),
            Outcome::Flooded { ports, vteps } => {
                let receivers = ports.iter().map(|port| self.locations.interface(*port));
                let hosts = vteps.iter().map(|vtep| self.locations.host(*vtep));
                format!("flooded to {}", listed(receivers.chain(hosts), ports.len() + vteps.len()))
            }
            Outcome::Answered => "answered by the switch".into(),
            Outcome::Forwarded(to, service) => self.beyond(*to, *service),
            Outcome::Returned => "returned to the client of a published port".into(),
            Outcome::Collected => "held until all fragments have arrived".into(),
            Outcome::Dropped(reason) => return (format!("dropped: {}", reason.name()), Some(*reason)),
        };
        (told, None)
    }

    /// Describes where the gateway forwards a packet that leaves its network.
    fn beyond(&self, to: IpAddr, service: Service) -> String {
        let (protocol, port) = match service {
            Service::Tcp(port) => (Protocol::Tcp, port),
            Service::Udp(port) => (Protocol::Udp, port),
            Service::Echo => return format!("the gateway forwards the ping from this host to {to}"),
        };

        let at = std::net::SocketAddr::new(to, port);
        if !self.tables.outside.is_host(to) {
            return format!("the gateway forwards the packet from this host to {at}");
        }

        let wanted = PublishedPort {
            protocol,
            host_ip: to,
            host_port: port,
            container_port: 0,
            mode: PublishMode::Host,
            nodes: Vec::new(),
        };
        match self
            .published()
            .find(|(_, published)| published.overlaps(&wanted) && self.view.is_among(&published.nodes))
        {
            Some((name, published)) => {
                format!(
                    "port {port} of this host is forwarded to port {} of {name}",
                    published.container_port
                )
            }
            None => format!(
                "delivered to port {port} of this host, if a program listens there and the firewall allows it"
            ),
        }
    }

    /// Returns this host's published ports, each with the name of its container.
    fn published(&self) -> impl Iterator<Item = (&'a Name, &'a PublishedPort)> + use<'a> {
        let here = self.view.local.containers().flat_map(|c| c.ports.iter().map(|port| (&c.name, port)));
        let services = self.view.shared.services();
        here.chain(
            services
                .flat_map(|(lease, service)| service.ports.iter().map(|port| (&lease.container_name, port))),
        )
    }

    /// Describes the cause of a drop and how to fix it.
    fn dropped(&self, reason: DropReason, frame: &Frame<'_>) -> TraceDrop {
        let remedy = match reason {
            DropReason::EgressDockerBridge => docker_bridges::remedy_for(self.daemon, frame.bytes()),
            _ => self.published_instead(reason, frame),
        };
        let remedy = remedy.unwrap_or_else(|| reason.remedy().into());
        TraceDrop { reason: reason.name().into(), cause: reason.cause().into(), remedy }
    }

    /// Suggests using a published port if isolation blocks direct access to the destination container.
    fn published_instead(&self, reason: DropReason, frame: &Frame<'_>) -> Option<String> {
        if !matches!(reason, DropReason::EgressIsolated | DropReason::Isolated) {
            return None;
        }
        let headers = vswitch_datapath::frame::headers::Headers::parse(frame.bytes())?;
        let [_, to] = headers.ends(frame.bytes());
        let mut interfaces = self.view.networks().flat_map(|network| self.view.interfaces_in(&network.id));
        let (endpoint, _) = interfaces.find(|(_, interface)| interface.addresses().any(|ip| ip == to))?;
        let container = self.view.local.container(&endpoint.container)?;
        let port = container.ports.iter().find(|port| self.view.is_among(&port.nodes))?;
        Some(format!(
            "Use the published port {}:{} to reach port {}, or connect both containers to the same network.",
            HOST_NAMES[0], port.host_port, port.container_port
        ))
    }
}

/// Maximum number of receivers listed by name for a flooded frame.
const NAMED_MAX: usize = 8;

/// Joins the first few of `count` names. The rest are not looked up, because each lookup searches all endpoints.
fn listed(names: impl Iterator<Item = String>, count: usize) -> String {
    let named = names.take(NAMED_MAX).collect::<Vec<String>>().join(", ");
    let more = count.saturating_sub(NAMED_MAX);
    if more > 0 { format!("{named} and {more} more") } else { named }
}
