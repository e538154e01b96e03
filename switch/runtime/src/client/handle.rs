//! Handle for controlling a running container: start, signal, attach, exec and wait.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::UnixStream;
use tokio::sync::OnceCell;
use vswitch_proto::api::{Exec, Exit};

use super::rpc::{ANSWER_MAX, ShimError, answer, call, request, within};
use crate::files;
use crate::launch::NetworkOwner;
use crate::protocol::{Answer, KILLED, Request, Status};
use vswitch_sys::liveness::{Liveness, ProcessHandle, liveness};
use vswitch_sys::process::send_signal;

/// Initial delay before retrying a failed `wait` request to a live shim. The delay doubles up to [`RETRY_MAX`].
const RETRY_FIRST: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// Handle to the shim of a running container. Each call opens its own connection, except that all callers of [`Shim::wait`] share
/// one.
#[derive(Debug, Clone)]
pub struct Shim(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    status: Status,
    /// Pidfd of the shim. It is `None` if the kernel has no pidfd support (before Linux 5.3) or no file descriptor was available.
    process: Option<ProcessHandle>,
    exit: OnceCell<Exit>,
    warning: OnceLock<String>,
}

impl Shim {
    pub(super) fn new(dir: &Path, status: Status) -> Shim {
        let opened = match status.shim_start_ticks {
            0 => ProcessHandle::open_any(status.shim_pid),
            ticks => ProcessHandle::open(status.shim_pid, ticks),
        };
        // Without a pidfd, `liveness` falls back to comparing process start times.
        Shim::with(dir, status, opened.ok().flatten())
    }

    pub(super) fn with(dir: &Path, status: Status, process: Option<ProcessHandle>) -> Shim {
        Shim(Arc::new(Inner {
            dir: dir.into(),
            status,
            process,
            exit: OnceCell::new(),
            warning: OnceLock::new(),
        }))
    }

    pub(super) fn with_warning(self, warning: Option<String>) -> Shim {
        if let Some(warning) = warning {
            self.0.warning.get_or_init(|| warning);
        }
        self
    }

    /// Returns the warning that the shim reported when it created the container.
    pub fn warning(&self) -> Option<String> {
        self.0.warning.get().cloned()
    }

    /// Checks whether the shim process is alive. If the shim is dead, the container has exited. A shim may briefly outlive its
    /// container.
    pub fn liveness(&self) -> Liveness {
        let Inner { status, process, .. } = &*self.0;
        match process {
            Some(process) => process.liveness(),
            None if status.shim_start_ticks == 0 => liveness(status.init_pid, status.init_start_ticks),
            None => liveness(status.shim_pid, status.shim_start_ticks),
        }
    }

    /// Returns the PID of the shim in the daemon's PID namespace.
    pub fn pid(&self) -> i32 {
        self.0.status.shim_pid
    }

    /// Returns the PID of the container's init process in the daemon's PID namespace.
    pub fn init_pid(&self) -> i32 {
        self.0.status.init_pid
    }

    /// Returns the PID and start time of the init process, which another container needs to join this container's network
    /// namespace.
    pub fn network_owner(&self) -> NetworkOwner {
        let Status { init_pid, init_start_ticks, .. } = self.0.status;
        NetworkOwner { init_pid, init_start_ticks }
    }

