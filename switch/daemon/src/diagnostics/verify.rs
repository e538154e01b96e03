//! The `verify` command, which compares each node's actual configuration with the recorded state. It checks the containers'
//! interfaces and hosts files, the workers' tables, the eBPF maps, and the nodes' copies of the cluster state. It changes
//! nothing.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use vswitch_proto::api::{ClusterHash, Diagnosis, Finding, Interface, NodeHash, Severity};
use vswitch_proto::id::MacAddr;

use super::query::{self, Query};
use super::report::{FINDINGS_MAX, Report, add_answer, add_known, finish, of_cluster};
use crate::containers::shims;
use crate::control::Control;
use crate::fabric::VethPorts;
use crate::host::Host;
use crate::host::interface::inspect::{Difference, adapted, differences, is_plain, is_word, with_mtu_limit};
use crate::read::cluster_ports::unpublished;
use crate::read::interfaces::interfaces;
use crate::read::locations::Locations;
use crate::read::vm::missing_sockets;
use crate::shared::Daemon;
use vswitch_consensus::service::{ClusterError, OBSERVE_TIMEOUT};
use vswitch_datapath::tables::{Network, Tables};
use vswitch_netlink::Present;
use vswitch_state::names::HostsFiles;
use vswitch_state::{Container, Phase, Snapshot, View, plan};

/// Delay before a difference is checked again, in case it was caused by a change in progress.
const PAUSE: Duration = Duration::from_millis(400);

/// Timeout for one verification pass that another node has requested. A request runs up to two passes, and other queries to this
/// node wait meanwhile.
pub const CHECK_TIMEOUT: Duration = Duration::from_millis(1000);

/// Timeout for one verification pass that a local client has requested.
const LOCAL_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of attempts to compare the nodes' copies of the cluster state.
const HASHES_MAX: u32 = 3;
/// Time limit for starting new attempts to compare the nodes' copies of the cluster state. Each attempt may wait several seconds
/// for unresponsive nodes.
const HASHES_TIME: Duration = Duration::from_secs(1);

/// Maximum number of containers inspected concurrently.
const AT_ONCE: usize = 32;

/// Maximum number of missing hosts file lines that one suggested fix appends. The next `verify` reports the rest.
const LINES_MAX: usize = 20;

/// A container and its expected configuration.
struct ExpectedContainer {
    container: Container,
    /// Command prefix that runs a program in the container's network namespace. `None` if the namespace's path would need shell
    /// quoting.
    enter: Option<String>,
    /// The expected interfaces, each with its network.
    wanted: Vec<(Interface, Option<Arc<Network>>)>,
}

/// A difference between this node's state and its actual configuration, with its message.
#[derive(PartialEq, Eq)]
enum Fault {
    /// The tables of the workers or of the fast path are outdated.
    Tables(String),
    Other(String),
}

impl Fault {
    fn is_in_tables(&self) -> bool {
        matches!(self, Fault::Tables(_))
    }
}

/// The result of one verification pass.
struct Pass {
    faults: Vec<Fault>,
    /// Number of containers that were left unchecked at the deadline.
    unchecked: usize,
}

/// Verifies this node and all other nodes of its cluster.
pub async fn verify(control: &Control) -> Diagnosis {
    let daemon = &control.daemon;
    let others = query::ask_all(daemon, query::others(daemon), &Query::Verify, OBSERVE_TIMEOUT);
    let (own, answers, unequal, health) = tokio::join!(
        node(daemon, &control.host, LOCAL_CHECK_TIMEOUT),
        others,
        compare_states(daemon),
        of_cluster(daemon)
    );

    let mut all = Report::from(own);
    for (_, name, answer) in answers {
        add_answer(&mut all, &name, answer);
    }
    let mut known = health.findings;
    known.retain(|known| all.unseen.iter().any(|unseen| known.explains(unseen)));
    add_known(&mut all, known);
    all.findings.extend(unequal.map(|message| Finding { node: None, severity: Severity::Error, message }));
    finish(all)
}

/// Compares the cluster state on all nodes that reply. Returns a message if the states differ or cannot be compared.
async fn compare_states(daemon: &Daemon) -> Option<String> {
    let begin = Instant::now();
    for _ in 0..HASHES_MAX {
        match daemon.cluster.hash().await {
            Ok(ClusterHash { nodes, .. }) => {
                if are_unequal(&nodes) {
                    return Some(ClusterHash::UNEQUAL.into());
                }
                let positions: HashSet<u64> = nodes.iter().filter_map(|node| node.applied).collect();
                if positions.len() < 2 || begin.elapsed() > HASHES_TIME {
                    return None;
                }
            }
            Err(ClusterError::NotInACluster) => return None,
            Err(error) => return Some(error.to_string()),
        }

        // Some nodes have already applied later changes. Compare again once the others have caught up.
        sleep(PAUSE).await;
    }
    None
}

