//! The intended differences between vswitch and Linux. This is the only place where the comparison is relaxed.

use super::events::allowances::{self, Case};
use super::events::traffic::Outcome;
use super::record::{Header, Record};
use super::scenario::{Flow, OPTIONS_BYTES, Options, Protocol, Step};
use super::site::{Mode, Path, Topology};

/// The daemons' argument for the difference in storm control. Whether a burst reaches the limit would depend on timing.
pub const NO_STORM_CONTROL: &str = "--storm-limit=0";

struct Difference {
    /// The three columns of the first table in docs/linux.md.
    place: &'static str,
    behavior: &'static str,
    reason: &'static str,
    allowance: Allowance,
}

/// How the test allows for a difference. Steps and records are adapted alike for Linux and vswitch.
enum Allowance {
    /// No scenario can observe the difference.
    None,
    Step(fn(Path, &mut Step)),
    Record(fn(Path, &Flow, &mut Record)),
    /// Lowers the outcomes that a scenario with events requires of vswitch.
    Outcomes(fn(&Case<'_>, &mut [Outcome; 2])),
}

const DIFFERENCES: &[Difference] = &[
    Difference {
        place: "Switched networks",
        behavior: "[Port security](security.md#port-security) drops spoofed addresses, DHCP replies and router \
            advertisements. Storm control limits broadcasts and multicast.",
        reason: "One container must not be able to impersonate or starve the others.",
        allowance: Allowance::None,
    },
    Difference {
        place: "Attached host",
        behavior: "The [host's own interface](host.md#attach-the-host-to-a-network) in a network receives only TCP, \
            UDP, SCTP and ICMP without IP options, and nothing for vswitchd or for the host's other addresses.",
        reason: "A container must not be able to reach other networks through the host.",
        allowance: Allowance::Step(omit_options_for_host),
    },
    Difference {
        place: "All networks",
        behavior: "ARP, neighbor discovery, multicast, proxied gateway flows and all other traffic on the [slow \
            path](fast-path.md) stop while vswitchd is not running. If a container exits then, its neighbors may miss \
            the end of its connections.",
        reason: "The daemon forwards these frames itself.",
        allowance: Allowance::Outcomes(allowances::last_segments_need_the_daemon),
    },
    Difference {
        place: "Fast path",
        behavior: "Packets can be reordered if only some packets of a flow have IP options, or if fragments go to \
            a DHCP client. A packet socket that sends to a LAN or an external host \
            can see this too, if only some of its frames use checksum offload.",
        reason: "Port security must inspect these packets on the slow path.",
        allowance: Allowance::None,
    },
    Difference {
        place: "Fast path",
        behavior: "Frames can be reordered at the moment when an impairment or a rate limit is removed.",
        reason: "The kernel does not wait for the frames that a worker still holds.",
        allowance: Allowance::None,
    },
    Difference {
        place: "All interfaces",
        behavior: "`txqueuelen` is 10,000 instead of 1,000, which is also the default limit of a `pfifo` qdisc.",
        reason: "Bursts must be able to wait for a worker.",
        allowance: Allowance::None,
    },
    Difference {
        place: "TAP interfaces",
        behavior: "`tc qdisc add dev eth0 root handle 1:` fails; use `replace` instead of `add`. To remove a qdisc, run \
            `tc qdisc replace dev eth0 root noqueue` instead of `del`.",
        reason: "A TAP needs an explicit `noqueue`. Its default qdisc, which `del` restores, takes up to 96 MB.",
        allowance: Allowance::Step(replace_root_qdisc),
    },
    Difference {
        place: "TAP interfaces",
        behavior: "A container's UDP flood can delay or drop its own other packets.",
        reason: "They share a queue, and a TAP does not slow its sender down.",
        allowance: Allowance::None,
    },
    Difference {
        place: "Overlay networks, and TAPs with several workers",
        behavior: "Whole and fragmented datagrams of one flow can overtake each other, as can different flows. The \
            first TCP segments through the gateway after a pause of three seconds can be reordered too.",
        reason: "The kernel chooses queues by flow hash, as a network card does with RSS, and fragments have no port \
            numbers.",
        allowance: Allowance::Record(separate_fragments),
    },
    Difference {
        place: "Gateway",
        behavior: "Only TCP, UDP and ping pass. Proxied flows lose their DSCP, ECN and IP options, and the TTL and the \
            source port may differ.",
        reason: "The [gateway](gateway.md) sends from ordinary host sockets, which need no root. The host's firewall \
            therefore [sees the host's own traffic](gateway.md#what-the-hosts-firewall-sees).",
        allowance: Allowance::Record(ignore_ip_header),
    },
    Difference {
        place: "Gateway",
        behavior: "Empty and fragmented UDP datagrams from a network card can overtake the other datagrams of their \
            flow.",
        reason: "The gateway's sockets use UDP GRO for speed, which briefly holds back only the others.",
        allowance: Allowance::Record(separate_datagrams_without_gro),
    },
    Difference {
        place: "Gateway",
        behavior: "An [offloaded UDP flow](gateway.md#udp-offload) can overtake its own fragmented datagrams, and one \
            other datagram every 15 seconds.",
        reason: "These pass through the host, which reassembles them and refreshes conntrack.",
        allowance: Allowance::Record(ignore_udp_order),
    },
    Difference {
        place: "Published ports",
        behavior: "If nothing listens in the container, a TCP client may be [accepted and then \
            reset](ports-reference.md#refused-connections). Without root, a UDP client gets no error.",
        reason: "A socket on the host receives the client first.",
        allowance: Allowance::Step(listen_on_published_ports),
    },
    Difference {
        place: "Gateway",
        behavior: "A [restart of vswitchd](upgrade.md#while-vswitchd-is-down) ends proxied TCP connections with an error at \
            both ends. If the uplink is down at that moment, the external peer misses its reset.",
        reason: "The daemon's own sockets carry these connections.",
        allowance: Allowance::Outcomes(allowances::proxied_connections_end),
    },
    Difference {
        place: "Gateway",
        behavior: "After a restart of vswitchd, a container must send from an unpublished UDP port before it receives there \
            again. So must [some clients](ports-reference.md#udp-clients-and-restarts) of published ports.",
        reason: "Storing each new flow would cost a write to disk.",
        allowance: Allowance::Outcomes(allowances::udp_clients_send_again),
    },
    Difference {
        place: "Gateway",
        behavior: "If the host has [lost the address](gateway.md#lost-host-addresses) of a TCP connection, the container's \
            reset comes ten seconds later, or only after a timeout if the connection is proxied to a private address. This \
            also ends connections to the [gateway's address](host.md#reach-the-host-from-a-container), whose containers get \
            the reset only after they next send. A proxied connection that both ends have finished by then closes without an \
            error.",
        reason: "Each connection has a host socket, which cannot change its address.",
        allowance: Allowance::Outcomes(allowances::connections_need_their_address),
    },
    Difference {
        place: "Gateway",
        behavior: "After the host's default route has changed, a UDP server on the host may have to hear from a container \
            again before it can send to it.",
        reason: "The gateway's address stands for the source address of that route.",
        allowance: Allowance::Outcomes(allowances::udp_to_the_host_follows_the_route),
    },
    Difference {
        place: "Gateway",
        behavior: "A container that has just reached its [limit of flows](limits.md#gateway) gets no new ones for five \
            seconds, even if it has given up the others.",
        reason: "The gateway cannot see that a program has given up.",
        allowance: Allowance::Outcomes(allowances::abandoned_flows_count_briefly),
    },
    Difference {
        place: "Cluster-wide ports",
        behavior: "A restart of vswitchd on the container's node can reset a connection that another node relays, if the \
            container sends before its client does. After a restart on that other node, the container gets its reset only when \
            it next sends.",
        reason: "Each of the two nodes keeps its part of the path in memory.",
        allowance: Allowance::Outcomes(allowances::relayed_connections_end),
    },
    Difference {
        place: "Cluster-wide ports",
        behavior: "Just after a container has started, the other nodes may still refuse its clients.",
        reason: "The command does not wait for them.",
        allowance: Allowance::Outcomes(allowances::cluster_ports_open_later),
    },
    Difference {
        place: "LAN",
        behavior: "Unlike with macvlan, a container reaches its host, and `ethtool -K` can change all offloads.",
        reason: "The container has an ordinary veth interface.",
        allowance: Allowance::Record(ignore_ethtool),
    },
];

pub fn adapt_step(path: Path, step: &mut Step) {
    for difference in DIFFERENCES {
        if let Allowance::Step(adapt) = difference.allowance {
            adapt(path, step);
        }
    }
}

pub fn adapt_record(path: Path, flow: &Flow, record: &mut Record) {
    for difference in DIFFERENCES {
        if let Allowance::Record(adapt) = difference.allowance {
            adapt(path, flow, record);
        }
    }
}

/// Returns the outcomes that a flow's client and server need on vswitch, given their outcomes on Linux.
pub fn required_outcomes(case: &Case<'_>, linux: [Outcome; 2]) -> [Outcome; 2] {
    let mut required = linux;
    allowances::races_at_exit(case, &mut required);
    for difference in DIFFERENCES {
        if let Allowance::Outcomes(lower) = difference.allowance {
            lower(case, &mut required);
        }
    }
    required
}

fn omit_options_for_host(path: Path, step: &mut Step) {
    if path.topology == Topology::AttachedHost {
        step.flow.options = Options::None;
    }
}

fn replace_root_qdisc(path: Path, step: &mut Step) {
    if !path.has_taps() {
        return;
    }

    for command in step.commands_before.iter_mut().chain(&mut step.commands_after) {
        *command = command
            .replace("qdisc add dev eth0 root", "qdisc replace dev eth0 root")
            .replace("qdisc del dev eth0 root", "qdisc replace dev eth0 root noqueue");
    }
}

/// Compares the order of whole datagrams and that of fragmented datagrams separately.
fn separate_fragments(path: Path, flow: &Flow, record: &mut Record) {
    let is_eligible =
        flow.options == Options::None && matches!(flow.protocol, Protocol::Udp | Protocol::Ping);
    let has_queues = match path.topology {
        Topology::Wire => false,
        Topology::Overlay => path.mode != Mode::Root || !is_eligible,
        Topology::Encrypted => true,
        _ => path.mode == Mode::FourQueues,
    };
    if !has_queues {
        return;
    }

    separate(record, |bytes| bytes > flow.room());
    if flow.protocol == Protocol::Ping && flow.options != Options::None {
        // A reply lacks the request's options, so it has more room.
        separate(record, |bytes| bytes > flow.room() + OPTIONS_BYTES);
    }
}

fn separate_datagrams_without_gro(path: Path, flow: &Flow, record: &mut Record) {
    if path.topology.has_nat() && flow.link.has_network_cards && flow.protocol == Protocol::Udp {
        separate(record, |bytes| bytes > flow.room());
        separate(record, |bytes| bytes == 0);
    }
}

/// Moves the datagrams of some sizes to the end of their burst, and keeps the order within both groups.
fn separate(record: &mut Record, is_moved: impl Fn(usize) -> bool) {
    record.arrivals.sort_by_key(|arrival| (arrival.burst, is_moved(arrival.payload.0.len())));
}

fn ignore_ip_header(path: Path, _: &Flow, record: &mut Record) {
    if path.topology.has_nat() {
        record.arrivals.iter_mut().for_each(|arrival| arrival.header = Header::default());
    }
}

/// On a busy machine, any flow can last long enough to be offloaded.
fn ignore_udp_order(path: Path, flow: &Flow, record: &mut Record) {
    if path.has_kernel_nat() && flow.protocol == Protocol::Udp {
        record.arrivals.sort();
    }
}

fn listen_on_published_ports(path: Path, step: &mut Step) {
    if path.topology == Topology::Published
        && (path.mode == Mode::Rootless || step.flow.protocol == Protocol::Tcp)
    {
        step.flow.is_refused = false;
    }
}

fn ignore_ethtool(path: Path, _: &Flow, record: &mut Record) {
    if path.topology == Topology::Lan {
        record.outcomes.retain(|outcome| !outcome.contains("ethtool -K"));
    }
}

#[test]
fn the_manual_lists_the_same_differences() {
    let page = std::fs::read_to_string(vswitch_tests::pages::root().join("docs/linux.md")).unwrap();
    let first_table = page.lines().skip_while(|line| !line.starts_with('|'));
    let documented: Vec<&str> = first_table.take_while(|line| line.starts_with('|')).skip(2).collect();

    let row = |Difference { place, behavior, reason, .. }: &Difference| {
        format!("| {place} | {behavior} | {reason} |")
    };
    let intended: Vec<String> = DIFFERENCES.iter().map(row).collect();
    assert!(documented == intended, "the table should be:\n{}", intended.join("\n"));
}
