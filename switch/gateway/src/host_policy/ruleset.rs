//! A model of an nftables ruleset, and an analysis of how the ruleset can affect a flow that the host sends or receives.
//!
//! The analysis traces a packet through the chains, knowing only its IP version, protocol and conntrack state. For any other
//! match it follows both outcomes. The analysis is therefore conservative: when in doubt, the flow uses a host socket.

use std::collections::{HashMap, HashSet};

use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use vswitch_datapath::gateway::tcp::segment::{ACK, FIN, PSH, RST, SYN};
use vswitch_fastpath::nat::policy::Assessment;
use vswitch_proto::api::SocketReason;
use vswitch_proto::command::Protocol;

use super::obstacle;

/// Families of tables (`NFPROTO_*`).
pub(super) const INET: u8 = 1;
pub(super) const IPV4: u8 = 2;
pub(super) const NETDEV: u8 = 5;
pub(super) const IPV6: u8 = 10;

/// Bits of the conntrack state, which are the same in nftables and iptables.
const ESTABLISHED: u32 = 2;
const NEW: u32 = 8;

/// The bit that iptables adds to the conntrack state of a flow whose destination is translated.
const DNAT: u32 = 1 << 7;

/// TCP flag combinations that can occur after the handshake.
const LATER_SEGMENTS: [u8; 5] = [ACK, ACK | PSH, ACK | FIN, ACK | RST, RST];

/// The name that diagnostic messages use for a match on TCP flags.
pub(super) const TCP_FLAGS: &str = "tcp flags";

/// Identifies a chain or a set.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Name {
    pub(super) family: u8,
    pub(super) table: String,
    pub(super) name: String,
}

#[derive(Debug, Default)]
pub(super) struct Ruleset {
    /// The base chains on the hooks that the host's own packets traverse.
    pub(super) hooks: Vec<BaseChain>,
    /// The rules of each chain.
    pub(super) chains: HashMap<Name, Vec<Rule>>,
}

#[derive(Debug)]
pub(super) struct BaseChain {
    pub(super) name: Name,
    /// Whether this is a NAT chain. NAT chains see only the first packet of a flow.
    pub(super) is_nat: bool,
    /// Whether the chain sees the packets that the host sends.
    pub(super) is_outbound: bool,
    /// Whether the chain runs after conntrack.
    pub(super) knows_state: bool,
    pub(super) has_drop_policy: bool,
}

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) handle: u64,
    pub(super) steps: Vec<Step>,
}

/// A packet property that the analysis can evaluate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Family,
    Protocol,
    State,
    TcpFlags,
}

/// A match, verdict or statement of a rule. Counters, comments and logging are left out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Matches if the masked field has one of the values.
    Test {
        field: Field,
        mask: u32,
        values: Vec<u32>,
        is_inverted: bool,
    },
    /// A match that gives the same result for all packets of a flow, such as an address match.
    PerFlow,
    /// A match whose result can change during a flow even if the ruleset does not, such as a quota. Contains the name of the
    /// match.
    PerPacket(String),
    /// Marks that the rule uses conntrack data. If it matches on that data, the match is the next step.
    Conntrack,
    /// Copies bits of the packet mark to the connection mark.
    SaveMark,
    Verdict(Verdict),
    /// A verdict map, keyed by the value of a field. The field is `None` if the analysis cannot evaluate the key.
    VerdictMap(Option<Field>, Vec<(u32, Verdict)>),
    /// A statement or target that is not on the allow list. Contains its name.
    Unsupported(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Accepts the packet. NAT statements also count as `Accept`, because workers detect NAT for each flow.
    Accept,
    /// Drops or rejects the packet.
    Drop,
    Continue,
    Return,
    Jump(Name),
    Goto(Name),
}

/// Where a packet can go after an nftables rule or verdict: to the next rule, back to the calling chain, both or neither.
#[derive(Debug, Clone, Copy, Default)]
struct Exits {
    to_next_rule: bool,
    to_caller: bool,
}

