//! Starts and detaches the processes that outlive a command, such as a lab's [watcher](crate::watch).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::RawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::fcntl::OFlag;
use vswitch_cli::client::Client;
use vswitch_cli::failure::{FAILED, Failure};

use crate::directory::Directory;
use crate::json_lines::line;
use crate::protocol::Definition;

/// Time after which a background process gives up on an unreachable `vswitchd`.
pub const UNREACHABLE_MAX: Duration = Duration::from_secs(600);

/// Starts a watcher with an empty log. It replaces the lab's current watcher.
pub fn spawn_watcher(client: &Client, directory: &Directory, definition: &Definition) -> Result<(), Failure> {
    let start = || -> io::Result<()> {
        let host = format!("unix://{}", std::path::absolute(client.socket())?.display());
        // `current_exe` needs /proc.
        let mut command = Command::new(std::env::current_exe().unwrap_or_else(|_| "vswitchctl".into()));
        command.args(["-H", &host, "lab", "watch", definition.lab.name.as_str()]).current_dir("/");
        let log = File::options().create(true).append(true).mode(0o600).open(directory.watcher_log())?;
        log.set_len(0)?;
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn()?;
        fs::write(directory.watcher(), child.id().to_string())?;
        child.stdin.take().expect("it was piped").write_all(&line(definition))
    };
    start().map_err(|error| {
        Failure::new(FAILED, format_args!("cannot start the process that watches the lab: {error}"))
    })
}

/// Leaves the terminal's session and closes inherited file descriptors, such as a lock or a pipe of the calling script.
pub fn detach() {
    // This fails only for the leader of a process group, which a spawned watcher is not.
    let _ = nix::unistd::setsid();

    let is_inherited = |entry: fs::DirEntry| {
        let text = fs::read_to_string(entry.path()).ok()?;
        let flags =
            i32::from_str_radix(text.lines().find_map(|line| line.strip_prefix("flags:"))?.trim(), 8).ok()?;
        let descriptor: RawFd = entry.file_name().to_str()?.parse().ok()?;
        // All descriptors that this process opens have the flag.
        (descriptor > 2 && flags & OFlag::O_CLOEXEC.bits() == 0).then_some(descriptor)
    };
    for descriptor in
        fs::read_dir("/proc/self/fdinfo").into_iter().flatten().flatten().filter_map(is_inherited)
    {
        let _ = nix::unistd::close(descriptor);
    }
}
