//! The commands that users give: when each must succeed, how it changes the model, and its command line.

use super::hosts::{HOSTS, HostId};
use super::model::{
    Container, ContainerId, ContainerKind, Impairment, Link, Model, Network, NetworkId, NetworkKind, Port,
    ipv4,
};
use super::probes::SERVER_PORT;

/// Limits that keep the checks fast, and make containers meet in the same networks. Both include the three that always exist.
const NETWORKS_MAX: usize = 10;
const CONTAINERS_MAX: usize = 15;

const LINKS_MAX: usize = 3;
const PORTS_MAX: usize = 2;

/// An impairment that loses nothing, and the script that writes its files: a changing delay, and a trace of 1.2 Gbit/s.
const DELAY: &str =
    "set --delay=2ms --limit=10000 --codel-target=10s --schedule=/tmp/schedule --trace=/tmp/trace";
pub const WRITE_IMPAIRMENT_FILES: &str = "printf '50ms delay 1ms jitter 1ms\\n100ms repeat\\n' >/tmp/schedule; seq 100 | sed 's/.*/1/' >/tmp/trace";

/// File from which a host reads its join token.
pub const TOKEN_FILE: &str = "/tmp/token";

#[derive(Debug, Clone)]
pub enum Command {
    CreateNetwork(Network),
    RemoveNetwork(NetworkId, HostId),
    /// Runs a container, adopts a namespace or adds a guest.
    Create {
        host: HostId,
        kind: ContainerKind,
        networks: Vec<NetworkId>,
        port: Option<Port>,
    },
    Remove(ContainerId),
    Stop(ContainerId),
    Start(ContainerId),
    Restart(ContainerId),
    Rename(ContainerId, String),
    Connect(ContainerId, NetworkId),
    Disconnect(ContainerId, NetworkId),
    Publish(ContainerId, Port),
    Unpublish(ContainerId, Port),
    Impair(ContainerId, NetworkId, Option<Impairment>),
    SetLink {
        container: ContainerId,
        network: NetworkId,
        is_down: bool,
    },
    Leave(HostId),
    Join(HostId),
    /// Joins from behind a NAT that lets no connection in.
    JoinBehindNat(HostId),
}

/// Returns the name that a container has when it is created. The namespace of an adopted container or a guest keeps that name.
pub fn first_name(id: ContainerId) -> String {
    format!("c{id}")
}

impl Command {
    /// Returns the host on which the command is given.
    pub fn host(&self, model: &Model) -> HostId {
        match self {
            Command::CreateNetwork(Network { host, .. })
            | Command::RemoveNetwork(_, host)
            | Command::Create { host, .. }
            | Command::Leave(host)
            | Command::Join(host)
            | Command::JoinBehindNat(host) => *host,
            Command::Remove(container)
            | Command::Stop(container)
            | Command::Start(container)
            | Command::Restart(container)
            | Command::Rename(container, _)
            | Command::Connect(container, _)
            | Command::Disconnect(container, _)
            | Command::Publish(container, _)
            | Command::Unpublish(container, _)
            | Command::Impair(container, ..)
            | Command::SetLink { container, .. } => model.containers[container].host,
        }
    }

    /// Whether the command must succeed in this state. Only such commands are given.
    pub fn is_allowed(&self, model: &Model) -> bool {
        let host = self.host(model);
        let of = |id: &ContainerId| &model.containers[id];
        let is_healthy = model.fault.is_none();
        let is_allowed = match self {
            Command::CreateNetwork(network) => can_create_network(model, network),
            Command::RemoveNetwork(id, _) => {
                let is_unused = *id >= HOSTS.len() && model.attached(*id).next().is_none();
                is_healthy && is_unused && model.is_visible(&model.networks[id], host)
            }
            Command::Create { kind, networks, port, .. } => can_create(model, host, *kind, networks, *port),
            Command::Remove(id) => of(id).kind != ContainerKind::Host,
            Command::Stop(id) => of(id).has_process() && of(id).run.is_some(),
            Command::Start(id) => of(id).run.is_none() && can_start(model, of(id)),
            Command::Restart(id) => of(id).has_process() && can_start(model, of(id)),
            Command::Rename(id, name) => {
                of(id).kind != ContainerKind::Host
                    && model.containers.values().all(|other| other.name != *name)
            }
            Command::Connect(id, network) => can_connect(model, of(id), *network),
            Command::Disconnect(id, network) => of(id).link(*network).is_some(),
            Command::Publish(id, port) => {
                let has_room = of(id).kind != ContainerKind::Host && of(id).ports.len() < PORTS_MAX;
                let has_cluster_port = of(id).ports.iter().chain([port]).any(|port| port.is_cluster_wide);
                let can_publish =
                    of(id).ports.iter().chain([port]).all(|port| model.can_publish(of(id), *port));
                has_room && can_publish && (!has_cluster_port || model.has_quorum(host))
            }
            Command::Unpublish(id, port) => of(id).ports.contains(port),
            Command::Impair(id, network, new) => {
                of(id).link(*network).is_some_and(|link| link.impairment != *new)
            }
            Command::SetLink { container, network, is_down } => {
                of(container).link(*network).is_some_and(|link| link.is_down != *is_down)
            }
            Command::Leave(_) => {
                let has_three_voters = model.voters().count() == HOSTS.len();
                is_healthy && has_three_voters && !model.bridges_lan(host)
            }
            Command::Join(_) | Command::JoinBehindNat(_) => is_healthy && !model.members.contains(&host),
        };
        is_allowed && model.is_daemon_running(host)
    }

