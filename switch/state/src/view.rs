//! A node's combined view of its local state and the cluster's shared state.
//!
//! An endpoint in a cluster network is *active* only while [`Shared`] has a lease with the same ID for this node. The lease is
//! missing if the node was removed or the lease was released manually. The endpoint then has no switch port, so it cannot use an
//! address that may have been reallocated. Its interface stays in the container as a [dead interface](View::dead_interface).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_datapath::tables::Location;
use vswitch_proto::command::{Attachment, NetworkKind, PublishMode, Scope};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, NodeId, PortId};
use vswitch_proto::stored;

use super::impairment_rules::LinkAddresses;
use super::known_overlays::KnownOverlays;
use super::lan::LanFacts;
use super::replicas::Outages;
use super::shared::Lease;
use super::{Container, Endpoint, Interface, Network, Shared, State, Uplink};

/// The prefixes that each container routes through interfaces other than its own vswitch interfaces. They are observed at run time,
/// only for containers whose [routes are unknown](Container::has_unknown_routes), and are not stored.
pub type ForeignRoutes = BTreeMap<ContainerId, Vec<IpNet>>;

#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub local: &'a State,
    pub shared: &'a Shared,
    /// See [`Snapshot::suspended`].
    pub suspended: &'a Shared,
    pub known_overlays: &'a KnownOverlays,
    pub me: NodeId,
    /// Wire endpoints whose containers have set the interface down; see [`Snapshot::down_inside`].
    pub down_inside: &'a BTreeSet<EndpointId>,
    pub lans: &'a LanFacts,
    pub outages: &'a Outages,
    pub foreign_routes: &'a ForeignRoutes,
    pub dns_proxies: &'a BTreeSet<ContainerId>,
    pub link_addresses: &'a LinkAddresses,
    pub starting: &'a BTreeSet<ContainerId>,
}

/// The local and shared states at one point in time.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub local: Arc<State>,
    /// State of the cluster. Empty if the node is not in a cluster.
    pub shared: Arc<Shared>,
    /// The stored state of a cluster that this node cannot use, for example because it was removed. `shared` is then empty. The
    /// gateway still blocks these networks' subnets, because their traffic would otherwise leave unencrypted on the uplink.
    pub suspended: Option<Arc<Shared>>,
    /// The overlay networks of this node's containers, even if neither `shared` nor `suspended` has them.
    pub known_overlays: Arc<KnownOverlays>,
    pub node: Option<NodeId>,
    /// Wire endpoints on this node whose interfaces were set down from inside their containers, and
    /// [parent interfaces](Network::parent_end) without a carrier. This is observed at run time and not stored.
    pub down_inside: Arc<BTreeSet<EndpointId>>,
    pub lans: Arc<LanFacts>,
    pub outages: Arc<Outages>,
    pub foreign_routes: Arc<ForeignRoutes>,
    /// One endpoint of each Docker container that has a running DNS proxy. This is observed at run time and not stored.
    pub dns_proxies: Arc<BTreeSet<ContainerId>>,
    pub link_addresses: Arc<LinkAddresses>,
    /// The created containers whose commands are about to start. Their names already resolve. This is not stored.
    pub starting: Arc<BTreeSet<ContainerId>>,
}

impl Snapshot {
    pub fn view(&self) -> View<'_> {
        View {
            local: &self.local,
            shared: &self.shared,
            suspended: self.suspended.as_deref().unwrap_or(&EMPTY),
            known_overlays: &self.known_overlays,
            me: self.node.unwrap_or(ALONE),
            down_inside: &self.down_inside,
            lans: &self.lans,
            outages: &self.outages,
            foreign_routes: &self.foreign_routes,
            dns_proxies: &self.dns_proxies,
            link_addresses: &self.link_addresses,
            starting: &self.starting,
        }
    }

    /// Returns the highest [protocol level](vswitch_proto::stored) that this node may write to its local state. In a cluster,
    /// this is the level that every node must support.
    pub fn level(&self) -> u8 {
        if self.node.is_some() { self.shared.level().max(stored::WORKING) } else { stored::newest() }
    }
}

