//! The control loop: what follows from events, from changes of the cluster's state, and from the passing of time. Nothing in
//! it waits for a container, a file system or another node: what may wait is done in tasks and [jobs](crate::control::jobs).

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::containers::exit::{look_for_vanished, vanished};
use crate::control::reconcile::{self, follow_cluster};
use crate::control::{Control, ControlEvent};
use crate::endpoints::lost::{self, port_died};
use crate::orchestrators::docker::{Docker, ask_engine};

/// Interval at which learned addresses are aged, interfaces and namespaces are looked at, and failures are retried.
const TICK: Duration = Duration::from_secs(1);

/// Pause between two looks at what the cluster changed, each of which may take some milliseconds: it changes by the thousand
/// when many hosts start.
const FOLLOW_PAUSE: Duration = Duration::from_millis(10);

pub async fn run(control: Control, docker: Docker, mut queue: mpsc::Receiver<ControlEvent>) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut cluster = control.daemon.cluster.watch();
    // Changes since the recovery looked are followed now.
    cluster.mark_changed();
    let mut due = tokio::time::Instant::now();
    let mut is_due = false;
    let mut last_looked_at = None;
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                control.daemon.fdb.sweep(Instant::now());
                control.daemon.dataplane.renew_drop_notes();
                look_for_vanished(&control);
                lost::look(&control, &mut last_looked_at);
                reconcile::tick(&control).await;
            }
            Ok(()) = cluster.changed(), if !is_due => is_due = true,
            () = control.daemon.down_inside_changed.notified(), if !is_due => is_due = true,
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

fn follow(control: &Control, docker: &Docker, event: ControlEvent) {
    match event {
        ControlEvent::Vanished(container) => {
            let control = control.clone();
            tokio::spawn(async move { vanished(&control, container).await });
        }
        ControlEvent::PortDied(port) => port_died(control, port),
        ControlEvent::AskOrchestrators(endpoints, reply) => {
            let docker = docker.clone();
            tokio::spawn(async move {
                let starting = ask_engine(&docker, endpoints).await;
                // The request may have been given up.
                let _ = reply.send(starting);
            });
        }
    }
}
