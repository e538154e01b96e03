//! Monitoring of essential threads and tasks. If one of them fails, the daemon exits.
//!
//! A panic normally terminates only its own thread or task. The daemon would then appear healthy while its ports, API or cluster
//! had stopped working. Essential threads and tasks therefore run through [`Vitals`], which reports their failure. The daemon
//! then exits with an error, and the service manager restarts it. Containers are not affected.

use std::any::Any;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;

use crate::task::{BoxFuture, boxed};

/// Handle for reporting the failure of an essential thread or task.
#[derive(Clone)]
pub struct Vitals(Arc<dyn Fn(String) + Send + Sync>);

impl Default for Vitals {
    fn default() -> Vitals {
        Vitals::new(|failure| tracing::error!("{failure}"))
    }
}

impl Vitals {
    /// Creates a handle that passes failures to `report`. The callback runs on the failed thread and must not block.
    pub fn new(report: impl Fn(String) + Send + Sync + 'static) -> Vitals {
        Vitals(Arc::new(report))
    }

    /// Reports a failure with a one-line description.
    pub fn report(&self, failure: String) {
        (self.0)(failure);
    }

    /// Runs the body of a thread, and reports a failure if it panics.
    pub fn run(&self, name: &str, body: impl FnOnce()) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(body)) {
            self.report_panic(name, &*panic);
        }
    }

    /// Runs a task, and reports a failure if it panics. Aborting the task does not count as a failure.
    pub fn watch(self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> BoxFuture<()> {
        boxed(self.watch_boxed(name, boxed(task)))
    }

    async fn watch_boxed(self, name: &str, mut task: BoxFuture<()>) {
        // After a panic the task is not polled again.
        let ended = poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context))) {
            Ok(poll) => poll.map(|()| Ok(())),
            Err(panic) => Poll::Ready(Err(panic)),
        });
        if let Err(panic) = ended.await {
            self.report_panic(name, &*panic);
        }
    }

    fn report_panic(&self, name: &str, panic: &(dyn Any + Send)) {
        self.report(format!("{name} has panicked: {}", message(panic)));
    }
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("without a message")
}

impl fmt::Debug for Vitals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Vitals")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    fn vitals() -> (Vitals, Receiver<String>) {
        let (sender, failures) = channel();
        (Vitals::new(move |failure| sender.send(failure).unwrap()), failures)
    }

    #[test]
    fn a_thread_that_panics_is_reported() {
        let (vitals, failures) = vitals();
        vitals.run("the first", || {});
        assert!(failures.try_recv().is_err());
        let of_thread = vitals.clone();
        let index = 7;
        std::thread::spawn(move || of_thread.run("a worker", || panic!("index {index} is out of bounds")))
            .join()
            .unwrap();
        assert_eq!(failures.recv().unwrap(), "a worker has panicked: index 7 is out of bounds");
    }

    #[tokio::test]
    async fn a_task_that_panics_is_reported_and_one_that_is_aborted_is_not() {
        let (vitals, failures) = vitals();
        let panics = async {
            tokio::task::yield_now().await;
            panic!("no lease");
        };
        tokio::spawn(vitals.clone().watch("the keeper of leases", panics)).await.unwrap();
        assert_eq!(failures.recv().unwrap(), "the keeper of leases has panicked: no lease");
        let waits = tokio::spawn(vitals.clone().watch("the server", std::future::pending()));
        waits.abort();
        assert!(waits.await.unwrap_err().is_cancelled());
        vitals.watch("a short one", async {}).await;
        assert!(failures.try_recv().is_err());
    }
}
