//! The gateway's DNS server (RFC 1035), which resolves the names and addresses of containers.
//!
//! A query contains one question. The response has the name's addresses, or no records if the name has no address of that family,
//! or NXDOMAIN. The server is authoritative only for names under a network's domain and for addresses in a network's subnets.
//! Addresses may move at any time, so records have a short `TTL`.
//!
//! A container can resolve the names of all its networks through the gateway of any of them. For a lab node, the
//! [names of its lab](LabNames) lead only into that lab.
//!
//! # Dotted names
//! A dotted name could shadow a real DNS name, so it resolves only under the network's domain, unless the tables list it as an
//! alias. The tables list all dotted names as aliases, except the names of pods. An alias overrides only address records, so
//! other record types come from public DNS.
//!
//! # Queries to other servers
//! The gateway also sees the UDP queries that a container sends to other servers, and intercepts those for its own names. This
//! serves clients with fixed servers. However, the sender may be a DNS server itself, for which `app` is a top-level domain and not
//! a container. If the other server is reachable, the gateway therefore intercepts only what an ordinary client would send: a query
//! that asks for recursion, and is not for a zone's delegation or keys. Intercepting only address queries would not be enough. The
//! other server would return NXDOMAIN for an MX or HTTPS query, and caches apply that to all record types (RFC 2308 section 5).
//!
//! A query for an alias gets the other server's response. The exception is a Docker container that has no other way to resolve
//! the alias, because Docker's resolver may not know it and there is no DNS proxy.
//!
//! # External names
//! All other names are [`Foreign`](Answer::Foreign), and are forwarded to upstream servers. A [`Question`] is the forwarded
//! query, a [`Lookup`] decides which server to query and when, and a [`Cache`] stores the responses.
//!
//! A network without outbound access has no upstream servers, so the response depends on whether the client can try another
//! server. REFUSED makes Docker's embedded resolver try its next server, and with some engines so does a non-authoritative
//! NXDOMAIN. However, musl ignores REFUSED and waits for its timeout. The gateway therefore returns REFUSED only to clients that
//! may have other servers. A single-label query to another server, which is unreachable from such a network, gets NXDOMAIN.
//!
//! # Record order and response size
//! A response contains as many of the name's addresses as fit, in rotating order. The first address is chosen from the query's ID
//! and source port, which clients randomize, so the rotation needs no state. A response is limited to 512 bytes, or to the
//! client's EDNS size (RFC 6891) up to [`EDNS_BYTES_MAX`]. If addresses are omitted, the response is marked as truncated (`TC`),
//! so that the client can retry over TCP. A response sent on behalf of another server is never marked as truncated, because that
//! server would not know the name.

use std::borrow::Cow;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::{AnswerBuilder, StaticCompressor};
use domain::base::name::ToLabelIter;
use domain::base::opt::OptRecord;
use domain::base::{Header, Message, MessageBuilder, Name, ParsedName, Rtype, ToName, Ttl};
use domain::rdata::{A, Aaaa, Ptr};
use foldhash::fast::FixedState;
use vswitch_proto::id::Vni;

use crate::gateway::egress::{self, Service};
use crate::tables::{EntryPoint, LabNames, Names, Network, Resolver, Tables};

pub use cache::{Cache, QuestionKey};
pub use lookup::{Lookup, LookupAction, Servers, Silent};
pub use question::{Asker, Question, is_failure, is_truncated};
pub use refusal::{is_unsupported, refusal};
pub use reverse::address as reverse_address;

mod cache;
mod lookup;
mod question;
mod refusal;
mod reverse;

pub const PORT: u16 = 53;

/// DNS names for this host, which resolve to the gateway's addresses. The `internal` domain does not exist in public DNS.
pub const HOST_NAMES: [&str; 2] = ["host.vswitch.internal", "host.docker.internal"];

/// The domain under which a container finds every name of its networks. It comes first in the container's search list, so that
/// other search domains cannot hide these names. Queries for it are never forwarded.
pub const SEARCH_DOMAIN: &str = "containers.vswitch.internal";