    /// Returns the commands that the manual says to give before this one.
    pub fn preparation(&self, model: &Model) -> Vec<Command> {
        let Command::Leave(host) = self else { return Vec::new() };
        let here = model.containers.iter().filter(|(_, container)| container.host == *host);
        here.flat_map(|(id, container)| container.links.iter().map(move |link| (*id, link.network)))
            .filter(|(_, network)| model.networks[network].is_cluster_wide())
            .map(|(id, network)| Command::Disconnect(id, network))
            .collect()
    }

    pub fn apply(&self, model: &mut Model) {
        match self {
            Command::CreateNetwork(network) => {
                model.networks.insert(model.next_network, network.clone());
                model.next_network += 1;
            }
            Command::RemoveNetwork(id, _) => drop(model.networks.remove(id)),
            Command::Create { host, kind, networks, port } => {
                let id = model.next_container;
                model.next_container += 1;
                model.containers.insert(id, new_container(*host, *kind));
                Command::Rename(id, first_name(id)).apply(model);
                networks.iter().for_each(|network| Command::Connect(id, *network).apply(model));
                port.iter().for_each(|port| Command::Publish(id, *port).apply(model));
                Command::Start(id).apply(model);
            }
            Command::Remove(id) => drop(model.containers.remove(id)),
            Command::Stop(id) => container(model, id).run = None,
            Command::Start(id) | Command::Restart(id) => {
                container(model, id).run = Some(new_serial(model));
                for index in 0..model.containers[id].links.len() {
                    container(model, id).links[index].serial = new_serial(model);
                }
            }
            Command::Rename(id, name) => {
                model.used_names.insert(name.clone());
                container(model, id).name.clone_from(name);
            }
            Command::Connect(id, network) => {
                let link =
                    Link { network: *network, serial: new_serial(model), is_down: false, impairment: None };
                container(model, id).links.push(link);
            }
            Command::Disconnect(id, network) => {
                container(model, id).links.retain(|link| link.network != *network);
            }
            Command::Publish(id, port) => {
                model.used_ports.push(*port);
                container(model, id).ports.push(*port);
            }
            Command::Unpublish(id, port) => container(model, id).ports.retain(|other| other != port),
            Command::Impair(id, network, impairment) => link(model, id, network).impairment = *impairment,
            Command::SetLink { container, network, is_down } => {
                link(model, container, network).is_down = *is_down;
            }
            Command::Leave(host) => {
                model.members.remove(host);
                model.behind_nat.remove(host);
            }
            Command::Join(host) | Command::JoinBehindNat(host) => {
                model.members.insert(*host);
                model.behind_nat.extend(matches!(self, Command::JoinBehindNat(_)).then_some(*host));
            }
        }
    }

