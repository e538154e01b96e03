//! Turns the nodes' underlay probe results into findings about the network between the hosts.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;
use std::net::IpAddr;

use nix::errno::Errno;
use vswitch_proto::api::{Finding, Severity};
use vswitch_proto::command::options::leaves_encryption_open;
use vswitch_proto::id::{Name, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::shared::{Node, Shared};

use crate::paths::underlay_probe::{Arrived, Sent, Underlay};

/// Minimum value that `--underlay-mtu` accepts, which is the minimum MTU of IPv6.
const UNDERLAY_MTU_MIN: u32 = 1280;

/// Maximum number of node-to-node paths or networks that one finding lists.
const NAMED_MAX: usize = 6;

/// A node and its probe results.
#[derive(Debug, Clone)]
pub struct NodeProbes {
    pub node: NodeId,
    pub name: Name,
    pub underlay: Underlay,
}

/// The path from one node to another, with the probes that were sent and received on it.
struct Path<'a> {
    from: &'a NodeProbes,
    to: &'a NodeProbes,
    sent: &'a Sent,
    arrived: Option<&'a Arrived>,
    /// Probes that arrived from the sender's kernel VXLAN device, which the fast path uses.
    arrived_by_device: Option<&'a Arrived>,
}

/// Returns the severity of lost VXLAN packets. A cluster that has only encrypted networks does not depend on them.
pub fn vxlan_severity(shared: &Shared) -> Severity {
    let has_vxlan = shared.networks().any(|network| network.encapsulation() == Some(Encapsulation::Vxlan));
    if shared.has_encrypted_network() && !has_vxlan { Severity::Warning } else { Severity::Error }
}

/// Returns a warning if networks that have not chosen VXLAN use it on a tunnel with a public end. The user may have allowed that, or
/// the tunnel may be older than the default encryption.
pub fn exposure(shared: &Shared, nodes: &[NodeProbes]) -> Option<Finding> {
    let has_no_socket = |id| nodes.iter().any(|node| node.node == id && node.underlay.vtep.is_none());
    let ends = shared.nodes().filter(|node| !node.info.is_behind_nat && !has_no_socket(node.id));
    let address = ends.clone().find_map(Node::public_endpoint)?;

    let exposed = shared.networks().filter(|network| leaves_encryption_open(network.options.text()));
    let mut names: Vec<&str> = exposed.map(|network| network.name.as_str()).collect();
    if ends.count() < 2 || names.is_empty() {
        return None;
    }

    if names.len() > NAMED_MAX {
        names.truncate(NAMED_MAX);
        names.push("...");
    }
    let message = format!(
        "a node has the public address {address}, so the unencrypted traffic of these overlay networks can cross the internet: {}: \
         recreate them with -o encrypted, or with -o encrypted=false if you trust the path between the hosts",
        names.join(", ")
    );
    Some(Finding { node: None, severity: Severity::Warning, message })
}

/// Derives findings from the probe results. Paths with the same fault are combined into one finding. `severity` applies to the faults
/// that affect only VXLAN packets.
pub fn from_probes(nodes: &[NodeProbes], severity: Severity) -> Vec<Finding> {
    let paths: Vec<Path<'_>> = nodes.iter().flat_map(|from| paths_from(from, nodes)).collect();

    let mut findings = Vec::new();
    for node in nodes {
        let finding = |severity, message| Finding { node: Some(node.name.clone()), severity, message };
        findings.extend(duplicate_address(node).map(|message| finding(Severity::Error, message)));
        findings.extend(local_faults(node, &paths).into_iter().map(|message| finding(severity, message)));
        findings.extend(node.underlay.silent_name_servers.iter().map(|server| Finding {
            node: Some(node.name.clone()),
            severity: Severity::Warning,
            message: format!(
                "DNS server {} does not answer, so containers cannot resolve external names through it: fix /etc/resolv.conf, \
                 or start that server",
                server.ip()
            ),
        }));
    }

    let message = |message| Finding { node: None, severity, message };
    findings.extend([lost(&paths), lost_by_device(&paths), cut(&paths)].into_iter().flatten().map(message));
    findings
}

