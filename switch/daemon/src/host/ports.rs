//! Publishes the ports of this host's containers.
//!
//! A port is bound before the change that publishes it is committed ([`reserve`]), so it cannot be given to two containers, or to
//! a container and another program. The job that applies the change ([`publish`]) hands the sockets to the data plane, and
//! binds them again after the daemon restarts, unless the previous daemon [passed them on](handover). If another program has taken a
//! port in the meantime, the container keeps running without it, the problem is reported, and the job is retried until the port is
//! free. For containers on other nodes, such a port is [blocked](remote) instead.
//!
//! For Podman containers, Podman binds the ports and the daemon [takes them over](podman).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, sockopt};
use vswitch_dataplane::worker::Dataplane;
use vswitch_gateway::{Listener, Publication, TargetPorts};
use vswitch_proto::api::{Error, ErrorKind, ProblemArea, Severity};
use vswitch_proto::command::{PortRange, PortRequest, Protocol, PublishMode, PublishedPort, Runtime};
use vswitch_proto::id::{ContainerId, Name, PortId};
use vswitch_proto::port_syntax;

use super::docker_user;
use super::error::HostError;
use crate::handover;
use crate::shared::published::{BoundPort, Open, Reserved, duplicate};
use crate::shared::udp_clients::{self, ContainerClients};
use crate::shared::{Daemon, error};
use podman::PodmanSockets;
use process::port_user;
use vswitch_state::plan::Attach;
use vswitch_state::{Holder, PUBLISHED_MAX, PortHolders, PortIndex, Rejected, View, of_cluster};

pub mod podman;
mod process;
pub mod remote;
pub mod spare;
pub mod time_wait;

/// Maximum number of attempts to find a port that is free for both IPv4 and IPv6.
const ATTEMPTS: usize = 64;

const WILDCARDS: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

/// Lowest port that unprivileged programs may bind, by the kernel's default.
const UNPRIVILEGED: u16 = 1024;

/// Text that error messages use for the process that occupies a port, if the daemon is not permitted to identify it.
const UNKNOWN: &str = "another program on this host";

/// The end of every message about a port that this node cannot open for a container on another node.
const OPT_OUT: &str = "; if this node need not serve the port, set `no-cluster-ports = true` in its configuration, or publish the \
    port only on other nodes with `node=NAME`";

#[derive(Debug, thiserror::Error)]
enum BindError {
    #[error(transparent)]
    Published(Rejected),
    #[error("port {port} is in use by {}: choose another port, or stop that program", process.as_deref().unwrap_or(UNKNOWN))]
    InUse { port: u16, process: Option<String> },
    #[error("host port {0} is mapped to two container ports: choose a different host port for one of them")]
    Twice(u16),
    #[error(
        "host port {port} is already published on {address} for this container: remove that mapping first, or choose a \
         different host port"
    )]
    AlreadyPublished { port: u16, address: IpAddr },
    #[error("every port in the range {0} is in use: choose a different range")]
    RangeInUse(PortRange),
    #[error("this host has no free port left: publish fewer ports")]
    NoneFree,
    #[error(
        "vswitchd is not permitted to bind port {0}: choose port {UNPRIVILEGED} or higher, give vswitchd \
         CAP_NET_BIND_SERVICE, or lower the sysctl net.ipv4.ip_unprivileged_port_start"
    )]
    Denied(u16),
    #[error("{0} is not an address of this host: choose another address, or omit it")]
    NoAddress(IpAddr),
    #[error("cannot listen on port {port}: {source}")]
    Failed { port: u16, source: io::Error },
}

