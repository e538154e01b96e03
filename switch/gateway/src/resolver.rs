//! Handles DNS queries from containers, whether they are addressed to the gateway or to an external server.
//!
//! Names that the container networks define are answered immediately. Other queries to the gateway are forwarded by a [`lookup`]
//! to the host's DNS servers, or to the servers configured for the container. Queries over TCP arrive through a [`stream`].

use std::io::IoSlice;
use std::sync::Arc;

use arc_swap::ArcSwap;
use vswitch_datapath::forward::{DropReason, EntryPoint};
use vswitch_datapath::frame::packet::{Envelope, Packet};
use vswitch_datapath::gateway::dns::{
    self, Answer, Asker, QuestionKey, Scope, Server, Servers, Silent, Transport,
};
use vswitch_datapath::gateway::udp::{Datagram, HEADERS_MAX, Ports};
use vswitch_datapath::tables::Map;
use vswitch_proto::id::PortId;

use crate::port_counts::PortCounts;
use crate::{ContainerSide, Context, Flow, FlowKey, Gateway, Io};

pub(crate) use lookup::{Lookup, repeat};
pub(crate) use stream::Stream;

mod lookup;
pub(crate) mod stream;

/// The host's upstream DNS servers.
pub type NameServers = Arc<ArcSwap<Servers>>;

/// Maximum number of clients that can wait for one lookup.
const CLIENTS_MAX: usize = 1024;

/// DNS state shared by all lookups and TCP streams of a worker.
pub(crate) struct Resolver {
    servers: NameServers,
    cache: dns::Cache,
    silent: Silent,
    lookups: Map<(PortId, Arc<QuestionKey>), FlowKey>,
    /// Number of active lookups for each container.
    asking: PortCounts,
    pub(crate) streams: stream::StreamTable,
}

/// A DNS client in a container that is waiting for the response to its query.
#[derive(Debug, Clone, PartialEq, Eq)]
struct WaitingClient {
    asker: Asker,
    port: PortId,
    reply_to: ResponsePath,
}

/// How a DNS response is delivered to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponsePath {
    Datagram(Envelope, Ports),
    Stream(FlowKey),
}

impl Resolver {
    pub fn new(servers: NameServers) -> Resolver {
        let (cache, silent, lookups, asking, streams) = Default::default();
        Resolver { servers, cache, silent, lookups, asking, streams }
    }
}

/// Handles a UDP datagram if it is a DNS query that the gateway should answer. Returns `None` if the packet should be handled
/// like any other.
pub(crate) fn handle_query(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    side: ContainerSide,
    packet: &Packet<'_>,
) -> Option<Result<(), DropReason>> {
    if packet.transport.get(2..4)? != dns::PORT.to_be_bytes() || packet.segment_bytes.is_some() {
        return None;
    }
    let router = entry.network.gateway?;
    let datagram = Datagram::parse(packet)?;
    let server = if router.has(packet.destination) { Server::Gateway } else { Server::Elsewhere };
    let source = packet.destination;
    let destination = packet.source;
    let envelope = Envelope { gateway: router.mac, container: side.mac, source, destination };
    let ports = Ports { source: datagram.destination, destination: datagram.source };
    let reply_to = ResponsePath::Datagram(envelope, ports);
    let query =
        dns::Query { transport: Transport::Udp, source_port: datagram.source, message: datagram.payload };
    answer(gateway, cx, entry, side.port, reply_to, server, query)
}

/// Resolves a query, or else refuses it if it is addressed to the gateway. Returns `None` if the message gets no response.
fn answer(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    port: PortId,
    reply_to: ResponsePath,
    server: Server,
    query: dns::Query<'_>,
) -> Option<Result<(), DropReason>> {
    if server == Server::Elsewhere {
        return resolve(gateway, cx, entry, port, reply_to, server, query);
    }

    if !dns::is_unsupported(query.message)
        && let Some(handled) = resolve(gateway, cx, entry, port, reply_to, server, query)
    {
        return Some(handled);
    }

    let refusal = dns::refusal(query.message)?;
    reply_to.send(&mut gateway.io, &mut gateway.resolver, cx, port, &refusal);
    Some(Ok(()))
}

/// Answers a query, or starts an upstream lookup for it. Returns `None` if the gateway does not handle the query.
fn resolve(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    port: PortId,
    reply_to: ResponsePath,
    server: Server,
    query: dns::Query<'_>,
) -> Option<Result<(), DropReason>> {
    match dns::answer(&Scope::new(cx.tables, entry, server), query)? {
        Answer::Response(response) => {
            reply_to.send(&mut gateway.io, &mut gateway.resolver, cx, port, &response);
            Some(Ok(()))
        }
        Answer::Foreign { .. } if server == Server::Elsewhere => None,
        Answer::Foreign { is_alias } => {
            let (question, asker) = dns::Question::parse(query.message)?;
            let asker = if is_alias { asker.of_alias() } else { asker };
            let servers = dns::servers(cx.tables, entry, &gateway.resolver.servers.load());
            let key = QuestionKey { question, servers, transport: query.transport };
            Some(ask(gateway, cx, key, WaitingClient { asker, port, reply_to }))
        }
    }
}

/// Answers a client from the cache, or queues it for an upstream lookup.
fn ask(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    key: QuestionKey,
    client: WaitingClient,
) -> Result<(), DropReason> {
    if let Some(response) = gateway.resolver.cache.get(&key, cx.now) {
        client.respond(&mut gateway.io, &mut gateway.resolver, cx, &key, response);
        return Ok(());
    }
    wait(gateway, cx, (client.port, Arc::new(key)), client)
}

/// Adds a DNS client to the upstream lookup for its question, and starts that lookup if there is none. On failure, the client
/// gets an error response.
fn wait(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    name: (PortId, Arc<QuestionKey>),
    client: WaitingClient,
) -> Result<(), DropReason> {
    let flow = gateway.resolver.lookups.get(&name).copied();
    if let Some(Flow::Lookup(lookup)) = flow.and_then(|flow| gateway.flows.get_mut(flow)) {
        if !lookup.join(client.clone()) {
            client.respond(&mut gateway.io, &mut gateway.resolver, cx, &name.1, name.1.question.failure());
        }
        return Ok(());
    }
    let begun = lookup::begin(gateway, cx, name.clone(), client.clone());
    if begun.is_err() {
        client.respond(&mut gateway.io, &mut gateway.resolver, cx, &name.1, name.1.question.failure());
    }
    begun
}

impl WaitingClient {
    /// Sends a response to the client.
    fn respond(
        &self,
        io: &mut Io,
        resolver: &mut Resolver,
        cx: &Context<'_>,
        key: &QuestionKey,
        response: Vec<u8>,
    ) {
        self.reply_to.send(
            io,
            resolver,
            cx,
            self.port,
            &self.asker.address(&key.question, response, key.transport),
        );
    }
}

impl ResponsePath {
    fn send(&self, io: &mut Io, resolver: &mut Resolver, cx: &Context<'_>, port: PortId, message: &[u8]) {
        match self {
            ResponsePath::Datagram(envelope, ports) => {
                let mut headers = [0; HEADERS_MAX];
                let length = ports.write_headers(envelope, message.len(), None, &mut headers);
                io.cost += cx.write(port, &[IoSlice::new(&headers[..length]), IoSlice::new(message)]);
            }
            ResponsePath::Stream(key) => stream::deliver(io, resolver, *key, message),
        }
    }
}
