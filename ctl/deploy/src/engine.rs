//! Runs the `docker` and `podman` commands. Using the commands instead of their APIs means that the user's contexts, logins and
//! images apply.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use vswitch_cli::client::Client;
use vswitch_cli::failure::{CONFLICT, FAILED, Failure};
use vswitch_cli::interrupt::{Stop, interrupted, stopped};
use vswitch_lab::{Kind, Lab, Node, labels};

/// The container engine that runs nodes with an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Runtime {
    Docker,
    Podman,
}

impl Runtime {
    pub const ALL: [Runtime; 2] = [Runtime::Docker, Runtime::Podman];

    pub fn named(name: &str) -> Option<Runtime> {
        Runtime::ALL.into_iter().find(|runtime| runtime.program() == name)
    }

    pub fn program(self) -> &'static str {
        match self {
            Runtime::Docker => "docker",
            Runtime::Podman => "podman",
        }
    }
}

/// A container engine, Docker or Podman.
#[derive(Debug, Clone)]
pub struct Engine {
    pub runtime: Runtime,
    /// Interrupt flag. When it becomes true, any running `docker` or `podman` command is aborted.
    stop: Option<Stop>,
    /// Additional environment variables of the `docker` or `podman` command.
    env: BTreeMap<String, String>,
}