/// The record types that a DNS server requests in order to find and validate a zone.
const ZONE_TYPES: [Rtype; 4] = [Rtype::SOA, Rtype::NS, Rtype::DS, Rtype::DNSKEY];

const TTL: Ttl = Ttl::from_secs(5);

/// TTL in seconds of a name with several addresses. It is shorter, because a cache would keep sending clients to a failed replica.
pub const REPLICA_TTL_S: u32 = 2;

pub const HEADER_BYTES: usize = 12;
/// Maximum size of a UDP response to a client without EDNS (RFC 1035 section 4.2.1).
const PLAIN_BYTES_MAX: usize = 512;
/// Maximum size of any UDP response. It fits into one packet at the minimum IPv6 MTU.
pub const EDNS_BYTES_MAX: usize = 1232;
/// Maximum size of a message over TCP (RFC 1035 section 4.2.2).
const STREAM_BYTES_MAX: usize = 65_535;
/// Length of an OPT record without options.
const OPT_BYTES: usize = 11;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    Gateway,
    Elsewhere,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The DNS names that a container can resolve, and the settings that affect its queries.
#[derive(Debug, Clone)]
pub struct Scope<'a> {
    /// The records of the network that the query was sent in, followed by those of the container's other networks.
    pub names: Vec<&'a Names>,
    pub server: Server,
    /// Whether queries for external names can reach upstream servers.
    pub has_way_out: bool,
    /// Whether the gateway is the container's only DNS server.
    pub is_only_server: bool,
    /// See [`Resolver::intercepts_aliases`].
    pub intercepts_aliases: bool,
    /// The names of the container's lab, if it is a lab node.
    pub lab: Option<&'a LabNames>,
}

/// A DNS query, with the transport details that affect the response.
#[derive(Debug, Clone, Copy)]
pub struct Query<'a> {
    pub transport: Transport,
    pub source_port: u16,
    pub message: &'a [u8],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Response(Vec<u8>),
    /// The query must be forwarded to upstream servers. If `is_alias` is true, the name is a container alias, so it exists even
    /// if those servers return NXDOMAIN.
    Foreign {
        is_alias: bool,
    },
}

impl<'a> Scope<'a> {
    /// Builds the scope for a query that the container at `entry` sends to `server`.
    pub fn new(tables: &'a Tables, entry: &EntryPoint<'a>, server: Server) -> Scope<'a> {
        let resolver = resolver(tables, entry);
        let has_way_out = if entry.is_host() {
            // The query comes from the host's own resolver, so forwarding it to the host's DNS servers would create a loop.
            false
        } else {
            match server {
                Server::Gateway => way_out(tables, entry).is_some(),
                // A query to a server other than the gateway needs outbound access in the network that it was sent in.
                Server::Elsewhere => !entry.network.egress.is_off && !entry.is_internal_in(tables, entry.vni),
            }
        };

        Scope {
            names: networks(tables, entry).map(|(_, network)| &network.names).collect(),
            server,
            has_way_out,
            is_only_server: resolver.is_some_and(|resolver| resolver.is_only_server),
            intercepts_aliases: resolver.is_some_and(|resolver| resolver.intercepts_aliases),
            lab: resolver.and_then(|resolver| tables.labs.get(resolver.lab.as_deref()?)).map(AsRef::as_ref),
        }
    }

    /// Returns those of a name's addresses that the container may see, or `None` if there are none.
    fn visible(&self, name: &str, addresses: &'a [IpAddr]) -> Option<Cow<'a, [IpAddr]>> {
        let Some(lab) = self.lab else { return Some(addresses.into()) };
        let allowed: Vec<IpAddr> = addresses.iter().copied().filter(|ip| lab.allows(name, *ip)).collect();
        if allowed.is_empty() { None } else { Some(allowed.into()) }
    }

    /// Returns whether the gateway itself answers queries for container aliases that contain a dot. If not, such a query is left
    /// to the DNS server that it is addressed to.
    fn means_aliases(&self) -> bool {
        self.server == Server::Gateway || self.intercepts_aliases || !self.has_way_out
    }

    /// Returns whether the gateway may answer a query for one of its own names, although upstream servers are reachable.
    fn may_answer(&self, header: Header, kind: Rtype, name: &str) -> bool {
        if self.server == Server::Gateway {
            return true;
        }

        header.rd() && (!ZONE_TYPES.contains(&kind) || reverse::address(name).is_some())
    }
}

