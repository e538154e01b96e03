//! Published TCP ports: listening host sockets whose connections are forwarded to a container.
//!
//! The container sees the client's real address if it can reply to that address ([`ClientAddresses`]). Connections that can use
//! kernel NAT are not accepted by the socket ([`crate::offload::tcp::inbound`]). [`probe`] prevents the socket from accepting
//! clients that the container would refuse. If the port has other [`replicas`], those get such clients instead.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::{ClientClaim, DropReason};
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::frame::packet::Envelope;
use vswitch_datapath::gateway::clients::{ClientAddresses, ReplyPath};
use vswitch_datapath::gateway::tcp::segment::TcpAddresses;
use vswitch_datapath::tables::Set;
use vswitch_fastpath::first_packets::{FirstPackets, Hold};
use vswitch_proto::api::SocketReason;
use vswitch_proto::id::PortId;
use vswitch_sys::tcp;

use crate::hairpin::HairpinGuard;
use crate::offload::Offload;
use crate::offload::tcp::inbound::ClientChoice;
use crate::{After, Context, Flow, FlowKey, FlowTuple, Gateway, Io};
use probe::{ProbeState, Prober};
use replicas::{Failure, Replicas, WaitingClient};

pub(crate) mod probe;
pub(crate) mod replicas;

/// Maximum number of connections accepted before other flows are served.
const BURST: usize = 16;

/// Pause after an accept error that is not specific to one connection. The usual cause is too many open files.
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of source ports to try for a client whose address and port collide with another connection to the container.
const PORTS_TRIED: usize = 32;

/// The state shared by all published TCP ports of a worker.
pub(crate) struct Listeners {
    /// Accepted connections that have no flow yet.
    pub(crate) accepted: Vec<AcceptedConnection>,
    /// Holds client SYNs until the container has accepted a probe connection. `None` until a TCP port is published, or if the
    /// daemon lacks the privileges.
    prober: Option<Prober>,
    /// Whether SYNs that the filters of listening sockets have intercepted may be waiting for `prober` to handle them.
    pub(crate) has_held_syns: bool,
    pub(crate) replicas: Replicas,
}

impl Listeners {
    pub fn new(replicas: Replicas) -> Listeners {
        Listeners { accepted: Vec::new(), prober: None, has_held_syns: false, replicas }
    }
}

/// The listening socket of a published TCP port.
pub(crate) struct PublishedTcpPort {
    pub(crate) tuple: FlowTuple,
    pub(crate) listener: TcpListener,
    listens_at: SocketAddr,
    pub(crate) choice: ClientChoice,
    probing: ProbeState,
    /// The socket's current eBPF filter. `None` until the worker has set the filter for the first time.
    filter: Option<Filter>,
}

/// Selects which SYNs a listening socket passes to the worker instead of answering them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Filter {
    Nothing,
    /// SYNs that the eBPF program on the external interface has marked as eligible for kernel NAT.
    Marked,
    Holding(Hold),
}

/// The addresses of a client's connection to a published port, as seen by the container.
pub(crate) struct InboundAddresses {
    pub(crate) port: PortId,
    pub(crate) addresses: TcpAddresses,
    /// Whether the container's replies would bypass the gateway and reach the client directly.
    is_direct: bool,
}

/// The reserved addresses of an inbound connection, with the guards that route the container's replies to this worker.
pub(crate) struct ReservedAddresses {
    pub(crate) tuple: FlowTuple,
    pub(crate) hairpin: Option<Box<HairpinGuard>>,
    pub(crate) claim: Option<ClientClaim>,
}

/// A connection that was accepted for a container.
pub(crate) struct AcceptedConnection {
    pub(crate) ends: InboundAddresses,
    /// The flow of the listening socket.
    pub(crate) listener: FlowKey,
    /// Why the connection is proxied rather than offloaded.
    pub(crate) reason: SocketReason,
    pub(crate) socket: TcpStream,
    pub(crate) client: WaitingClient,
}

/// Replaces the published TCP ports of a container. `sockets` pairs each container port with its listening socket.
pub(crate) fn publish(
    gateway: &mut Gateway,
    port: PortId,
    sockets: Vec<(u16, TcpListener)>,
) -> io::Result<()> {
    let mut replaced = Vec::new();
    let mut served = Set::default();
    for (key, flow) in gateway.flows.iter() {
        if let Flow::Listen(flow) = flow
            && flow.tuple.port == port
        {
            replaced.push(key);
            served.extend(flow.probing.has_server().then_some(flow.tuple));
        }
    }
    replaced.into_iter().for_each(|key| gateway.remove(key));

    if !sockets.is_empty() {
        gateway.listeners.open_prober(&mut gateway.io);
    }

    for (container_port, listener) in sockets {
        let container = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), container_port);
        // The listener's address distinguishes it from other listeners for the same container port.
        let listens_at = listener.local_addr()?;
        let tuple = FlowTuple { port, protocol: PROTOCOL_TCP, container, remote: Some(listens_at) };

        listener.set_nonblocking(true)?;
        // Accepted sockets inherit these options.
        tcp::prepare(&listener)?;

        let now = Instant::now();
        let probing = ProbeState::new(tcp::cookie(&listener)?, served.contains(&tuple), now);
        let flow = PublishedTcpPort {
            tuple,
            listener,
            listens_at,
            choice: ClientChoice::default(),
            probing,
            filter: None,
        };

        let key = gateway.add(Flow::Listen(Box::new(flow)));
        let key = key.map_err(|_| io::Error::other("the container has too many flows"))?;
        if let Some(Flow::Listen(flow)) = gateway.flows.get_mut(key) {
            flow.probing.register(key, &mut gateway.listeners);
            gateway.listeners.replicas.register(listens_at, port, key);
            // Replace the socket's initial filter. It was set by the daemon or, on a socket from Podman, by a previous daemon
            // process.
            flow.renew_filter(&gateway.listeners, &gateway.offload, now);
            gateway.io.scheduler.schedule(key, EpollFlags::empty());
        }
    }

    gateway.io.scheduler.fire_timer();
    Ok(())
}

