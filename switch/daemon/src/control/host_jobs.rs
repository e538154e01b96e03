//! The [jobs](super::jobs) that run on the host: the actions of a plan, and checks of existing interfaces and namespaces.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, oneshot};
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::id::ContainerId;

use super::jobs::{Job, Jobs, LaneId, Part};
use super::{ControlEvent, Core};
use crate::host::Host;
use crate::host::interface::orphans;
use crate::shared::port_problems::{self, Problem};
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{Daemon, error};
use vswitch_state::plan::{self, Action, Attach, Detach};

/// Maximum time that a change waits for each host job of the containers that it modifies. There is no limit for all jobs
/// together, because a container with many interfaces makes slow but steady progress on a busy machine.
const OWN_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time that a change waits for other containers' hosts files to be rewritten, so that new names resolve when the
/// response is sent. Each file needs a disk write. The change skips a container whose current write has already taken this long.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent jobs that work on interfaces.
const INTERFACE_JOBS_MAX: usize = 32;

/// Maximum number of hosts files that are written concurrently. One change can rewrite a hundred of them. Such a burst of short jobs
/// starts several threads per permit, because Tokio adds a thread whenever the previous one has not become idle yet.
const HOSTS_FILE_JOBS_MAX: usize = 8;

/// Time after which a job no longer counts toward these limits, so that hung jobs cannot block the others.
const SLOW: Duration = Duration::from_millis(500);

/// Maximum time that daemon startup waits for one running job. This is enough to create an interface on a busy machine.
pub const STUCK: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub enum HostJob {
    Act {
        action: Action,
        /// Whether an existing interface is taken over, on the assumption that a previous daemon created it.
        recovering: bool,
        /// Whether the action has failed before. If so, the retry queue handles the result.
        is_retry: bool,
        waiter: Option<Waiter>,
    },
    /// Removes interfaces that appear to be created by vswitch but belong to none of the container's endpoints.
    Clean,
    /// Checks whether the network namespace of an adopted container still exists.
    FindNamespace,
    /// Checks whether the container's interfaces are in the right namespace. This is much more expensive than `FindNamespace`.
    FindInterfaces,
    /// Gives the container's interfaces the MTU that they should have now.
    UpdateMtu,
    Renew {
        attach: Attach,
        waiter: Option<Waiter>,
    },
}

/// Channel that reports a job's result to the change that is waiting for it.
#[derive(Debug)]
pub struct Waiter {
    reply: oneshot::Sender<Option<String>>,
    /// Whether a failure is returned to the client as the result of its change.
    is_own: bool,
}

impl HostJob {
    /// Creates a job that replaces an interface, and a receiver that yields the reason if the job fails.
    pub fn renew(attach: Attach) -> (HostJob, oneshot::Receiver<Option<String>>) {
        let (reply, answer) = oneshot::channel();
        (HostJob::Renew { attach, waiter: Some(Waiter { reply, is_own: true }) }, answer)
    }

    pub fn part(&self) -> Part {
        match self {
            HostJob::Act { action: Action::WriteHosts { .. }, .. } => Part::Names,
            _ => Part::Interfaces,
        }
    }

    /// Adds this check to a container's queue of interface jobs, unless the same kind of check is already queued.
    pub fn push_check(self, jobs: &Jobs<HostJob>, container: ContainerId) {
        let kind = mem::discriminant(&self);
        jobs.push_once((container, Part::Interfaces), self, |other| mem::discriminant(other) == kind);
    }
}

impl Job for HostJob {
    /// Returns whether this job makes the queued job `earlier` unnecessary. A job that attaches an interface never replaces a job
    /// that detaches it, because the old TAP must still be removed.
    fn supersedes(&self, earlier: &HostJob) -> bool {
        match (self, earlier) {
            (HostJob::Act { action, .. }, HostJob::Act { action: earlier, .. }) => {
                covers(action, earlier) && (detaches(action) || !detaches(earlier))
            }
            (HostJob::Renew { .. }, _) => false,
            (one, other) => mem::discriminant(one) == mem::discriminant(other),
        }
    }
}

/// The jobs started for a change. They continue if this is dropped.
#[derive(Debug, Default)]
pub struct Begun {
    own: Vec<oneshot::Receiver<Option<String>>>,
    others: Vec<oneshot::Receiver<Option<String>>>,
}

