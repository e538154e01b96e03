//! Resolver of a network (RFC 1035): names and addresses of the network's containers.
//!
//! A query has one question, for a name. The response has the name's addresses; or no records, if it has none of that
//! family; or says that the name does not exist. Only below the networks' own names, and for addresses of their subnets, is it
//! known what does not exist. Addresses may move at any time, so records are valid for `TTL` only.
//!
//! The names of all networks of a container are resolved for it, whichever of their gateways it asks.
//!
//! # Names with dots
//! A dotted name could shadow a real DNS name, so it resolves only below the network's own name, unless the tables list it as an
//! alias. They do so for all dotted names except those of pods. An alias has addresses only, so other
//! records are those of the world; and another server that is asked for it gives its own answer. Some engines have a resolver
//! that passes queries on to such servers, and cannot ask the gateway first. For their containers it makes no difference which
//! server is asked.
//!
//! # Other names
//! All others are [`Foreign`](Answer::Foreign): servers beyond the networks may know them. A [`Question`] is what these are
//! asked, a [`Lookup`] says which of them and when, and a [`Cache`] keeps their responses.
//!
//! Without a way out there is no such server, and the response depends on whether the client has another one to ask. A refusal
//! makes Docker's own resolver ask its next server; so does, with some engines, a denial without authority. But programs with
//! musl ignore refusals and wait until they time out. So queries to the gateway itself are refused only if their clients may
//! have other servers. A query for a name of one label to another server, which cannot be reached from here, is answered with
//! "no such name".
//!
//! # Order and size
//! All addresses of a name are in the response, as far as they fit, and each response begins with another one. Which one
//! follows from the query's id and source port, which clients draw at random, so no state is needed. A response fits into 512
//! bytes, or what the client accepts according to EDNS (RFC 6891), at most [`EDNS_BYTES_MAX`]. Where addresses are left out, it
//! is marked as truncated (`TC`), and clients that need all repeat the query over TCP. A response in the name of another server
//! is not: that server would not know the name.

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::{AnswerBuilder, StaticCompressor};
use domain::base::name::ToLabelIter;
use domain::base::opt::OptRecord;
use domain::base::{Message, MessageBuilder, Name, ParsedName, Rtype, ToName, Ttl};
use domain::rdata::{A, Aaaa, Ptr};
use foldhash::fast::FixedState;

use crate::forward::EntryPoint;
use crate::forward::tables::{Names, Network, Resolver, Tables};
use crate::gateway::egress::{self, Service};

pub use cache::{Cache, QuestionKey};
pub use lookup::{Lookup, LookupAction, Servers, Silent};
pub use question::{Asker, Question, is_failure, is_truncated};

mod cache;
mod lookup;
mod question;
mod reverse;

pub const PORT: u16 = 53;

/// Names of this host, whose addresses are those of the gateway. No other server has names below `internal`.
pub const HOST_NAMES: [&str; 2] = ["host.vswitch.internal", "host.docker.internal"];

const TTL: Ttl = Ttl::from_secs(5);

const HEADER_BYTES: usize = 12;
/// Longest response to a client that does not say what it accepts (RFC 1035 section 4.2.1).
const PLAIN_BYTES_MAX: usize = 512;
/// Longest response to any client: one packet on every link that IPv6 allows.
pub const EDNS_BYTES_MAX: usize = 1232;
/// Longest message over TCP (RFC 1035 section 4.2.2).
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

/// The names that a container can resolve.
#[derive(Debug, Clone)]
pub struct Scope<'a> {
    /// Names of the network whose gateway was asked, then those of the container's other networks.
    pub names: Vec<&'a Names>,
    pub server: Server,
    /// Whether servers beyond the networks can be asked for other names.
    pub has_way_out: bool,
    /// Whether the container asks no other server than the gateway.
    pub is_only_server: bool,
    /// Whether a resolver of the container's engine passes queries on to other servers.
    pub is_relayed: bool,
}

