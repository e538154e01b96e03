//! The watcher, a background process that restores the links and `exec` commands of nodes that restart.
//!
//! `lab up` starts one watcher on each host of the lab, and passes it the lab's definition on standard input. The watcher only
//! does what the next `lab up` would do, under the same lock. If it fails or is killed while it restores a node, the next `lab up`
//! recreates that node. It exits when the lab's directory names another watcher or none, when the lab has no nodes, or when
//! `vswitchd` has been unreachable for a long time.
//!
//! Its standard error is a log in the lab's directory. `lab inspect` shows the last warning in that log.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

use jiff::Timestamp;
use tokio::time::{sleep, timeout};
use vswitch_cli::client::Client;
use vswitch_cli::failure::{Failure, complain, warn};
use vswitch_cli::interrupt::never;
use vswitch_lab::plan::{self, STARTING_SUFFIX, Step};
use vswitch_proto::api::Event;

use crate::RunParser;
use crate::agent::Agent;
use crate::background::{UNREACHABLE_MAX, detach};
use crate::directory::{Directory, WATCHER, WATCHER_LOG};
use crate::discovery::{Discovery, NodeStatus, RESTARTED};
use crate::engine::{default_runtime, runtimes};
use crate::hosts::LocalHost;
use crate::protocol::{Definition, Strictness};
use crate::records::Records;

/// Time without events after which the watcher checks the nodes that the events were about, and whether it should exit.
const QUIET: Duration = Duration::from_millis(300);

/// Maximum interval between checks for a stopped Docker or Podman node. `vswitchd` has no event for the start of such a node.
const POLL_MAX: Duration = Duration::from_secs(5);

/// Time limit for one step, such as a node's `exec` commands. The watcher holds the lab's lock meanwhile.
const STEP_MAX: Duration = Duration::from_secs(120);

/// Size of the log above which the watcher empties it before it writes more.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Runs as the watcher of the lab that is defined on standard input.
pub async fn watch(client: Client, parse_run: RunParser) -> Result<u8, Failure> {
    detach();

    let definition: Definition = serde_json::from_reader(io::stdin().lock())
        .map_err(|_| Failure::usage("lab watch is only for internal use by lab up"))?;
    let here = LocalHost::of(&client).await.inspect_err(report_exit)?;
    let file = here.labs.join(definition.lab.name.as_str()).join(WATCHER);
    let mut watcher = Watcher { client, here, definition, file, parse_run, skipped: BTreeSet::new() };

    let mut reached = Instant::now();
    while watcher.is_current() {
        match watcher.follow_events().await {
            Ok(Next::Exit) => break,
            Ok(_) => reached = Instant::now(),
            Err(failure) if reached.elapsed() >= UNREACHABLE_MAX => {
                report_exit(&failure);
                break;
            }
            // vswitchd may be restarting.
            Err(_) => {}
        }
        sleep(QUIET).await;
    }
    Ok(0)
}

fn report_exit(failure: &Failure) {
    warn(format_args!("restarted nodes are no longer restored, until the next lab up: {failure}"));
}

struct Watcher {
    client: Client,
    here: LocalHost,
    definition: Definition,
    /// The file that holds the process ID of the lab's current watcher.
    file: PathBuf,
    parse_run: RunParser,
    /// The nodes that have restarted but cannot be restored, and have been logged.
    skipped: BTreeSet<String>,
}

/// The watcher's next action after a check of the lab.
enum Next {
    WaitForEvent,
    CheckAgain,
    Exit,
}

impl Watcher {
    fn is_current(&self) -> bool {
        fs::read_to_string(&self.file).is_ok_and(|id| id == std::process::id().to_string())
    }

    /// Starts an entry in the log, with the time.
    fn log(&self, activity: &str) {
        let path = self.file.with_file_name(WATCHER_LOG);
        if path.metadata().is_ok_and(|log| log.len() > LOG_BYTES_MAX)
            && let Err(error) = fs::write(&path, "")
        {
            warn(format_args!("cannot empty {}: {error}", path.display()));
        }
        complain(format_args!("{:.0}: {activity}", Timestamp::now()));
    }

    fn concerns_node(&self, event: &Event) -> bool {
        let name = event.name.strip_suffix(STARTING_SUFFIX).unwrap_or(&event.name);
        let is_node = || self.definition.lab.nodes.values().any(|node| node.container.as_str() == name);
        event.kind == "stream" || matches!(event.action.as_str(), "start" | "die" | "destroy") && is_node()
    }