    /// Returns the arguments of `vswitchctl`, separated by spaces.
    pub fn line(&self, model: &Model) -> String {
        let name = |id: &ContainerId| model.containers[id].reference();
        let net = |id: &NetworkId| &model.networks[id].name;
        match self {
            Command::CreateNetwork(network) => create_network_line(model, network),
            Command::RemoveNetwork(id, _) => format!("network rm {}", net(id)),
            Command::Create { kind, networks, port, .. } => create_line(model, *kind, networks, *port),
            Command::Remove(id) => format!("rm -f {}", name(id)),
            Command::Stop(id) => format!("stop -t 0 {}", name(id)),
            Command::Start(id) => format!("start {}", name(id)),
            Command::Restart(id) => format!("restart -t 0 {}", name(id)),
            Command::Rename(id, new) => format!("rename {} {new}", name(id)),
            Command::Connect(id, network) if name(id) == "host" && model.networks[network].is_wire() => {
                format!("network connect --interface=wire{network} {} host", net(network))
            }
            Command::Connect(id, network) => {
                let alias = model.networks[network].alias(model.containers[id].kind);
                let option = alias.map(|alias| format!(" --alias={alias}")).unwrap_or_default();
                format!("network connect{option} {} {}", net(network), name(id))
            }
            Command::Disconnect(id, network) => format!("network disconnect {} {}", net(network), name(id)),
            Command::Publish(id, port) => format!("port add {} {}", name(id), publish_value(*port)),
            Command::Unpublish(id, port) => {
                format!("port rm {} {}/{}", name(id), port.number, protocol(*port))
            }
            Command::Impair(id, network, impairment) => {
                let verb = match impairment {
                    Some(Impairment::Delay) => DELAY,
                    Some(Impairment::TotalLoss) => "set --loss=100%",
                    None => "rm",
                };
                format!("impair {verb} {}:{}", name(id), net(network))
            }
            Command::SetLink { container, network, is_down } => {
                format!("link {} {}:{}", if *is_down { "down" } else { "up" }, name(container), net(network))
            }
            Command::Leave(_) => "cluster leave".into(),
            Command::Join(_) | Command::JoinBehindNat(_) => {
                let member = model.hosts.node_address(*model.voters().next().unwrap());
                format!("cluster join --token-file={TOKEN_FILE} {member}")
            }
        }
    }
}

fn can_create_network(model: &Model, network: &Network) -> bool {
    let has_veth = |host: HostId| model.hosts.variants[host].has_veth;
    let has_parents = if network.kind == NetworkKind::ClusterLan {
        HOSTS.into_iter().all(has_veth)
    } else {
        has_veth(network.host)
    };
    // An interface can be the parent of only one network.
    let is_lan_free = model.fault.is_none() && !model.networks.values().any(Network::is_lan);
    model.networks.len() < NETWORKS_MAX
        && (!network.is_cluster_wide() || model.has_quorum(network.host))
        && (!network.is_lan() || has_parents && is_lan_free && !model.needs_encryption(network, network.host))
}

fn can_create(
    model: &Model,
    host: HostId,
    kind: ContainerKind,
    networks: &[NetworkId],
    port: Option<Port>,
) -> bool {
    let mut new = new_container(host, kind);
    for network in networks {
        if !can_connect(model, &new, *network) {
            return false;
        }
        new.links.push(Link { network: *network, serial: 0, is_down: false, impairment: None });
    }
    new.ports.extend(port);
    // The namespaces that the test creates belong to root.
    let is_out_of_reach = kind == ContainerKind::Adopted && model.hosts.variants[host].is_rootless;
    model.containers.len() < CONTAINERS_MAX && !is_out_of_reach && can_start(model, &new)
}

fn can_start(model: &Model, container: &Container) -> bool {
    if let ContainerKind::Sharing(main) = container.kind {
        let is_suitable = |main: &Container| {
            main.host == container.host && main.kind == ContainerKind::Plain && main.run.is_some()
        };
        return model.containers.get(&main).is_some_and(is_suitable);
    }
    container.links.iter().all(|link| is_usable(model, link.network, container))
        && container.ports.iter().all(|port| model.can_publish(container, *port))
}

fn can_connect(model: &Model, container: &Container, id: NetworkId) -> bool {
    let network = &model.networks[&id];
    let is_rootless = model.hosts.variants[container.host].is_rootless;
    container.has_own_interfaces()
        && container.links.len() < LINKS_MAX
        && container.link(id).is_none()
        && is_usable(model, id, container)
        && !(network.is_wire() && model.attached(id).count() == 2)
        && !(container.kind == ContainerKind::Host && (network.is_lan() || is_rootless))
}

