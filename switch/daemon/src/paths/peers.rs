//! Drives the [table of peers](vswitch_state::peers): sends its probes and queries, and publishes its conclusions.

mod local;
pub mod query;
mod report;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use vswitch_datapath::frame::probe::Probe;
use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::Snapshot;
use vswitch_state::peers::nat_flag::VxlanUse;
use vswitch_state::peers::{Action, Hints, Reason, Settings};
use vswitch_sys::{lock, task};

use crate::shared::{Daemon, blocking, random_bytes, silent_nodes};

/// Minimum time between two rounds. After a change of the state, a round reads all leases.
const PAUSE: Duration = Duration::from_millis(100);

/// The state that is kept between rounds.
#[derive(Default)]
struct Driver {
    /// Random ID of this daemon's VXLAN echo requests.
    echo_id: u64,
    /// The state with which the table was configured.
    configured: Option<(Snapshot, Settings)>,
    withheld: BTreeSet<(Reason, NodeId)>,
    save_again: vswitch_consensus::side_file::Retry,
}

/// Keeps the table and the daemon's outages up to date, for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>) {
    let mut driver = Driver { echo_id: u64::from_be_bytes(random_bytes()), ..Driver::default() };
    let mut local_changes = daemon.revisions();
    let mut cluster_changes = daemon.cluster.watch();
    loop {
        local_changes.mark_unchanged();
        cluster_changes.mark_unchanged();

        let shared = Arc::clone(&daemon);
        driver = blocking(move || driver.round(&shared)).await;

        let interval = lock(&daemon.peers.table).poll_interval(Instant::now());
        sleep(PAUSE).await;
        tokio::select! {
            () = sleep(interval - PAUSE) => {}
            () = daemon.peers.changed.notified() => {}
            Ok(()) = cluster_changes.changed() => {}
            Ok(()) = local_changes.changed(), if daemon.cluster.node().is_some() => {}
        }
    }
}

impl Driver {
    /// Polls the table, executes its actions and publishes its conclusions. Blocks briefly.
    fn round(mut self, daemon: &Arc<Daemon>) -> Driver {
        self.configure(daemon);
        let seen = daemon.recorded_snapshot();
        let hints = hints(daemon);
        let replies: BTreeSet<_> = daemon.dataplane.take_echo_replies(self.echo_id).into_iter().collect();

        let mut table = lock(&daemon.peers.table);
        let now = Instant::now();
        for node in seen.shared.nodes().filter(|node| replies.contains(&node.info.vtep)) {
            table.observe_vxlan_reply(now, node.id);
        }
        let actions = table.poll(now, hints, &mut lock(&daemon.keys.state).keyring);
        drop(table);

        for action in actions {
            self.execute(daemon, &seen, action);
        }
        self.publish(daemon, &seen);
        self
    }

    fn configure(&mut self, daemon: &Daemon) {
        let seen = daemon.recorded_snapshot();
        let settings = Settings {
            opens_remote_ports: daemon.config.opens_remote_ports,
            uses_vxlan: !daemon.requires_encryption(),
        };
        let is_current = self.configured.as_ref().is_some_and(|(before, settings_before)| {
            Arc::ptr_eq(&before.local, &seen.local)
                && Arc::ptr_eq(&before.shared, &seen.shared)
                && *settings_before == settings
        });
        if is_current {
            return;
        }

        let with_borrowed_leases = daemon.snapshot();
        lock(&daemon.peers.table).configure(Instant::now(), with_borrowed_leases.view(), settings);
        self.configured = Some((seen, settings));
    }

    fn execute(&self, daemon: &Arc<Daemon>, seen: &Snapshot, action: Action) {
        match action {
            Action::ProbeVxlan(node) => {
                let Some(node) = seen.shared.node(node) else { return };
                let probe = Probe { run_id: self.echo_id, sender: seen.view().me, is_by_device: false };
                // A request that cannot be sent counts as lost.
                _ = daemon.dataplane.send_datagram(node.info.vtep, 0, &probe.to_echo_request());
            }
            Action::Query { node, leases } => {
                let daemon = Arc::clone(daemon);
                task::spawn(async move {
                    let answer = query::ask(&daemon, node, leases).await;
                    if lock(&daemon.peers.table).observe_answer(Instant::now(), node, answer) {
                        daemon.peers.changed.notify_one();
                    }
                });
            }
            Action::CheckRunning(node) => {
                let daemon = Arc::clone(daemon);
                task::spawn(async move {
                    let answer = query::check_running(&daemon, node).await;
                    lock(&daemon.peers.table).observe_running(node, answer);
                });
            }
            Action::PollKeyring => daemon.keys.changed.notify_one(),
        }
    }

    fn publish(&mut self, daemon: &Daemon, seen: &Snapshot) {
        let table = lock(&daemon.peers.table);
        let mut outages = table.outages();
        let withheld = table.withheld();
        daemon.cluster.set_vxlan_use(VxlanUse::find(seen.view(), &table));
        drop(table);

        let view = seen.view();
        outages.leases.extend(local::without_interface(daemon, view).map(|id| (view.me, id)));
        outages.ready.extend(local::ready(daemon, view));

        let lost_nodes = outages.nodes();
        if lost_nodes != seen.outages.nodes() || self.save_again.is_due() {
            let saved = silent_nodes::save(&daemon.config.data_dir, &lost_nodes);
            self.save_again.note("the list of silent nodes", saved);
        }
        daemon.problems.set_withheld_replicas(report::warning(daemon, seen, &withheld));
        daemon.observed.set_outages(outages);

        report::log_changes(seen, &self.withheld, &withheld);
        self.withheld = withheld;
    }
}

fn hints(daemon: &Daemon) -> Hints {
    let totals = daemon.dataplane.totals();
    let fast = daemon.fabrics.ebpf.as_ref().map_or(0, |fabric| fabric.tunnel_counts().sent_frames);
    Hints {
        has_leader: daemon.cluster.has_leader(),
        heard: daemon.cluster.heard_nodes(),
        sent_frames: totals.tunnel.tx_datagrams + fast,
        local_frames: totals.traffic.rx_frames,
    }
}

/// Probes paths at once, and returns those that do not answer within `timeout`.
pub async fn silent_among(
    daemon: &Daemon,
    mut paths: BTreeSet<(NodeId, Encapsulation)>,
    timeout: Duration,
) -> BTreeSet<(NodeId, Encapsulation)> {
    let begun = Instant::now();
    for &(node, kind) in &paths {
        lock(&daemon.peers.table).probe(begun, node, kind, &mut lock(&daemon.keys.state).keyring);
    }

    while !paths.is_empty() && begun.elapsed() < timeout {
        // Workers only record the replies, so both tasks must look for them.
        daemon.peers.changed.notify_one();
        daemon.keys.changed.notify_one();
        sleep(PAUSE / 4).await;

        let table = lock(&daemon.peers.table);
        let keys = lock(&daemon.keys.state);
        paths.retain(|(node, kind)| table.reached_at(*node, *kind, &keys.keyring) < Some(begun));
    }
    paths
}
