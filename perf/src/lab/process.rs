//! Runs processes with time limits, and stops background processes when their handle is dropped.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use crate::stop;

/// Timeout for commands that normally finish immediately. It is generous, so that a busy machine does not cause failures.
pub const SHORT: Duration = Duration::from_secs(60);

const POLL: Duration = Duration::from_millis(2);

/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(10);

/// Handle to a background process, which is stopped on drop.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    output: File,
    ended: bool,
}

impl Process {
    /// Starts a process; its output goes to a file in `dir`, so that it never blocks on a reader.
    pub fn start(name: &str, command: Command, dir: &Path) -> anyhow::Result<Process> {
        Process::start_with(name, command, dir, Command::spawn)
    }

    /// Like [`Process::start`], but `spawn` starts the command.
    pub fn start_with(
        name: &str,
        mut command: Command,
        dir: &Path,
        spawn: impl FnOnce(&mut Command) -> std::io::Result<Child>,
    ) -> anyhow::Result<Process> {
        let output =
            tempfile::tempfile_in(dir).context("cannot create a file for the output of a process")?;
        command.stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output.try_clone()?);
        let child = spawn(&mut command).with_context(|| format!("cannot start {name}"))?;
        Ok(Process { name: name.to_owned(), child, output, ended: false })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns an error with the last line of output if the process has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => {
                self.ended = true;
                bail!("{} exited ({status}): {}", self.name, last_line(&self.text()?))
            }
        }
    }

    /// Waits for a line of output that starts with `beginning`, and returns it.
    pub fn wait_for_line(&mut self, beginning: &str, timeout: Duration) -> anyhow::Result<String> {
        let what = format!("{} to print \"{}\"", self.name, beginning.trim());
        wait_until(&what, timeout, || {
            // The last line may be incomplete: consider only text before the last newline.
            let text = self.text()?;
            let complete = text.rsplit_once('\n').map_or("", |(lines, _)| lines);
            if let Some(line) = complete.lines().find(|line| line.starts_with(beginning)) {
                return Ok(Some(line.to_owned()));
            }
            self.check_running()?;
            Ok(None)
        })
    }

    pub fn write_line(&mut self, line: &str) -> anyhow::Result<()> {
        self.check_running()?;
        Ok(writeln!(self.child.stdin.as_ref().expect("stdin is a pipe"), "{line}")?)
    }

    /// Writes a line to the process, and returns what it prints until its next prompt.
    pub fn ask(&mut self, line: &str, prompt: &str) -> anyhow::Result<String> {
        let offset = self.output.metadata()?.len();
        self.write_line(line)?;
        self.wait_for_prompt(prompt, offset)
    }

    /// Waits until the output after `offset` contains `prompt`, and returns that output.
    pub fn wait_for_prompt(&mut self, prompt: &str, offset: u64) -> anyhow::Result<String> {
        wait_until(&format!("the prompt of {}", self.name), SHORT, || {
            self.check_running()?;
            Ok(Some(self.text_from(offset)?).filter(|text| text.contains(prompt)))
        })
    }

    /// Suspends the process until [`Process::resume`]. Returns once all of its threads have stopped.
    pub fn suspend(&mut self) -> anyhow::Result<()> {
        self.check_running()?;
        let pid = Pid::from_raw(self.pid() as i32);
        kill(pid, Signal::SIGSTOP)?;
        waitid(Id::Pid(pid), WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT)?;
        self.check_running()
    }

    pub fn resume(&self) {
        if !self.ended {
            // This fails only if the process has exited, which the next check reports.
            let _ = kill(Pid::from_raw(self.pid() as i32), Signal::SIGCONT);
        }
    }

    /// Sends SIGKILL. Dropping the handle waits for the exit.
    pub fn kill(&mut self) {
        // This fails only if the process has already exited.
        drop(self.child.kill());
    }

    /// Waits until the process exits successfully, and returns its output.
    pub fn finish(mut self, timeout: Duration) -> anyhow::Result<String> {
        let end = Instant::now() + timeout;
        let status = wait(&mut self.child, &self.name, end)?;
        self.ended = true;
        let text = self.text()?;
        if !status.success() {
            bail!("{} failed ({status}): {}", self.name, last_line(&text));
        }
        Ok(text)
    }

    fn text(&self) -> anyhow::Result<String> {
        self.text_from(0)
    }

    fn text_from(&self, offset: u64) -> anyhow::Result<String> {
        let mut bytes = vec![0; (self.output.metadata()?.len() - offset) as usize];
        // Read at an explicit offset, because the file position is shared with the writing process.
        self.output.read_exact_at(&mut bytes, offset)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.ended {
            end(&mut self.child);
        }
    }
}

