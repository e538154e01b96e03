//! A process on a machine.

use std::fmt::Debug;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open, pidfd_send_signal};

use crate::Host;
use crate::host::resolve;
use crate::wait::{eventually, wait_until};

/// Time after which a command on a machine counts as hung.
const COMMAND_MAX: Duration = Duration::from_secs(300);

/// Output and exit code of a completed process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub stdout: String,
    pub stderr: String,
    /// Exit code, or 128 + N if the process was killed by signal N.
    pub code: i32,
}

impl Output {
    /// Runs `command` to completion.
    pub fn of(mut command: Command, input: &[u8]) -> Output {
        let child = with_pipes(&mut command).spawn();
        Output::of_child(child.unwrap_or_else(|e| panic!("{command:?} does not start: {e}")), input)
    }

    /// Starts `command` with `spawn` and runs it to completion. If it cannot be started, returns the exit code that a shell
    /// would.
    ///
    /// # Panics
    /// If the command hangs. It is then killed, along with the processes that it started.
    pub(crate) fn of_spawned(
        mut command: Command,
        input: &[u8],
        spawn: impl FnOnce(&mut Command) -> io::Result<Child>,
    ) -> Output {
        let child = match spawn(with_pipes(&mut command).process_group(0)) {
            Ok(child) => child,
            Err(error) => {
                let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
                let stderr = format!("{}: {error}\n", command.get_program().display());
                return Output { stdout: String::new(), stderr, code };
            }
        };
        let group = Pid::from_child(&child);
        let (end, ended) = channel::<()>();
        thread::scope(|scope| {
            let watching = scope.spawn(move || {
                let hangs = ended.recv_timeout(COMMAND_MAX) == Err(RecvTimeoutError::Timeout);
                hangs && kill_process_group(group, Signal::KILL).is_ok()
            });
            let output = Output::of_child(child, input);
            drop(end);
            let was_killed = watching.join().expect("it does not panic");
            assert!(!was_killed, "{command:?} hangs: {output:?}");
            output
        })
    }

    /// Returns the standard output of a process that must have succeeded. `what` describes it in the panic message.
    #[track_caller]
    pub fn succeeded(self, what: impl Debug) -> String {
        assert_eq!(self.code, 0, "{what:?}: {self:?}");
        self.stdout
    }

    /// Waits for a process whose standard streams are pipes.
    fn of_child(mut child: Child, input: &[u8]) -> Output {
        // If there is no input, close the pipe at once.
        let stdin = child.stdin.take().filter(|_| !input.is_empty());
        thread::scope(|scope| {
            if let Some(mut stdin) = stdin {
                // A process may exit without reading its input.
                scope.spawn(move || stdin.write_all(input));
            }
            let output = child.wait_with_output().expect("a child can be waited for");
            Output {
                stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
                stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
                code: code(output.status),
            }
        })
    }
}

fn with_pipes(command: &mut Command) -> &mut Command {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped())
}

fn code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

/// A process that runs on a machine in the background. Dropping it kills it.
pub struct Process {
    /// Pid in the machine's pid namespace.
    pid: u32,
    /// Directory in `/proc` that lists the process's threads.
    threads: PathBuf,
    /// Pidfd for sending signals, so that they cannot reach another process that reuses the pid.
    descriptor: OwnedFd,
    /// Thread that reaps the process, whatever the test is doing. A machine can only shut down once all its processes are reaped.
    waiter: Option<JoinHandle<i32>>,
    code: Option<i32>,
    output: Arc<Mutex<Vec<u8>>>,
    collector: JoinHandle<()>,
}

impl Process {
    /// Starts a process, collects its standard output and error, and closes its standard input.
    pub fn spawn(host: &Host, args: &[&str]) -> Process {
        let mut command = host.command(args[0]);
        command.args(&args[1..]).stdin(Stdio::null());
        Process::start(host, command)
    }

