//! Drives the [`Keyring`] of encrypted networks: opens their UDP port, exchanges keys with the other nodes, and reports problems.
//!
//! While the cluster has an encrypted network, every node keeps keys with every other node, so that they exist before the first
//! frame. Nothing here waits for a quorum.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use tokio::time::{sleep, sleep_until};
use vswitch_consensus::problems::Source;
use vswitch_datapath::encryption::{
    Action, CALL_TIMEOUT, Cipher, Keyring, Local, Member, PeerState, PeerStatus,
};
use vswitch_dataplane::underlay::{Underlay, UnderlayConfig, UnderlayError};
use vswitch_proto::api::{EncryptedPeers, Node, ProblemArea, Severity};
use vswitch_proto::id::{Name, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::Snapshot;
use vswitch_state::peers::report::{self, EncryptionMonitor};
use vswitch_sys::lock;

use super::underlay_probe::Peers;
use crate::shared::Daemon;

/// Maximum age of a peer's reply that [`check_result`] accepts. It exceeds the duration of a `doctor` run.
const REPLY_AGE_MAX: Duration = Duration::from_secs(5);
/// Time for which [`check_result`] waits for missing replies.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Time in system suspend after which all keys are replaced. The keyring's clock stops during suspend, so it cannot tell their age.
const SUSPEND_MAX: Duration = Duration::from_secs(1);

/// Closes the UDP port for encrypted packets, and opens it at `address` if one is given. Returns whether that succeeded. Blocks
/// briefly.
pub fn open_port(address: Option<SocketAddr>, daemon: &Daemon) -> bool {
    let set = |underlay| {
        daemon
            .dataplane
            .set_underlay_of(Encapsulation::Encrypted, underlay)
            .map_err(|error| error.to_string())
    };

    let is_open = set(None).and_then(|()| {
        let Some(address) = address else { return Ok(false) };
        let config = UnderlayConfig {
            vtep: address.ip(),
            port: address.port(),
            // A lane must have only one source port, so that one worker receives it and its packets stay within the replay window.
            sockets: UnderlayConfig::SOCKETS,
            receivers: daemon.config.workers.max(1) as usize,
            gso: daemon.config.udp_gso,
            gro: daemon.config.udp_gro,
        };

        let underlay = Underlay::open(config).map_err(|error| match error {
            UnderlayError::InUse { vtep, port } => format!(
                "UDP port {port} on {vtep} is in use; stop the program that uses it, or choose another port with `--listen`"
            ),
            other => other.to_string(),
        })?;

        set(Some(underlay))?;
        tracing::info!(%address, "opened the port for encrypted networks");
        Ok(true)
    });

    let has_succeeded = is_open.is_ok();
    lock(&daemon.keys.state).is_open = is_open;
    daemon.keys.changed.notify_one();
    has_succeeded
}

/// Returns the address for encrypted packets if vswitchd chooses it. It follows a move at once, because a node that has moved behind a
/// router may not hear from the leader for a long time. Other nodes use their recorded tunnel endpoint, as a one-to-one NAT requires.
pub fn automatic_address(daemon: &Daemon) -> Option<SocketAddr> {
    let is_configured = daemon.config.listen.is_some() || daemon.config.vtep.is_some();
    if is_configured || !daemon.cluster.mobility().is_automatic {
        return None;
    }

    let own = daemon.cluster.own_address().filter(|own| own.advertise.is_none())?;
    Some(own.listen)
}

/// Answers key exchanges, runs the keyring's timers and reports problems, for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>) {
    // A weak reference avoids a cycle: the daemon owns the cluster handle, which owns this closure.
    let weak = Arc::downgrade(&daemon);
    daemon.cluster.key_exchange().answer_by(move |node, request| {
        change(&weak.upgrade()?, |keyring, now| keyring.answer(now, node, request).ok())
    });

    let mut cluster = daemon.cluster.watch();
    let mut monitor = EncryptionMonitor::default();
    let mut ciphers = BTreeMap::new();
    let mut logged = None;

    loop {
        cluster.mark_unchanged();
        drive(&daemon, |_, _| ());

        let now = Instant::now();
        let (peers, next_poll, is_open) = {
            let state = lock(&daemon.keys.state);
            (state.keyring.status(now), state.keyring.next_poll(now), state.is_open.clone())
        };
        let has_timers = !peers.is_empty();
        ciphers = log_new_ciphers(&ciphers, &peers);

        let found = monitor.poll(now, daemon.snapshot().view(), &lock(&daemon.peers.table), peers);
        let is_unneeded_path = is_open.is_ok() && found.as_ref().is_some_and(|found| found.is_unneeded_path);
        let problem = match is_open {
            Ok(_) => found.map(|found| (found.severity, found.message)),
            Err(reason) => {
                Some((Severity::Error, format!("encrypted networks cannot reach other nodes: {reason}")))
            }
        };

        if is_unneeded_path {
            daemon.problems.set(Source::UnneededPath, problem.clone());
            daemon.problems.clear(ProblemArea::Encryption);
        } else {
            daemon.problems.set(ProblemArea::Encryption, problem.clone());
            daemon.problems.clear(Source::UnneededPath);
        }

        // The reason may differ with each attempt, so only a change of the text before it is logged.
        let summary = problem.as_ref().and_then(|(_, message)| message.split(": ").next().map(String::from));
        if std::mem::replace(&mut logged, summary) != logged
            && let Some((_, message)) = problem
        {
            tracing::warn!("{message}");
        }

        tokio::select! {
            changed = cluster.changed() => if changed.is_err() { return },
            () = daemon.keys.changed.notified() => {}
            () = sleep_until(next_poll.into()), if has_timers => {}
        }
    }
}

