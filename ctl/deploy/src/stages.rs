//! Runs the steps of a stage concurrently, until one fails or the user interrupts.

use std::future::Future;

use tokio::task::JoinSet;
use vswitch_cli::failure::{FAILED, Failure};
use vswitch_cli::interrupt::{Stop, interrupted};
use vswitch_lab::plan::Step;

/// Maximum number of steps of a lab's plan that run concurrently. A higher limit would not be faster.
const CONCURRENCY_MAX: usize = 8;

/// Runs the steps in one stage of a lab's plan concurrently.
pub async fn run_steps<F>(stage: Vec<Step>, stop: &Stop, step: impl Fn(Step) -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    let mut steps = stage.into_iter();
    let mut running = JoinSet::new();
    let mut result = Ok(());

    loop {
        if *stop.borrow() {
            result = Err(interrupted());
        }
        while result.is_ok()
            && running.len() < CONCURRENCY_MAX
            && let Some(next) = steps.next()
        {
            running.spawn(step(next));
        }

        let Some(ended) = running.join_next().await else { return result };
        result = result.and(ended.unwrap_or_else(|error| Err(Failure::new(FAILED, error))));
    }
}
