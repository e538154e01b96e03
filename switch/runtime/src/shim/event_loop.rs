//! The shim's event loop. It polls clients, processes and signals, and dispatches each event to its handler.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use nix::unistd::Pid;

use super::client::{Client, POLL_INTERVAL};
use super::output::{self, HoldBudget};
use super::supervisor::{INIT, Supervisor};
use super::task::{End, Task};
use super::{exit, is_stop_request, notes, requests};
use crate::launch::stop_settings;
use vswitch_sys::process;

/// How long to stop accepting connections when no file descriptor is available.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
enum Source {
    Listener,
    Signals,
    Client(u64),
    Task(u64, End),
}

pub(super) struct EventLoop {
    pub(super) shim: Supervisor,
    listener: UnixListener,
    signals: SignalFd,
    next_client: u64,
    budget: HoldBudget,
    /// Time at which to resume accepting connections after an error.
    accept_at: Option<Instant>,
    /// Time at which to kill the container if it has not exited after its stop signal.
    kill_at: Option<Instant>,
}

impl EventLoop {
    pub(super) fn new(shim: Supervisor, listener: UnixListener, signals: SignalFd) -> EventLoop {
        let budget = HoldBudget::new(Instant::now());
        EventLoop { shim, listener, signals, next_client: INIT + 1, budget, accept_at: None, kill_at: None }
    }

    /// Runs until the container has exited and its clients have received all output.
    pub(super) fn run(mut self) -> io::Result<()> {
        let ended = loop {
            for (source, flags) in self.wait()? {
                match source {
                    Source::Listener => self.accept(),
                    Source::Client(id) => self.on_client(id, flags),
                    Source::Task(id, end) => self.on_task(id, end),
                    // Signals are handled last, because they may end the loop.
                    Source::Signals => {}
                }
            }

            self.read_signals()?;
            if let Some(ended) = exit::reap(&mut self.shim)? {
                break ended;
            }

            let now = Instant::now();
            if self.kill_at.take_if(|at| *at <= now).is_some() {
                self.signal_init(libc::SIGKILL);
            }
            output::drop_late_clients(&mut self.shim, now);
            self.shim.clients.retain(|_, client| !client.is_done(now));
        };

        exit::conclude(&mut self.shim, &ended);
        // Close the listener first, so that connections in its backlog are refused.
        drop(self.listener);
        exit::linger(self.shim.clients, &self.signals)
    }

    fn wait(&mut self) -> io::Result<Vec<(Source, PollFlags)>> {
        let now = Instant::now();
        let held = output::held_tasks(&mut self.shim.clients, &mut self.budget, now);

        let mut sources = vec![Source::Signals];
        let mut fds = vec![PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
        self.accept_at = self.accept_at.filter(|at| now < *at);
        if self.accept_at.is_none() {
            sources.push(Source::Listener);
            fds.push(PollFd::new(self.listener.as_fd(), PollFlags::POLLIN));
        }

        let Supervisor { tasks, clients, .. } = &self.shim;
        for (id, task) in tasks {
            for (end, fd, flags) in task.interest(!held.contains(id)) {
                sources.push(Source::Task(*id, end));
                fds.push(PollFd::new(fd, flags));
            }
        }

        for (id, client) in clients {
            let task = self.shim.task_of(*id).and_then(|task| tasks.get(&task));
            let (fd, flags) = client.interest(task.is_none_or(Task::takes_input));
            sources.push(Source::Client(*id));
            fds.push(PollFd::new(fd, flags));
        }

        let has_timer = !held.is_empty()
            || self.accept_at.is_some()
            || self.kill_at.is_some()
            || clients.values().any(|client| client.has_deadline() || client.is_behind());
        let timeout = if has_timer {
            PollTimeout::try_from(POLL_INTERVAL.min(ACCEPT_PAUSE)).expect("it is short")
        } else {
            PollTimeout::NONE
        };

        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(error) => return Err(error.into()),
        }

        let flags = fds.iter().map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        Ok(sources.into_iter().zip(flags).filter(|(_, flags)| !flags.is_empty()).collect())
    }

    fn accept(&mut self) {
        loop {
            match self.listener.accept().and_then(|(stream, _)| Client::new(stream)) {
                Ok(mut client) if self.shim.clients.len() >= self.shim.bounds.clients => {
                    client.refuse("the container has too many clients: close one");
                }
                Ok(client) => {
                    self.shim.clients.insert(self.next_client, client);
                    self.next_client += 1;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The client closed its connection before it was accepted.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                // Most likely no file descriptor is available. New clients wait in the backlog.
                Err(_) => {
                    self.accept_at = Some(Instant::now() + ACCEPT_PAUSE);
                    return;
                }
            }
        }
    }

    fn on_client(&mut self, id: u64, flags: PollFlags) {
        let is_closed = flags.intersects(PollFlags::POLLHUP | PollFlags::POLLERR);
        loop {
            let Some(client) = self.shim.clients.get_mut(&id) else { return };
            let mut is_usable = client.flush().is_ok();
            if flags.contains(PollFlags::POLLIN) {
                is_usable &= client.receive().is_ok();
            }

            let input_ended = client.input_ended();
            let at_end = !flags.contains(PollFlags::POLLIN) || input_ended;
            requests::handle_frames(&mut self.shim, id);
            if input_ended && !is_closed {
                // The client has shut down only its sending side, and still receives output.
                requests::close_input(&mut self.shim, id);
            }

            if !is_usable || (is_closed && at_end) {
                return self.shim.remove_client(id);
            }
            // If the connection is closed, keep looping to handle the frames that were sent before the close.
            if !is_closed {
                return;
            }
        }
    }

    fn on_task(&mut self, id: u64, end: End) {
        let Some(task) = self.shim.tasks.get_mut(&id) else { return };
        match end {
            End::Input => task.write_input(),
            End::Output(stream) => {
                if let Some(bytes) = task.read_output(stream) {
                    output::deliver(&mut self.shim, id, stream, bytes);
                }
            }
            End::Channel => drop(notes::take(&mut self.shim, id)),
        }
    }

    /// Drains the signalfd and handles stop requests. SIGCHLD is handled by [`exit::reap`].
    fn read_signals(&mut self) -> io::Result<()> {
        while let Some(signal) = self.signals.read_signal()? {
            if is_stop_request(&signal) && self.kill_at.is_none() {
                self.begin_stop();
            }
        }
        Ok(())
    }

    /// Sends the container its stop signal and starts the stop timeout. A container that has not been started is killed
    /// immediately.
    fn begin_stop(&mut self) {
        let (signal, timeout) = stop_settings(&self.shim.launch.spec.settings);
        let runs = self.shim.init().runs();
        self.signal_init(if runs { signal } else { libc::SIGKILL });
        self.kill_at = Some(Instant::now() + timeout);
        self.shim.status.stopped_by_host = true;
        self.shim.write_status();
    }

    fn signal_init(&mut self, signal: i32) {
        if let Err(error) = process::send_signal(Pid::from_raw(self.shim.status.init_pid), signal) {
            self.shim.log_line(&format!("cannot stop the container with signal {signal}: {error}"));
        }
    }
}
