//! Jobs: work that may wait for something outside of the daemon, in order for one container and concurrent between
//! containers.
//!
//! Each container has two lanes: one for its interfaces, and one for its names file, so that neither waits for the
//! other. A lane does one job after the other, in a task of its own that ends with the jobs. A job that hangs (a TAP that
//! another process holds, a namespace that cannot be opened) blocks its own lane and no other.
//!
//! A lane can be [held](Jobs::hold) while its container has no namespaces yet: jobs wait in it meanwhile.
//!
//! # Bounds
//! A container has two lanes. A waiting job is superseded by a newer one on the same target, so a lane holds at most one
//! job for each of a container's interfaces, beside one for its routes and one for each other target.
#![forbid(unsafe_code)]

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vswitch_proto::id::ContainerId;
use vswitch_sys::lock;

/// Interval of checks while all lanes are waited for.
const POLL: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Part {
    Interfaces,
    Names,
}

pub type LaneId = (ContainerId, Part);

pub trait Job: Send + 'static {
    /// Whether an earlier job that has not begun is superfluous once this one is done.
    fn supersedes(&self, earlier: &Self) -> bool;
}

type JobFuture = Pin<Box<dyn Future<Output = ()> + Send>>;
type Perform<W> = Box<dyn Fn(&Jobs<W>, LaneId, W) -> JobFuture + Send + Sync>;

/// The lanes of all containers. Cheap to clone.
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
    /// Start of the job that is being done; `None` while the lane is idle.
    since: Option<Instant>,
}

/// Keeps the jobs of a container waiting until this is dropped.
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
    /// Lanes whose jobs are done by `perform`, one for each call. It may add further ones.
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

    /// Adds a job to the end of a lane, unless one that `is_same` waits there already: nothing piles up after a job that
    /// hangs.
    pub fn push_once(&self, id: LaneId, work: W, is_same: impl Fn(&W) -> bool) {
        let waits = lock(&self.inner.lanes).get(&id).is_some_and(|lane| lane.waiting.iter().any(is_same));
        if !waits {
            self.push(id, work);
        }
    }

    /// Keeps both lanes of a container from beginning a job.
    pub fn hold(&self, container: ContainerId) -> Hold<W> {
        let mut lanes = lock(&self.inner.lanes);
        for part in [Part::Interfaces, Part::Names] {
            lanes.entry((container, part)).or_default().held += 1;
        }
        Hold { jobs: self.clone(), container }
    }

    /// Whether a lane is held, or has been busy with one job for this long.
    pub fn is_stuck(&self, id: LaneId, timeout: Duration) -> bool {
        lock(&self.inner.lanes).get(&id).is_some_and(|lane| is_stuck(lane, timeout))
    }

    /// Number of lanes that are doing a job, and have been for less than `timeout`.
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
            tokio::spawn(self.clone().run(id));
        }
    }

    async fn run(self, id: LaneId) {
        while let Some(work) = self.next(id) {
            // A task of its own, so that a panic ends this job and not the lane.
            if let Err(error) = tokio::spawn((self.inner.perform)(&self, id, work)).await {
                tracing::error!(%error, "a job on the host has failed");
            }
        }
    }

    /// Takes the next job. A lane without jobs ends.
    fn next(&self, id: LaneId) -> Option<W> {
        let mut lanes = lock(&self.inner.lanes);
        let lane = lanes.get_mut(&id)?;
        let work = if lane.held == 0 { lane.waiting.pop_front() } else { None };
        lane.since = work.as_ref().map(|_| Instant::now());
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
        /// Done when this is sent.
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