/// Returns whether any two nodes have different states at the same log index.
fn are_unequal(nodes: &[NodeHash]) -> bool {
    let mut digests = HashMap::new();
    let mut told = nodes.iter().filter_map(|node| Some((node.applied?, node.digest.as_deref()?)));
    told.any(|(applied, digest)| *digests.entry(applied).or_insert(digest) != digest)
}

/// Verifies this node, allowing `limit` for each check. Only differences that persist in a second check are reported, since a
/// change in progress causes temporary ones.
pub async fn node(daemon: &Arc<Daemon>, host: &Arc<Host>, limit: Duration) -> Diagnosis {
    let before = daemon.snapshot();
    let name = daemon.cluster.name();
    let Pass { mut faults, unchecked } = check_node(daemon, host, limit).await;
    let mut unseen = Vec::new();
    if unchecked > 0 {
        unseen.push(format!(
            "node {name} ran out of time and left {unchecked} containers unchecked: run this command on that node"
        ));
    }

    if !faults.is_empty() {
        sleep(PAUSE).await;
        let again = check_node(daemon, host, limit).await;
        faults.retain(|fault| again.faults.contains(fault));
    }

    // If the state changed meanwhile, both passes may have seen tables that were not updated yet.
    if faults.iter().any(Fault::is_in_tables) && !is_unchanged(&before, &daemon.snapshot()) {
        faults.retain(|fault| !fault.is_in_tables());
        unseen.push(format!(
            "the tables of node {name} were not checked because changes are in progress: try again later"
        ));
    }

    if faults.len() > FINDINGS_MAX {
        unseen.push(format!("node {name} has {} more findings", faults.len() - FINDINGS_MAX));
        faults.truncate(FINDINGS_MAX);
    }

    let mut findings = Vec::new();
    for Fault::Tables(message) | Fault::Other(message) in faults {
        findings.push(Finding { node: Some(name.clone()), severity: Severity::Error, message });
    }
    Diagnosis { nodes: vec![name], findings, unseen }
}

/// Returns whether nothing changed between two snapshots. Outside a cluster, each snapshot has its own empty cluster state, so
/// that part is not compared.
fn is_unchanged(before: &Snapshot, after: &Snapshot) -> bool {
    let is_in_none = before.node.is_none() && after.node.is_none();
    let is_same_cluster = before.node == after.node && Arc::ptr_eq(&before.shared, &after.shared);
    Arc::ptr_eq(&before.local, &after.local) && (is_in_none || is_same_cluster)
}

async fn check_node(daemon: &Arc<Daemon>, host: &Arc<Host>, limit: Duration) -> Pass {
    let deadline = Instant::now() + limit;
    let seen = daemon.snapshot();
    let seen_by_tables = seen.clone();
    let (mut faults, tables) = daemon
        .blocking(move |daemon| {
            let view = seen_by_tables.view();
            let tables = wanted_tables(daemon, &seen_by_tables);
            let mut outdated = outdated_tables(view, &daemon.dataplane.tables(), &tables);
            outdated.extend(outdated_programs(daemon, &seen_by_tables, &tables));

            let mut faults: Vec<Fault> = outdated.into_iter().map(Fault::Tables).collect();
            faults.extend(missing_sockets(daemon, view).into_iter().map(Fault::Other));
            faults.extend(unpublished(view).into_iter().map(Fault::Other));
            (faults, tables)
        })
        .await;

    let (found, unseen) = check_interfaces(host, expected_containers(daemon, &seen, &tables), deadline).await;
    let (missing, unread) = daemon.blocking(move |daemon| missing_names(daemon, &seen, deadline)).await;
    faults.extend(found.into_iter().chain(missing).map(Fault::Other));
    Pass { faults, unchecked: unseen.max(unread) }
}

/// Builds the expected tables from scratch, without incremental updates.
fn wanted_tables(daemon: &Daemon, seen: &Snapshot) -> Tables {
    let view = seen.view();
    let mut tables = plan::tables(view, &daemon.settings());
    tables.outside = plan::outside(view, view, None, &daemon.host_addresses());
    tables
}

