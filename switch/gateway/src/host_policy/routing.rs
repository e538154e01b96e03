//! Finds policy routing rules (ip-rule(8), include/uapi/linux/fib_rules.h) and routes that prevent kernel offload, and the rules
//! that are meant for a subnet of containers.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::sys::socket::SockProtocol;
use vswitch_fastpath::nat::policy::Obstacle;
use vswitch_proto::address::overlap;
use vswitch_proto::api::SocketReason;
use vswitch_sys::ip::{MAIN_TABLE, ROUTE_HEADER_BYTES, Route};
use vswitch_sys::netlink::{attribute, attributes, dump};

use super::{obstacle, open_netlink};

const GET_ROUTE: u16 = 26;
const GET_RULE: u16 = 34;

/// Rule attributes (`FRA_*`). Routes use the same attribute number for their destination.
const DESTINATION: u16 = 1;
const SOURCE: u16 = 2;
const PRIORITY: u16 = 6;
const SUPPRESSED_LENGTH: u16 = 14;
const TABLE: u16 = 15;
const PADDING: u16 = 18;
const ORIGIN: u16 = 21;
const SOURCE_PORTS: u16 = 23;
const DESTINATION_PORTS: u16 = 24;

/// Rule attributes that our route lookup can account for: addresses, incoming interface, goto, priority, mark, realm,
/// suppressors, table, padding, VRF, origin, IP protocol and ports. The lookup cannot account for the outgoing interface, the
/// user, the DSCP or the flow label.
const ALLOWED: [u16; 19] = [1, 2, 3, 4, 6, 10, 11, 13, 14, 15, 16, 18, 19, 21, 22, 23, 24, 28, 29];

/// Flag of a rule that applies to the packets that it does not match (`FIB_RULE_INVERT`).
const INVERTED: u32 = 2;

/// Action of a rule that selects a table (`FR_ACT_TO_TBL`).
const LOOKUP: u8 = 1;

/// Action of a rule that does nothing (`FR_ACT_NOP`).
const NO_ACTION: u8 = 3;

/// The tables `default`, `main` and `local`, which the kernel's built-in rules select.
const BUILT_IN_TABLES: [u32; 3] = [253, MAIN_TABLE, 255];

/// A policy routing rule.
#[derive(Debug)]
pub(super) struct Rule {
    /// Name for messages, for example `ip -6 rule 100`.
    name: String,
    priority: u32,
    table: u32,
    pub(super) matches_ports: bool,
    is_allowed: bool,
    /// The source prefix whose packets the rule keeps from the main table, unless the rule applies to all sources.
    diverted: Option<IpNet>,
    /// The source prefix whose packets the rule sends to the main table without a further condition.
    exempted: Option<IpNet>,
}

/// A rule that would divert a subnet's packets if the host forwarded them.
pub struct Diversion {
    /// Description of the rule, such as `ip rule 100 (from 10.0.0.0/8)`.
    pub rule: String,
    /// The command that exempts the subnet from the rule.
    pub exemption: String,
}

impl Rule {
    fn parse(message: &[u8], is_ipv6: bool) -> Option<Rule> {
        // The rule header, `struct fib_rule_hdr`, has the same layout as a route header.
        let (header, rest) = message.split_first_chunk::<ROUTE_HEADER_BYTES>()?;
        let tos = header[3];
        let number = |kind| attribute(rest, kind)?.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes));
        let table = number(TABLE).unwrap_or(0);

        let is_inverted = u32::from_ne_bytes(*header.last_chunk()?) & INVERTED != 0;
        let source = attribute(rest, SOURCE).and_then(address);
        let source = source.and_then(|source| IpNet::new(source, header[2]).ok());
        let diverts = !is_inverted && header[7] != NO_ACTION && table != MAIN_TABLE;

        // The kernel reports a rule without `suppress_prefixlength` with the length -1.
        let is_neutral = |(kind, _): (u16, &[u8])| match kind {
            SUPPRESSED_LENGTH => number(kind) == Some(u32::MAX),
            _ => matches!(kind, SOURCE | PRIORITY | TABLE | PADDING | ORIGIN),
        };
        let is_unconditional = !is_inverted && tos == 0 && attributes(rest).all(is_neutral);
        let exempts = is_unconditional && header[7] == LOOKUP && table == MAIN_TABLE;

        let priority = number(PRIORITY).unwrap_or(0);
        Some(Rule {
            name: format!("{} {priority}", rule_command(is_ipv6)),
            priority,
            table,
            matches_ports: attributes(rest).any(|(kind, _)| matches!(kind, SOURCE_PORTS | DESTINATION_PORTS)),
            is_allowed: tos == 0 && attributes(rest).all(|(kind, _)| ALLOWED.contains(&kind)),
            diverted: if diverts { source } else { None },
            exempted: if exempts { source } else { None },
        })
    }

    /// Returns a reason not to offload flows if this rule matches on something that a route lookup cannot account for.
    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        let describe = || format!("{} matches on more than addresses, ports and marks", self.name);
        (!self.is_allowed).then(|| obstacle(SocketReason::Rule, describe()))
    }
}