/// Returns the upstream DNS servers for a container. If the container has its own servers, those that the egress policy blocks
/// are omitted. If it has none, the host's servers are used.
pub fn servers(tables: &Tables, entry: &EntryPoint<'_>, of_host: &Arc<Servers>) -> Arc<Servers> {
    match (resolver(tables, entry), way_out(tables, entry)) {
        (Some(resolver), Some(network)) if !resolver.servers.is_empty() => {
            let reached = |ip: &IpAddr| egress::reach(tables, network, *ip, Service::Udp(PORT)).ok();
            let addresses = resolver.servers.iter().filter_map(reached).map(|ip| (ip, PORT).into()).collect();
            Arc::new(Servers { addresses, epoch: of_host.epoch, ..Servers::default() })
        }
        _ => Arc::clone(of_host),
    }
}

fn resolver<'a>(tables: &'a Tables, entry: &EntryPoint<'_>) -> Option<&'a Resolver> {
    tables.resolvers.get(&entry.port()?).map(AsRef::as_ref)
}

/// Returns the querying container's networks, starting with the network that the query was sent in.
fn networks<'a>(tables: &'a Tables, entry: &EntryPoint<'a>) -> impl Iterator<Item = (Vni, &'a Network)> {
    let others = resolver(tables, entry).into_iter().flat_map(|resolver| &resolver.others);
    let others = others.filter_map(|vni| Some((*vni, &**tables.networks.get(vni)?)));
    [(entry.vni, entry.network)].into_iter().chain(others)
}

