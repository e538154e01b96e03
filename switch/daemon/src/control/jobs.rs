//! Job queues for work that may block on something outside the daemon. Jobs run in order for one container, and concurrently
//! across containers.
//!
//! Each container has two queues, called *lanes*: one for its interfaces and one for its hosts file, so that neither waits for
//! the other. A lane runs its jobs one at a time, in a task that exits when the lane is empty. A job that hangs (on a TAP that
//! another process holds, or a namespace that cannot be opened) blocks only its own lane.
//!
//! A lane can be [held](Jobs::hold) while its container has no namespaces yet. Its jobs then stay queued.
//!
//! # Limits
//! A queued job is superseded by a newer job with the same target. A lane therefore holds at most one job for each of the
//! container's interfaces, one for its routes, and one for each other target.
#![forbid(unsafe_code)]

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vswitch_proto::id::ContainerId;
use vswitch_sys::{lock, task};

/// Polling interval while waiting for all lanes to become idle.
const POLL: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Part {
    Interfaces,
    Names,
}

pub type LaneId = (ContainerId, Part);

pub trait Job: Send + 'static {
    /// Returns whether this job makes an earlier, still queued job unnecessary.
    fn supersedes(&self, earlier: &Self) -> bool;
}

type JobFuture = Pin<Box<dyn Future<Output = ()> + Send>>;
type Perform<W> = Box<dyn Fn(&Jobs<W>, LaneId, W) -> JobFuture + Send + Sync>;

/// The job queues (lanes) of all containers. Cheap to clone.
pub struct Jobs<W> {
    inner: Arc<Inner<W>>,
}

struct Inner<W> {
    lanes: Mutex<HashMap<LaneId, Lane<W>>>,
    perform: Perform<W>,
}

struct Lane<W> {
    waiting: VecDeque<W>,
    held: usize,
    /// Start time of the running job, or `None` while the lane is idle.
    since: Option<Instant>,
}

/// Guard that keeps a container's jobs from starting until it is dropped.
pub struct Hold<W: Job> {
    jobs: Jobs<W>,
    container: ContainerId,
}

impl<W> Clone for Jobs<W> {
    fn clone(&self) -> Jobs<W> {
        Jobs { inner: Arc::clone(&self.inner) }
    }
}

impl<W> Default for Lane<W> {
    fn default() -> Lane<W> {
        Lane { waiting: VecDeque::new(), held: 0, since: None }
    }
}

impl<W> Lane<W> {
    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.held == 0 && self.since.is_none()
    }
}

impl<W: Job> Jobs<W> {
    /// Creates the job queues. `perform` is called once for each job, and may queue further jobs.
    pub fn new(perform: impl Fn(&Jobs<W>, LaneId, W) -> JobFuture + Send + Sync + 'static) -> Jobs<W> {
        Jobs { inner: Arc::new(Inner { lanes: Mutex::default(), perform: Box::new(perform) }) }
    }

    pub fn push(&self, id: LaneId, work: W) {
        let mut lanes = lock(&self.inner.lanes);
        let lane = lanes.entry(id).or_default();
        lane.waiting.retain(|earlier| !work.supersedes(earlier));
        lane.waiting.push_back(work);
        self.start(id, lane);
    }

    /// Queues a job unless one that matches `is_same` is already queued. This keeps jobs from piling up behind one that hangs.
    pub fn push_once(&self, id: LaneId, work: W, is_same: impl Fn(&W) -> bool) {
        let waits = lock(&self.inner.lanes).get(&id).is_some_and(|lane| lane.waiting.iter().any(is_same));
        if !waits {
            self.push(id, work);
        }
    }

    /// Keeps both lanes of a container from starting jobs until the returned guard is dropped.
    pub fn hold(&self, container: ContainerId) -> Hold<W> {
        let mut lanes = lock(&self.inner.lanes);
        for part in [Part::Interfaces, Part::Names] {
            lanes.entry((container, part)).or_default().held += 1;
        }
        Hold { jobs: self.clone(), container }
    }

    /// Returns whether a job queue (lane) is paused by `hold`, or has been running the same job for at least `timeout`.
    pub fn is_stuck(&self, id: LaneId, timeout: Duration) -> bool {
        lock(&self.inner.lanes).get(&id).is_some_and(|lane| is_stuck(lane, timeout))
    }

    /// Returns the number of job queues (lanes) that are running a job which started less than `timeout` ago.
    pub fn busy(&self, timeout: Duration) -> usize {
        let is_busy = |lane: &&Lane<W>| lane.since.is_some_and(|since| since.elapsed() < timeout);
        lock(&self.inner.lanes).values().filter(is_busy).count()
    }

    /// Waits until every lane is idle or [stuck](Jobs::is_stuck).
    pub async fn settle(&self, timeout: Duration) {
        while lock(&self.inner.lanes).values().any(|lane| !lane.is_idle() && !is_stuck(lane, timeout)) {
            tokio::time::sleep(POLL).await;
        }
    }

