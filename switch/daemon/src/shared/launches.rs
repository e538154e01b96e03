//! Tracks containers that are being launched, so that a stop request can cancel the launch.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::id::ContainerId;

use super::{Daemon, error};
use vswitch_sys::lock;

#[derive(Debug, Default)]
pub struct Launches(Mutex<HashMap<ContainerId, watch::Sender<bool>>>);

/// Guard that marks a container's launch as in progress until it is dropped.
pub struct Launching {
    daemon: Arc<Daemon>,
    id: ContainerId,
    is_ended: watch::Receiver<bool>,
}

impl Launches {
    pub fn is_in_progress(&self, id: &ContainerId) -> bool {
        lock(&self.0).contains_key(id)
    }

    /// Cancels a container's launch. Returns `false` if none is in progress.
    pub fn end(&self, id: &ContainerId) -> bool {
        lock(&self.0).get(id).map(|launch| launch.send_replace(true)).is_some()
    }
}

impl Launching {
    /// Marks a launch as in progress. Launches of the same container never overlap.
    pub fn new(daemon: &Arc<Daemon>, id: ContainerId) -> Launching {
        let (sender, is_ended) = watch::channel(false);
        lock(&daemon.launches.0).insert(id, sender);
        Launching { daemon: Arc::clone(daemon), id, is_ended }
    }

    pub async fn unless_ended<T>(&self, part: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let mut is_ended = self.is_ended.clone();
        tokio::select! {
            biased;
            Ok(_) = is_ended.wait_for(|is_ended| *is_ended) => {
                Err(error(ErrorKind::Conflict, "the container was stopped or removed before its command started"))
            }
            done = part => done,
        }
    }
}

impl Drop for Launching {
    fn drop(&mut self) {
        lock(&self.daemon.launches.0).remove(&self.id);
        self.daemon.wake();
    }
}
