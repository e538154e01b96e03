//! The allow list for the matches and targets that iptables-nft embeds in nftables rules (iptables-extensions(8)).

use vswitch_datapath::frame::headers::PROTOCOL_TCP;

use super::super::ruleset::{Field, Step, Verdict};

/// Names of the iptables matches that give the same result for all packets of a flow.
const PER_FLOW: &str = "addrtype ah cgroup connmark devgroup dscp esp frag hl icmp icmp6 iprange ipv6header mac mark \
    multiport owner physdev pkttype policy rpfilter rt sctp socket tcpmss tos ttl udp";

/// Decodes an iptables match extension. `info` is its structure from include/uapi/linux/netfilter/xt_*.h.
pub(super) fn of_match(name: &str, revision: Option<u32>, info: &[u8]) -> Vec<Step> {
    let uses_conntrack = name == "state" || name.starts_with("conn");
    let decoded = match name {
        "comment" => Some(Vec::new()),
        "conntrack" => conntrack(revision, info),
        "state" => info.first_chunk().map(|states| vec![any_state(u32::from_ne_bytes(*states), false)]),
        "tcp" => tcp(info),
        // Conntrack does not see an offloaded connection close, so it would keep counting the connection.
        "connlimit" => Some(vec![Step::Unsupported("-m connlimit".into())]),
        _ if PER_FLOW.split(' ').any(|known| known == name) => Some(vec![Step::PerFlow]),
        _ => None,
    };
    let steps = decoded.unwrap_or_else(|| vec![Step::PerPacket(format!("-m {name}"))]);
    uses_conntrack.then_some(Step::Conntrack).into_iter().chain(steps).collect()
}

/// Decodes an iptables target. Returns `None` if the target has no effect on the packet.
pub(super) fn of_target(name: &str, revision: Option<u32>, info: &[u8]) -> Option<Step> {
    match name {
        "LOG" | "NFLOG" => None,
        "CONNMARK" => Some(mark_copy(revision, info).unwrap_or(Step::Unsupported("-j CONNMARK".into()))),
        "REJECT" => Some(Step::Verdict(Verdict::Drop)),
        "DNAT" | "SNAT" | "MASQUERADE" | "REDIRECT" | "NETMAP" => Some(Step::Verdict(Verdict::Accept)),
        _ => Some(Step::Unsupported(format!("-j {name}"))),
    }
}

/// Decodes `struct xt_connmark_tginfo1` or `xt_connmark_tginfo2`. Returns `None` unless the target only [copies a mark](super::marks).
fn mark_copy(revision: Option<u32>, info: &[u8]) -> Option<Step> {
    const SAVE: u8 = 1;
    const RESTORE: u8 = 2;
    /// Size of the value and the two masks, with which both revisions start.
    const MASKS_BYTES: usize = 12;

    let mode = match (revision, info.get(MASKS_BYTES..)) {
        (Some(1), Some(&[mode, ..])) => mode,
        // The second byte is the number of bits by which the mark is shifted.
        (Some(2), Some(&[_, 0, mode, ..])) => mode,
        _ => return None,
    };
    match mode {
        SAVE => Some(Step::SaveMark),
        RESTORE => Some(Step::Conntrack),
        _ => None,
    }
}

fn any_state(states: u32, is_inverted: bool) -> Step {
    Step::Test { field: Field::State, mask: states, values: vec![0], is_inverted: !is_inverted }
}

/// Decodes `struct xt_conntrack_mtinfo2` or `xt_conntrack_mtinfo3`.
fn conntrack(revision: Option<u32>, info: &[u8]) -> Option<Vec<Step>> {
    const STATE: u16 = 1;
    const EXPIRES: u16 = 1 << 7;
    /// Flag that only records that the rule was written with `-m state`.
    const STATE_ALIAS: u16 = 1 << 13;
    revision.filter(|revision| matches!(revision, 2 | 3))?;
    let number = |at: usize| info.get(at..)?.first_chunk().map(|bytes| u16::from_ne_bytes(*bytes));
    let matched = number(146)?;
    let inverted = number(148)?;
    let states = number(150)?;
    let state = (matched & STATE != 0).then(|| any_state(states.into(), inverted & STATE != 0));
    let others = (matched & !(STATE | STATE_ALIAS) != 0).then_some(Step::PerFlow);
    (matched & EXPIRES == 0).then(|| state.into_iter().chain(others).collect())
}

/// Decodes `struct xt_tcp`.
fn tcp(info: &[u8]) -> Option<Vec<Step>> {
    const FLAGS_INVERTED: u8 = 4;
    let &[mask, value, inverted] = info.get(9..)?.first_chunk()?;
    let test = |field, mask: u8, value: u8, is_inverted| Step::Test {
        field,
        mask: mask.into(),
        values: vec![value.into()],
        is_inverted,
    };
    let flags = test(Field::TcpFlags, mask, value, inverted & FLAGS_INVERTED != 0);
    // `Step::PerFlow` stands for the match on TCP ports, which is the same for all packets of a flow.
    Some(vec![test(Field::Protocol, u8::MAX, PROTOCOL_TCP, false), flags, Step::PerFlow])
}
