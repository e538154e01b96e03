//! Control of a running container: start, signals, terminals, commands, and waiting for its end.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::UnixStream;
use tokio::sync::OnceCell;
use vswitch_proto::api::stream::PAYLOAD_BYTES_MAX;
use vswitch_proto::api::{Exec, Exit};

use super::rpc::{ANSWER_MAX, ShimError, answer, call, encoded, request, within};
use crate::files;
use crate::launch::NetworkOwner;
use crate::protocol::{Answer, KILLED, Request, SIZES, Status};
use vswitch_sys::liveness::{Liveness, ProcessHandle, liveness};

/// First pause after an unanswered `wait` request to a shim that is alive; it doubles up to [`RETRY_MAX`].
const RETRY_FIRST: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// A running container. Each call uses a connection of its own, except [`Shim::wait`], whose callers share one.
#[derive(Debug, Clone)]
pub struct Shim(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    status: Status,
    /// Absent on a kernel without pidfds (before Linux 5.3), or when there was no free descriptor.
    process: Option<ProcessHandle>,
    exit: OnceCell<Exit>,
}

impl Shim {
    pub(super) fn new(dir: &Path, status: Status) -> Shim {
        let opened = match status.shim_start_ticks {
            0 => ProcessHandle::open_any(status.shim_pid),
            ticks => ProcessHandle::open(status.shim_pid, ticks),
        };
        // Without a handle, `liveness` compares start times.
        Shim::with(dir, status, opened.ok().flatten())
    }

    pub(super) fn with(dir: &Path, status: Status, process: Option<ProcessHandle>) -> Shim {
        Shim(Arc::new(Inner { dir: dir.into(), status, process, exit: OnceCell::new() }))
    }

    /// Whether the shim's process exists. A dead shim means an ended container; a living one may outlast its container.
    pub fn liveness(&self) -> Liveness {
        let Inner { status, process, .. } = &*self.0;
        match process {
            Some(process) => process.liveness(),
            None if status.shim_start_ticks == 0 => liveness(status.init_pid, status.init_start_ticks),
            None => liveness(status.shim_pid, status.shim_start_ticks),
        }
    }

    /// Pid of the shim in the daemon's pid namespace.
    pub fn pid(&self) -> i32 {
        self.0.status.shim_pid
    }

    /// Pid of the container's first process in the daemon's pid namespace.
    pub fn init_pid(&self) -> i32 {
        self.0.status.init_pid
    }

    /// Identity of this container for another one that shares its network.
    pub fn network_owner(&self) -> NetworkOwner {
        let Status { init_pid, init_start_ticks, .. } = self.0.status;
        NetworkOwner { init_pid, init_start_ticks }
    }