/// Compares the workers' tables with the expected tables.
fn outdated_tables(view: View<'_>, found: &Tables, wanted: &Tables) -> Vec<String> {
    if found == wanted {
        return Vec::new();
    }

    let vnis: HashSet<_> = found.networks.keys().chain(wanted.networks.keys()).collect();
    let differs = |vni: &&_| found.networks.get(*vni) != wanted.networks.get(*vni);
    let networks = vnis.into_iter().filter(differs).map(|vni| {
        let network = view.networks().find(|network| network.vni == *vni);
        network.map_or_else(
            || format!("the network with VNI {vni}"),
            |network| format!("network {}", network.name),
        )
    });
    let mut parts: Vec<String> = networks.collect();
    parts.sort();

    for (name, differs) in [
        ("ports", found.ports != wanted.ports),
        (
            "the containers' routes",
            (&found.detours, &found.second_targets) != (&wanted.detours, &wanted.second_targets),
        ),
        ("partitions", found.partitions != wanted.partitions),
        ("DNS servers", found.resolvers != wanted.resolvers),
        ("the names of labs", found.labs != wanted.labs),
        ("tunnel endpoints", found.vteps != wanted.vteps),
        ("the MTU between hosts", found.tunnel_mtu != wanted.tunnel_mtu),
        ("addresses of this host", found.outside != wanted.outside),
    ] {
        parts.extend(differs.then(|| name.into()));
    }

    let outdated = |part| format!("the workers have outdated tables for {part}: {RESTART}");
    parts.into_iter().map(outdated).collect()
}

const RESTART: &str = "restart vswitchd (containers keep running), and report a bug if this happens again";

/// Compares the fast path's eBPF maps, or its nftables rules without root, with the expected tables.
fn outdated_programs(daemon: &Daemon, seen: &Snapshot, wanted: &Tables) -> Vec<String> {
    let compare = || match daemon.veth_ports() {
        Some(VethPorts::Programs(fabric)) => {
            Ok::<_, std::io::Error>((fabric.find_outdated(wanted)?, fabric.knows_far_endpoints(wanted)?))
        }
        Some(VethPorts::Rules(fabric)) => Ok((fabric.find_outdated(wanted), true)),
        None => Ok((Vec::new(), true)),
    };

    let (ports, knows_far) = match compare() {
        Ok(compared) => compared,
        Err(error) => return vec![format!("cannot read the fast path's tables: {error}: {RESTART}")],
    };

    let locations = Locations(seen.view());
    let ports = ports.into_iter().map(|port| locations.interface(port));
    let far = (!knows_far).then(|| "endpoints on other hosts".into());
    let outdated = |part| format!("the fast path has outdated tables for {part}: {RESTART}");
    ports.chain(far).map(outdated).collect()
}

/// Checks the containers' hosts files for missing lines until the deadline. Extra lines are allowed. Returns the findings and the
/// number of files left unchecked.
fn missing_names(daemon: &Daemon, seen: &Snapshot, deadline: Instant) -> (Vec<String>, usize) {
    let view = seen.view();
    let mut files = HostsFiles::new(view);
    let running = seen.local.containers().filter(|c| c.is_lab() && c.phase == Phase::Running);
    // Containers on the host network have a copy of the host's file.
    let running = running.filter(|container| !seen.local.is_on_host_network(container));

    let mut unread = 0;
    let missing = running.filter_map(|container| {
        if Instant::now() >= deadline {
            unread += 1;
            return None;
        }
        let path = daemon.container_dir(&container.id).join("hosts");
        let written = fs::read(&path).ok()?;
        let (told, remedy) =
            missing_lines(&files.file(&container.id), &String::from_utf8_lossy(&written), &path)?;
        let remedy = remedy.unwrap_or_else(|| restart(container));
        Some(format!("{}: its /etc/hosts lacks {told}: {remedy}", container.name))
    });
    (missing.collect(), unread)
}

/// Describes the lines missing from a hosts file, and returns a command that appends them. The command runs on the host, since
/// the container sees the same file.
fn missing_lines(wanted: &str, written: &str, path: &Path) -> Option<(String, Option<String>)> {
    // Fields may be separated by any amount of whitespace (hosts(5)).
    let words = |line: &str| line.split_whitespace().collect::<Vec<&str>>().join(" ");
    let present: HashSet<String> = written.lines().map(words).collect();
    let missing: Vec<String> = wanted.lines().map(words).filter(|line| !present.contains(line)).collect();
    let first = missing.first()?;

    let told = match missing.len() - 1 {
        0 => format!("`{first}`"),
        more => format!("`{first}` and {more} more"),
    };

    let path = path.display().to_string();
    let lines = &missing[..missing.len().min(LINES_MAX)];
    let is_safe = is_word(&path) && lines.iter().all(|line| is_plain(line));

    // An editor may have left the last line without a newline.
    let end = if written.is_empty() || written.ends_with('\n') { "" } else { "'' " };
    let lines: String = lines.iter().map(|line| format!("'{line}' ")).collect();
    Some((told, is_safe.then(|| format!("`printf '%s\\n' {end}{lines}>>{path}`"))))
}

