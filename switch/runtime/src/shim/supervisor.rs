//! State of a shim: its container, the processes that it has forked, and its clients.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use super::bounds::Bounds;
use super::client::{Client, Role};
use super::print_error;
use super::task::Task;
use crate::files;
use crate::launch::Launch;
use crate::log::{self, Stream};
use crate::protocol::{Answer, Status};
use vswitch_sys::limits;

/// Task ID of the container's init process. An exec task uses the ID of its client, and client IDs start at 1.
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

    /// Returns the task whose standard streams a client is connected to.
    pub(super) fn task_of(&self, client: u64) -> Option<u64> {
        match self.clients.get(&client)?.role {
            Role::Attached { .. } => Some(INIT),
            Role::Exec { .. } => Some(client),
            _ => None,
        }
    }

    /// Returns the clients that are attached to the container's init process.
    pub(super) fn attached(&self) -> impl Iterator<Item = &Client> {
        self.clients.values().filter(|client| matches!(client.role, Role::Attached { .. }))
    }

    /// Sends a final response to a client and then closes its connection.
    pub(super) fn conclude_client(&mut self, id: u64, answer: &Answer) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.conclude(answer);
        }
    }

    /// Disconnects a client with a one-line error message.
    pub(super) fn refuse(&mut self, id: u64, line: &str) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.refuse(line);
        }
        self.leave_exec(id);
    }

    /// Closes the connection of a client that has detached from its exec, but only once the program is running. Until then, the
    /// client stays connected so that it can receive a startup error.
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
            print_error(format_args!("cannot write shim.json: {error}"));
        }
    }

    pub(super) fn log_line(&mut self, line: &str) {
        self.log.append(Stream::Stderr, format!("vswitch: {line}\n").as_bytes(), SystemTime::now());
    }
}