    fn start(&self, id: LaneId, lane: &mut Lane<W>) {
        if lane.since.is_none() && lane.held == 0 && !lane.waiting.is_empty() {
            lane.since = Some(Instant::now());
            task::spawn(self.clone().run(id));
        }
    }

    async fn run(self, id: LaneId) {
        while let Some(work) = self.next(id) {
            // Use a separate task, so that a panic fails only this job and the lane keeps running.
            if let Err(error) = tokio::spawn((self.inner.perform)(&self, id, work)).await {
                tracing::error!(%error, "a task that applies changes to the host has failed");
            }
        }
    }

    /// Takes the next job from a lane. An idle lane is removed.
    fn next(&self, id: LaneId) -> Option<W> {
        let mut lanes = lock(&self.inner.lanes);
        let lane = lanes.get_mut(&id)?;
        let work = if lane.held == 0 { lane.waiting.pop_front() } else { None };
        lane.since = if work.is_some() { Some(Instant::now()) } else { None };
        if lane.is_idle() {
            lanes.remove(&id);
        }
        work
    }
}

fn is_stuck<W>(lane: &Lane<W>, timeout: Duration) -> bool {
    lane.held > 0 || lane.since.is_some_and(|since| since.elapsed() >= timeout)
}

impl<W: Job> Drop for Hold<W> {
    fn drop(&mut self) {
        let mut lanes = lock(&self.jobs.inner.lanes);
        for part in [Part::Interfaces, Part::Names] {
            let id = (self.container, part);
            let Some(lane) = lanes.get_mut(&id) else { continue };
            lane.held -= 1;
            self.jobs.start(id, lane);
            if lane.is_idle() {
                lanes.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    struct Step {
        name: &'static str,
        /// The job finishes when this channel receives a message.
        until: Option<oneshot::Receiver<()>>,
    }

    impl Job for Step {
        fn supersedes(&self, earlier: &Step) -> bool {
            self.name == earlier.name
        }
    }

    fn lanes() -> (Jobs<Step>, mpsc::UnboundedReceiver<(u8, &'static str)>) {
        let (done, log) = mpsc::unbounded_channel();
        let lanes = Jobs::new(move |_: &Jobs<Step>, (container, _), step: Step| {
            let done = done.clone();
            Box::pin(async move {
                if let Some(until) = step.until {
                    _ = until.await;
                }
                assert_ne!(step.name, "panics");
                _ = done.send((container.0[0], step.name));
            })
        });
        (lanes, log)
    }

    fn at(container: u8) -> LaneId {
        (ContainerId([container; 32]), Part::Interfaces)
    }

    fn step(name: &'static str) -> Step {
        Step { name, until: None }
    }

    #[tokio::test]
    async fn one_lane_is_in_order_and_others_pass_it() {
        let (lanes, mut log) = lanes();
        let (go, until) = oneshot::channel();
        lanes.push(at(1), Step { name: "a", until: Some(until) });
        lanes.push(at(1), step("b"));
        lanes.push(at(2), step("c"));
        assert_eq!(log.recv().await, Some((2, "c")));
        lanes.settle(Duration::ZERO).await;
        assert!(lanes.is_stuck(at(1), Duration::ZERO) && !lanes.is_stuck(at(2), Duration::ZERO));
        assert_eq!((lanes.busy(Duration::MAX).min(1), lanes.busy(Duration::ZERO)), (1, 0));
        go.send(()).unwrap();
        assert_eq!((log.recv().await, log.recv().await), (Some((1, "a")), Some((1, "b"))));
        lanes.settle(Duration::MAX).await;
        assert!(lock(&lanes.inner.lanes).is_empty(), "a lane ends with its work");
    }

    #[tokio::test]
    async fn a_panic_ends_its_own_job_only() {
        let (lanes, mut log) = lanes();
        lanes.push(at(1), step("panics"));
        lanes.push(at(1), step("a"));
        assert_eq!(log.recv().await, Some((1, "a")));
        lanes.settle(Duration::MAX).await;
        assert!(lock(&lanes.inner.lanes).is_empty());
    }

    #[tokio::test]
    async fn a_lane_that_is_held_waits_and_keeps_only_the_newest() {
        let (lanes, mut log) = lanes();
        let hold = lanes.hold(at(1).0);
        for name in ["a", "b", "a"] {
            lanes.push(at(1), step(name));
        }
        lanes.push_once(at(1), step("c"), |waiting| waiting.name == "b");
        lanes.push(at(2), step("d"));
        assert_eq!(log.recv().await, Some((2, "d")));
        lanes.settle(Duration::MAX).await;
        drop(hold);
        assert_eq!((log.recv().await, log.recv().await), (Some((1, "b")), Some((1, "a"))));
        lanes.settle(Duration::MAX).await;
        assert!(log.try_recv().is_err() && lock(&lanes.inner.lanes).is_empty());
    }
}
