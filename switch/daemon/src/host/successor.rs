//! Collects the descriptors that a stopping daemon [passes](crate::handover) to its successor.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{SignalKind, signal};
use vswitch_gateway::Listener;
use vswitch_proto::command::Runtime;
use vswitch_sys::{descriptor_store, lock, task, tcp};

use crate::handover::{self, SocketUse};
use crate::shared::Daemon;

/// Whether the unit has asked for the descriptors.
static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Starts to wait for SIGWINCH, which the unit's `ExecStop=` command sends just before SIGTERM.
///
/// It shows that this process is the main process of a unit with a store, and that systemd can run commands with the unit's current
/// settings. Without that, nothing might ever empty the store.
pub fn await_request() -> std::io::Result<()> {
    let mut requests = signal(SignalKind::window_change())?;
    task::spawn(async move {
        requests.recv().await;
        IS_REQUESTED.store(true, Ordering::Relaxed);
    });
    Ok(())
}

/// Passes the descriptors to the next daemon, if the unit has asked for them.
pub fn pass_on(daemon: &Daemon) {
    if IS_REQUESTED.load(Ordering::Relaxed) {
        store(daemon);
    }
}

/// Passes on the descriptors of a daemon whose start was interrupted, if it had inherited some. systemd does not run `ExecStop=` then.
pub fn pass_on_early(daemon: &Daemon) {
    if handover::is_recent() {
        store(daemon);
    }
}

/// Stops the workers, and leaves their descriptors with the service manager.
fn store(daemon: &Daemon) {
    if !descriptor_store::is_available() {
        return;
    }
    if let Err(error) = stop_and_send(daemon) {
        tracing::warn!("cannot keep the published ports and TAPs open for the next vswitchd: {error:#}");
    }
}

fn stop_and_send(daemon: &Daemon) -> anyhow::Result<()> {
    daemon.dataplane.stop()?;

    let sockets = sockets(daemon);
    for (_, socket) in &sockets {
        if let Listener::Tcp(listener) = &**socket {
            // The filter passes SYNs to a worker that has stopped. Without it, the kernel accepts clients into the backlog.
            tcp::set_filter(listener, None)?;
        }
    }

    let sockets: Vec<_> = sockets.iter().map(|(purpose, socket)| (*purpose, socket.as_fd())).collect();
    let mut taps = daemon.dataplane.persistent_taps();
    taps.extend(daemon.switch_ports.dead_taps.descriptors());
    taps.extend(handover::take_taps());
    handover::send(&sockets, &taps)
}

/// Returns the sockets of all published ports, except those of Podman's containers, which Podman keeps open.
fn sockets(daemon: &Daemon) -> Vec<(SocketUse, Arc<Listener>)> {
    let state = daemon.state();
    let of_podman = state.containers().filter(|container| container.kind.runtime() == Some(Runtime::Podman));
    let of_podman: BTreeSet<_> = of_podman.map(|container| container.id).collect();

    let mut sockets = Vec::new();
    for (container, bound) in daemon.host_ports.published.all_open() {
        if !of_podman.contains(&container) {
            sockets.push((SocketUse::new(Some(container), &bound.port), bound.socket));
        }
    }
    // Some are unclaimed if the signal has interrupted recovery.
    for (purpose, socket) in handover::take_sockets() {
        sockets.push((purpose, Arc::new(socket)));
    }
    for spare in lock(&daemon.host_ports.published.spares).iter() {
        sockets.push((SocketUse::new(None, &spare.port), Arc::clone(&spare.socket)));
    }

    // If there are too many, a container with a large range of ports must not displace the others.
    let mut counts = BTreeMap::new();
    for (purpose, _) in &sockets {
        *counts.entry(purpose.container).or_insert(0_usize) += 1;
    }
    sockets.sort_by_key(|(purpose, _)| counts[&purpose.container]);
    sockets
}
