//! `rm`, which removes several containers concurrently but reports as if it removed one after another.
//!
//! A removal overlaps with earlier ones only if their results cannot change its own. Every other argument waits for them, and is then
//! looked up again. That applies to a repeated container, to a name that was not found, and to a virtual machine with a disk.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::task::JoinHandle;
use vswitch_cli::interrupt::{catch_interrupt, interrupted, stopped};
use vswitch_client::Error;
use vswitch_deploy::vm::{own_directory, removal_call, remove_container};
use vswitch_proto::api::{Container, ErrorKind, LimitsInfo};

use super::outcome::{Outcomes, for_each};
use crate::client::{Call, Client};
use crate::failure::{FAILED, Failure, UNREACHABLE, complain, warn};

/// Maximum number of concurrent removals. vswitchd runs no more changes than this for one client.
const CONCURRENCY_MAX: usize = 16;

/// Number of free file descriptors that vswitchd must have for each concurrent removal.
const DESCRIPTORS_PER_REMOVAL: u64 = 16;

/// Maximum number of retries of a request that has hit the limit on connections.
const RETRIES_MAX: usize = 5;

/// Pause before a retry, in which vswitchd can notice that the other connections are closed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The removals that have been requested but not reported yet, oldest first.
struct Removals<'a> {
    client: &'a Client,
    force: bool,
    running: VecDeque<Removal>,
    outcomes: Outcomes,
    /// Each request holds this lock for reading. A request that must be the only one holds it for writing.
    connections: Arc<RwLock<()>>,
}

struct Removal {
    /// The argument that names the container.
    name: String,
    id: String,
    /// Returns the daemon's warnings.
    task: JoinHandle<Result<Vec<String>, Error>>,
}

pub async fn containers(client: &Client, names: Vec<String>, force: bool) -> Result<u8, Failure> {
    if names.len() == 1 {
        let remove = async |name: &str| {
            let found = client.fetch(Call::get(&["containers", name])).await?;
            remove_container(client, &found, force).await
        };
        return for_each(names, remove).await;
    }

    // vswitchd cancels a request if its client exits, which could leave many containers killed but not removed.
    let stop = catch_interrupt()?;
    let mut removals = Removals {
        client,
        force,
        running: VecDeque::new(),
        outcomes: Outcomes::default(),
        connections: Arc::default(),
    };
    let result = tokio::select! {
        biased;
        () = stopped(stop) => removals.finish_after_interrupt().await,
        result = removals.run(names) => result,
    };

    // If the output is closed, the requests that were already sent must still finish.
    if matches!(result, Err(Failure::OutputClosed)) {
        for removal in removals.running {
            _ = removal.task.await;
        }
    }
    result.map(|()| removals.outcomes.code())
}

impl Removals<'_> {
    async fn run(&mut self, names: Vec<String>) -> Result<(), Failure> {
        let concurrency = self.concurrency().await?;
        for name in names {
            self.report_all_but(concurrency - 1).await?;
            let mut found = self.find(&name).await;
            if !self.running.is_empty() && !found.as_ref().is_ok_and(|found| self.may_overlap(found)) {
                self.report_all_but(0).await?;
                found = self.find(&name).await;
            }

            match found {
                Ok(found) if self.may_overlap(&found) => self.start(name, found),
                Ok(found) => {
                    self.outcomes.report(&name, remove_container(self.client, &found, self.force).await)?;
                }
                Err(failure) => self.outcomes.note(Err(failure))?,
            }
        }

        self.report_all_but(0).await
    }

    async fn finish_after_interrupt(&mut self) -> Result<(), Failure> {
        if self.running.iter().any(|removal| !removal.task.is_finished()) {
            complain("waiting for the removals that have begun; press Ctrl-C again to exit now");
        }
        self.report_all_but(0).await?;
        Err(interrupted())
    }

    /// Returns how many removals may run at once. A daemon that is short of file descriptors could fail all of them.
    async fn concurrency(&self) -> Result<usize, Failure> {
        let limits = match self.client.fetch::<LimitsInfo>(Call::get(&["info", "limits"])).await {
            Ok(limits) => limits,
            Err(failure) if failure.code() == UNREACHABLE => return Err(failure),
            // The removals may still succeed, one at a time.
            Err(_) => return Ok(1),
        };
        let affordable = limits.descriptors_max.saturating_sub(limits.descriptors) / DESCRIPTORS_PER_REMOVAL;
        Ok(usize::try_from(affordable).unwrap_or(CONCURRENCY_MAX).clamp(1, CONCURRENCY_MAX))
    }

    async fn find(&self, name: &str) -> Result<Container, Failure> {
        let client = vswitch_client::Client::new(self.client.socket());
        let found = within_limit(&self.connections, || client.fetch(Call::get(&["containers", name]))).await;
        found.map_err(|error| self.client.failure(error))
    }

    /// Returns whether a container may be removed while the running removals continue.
    fn may_overlap(&self, container: &Container) -> bool {
        own_directory(container).is_none() && self.running.iter().all(|removal| removal.id != container.id)
    }

    fn start(&mut self, name: String, container: Container) {
        let client = vswitch_client::Client::new(self.client.socket());
        let call = removal_call(&container, self.force);
        let connections = Arc::clone(&self.connections);
        let task =
            tokio::spawn(async move { within_limit(&connections, || client.perform(call.clone())).await });
        self.running.push_back(Removal { name, id: container.id, task });
    }

    /// Waits for the oldest removals and reports them, until at most `count` are left.
    async fn report_all_but(&mut self, count: usize) -> Result<(), Failure> {
        while self.running.len() > count {
            // The removal stays in the queue during the wait, which an interrupt may cancel.
            let ended = (&mut self.running[0].task).await;
            let Removal { name, .. } = self.running.pop_front().expect("the queue is not empty");

            let result = match ended.map_err(|error| Failure::new(FAILED, error))? {
                Ok(warnings) => {
                    warnings.iter().for_each(warn);
                    Ok(())
                }
                Err(error) => Err(self.client.failure(error)),
            };
            self.outcomes.report(&name, result)?;
        }
        Ok(())
    }
}

/// Sends a request. If the other requests may have used up this session's connections, it is repeated once they have finished.
async fn within_limit<T, F>(connections: &RwLock<()>, request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let shared = connections.read().await;
    let mut result = request().await;
    drop(shared);

    for _ in 0..RETRIES_MAX {
        match &result {
            Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Busy => {}
            // vswitchd answers only a few of the connections that it rejects at the same time.
            Err(Error::Closed) => {}
            _ => break,
        }
        let _alone = connections.write().await;
        tokio::time::sleep(RETRY_PAUSE).await;
        result = request().await;
    }
    result
}