impl Begun {
    pub fn push(&mut self, jobs: &Jobs<HostJob>, action: Action, is_own: bool, recovering: bool) {
        let container = container_of(&action);
        // A failure of these actions does not fail the change. A container can run even if a published port is in use, and can
        // exit even if its third-party driver is unavailable.
        let may_fail = matches!(
            action,
            Action::Publish { .. }
                | Action::SetDummyRoutes { .. }
                | Action::Leave(_)
                | Action::Release { .. }
        );
        let is_link = matches!(action, Action::SetLink { .. });
        let mut job = HostJob::Act { action, recovering, is_retry: false, waiter: None };
        let id = (container, job.part());

        // Also wait for updates to other containers' hosts files and link settings, so that they are in effect when the response
        // is sent. Skip containers whose job queue is stuck or paused.
        let is_for_all = is_link || job.part() == Part::Names;
        let is_awaited = is_own || (is_for_all && !jobs.is_stuck(id, OTHERS_TIMEOUT));
        if is_awaited && let HostJob::Act { waiter, .. } = &mut job {
            let (reply, answer) = oneshot::channel();
            *waiter = Some(Waiter { reply, is_own: is_own && !may_fail });
            let list = if is_own { &mut self.own } else { &mut self.others };
            list.push(answer);
        }

        jobs.push(id, job);
    }

    /// Waits until the jobs are done.
    ///
    /// # Errors
    /// Fails if a job for one of the change's own containers fails or times out.
    pub async fn done(self) -> Result<(), Error> {
        let mut outcome = Ok(());
        for answer in self.own {
            let Ok(reply) = tokio::time::timeout(OWN_TIMEOUT, answer).await else {
                let message = format!(
                    "the change was not applied to the host within {} seconds: see the vswitchd log",
                    OWN_TIMEOUT.as_secs()
                );
                outcome = Err(error(ErrorKind::Failed, message));
                break;
            };

            // No reply means that a job of a later change superseded this job.
            if let Ok(Some(reason)) = reply
                && outcome.is_ok()
            {
                outcome = Err(error(ErrorKind::Failed, reason));
            }
        }

        let others = async {
            for answer in self.others {
                // The job queues report failures for other containers themselves.
                _ = answer.await;
            }
        };
        _ = tokio::time::timeout(OTHERS_TIMEOUT, others).await;
        outcome
    }
}

#[derive(Clone)]
pub struct HostWorker {
    host: Arc<Host>,
    daemon: Arc<Daemon>,
    core: Arc<tokio::sync::Mutex<Core>>,
    events: mpsc::Sender<ControlEvent>,
    interface_permits: Arc<Semaphore>,
    hosts_file_permits: Arc<Semaphore>,
}

impl HostWorker {
    pub(super) fn new(
        host: Arc<Host>,
        daemon: Arc<Daemon>,
        core: Arc<tokio::sync::Mutex<Core>>,
        events: mpsc::Sender<ControlEvent>,
    ) -> HostWorker {
        let interface_permits = Arc::new(Semaphore::new(INTERFACE_JOBS_MAX));
        let hosts_file_permits = Arc::new(Semaphore::new(HOSTS_FILE_JOBS_MAX));
        HostWorker { host, daemon, core, events, interface_permits, hosts_file_permits }
    }

    pub fn jobs(self) -> Jobs<HostJob> {
        Jobs::new(move |jobs: &Jobs<HostJob>, (container, _): LaneId, job| {
            let worker = self.clone();
            let jobs = jobs.clone();
            Box::pin(async move { worker.perform(&jobs, container, job).await })
        })
    }

    async fn perform(&self, jobs: &Jobs<HostJob>, container: ContainerId, job: HostJob) {
        let permits = match job.part() {
            Part::Interfaces => &self.interface_permits,
            Part::Names => &self.hosts_file_permits,
        };
        // The semaphore is never closed.
        let permit = permits.acquire().await.ok();

        let mut acting = std::pin::pin!(self.act(jobs, container, job));
        if tokio::time::timeout(SLOW, &mut acting).await.is_err() {
            drop(permit);
            acting.await;
        }
    }