/// Returns the container's first network that has outbound access.
fn way_out<'a>(tables: &'a Tables, entry: &EntryPoint<'a>) -> Option<&'a Network> {
    let mut networks = networks(tables, entry);
    let found = networks.find(|(vni, network)| !network.egress.is_off && !entry.is_internal_in(tables, *vni));
    found.map(|(_, network)| network)
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Resolved<'a> {
    Addresses(Cow<'a, [IpAddr]>),
    /// The name is an alias with these addresses. Its other record types may exist in public DNS.
    Alias(Cow<'a, [IpAddr]>),
    /// The container name for a reverse lookup.
    Container(&'a str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Missing {
    Absent,
    /// The name does not belong to any of the container's networks.
    Foreign,
}

/// Resolves a query, or returns `None` if the message is not a valid query.
pub fn answer(scope: &Scope<'_>, query: Query<'_>) -> Option<Answer> {
    let message = Message::from_octets(query.message).ok()?;
    let header = message.header();
    let question = message.sole_question().ok()?;

    let is_query = !header.qr() && header.opcode() == Opcode::QUERY;
    // Reject a compressed name, which could only point into the header.
    let name = question.qname().as_flat_slice()?;
    let is_plain = query.message[HEADER_BYTES..].starts_with(name);
    if !is_query || !is_plain {
        return None;
    }

    let mut name = text(question.qname())?;
    name.make_ascii_lowercase();
    let is_internet = question.qclass() == Class::IN;
    let found = if is_internet { look_up(scope, &name) } else { Err(Missing::Foreign) };

    let is_ours = match found {
        Ok(Resolved::Alias(_)) => [Rtype::A, Rtype::AAAA, Rtype::ANY].contains(&question.qtype()),
        Ok(_) => true,
        // An unknown name under a network's domain is forwarded, because the network's name may also be a real top-level domain.
        // Reverse lookups in subnets that only vswitch uses are never forwarded.
        Err(Missing::Absent) => reverse::address(&name).is_some() || below(&name, SEARCH_DOMAIN).is_some(),
        Err(Missing::Foreign) => false,
    };
    if scope.has_way_out && !(is_ours && scope.may_answer(header, question.qtype(), &name)) {
        return Some(Answer::Foreign { is_alias: matches!(found, Ok(Resolved::Alias(_))) });
    }

    let edns = message.opt();
    let opt_bytes = if edns.is_some() { OPT_BYTES } else { 0 };
    let accepted = edns.as_ref().map_or(0, OptRecord::udp_payload_size);
    let bytes_max = match query.transport {
        Transport::Udp => usize::from(accepted).clamp(PLAIN_BYTES_MAX, EDNS_BYTES_MAX),
        Transport::Tcp => STREAM_BYTES_MAX,
    };

    let buffer = StaticCompressor::new(Vec::with_capacity(PLAIN_BYTES_MAX));
    let mut response =
        MessageBuilder::from_target(buffer).ok()?.start_answer(&message, Rcode::NOERROR).ok()?;
    response.set_push_limit(bytes_max - opt_bytes);
    response.header_mut().set_ra(scope.has_way_out);

    let is_other_version = edns.as_ref().is_some_and(|edns| edns.version() != 0);
    if !is_other_version {
        response.header_mut().set_aa(found != Err(Missing::Foreign));
        match found {
            Ok(Resolved::Addresses(addresses) | Resolved::Alias(addresses)) => {
                let first = FixedState::default().hash_one((header.id(), query.source_port));
                let is_whole = push_addresses(&mut response, &question, &addresses, first);
                // A retry over TCP works only if the query was addressed to the gateway itself.
                response.header_mut().set_tc(!is_whole && scope.server == Server::Gateway);
            }
            Ok(Resolved::Container(name)) => push_name(&mut response, &question, name),
            Err(Missing::Absent) => response.header_mut().set_rcode(Rcode::NXDOMAIN),
            Err(Missing::Foreign) => response.header_mut().set_rcode(scope.refusal(&name)),
        }
    }

    let mut response = response.additional();
    response.clear_push_limit();
    if edns.is_some() {
        let push = response.opt(|opt| {
            opt.set_udp_payload_size(EDNS_BYTES_MAX as u16);
            if is_other_version {
                opt.set_rcode(OptRcode::BADVERS);
            }
            Ok(())
        });
        push.ok()?;
    }

    Some(Answer::Response(response.finish().into_target()))
}

/// Returns the name that a query asks for, in its original case.
pub fn query_name(query: &[u8]) -> Option<String> {
    text(Message::from_octets(query).ok()?.sole_question().ok()?.qname())
}

impl Scope<'_> {
    /// Returns the response code for an external name when no upstream server is reachable.
    fn refusal(&self, name: &str) -> Rcode {
        let is_denied = match self.server {
            Server::Gateway => self.is_only_server,
            Server::Elsewhere => !name.contains('.'),
        };
        if is_denied { Rcode::NXDOMAIN } else { Rcode::REFUSED }
    }
}

type Response = AnswerBuilder<StaticCompressor<Vec<u8>>>;
type AskedQuestion<'a> = domain::base::Question<ParsedName<&'a [u8]>>;

/// Adds as many addresses of the requested family as fit, starting with the one that `first` selects. Returns whether all of them
/// fit.
fn push_addresses(
    response: &mut Response,
    question: &AskedQuestion<'_>,
    addresses: &[IpAddr],
    first: u64,
) -> bool {
    let requested = addresses.iter().filter(|ip| is_requested(question.qtype(), ip));
    let count = requested.clone().count();
    let ttl = if count > 1 { Ttl::from_secs(REPLICA_TTL_S) } else { TTL };
    let skipped = first.checked_rem(count as u64).unwrap_or(0) as usize;

    for ip in requested.cycle().skip(skipped).take(count) {
        let pushed = match ip {
            IpAddr::V4(ip) => response.push((question.qname(), ttl, A::new(*ip))),
            IpAddr::V6(ip) => response.push((question.qname(), ttl, Aaaa::new(*ip))),
        };
        if pushed.is_err() {
            return false;
        }
    }
    true
}

/// Returns whether a query for the record type `kind` asks for addresses of the family of `ip`.
#[inline]
fn is_requested(kind: Rtype, ip: &IpAddr) -> bool {
    match kind {
        Rtype::A => ip.is_ipv4(),
        Rtype::AAAA => ip.is_ipv6(),
        _ => kind == Rtype::ANY,
    }
}

/// Adds a PTR record with a container's name, if the query asks for one and the name is a valid DNS name.
fn push_name(response: &mut Response, question: &AskedQuestion<'_>, name: &str) {
    if question.qtype() == Rtype::PTR
        && let Ok(name) = Name::<Vec<u8>>::from_str(name)
    {
        // If the record does not fit, it is omitted, as with addresses.
        let _ = response.push((question.qname(), TTL, Ptr::new(name)));
    }
}

/// Converts a DNS name to dotted text. Returns `None` if it is not valid UTF-8.
fn text(name: &ParsedName<&[u8]>) -> Option<String> {
    let mut text = String::new();
    for label in name.iter_labels().filter(|label| !label.is_root()) {
        if !text.is_empty() {
            text.push('.');
        }
        text.push_str(std::str::from_utf8(label.as_slice()).ok()?);
    }
    Some(text)
}

/// Looks up a name, which must be lowercase.
fn look_up<'a>(scope: &Scope<'a>, name: &str) -> Result<Resolved<'a>, Missing> {
    if let Some(address) = reverse::address(name) {
        return look_up_address(scope, address);
    }

    let Some(short) = below(name, SEARCH_DOMAIN) else { return look_up_name(scope, name) };
    match look_up_name(scope, short) {
        Ok(Resolved::Addresses(addresses) | Resolved::Alias(addresses)) => Ok(Resolved::Addresses(addresses)),
        Ok(Resolved::Container(_)) | Err(_) => Err(Missing::Absent),
    }
}