fn paths_from<'a>(from: &'a NodeProbes, nodes: &'a [NodeProbes]) -> impl Iterator<Item = Path<'a>> {
    let sent = from.underlay.sent.iter();
    sent.filter_map(move |sent| {
        // Skip a receiver that has no tunnel endpoint. That node reports this fault itself.
        let to = nodes.iter().find(|node| node.node == sent.to && node.underlay.vtep.is_some())?;
        // An unspecified source means that the probe was not delivered to the tunnel endpoint.
        let is_from = |arrived: &&Arrived| arrived.from == from.node && !arrived.source.is_unspecified();
        let arrived = |is_by_device| {
            let arrived = to.underlay.arrived.iter().filter(is_from);
            let arrived = arrived.filter(move |arrived| arrived.is_by_device == is_by_device);
            arrived.max_by_key(|arrived| arrived.packet_bytes)
        };
        Some(Path { from, to, sent, arrived: arrived(false), arrived_by_device: arrived(true) })
    })
}

fn duplicate_address(node: &NodeProbes) -> Option<String> {
    let mac = node.underlay.rival?;
    Some(format!(
        "another machine (MAC address {mac}) also uses this host's tunnel endpoint address {}: change the address of one of the two \
         machines",
        node.underlay.vtep?.ip()
    ))
}

/// Returns the faults that must be fixed on the host of `node`, such as a firewall that blocks the VXLAN port.
fn local_faults(node: &NodeProbes, paths: &[Path<'_>]) -> Vec<String> {
    let Some(vtep) = node.underlay.vtep else { return Vec::new() };
    let port = vtep.port();
    let mut faults = Vec::new();

    let is_refused = |path: &Path<'_>| {
        path.sent.error.is_some_and(|error| [Errno::EPERM, Errno::EACCES].contains(&Errno::from_raw(error)))
    };
    let from_here: Vec<&Path<'_>> = paths.iter().filter(|path| path.from.node == node.node).collect();
    let is_shut_out = |path: &Path<'_>| {
        path.to.node == node.node && path.arrived.is_none() && node.underlay.seen.contains(&path.from.node)
    };
    if from_here.iter().any(|path| is_refused(path)) || paths.iter().any(is_shut_out) {
        faults.push(format!(
            "this host's firewall blocks UDP port {port}, which carries container traffic between hosts: open the port, for \
             example with `firewall-cmd --add-port={port}/udp && firewall-cmd --permanent --add-port={port}/udp` or \
             `ufw allow {port}/udp`; `nft list ruleset` shows the rules"
        ));
    }

    for path in from_here.iter().filter(|path| path.sent.error.is_some() && !is_refused(path)) {
        faults.push(format!(
            "cannot send to {}, the tunnel endpoint of node {}: fix the route (see `ip route get {0}`), or start vswitchd on \
             that node with `--vtep` set to an address that this host can reach",
            path.sent.vtep, path.to.name
        ));
    }

    let sources: BTreeSet<IpAddr> =
        from_here.iter().filter_map(|path| other_source(path, vtep.ip())).collect();
    faults.extend(sources.into_iter().map(|source| {
        format!(
            "this host's VXLAN packets have source address {source} instead of its tunnel endpoint {}, so other nodes drop \
             them: exempt UDP port {port} from NAT, or start vswitchd on this host with `--vtep {source}`",
            vtep.ip()
        )
    }));

    faults
}