impl BindError {
    fn new(wanted: SocketAddr, source: io::Error) -> BindError {
        let port = wanted.port();
        match source.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EADDRINUSE) => BindError::InUse { port, process: None },
            Some(Errno::EACCES) => BindError::Denied(port),
            Some(Errno::EADDRNOTAVAIL) => BindError::NoAddress(wanted.ip()),
            _ => BindError::Failed { port, source },
        }
    }

    /// Adds the process that is using the port to an `InUse` error. This requires a scan of all processes.
    fn named(self, protocol: Protocol, host_ip: IpAddr) -> BindError {
        match self {
            BindError::InUse { port, process: None } => {
                BindError::InUse { port, process: port_user(protocol, SocketAddr::new(host_ip, port)) }
            }
            error => error,
        }
    }

    fn kind(&self) -> ErrorKind {
        match self {
            BindError::Published(_)
            | BindError::InUse { .. }
            | BindError::RangeInUse(_)
            | BindError::NoneFree => ErrorKind::Conflict,
            BindError::NoAddress(_) | BindError::Twice(_) | BindError::AlreadyPublished { .. } => {
                ErrorKind::Invalid
            }
            BindError::Denied(_) | BindError::Failed { .. } => ErrorKind::Failed,
        }
    }
}

pub struct Publisher {
    pub container: ContainerId,
    pub name: Name,
    pub runtime: Option<Runtime>,
}

struct Claim<'a> {
    daemon: &'a Daemon,
    container: ContainerId,
    /// The ports that the container already publishes.
    own: PortIndex<&'a PublishedPort>,
    others: PortHolders<'a>,
    /// The protocol, requested address and host port of the earlier requests of this reservation.
    found: BTreeSet<(Protocol, Option<IpAddr>, u16)>,
    kept: Option<&'a PodmanSockets>,
}

impl Claim<'_> {
    /// Returns the ports that the container already publishes on a host port.
    fn published(&self, protocol: Protocol, host_port: u16) -> impl Iterator<Item = &PublishedPort> {
        self.own.get((protocol, host_port)).copied()
    }

    fn has(&self, wanted: &PublishedPort) -> bool {
        self.published(wanted.protocol, wanted.host_port).any(|port| port.overlaps(wanted))
    }

    /// Checks that no other container has published or reserved a conflicting port.
    fn check_others(&self, wanted: &PublishedPort) -> Result<(), BindError> {
        let holder = self.others.of(wanted).map(|holder| holder.name.clone());
        let holder =
            holder.or_else(|| self.daemon.host_ports.published.reserved_for(&self.container, wanted));
        let Some(container) = holder else { return Ok(()) };
        let holder = Holder { container, node: None };
        Err(BindError::Published(Rejected::PortPublished { port: wanted.host_port, holder }))
    }
}

/// Reserves host ports for a container by binding sockets to them. The sockets are used once the change that publishes the ports
/// is applied. For a Podman container that has not started yet, the ports are only checked and then released, so that Podman can
/// bind them. A port that is meant only for other nodes gets no socket.
///
/// # Errors
/// Fails if a port is in use or not permitted. In that case no port stays bound.
pub async fn reserve(
    daemon: &Arc<Daemon>,
    Publisher { container, name, runtime }: Publisher,
    requests: Vec<PortRequest>,
) -> Result<Reserved, Error> {
    if requests.is_empty() {
        return Ok(daemon.host_ports.published.reserve(container, name, Vec::new(), Vec::new()));
    }

    daemon
        .blocking(move |daemon| {
            let state = daemon.state();
            let kept = kept(&container, runtime);
            let own = PortIndex::of(state.container(&container).into_iter().flat_map(|found| &found.ports));
            let others = state.port_holders(&container);
            let mut claim =
                Claim { daemon, container, own, others, found: BTreeSet::new(), kept: kept.as_ref() };
            let mut sockets: Vec<BoundPort> = Vec::new();
            let mut elsewhere: Vec<PublishedPort> = Vec::new();
            let seen = daemon.snapshot();

            for request in &requests {
                check_nodes(seen.view(), request)?;
                if let Some(range) = request.host_ports.filter(|_| !seen.view().is_among(&request.nodes)) {
                    if let Some(conflict) =
                        own_conflict(claim.published(request.protocol, range.first), request, range.first)
                    {
                        return Err(error(conflict.kind(), conflict.to_string()));
                    }
                    for port in WILDCARDS.map(|ip| request.published_at(ip, range.first)) {
                        claim.check_others(&port).map_err(|e| error(e.kind(), e.to_string()))?;
                        elsewhere.push(port);
                    }
                    continue;
                }

                let own = sockets.iter().map(|bound| &bound.port);
                let host_ip = request.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
                let found = find(request, &claim).map_err(|error| match error {
                    BindError::InUse { port, .. } => {
                        own_conflict(own.chain(claim.published(request.protocol, port)), request, port)
                            .unwrap_or_else(|| error.named(request.protocol, host_ip))
                    }
                    error => error,
                });
                let found = found.map_err(|e| error(e.kind(), e.to_string()))?;
                claim.found.extend(
                    found.iter().map(|bound| (request.protocol, request.host_ip, bound.port.host_port)),
                );
                sockets.extend(found);

                if sockets.len() > PUBLISHED_MAX {
                    return Err(error(ErrorKind::Invalid, Rejected::TooManyPorts(name).to_string()));
                }
            }

            if kept.is_some_and(|kept| kept.process.is_none()) {
                sockets.clear();
                elsewhere.clear();
            }
            Ok(daemon.host_ports.published.reserve(container, name, sockets, elsewhere))
        })
        .await
}