impl State {
    /// Returns whether an endpoint or a reservation of Docker Engine has this ID.
    pub fn uses_lease(&self, id: &EndpointId) -> bool {
        self.endpoint(id).is_some() || self.reservation(id).is_some()
    }
}

/// Placeholder node ID for a node that is not in a cluster. The value does not matter, because such a node has no leases.
const ALONE: NodeId = NodeId(1);

static EMPTY: Shared = Shared::new();
static NO_OVERLAYS: KnownOverlays = BTreeMap::new();
static NO_LANS: LanFacts = LanFacts { parent_mtus: BTreeMap::new(), leases: BTreeMap::new() };
static NO_OUTAGES: Outages =
    Outages { paths: BTreeSet::new(), leases: BTreeSet::new(), ready: BTreeSet::new() };
static NO_ROUTES: ForeignRoutes = BTreeMap::new();
static NO_LINK_ADDRESSES: LinkAddresses = BTreeMap::new();
static NO_CONTAINERS: BTreeSet<ContainerId> = BTreeSet::new();
static NO_ENDPOINTS: BTreeSet<EndpointId> = BTreeSet::new();

impl<'a> View<'a> {
    pub fn alone(local: &'a State) -> View<'a> {
        View {
            local,
            shared: &EMPTY,
            suspended: &EMPTY,
            known_overlays: &NO_OVERLAYS,
            me: ALONE,
            down_inside: &NO_ENDPOINTS,
            lans: &NO_LANS,
            outages: &NO_OUTAGES,
            foreign_routes: &NO_ROUTES,
            dns_proxies: &NO_CONTAINERS,
            link_addresses: &NO_LINK_ADDRESSES,
            starting: &NO_CONTAINERS,
        }
    }

    /// Returns the local networks, followed by the cluster's networks.
    pub fn networks(self) -> impl Iterator<Item = &'a Network> + Clone + use<'a> {
        self.local.networks().chain(self.shared.networks())
    }

    pub fn network(&self, id: &NetworkId) -> Option<&'a Network> {
        self.local.network(id).or_else(|| self.shared.network(id))
    }

    /// Returns the containers that are [starting](Snapshot::starting) in only one of the two views.
    pub(crate) fn changed_starting(self, old: View<'a>) -> impl Iterator<Item = &'a Container> + use<'a> {
        self.starting.symmetric_difference(old.starting).filter_map(move |id| self.local.container(id))
    }

    /// Whether a container's published ports can forward to it through this attachment. Other nodes
    /// ([`PublishMode::Cluster`]) can use only overlay networks.
    pub fn carries_ports(self, attachment: &Attachment, mode: PublishMode) -> bool {
        let is_reached = mode == PublishMode::Host || attachment.scope == Scope::Cluster;
        match self.network(&attachment.network).map(Network::uplink) {
            Some(Uplink::Gateway) => is_reached && !attachment.is_bare,
            Some(Uplink::Lan | Uplink::Driver | Uplink::None) | None => false,
        }
    }

    /// Returns the interface that a container's published ports forward to: on its own node for [`PublishMode::Host`], and from
    /// other nodes for [`PublishMode::Cluster`]. This is the first interface that can carry them, which has the default route if
    /// any of them has.
    pub fn port_target(
        self,
        container: &Container,
        mode: PublishMode,
    ) -> Option<(&'a Endpoint, &'a Interface)> {
        self.interfaces_of(&container.id).find(|(endpoint, _)| match container.owner() {
            // A container engine has chosen this endpoint itself, even if its network is internal.
            Some(_) if mode == PublishMode::Host => {
                self.network(&endpoint.network).is_some_and(|n| n.uplink() != Uplink::Lan)
            }
            _ => container.attachment(&endpoint.network).is_some_and(|a| self.carries_ports(a, mode)),
        })
    }

