//! State of a shim: its container, the processes it has forked, and its clients.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use super::bounds::Bounds;
use super::client::{Client, Role};
use super::task::Task;
use crate::files;
use crate::launch::Launch;
use crate::log::{self, Stream};
use crate::protocol::{Answer, Status};
use vswitch_sys::limits;

/// The id of the container's init among the tasks. An exec has the id of its client, from 1 on.
pub(super) const INIT: u64 = 0;

pub(super) struct Supervisor {
    pub(super) status: Status,
    pub(super) launch: Launch,
    pub(super) log: log::Writer,
    pub(super) tasks: BTreeMap<u64, Task>,
    pub(super) clients: BTreeMap<u64, Client>,
    pub(super) bounds: Bounds,
}

impl Supervisor {
    pub(super) fn new(launch: Launch, status: Status, log: log::Writer, init: Task) -> Supervisor {
        Supervisor {
            status,
            launch,
            log,
            tasks: BTreeMap::from([(INIT, init)]),
            clients: BTreeMap::new(),
            bounds: Bounds::of_descriptors(limits::descriptors()),
        }
    }

    pub(super) fn init(&mut self) -> &mut Task {
        self.tasks.get_mut(&INIT).expect("init exists while requests are served")
    }

    /// The task whose streams a client is connected to.
    pub(super) fn task_of(&self, client: u64) -> Option<u64> {
        match self.clients.get(&client)?.role {
            Role::Attached { .. } => Some(INIT),
            Role::Exec { .. } => Some(client),
            _ => None,
        }
    }

    /// The clients attached to the container itself.
    pub(super) fn attached(&self) -> impl Iterator<Item = &Client> {
        self.clients.values().filter(|client| matches!(client.role, Role::Attached { .. }))
    }

    /// Sends a client its last answer and closes its connection.
    pub(super) fn conclude_client(&mut self, id: u64, answer: &Answer) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.conclude(answer);
        }
    }

    /// Drops a client with an error of one line.
    pub(super) fn refuse(&mut self, id: u64, line: &str) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.refuse(line);
        }
        self.leave_exec(id);
    }

    /// Closes the connection of a client that has detached from its exec, once the program runs. Until then the client can still
    /// learn that the program could not be started.
    pub(super) fn release_detached(&mut self, id: u64) {
        let is_due = self.tasks.get(&id).is_some_and(|task| task.is_detached && task.runs());
        if let Some(client) = self.clients.get_mut(&id).filter(|_| is_due) {
            client.close_soon(Instant::now());
        }
    }

    pub(super) fn remove_client(&mut self, id: u64) {
        self.clients.remove(&id);
        self.leave_exec(id);
    }

    fn leave_exec(&mut self, client: u64) {
        if let Some(task) = self.tasks.get_mut(&client) {
            task.leave();
        }
    }

    pub(super) fn write_status(&self) {
        if let Err(error) = files::write_status(&self.launch.dir, &self.status) {
            eprintln!("cannot write shim.json: {error}");
        }
    }

    pub(super) fn log_line(&mut self, line: &str) {
        self.log.append(Stream::Stderr, format!("vswitch: {line}\n").as_bytes(), SystemTime::now());
    }
}