/// Whether a container can get an endpoint in a network.
fn is_usable(model: &Model, id: NetworkId, container: &Container) -> bool {
    let (network, host) = (&model.networks[&id], container.host);
    let can_use_spare =
        model.spares.contains(&(host, id)) && !container.ports.iter().any(|port| port.is_cluster_wide);
    let is_affected = |host| model.fault.is_some_and(|fault| fault.affects(host));
    // A node that is cut off cannot release its end of a wire, so the wire may be full although the model has room.
    let may_be_full = network.kind == NetworkKind::OverlayWire && model.fault.is_some();
    model.is_visible(network, host)
        && (!network.is_cluster_wide() || model.has_quorum(host) || can_use_spare)
        && !model.needs_encryption(network, host)
        && !(network.is_lan() && is_affected(host))
        && !may_be_full
}

fn new_container(host: HostId, kind: ContainerKind) -> Container {
    Container { name: String::new(), host, kind, run: None, links: Vec::new(), ports: Vec::new() }
}

fn new_serial(model: &mut Model) -> usize {
    model.last_serial += 1;
    model.last_serial
}

fn container<'a>(model: &'a mut Model, id: &ContainerId) -> &'a mut Container {
    model.containers.get_mut(id).unwrap()
}

fn link<'a>(model: &'a mut Model, id: &ContainerId, network: &NetworkId) -> &'a mut Link {
    container(model, id).links.iter_mut().find(|link| link.network == *network).unwrap()
}

fn create_network_line(model: &Model, network: &Network) -> String {
    let id = model.next_network;
    let has_tunnels =
        matches!(network.kind, NetworkKind::Overlay | NetworkKind::OverlayWire | NetworkKind::BridgedLan);
    // A public host that is not a member could not join if the network left the choice open.
    let may_be_public = has_tunnels && HOSTS.into_iter().any(|host| model.hosts.is_public(host));

    let kind = match network.kind {
        NetworkKind::Bridge => "-d bridge",
        NetworkKind::Overlay => "-d overlay",
        NetworkKind::LocalWire => "--wire",
        NetworkKind::OverlayWire => "-d overlay --wire",
        NetworkKind::LocalLan => "-d macvlan -o parent=u0",
        NetworkKind::ClusterLan => "-d macvlan --scope=swarm -o parent=u0",
        NetworkKind::BridgedLan => "-d overlay -o parent=u0",
    };
    let options = [
        (network.has_gateway(), format!(" --subnet={}/24", ipv4(id, 0))),
        (network.is_lan() && !network.has_dhcp, " --subnet=10.8.0.0/24 --ip-range=10.8.0.192/27".into()),
        (network.has_ipv6, format!(" --ipv6 --subnet=fd10:{id}::/64")),
        (network.is_internal, " --internal".into()),
        (network.is_encrypted && !model.encrypts_by_default(), " -o encrypted".into()),
        (!network.is_encrypted && may_be_public, " -o encrypted=false".into()),
    ];
    let options: String = options.into_iter().filter(|(is_set, _)| *is_set).map(|(_, text)| text).collect();
    format!("network create {kind}{options} {}", network.name)
}

fn create_line(model: &Model, kind: ContainerKind, networks: &[NetworkId], port: Option<Port>) -> String {
    let name = first_name(model.next_container);
    let mut options = vec![format!("--name={name}")];
    options.extend(networks.iter().map(|id| &model.networks[id]).map(|network| match network.alias(kind) {
        Some(alias) => format!("--network=name={},alias={alias}", network.name),
        None => format!("--network={}", network.name),
    }));
    options.extend(port.map(|port| format!("-p {}", publish_value(port))));
    let options = options.join(" ");
    match kind {
        ContainerKind::Plain => format!("run -d {options} sleep 100000"),
        ContainerKind::Sharing(main) => {
            format!("run -d {options} --network=container:{} sleep 100000", model.containers[&main].name)
        }
        ContainerKind::HostNetwork => format!("run -d {options} --network=host sleep 100000"),
        ContainerKind::Adopted => format!("adopt --netns=/run/netns/{name} {options}"),
        ContainerKind::Guest => format!("vm add --stream {options}"),
        ContainerKind::Host => unreachable!("the hosts exist from the start"),
    }
}

fn protocol(port: Port) -> &'static str {
    if port.is_udp { "udp" } else { "tcp" }
}

fn publish_value(port: Port) -> String {
    let mode = if port.is_cluster_wide { "cluster" } else { "host" };
    format!("published={},target={SERVER_PORT},protocol={},mode={mode}", port.number, protocol(port))
}
