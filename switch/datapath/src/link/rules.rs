//! Chooses the impairment rule for a packet: the one with the longest prefix that contains the destination, and the newest among
//! equals. ARP and neighbor discovery match no rule, because losing their replies would also cut off the other direction.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use vswitch_proto::command::ImpairmentRule;

use crate::frame::headers::Headers;
use crate::tables::Map;

const PROTOCOL_ICMPV6: u8 = 58;

/// The ICMPv6 types of neighbor discovery (RFC 4861 section 4).
const NEIGHBOR_DISCOVERY: RangeInclusive<u8> = 133..=137;

/// A rule, and the addresses that its destinations currently stand for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedRule {
    pub rule: ImpairmentRule,
    pub prefixes: Vec<IpNet>,
    /// Whether the rule names the other end of a wire. It then matches every IP packet, and is as specific as an address.
    pub is_for_other_end: bool,
}

/// The rules of one interface. A lookup costs one hash for each distinct prefix length, regardless of the number of rules.
#[derive(Debug, Clone, Default)]
pub struct RuleTable {
    rules: Map<IpNet, usize>,
    /// The prefix lengths in use, shortest first.
    lengths: Vec<u8>,
    /// The newest rule for the other end of a wire. Only newer rules for single addresses are then in `rules`.
    other_end: Option<usize>,
}

impl RuleTable {
    pub fn new(rules: &[ResolvedRule]) -> RuleTable {
        let other_end = rules.iter().rposition(|rule| rule.is_for_other_end);
        let mut table = RuleTable { other_end, ..RuleTable::default() };
        for (index, rule) in rules.iter().enumerate().skip(other_end.unwrap_or(0)) {
            for prefix in &rule.prefixes {
                if other_end.is_none() || prefix.prefix_len() == prefix.max_prefix_len() {
                    table.rules.insert(*prefix, index);
                    table.lengths.push(prefix.prefix_len());
                }
            }
        }

        table.lengths.sort_unstable();
        table.lengths.dedup();
        table
    }

    /// Returns the index of the rule for an Ethernet frame.
    pub fn find(&self, frame: &[u8]) -> Option<usize> {
        if self.rules.is_empty() && self.other_end.is_none() {
            return None;
        }

        self.find_address(destination(frame)?)
    }

    /// Returns the index of the rule for the packets to an address.
    pub fn find_address(&self, destination: IpAddr) -> Option<usize> {
        let found = self.lengths.iter().rev().find_map(|length| {
            let prefix = IpNet::new(destination, *length).ok()?.trunc();
            self.rules.get(&prefix).copied()
        });
        found.or(self.other_end)
    }
}

/// Returns the destination of an IP packet, unless it belongs to neighbor discovery.
pub(crate) fn destination(frame: &[u8]) -> Option<IpAddr> {
    let headers = Headers::parse(frame)?;
    let is_icmpv6 = headers.is_ipv6 && headers.protocol == PROTOCOL_ICMPV6;
    if is_icmpv6 && frame.get(headers.transport_at).is_some_and(|kind| NEIGHBOR_DISCOVERY.contains(kind)) {
        return None;
    }

    let [_, destination] = headers.ends(frame);
    Some(destination)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use vswitch_proto::command::Impairment;

    use super::*;

    /// Builds a frame with an ICMP or ICMPv6 message of this type.
    fn frame(to: IpAddr, kind: u8, is_tagged: bool) -> Vec<u8> {
        let tag: &[u8] = if is_tagged { &[0x81, 0, 0, 7] } else { &[] };
        let packet = match to {
            IpAddr::V4(to) => {
                [&[8, 0, 0x45, 0, 0, 28, 0, 0, 0, 0, 64, 1, 0, 0][..], &[9; 4], &to.octets()].concat()
            }
            IpAddr::V6(to) => {
                [&[0x86, 0xdd, 0x60, 0, 0, 0, 0, 8, 58, 255][..], &[9; 16], &to.octets()].concat()
            }
        };
        [&[2; 12][..], tag, &packet, &[kind; 8]].concat()
    }

    fn addresses() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            (0..8_u8).prop_map(|host| IpAddr::from([10, 0, 0, host])),
            (0..8_u16).prop_map(|host| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, host])),
        ]
    }

    prop_compose! {
        fn prefixes()(address in addresses(), host_bits in prop_oneof![0..4_u8, Just(128)]) -> IpNet {
            let length = IpNet::from(address).prefix_len().saturating_sub(host_bits);
            IpNet::new(address, length).unwrap().trunc()
        }
    }

    proptest! {
        #[test]
        fn the_most_specific_and_then_the_newest_rule_wins(
            rules in prop::collection::vec(prop::collection::vec(prefixes(), 0..4), 0..12),
            to in addresses(),
            other_end in 0..24_usize,
            kind in 128..140_u8,
            is_tagged: bool,
        ) {
            let mut matches = Vec::new();
            for (index, prefixes) in rules.iter().enumerate() {
                matches.extend(prefixes.iter().filter(|prefix| prefix.contains(&to)).map(|prefix| (prefix.prefix_len(), index)));
            }
            if other_end < rules.len() {
                matches.push((IpNet::from(to).prefix_len(), other_end));
            }
            if to.is_ipv6() && matches!(kind, 133..=137) {
                matches.clear();
            }

            let rule = ImpairmentRule::new(Vec::new(), Impairment::default());
            let resolved = |(index, prefixes)| ResolvedRule { rule: rule.clone(), prefixes, is_for_other_end: index == other_end };
            let rules: Vec<_> = rules.into_iter().enumerate().map(resolved).collect();
            let table = RuleTable::new(&rules);
            let mut frame = frame(to, kind, is_tagged);
            prop_assert_eq!(table.find(&frame), matches.iter().max().map(|(_, index)| *index));

            frame[12..14].copy_from_slice(&[8, 6]);
            prop_assert_eq!(table.find(&frame), None, "ARP matches no rule");
        }
    }
}