/// Returns the cipher of each peer that has keys, and logs those that differ from `before`.
fn log_new_ciphers(before: &BTreeMap<NodeId, Cipher>, peers: &[PeerStatus]) -> BTreeMap<NodeId, Cipher> {
    let ciphers: BTreeMap<_, _> = peers.iter().filter_map(|peer| Some((peer.node, peer.cipher?))).collect();
    for (node, cipher) in ciphers.iter().filter(|(node, cipher)| before.get(node) != Some(cipher)) {
        tracing::info!("exchanged {cipher} keys with node {}", node.0);
    }
    ciphers
}

/// Runs [`drive`] from outside the task [`keep`], and wakes that task.
fn change<T>(daemon: &Arc<Daemon>, work: impl FnOnce(&mut Keyring, Instant) -> T) -> T {
    let result = drive(daemon, work);
    daemon.keys.changed.notify_one();
    result
}

/// Updates the keyring from the cluster state, runs `work`, and executes the resulting actions. All of this happens under one lock,
/// so that older keys never replace newer ones.
fn drive<T>(daemon: &Arc<Daemon>, work: impl FnOnce(&mut Keyring, Instant) -> T) -> T {
    let mut state = lock(&daemon.keys.state);
    let seen = daemon.snapshot();
    let now = Instant::now();

    let local = if state.is_open == Ok(true) { local(daemon, &seen) } else { None };
    let members = seen.shared.nodes().map(|node| Member {
        node: node.id,
        vtep: node.info.vtep,
        is_wanted: true,
        is_behind_nat: node.info.is_behind_nat,
    });
    // Without a leader, the state may lack a network only because this node is still reading its log.
    if seen.node.is_some() && daemon.cluster.has_leader() && !seen.shared.has_encrypted_network() {
        state.keyring.pace_first_calls();
    }
    state.keyring.configure(now, local, members);

    let alternates = daemon.cluster.alternate_addresses();
    for node in seen.shared.nodes() {
        // A node with a `--vtep` of its own receives its tunnels elsewhere than its TCP connections.
        let applies = |at: &SocketAddr| {
            node.info.vtep == node.info.address.ip() && at.is_ipv6() == node.info.vtep.is_ipv6()
        };
        state.keyring.redirect(now, node.id, alternates.get(&node.id).copied().filter(applies));
    }

    state.keyring.set_relays(seen.shared.relays());

    let trust_changes = daemon.cluster.key_exchange().trust_changes();
    let suspended = time_suspended();
    if state.trust_changes != trust_changes || suspended > state.suspended + SUSPEND_MAX {
        (state.trust_changes, state.suspended) = (trust_changes, suspended);
        state.keyring.drop_all(now);
    }

    let result = work(&mut state.keyring, now);
    state.keyring.poll(now).into_iter().for_each(|action| execute(daemon, action));
    result
}

/// Returns the total time for which the host has been suspended since it booted.
fn time_suspended() -> Duration {
    let read = |clock| clock_gettime(clock).map_or(Duration::ZERO, Duration::from);
    // In this order, a delay between the two readings cannot be mistaken for a suspend.
    let since_boot = read(ClockId::CLOCK_BOOTTIME);
    since_boot.saturating_sub(read(ClockId::CLOCK_MONOTONIC))
}

fn execute(daemon: &Arc<Daemon>, action: Action) {
    match action {
        Action::Publish(table) => daemon.dataplane.publish_keys(table),
        Action::Send { to, packet } => daemon.dataplane.send_echo(to, &packet),
        Action::Call { node, request } => {
            let daemon = Arc::clone(daemon);
            tokio::spawn(async move {
                let answer = daemon.cluster.exchange_keys(node, request, CALL_TIMEOUT).await;
                change(&daemon, |keyring, now| keyring.finish_call(now, node, &request, answer));
            });
        }
    }
}

