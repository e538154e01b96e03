//! Spawning of Tokio tasks with little generated code.
//!
//! Tokio compiles its task machinery four times for each type of future that is spawned, which adds up to megabytes of code. These
//! functions box the work first, so that tasks share that code. The price is one more allocation per task.

use std::any::Any;
use std::pin::Pin;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, JoinHandle};

pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Erases the type of a future, for example to spawn it on a [`JoinSet`](tokio::task::JoinSet).
pub fn boxed<T>(work: impl Future<Output = T> + Send + 'static) -> BoxFuture<T> {
    Box::pin(work)
}

/// Spawns a task like [`tokio::spawn`]. All tasks with the same output type share their code.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(work))
}

/// Starts work on the blocking thread pool, like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// Runs a future in its own task, and returns its output. The task continues if the caller is cancelled. Unlike with [`spawn`],
/// tasks with different output types also share their code.
pub async fn run<T: Send + 'static>(work: BoxFuture<T>) -> Result<T, JoinError> {
    spawn(async move { erase(work.await) }).await.map(restore)
}

/// Runs work on the blocking thread pool, and returns its result. It shares code in the same way as [`run`].
pub async fn run_blocking<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> Result<T, JoinError> {
    spawn_blocking(move || erase(work())).await.map(restore)
}

/// Runs blocking work on this thread, after handing the runtime's other tasks to another thread. Unlike with [`spawn_blocking`], the
/// work cannot outlive a cancelled caller. Outside a multi-threaded runtime, it is a plain call.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current() {
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => {
            tokio::task::block_in_place(work)
        }
        _ => work(),
    }
}

fn erase<T: Send + 'static>(output: T) -> Box<dyn Any + Send> {
    Box::new(output)
}

fn restore<T: 'static>(output: Box<dyn Any + Send>) -> T {
    *output.downcast().expect("the task returns the type that was erased")
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_one_blocks_in_place() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let blocked = spawn(async move {
            spawn(async move { sender.send(()) });
            block_in_place(|| receiver.recv())
        });
        blocked.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn outputs_keep_their_types() {
        assert_eq!(run(boxed(async { "text" })).await.unwrap(), "text");
        assert_eq!(run_blocking(Box::new(|| vec![7])).await.unwrap(), [7]);
    }

    #[tokio::test]
    async fn a_panic_is_returned_as_an_error() {
        assert!(run::<()>(boxed(async { panic!("in a task") })).await.unwrap_err().is_panic());
        assert!(run_blocking::<()>(Box::new(|| panic!("on a thread"))).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn a_task_continues_after_its_caller_is_cancelled() {
        let (start, started) = oneshot::channel();
        let (resume, resumed) = oneshot::channel();
        let (finish, finished) = oneshot::channel();
        let caller = spawn(run(boxed(async move {
            start.send(()).unwrap();
            resumed.await.unwrap();
            finish.send(()).unwrap();
        })));

        started.await.unwrap();
        caller.abort();
        assert!(caller.await.unwrap_err().is_cancelled());

        resume.send(()).unwrap();
        finished.await.unwrap();
    }
}