/// Returns the error for a request whose host port conflicts with one of the container's `own` ports, if it does.
fn own_conflict<'a>(
    own: impl IntoIterator<Item = &'a PublishedPort>,
    request: &PortRequest,
    host_port: u16,
) -> Option<BindError> {
    let addresses = request.host_ip.as_ref().map_or(&WILDCARDS[..], std::slice::from_ref);
    let wanted: Vec<PublishedPort> =
        addresses.iter().map(|&ip| request.published_at(ip, host_port)).collect();
    let conflict = own.into_iter().find(|own| wanted.iter().any(|port| own.overlaps(port)))?;

    if conflict.container_port == request.container_port {
        Some(BindError::AlreadyPublished { port: host_port, address: conflict.host_ip })
    } else {
        Some(BindError::Twice(host_port))
    }
}

/// Checks the nodes to which a request limits a port. One existing node is enough, so that a container can
/// still start after another one has left the cluster.
fn check_nodes(view: View<'_>, request: &PortRequest) -> Result<(), Error> {
    port_syntax::check_nodes(request).map_err(|message| error(ErrorKind::Invalid, message))?;
    let Some(first) = request.nodes.first() else { return Ok(()) };

    if !view.shared.nodes().any(|node| request.nodes.contains(&node.info.name)) {
        let message = format!(
            "cannot publish a port on node {first}, which is not in the cluster: see `vswitchctl node ls`"
        );
        return Err(error(ErrorKind::NotFound, message));
    }

    Ok(())
}

fn kept(container: &ContainerId, runtime: Option<Runtime>) -> Option<PodmanSockets> {
    (runtime == Some(Runtime::Podman)).then(|| PodmanSockets::of(container))
}

/// Binds the sockets for a port to be published. Uses the first free host port in the requested range, or any free port if the
/// request has no range.
fn find(request: &PortRequest, claim: &Claim<'_>) -> Result<Vec<BoundPort>, BindError> {
    let Some(range) = request.host_ports else {
        // The kernel picks a port that is free for the first address only, so retry if it is in use for the second.
        let found = (0..ATTEMPTS).find_map(|_| match bind(request, 0, claim) {
            Err(error) if error.kind() == ErrorKind::Conflict => None,
            bound => Some(bound),
        });
        return found.unwrap_or(Err(BindError::NoneFree));
    };

    if range.first == range.last {
        return bind(request, range.first, claim);
    }

    // A failed bind waits for the workers, so do not try the ports that earlier requests have taken from the same range.
    let is_untried =
        |host_port: &u16| !claim.found.contains(&(request.protocol, request.host_ip, *host_port));
    for host_port in (range.first..=range.last).filter(is_untried) {
        match bind(request, host_port, claim) {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            outcome => return outcome,
        }
    }
    Err(BindError::RangeInUse(range))
}