/// Looks up the addresses of a lowercase name in the first network that has it.
fn look_up_name<'a>(scope: &Scope<'a>, name: &str) -> Result<Resolved<'a>, Missing> {
    let is_of_host = HOST_NAMES.contains(&name);
    let mut is_ours = false;
    for names in &scope.names {
        if (is_of_host || scope.means_aliases())
            && let Some(addresses) = names.aliases.get(name)
            && let Some(addresses) = scope.visible(name, addresses)
        {
            return Ok(if is_of_host { Resolved::Addresses(addresses) } else { Resolved::Alias(addresses) });
        }

        let mut suffixes = [&names.network].into_iter().chain(&names.docker);
        let below_network = suffixes.find_map(|network| below(name, network));
        is_ours |= below_network.is_some();
        let of_container = if name.contains('.') { below_network } else { Some(name) };
        let Some(container) = of_container else { continue };
        let Some(addresses) = names.addresses.get(container) else { continue };

        if below_network.is_some() && scope.lab.is_some_and(|lab| !lab.networks.contains(&names.network)) {
            return Ok(Resolved::Addresses(addresses.as_slice().into()));
        }
        if let Some(addresses) = scope.visible(container, addresses) {
            return Ok(Resolved::Addresses(addresses));
        }
    }

    Err(if is_ours { Missing::Absent } else { Missing::Foreign })
}

/// Looks up the name of the container that has an address.
#[inline]
fn look_up_address<'a>(scope: &Scope<'a>, address: IpAddr) -> Result<Resolved<'a>, Missing> {
    if let Some(container) = scope.names.iter().find_map(|names| names.containers.get(&address)) {
        return Ok(Resolved::Container(container));
    }

    let mut subnets =
        scope.names.iter().filter(|names| !names.has_other_machines).flat_map(|names| &names.subnets);
    let is_ours = subnets.any(|subnet| subnet.contains(&address));
    Err(if is_ours { Missing::Absent } else { Missing::Foreign })
}

/// Strips the suffix `.network` from a name, or returns `None` if the name has a different suffix.
fn below<'a>(name: &'a str, network: &str) -> Option<&'a str> {
    name.strip_suffix(network)?.strip_suffix('.')
}

#[cfg(test)]
mod tests;