    async fn act(&self, jobs: &Jobs<HostJob>, container: ContainerId, job: HostJob) {
        match job {
            HostJob::Act { action, recovering, is_retry, waiter } => {
                let done = self.host.execute(&action, recovering, !is_retry).await;
                let reason = done.err().map(|error| error.to_string());
                match reason.as_deref() {
                    // The retry queue handles the result.
                    _ if is_retry => {}
                    Some(reason) => self.note(jobs, &action, recovering, reason, waiter.as_ref()),
                    None => cancel_retries(&self.daemon, &action),
                }

                if let Some(waiter) = waiter {
                    let failure = if waiter.is_own { reason } else { None };
                    // The change may have stopped waiting.
                    let _ = waiter.reply.send(failure);
                }
            }
            HostJob::Clean => {
                orphans::remove_from_container(&self.daemon, &self.host.namespaces, &container).await;
            }
            HostJob::UpdateMtu => self.host.update_interfaces(&container).await,
            HostJob::FindNamespace => self.find_namespace(&container).await,
            HostJob::FindInterfaces => self.find_interfaces(&container).await,
            HostJob::Renew { attach, waiter } => self.renew(jobs, attach, waiter).await,
        }
    }

    async fn find_namespace(&self, id: &ContainerId) {
        let state = self.daemon.state();
        let Some(container) = state.container(id) else { return };
        if self.host.namespaces.is_gone(container).await {
            // This fails only if the control loop has already stopped.
            let _ = self.events.send(ControlEvent::NamespaceLost(*id)).await;
        }
    }

    async fn find_interfaces(&self, id: &ContainerId) {
        let seen = self.daemon.snapshot();
        let Some(container) = seen.local.container(id) else { return };
        let interfaces: Vec<_> = seen.view().interfaces_of(id).collect();
        let ports = interfaces.iter().map(|(_, interface)| interface.port).collect();

        for (port, is_moved) in self.host.namespaces.find_moved(container, ports).await {
            let Some((endpoint, interface)) = interfaces.iter().find(|(_, interface)| interface.port == port)
            else {
                continue;
            };

            let is_back = !is_moved && self.daemon.switch_ports.problems.is_moved(port);
            if is_back
                && container.owner().is_none()
                && let Some(attach) =
                    plan::attach_again(seen.view(), &endpoint.id, port, &self.daemon.settings())
                && let Err(error) = self.host.set_up_again(container, attach).await
            {
                tracing::warn!(%error, "cannot reconfigure an interface that was moved back into its container");
            }

            let found = if is_moved { Some(Problem::Moved) } else { None };
            port_problems::report(&self.daemon, container, &interface.name(), port, found);
        }
    }

    /// Replaces an interface. A failure is retried like any other failed attachment.
    async fn renew(&self, jobs: &Jobs<HostJob>, attach: Attach, waiter: Option<Waiter>) {
        let state = self.daemon.state();
        let Some(container) = state.container(&attach.container) else { return };
        if !self.host.namespaces.can_recreate_interface(container).await {
            // Report the failure to the waiting change, but do not retry. If the container has exited, it is removed soon anyway.
            let reason = format!("{}: its network namespace cannot be opened", container.name);
            if let Some(waiter) = waiter {
                let _ = waiter.reply.send(Some(reason));
            }
            return;
        }

        let port = attach.port;
        let interface = attach.interface.clone();
        self.host.removals.remove_port(port).await;
        let action = Action::Attach(attach);
        let reason = self.host.execute(&action, false, true).await.err().map(|error| error.to_string());

        match reason.clone() {
            None => port_problems::report(&self.daemon, container, &interface, port, None),
            Some(reason) => {
                self.daemon.switch_ports.problems.clear(port);
                self.note(jobs, &action, false, &reason, waiter.as_ref());
            }
        }

        if let Some(waiter) = waiter {
            // The change may have stopped waiting.
            let _ = waiter.reply.send(reason);
        }
    }

    /// Schedules retries of a failed action, until it succeeds or the state no longer requires it.
    fn note(
        &self,
        jobs: &Jobs<HostJob>,
        action: &Action,
        recovering: bool,
        reason: &str,
        waiter: Option<&Waiter>,
    ) {
        let again = move |(worker, jobs, action): (HostWorker, Jobs<HostJob>, Action)| async move {
            worker.act_again(&jobs, &action, recovering).await
        };

        let is_answer = waiter.is_some_and(|waiter| waiter.is_own && !waiter.reply.is_closed());
        for wanted in targets(action) {
            let context = (self.clone(), jobs.clone(), action.clone());
            if is_answer {
                self.daemon.wait_in_silence(wanted, reason, Pauses::USUAL, context, again);
            } else {
                self.daemon.wait_for(wanted, reason, Pauses::USUAL, context, again);
            }
        }
    }

