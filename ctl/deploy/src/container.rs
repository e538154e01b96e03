//! Runs commands in a node and reads its state, whichever program runs the node.

use std::process::Stdio;
use std::time::Duration;

use tokio::time::timeout;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure};
use vswitch_lab::extras::Healthcheck;
use vswitch_proto::api::stream::Frame;
use vswitch_proto::api::{self, Exec};

use crate::engine::Engine;

/// Number of lines reported from the end of the output of a node that has exited.
const LINES_MAX: &str = "3";

/// The place where a node's commands run.
pub enum Container {
    Host,
    /// A container of `vswitchd`, by name.
    Builtin(Client, String),
    /// A Docker or Podman container, by name.
    Engine(Engine, String),
}

/// The state of a container's main process.
#[derive(Default)]
pub struct Process {
    pub has_exited: bool,
    /// Whether the container's restart policy has started it again.
    pub has_restarted: bool,
    pub exit_code: i32,
}

impl Container {
    /// Runs a command. The error has its exit code and the last line of its output.
    pub async fn exec(&self, command: &[String]) -> Result<(), String> {
        match self {
            Container::Host => exec_on_host(command).await,
            Container::Builtin(client, name) => exec_builtin(client, name, command).await,
            Container::Engine(engine, name) => exec_in_engine(engine, name, command).await,
        }
    }

    pub async fn process(&self) -> Result<Process, Failure> {
        let (status, restarts, exit_code) = match self {
            Container::Host => return Ok(Process::default()),
            Container::Builtin(client, name) => {
                let found: api::Container = client.fetch(Call::get(&["containers", name])).await?;
                (found.state.status, found.restart_count, found.state.exit_code)
            }
            Container::Engine(engine, name) => {
                let found = engine.inspect(&[name]).await?.pop().unwrap_or_default();
                (found.state.status, found.restart_count, found.state.exit_code)
            }
        };
        Ok(Process { has_exited: status != "running", has_restarted: restarts > 0, exit_code })
    }

    /// Runs a node's health check once. Without a check, returns the result of the check that the node's image defines, if any.
    pub async fn is_healthy(&self, check: Option<&Healthcheck>) -> Result<Option<bool>, Failure> {
        if let Some(Healthcheck { command, timeout_s, .. }) = check {
            let result = timeout(Duration::from_secs((*timeout_s).into()), self.exec(command)).await;
            return Ok(Some(matches!(result, Ok(Ok(())))));
        }
        let Container::Engine(engine, name) = self else { return Ok(None) };
        let health = engine.inspect(&[name]).await?.pop().and_then(|found| found.state.health);
        Ok(health.filter(|health| !health.status.is_empty()).map(|health| health.status == "healthy"))
    }

    /// Checks that a container that was just created has not exited.
    pub async fn check_running(&self) -> Result<(), Failure> {
        let process = self.process().await?;
        if process.has_exited || process.has_restarted {
            Err(self.exit_failure(&process).await)
        } else {
            Ok(())
        }
    }

    /// Returns the error for a container that has exited right after its start, with the end of its output.
    pub async fn exit_failure(&self, process: &Process) -> Failure {
        let output = self.last_output().await.unwrap_or_default();
        let lines: Vec<&str> = output.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        let output = if lines.is_empty() { "it printed nothing".into() } else { lines.join(" | ") };
        let code =
            if process.has_exited { format!(" (exit code {})", process.exit_code) } else { String::new() };
        Failure::new(FAILED, format_args!("its command exited immediately: {output}{code}"))
    }

    async fn last_output(&self) -> Result<String, Failure> {
        match self {
            Container::Host => Ok(String::new()),
            Container::Engine(engine, name) => engine.call(&["logs", "--tail", LINES_MAX, name], None).await,
            Container::Builtin(client, name) => {
                let mut logs =
                    client.logs(Call::get(&["containers", name, "logs"]).query("tail", LINES_MAX)).await?;
                let mut output = Vec::new();
                while let Ok(Some(Frame::Stdout(data) | Frame::Stderr(data))) = logs.next().await {
                    output.extend(data);
                }
                Ok(String::from_utf8_lossy(&output).into_owned())
            }
        }
    }
}

/// Runs a command in a container that `vswitchd` manages.
async fn exec_builtin(client: &Client, container: &str, command: &[String]) -> Result<(), String> {
    let request = Exec { command: command.to_vec(), ..Exec::default() };
    let (mut stream, _) =
        client.exec(container, &request, None).await.map_err(|failure| failure.to_string())?;

    let mut output = Vec::new();
    loop {
        match stream.reader.next().await.map_err(|error| error.to_string())? {
            Some(Frame::Stdout(data) | Frame::Stderr(data)) => {
                output.extend(data);
                // Keep only the end of the output, because only its last line is reported.
                output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
            }
            Some(Frame::Exit(0)) => return Ok(()),
            Some(Frame::Exit(code)) => return Err(failed(Some(code), &output)),
            Some(Frame::Error(reason)) => return Err(String::from_utf8_lossy(&reason).into_owned()),
            Some(_) => {}
            None => return Err("vswitchd closed the connection before the command ended".into()),
        }
    }
}

/// Maximum number of bytes kept from the end of a command's output. The last line is reported if the command fails.
const OUTPUT_BYTES_MAX: usize = 4096;

fn failed(code: Option<i32>, output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output);
    let last = output.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or("it printed nothing");
    code.map_or_else(|| last.to_owned(), |code| format!("exit code {code}: {last}"))
}

/// Runs a command in a Docker or Podman container.
async fn exec_in_engine(engine: &Engine, container: &str, command: &[String]) -> Result<(), String> {
    let words: Vec<&str> =
        ["exec", container].into_iter().chain(command.iter().map(String::as_str)).collect();
    engine.call(&words, None).await.map(drop).map_err(|failure| failure.to_string())
}

async fn exec_on_host(command: &[String]) -> Result<(), String> {
    let (program, arguments) = command.split_first().ok_or("the command is empty")?;
    let mut command = tokio::process::Command::new(program);
    let output = command.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| error.to_string())?;
    let all = [output.stdout, output.stderr].concat();
    if output.status.success() { Ok(()) } else { Err(failed(output.status.code(), &all)) }
}