/// Describes this node for the keyring. Returns `None` if the node is not in a cluster, or if the cluster refuses it.
fn local(daemon: &Daemon, seen: &Snapshot) -> Option<Local> {
    let me = seen.shared.node(seen.node?)?;
    let own = daemon.cluster.own_address()?;
    let vtep = super::tunnels::unrecorded_endpoint(seen, daemon).unwrap_or(me.info.vtep);
    // A NAT in front of the advertised address may translate the port too.
    let port = if vtep == own.advertised().ip() { own.advertised().port() } else { own.listen.port() };
    let endpoint = if me.info.is_behind_nat { own.listen } else { SocketAddr::new(vtep, port) };
    Some(Local {
        cluster: daemon.cluster.id()?,
        node: me.id,
        address: automatic_address(daemon).unwrap_or(endpoint),
        is_behind_nat: me.info.is_behind_nat,
        has_aes: daemon.keys.has_aes,
        underlay_mtu: daemon.settings().underlay_mtu,
    })
}

fn status(daemon: &Daemon) -> Vec<PeerStatus> {
    lock(&daemon.keys.state).keyring.status(Instant::now())
}

/// Returns the name of the node that relays this node's packets to `peer`, if one does.
pub fn relay_to(daemon: &Daemon, peer: NodeId) -> Option<Name> {
    let relay = status(daemon).into_iter().find(|status| status.node == peer)?.relay?;
    Some(daemon.cluster.state().node(relay)?.info.name.clone())
}

/// Fills in the relay through which this node reaches each of the others, if any.
pub fn add_relays(daemon: &Daemon, nodes: &mut [Node]) {
    let relays: BTreeMap<_, _> =
        status(daemon).into_iter().filter_map(|peer| Some((peer.node, peer.relay?))).collect();
    let state = daemon.cluster.state();
    for node in nodes {
        node.relay = relays.get(&node.id).and_then(|relay| Some(state.node(*relay)?.info.name.clone()));
    }
}

/// Counts this node's peers. Returns `None` if the cluster has no encrypted network.
pub fn peers(daemon: &Daemon) -> Option<EncryptedPeers> {
    let seen = daemon.snapshot();
    seen.shared.has_encrypted_network().then(|| EncryptedPeers {
        peers: seen.shared.nodes().count().saturating_sub(1) as u64,
        established: status(daemon).iter().filter(|peer| peer.state == PeerState::Established).count() as u64,
    })
}

/// Starts a check of the UDP paths to the peers.
pub fn start_check(daemon: &Arc<Daemon>, peers: &Peers) {
    change(daemon, |keyring, now| keyring.check_paths(now, |node| peers.contains(node)));
}

/// Returns the status of the peers whose silence makes `doctor` and `cluster health` fail.
fn expected_to_answer(daemon: &Daemon) -> Vec<PeerStatus> {
    let mut peers = status(daemon);
    let table = lock(&daemon.peers.table);
    peers.retain(|peer| !table.is_unneeded_across_nat(peer.node));
    peers
}

/// Returns the peers that have not answered an encrypted packet since `begun`, including those without keys.
pub fn silent_since(daemon: &Daemon, begun: Instant) -> Vec<NodeId> {
    let silent =
        expected_to_answer(daemon).into_iter().filter(|peer| peer.answered_at.is_none_or(|at| at < begun));
    silent.map(|peer| peer.node).collect()
}

/// Returns a message that names the peers that have not answered the check that [`start_check`] began. If `has_error` is set, the
/// peers that are known to fail are left out, because this node's error already names them.
pub async fn check_result(daemon: &Daemon, checked: &Peers, has_error: bool) -> Option<String> {
    let deadline = Instant::now() + REPLY_TIMEOUT;
    let is_silent = |peer: &&PeerStatus| peer.answered_at.is_none_or(|at| at.elapsed() > REPLY_AGE_MAX);
    loop {
        let mut peers = expected_to_answer(daemon);
        peers.retain(|peer| {
            checked.contains(peer.node) && (!has_error || peer.state == PeerState::Established)
        });
        if !peers.iter().any(|peer| is_silent(&peer)) || Instant::now() >= deadline {
            let found = report::unanswered(daemon.snapshot().view(), peers.iter().filter(is_silent));
            return found.map(|found| found.message);
        }
        sleep(REPLY_TIMEOUT / 10).await;
    }
}

/// Lists the names of some nodes for a message, and counts the rest.
pub fn names(seen: &Snapshot, nodes: impl Iterator<Item = NodeId>) -> String {
    report::names(&seen.shared, nodes)
}
