//! `vswitchctl lab run`: runs the user's own program in the network of a node.

use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{CONFLICT, FAILED, Failure, warn};
use vswitch_lab::Kind;
use vswitch_proto::api::Container;
use vswitch_runtime::{path_in, visit_network};

use crate::discovery::NodeStatus;
use crate::engine::is_of_container;
use crate::query::{Selector, locate};

/// Exit codes for a program that cannot be started, as in a shell.
const NOT_EXECUTABLE: u8 = 126;
const NO_PROGRAM: u8 = 127;

/// Replaces this process with `command`, which must not be empty, in a node's network. Returns only on failure.
pub async fn run(
    client: &Client,
    selector: &Selector,
    node: &str,
    command: &[String],
) -> Result<u8, Failure> {
    let (lab, status, host) = locate(client, selector, node).await?;
    let refused = |code, reason: &str| Failure::new(code, format_args!("node {node} {reason}"));
    if let Some(host) = host {
        let reason = format!("is on another host; use lab exec, or run this on {host} with --name {lab}");
        return Err(refused(CONFLICT, &reason));
    }
    if status.kind != Kind::Linux.as_str() {
        return Err(refused(CONFLICT, &format!("is of kind {}, not linux; use lab exec", status.kind)));
    }

    let (id, pid, resolv_conf) = network_owner(client, &status).await?;
    if pid == 0 {
        return Err(refused(CONFLICT, "is not running; run vswitchctl lab up"));
    }
    if !is_of_container(pid, &id) {
        return Err(refused(FAILED, "is not among the processes visible here; run this where vswitchd runs"));
    }

    let hosts = status.hosts_file.as_deref().map(Path::new);
    visit_network(pid.cast_signed(), resolv_conf.as_deref(), hosts, warn).map_err(|error| match error.kind() {
        // Under a rootless `lab run`, this process is root in one node's user namespace, which has no power over the others.
        ErrorKind::PermissionDenied if nix::unistd::geteuid().is_root() => refused(
            FAILED,
            "cannot be entered with this process's privileges (lab run cannot be nested with a rootless daemon); use lab exec",
        ),
        ErrorKind::PermissionDenied => {
            refused(FAILED, "belongs to another user; use sudo -E, or use lab exec")
        }
        _ => Failure::new(FAILED, format_args!("cannot enter the network of node {node}: {error}")),
    })?;

    Err(not_started(&command[0], &user_command(command).exec()))
}

/// Builds the command for a program and its arguments, which need not be UTF-8. `words` must not be empty.
pub(crate) fn user_command(words: &[String]) -> Command {
    let mut command = Command::new(path_in(&words[0]));
    command.args(words[1..].iter().map(|word| path_in(word)));
    command
}

/// Returns the failure for a program that could not be executed.
pub(crate) fn not_started(program: &str, error: &io::Error) -> Failure {
    match error.kind() {
        ErrorKind::NotFound => {
            Failure::new(NO_PROGRAM, format_args!("{program}: no such program; check its name and your PATH"))
        }
        _ => Failure::new(NOT_EXECUTABLE, format_args!("cannot run {program}: {error}")),
    }
}

/// Returns the ID, the PID (0 if it is not running) and the resolv.conf of the container that has a node's network. The
/// resolv.conf of a Docker or Podman container is left out.
async fn network_owner(
    client: &Client,
    status: &NodeStatus,
) -> Result<(String, u32, Option<PathBuf>), Failure> {
    if status.runtime.is_some() {
        return Ok((status.container_id.clone(), status.pid().unwrap_or(0), None));
    }
    let mut found: Container = client.fetch(Call::get(&["containers", &status.container_id])).await?;
    if let Some(owner) = found.host_config.network_mode.strip_prefix("container:") {
        found = client.fetch(Call::get(&["containers", owner])).await?;
    }
    Ok((found.id, found.state.pid, Some(path_in(&found.resolv_conf_path))))
}