/// Returns the unexpected source address of the probes from one node to another, or `None` if they come from the sender's tunnel
/// endpoint `vtep`. The received probes are checked first. If no probe from the kernel's VXLAN device arrived, the source address
/// that the sender's kernel would choose is checked too.
fn other_source(path: &Path<'_>, vtep: IpAddr) -> Option<IpAddr> {
    let arrived = [path.arrived, path.arrived_by_device].into_iter().flatten();
    let other = arrived.map(|arrived| arrived.source).find(|source| *source != vtep);
    other.or(path.sent.other_source.filter(|_| path.arrived_by_device.is_none()))
}

/// Reports probes that left one host and never reached the other.
fn lost(paths: &[Path<'_>]) -> Option<String> {
    let is_lost = |path: &&Path<'_>| {
        path.arrived.is_none()
            && path.sent.error.is_none()
            && !path.to.underlay.seen.contains(&path.from.node)
    };
    let lost: Vec<&Path<'_>> = paths.iter().filter(is_lost).collect();
    let port = lost.first()?.to.underlay.vtep?.port();
    Some(format!(
        "packets to UDP port {port} are lost {}: open the port in the firewalls between the hosts; if the other nodes reach a \
         host at a different address, start vswitchd on that host with `--vtep`",
        named(&lost)
    ))
}

/// Reports paths on which probes from vswitchd's sockets arrived, but probes from the kernel's VXLAN device did not.
fn lost_by_device(paths: &[Path<'_>]) -> Option<String> {
    let is_lost = |path: &&Path<'_>| {
        let has_own_reason = path.arrived.is_none() || path.sent.other_source.is_some();
        path.sent.is_by_device && path.arrived_by_device.is_none() && !has_own_reason
    };
    let lost: Vec<&Path<'_>> = paths.iter().filter(is_lost).collect();
    let port = lost.first()?.to.underlay.vtep?.port();
    Some(format!(
        "packets sent by the kernel's VXLAN device are lost {}, although packets sent by vswitchd arrive: allow UDP port \
         {port} from all source ports in the firewalls between the hosts, or start vswitchd with `--ports tap`, which does \
         not use that device",
        named(&lost)
    ))
}