/// Returns the running containers that have active interfaces, with their expected configuration.
fn expected_containers(daemon: &Daemon, seen: &Snapshot, tables: &Tables) -> Vec<ExpectedContainer> {
    let view = seen.view();
    let settings = daemon.settings();
    let enter = if daemon.config.is_of_user {
        // In rootless mode, nsenter must first enter the daemon's user namespace, which owns the containers' namespaces.
        format!("nsenter -t {} -U --preserve-credentials", std::process::id())
    } else {
        "nsenter".into()
    };

    let expected = |container: &Container| {
        let pid = shims::pid(daemon, &container.id);
        let described = interfaces(view, container, pid, &settings);

        let is_in_effect = |wanted: &Interface| {
            view.interfaces_of(&container.id).any(|(endpoint, _)| endpoint.id == wanted.endpoint_id)
        };
        let with_network = |wanted: Interface| {
            let network = view.network(&wanted.network_id);
            let table = network.and_then(|network| tables.networks.get(&network.vni)).cloned();
            (with_mtu_limit(view, wanted), table)
        };
        let wanted: Vec<_> =
            described.interfaces.into_iter().filter(is_in_effect).map(with_network).collect();

        let is_there =
            !wanted.is_empty() && !described.sandbox.is_empty() && container.kind.sockets().is_none();
        let enter = is_word(&described.sandbox).then(|| format!("{enter} --net={}", described.sandbox));
        is_there.then(|| ExpectedContainer { container: container.clone(), enter, wanted })
    };

    // Skip containers that are still starting: their interfaces appear in the state before they are created.
    let is_started = |container: &&Container| {
        container.phase == Phase::Running && !daemon.launches.is_in_progress(&container.id)
    };
    seen.local.containers().filter(is_started).filter_map(expected).collect()
}

/// Inspects the containers' interfaces. Returns the differences found, and the number of containers left unchecked at the
/// deadline.
async fn check_interfaces(
    host: &Arc<Host>,
    containers: Vec<ExpectedContainer>,
    deadline: Instant,
) -> (Vec<String>, usize) {
    let mut left = containers.into_iter();
    let mut running = JoinSet::new();
    let mut found = Vec::new();

    loop {
        for expected in left.by_ref().take(AT_ONCE - running.len()) {
            let host = Arc::clone(host);
            running.spawn(async move {
                let present = host.namespaces.of(&expected.container).interfaces().await;
                compare(&expected, present)
            });
        }

        match timeout_at(deadline, running.join_next()).await {
            Ok(Some(differences)) => found.extend(differences.into_iter().flatten()),
            Ok(None) => break,
            Err(_) => return (sorted(found), running.len() + left.len()),
        }
    }

    (sorted(found), 0)
}

fn sorted(mut lines: Vec<String>) -> Vec<String> {
    lines.sort();
    lines
}

/// Describes each difference in a container, together with its fix.
fn compare(expected: &ExpectedContainer, present: Result<Vec<Present>, String>) -> Vec<String> {
    let name = &expected.container.name;
    let present = match present {
        Ok(present) => present,
        Err(reason) => return vec![format!("{reason}: {}", restart(&expected.container))],
    };

    let mut found = Vec::new();
    for (wanted, network) in &expected.wanted {
        let wanted = adapted(&expected.container, wanted, &present);
        found.extend(differences(&wanted, &present));
        let here = present.iter().find(|present| present.link.name == wanted.name);
        let neighbors = here.into_iter().flat_map(|here| &here.neighbors);
        let network = network.as_deref();
        found.extend(neighbors.filter_map(|known| outdated_neighbor(&wanted.name, known, network?)));
    }

    let told = |difference: &Difference| {
        // Backticks mark commands in the output, so a name chosen by the container must not contain any.
        let shown = difference.to_string().replace('`', "'");
        match expected.enter.as_ref().zip(difference.remedy()) {
            Some((enter, remedy)) => format!("{name}: {shown}: `{enter} ip {remedy}`"),
            None => format!("{name}: {shown}: {}", restart(&expected.container)),
        }
    };
    found.iter().map(told).collect()
}