/// Stops a process with SIGTERM, or with SIGKILL if it does not exit in time.
fn end(child: &mut Child) {
    let term = kill(Pid::from_raw(child.id() as i32), Signal::SIGTERM);
    let deadline = Instant::now() + GRACE;
    while term.is_ok() && Instant::now() < deadline {
        match child.try_wait() {
            Ok(None) => thread::sleep(POLL),
            _ => return,
        }
    }
    // Both calls fail only if the process has already exited.
    drop(child.kill());
    drop(child.wait());
}

/// Runs a command and returns its stdout. Returns an error if the command fails or times out.
pub fn run(command: Command, timeout: Duration) -> anyhow::Result<String> {
    run_with_input(command, "", timeout)
}

pub fn run_with_input(mut command: Command, input: &str, timeout: Duration) -> anyhow::Result<String> {
    let name = describe(&command);
    let mut stdin = tempfile::tempfile()?;
    let mut stdout = tempfile::tempfile()?;
    let mut stderr = tempfile::tempfile()?;
    stdin.write_all(input.as_bytes())?;
    stdin.seek(SeekFrom::Start(0))?;

    command.stdin(stdin).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut child = command.spawn().with_context(|| format!("cannot start {name}"))?;
    let waited = wait(&mut child, &name, Instant::now() + timeout);
    if waited.is_err() {
        end(&mut child);
    }

    let status = waited?;
    let output = rewound(&mut stdout)?;
    if !status.success() {
        let said = rewound(&mut stderr)?;
        // Some programs write their errors to stdout.
        let said = if said.trim().is_empty() { &output } else { &said };
        bail!("`{name}` failed ({status}): {}", last_line(said));
    }

    Ok(output)
}

fn rewound(file: &mut File) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0))?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn wait(child: &mut Child, name: &str, end: Instant) -> anyhow::Result<ExitStatus> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        stop::check()?;
        if Instant::now() >= end {
            bail!("`{name}` timed out");
        }
        thread::sleep(POLL);
    }
}

/// Polls until `ask` returns a value, or returns an error after the timeout.
pub fn wait_until<T>(
    what: &str,
    timeout: Duration,
    mut ask: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let end = Instant::now() + timeout;
    loop {
        if let Some(answer) = ask()? {
            return Ok(answer);
        }
        if Instant::now() >= end {
            bail!("timed out after {} s waiting for {what}", timeout.as_secs());
        }
        stop::sleep(POLL)?;
    }
}

/// Formats a command line without the leading `inside --netns ... --`.
fn describe(command: &Command) -> String {
    let words: Vec<String> = std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().replace("/proc/self/exe", "vswitch-perf"))
        .collect();
    let from = words.iter().position(|word| word == "--").map_or(0, |at| at + 1);
    words[from..].join(" ")
}

pub fn last_line(text: &str) -> &str {
    text.lines().rev().map(str::trim).find(|line| !line.is_empty()).unwrap_or("no output")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn a_command_returns_its_output_or_why_it_failed() {
        assert_eq!(run_with_input(shell("cat; echo b"), "a\n", SHORT).unwrap(), "a\nb\n");
        let error = run(shell("echo out; echo why >&2; exit 3"), SHORT).unwrap_err().to_string();
        assert!(error.contains("exit status: 3") && error.ends_with("why"), "{error}");
        let error = run(shell("exec sleep 60"), Duration::ZERO).unwrap_err().to_string();
        assert!(error.contains("timed out"), "{error}");
    }

    #[test]
    fn a_background_process_speaks_and_ends() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = Process::start("sh", shell("echo ready 5; exec sleep 60"), dir.path()).unwrap();
        assert_eq!(process.wait_for_line("ready", SHORT).unwrap(), "ready 5");
        process.check_running().unwrap();
        let pid = Pid::from_raw(process.pid() as i32);
        drop(process);
        assert!(kill(pid, None).is_err(), "it is gone and waited for");

        let mut process = Process::start("sh", shell("echo it broke; exit 1"), dir.path()).unwrap();
        let error = process.wait_for_line("ready", SHORT).unwrap_err().to_string();
        assert!(error.ends_with("it broke"), "{error}");
    }

    #[test]
    fn names_of_commands() {
        let mut command = Command::new("/proc/self/exe");
        command.args(["inside", "--netns", "x", "--", "ip", "link"]);
        assert_eq!(describe(&command), "ip link");
        assert_eq!(describe(&shell("true")), "sh -c true");
        let mut own = Command::new("/proc/self/exe");
        own.args(["inside", "--", "/proc/self/exe", "hold", "4"]);
        assert_eq!(describe(&own), "vswitch-perf hold 4");
    }
}