impl PublishedTcpPort {
    /// Removes the listening socket's eBPF filter and unregisters the socket from kernel NAT and SYN probing, so that the socket
    /// can be published again.
    pub fn unregister(&mut self, io: &Io, listeners: &mut Listeners, offload: &mut Offload) {
        // If this fails, the filter stays attached. Clients can still connect, because the worker reinjects the SYNs that the
        // filter intercepts.
        let _ = tcp::set_filter(&self.listener, None);
        self.choice.unregister(offload);
        self.probing.unregister(listeners);
        listeners.replicas.unregister(self.listens_at, self.tuple.port);
        // The daemon may keep the socket open. If this fails, stale events are ignored.
        let _ = io.epoll.delete(&self.listener);
    }

    /// Whether another container could serve a client that this port's container refuses.
    fn has_replica(&self, listeners: &Listeners) -> bool {
        listeners.replicas.has_other(self.listens_at, self.tuple.port)
    }

    /// Updates the listening socket's eBPF filter, which passes some client SYNs to the worker: those that can use kernel NAT,
    /// and those that must wait until the container has answered a probe.
    fn renew_filter(&mut self, listeners: &Listeners, offload: &Offload, now: Instant) {
        let offloads = self.choice.offloads();
        let may_hold = listeners.prober.is_some() && !self.has_replica(listeners);
        let wanted = match self.probing.hold(offloads, now).filter(|_| may_hold) {
            Some(hold) => Filter::Holding(hold),
            None if offloads => Filter::Marked,
            None => Filter::Nothing,
        };
        if self.filter.replace(wanted) == Some(wanted) {
            return;
        }

        let program = match wanted {
            Filter::Nothing => None,
            Filter::Marked => {
                let queue = offload.kernel.as_ref().and_then(|kernel| kernel.first_packets.as_ref());
                queue.map(FirstPackets::of_listeners)
            }
            Filter::Holding(hold) => listeners.prober.as_ref().map(|prober| prober.held.filter(hold)),
        };

        if tcp::set_filter(&self.listener, program).is_err() {
            // Without a filter, the socket serves all clients.
            let _ = tcp::set_filter(&self.listener, None);
        }
    }

    /// Accepts pending connections and updates the socket's filter. Connections that use kernel NAT never reach the accept queue.
    pub fn serve(
        &mut self,
        key: FlowKey,
        io: &mut Io,
        listeners: &mut Listeners,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) -> After {
        self.choice.renew(&self.listener, &self.tuple, key, io, offload, cx);
        self.probing.expire_probes(listeners, cx.now);
        if self.accept(key, io, listeners, offload, cx) {
            self.probing.record_empty_backlog(cx.now);
        }
        self.renew_filter(listeners, offload, cx.now);
        let deadlines = [self.choice.paused_until, self.probing.deadline(cx.now)];
        if let Some(at) = deadlines.into_iter().flatten().filter(|at| *at > cx.now).min() {
            io.scheduler.wake_at(key, at);
        }
        After::Keep
    }