fn rule_command(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ip -6 rule" } else { "ip rule" }
}

/// Lists the rules of one IP version.
pub(super) fn rules(is_ipv6: bool) -> io::Result<Vec<Rule>> {
    Ok(list(GET_RULE, is_ipv6)?.iter().filter_map(|message| Rule::parse(message, is_ipv6)).collect())
}

/// Returns the first rule that would divert packets from `subnet`, unless an earlier rule sends all of them to the main table.
pub fn rule_diverting(subnet: IpNet) -> Option<Diversion> {
    let is_ipv6 = subnet.addr().is_ipv6();
    let rules = rules(is_ipv6).ok()?;
    let exempts = |rule: &Rule| rule.exempted.is_some_and(|source| source.contains(&subnet));

    rules.iter().take_while(|rule| !exempts(rule)).find_map(|rule| {
        let source = rule.diverted.filter(|source| overlap(*source, subnet))?;
        let priority = rule.priority.saturating_sub(1);
        Some(Diversion {
            rule: format!("{} (from {source})", rule.name),
            exemption: format!("{} add from {subnet} lookup main priority {priority}", rule_command(is_ipv6)),
        })
    })
}

/// Describes, for each IP version, the first rule and the first route that prevent flows from being offloaded.
pub fn describe_routes() -> Vec<String> {
    let describe = |is_ipv6| {
        let rules = rules(is_ipv6).unwrap_or_default();
        let rule = rules.iter().find(|rule| rule.table != 0 && !BUILT_IN_TABLES.contains(&rule.table));
        let routes = list(GET_ROUTE, is_ipv6).unwrap_or_default();
        let route = routes.iter().find_map(|message| describe_route(message, is_ipv6));
        [rule.map(|rule| format!("{} selects table {}", rule.name, rule.table)), route]
    };
    [false, true].into_iter().flat_map(describe).flatten().collect()
}

fn describe_route(message: &[u8], is_ipv6: bool) -> Option<String> {
    let feature = Route::parse(message).filter(|route| route.table == MAIN_TABLE)?.special_feature?;
    let prefix_length = message[1];
    let name = match attribute(&message[ROUTE_HEADER_BYTES..], DESTINATION) {
        None => format!("the {} default route", if is_ipv6 { "IPv6" } else { "IPv4" }),
        Some(octets) => format!("the route to {}/{prefix_length}", address(octets)?),
    };
    Some(format!("{name} has {feature}"))
}

fn address(octets: &[u8]) -> Option<IpAddr> {
    match octets.first_chunk::<16>() {
        Some(octets) => Some(IpAddr::from(*octets)),
        None => octets.first_chunk::<4>().map(|octets| IpAddr::from(*octets)),
    }
}

fn list(kind: u16, is_ipv6: bool) -> io::Result<Vec<Vec<u8>>> {
    let mut request = [0; ROUTE_HEADER_BYTES];
    request[0] = if is_ipv6 { libc::AF_INET6 } else { libc::AF_INET } as u8;
    match dump(&open_netlink(SockProtocol::NetlinkRoute)?, kind, &request) {
        // The kernel lacks IPv6 or policy routing.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EOPNOTSUPP)) => {
            Ok(Vec::new())
        }
        // For an unknown address family, the kernel lists all families.
        listed => Ok(listed?.into_iter().filter(|message| message.first() == request.first()).collect()),
    }
}