/// Binds `host_port` on the requested host address, or on the IPv4 and IPv6 wildcard addresses if the request has none. Port 0
/// selects any free port.
fn bind(request: &PortRequest, mut host_port: u16, claim: &Claim<'_>) -> Result<Vec<BoundPort>, BindError> {
    let addresses = request.host_ip.as_ref().map_or(&WILDCARDS[..], std::slice::from_ref);
    let mut sockets = Vec::new();

    for &host_ip in addresses {
        let mut port = request.published_at(host_ip, host_port);
        if host_port != 0 {
            claim.check_others(&port)?;
        }
        // The container already has this port, and opening it again would close its connections.
        if claim.has(&port) {
            return Err(BindError::InUse { port: host_port, process: None });
        }

        let socket = match open(claim.daemon, &port, claim.kept) {
            Err(e) if request.host_ip.is_none() && host_ip.is_ipv6() && is_no_ipv6(&e) => continue,
            opened => opened.map_err(|e| BindError::new(port.host(), e))?,
        };
        let bound = address_of(&socket).map_err(|e| BindError::new(port.host(), e))?;
        (host_port, port.host_port) = (bound.port(), bound.port());

        claim.check_others(&port)?;
        sockets.push(BoundPort { port, socket: Arc::new(socket) });
    }

    Ok(sockets)
}

/// Returns whether this host supports publishing ports on IPv6 addresses.
pub fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).map_or_else(|error| !is_no_ipv6(&error), |_| true)
}

fn is_no_ipv6(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL))
}

/// Opens a listening socket for a published port, or duplicates the socket that Podman or the previous daemon has bound.
fn open(daemon: &Daemon, port: &PublishedPort, kept: Option<&PodmanSockets>) -> io::Result<Listener> {
    if let Some(socket) = kept.and_then(|kept| kept.socket(port)) {
        return Ok(socket);
    }

    // The replicas of a cluster-wide port need separate sockets, and can bind them next to the inherited ones.
    if port.mode == PublishMode::Host
        && let Some(socket) = handover::duplicate_socket(port)?
    {
        return Ok(socket);
    }

    let family = if port.host_ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let kind = match port.protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
    };
    let socket: OwnedFd =
        socket::socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;

    if port.host_ip.is_ipv6() {
        socket::setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    }
    if port.mode == PublishMode::Cluster {
        // Each container that serves a cluster-wide port has its own socket, and the kernel distributes clients among them.
        socket::setsockopt(&socket, sockopt::ReusePort, &true)?;
    }
    if port.protocol == Protocol::Tcp {
        // Allow binding while old connections on the port are still closing.
        socket::setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    }

    let bind = || socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(port.host()));
    bind().or_else(|errno| match errno {
        Errno::EADDRINUSE => {
            // A container's outbound flow may be using the port. Ignore errors here: an unresponsive worker is reported on its
            // next use.
            let _ = daemon.dataplane.release_host_port(port.host_port);
            bind()
        }
        errno => Err(errno),
    })?;

    Ok(match port.protocol {
        Protocol::Tcp => {
            // Drop incoming packets for now. Otherwise the kernel would complete handshakes before a worker can check that the
            // container accepts the connection. Clients retry a second later. A rootless daemon cannot use this filter.
            if !vswitch_sys::features::is_in_user_namespace() {
                let _ = vswitch_sys::tcp::drop_all_packets(&socket);
            }

            // A listening socket takes its share of the clients of its replicas, and would lose them if it was only a reservation.
            let has_replica =
                || daemon.host_ports.published.has_socket_like(port) || handover::has_socket(port);
            if !spare::is_shareable(port) || !has_replica() {
                socket::listen(&socket, Backlog::MAXALLOWABLE)?;
            }
            Listener::Tcp(TcpListener::from(socket))
        }
        Protocol::Udp => Listener::Udp(UdpSocket::from(socket)),
    })
}