/// Reports paths whose MTU is smaller than the packets that vswitchd sends.
fn cut(paths: &[Path<'_>]) -> Option<String> {
    let longest = |path: &Path<'_>| Some(path.arrived?.packet_bytes);
    let is_cut = |path: &&Path<'_>| longest(path).is_some_and(|bytes| bytes < path.from.underlay.mtu);
    let cut: Vec<&Path<'_>> = paths.iter().filter(is_cut).collect();
    let bytes = cut.iter().filter_map(|path| longest(path)).min()?;
    let mtu = cut.iter().map(|path| path.from.underlay.mtu).max()?;

    let shorter = if bytes < UNDERLAY_MTU_MIN {
        String::new()
    } else {
        // Docker's containers need a restart, because Docker sets the MTU of their interfaces and vswitchd does not change it.
        format!(
            "start vswitchd on all nodes with `--underlay-mtu {bytes}` and then restart the Docker containers, or "
        )
    };

    Some(format!(
        "packets of {mtu} bytes are lost {}, but packets of {bytes} bytes arrive: {shorter}raise the MTU between the hosts",
        named(&cut)
    ))
}

/// Reports the paths between the given nodes on which encrypted packets got no answer.
pub fn lost_encrypted(nodes: &[NodeProbes]) -> Option<String> {
    let mut lost = Vec::new();
    for from in nodes {
        let silent = nodes.iter().filter(|to| from.underlay.silent_encrypted.contains(&to.node));
        lost.extend(silent.map(|to| (&from.name, &to.name)));
    }
    (!lost.is_empty()).then(|| {
        format!(
            "encrypted packets {} get no answer: open the cluster port (7946 by default) between the hosts, for UDP, which \
             carries the packets, and for TCP, which exchanges the keys",
            list(&lost)
        )
    })
}

fn named(paths: &[&Path<'_>]) -> String {
    list(&paths.iter().map(|path| (&path.from.name, &path.to.name)).collect::<Vec<_>>())
}

fn list(paths: &[(&Name, &Name)]) -> String {
    let named = paths.iter().take(NAMED_MAX).map(|(from, to)| format!("from {from} to {to}"));
    let named = named.collect::<Vec<String>>().join(", ");
    match paths.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named}, and on {more} more paths"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u32 = 1500;

    fn vtep(node: u64) -> IpAddr {
        IpAddr::from([10, 8, 0, node as u8])
    }

    fn arrived(from: u64) -> Arrived {
        Arrived { from: NodeId(from), source: vtep(from), packet_bytes: MTU, is_by_device: false }
    }

    /// Returns three nodes between which all probes arrive.
    fn healthy() -> [NodeProbes; 3] {
        [1, 2, 3].map(|node| {
            let others = || (1..=3).filter(move |other| *other != node);
            let sent = |to| Sent {
                to: NodeId(to),
                vtep: vtep(to),
                error: None,
                other_source: None,
                is_by_device: false,
            };
            let underlay = Underlay {
                is_over: true,
                vtep: Some((vtep(node), 4789).into()),
                mtu: MTU,
                sent: others().map(sent).collect(),
                arrived: others().map(arrived).collect(),
                ..Underlay::default()
            };
            NodeProbes { node: NodeId(node), name: format!("host{node}").parse().unwrap(), underlay }
        })
    }

    /// Applies `change` to healthy nodes, and returns the single resulting finding with the number of its node.
    fn only(change: impl FnOnce(&mut [NodeProbes; 3])) -> (Option<u64>, String) {
        let mut nodes = healthy();
        change(&mut nodes);
        let mut found = from_probes(&nodes, Severity::Error);
        assert_eq!(found.len(), 1, "{found:?}");
        let Finding { node, message, .. } = found.remove(0);
        let number =
            node.and_then(|name| nodes.iter().find(|node| node.name == name)).map(|node| node.node.0);
        (number, message)
    }

    #[test]
    fn a_healthy_network_has_no_finding() {
        assert_eq!(from_probes(&healthy(), Severity::Error), []);
        assert_eq!(from_probes(&healthy()[..1], Severity::Error), [], "others do not answer");
        let mut without = healthy();
        without[0].underlay = Underlay { is_over: true, ..Underlay::default() };
        assert_eq!(from_probes(&without, Severity::Error), [], "a node without tunnels says so itself");
    }

    #[test]
    fn datagrams_that_do_not_arrive_are_told_with_their_direction() {
        let (node, one_direction) = only(|nodes| nodes[1].underlay.arrived.retain(|a| a.from != NodeId(1)));
        assert_eq!(node, None);
        assert!(
            one_direction.starts_with("packets to UDP port 4789 are lost from host1 to host2: open "),
            "{one_direction}"
        );
        let (_, none) = only(|nodes| nodes.iter_mut().for_each(|node| node.underlay.arrived.clear()));
        assert_eq!(none.matches("from host").count(), 6, "{none}");
    }

    #[test]
    fn a_vxlan_device_whose_datagrams_are_lost_is_told() {
        let by_device = |nodes: &mut [NodeProbes; 3]| nodes[0].underlay.sent[0].is_by_device = true;
        let (node, lost) = only(by_device);
        assert_eq!(node, None);
        assert!(
            lost.contains("VXLAN device are lost from host1 to host2, although packets sent by vswitchd"),
            "{lost}"
        );
        let mut nodes = healthy();
        by_device(&mut nodes);
        nodes[1].underlay.arrived.push(Arrived { is_by_device: true, packet_bytes: 128, ..arrived(1) });
        assert_eq!(from_probes(&nodes, Severity::Error), [], "they are short");
    }

    #[test]
    fn the_longest_packet_of_the_path_is_advised() {
        let (_, cut) = only(|nodes| {
            nodes[0].underlay.arrived[1].packet_bytes = 1450;
            nodes[2].underlay.arrived[0].packet_bytes = 1400;
        });
        assert!(
            cut.contains("from host1 to host3, from host3 to host1, but packets of 1400 bytes arrive"),
            "{cut}"
        );
        assert!(cut.contains("`--underlay-mtu 1400` and then restart the Docker containers"), "{cut}");
        let (_, short) = only(|nodes| nodes[0].underlay.arrived[1].packet_bytes = 576);
        assert!(
            short.ends_with("but packets of 576 bytes arrive: raise the MTU between the hosts"),
            "{short}"
        );
    }

    #[test]
    fn a_firewall_of_the_host_itself_is_told_from_others() {
        let incoming = only(|nodes| {
            let underlay = &mut nodes[1].underlay;
            (underlay.arrived, underlay.seen) = (Vec::new(), vec![NodeId(1), NodeId(3)]);
        });
        let outgoing = only(|nodes| {
            nodes[1].underlay.sent.iter_mut().for_each(|sent| sent.error = Some(Errno::EPERM as i32));
            nodes.iter_mut().for_each(|node| node.underlay.arrived.retain(|a| a.from != NodeId(2)));
        });
        assert_eq!(incoming, outgoing);
        assert_eq!(incoming.0, Some(2));
        assert!(incoming.1.contains("`ufw allow 4789/udp`; `nft list ruleset`"), "{}", incoming.1);
    }

    #[test]
    fn addresses_that_are_wrong_are_told() {
        let (node, unreachable) = only(|nodes| {
            nodes[0].underlay.sent[0].error = Some(Errno::ENETUNREACH as i32);
            nodes[1].underlay.arrived.retain(|a| a.from != NodeId(1));
        });
        assert!(node == Some(1) && unreachable.contains("`ip route get 10.8.0.2`"), "{unreachable}");
        let (node, rewritten) = only(|nodes| nodes[1].underlay.arrived[0].source = vtep(99));
        assert!(node == Some(1) && rewritten.contains("`--vtep 10.8.0.99`"), "{rewritten}");
        let (_, by_kernel) = only(|nodes| nodes[0].underlay.sent[0].other_source = Some(vtep(99)));
        assert_eq!(by_kernel, rewritten);
        let mut mended = healthy();
        mended[0].underlay.sent[0].other_source = Some(vtep(99));
        mended[1].underlay.arrived.push(Arrived { is_by_device: true, ..arrived(1) });
        assert_eq!(
            from_probes(&mended, Severity::Error),
            [],
            "a translation on the way gives it the right address"
        );
        let mac = vswitch_proto::id::MacAddr([2, 0, 0, 0, 0, 9]);
        let (node, double) = only(|nodes| nodes[2].underlay.rival = Some(mac));
        assert!(
            node == Some(3)
                && double
                    .contains("02:00:00:00:00:09) also uses this host's tunnel endpoint address 10.8.0.3: "),
            "{double}"
        );
    }

    #[test]
    fn a_duplicate_address_is_an_error_even_without_a_need_for_vxlan() {
        let mut nodes = healthy();
        nodes[0].underlay.rival = Some(vswitch_proto::id::MacAddr([2, 0, 0, 0, 0, 9]));
        nodes[1].underlay.arrived.clear();

        let found = from_probes(&nodes, Severity::Warning);
        let severities: Vec<_> = found.iter().map(|finding| finding.severity).collect();
        assert_eq!(severities, [Severity::Error, Severity::Warning], "{found:?}");
    }

    #[test]
    fn a_silent_name_server_is_a_warning() {
        let mut nodes = healthy();
        nodes[0].underlay.silent_name_servers = vec!["192.0.2.1:53".parse().unwrap()];
        let found = from_probes(&nodes, Severity::Error);
        assert_eq!((found.len(), found[0].severity), (1, Severity::Warning));
        assert!(found[0].message.contains("192.0.2.1 does not answer"), "{found:?}");
    }
}