/// The result of [`Ruleset::reach`].
#[derive(Debug, Default)]
pub(super) struct Reach {
    /// The chains that a packet can enter.
    pub(super) chains: HashSet<Name>,
    /// Whether a packet can reach a rule that drops or rejects it. The chain's policy does not count.
    pub(super) has_drop: bool,
}

/// The traversal of a chain, and of the chains that it jumps to, by one kind of packet.
struct Walk<'a> {
    ruleset: &'a Ruleset,
    protocol: Protocol,
    family: u8,
    is_established: bool,
    is_outbound: bool,
    /// Whether the flow may have a translated destination. An offloaded flow never has.
    may_have_dnat: bool,
    knows_state: bool,
    /// For each chain visited so far, whether the packet can return from it to the calling chain.
    visited: HashMap<&'a Name, bool>,
    /// Whether the packet can reach a rule that drops or rejects it.
    reaches_drop: bool,
    found: &'a mut Assessment,
}

impl Ruleset {
    pub(super) fn assess(&self, protocol: Protocol, is_ipv6: bool) -> Assessment {
        let family = if is_ipv6 { IPV6 } else { IPV4 };
        let mut found = Assessment::default();
        for base in self.hooks.iter().filter(|base| [family, INET, NETDEV].contains(&base.name.family)) {
            found.has_nat |= base.is_nat;
            for is_established in [false, true].into_iter().filter(|is| !(*is && base.is_nat)) {
                let mut walk = Walk {
                    ruleset: self,
                    protocol,
                    family,
                    is_established,
                    is_outbound: base.is_outbound,
                    may_have_dnat: false,
                    knows_state: base.knows_state,
                    visited: HashMap::new(),
                    reaches_drop: false,
                    found: &mut found,
                };

                let reaches_policy = walk.chain(&base.name);
                let may_drop = walk.reaches_drop || reaches_policy && base.has_drop_policy;
                found.may_drop |= is_established && may_drop;
            }
        }

        found
    }

    /// Returns what the packets of a flow can reach from the start of a chain that runs after conntrack.
    pub(super) fn reach(&self, chain: &Name, protocol: Protocol) -> Reach {
        let mut reach = Reach::default();
        for is_established in [false, true] {
            let mut walk = Walk {
                ruleset: self,
                protocol,
                family: chain.family,
                is_established,
                is_outbound: false,
                may_have_dnat: true,
                knows_state: true,
                visited: HashMap::new(),
                reaches_drop: false,
                found: &mut Assessment::default(),
            };
            walk.chain(chain);

            reach.has_drop |= walk.reaches_drop;
            reach.chains.extend(walk.visited.into_keys().cloned());
        }
        reach
    }
}

impl<'a> Walk<'a> {
    /// Returns whether the packet can leave the chain without a final verdict.
    fn chain(&mut self, name: &'a Name) -> bool {
        if let Some(returns) = self.visited.get(name) {
            return *returns;
        }
        // The kernel rejects loops, but a ruleset that changed while it was being read can contain one.
        self.visited.insert(name, true);
        let mut returns = false;
        let mut rules = self.ruleset.chains.get(name).into_iter().flatten();
        let reaches_end = rules.all(|rule| {
            let exits = self.rule(name, rule);
            returns |= exits.to_caller;
            exits.to_next_rule
        });
        self.visited.insert(name, returns || reaches_end);
        returns || reaches_end
    }