/// A DNS message with the facts about its datagram that the response depends on.
#[derive(Debug, Clone, Copy)]
pub struct Query<'a> {
    pub transport: Transport,
    pub source_port: u16,
    pub message: &'a [u8],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Response(Vec<u8>),
    /// Only servers beyond the networks can answer. A name that `is_alias` exists, whatever they say.
    Foreign {
        is_alias: bool,
    },
}

impl<'a> Scope<'a> {
    /// Names for the container behind a port that asks `server`.
    pub fn new(tables: &'a Tables, entry: &EntryPoint<'a>, server: Server) -> Scope<'a> {
        let resolver = resolver(tables, entry);
        let is_host = entry.port().is_some() && entry.port() == entry.network.host_port;
        let has_way_out = match server {
            // Its own servers have sent the question here.
            _ if is_host => false,
            Server::Gateway => way_out(tables, entry).is_some(),
            // The query itself leaves through this network, if at all.
            Server::Elsewhere => !entry.network.egress.is_off,
        };
        Scope {
            names: networks(tables, entry).map(|network| &network.names).collect(),
            server,
            has_way_out,
            is_only_server: resolver.is_some_and(|resolver| resolver.is_only_server),
            is_relayed: resolver.is_some_and(|resolver| resolver.is_relayed),
        }
    }

    /// Whether an alias with dots is meant, and not the name that the server which is asked has.
    fn means_aliases(&self) -> bool {
        self.server == Server::Gateway || self.is_relayed || !self.has_way_out
    }
}

/// Servers that are asked for names of no network: those that the container was given, as far as it may reach them, or else
/// those of this host.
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

/// Networks of the container that asks, beginning with the one in which it does.
fn networks<'a>(tables: &'a Tables, entry: &EntryPoint<'a>) -> impl Iterator<Item = &'a Network> {
    let others = resolver(tables, entry).into_iter().flat_map(|resolver| &resolver.others);
    [entry.network].into_iter().chain(others.filter_map(|vni| Some(&**tables.networks.get(vni)?)))
}