    /// The container's network namespace.
    pub fn netns_path(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.0.status.init_pid).into()
    }

    /// Whether the command had been started when this value was created.
    pub fn started(&self) -> bool {
        self.0.status.started
    }

    /// Runs the command. Returns when it runs.
    pub async fn start(&self) -> Result<(), ShimError> {
        match self.call(&Request::Start).await? {
            Answer::Done => Ok(()),
            Answer::Exited(exit) => Err(ShimError::NotStarted(exit)),
            other => Err(unexpected(other)),
        }
    }

    /// Sends a signal to the container's init. Before the start, a signal that ends processes by default ends the
    /// container. SIGKILL ends the container even when its shim does not answer, by killing the shim.
    pub async fn signal(&self, signal: i32) -> Result<(), ShimError> {
        match self.perform(&Request::Signal(signal)).await {
            Err(ShimError::Unanswered(pid))
                if signal == nix::libc::SIGKILL && self.liveness() == Liveness::Alive =>
            {
                // Init dies with its shim, and the container with init; `wait` notices.
                kill(Pid::from_raw(pid), Signal::SIGKILL)
                    .map_err(|errno| ShimError::Unreachable(errno.into()))
            }
            answered => answered,
        }
    }

    /// Sets the size of the container's terminal. No effect without a terminal.
    pub async fn resize(&self, rows: u16, columns: u16) -> Result<(), ShimError> {
        self.perform(&Request::Resize { rows, columns }).await
    }

    /// Returns the container's exit code once it has ended, immediately if it already has. Callers may wait
    /// concurrently and repeatedly. Failed requests are retried for as long as the shim exists.
    pub async fn wait(&self) -> Exit {
        self.0.exit.get_or_init(|| self.watch_end()).await.clone()
    }

    async fn watch_end(&self) -> Exit {
        let dir = &self.0.dir;
        let mut pause = RETRY_FIRST;
        loop {
            let is_refused = match call(dir, &Request::Wait, 0, None).await {
                Ok(Answer::Exited(exit)) => return exit,
                answered => matches!(answered, Err(ShimError::NotRunning)),
            };
            // Checked before exit.json is read: a shim that ends in between has written it, and did not crash.
            let is_dead = is_refused && self.liveness() == Liveness::Dead;
            match files::read_exit(dir) {
                Ok(Some(exit)) => return exit,
                Ok(None) if is_dead && end_orphan(dir).is_ok() => return self.crashed(),
                _ => {}
            }
            // The socket of an ending process is closed a moment before the process is dead.
            tokio::time::sleep(pause).await;
            pause = RETRY_MAX.min(pause * 2);
        }
    }

    fn crashed(&self) -> Exit {
        let place = self.0.dir.join("shim.err");
        let error = format!("the container's shim process died: look at {}", place.display());
        Exit { exit_code: KILLED, error }
    }

    /// Attaches to the container: its output from now on, and its input, as stream frames. The last frame is `Exit` or
    /// `Error`. Closing the connection detaches. With `foreground` the container's output waits for this client, unless
    /// there is a foreground client already; any other client is dropped when it does not read.
    pub async fn attach(&self, foreground: bool) -> Result<UnixStream, ShimError> {
        let request = if foreground { Request::AttachForeground } else { Request::Attach };
        self.stream(&request).await.map(|(stream, _)| stream)
    }

    /// Runs another command in the container. Returns stream frames as [`Shim::attach`] does, and the number of the
    /// exec. Closing the connection sends SIGHUP to a command with a terminal; another one continues. `size` is that of
    /// the terminal, in rows and columns.
    pub async fn exec(
        &self,
        exec: &Exec,
        size: Option<(u16, u16)>,
    ) -> Result<(UnixStream, Option<u64>), ShimError> {
        let is_new = self.0.status.protocol >= SIZES;
        let exec = exec.clone();
        let request = match size {
            Some((rows, columns)) if is_new => Request::ExecIn { exec, rows, columns },
            _ => Request::Exec(exec),
        };
        if !is_new && encoded(&request).len() > PAYLOAD_BYTES_MAX {
            let line = "the command and its environment are over 64 KiB, and the container was started by an earlier vswitchd; \
                        restart it";
            return Err(ShimError::Refused { line: line.into() });
        }
        self.stream(&request).await
    }

    pub async fn signal_exec(&self, exec: u64, signal: i32) -> Result<(), ShimError> {
        self.perform(&Request::SignalExec { exec, signal }).await
    }

    /// Reports that the client of an exec has gone and will not return.
    pub async fn hang_up(&self, exec: u64) -> Result<(), ShimError> {
        self.perform(&Request::HangUp { exec }).await
    }

    /// Sends a request whose only regular answer is `Done`.
    async fn perform(&self, request: &Request) -> Result<(), ShimError> {
        match self.call(request).await? {
            Answer::Done => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    async fn call(&self, request: &Request) -> Result<Answer, ShimError> {
        let Inner { dir, status, .. } = &*self.0;
        call(dir, request, status.shim_pid, Some(ANSWER_MAX)).await
    }

    async fn stream(&self, request: &Request) -> Result<(UnixStream, Option<u64>), ShimError> {
        let Inner { dir, status, .. } = &*self.0;
        let opened = async {
            let mut stream = self::request(dir, request).await?;
            match answer(&mut stream).await? {
                Answer::Done => Ok((stream, None)),
                Answer::Executing(exec) => Ok((stream, Some(exec))),
                other => Err(unexpected(other)),
            }
        };
        within(ANSWER_MAX, status.shim_pid, opened).await
    }
}

fn unexpected(answer: Answer) -> ShimError {
    match answer {
        Answer::Refused(line) => ShimError::Refused { line },
        Answer::Exited(_) => ShimError::NotRunning,
        Answer::Done | Answer::Executing(_) | Answer::Status(_) => ShimError::Protocol,
    }
}

/// Kills an init that outlived its shim because it changed its user id, see the crate's invariants.
///
/// # Errors
/// When it is unknown whether there is one.
pub(super) fn end_orphan(dir: &Path) -> io::Result<()> {
    let Some(status) = files::read_status(dir)? else { return Ok(()) };
    match status.init_liveness(dir) {
        Liveness::Alive => {
            // Fails only when it has ended meanwhile.
            let _ = kill(Pid::from_raw(status.init_pid), Signal::SIGKILL);
            Ok(())
        }
        Liveness::Dead => Ok(()),
        Liveness::Unknown => {
            Err(io::Error::other("cannot tell whether the container's first process is alive"))
        }
    }
}