    /// Starts a process and passes it a socket, as a service manager would (sd_listen_fds(3)).
    pub fn spawn_with_socket(host: &Host, args: &[&str], socket: OwnedFd) -> Process {
        // LISTEN_PID must be the pid of the process, so a shell sets it to its own pid and then calls exec.
        let script = "exec 3<&0 </dev/null; LISTEN_FDS=1 LISTEN_PID=$$ exec \"$@\"";
        let mut command = host.command("sh");
        command.args(["-c", script, "sh", &resolve(args[0])]).args(&args[1..]).stdin(socket);
        Process::start(host, command)
    }

    fn start(host: &Host, mut command: Command) -> Process {
        let (reader, writer) = io::pipe().expect("there are descriptors left");
        command.stdout(writer.try_clone().expect("there are descriptors left")).stderr(writer);
        let mut child =
            host.spawn(&mut command).unwrap_or_else(|e| panic!("{command:?} does not start: {e}"));
        let pid = pid_inside(child.id()).expect("the child is not waited for yet");
        let threads = PathBuf::from(format!("/proc/{}/task", child.id()));
        let descriptor = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
        let descriptor = descriptor.expect("the child is not waited for yet");
        let waiter = thread::spawn(move || code(child.wait().expect("a child can be waited for")));
        let output = Arc::new(Mutex::new(Vec::new()));
        let sink = output.clone();
        let collector = thread::spawn(move || collect(reader, &sink));
        Process { pid, threads, descriptor, waiter: Some(waiter), code: None, output, collector }
    }

    /// Pid in the machine's pid namespace.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the output so far.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().expect("no reader panics")).into_owned()
    }

    /// Waits until the output contains `text`.
    pub fn wait_for(&self, text: &str) {
        wait_until(&format!("`{text}` appears"), || self.output(), |output| output.contains(text));
    }

    /// Sends a signal, such as `TERM`, to the process unless it has exited.
    pub fn signal(&self, name: &str) {
        let signal = match name {
            "CONT" => Signal::CONT,
            "HUP" => Signal::HUP,
            "INT" => Signal::INT,
            "KILL" => Signal::KILL,
            "QUIT" => Signal::QUIT,
            "STOP" => Signal::STOP,
            "TERM" => Signal::TERM,
            _ => panic!("{name} is not a signal of the tests"),
        };
        // The process may have exited.
        let _ = pidfd_send_signal(&self.descriptor, signal);
    }

    /// Suspends the process until [`Process::resume`]. Returns once all its threads have stopped.
    pub fn pause(&self) {
        self.signal("STOP");
        // The state follows the name in parentheses (`proc_pid_stat(5)`). io_uring workers are kernel threads that sleep instead
        // of stopping.
        let state = |stat: String| match stat.rsplit_once(") ") {
            Some((name, _)) if name.contains("(iou-") => b'T',
            after => after.map_or(0, |(_, rest)| rest.as_bytes()[0]),
        };
        let states = || -> Vec<u8> {
            let threads = fs::read_dir(&self.threads).into_iter().flatten().flatten();
            let stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
            stats.map(state).collect()
        };
        wait_until("all threads are stopped", states, |states| states.iter().all(|state| *state == b'T'));
    }

    /// Resumes the process after [`Process::pause`].
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Returns the exit code if the process has exited.
    pub fn try_wait(&mut self) -> Option<i32> {
        if let Some(waiter) = self.waiter.take_if(|waiter| waiter.is_finished()) {
            self.code = Some(waiter.join().expect("it does not panic"));
        }
        self.code
    }

    /// Waits until the process has exited and all its output is collected, and returns its exit code.
    pub fn wait(&mut self) -> i32 {
        eventually("the process ends", || {
            let code = self.try_wait();
            let code = code.with_context(|| format!("process {} runs on: {:?}", self.pid, self.output()))?;
            ensure!(self.collector.is_finished(), "process {} has left its output to another one", self.pid);
            Ok(code)
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal("KILL");
        let _ = self.waiter.take().map(JoinHandle::join);
    }
}

/// Returns a process's pid in its own pid namespace (`proc_pid_status(5)`).
fn pid_inside(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    pids.split_whitespace().last()?.parse().ok()
}

/// Reads until end of file or an error. A pseudo-terminal returns EIO when its other end is closed.
pub(crate) fn collect(mut from: impl Read, into: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 4096];
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        into.lock().expect("no holder panics").extend_from_slice(&buffer[..bytes]);
    }
}