    /// Returns the path of the container's network namespace.
    pub fn netns_path(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.0.status.init_pid).into()
    }

    /// Returns whether the container's command had already been started when this handle was created.
    pub fn started(&self) -> bool {
        self.0.status.started
    }

    /// Starts the container's command, and returns once it is running.
    pub async fn start(&self) -> Result<(), ShimError> {
        match self.call(&Request::Start).await? {
            Answer::Done => Ok(()),
            Answer::Exited(exit) => Err(ShimError::NotStarted(exit)),
            other => Err(unexpected(other)),
        }
    }

    /// Sends a signal to the container's init process. Before the container is started, a terminating signal kills it. If the
    /// shim cannot be reached or does not respond, SIGKILL is sent to the shim instead, which also kills the container.
    pub async fn signal(&self, signal: i32) -> Result<(), ShimError> {
        match self.perform(&Request::Signal(signal)).await {
            Err(ShimError::Unanswered(_) | ShimError::Unreachable(_))
                if signal == nix::libc::SIGKILL && self.liveness() == Liveness::Alive =>
            {
                // Killing the shim kills init and thus the container. `wait` detects the exit.
                kill(Pid::from_raw(self.pid()), Signal::SIGKILL)
                    .map_err(|errno| ShimError::Unreachable(errno.into()))
            }
            // The shim may have an AppArmor label from which its container accepts no signals, or its socket may have been deleted.
            Err(refused @ (ShimError::Refused { .. } | ShimError::NotRunning))
                if signal > 0 && self.0.status.init_liveness() == Liveness::Alive =>
            {
                send_signal(Pid::from_raw(self.0.status.init_pid), signal).map_err(|_| refused)
            }
            answered => answered,
        }
    }

    /// Sets the size of the container's terminal. Does nothing if the container has no terminal.
    pub async fn resize(&self, rows: u16, columns: u16) -> Result<(), ShimError> {
        self.perform(&Request::Resize { rows, columns }).await
    }

    /// Waits for the container to exit and returns its exit status. It can be called concurrently, repeatedly and after the exit.
    /// Failed requests are retried for as long as the shim exists.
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

            // Check liveness before reading exit.json. Otherwise a shim that exits normally between the two steps would appear to
            // have crashed.
            let is_dead = is_refused && self.liveness() == Liveness::Dead;
            match files::read_exit(dir) {
                Ok(Some(exit)) => return exit,
                Ok(None) if is_dead && end_orphan(dir).is_ok() => return self.crashed(),
                _ => {}
            }

            // An exiting process closes its socket shortly before it is reported as dead.
            tokio::time::sleep(pause).await;
            pause = RETRY_MAX.min(pause * 2);
        }
    }

    fn crashed(&self) -> Exit {
        let place = self.0.dir.join("shim.err");
        let error = format!("the container's shim process died: see {}", place.display());
        Exit { exit_code: KILLED, error }
    }

    /// Attaches to the container's standard streams. The connection carries input and all future output as stream frames, and
    /// ends with an `Exit` or `Error` frame. Close the connection to detach.
    ///
    /// With `foreground`, the container blocks when this client is slow to read, unless another client is already in the
    /// foreground. Any other client is disconnected if it does not keep up.
    pub async fn attach(&self, foreground: bool) -> Result<UnixStream, ShimError> {
        let request = if foreground { Request::AttachForeground } else { Request::Attach };
        self.stream(&request).await.map(|(stream, _)| stream)
    }

    /// Runs an additional command in the container. Returns the exec ID and a connection that carries stream frames, as for
    /// [`Shim::attach`]. Closing the connection sends SIGHUP to a command that has a terminal. A command without a terminal keeps
    /// running. `size` is the terminal size in rows and columns.
    pub async fn exec(
        &self,
        exec: &Exec,
        size: Option<(u16, u16)>,
    ) -> Result<(UnixStream, Option<u64>), ShimError> {
        let exec = exec.clone();
        let request = match size {
            Some((rows, columns)) => Request::ExecIn { exec, rows, columns },
            None => Request::Exec(exec),
        };
        self.stream(&request).await
    }

    pub async fn signal_exec(&self, exec: u64, signal: i32) -> Result<(), ShimError> {
        self.perform(&Request::SignalExec { exec, signal }).await
    }

    /// Notifies the shim that the client of an exec has disconnected permanently.
    pub async fn hang_up(&self, exec: u64) -> Result<(), ShimError> {
        self.perform(&Request::HangUp { exec }).await
    }

    /// Sends a request whose only successful response is `Done`.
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

/// Kills an init process that has outlived its shim. This can happen if init changed its user ID; see the invariants in the crate
/// documentation.
///
/// # Errors
/// Fails if it cannot determine whether the init process is still running.
pub(super) fn end_orphan(dir: &Path) -> io::Result<()> {
    let Some(status) = files::read_status(dir)? else { return Ok(()) };
    match status.init_liveness() {
        Liveness::Alive => {
            // `kill` fails only if the process has already exited.
            let _ = kill(Pid::from_raw(status.init_pid), Signal::SIGKILL);
            Ok(())
        }
        Liveness::Dead => Ok(()),
        Liveness::Unknown => {
            Err(io::Error::other("cannot determine whether the container's init process is alive"))
        }
    }
}