    /// Returns where this node sends a network's frames for the LAN. Returns `None` if the network has no parent interface, or
    /// names a node that is not in the cluster.
    pub fn lan_location(self, network: &Network) -> Option<Location> {
        if !network.has_parent() {
            return None;
        }

        let here = Location::Port(PortId::of_lan(network.vni));
        let Some(name) = &network.options.parent_node else { return Some(here) };
        let node = self.shared.nodes().find(|node| node.info.name == *name)?;
        Some(if node.id == self.me { here } else { Location::Vtep(node.known_vtep()?) })
    }

    /// Returns the port that connects a network to a LAN, if that port is on this node.
    pub fn lan_port(self, network: &Network) -> Option<PortId> {
        let port = PortId::of_lan(network.vni);
        if self.lan_location(network) == Some(Location::Port(port)) { Some(port) } else { None }
    }

    /// Whether a network is a wire with both ends connected.
    pub fn is_full_wire(self, network: &Network) -> bool {
        let ends = match self.local.network(&network.id) {
            Some(_) => self.local.containers().filter(|c| c.attachment(&network.id).is_some()).count(),
            None => self.shared.leases_in(&network.id).count(),
        };
        network.kind == NetworkKind::Wire && ends >= network.wire_capacity()
    }

    /// Returns the endpoint's interface if vswitch itself creates it. Returns `None` if the endpoint is in a cluster network and
    /// lacks its address lease.
    pub fn interface(&self, endpoint: &'a Endpoint) -> Option<&'a Interface> {
        let interface = self.member(endpoint)?;
        let is_external = self.network(&endpoint.network).is_some_and(|n| n.uplink() == Uplink::Driver);
        if is_external { None } else { Some(interface) }
    }

    /// Returns the endpoint's interface if vswitch or a third-party driver creates it. Returns `None` if the endpoint is in a
    /// cluster network and lacks its address lease.
    pub fn member(&self, endpoint: &'a Endpoint) -> Option<&'a Interface> {
        self.granted(endpoint).filter(|interface| !interface.is_bare)
    }

    /// Returns the endpoint's interface, even if vswitch only allocates its addresses (`is_bare`). Returns `None` if the endpoint
    /// is in a cluster network and lacks its address lease.
    pub fn granted(&self, endpoint: &'a Endpoint) -> Option<&'a Interface> {
        let interface = endpoint.interface.as_ref()?;
        let in_effect =
            self.local.network(&endpoint.network).is_some() || self.is_leased(endpoint, interface);
        if in_effect { Some(interface) } else { None }
    }

    /// Returns the interface of an endpoint that lacks its address lease. Such an interface has no switch port, but stays in its
    /// container, so that the container's packets for the network cannot follow another route. A virtual machine's socket does not stay.
    pub fn dead_interface(self, endpoint: &'a Endpoint) -> Option<&'a Interface> {
        let interface = endpoint.interface.as_ref()?;
        if interface.is_bare || !self.is_unleased(endpoint) {
            return None;
        }

        let container = self.local.container(&endpoint.container)?;
        if container.kind.sockets().is_some() { None } else { Some(interface) }
    }

    fn is_leased(&self, endpoint: &Endpoint, interface: &Interface) -> bool {
        let Some(lease) = self.shared.lease(&endpoint.id) else { return false };
        lease.node == self.me && lease.network == endpoint.network && lease.addresses == interface.granted()
    }

    /// Returns the interfaces that vswitch creates for a container, sorted by interface number. An interface in a cluster network
    /// is omitted if its address lease is missing.
    pub fn interfaces_of(
        self,
        container: &ContainerId,
    ) -> impl Iterator<Item = (&'a Endpoint, &'a Interface)> + use<'a> {
        self.local.endpoints_of(container).filter_map(move |e| Some((e, self.interface(e)?)))
    }

    /// Returns the active interfaces in a network, sorted by container ID.
    pub fn interfaces_in(
        self,
        network: &NetworkId,
    ) -> impl Iterator<Item = (&'a Endpoint, &'a Interface)> + use<'a> {
        self.local.endpoints_in(network).filter_map(move |e| Some((e, self.interface(e)?)))
    }

    /// Returns this node's address leases that should be released, because no local endpoint uses them and Docker Engine has not
    /// reserved them.
    pub fn stale_leases(self) -> impl Iterator<Item = &'a Lease> + use<'a> {
        let local = self.local;
        self.shared.leases_of(self.me).filter(move |lease| !local.uses_lease(&lease.endpoint))
    }

    /// Returns the endpoints in cluster networks that have no lease. Their leases should be reserved again with the same ID and
    /// addresses.
    pub fn unleased_endpoints(self) -> impl Iterator<Item = &'a Endpoint> + use<'a> {
        let endpoints = self.local.overlays().flat_map(move |id| self.local.endpoints_in(id));
        endpoints.filter(move |endpoint| self.is_unleased(endpoint))
    }

    /// Whether an endpoint is in a cluster network and lacks its address lease.
    pub(crate) fn is_unleased(self, endpoint: &'a Endpoint) -> bool {
        endpoint.interface.is_some() && self.granted(endpoint).is_none()
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{
        Addresses, Attachment, Command, ContainerKind, CreateContainer, LabSpec, NewEndpoint, Start,
    };
    use vswitch_proto::id::{ContainerId, EndpointId};

    use super::super::names::hosts_file;
    use super::super::shared::testing::{Fleet, into};
    use super::super::testing::{Lab, id32, to};
    use super::super::{Applied, Rejected};
    use super::*;

    const ME: NodeId = NodeId(1);

    fn view<'a>(lab: &'a Lab, fleet: &'a Fleet) -> View<'a> {
        View { shared: &fleet.shared, me: ME, ..View::alone(&lab.state) }
    }

    fn leased((id, addresses): (EndpointId, Addresses)) -> NewEndpoint {
        NewEndpoint { id, lease: Some(addresses) }
    }

    fn create(
        lab: &mut Lab,
        name: &str,
        attachments: Vec<(Attachment, NewEndpoint)>,
    ) -> Result<ContainerId, Rejected> {
        let id = ContainerId(id32(lab.draw()));
        let kind = ContainerKind::Lab(LabSpec::default());
        let request = CreateContainer { id, name: name.parse().unwrap(), kind, attachments };
        lab.apply(Command::CreateContainer(request)).map(|_| id)
    }

    #[test]
    fn a_leased_endpoint_has_the_addresses_of_its_lease() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(2));
        let bridge = lab.named("bridge");
        let blue = fleet.create("blue", |r| r.ipv6 = true).unwrap();
        let lease = fleet.reserve(ME, "c", into(blue)).unwrap();
        let local = lab.endpoint_id();
        let c = fleet.shared.lease(&lease.0).unwrap().container;
        let kind = ContainerKind::Lab(LabSpec::default());
        let attachments = vec![(to(bridge), local), (into(blue), leased(lease))];
        let request = CreateContainer { id: c, name: "c".parse().unwrap(), kind, attachments };
        lab.apply(Command::CreateContainer(request)).unwrap();
        lab.start(c).unwrap();
        let interface = lab.interface(c, blue);
        assert_eq!((interface.granted(), interface.name()), (lease.1, "eth1".into()));
        assert_eq!(lab.state.endpoint_at(&c, &blue).unwrap().id, lease.0);
        assert_eq!(lab.state.overlays().collect::<Vec<_>>(), [&blue]);
        assert_eq!(view(&lab, &fleet).interfaces_of(&c).count(), 2);
        assert_eq!(
            View::alone(&lab.state).interfaces_of(&c).count(),
            1,
            "without a cluster there is no lease"
        );
        let text = hosts_file(view(&lab, &fleet), &c);
        let v6 = lease.1.ipv6.unwrap();
        assert!(text.contains(&format!("10.0.0.2\tc\n10.0.0.2\tc.blue\n{v6}\tc\n{v6}\tc.blue\n")), "{text}");

        let read = State::from_bytes(&lab.state.to_bytes()).unwrap();
        assert_eq!(read, lab.state);
        lab.exit(c).unwrap();
        assert_eq!(lab.state.overlays().count(), 0);
        assert_eq!(lab.state.container(&c).unwrap().attachments.len(), 2, "it asks for the same again");
        assert_eq!(State::from_bytes(&lab.state.to_bytes()).unwrap(), lab.state);
        let stale: Vec<_> = view(&lab, &fleet).stale_leases().map(|lease| lease.endpoint).collect();
        assert_eq!(stale, [lease.0]);
    }

    #[test]
    fn leases_are_needed_where_they_belong_and_nowhere_else() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(1));
        let (bridge, none) = (lab.named("bridge"), lab.named("none"));
        let blue = fleet.create("blue", |_| ()).unwrap();
        let lease = leased(fleet.reserve(ME, "c", into(blue)).unwrap());
        let without = NewEndpoint { lease: None, ..lease };
        let name = || "c".parse().unwrap();
        let missing = Err(Rejected::LeaseMissing { container: name(), network: blue });
        assert_eq!(create(&mut lab, "c", vec![(into(blue), without)]), missing);
        let refused = create(&mut lab, "c", vec![(to(bridge), lease)]);
        assert_eq!(refused, Err(Rejected::LeaseUnwanted { network: "bridge".parse().unwrap() }));
        let refused = create(&mut lab, "c", vec![(into(bridge), lease)]);
        assert_eq!(refused, Err(Rejected::UnknownNetwork(bridge)), "not one of the cluster's");
        assert_eq!(create(&mut lab, "c", vec![(to(blue), without)]), Err(Rejected::UnknownNetwork(blue)));
        let second = lab.endpoint_id();
        let refused = create(&mut lab, "c", vec![(into(blue), lease), (to(none), second)]);
        assert!(matches!(refused, Err(Rejected::Exclusive { .. })), "{refused:?}");
        assert_eq!(lab.state.endpoints().count(), 0, "all or nothing");