fn address_of(socket: &Listener) -> io::Result<SocketAddr> {
    match socket {
        Listener::Tcp(listener) => listener.local_addr(),
        Listener::Udp(socket) => socket.local_addr(),
    }
}

fn hand_over(dataplane: &Dataplane, to: PortId, sockets: &[BoundPort]) -> Result<(), String> {
    let publication = |bound: &BoundPort| {
        let listener = duplicate(&bound.socket)?;
        if let Listener::Tcp(socket) = &listener
            && spare::is_shareable(&bound.port)
        {
            socket::listen(socket, Backlog::MAXALLOWABLE)?;
        }
        Ok(Publication { listener, container_port: bound.port.container_port })
    };

    // Podman may use one dual-stack socket for two of the ports.
    let mut known = BTreeSet::new();
    let name =
        |bound: &BoundPort| (bound.port.protocol, bound.port.container_port, address_of(&bound.socket).ok());
    let different = sockets.iter().filter(|bound| known.insert(name(bound)));
    let publications: io::Result<Vec<Publication>> = different.map(publication).collect();
    let publications =
        publications.map_err(|error| format!("cannot publish the container's ports: {error}"))?;

    dataplane.publish_ports(to, publications).map_err(|error| error.to_string())
}

/// Opens a container's published ports, and closes those that it no longer publishes.
///
/// # Errors
/// Fails if a port cannot be opened. The other ports are still opened.
pub async fn publish(
    daemon: &Arc<Daemon>,
    container: ContainerId,
    to: PortId,
    ports: Vec<PublishedPort>,
) -> Result<(), HostError> {
    if to.is_remote() && !daemon.config.opens_remote_ports {
        return Ok(());
    }

    let problem = daemon.blocking(move |daemon| {
        let open = open_all(daemon, container, to, &ports);
        let problem = open.problem.clone();
        if to.is_remote() && !open.sockets.is_empty() {
            daemon.docker_host.pass_firewall_check();
        }

        spare::set_open(daemon, container, Some(open));
        if let Some(clients) = daemon.host_ports.saved_udp_clients.take(container, to) {
            // Ignore errors here: an unresponsive worker is reported on its next use.
            let _ = daemon.dataplane.restore_udp_clients(to, clients);
        }

        report(daemon);
        problem
    });
    problem.await.map_or(Ok(()), |reason| Err(HostError::Publish { reason }))
}

/// Returns a warning if a container has a cluster-wide port that the cluster could not reserve, for lack of a quorum.
pub fn unchecked_warning(daemon: &Daemon, id: &ContainerId) -> Option<String> {
    let seen = daemon.snapshot();
    let recorded = daemon.recorded_snapshot();
    let container = seen.local.container(id)?;
    let (target, _) = seen.view().port_target(container, PublishMode::Cluster)?;

    // A node that is cut off may borrow a lease before it notices that its leader is gone.
    if daemon.cluster.has_leader() && !daemon.allocator.is_borrowed(&target.id) {
        return None;
    }

    let reserved = recorded.shared.lease(&target.id).and_then(|lease| lease.service.as_ref());
    let reserved: BTreeSet<&PublishedPort> =
        reserved.into_iter().flat_map(|service| &service.ports).collect();
    let port = of_cluster(&container.ports).into_iter().find(|port| !reserved.contains(port))?;

    Some(format!(
        "{}: cannot check whether port {}/{} is free on the other nodes, because there is no quorum: run `vswitchctl doctor` when \
         the quorum has returned",
        container.name, port.host_port, port.protocol
    ))
}

pub async fn unpublish(daemon: &Arc<Daemon>, container: ContainerId) {
    daemon
        .blocking(move |daemon| {
            if let Some(Open { to, .. }) = daemon.host_ports.published.open(&container) {
                // Ignore errors here: an unresponsive worker is reported on its next use.
                let _ = daemon.dataplane.publish_ports(to, Vec::new());
                spare::set_open(daemon, container, None);
                report(daemon);
            }
        })
        .await;
}