    /// Accepts one burst of connections, and returns whether the backlog is empty.
    fn accept(
        &mut self,
        key: FlowKey,
        io: &mut Io,
        listeners: &mut Listeners,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) -> bool {
        for _ in 0..BURST {
            io.cost += Cost::written(0);
            match tcp::accept(&self.listener) {
                Ok((socket, client)) => {
                    super::ending::begin_stream(&socket);
                    // A dual-stack socket reports IPv4 clients as IPv4-mapped addresses.
                    let client = SocketAddr::new(client.ip().to_canonical(), client.port());
                    if self.filter != Some(Filter::Nothing) {
                        // Remove the filter that the accepted socket inherited from the listener.
                        let _ = tcp::set_filter(&socket, None);
                    }

                    self.probing.record_accepted(client);
                    self.admit(
                        key,
                        socket,
                        WaitingClient::new(client, self.listens_at),
                        io,
                        listeners,
                        offload,
                        cx,
                    );
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => return true,
                Err(e) if matches!(e.kind(), ErrorKind::ConnectionAborted | ErrorKind::Interrupted) => {}
                Err(_) => {
                    io.scheduler.wake_at(key, cx.now + PAUSE);
                    return false;
                }
            }
        }

        io.scheduler.schedule(key, EpollFlags::empty());
        false
    }

    /// Queues an accepted client for this port's container, or passes it on if the container is gone, has no address or is not ready.
    fn admit(
        &mut self,
        key: FlowKey,
        socket: TcpStream,
        client: WaitingClient,
        io: &mut Io,
        listeners: &mut Listeners,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) {
        if listeners.replicas.prefers_other(self.listens_at, self.tuple.port, Some(&client), cx.tables) {
            return listeners.replicas.pass_on(socket, client, self.tuple.port, Failure::NotReady);
        }

        let Some(ends) = self.addresses_for(client.address, || socket.local_addr().ok(), io, cx) else {
            return listeners.replicas.pass_on(socket, client, self.tuple.port, Failure::Refusal);
        };
        let reason = self.choice.record_accepted(&socket, client.address, self.tuple.port, offload, cx);
        listeners.accepted.push(AcceptedConnection { ends, listener: key, reason, socket, client });
    }

    /// Chooses the source and destination addresses that the container sees for a connection to its published port. `host`
    /// returns the host address that the client connected to.
    fn addresses_for(
        &self,
        client: SocketAddr,
        host: impl FnOnce() -> Option<SocketAddr>,
        io: &Io,
        cx: &Context<'_>,
    ) -> Option<InboundAddresses> {
        let (port, network) = cx.tables.port(self.tuple.port)?;
        let gateway = network.gateway?;

        let local = io.hairpins.client(cx, client, host);
        let local = local.and_then(|local| Some((local, local.addresses_for(self.tuple.port, cx.tables)?)));
        let (source_port, seen, is_direct) = match local {
            Some((local, (seen, answers))) => (local.address.port(), seen, answers == ReplyPath::Direct),
            None => (client.port(), ClientAddresses::new(client.ip(), self.tuple.port, cx.tables)?, false),
        };

        let envelope = Envelope {
            gateway: gateway.mac,
            container: port.mac,
            source: seen.client,
            destination: seen.container,
        };
        let addresses = TcpAddresses { envelope, source_port, destination_port: self.tuple.container.port() };
        Some(InboundAddresses { port: self.tuple.port, addresses, is_direct })
    }
}

impl InboundAddresses {
    /// Returns the flow tuple for these addresses.
    fn tuple(&self) -> FlowTuple {
        let TcpAddresses { envelope, source_port, destination_port } = self.addresses;
        FlowTuple {
            port: self.port,
            protocol: PROTOCOL_TCP,
            container: SocketAddr::new(envelope.destination, destination_port),
            remote: Some(SocketAddr::new(envelope.source, source_port)),
        }
    }

    /// Reserves the source address and port that the container will see for a client of its published port. If the pair
    /// collides with another connection to the container, the client gets another port. It keeps its address, because servers
    /// authorize clients by address.
    ///
    /// # Errors
    /// Fails if no free port is found.
    pub fn reserve(
        &mut self,
        gateway: &mut Gateway,
        cx: &Context<'_>,
    ) -> Result<ReservedAddresses, DropReason> {
        for _ in 0..PORTS_TRIED {
            let tuple = self.tuple();
            match gateway.flows.find(&tuple) {
                None => {}
                // The client reconnects from the same port.
                Some((key, flow)) if flow.is_closed() => gateway.remove(key),
                Some(_) => {
                    self.next_port();
                    continue;
                }
            }

            gateway.listeners.remove_probe(&tuple);
            match gateway.claim_client(cx, &tuple) {
                Ok(claim) => {
                    return Ok(ReservedAddresses {
                        tuple,
                        hairpin: self.expect_replies(gateway, cx)?,
                        claim,
                    });
                }
                // The client already uses this source port for a connection through another node.
                Err(_) => self.next_port(),
            }
        }

        Err(DropReason::EgressFlows)
    }

    /// Diverts the container's replies to the NAT gateway if they would otherwise reach the client directly.
    fn expect_replies(
        &self,
        gateway: &Gateway,
        cx: &Context<'_>,
    ) -> Result<Option<Box<HairpinGuard>>, DropReason> {
        let FlowTuple { port, container, remote, .. } = self.tuple();
        let direct = remote.zip(cx.tables.ports.get(&port)).filter(|_| self.is_direct);
        let guard = direct.map(|(client, port)| gateway.io.hairpins.expect(port.vni, container, client));
        guard.transpose().map_err(|_| DropReason::EgressFlows)
    }

    fn next_port(&mut self) {
        /// Step between candidate ports. It is prime, so that the sequence covers all ports.
        const STEP: u16 = 2039;
        /// First unprivileged port. Lower ports are skipped, because servers may trust clients that use them.
        const UNPRIVILEGED: u16 = 1024;
        let next = self.addresses.source_port.wrapping_add(STEP);
        self.addresses.source_port = if next < UNPRIVILEGED { next + STEP } else { next };
    }
}