    fn rule(&mut self, chain: &Name, rule: &'a Rule) -> Exits {
        let mut may_miss = false;
        let mut per_packet = None;
        for step in &rule.steps {
            let verdicts = match step {
                Step::Test { field, mask, values, is_inverted } => {
                    let matches = |value: u32| values.contains(&(value & mask)) != *is_inverted;
                    let results: Vec<bool> = self.values(*field).into_iter().map(matches).collect();
                    if !results.is_empty() && !results.contains(&true) {
                        return Exits { to_next_rule: true, to_caller: false };
                    }
                    may_miss |= results.is_empty() || results.contains(&false);

                    // A match that applies only to handshake segments is fine, since those segments go through the firewall.
                    let matches_later = LATER_SEGMENTS.into_iter().any(|flags| matches(flags.into()));
                    if *field == Field::TcpFlags && matches_later && results.contains(&false) {
                        per_packet = Some(TCP_FLAGS);
                    }
                    continue;
                }
                // An arriving packet may have a mark from elsewhere, such as a bridge's rules or a filter on a lower device.
                Step::SaveMark if !self.is_outbound => {
                    self.refuse(chain, rule, "the mark of arriving packets");
                    continue;
                }
                Step::Conntrack | Step::SaveMark => {
                    self.found.is_stateful |= self.knows_state;
                    continue;
                }
                Step::PerFlow => {
                    may_miss = true;
                    continue;
                }
                Step::PerPacket(name) => {
                    (may_miss, per_packet) = (true, Some(name.as_str()));
                    continue;
                }
                Step::Unsupported(name) => {
                    self.refuse(chain, rule, name);
                    continue;
                }
                Step::Verdict(verdict) => vec![verdict],
                Step::VerdictMap(field, entries) => {
                    let keys = field.map(|field| self.values(field)).unwrap_or_default();
                    let has = |key: &u32| entries.iter().any(|(known, _)| known == key);
                    may_miss |= keys.is_empty() || !keys.iter().all(has);
                    let possible = entries.iter().filter(|(key, _)| keys.is_empty() || keys.contains(key));
                    possible.map(|(_, verdict)| verdict).collect()
                }
            };

            // A per-packet match is harmless for new flows, because the first packet always goes through the firewall.
            if let Some(name) = per_packet.filter(|_| self.is_established) {
                self.refuse(chain, rule, name);
            }

            let exits: Vec<Exits> = verdicts.into_iter().map(|verdict| self.verdict(verdict)).collect();
            return Exits {
                to_next_rule: may_miss || exits.iter().any(|exits| exits.to_next_rule),
                to_caller: exits.iter().any(|exits| exits.to_caller),
            };
        }

        Exits { to_next_rule: true, to_caller: false }
    }

    fn verdict(&mut self, verdict: &'a Verdict) -> Exits {
        let mut exits = Exits::default();
        match verdict {
            Verdict::Accept => {}
            Verdict::Drop => self.reaches_drop = true,
            Verdict::Continue => exits.to_next_rule = true,
            Verdict::Return => exits.to_caller = true,
            Verdict::Jump(chain) => exits.to_next_rule = self.chain(chain),
            Verdict::Goto(chain) => exits.to_caller = self.chain(chain),
        }
        exits
    }

    /// Returns the values that a field can have in the packet being analyzed. An empty list means that the values are unknown.
    fn values(&self, field: Field) -> Vec<u32> {
        let is_tcp = self.protocol == Protocol::Tcp;
        let state = if self.is_established { ESTABLISHED } else { NEW };
        match field {
            Field::Family => vec![self.family.into()],
            Field::Protocol => vec![if is_tcp { PROTOCOL_TCP } else { PROTOCOL_UDP }.into()],
            Field::State if self.may_have_dnat => vec![state, state | DNAT],
            Field::State if self.knows_state => vec![state],
            Field::TcpFlags if is_tcp && self.is_established => {
                LATER_SEGMENTS.into_iter().chain([SYN | ACK]).map(u32::from).collect()
            }
            Field::State | Field::TcpFlags => Vec::new(),
        }
    }

    /// Records that this rule prevents kernel offload, unless another reason was already recorded.
    fn refuse(&mut self, chain: &Name, rule: &Rule, used: &str) {
        self.found.obstacle.get_or_insert_with(|| {
            let family = match chain.family {
                IPV4 => "ip",
                IPV6 => "ip6",
                NETDEV => "netdev",
                _ => "inet",
            };
            let table = chain.table.escape_debug();
            let name = chain.name.escape_debug();
            let rule = format!("{family} {table} {name} handle {}", rule.handle);
            obstacle(SocketReason::Firewall, format!("nftables rule {rule} uses {}", used.escape_debug()))
        });
    }
}