/// Opens a socket for each of a container's published ports that has none yet, and passes all the sockets to the data plane. `to`
/// is the switch port that receives their traffic.
fn open_all(daemon: &Daemon, container: ContainerId, to: PortId, ports: &[PublishedPort]) -> Open {
    let before = daemon.host_ports.published.open(&container);
    let seen = daemon.snapshot();

    let far = || seen.shared.services().find(|(lease, _)| lease.container == container);
    let found = seen.local.container(&container);
    let name = found.map(|container| &container.name);
    let name = name.or_else(|| Some(&far()?.0.container_name)).map(Name::to_string).unwrap_or_default();
    let kept = kept(&container, found.and_then(|container| container.kind.runtime()));

    let is_remote = to.is_remote();
    let mut withheld = None;
    if is_remote {
        remote::block_used(daemon, ports);
        withheld = docker_user::refusal(daemon);
    }

    let refusal = |port: &PublishedPort| {
        if is_remote { remote::blocked_reason(daemon, port).or_else(|| withheld.clone()) } else { None }
    };
    let refusals: Vec<Option<String>> = ports.iter().map(refusal).collect();
    let allowed = ports.iter().zip(&refusals).filter(|(_, refusal)| refusal.is_none()).map(|(port, _)| port);
    let own = before.as_ref().map_or(&[][..], |open| &open.sockets);
    let known = take_bound(daemon, container, own, allowed);

    let mut problem = None;
    let mut sockets = Vec::with_capacity(ports.len());
    for (port, refusal) in ports.iter().zip(&refusals) {
        if let Some(reason) = refusal {
            problem.get_or_insert_with(|| {
                format!("{name} is not reachable at {}: {reason}{OPT_OUT}", port.host())
            });
            continue;
        }

        let bound = match known.get(port).cloned() {
            Some(bound) => Ok(bound),
            None => open(daemon, port, kept.as_ref())
                .map(|socket| BoundPort { port: port.clone(), socket: Arc::new(socket) }),
        };

        match bound {
            Ok(bound) => sockets.push(bound),
            // The container's node supports IPv6, but this node does not.
            Err(e) if is_remote && port.host_ip.is_ipv6() && is_no_ipv6(&e) => {}
            Err(error) => {
                let known = before.as_ref().and_then(|open| open.problem.as_deref());
                problem.get_or_insert_with(|| describe(&name, port, is_remote, error, known));
            }
        }
    }

    let mut is_given = false;
    if let Some(before) = before {
        let is_same =
            before.sockets.iter().map(|bound| &bound.port).eq(sockets.iter().map(|bound| &bound.port));
        is_given = before.is_given && before.to == to && is_same;
        if before.to != to {
            // The previous switch port may already have been removed.
            let _ = daemon.dataplane.publish_ports(before.to, Vec::new());
        }
    }

    if !is_given && awaits_interface(daemon, to) {
        // The problem makes the job run again.
        problem.get_or_insert_with(|| format!("{name} is not reachable until its interface is attached"));
    } else if !is_given {
        let given = hand_over(&daemon.dataplane, to, &sockets);
        is_given = given.is_ok();
        if let Err(reason) = given {
            problem.get_or_insert_with(|| format!("{name}: {reason}"));
        }
    }

    Open { to, sockets, is_given, problem }
}

/// Returns the sockets that are already bound to a container's ports. `own` are those that it has open. For its other ports, a socket
/// that may have waiting clients is preferred to a reserved one: first its socket from the previous daemon, and then a spare.
fn take_bound<'a>(
    daemon: &Daemon,
    container: ContainerId,
    own: &[BoundPort],
    ports: impl Iterator<Item = &'a PublishedPort>,
) -> BTreeMap<PublishedPort, BoundPort> {
    let open: BTreeSet<&PublishedPort> = own.iter().map(|bound| &bound.port).collect();
    let mut sockets = Vec::new();
    let mut missing = Vec::new();
    for port in ports.filter(|port| !open.contains(port)) {
        match handover::take_socket(container, port) {
            Some(socket) => sockets.push(BoundPort { port: port.clone(), socket: Arc::new(socket) }),
            None => missing.push(port),
        }
    }
    sockets.extend(spare::take(daemon, &missing));
    sockets.extend(daemon.host_ports.published.take_reserved(&container));
    sockets.extend_from_slice(own);

    let mut bound = BTreeMap::new();
    for socket in sockets {
        bound.entry(socket.port.clone()).or_insert(socket);
    }
    bound
}