/// Returns the advice to restart a container.
fn restart(container: &Container) -> String {
    if container.is_lab() {
        format!("`vswitchctl restart {}`", container.name)
    } else {
        "restart the container".into()
    }
}

/// Returns a difference if a neighbor table entry does not match the MAC address registered for its IP address.
fn outdated_neighbor(
    interface: &str,
    (address, found): &(IpAddr, MacAddr),
    network: &Network,
) -> Option<Difference> {
    let gateway = network.gateway.filter(|gateway| gateway.has(*address)).map(|gateway| gateway.mac);
    let wanted = gateway.or_else(|| network.neighbors.get(address).copied())?;
    (wanted != *found).then(|| Difference::Neighbor {
        name: interface.into(),
        address: *address,
        found: *found,
        wanted,
    })
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::NodeId;
    use vswitch_state::plan::Settings;
    use vswitch_state::testing::{Lab, to};

    use super::*;

    #[test]
    fn outdated_tables_of_workers_are_told_by_their_parts() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        lab.run("c", vec![to(bridge)]).unwrap();
        let view = View::alone(&lab.state);
        let wanted = plan::tables(view, &Settings { mtu: 1400, underlay_mtu: 1500 });
        assert_eq!(outdated_tables(view, &wanted.clone(), &wanted), [""; 0]);

        let vni = view.network(&bridge).unwrap().vni;
        let mut found = wanted.clone();
        found.networks.remove(&vni).unwrap();
        found.ports.clear();
        found.tunnel_mtu += 1;
        let outdated = ["network bridge", "ports", "the MTU between hosts"]
            .map(|part| format!("the workers have outdated tables for {part}: {RESTART}"));
        assert_eq!(outdated_tables(view, &found, &wanted), outdated);
        assert_eq!(outdated_tables(view, &wanted, &found), outdated, "those of a network that is gone, too");
    }

    #[test]
    fn states_are_compared_after_the_same_change() {
        let node = |applied, digest: &str| NodeHash {
            node: NodeId(1),
            name: "one".parse().unwrap(),
            applied: Some(applied),
            digest: Some(digest.into()),
            error: None,
        };
        assert!(!are_unequal(&[node(7, "a"), node(8, "b"), node(7, "a")]));
        assert!(are_unequal(&[node(7, "a"), node(8, "b"), node(7, "b")]));
    }

    #[test]
    fn missing_lines_of_a_names_file_are_told_with_the_command_that_adds_them() {
        let lacks = |written: &str, path: &str| {
            missing_lines("10.0.0.2\ta\n10.0.0.3\tb\n10.0.0.4\tc\n", written, Path::new(path))
        };
        assert_eq!(lacks("10.0.0.4 c\n# mine\n10.0.0.3  b\n10.0.0.2\ta", "/d/hosts"), None);
        let (told, remedy) = lacks("10.0.0.3\tb\n", "/d/hosts").unwrap();
        assert_eq!(told, "`10.0.0.2 a` and 1 more");
        assert_eq!(remedy.unwrap(), "`printf '%s\\n' '10.0.0.2 a' '10.0.0.4 c' >>/d/hosts`");
        for path in ["/$(id)/hosts", "/my files/hosts"] {
            let unsafe_path = lacks("10.0.0.2 a\n10.0.0.3 b\n", path).unwrap();
            assert_eq!(unsafe_path, ("`10.0.0.4 c`".into(), None));
        }
        let (_, remedy) = lacks("10.0.0.2 a\n10.0.0.3 b", "/d/hosts").unwrap();
        assert_eq!(remedy.unwrap(), "`printf '%s\\n' '' '10.0.0.4 c' >>/d/hosts`");
    }

    #[test]
    fn a_change_between_two_snapshots_is_noticed() {
        let before = Snapshot::default();
        let alone = Snapshot { shared: Arc::default(), ..before.clone() };
        assert!(is_unchanged(&before, &alone));
        let member = Snapshot { node: Some(NodeId(1)), ..before.clone() };
        assert!(is_unchanged(&member, &member.clone()) && !is_unchanged(&before, &member));
        assert!(!is_unchanged(&member, &Snapshot { shared: Arc::default(), ..member.clone() }));
        assert!(!is_unchanged(&before, &Snapshot { local: Arc::default(), ..before.clone() }));
    }
}
