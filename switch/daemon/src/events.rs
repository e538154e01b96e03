//! The control loop, which reacts to events, cluster state changes and timers. It never waits for a container, a file system or
//! another node: work that may block runs in tasks and [jobs](crate::control::jobs).

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::containers::lifecycle::{Event, check_namespaces_again, notify};
use crate::control::reconcile::{self, follow_cluster};
use crate::control::{Control, ControlEvent};
use crate::docker::{Docker, ask_engine};
use crate::endpoints::lost::{self, port_died};
use vswitch_datapath::gateway::guest::ADVERTISEMENT_INTERVAL;
use vswitch_sys::task;

/// Interval for aging learned addresses, checking interfaces and namespaces, and retrying failures.
const TICK: Duration = Duration::from_secs(1);

/// Minimum interval between applying cluster state changes to the host. Each pass may take several milliseconds, and thousands of
/// changes arrive when many hosts start.
const FOLLOW_PAUSE: Duration = Duration::from_millis(10);

pub async fn run(control: Control, docker: Docker, mut queue: mpsc::Receiver<ControlEvent>) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut advertisements = tokio::time::interval(ADVERTISEMENT_INTERVAL);
    advertisements.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut cluster = control.daemon.cluster.watch();
    // Apply any changes that occurred since recovery read the cluster state.
    cluster.mark_changed();

    let mut due = tokio::time::Instant::now();
    let mut is_due = false;
    let mut last_checked = None;
    let mut namespace_check = None;

    loop {
        tokio::select! {
            _ = ticks.tick() => {
                control.daemon.fdb.sweep(Instant::now());
                control.daemon.dataplane.renew_drop_samples();
                check_namespaces_again(&control, &mut namespace_check);
                lost::check(&control, &mut last_checked);
                reconcile::tick(&control).await;
            }
            _ = advertisements.tick() => advertise_routers(&control),
            Ok(()) = cluster.changed(), if !is_due => is_due = true,
            () = control.daemon.observed.changed.notified(), if !is_due => is_due = true,
            () = tokio::time::sleep_until(due), if is_due => {
                cluster.mark_unchanged();
                follow_cluster(&control).await;
                (due, is_due) = (tokio::time::Instant::now() + FOLLOW_PAUSE, false);
            }
            event = queue.recv() => match event {
                Some(event) => follow(&control, &docker, event),
                None => break,
            },
        }
    }
}

/// Sends an IPv6 router advertisement to each virtual machine, so that its default route does not expire.
fn advertise_routers(control: &Control) {
    let daemon = Arc::clone(&control.daemon);
    task::spawn_blocking(move || {
        daemon.dataplane.tables().guests.keys().for_each(|port| daemon.dataplane.advertise_router(*port));
    });
}

fn follow(control: &Control, docker: &Docker, event: ControlEvent) {
    match event {
        ControlEvent::NamespaceLost(container) => {
            let control = control.clone();
            task::spawn(async move { notify(&control, container, Event::NamespaceLost).await });
        }
        ControlEvent::PortDied(port) => port_died(control, port),
        ControlEvent::AskOrchestrators(endpoints, reply) => {
            let docker = docker.clone();
            task::spawn(async move {
                let starting = ask_engine(&docker, endpoints).await;
                // The requester may have stopped waiting.
                let _ = reply.send(starting);
            });
        }
    }
}