/// Returns whether the clients that arrived during a restart must stay in their sockets, because the switch port `to` has no device
/// yet. [`publish_again`] serves them once it has one.
fn awaits_interface(daemon: &Daemon, to: PortId) -> bool {
    handover::is_recent() && !to.is_remote() && !daemon.dataplane.has_device(to)
}

/// Describes why a container's published port could not be opened. `known` is the message from the previous attempt, if any.
fn describe(
    name: &str,
    port: &PublishedPort,
    is_remote: bool,
    error: io::Error,
    known: Option<&str>,
) -> String {
    let reason = BindError::new(port.host(), error);
    let subject = format!("{name} is not reachable at {}: ", port.host());
    if let BindError::InUse { port, .. } = reason
        && let Some(known) =
            known.filter(|known| known.starts_with(&format!("{subject}port {port} is in use")))
    {
        // Reuse the text, to avoid scanning for the port's holder on every retry.
        return known.to_owned();
    }

    let opt_out = if is_remote { OPT_OUT } else { "" };
    format!("{subject}{}{opt_out}", reason.named(port.protocol, port.host_ip))
}

/// Returns the ports that the gateway must know before it reads the first frame of a container's interface. `recovering` is whether
/// a previous daemon may have served the interface.
pub fn targets(view: View<'_>, attach: &Attach, recovering: bool) -> TargetPorts {
    let mut targets = TargetPorts::default();
    let Some(container) = view.local.container(&attach.container) else { return targets };
    let target = view.port_target(container, PublishMode::Host);
    let is_target = target.is_some_and(|(_, interface)| interface.port == attach.port);

    for port in &container.ports {
        if recovering && port.protocol == Protocol::Tcp && port.mode == PublishMode::Cluster {
            targets.relayed_tcp.insert(port.container_port);
        }
        if is_target && port.protocol == Protocol::Udp && view.is_among(&port.nodes) {
            targets.unpublished_udp.insert(port.container_port);
        }
    }
    targets
}

/// Restores the published TCP and UDP ports that forward to the switch port `to`. This is needed because the data plane discards
/// their sockets when the switch port's interface is detached.
pub fn publish_again(daemon: &Daemon, to: PortId) {
    let Some(open) = daemon.host_ports.published.leading_to(to) else { return };
    if let Err(error) = hand_over(&daemon.dataplane, to, &open.sockets) {
        tracing::warn!(error, port = %to, "cannot restore published ports; restart the container that publishes them");
    }
}

/// Saves the clients of all published UDP ports for the next daemon. Call this at shutdown.
pub fn save_udp_clients(daemon: &Daemon) {
    let read = |(id, to)| Some(ContainerClients::new(id, to, daemon.dataplane.udp_clients(to).ok()?));
    // Stop at an unresponsive worker, because each request would wait for its timeout.
    let all = daemon.host_ports.published.with_udp_ports().into_iter().map_while(read).collect();
    if let Err(error) = udp_clients::save(&daemon.config.data_dir, all) {
        tracing::warn!(%error, "cannot save the clients of published UDP ports; they may have to send again");
    }
}

/// Reports the published ports that could not be opened as a problem of this node, or clears that problem.
fn report(daemon: &Daemon) {
    let problems = daemon.host_ports.published.problems();
    let more = problems.len().saturating_sub(1);
    let more = if more > 0 { format!(" (and {more} more containers)") } else { String::new() };
    let message = problems.first().map(|(first, _)| (Severity::Error, format!("{first}{more}")));
    daemon.problems.set(ProblemArea::Ports, message);
}