/// A container as reported by the engine's `inspect` command.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Inspected {
    pub id: String,
    /// The container's name. Docker prefixes it with a slash.
    pub name: String,
    /// ID of the image that the container was created from.
    #[serde(default)]
    pub image: String,
    pub state: InspectedState,
    #[serde(default)]
    pub restart_count: u32,
    pub config: InspectedConfig,
    pub host_config: InspectedHostConfig,
    #[serde(default)]
    pub network_settings: InspectedNetworks,
    #[serde(default)]
    mounts: Option<Vec<InspectedMount>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedMount {
    r#type: String,
    destination: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedState {
    pub status: String,
    pub pid: u32,
    #[serde(default)]
    pub exit_code: i32,
    pub health: Option<InspectedHealth>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedHealth {
    pub status: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedConfig {
    #[serde(default)]
    pub image: String,
    #[serde(default)]
    pub hostname: String,
    pub labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedHostConfig {
    #[serde(default)]
    network_mode: String,
}

impl Inspected {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.config.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the path of the container's first volume. Labs use only bind mounts, so it comes from the image.
    pub fn volume(&self) -> Option<String> {
        let volume = self.mounts.iter().flatten().find(|mount| mount.r#type == "volume")?;
        Some(volume.destination.clone())
    }

    /// Whether this container is a real lab node, rather than a container that inherited a node's labels from a committed image.
    fn is_node(&self) -> bool {
        self.label(labels::CONTAINER).is_none_or(|name| name == self.name.trim_start_matches('/'))
    }

    /// Whether the container shares the network namespace of the host or of another container.
    pub fn is_joined(&self) -> bool {
        self.host_config.network_mode == "host" || self.owner_of_network().is_some()
    }

    /// Returns the ID of the container whose network namespace this container shares.
    pub fn owner_of_network(&self) -> Option<&str> {
        self.host_config.network_mode.strip_prefix("container:")
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedNetworks {
    pub networks: Option<BTreeMap<String, InspectedEndpoint>>,
}

#[derive(Debug, Default, Deserialize)]
pub struct InspectedEndpoint {
    #[serde(rename = "IPAddress", default)]
    pub ipv4: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    pub ipv6: String,
    #[serde(rename = "IPPrefixLen", default)]
    pub ipv4_length: u8,
    #[serde(rename = "GlobalIPv6PrefixLen", default)]
    pub ipv6_length: u8,
    #[serde(rename = "Aliases", default)]
    pub aliases: Option<Vec<String>>,
}

/// Whether a local process belongs to the container `id`, judging by the names of its cgroups and mounts. If the engine runs on
/// another machine, the PID that it reports refers to an unrelated process here.
pub fn is_of_container(pid: u32, id: &str) -> bool {
    let names_it = |file: &str| {
        fs::read(format!("/proc/{pid}/{file}")).is_ok_and(|text| String::from_utf8_lossy(&text).contains(id))
    };
    !id.is_empty() && (names_it("cgroup") || names_it("mountinfo"))
}

/// Returns the installed container engines, with the default engine first.
pub fn installed() -> Vec<Runtime> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |runtime: &Runtime| {
        std::env::split_paths(&path).any(|directory| directory.join(runtime.program()).is_file())
    };
    Runtime::ALL.into_iter().filter(is_installed).collect()
}

pub fn default_runtime() -> Runtime {
    installed().first().copied().unwrap_or(Runtime::Docker)
}

/// Returns the container engine for a node, or `None` if the node has no image.
pub fn runtime_of(node: &Node, default_runtime: Runtime) -> Option<Runtime> {
    node.image.as_ref().map(|_| Runtime::named(&node.runtime).unwrap_or(default_runtime))
}

/// Returns the container engines that a lab's nodes need.
pub fn runtimes(lab: &Lab, default_runtime: Runtime) -> BTreeSet<Runtime> {
    let own = lab.nodes.values().filter(|node| node.kind == Kind::Linux);
    own.filter_map(|node| runtime_of(node, default_runtime)).collect()
}

impl Engine {
    pub fn new(runtime: Runtime) -> Engine {
        Engine { runtime, stop: None, env: BTreeMap::new() }
    }

    /// Returns this engine, configured to abort its commands when `stop` becomes true.
    pub fn until(self, stop: Stop) -> Engine {
        Engine { stop: Some(stop), ..self }
    }

    pub fn with_env(mut self, env: BTreeMap<String, String>) -> Engine {
        self.env.extend(env);
        self
    }

    /// Returns this engine, configured so that Podman's plugin calls the client's daemon.
    pub fn for_daemon(self, client: &Client) -> Engine {
        // Podman may call the plugin from another directory.
        let socket = std::path::absolute(client.socket()).unwrap_or_else(|_| client.socket().into());
        self.with_env([("VSWITCH_HOST".into(), format!("unix://{}", socket.display()))].into())
    }

    /// Runs an engine command and returns its standard output.
    ///
    /// # Errors
    /// When the command fails. The message is the last line of its error output.
    pub async fn call(&self, words: &[&str], stdin: Option<&File>) -> Result<String, Failure> {
        let program = self.runtime.program();
        // `docker` inherits the lab's lock, so that the lab stays locked if `docker` outlives this process. `podman` does not,
        // because it may start a long-running process that would never release the lock.
        let stdin = stdin.filter(|_| self.runtime == Runtime::Docker).and_then(|file| file.try_clone().ok());
        let mut command = Command::new(program);
        command.envs(&self.env);
        // Use a separate process group, so that ctrl-c reaches only this process, which then kills the command.
        command.args(words).stdin(stdin.map_or_else(Stdio::null, Stdio::from)).process_group(0);
        let output = tokio::process::Command::from(command).kill_on_drop(true).output();

        let stop = self.stop.clone();
        let stopped = async move {
            match stop {
                Some(stop) => stopped(stop).await,
                None => std::future::pending().await,
            }
        };
        let output = tokio::select! {
            output = output => output.map_err(|error| cannot_run(program, &error))?,
            () = stopped => return Err(interrupted()),
        };

        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }

        let errors = String::from_utf8_lossy(&output.stderr);
        let is_reason =
            |line: &&str| !line.is_empty() && !line.starts_with("See '") && !line.starts_with("Run '");
        let reason =
            errors.lines().map(str::trim).rfind(is_reason).unwrap_or("failed without an error message");
        let reason =
            reason.strip_prefix(program).map_or(reason, |reason| reason.trim_start_matches([':', ' ']));
        let reason = reason.strip_prefix("Error: ").unwrap_or(reason);

        let verb = words.first().unwrap_or(&"");
        // The shared management network can disappear before `run` uses it, if another lab is removed at the same time.
        let has_no_network = *verb == "run"
            && reason.contains("network")
            && reason.trim_end_matches('.').ends_with("not found");
        let is_transient = has_no_network || reason.contains("is already in use");
        let code = if is_transient { CONFLICT } else { FAILED };
        Err(Failure::new(code, format_args!("{program} {verb}: {reason}")))
    }

    /// Returns the containers of one lab, or of all labs if `lab` is `None`.
    pub async fn containers(&self, lab: Option<&str>) -> Result<Vec<Inspected>, Failure> {
        let filter = match lab {
            Some(lab) => format!("--filter=label={}={lab}", labels::LAB),
            None => format!("--filter=label={}", labels::LAB),
        };
        let node = format!("--filter=label={}", labels::NODE);
        let ids = self.call(&["ps", "--all", "--quiet", "--no-trunc", &filter, &node], None).await?;
        let ids: Vec<&str> = ids.split_whitespace().collect();
        let found = if ids.is_empty() { Vec::new() } else { self.inspect(&ids).await? };
        Ok(found.into_iter().filter(Inspected::is_node).collect())
    }

    pub async fn inspect(&self, containers: &[&str]) -> Result<Vec<Inspected>, Failure> {
        let words = [&["container", "inspect"], containers].concat();
        let json = self.call(&words, None).await?;
        serde_json::from_str(&json).map_err(|error| {
            let program = self.runtime.program();
            Failure::new(FAILED, format_args!("{program} inspect printed something unexpected: {error}"))
        })
    }

    /// Returns the ID of the image that has this name now, if there is one.
    pub async fn image_id(&self, image: &str) -> Option<String> {
        self.call(&["image", "inspect", "--format={{.Id}}", image], None).await.ok()
    }

    /// Whether a container has exited. Waits briefly, because the engine notices the exit shortly after the process ends.
    pub async fn has_ended(&self, id: &str) -> bool {
        const END_TIMEOUT: Duration = Duration::from_secs(3);
        matches!(tokio::time::timeout(END_TIMEOUT, self.call(&["wait", id], None)).await, Ok(Ok(_)))
    }

    /// Runs a command in a container, connected to this process's standard streams, and returns its exit code.
    pub fn exec(&self, flags: &str, container: &str, command: &[String]) -> Result<u8, Failure> {
        let program = self.runtime.program();
        let status = Command::new(program).args(["exec", flags, container]).args(command).status();
        let status = status.map_err(|error| cannot_run(program, &error))?;
        Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED))
    }
}

fn cannot_run(program: &str, error: &std::io::Error) -> Failure {
    let message = match error.kind() {
        ErrorKind::NotFound => format!("{program} is not installed, and nodes with an image need it"),
        _ => format!("cannot run {program}: {error}"),
    };
    Failure::new(FAILED, message)
}