        let c = create(&mut lab, "c", vec![(into(blue), lease)]).unwrap();
        let attachment = into(blue);
        let again = lab.apply(Command::Connect { container: c, attachment, endpoint: lease });
        let network = blue.short().parse().unwrap();
        assert_eq!(again, Err(Rejected::AlreadyConnected { container: name(), network }));
        let other = NewEndpoint { id: fleet.endpoint_id(), ..lease };
        let refused = create(&mut lab, "d", vec![(into(blue), other)]);
        assert!(matches!(refused, Err(Rejected::AddressInUse { .. })), "{refused:?}");
        let refused = lab.create("n", |r| r.id = blue);
        assert_eq!(refused, Err(Rejected::IdTaken(blue.to_string())));
    }

    #[test]
    fn a_stopped_container_needs_its_lease_when_it_starts() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(1));
        let blue = fleet.create("blue", |_| ()).unwrap();
        let c = lab.run("c", vec![]).unwrap();
        lab.exit(c).unwrap();
        let unused = lab.endpoint_id();
        let connect = Command::Connect { container: c, attachment: into(blue), endpoint: unused };
        let connected = Applied::Connected { container: c, network: blue, endpoint: None };
        assert_eq!(lab.apply(connect), Ok(connected));
        assert!(matches!(lab.start(c), Err(Rejected::LeaseMissing { .. })));
        let lease = fleet.reserve(ME, "c", into(blue)).unwrap();
        let start = Command::StartContainer {
            container: c,
            endpoints: vec![leased(lease)],
            start: Start::Asked,
            ports: vec![],
        };
        lab.apply(start).unwrap();
        assert_eq!(lab.interface(c, blue).granted(), lease.1);
        fleet.release(ME, lease.0).unwrap();
        let lost: Vec<_> = view(&lab, &fleet).unleased_endpoints().map(|e| e.id).collect();
        assert_eq!(lost, [lease.0]);
        lab.disconnect(c, blue).unwrap();
        assert_eq!(lab.state.endpoints().count(), 0);
    }

    #[test]
    fn a_name_that_this_node_and_the_cluster_have_is_ambiguous() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(1));
        let here = lab.create("blue", |_| ()).unwrap();
        let shared = fleet.create("blue", |_| ()).unwrap();
        let c = lab.run("c", vec![to(here)]).unwrap();
        let refused = view(&lab, &fleet).find_network("blue").unwrap_err();
        let message = refused.to_string();
        assert!(message.contains(&here.short()) && message.contains(&shared.short()), "{message}");
        assert_eq!(view(&lab, &fleet).find_network_here_first("blue").map(|n| n.id), Ok(here));
        assert_eq!(view(&lab, &fleet).find_network(&shared.to_string()).map(|n| n.id), Ok(shared));
        assert_eq!(view(&lab, &fleet).find_attached(&c, "blue"), Ok(here));
    }

    #[test]
    fn a_container_of_another_node_is_said_to_be_there() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(2));
        let blue = fleet.create("blue", |_| ()).unwrap();
        let here = lab.run("here", vec![]).unwrap();
        for (node, name) in [(ME, "here"), (NodeId(2), "here"), (NodeId(2), "there")] {
            fleet.reserve(node, name, into(blue)).unwrap();
        }
        let view = view(&lab, &fleet);
        assert_eq!(view.find_container("here").map(|found| found.id), Ok(here));
        for reference in ["there", "/there"] {
            let told = view.find_container(reference).unwrap_err().to_string();
            assert!(told.starts_with("container there is on node host2: run this command there"), "{told}");
        }
        let unknown = view.find_container("nowhere").unwrap_err().to_string();
        assert!(unknown.starts_with("no such container: nowhere"), "{unknown}");
    }

    #[test]
    fn a_name_on_another_node_is_not_taken_for_the_prefix_of_an_id() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(2));
        let blue = fleet.create("blue", |_| ()).unwrap();
        let id: ContainerId = format!("{:0<64}", "db").parse().unwrap();
        lab.container_with_id(id, "here", ContainerKind::Lab(LabSpec::default()), vec![]).unwrap();
        fleet.reserve(NodeId(2), "db", into(blue)).unwrap();
        let view = view(&lab, &fleet);
        for told in [view.find_container("db").unwrap_err(), view.find_object("db").unwrap_err()] {
            assert!(told.to_string().starts_with("container db is on node host2"), "{told}");
        }
        assert_eq!(view.find_container("db0").map(|found| found.id), Ok(id));
    }

    #[test]
    fn predefined_networks_are_those_of_this_node() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(1));
        let blue = fleet.create("blue", |_| ()).unwrap();
        let shadowed = fleet.create("bridge", |_| ()).unwrap();
        let found = |lab: &Lab, fleet: &Fleet, name: &str| view(lab, fleet).find_network(name).map(|n| n.id);
        assert_eq!(found(&lab, &fleet, "blue"), Ok(blue));
        assert_eq!(found(&lab, &fleet, &blue.short()), Ok(blue));
        assert_eq!(found(&lab, &fleet, "bridge"), Ok(lab.named("bridge")));
        assert_eq!(found(&lab, &fleet, &shadowed.to_string()), Ok(shadowed));
        let missing = found(&lab, &fleet, "red").unwrap_err();
        assert_eq!(missing.to_string(), "network red not found: see `vswitchctl network ls`");
        let lease = leased(fleet.reserve(ME, "c", into(blue)).unwrap());
        let c = create(&mut lab, "c", vec![(into(blue), lease)]).unwrap();
        let attached = |reference: &str| view(&lab, &fleet).find_attached(&c, reference);
        assert_eq!((attached("blue"), attached(&blue.short())), (Ok(blue), Ok(blue)));
        assert_eq!(lab.state.find_attached(&c, &blue.short()), Ok(blue), "as what is left of a network");
    }
}