/// The first network of the container that has a way out.
fn way_out<'a>(tables: &'a Tables, entry: &EntryPoint<'a>) -> Option<&'a Network> {
    networks(tables, entry).find(|network| !network.egress.is_off)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resolved<'a> {
    Addresses(&'a [IpAddr]),
    /// Addresses of an alias that may have other records in the world.
    Alias(&'a [IpAddr]),
    /// Name of the container with the address that the name stands for.
    Container(&'a str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Missing {
    Absent,
    /// It belongs to none of the networks.
    Foreign,
}

/// Returns the answer to a query; `None` for messages that get none.
pub fn answer(scope: &Scope<'_>, query: Query<'_>) -> Option<Answer> {
    let message = Message::from_octets(query.message).ok()?;
    let header = message.header();
    let question = message.sole_question().ok()?;
    let is_query = !header.qr() && header.opcode() == Opcode::QUERY;
    // A compressed name could only point into the header.
    let name = question.qname().as_flat_slice()?;
    let is_plain = query.message[HEADER_BYTES..].starts_with(name);
    if !is_query || !is_plain {
        return None;
    }
    let name = text(question.qname())?;
    let is_internet = question.qclass() == Class::IN;
    let found = if is_internet { look_up(scope, &name) } else { Err(Missing::Foreign) };
    let is_ours = match found {
        Ok(Resolved::Alias(_)) => [Rtype::A, Rtype::AAAA, Rtype::ANY].contains(&question.qtype()),
        Ok(_) => true,
        // A network may have the name of a top-level domain. Only the addresses of its subnets surely belong to no other server.
        Err(Missing::Absent) => reverse::address(&name).is_some(),
        Err(Missing::Foreign) => false,
    };
    if !is_ours && scope.has_way_out {
        return Some(Answer::Foreign { is_alias: found.is_ok() });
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
    let is_other_version = edns.as_ref().is_some_and(|edns| edns.version() != 0);
    if !is_other_version {
        response.header_mut().set_aa(found != Err(Missing::Foreign));
        match found {
            Ok(Resolved::Addresses(addresses) | Resolved::Alias(addresses)) => {
                let first = FixedState::default().hash_one((header.id(), query.source_port));
                let is_whole = push_addresses(&mut response, &question, addresses, first);
                // Only the gateway itself can be asked again over TCP.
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

impl Scope<'_> {
    /// Code of the response for a name that is of no network, where no other server can be reached.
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

/// Adds the addresses of the requested family, as many as fit, beginning with the one that `first` selects. Returns whether all
/// do.
fn push_addresses(
    response: &mut Response,
    question: &AskedQuestion<'_>,
    addresses: &[IpAddr],
    first: u64,
) -> bool {
    let is_requested = |ip: &&IpAddr| match question.qtype() {
        Rtype::A => ip.is_ipv4(),
        Rtype::AAAA => ip.is_ipv6(),
        kind => kind == Rtype::ANY,
    };
    let count = addresses.iter().filter(is_requested).count();
    let skipped = first.checked_rem(count as u64).unwrap_or(0) as usize;
    for ip in addresses.iter().filter(is_requested).cycle().skip(skipped).take(count) {
        let pushed = match ip {
            IpAddr::V4(ip) => response.push((question.qname(), TTL, A::new(*ip))),
            IpAddr::V6(ip) => response.push((question.qname(), TTL, Aaaa::new(*ip))),
        };
        if pushed.is_err() {
            return false;
        }
    }
    true
}

/// Adds the name of a container, if that is requested and the name fits into a record, which not every name does.
fn push_name(response: &mut Response, question: &AskedQuestion<'_>, name: &str) {
    if let (Rtype::PTR, Ok(name)) = (question.qtype(), Name::<Vec<u8>>::from_str(name)) {
        // Without room there is no record, as with addresses.
        let _ = response.push((question.qname(), TTL, Ptr::new(name)));
    }
}

/// A name in lower case, with dots between its labels; `None` if it is not text.
fn text(name: &ParsedName<&[u8]>) -> Option<String> {
    let mut text = String::new();
    for label in name.iter_labels().filter(|label| !label.is_root()) {
        if !text.is_empty() {
            text.push('.');
        }
        text.push_str(std::str::from_utf8(label.as_slice()).ok()?);
    }
    text.make_ascii_lowercase();
    Some(text)
}

/// Looks up a name in lower case.
fn look_up<'a>(scope: &Scope<'a>, name: &str) -> Result<Resolved<'a>, Missing> {
    let networks = &scope.names;
    let absent_if = |is_ours: bool| Err(if is_ours { Missing::Absent } else { Missing::Foreign });
    if let Some(address) = reverse::address(name) {
        let container = networks.iter().find_map(|names| names.containers.get(&address));
        let mut subnets = networks.iter().flat_map(|names| &names.subnets);
        return container.map_or_else(
            || absent_if(subnets.any(|subnet| subnet.contains(&address))),
            |container| Ok(Resolved::Container(container)),
        );
    }
    let is_of_host = HOST_NAMES.contains(&name);
    let mut is_ours = false;
    for names in networks {
        if let Some(addresses) = names.aliases.get(name).filter(|_| is_of_host || scope.means_aliases()) {
            return Ok(if is_of_host { Resolved::Addresses(addresses) } else { Resolved::Alias(addresses) });
        }
        let mut suffixes = [&names.network].into_iter().chain(&names.docker);
        let below_network = suffixes.find_map(|network| below(name, network));
        is_ours |= below_network.is_some();
        let of_container = if name.contains('.') { below_network } else { Some(name) };
        if let Some(addresses) = of_container.and_then(|name| names.addresses.get(name)) {
            return Ok(Resolved::Addresses(addresses));
        }
    }
    absent_if(is_ours)
}

/// The part of a name before the network's name and a dot.
fn below<'a>(name: &'a str, network: &str) -> Option<&'a str> {
    name.strip_suffix(network)?.strip_suffix('.')
}

#[cfg(test)]
mod tests;