    /// Retries a failed action, after deriving it again from the current state.
    async fn act_again(&self, jobs: &Jobs<HostJob>, failed: &Action, recovering: bool) -> Result<(), String> {
        let (reply, answer) = oneshot::channel();
        {
            // Hold the lock until the job is queued, so that it runs before the jobs of the next change.
            let core = self.core.lock().await;
            let settings = self.daemon.settings();
            let action = plan::again(core.followed.snapshot.view(), failed, &settings);
            let Some(action) = action else { return Ok(()) };

            let waiter = Some(Waiter { reply, is_own: true });
            let container = container_of(&action);
            let job = HostJob::Act { action, recovering, is_retry: true, waiter };
            let is_same =
                |other: &HostJob| matches!(other, HostJob::Act { action, .. } if covers(action, failed));
            jobs.push_once((container, job.part()), job, is_same);
        }

        // No reply means that a newer job has the same target. That job reports its own failure.
        match answer.await {
            Ok(Some(reason)) => Err(reason),
            Ok(None) | Err(_) => Ok(()),
        }
    }
}

pub fn container_of(action: &Action) -> ContainerId {
    match action {
        Action::Attach(attach) => attach.container,
        Action::Join(external) | Action::Leave(external) => external.container,
        Action::Detach(detach) => detach.container,
        Action::SetRoutes { container, .. }
        | Action::SetDummyRoutes { container, .. }
        | Action::SetLink { container, .. }
        | Action::WriteHosts { container, .. }
        | Action::Publish { container, .. }
        | Action::Release { container, .. }
        | Action::Unpublish { container } => *container,
    }
}

/// Cancels the pending retries of earlier actions with the same targets.
pub fn cancel_retries(daemon: &Daemon, action: &Action) {
    for wanted in targets(action) {
        daemon.waits.remove(&wanted);
    }
}

fn detaches(action: &Action) -> bool {
    matches!(action, Action::Detach(_) | Action::Leave(_))
}

/// Returns whether `action` modifies everything that `other` modifies.
fn covers(action: &Action, other: &Action) -> bool {
    let own = targets(action);
    targets(other).iter().all(|target| own.contains(target))
}

/// Returns the keys that identify what an action modifies, such as an interface.
fn targets(action: &Action) -> Vec<Wanted> {
    let only = match action {
        Action::Detach(Detach { container, interfaces, .. }) => {
            return interfaces.iter().map(|old| Wanted::Interface(*container, old.port)).collect();
        }
        Action::Attach(attach) => Wanted::Interface(attach.container, attach.port),
        Action::Join(external) | Action::Leave(external) => {
            Wanted::External(external.container, external.endpoint)
        }
        Action::Release { container, network, .. } => Wanted::Addresses(*container, network.id),
        Action::SetRoutes { container, .. } => Wanted::Routes(*container),
        Action::SetDummyRoutes { container, .. } => Wanted::DummyRoutes(*container),
        Action::SetLink { container, port, .. } => Wanted::Link(*container, *port),
        Action::WriteHosts { container, .. } => Wanted::Names(*container),
        Action::Publish { container, .. } | Action::Unpublish { container } => Wanted::Published(*container),
    };
    vec![only]
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn wait_for_jobs(count: usize, job_duration: Duration) -> Result<(), Error> {
        let (replies, own): (Vec<_>, Vec<_>) = (0..count).map(|_| oneshot::channel()).unzip();
        tokio::spawn(async move {
            for reply in replies {
                tokio::time::sleep(job_duration).await;
                let _ = reply.send(None);
            }
        });
        Begun { own, others: Vec::new() }.done().await
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_times_out_only_without_progress() {
        assert!(wait_for_jobs(34, OWN_TIMEOUT / 2).await.is_ok());
        assert!(wait_for_jobs(34, OWN_TIMEOUT * 2).await.is_err());
    }
}