    /// Checks the lab at once and after each event about one of its nodes, until the event stream ends.
    async fn follow_events(&mut self) -> Result<Next, Failure> {
        let mut events = self.client.events(None, None).await?;
        let mut due = Some(Instant::now());
        let mut pause = QUIET;
        let mut failures = 0_u32;

        while self.is_current() {
            match timeout(QUIET, events.next()).await {
                Ok(Ok(Some(event))) if self.concerns_node(&event) => {
                    (due, pause) = (due.into_iter().chain([Instant::now() + QUIET]).min(), QUIET);
                }
                Ok(Ok(None) | Err(_)) => return Ok(Next::CheckAgain),
                Ok(Ok(Some(_))) | Err(_) => {}
            }

            if due.is_some_and(|due| due <= Instant::now()) {
                let checked = self.check().await;
                failures = if checked.is_ok() { 0 } else { failures.saturating_add(1) };
                // A single check can fail because a container was removed meanwhile, or because vswitchd is restarting.
                if let Some(failure) = checked.as_ref().err().filter(|_| failures == 2) {
                    self.log("checking the nodes");
                    warn(format_args!("cannot check or restore the nodes; will retry: {failure}"));
                }

                due = match checked.unwrap_or(Next::CheckAgain) {
                    Next::WaitForEvent => None,
                    Next::CheckAgain => Some(Instant::now() + pause),
                    Next::Exit => break,
                };
                pause = POLL_MAX.min(pause * 2);
            }
        }
        Ok(Next::Exit)
    }

    /// Restores the nodes that have restarted. It takes the lab's lock only if there are any.
    async fn check(&mut self) -> Result<Next, Failure> {
        let lab = &self.definition.lab;
        let first = self.definition.shared_file.split(':').next().unwrap_or_default();
        let engines = runtimes(lab, self.definition.runtime.unwrap_or_else(default_runtime));
        let mut discovery = Discovery::of(&self.client, Some(&lab.name), first, engines).await?;
        discovery.inspect_builtin(&self.client).await?;
        let found = discovery.found();
        let statuses = discovery.statuses;

        // The ID of a process that has exited will be reused, so a link to its namespace must not remain.
        Records::of(&self.here.labs, &lab.name).unlink(|_, target| !target.exists());
        if !statuses.iter().any(|status| status.file == self.definition.file) {
            return Ok(Next::Exit);
        }

        if plan::restore(lab, &found).iter().all(Vec::is_empty) {
            for NodeStatus { node, .. } in
                statuses.iter().filter(|status| status.state == RESTARTED && status.is_ready)
            {
                if self.is_current() && self.skipped.insert(node.clone()) {
                    self.log(&format!("node {node} has restarted"));
                    warn(format_args!(
                        "cannot restore node {node}, because it or the nodes that share its network must be recreated; run lab up"
                    ));
                }
            }

            let is_stopped = |status: &NodeStatus| {
                lab.nodes.get(&status.node).is_some_and(|node| node.startup.exit_round.is_none())
                    && status.runtime.is_some()
                    && !found.nodes[&status.node].is_running
            };
            return Ok(if statuses.iter().any(is_stopped) { Next::CheckAgain } else { Next::WaitForEvent });
        }

        self.restore(first).await
    }

    async fn restore(&self, first: &str) -> Result<Next, Failure> {
        let lab = &self.definition.lab;
        let directory = Directory::lock(&self.client, &self.here.info, &lab.name).await?;
        if !self.is_current() {
            return Ok(Next::Exit);
        }

        let mut agent = Agent::new(self.client.clone(), Some(directory), Some(self.parse_run));
        // A command may fail just because it has run before. A node that stayed unfinished would not be restored again.
        agent.define(Definition { strictness: Strictness::Nowhere, ..self.definition.clone() }, &never())?;
        let state = agent.discover(Some(&lab.name), first).await?;

        // A node that fails or hangs must not keep the other nodes from being restored.
        let mut failed = BTreeSet::new();
        for step in plan::restore(lab, &state.found).into_iter().flatten() {
            let (Step::Restore(node) | Step::Route(node) | Step::Exec(node) | Step::Finish(node)) =
                step.clone()
            else {
                continue;
            };
            if failed.contains(&node) {
                continue;
            }

            if matches!(step, Step::Restore(_)) {
                self.log(&format!("restoring node {node}"));
            }
            // The error of a step starts with the name of its node.
            let reason = match timeout(STEP_MAX, agent.run_steps(vec![step], &never())).await {
                Ok(Ok(())) => continue,
                Ok(Err(failure)) => failure.to_string(),
                Err(_) => format!("node {node}: a step took more than {} s", STEP_MAX.as_secs()),
            };
            warn(format_args!("cannot restore {reason}; run lab up"));
            failed.insert(node);
        }
        Ok(Next::CheckAgain)
    }
}
