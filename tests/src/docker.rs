//! A machine with a Docker Engine that uses the daemon as its network plugin.
//!
//! The engine comes from Debian and is fully isolated. It runs in the machine's namespaces, keeps its sockets in the machine's
//! `/run` and its data under `/tmp`, and uses a cgroup that is removed with the machine. Its only image contains the static or
//! dynamic busybox that `packaging/setup test` installs.

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use serde_json::Value;
use vswitch_needs::Need;

use crate::control_group::ControlGroup;
use crate::ctl::Ping;
use crate::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use crate::process::{Output, Process};
use crate::wait::{eventually, wait_until};
use crate::{Host, Lab, http};

/// Path of the engine's socket on the machine.
const ENGINE: &str = "/run/docker.sock";

/// Path of the plugin's socket on the machine.
pub const PLUGIN: &str = "/run/docker/plugins/vswitch.sock";

/// Fragments of the plugin errors that indicate a timeout in the cluster, the daemon or Docker Engine, and are worth a retry. The
/// last one occurs when Docker takes longer to start a container than the daemon waits, because tests use short timeouts.
const LATE: [&str; 4] = [
    "no quorum",
    "the cluster did not respond in time",
    "vswitchd did not complete",
    "start the container again",
];

/// Arguments that start an idle container. The stop timeout is short because Docker stops all containers when it restarts. The
/// container's shell ignores SIGTERM, so Docker would otherwise wait ten seconds before killing it.
const RUN_IDLE: [&str; 3] = ["run", "-itd", "--stop-timeout=1"];

/// Script that selects the client that matches the engine. Another `docker` earlier in PATH may be too new for the engine.
const OWN_CLIENT: &str = r#"
client=$(command -v docker)
if [ -x /usr/bin/docker ] && [ "$client" != /usr/bin/docker ]; then mount --bind /usr/bin/docker "$client"; fi
"#;

/// Copies busybox, its libraries and links for its applets to the directory `/tmp/image`.
pub const IMAGE_FILES: &str = r#"
mkdir -p /tmp/image/bin /tmp/image/etc
busybox=$(command -v busybox)
cp "$busybox" /tmp/image/bin/busybox
for library in $(ldd "$busybox" 2>/dev/null | grep -o '/[^ ]*' || true); do
    mkdir -p "/tmp/image$(dirname "$library")"
    cp -L "$library" "/tmp/image$library"
done
busybox --list | perl -lne 'symlink "busybox", "/tmp/image/bin/$_"'
"#;

const IMPORT_IMAGE: &str = r#"
tar -C /tmp/image -c . | docker import --change 'CMD ["sh"]' - busybox:latest
rm -rf /tmp/image
"#;

/// Script that kills `$containers` and all processes that use the engine's directory, and prints their pids.
const KILL_ENGINE: &str = r#"
for process in $containers $(grep -l 'docker-engin[e]' /proc/[0-9]*/cmdline 2>/dev/null | cut -d / -f 3); do
    if kill -9 "$process" 2>/dev/null; then echo "$process"; fi
done
"#;

/// Script that unmounts and removes everything that the engine created under its directories.
const REMOVE_ENGINE: &str = r#"
cut -d ' ' -f 5 /proc/self/mountinfo | grep -E '^(/run/docker-engine|/run/docker/netns|/tmp/docker)(/|$)' |
    sort -r | while read -r at; do umount "$at" || exit 1; done || exit 1
rm -rf /run/docker-engine /tmp/docker
"#;

/// A [`Lab`] with a Docker engine whose plugin is the daemon. Both are ready when the constructor returns.
pub struct Docker {
    engine: Option<Process>,
    /// Logs of previous engines.
    past: String,
    lab: Lab,
    group: ControlGroup,
    /// Whether the engine has a private mount namespace.
    has_own_mounts: bool,
}

impl Docker {
    #[expect(clippy::new_without_default, reason = "a machine is not a default value")]
    pub fn new() -> Docker {
        Docker::with(&[])
    }

    /// Starts a daemon with these arguments, and an engine.
    pub fn with(arguments: &[&str]) -> Docker {
        let lab = Lab::with(Host::new(), &[&["--docker-plugin", "--log-level=debug"], arguments].concat());
        Docker::beside(lab)
    }

    /// Starts Docker Engine and creates the plugin socket as systemd would, but does not start the daemon.
    pub fn activated(arguments: &[&str]) -> Docker {
        Docker::beside(Lab::with_socket(Host::new(), PLUGIN, &[&["--log-level=debug"], arguments].concat()))
    }

    /// Starts an engine on the machine of this daemon.
    pub fn beside(lab: Lab) -> Docker {
        Docker::apart(lab, false)
    }

    /// Starts a daemon, and an engine with a private mount namespace, like a service with `PrivateMounts=`.
    pub fn with_own_mounts(arguments: &[&str]) -> Docker {
        let lab = Lab::with(Host::new(), &[&["--docker-plugin", "--log-level=debug"], arguments].concat());
        Docker::apart(lab, true)
    }

    fn apart(lab: Lab, has_own_mounts: bool) -> Docker {
        Need::Root.require();
        Need::Installed("dockerd").require();
        let (engine, past, group) = (None, String::new(), ControlGroup::new());
        let mut docker = Docker { engine, past, lab, group, has_own_mounts };
        docker.sh(OWN_CLIENT);
        docker.start_engine();
        let version = docker.version();
        assert!(
            Some(version) >= docker.docker_version_min,
            "Docker {version} is older than this test expects"
        );
        docker.imports_image();
        docker
    }

    /// Returns the engine's major version.
    pub fn version(&self) -> u32 {
        let answer = self.asks("/version").unwrap_or_else(|error| panic!("{error:#}"));
        let major = answer["Version"].as_str().and_then(|version| version.split('.').next()?.parse().ok());
        major.unwrap_or_else(|| panic!("no version in {answer}"))
    }

    /// Imports the busybox image. Call it again after the engine has lost its data.
    pub fn imports_image(&self) {
        self.sh(&[IMAGE_FILES, IMPORT_IMAGE].concat());
    }

    /// Starts or restarts the engine and waits until it responds.
    pub fn start_engine(&mut self) {
        self.spawn_engine();
        self.wait_for_engine();
    }

    pub fn spawn_engine(&mut self) {
        assert!(self.engine.is_none(), "the engine runs already");
        let group = format!("--cgroup-parent=/{}", self.group.name);
        let apart = ["unshare", "--mount", "--propagation=private"];
        let command = [
            "dockerd",
            "--data-root=/tmp/docker",
            "--exec-root=/run/docker-engine",
            "--pidfile=/run/docker.pid",
            "--host=unix:///run/docker.sock",
            "--storage-driver=vfs",
            &group,
        ];
        // Newer engines run with Docker's default firewall rules, and the oldest engine covers hosts without them.
        let no_firewall = ["--iptables=false", "--ip-forward=false", "--userland-proxy=false"];
        let firewall = if self.docker_version_min.is_some() { &[] } else { &no_firewall[..] };
        let apart = if self.has_own_mounts { &apart[..] } else { &[] };
        self.engine = Some(Process::spawn(&self.lab, &[apart, &command, firewall].concat()));
    }

    pub fn wait_for_engine(&mut self) {
        eventually("the engine answers", || {
            if let Some(code) = self.engine.as_mut().and_then(Process::try_wait) {
                panic!("the engine ended with {code}: {}", self.engine_log());
            }
            let answer = http::Request::new("GET", "/_ping").send(&self.lab.path(ENGINE))?;
            ensure!(answer.status == 200, "GET /_ping answers {answer:?}");
            Ok(())
        });
    }

    /// Kills the engine with SIGKILL. Its containers keep running.
    pub fn kill9_engine(&mut self) {
        self.end_engine("KILL");
    }

    /// Terminates the engine with SIGTERM. It stops its containers.
    pub fn stop_engine(&mut self) {
        self.end_engine("TERM");
    }

    fn end_engine(&mut self, signal: &str) {
        let mut engine = self.engine.take().expect("the engine runs");
        engine.signal(signal);
        engine.wait();
        self.past.push_str(&engine.output());
    }

    /// Kills the engine with its containers, and removes its data.
    pub fn lose_engine(&mut self) {
        let pids = self.ids().into_iter().map(|id| self.pid(&id)).filter(|pid| *pid != 0);
        let containers = pids.map(|pid| pid.to_string()).collect::<Vec<_>>().join(" ");
        self.kill9_engine();
        // containerd and its shims can keep starting new processes until the last of them has exited, and each such process keeps
        // mounts busy.
        let left = || self.sh(&format!("containers='{containers}'\n{KILL_ENGINE}"));
        wait_until("the engine's processes end", left, String::is_empty);
        let removed = || self.run(&["sh", "-c", REMOVE_ENGINE]);
        wait_until("the engine's files are removed", removed, |removed| removed.code == 0);
    }

    pub fn engine_log(&self) -> String {
        let now = self.engine.as_ref().map(Process::output).unwrap_or_default();
        format!("{}{now}", self.past)
    }

    /// Runs `docker`. runc occasionally loses the connection to a new container process before the process has run (`read init-p:
    /// connection reset by peer`). In that case the command is retried.
    pub fn docker(&self, args: &[&str]) -> Output {
        let command = [&["docker"], args].concat();
        let mut output = self.run(&command);
        for _ in 0..4 {
            if output.code != 126 || !output.stdout.contains("read init-p") {
                break;
            }
            output = self.run(&command);
        }
        output
    }

    /// Runs `docker`, which must succeed, and returns its output without the trailing newline. The command is retried after a
    /// timeout, because cluster nodes on a busy machine can stall for longer than the plugin waits for them.
    pub fn does(&self, args: &[&str]) -> String {
        eventually(&format!("docker {args:?}"), || {
            let output = self.docker(args);
            if output.code != 0 && is_late(&output.stderr) {
                // `docker run` leaves the container behind if it cannot start it.
                if let Some(name) = args.iter().find_map(|arg| arg.strip_prefix("--name=")) {
                    self.docker(&["rm", "-f", name]);
                }
                bail!("{output:?}");
            }
            assert_eq!(output.code, 0, "docker {args:?}: {output:?}");
            Ok(output.stdout.trim_end_matches('\n').into())
        })
    }

    /// Runs `docker` in the background.
    pub fn spawns(&self, args: &[&str]) -> Process {
        Process::spawn(&self.lab, &[&["docker"], args].concat())
    }

    /// Runs `docker`, which must fail, and returns its error message. Failures caused by timeouts are retried.
    pub fn refuses(&self, args: &[&str]) -> String {
        eventually(&format!("docker {args:?}"), || {
            let output = self.docker(args);
            assert_ne!(output.code, 0, "docker {args:?}: {output:?}");
            ensure!(!is_late(&output.stderr), "{output:?}");
            Ok(output.stderr)
        })
    }

    /// Starts an idle container and returns its ID. `options` are passed before the name.
    pub fn starts(&self, name: &str, options: &[&str]) -> String {
        let name = format!("--name={name}");
        self.does(&[&RUN_IDLE, options, &[&name, "busybox"]].concat())
    }

    /// Starts an idle container, and retries until the cluster has released the address that it requests.
    pub fn starts_when_free(&self, name: &str, options: &[&str]) {
        let named = format!("--name={name}");
        eventually(&format!("{name} starts"), || {
            let output = self.docker(&[&RUN_IDLE, options, &[&named, "busybox"]].concat());
            if output.code != 0 {
                self.docker(&["rm", "-f", name]);
            }
            ensure!(output.code == 0, "{output:?}");
            Ok(())
        });
    }

    /// Runs a command directly in a container's namespaces and returns its output. The command must succeed. This avoids `docker
    /// exec`, which starts five large programs.
    pub fn within(&self, container: &str, args: &[&str]) -> String {
        self.run_beside(self.pid(container), args).succeeded((args, container)).trim_end_matches('\n').into()
    }

    /// Sends a request directly to the Docker Engine socket, because starting the `docker` client takes longer than the request.
    pub fn request(&self, method: &str, path: &str, body: &str) -> anyhow::Result<http::Answer> {
        http::Request::new(method, path).json(body).send(&self.lab.path(ENGINE))
    }

    /// Fetches an object from the Docker Engine API.
    fn asks(&self, path: &str) -> anyhow::Result<Value> {
        self.request("GET", path, "")?.decoded()
    }

    fn state(&self, container: &str) -> anyhow::Result<Value> {
        let mut container = self.asks(&format!("/containers/{container}/json"))?;
        Ok(container["State"].take())
    }

    /// Returns a container's pid on the machine, or 0 if the container is not running.
    pub fn pid(&self, container: &str) -> u64 {
        self.state(container).ok().and_then(|state| state["Pid"].as_u64()).unwrap_or(0)
    }

    /// Returns the path of a running container's network namespace.
    pub fn netns_of(&self, container: &str) -> PathBuf {
        self.path(format!("/proc/{}/ns/net", self.pid(container)))
    }

    /// Runs `docker inspect` with this format.
    pub fn says(&self, format: &str, thing: &str) -> String {
        self.does(&["inspect", "--format", format, thing])
    }

    /// Waits until the container runs and its start time differs from `before`.
    pub fn wait_for_restart(&self, container: &str, before: &str) {
        eventually(&format!("{container} is started again"), || {
            let started = self.try_started(container)?;
            ensure!(started.starts_with("true ") && started != before, "{started}, before {before}");
            Ok(())
        });
    }

    /// Returns whether the container is running and when it started, as one string.
    pub fn started(&self, container: &str) -> String {
        self.try_started(container).unwrap_or_else(|error| panic!("{container}: {error:#}"))
    }

    fn try_started(&self, container: &str) -> anyhow::Result<String> {
        let state = self.state(container)?;
        Ok(format!("{} {}", state["Running"], state["StartedAt"]))
    }

    /// Returns the containers that Docker lists in a network, sorted, each with its name, IP address and MAC address.
    pub fn members(&self, network: &str) -> Vec<String> {
        let told = self.asks(&format!("/networks/{network}"));
        let told = told.unwrap_or_else(|error| panic!("{network}: {error:#}"));
        let row = |container: &Value| {
            let field = |key: &str| container[key].as_str().unwrap_or_default();
            format!("{} {} {}", field("Name"), field("IPv4Address"), field("MacAddress"))
        };
        let containers = told["Containers"].as_object().into_iter().flatten();
        let mut members: Vec<String> = containers.map(|(_, container)| row(container)).collect();
        members.sort();
        members
    }

    /// See [`call_plugin`].
    pub fn call(&self, path: &str, body: &str) -> Value {
        call_plugin(&self.lab, path, body)
    }

    /// Raises the container's timeout for neighbor resolution, because the switch can stall on a busy machine.
    fn set_neighbor_patience(&self, container: &str) {
        let pid = self.pid(container);
        set_neighbor_patience(&self.path(format!("/proc/{pid}/ns/net")), PATIENT_NEIGHBOR_S);
    }

    fn pings(&self, container: &str, command: &[&str]) -> Ping {
        Ping::of(self.run_beside(self.pid(container), command))
    }

    /// Checks that the container reaches the target.
    ///
    /// # Panics
    /// If there is no reply.
    pub fn assert_pings(&self, container: &str, target: &str) {
        self.set_neighbor_patience(container);
        let program = if target.contains(':') { "ping6" } else { "ping" };
        let ping = self.pings(container, &[program, "-c", "1", "-W", "30", target]);
        let ports = || self.sh("/mnt/vswitchctl port ls; /mnt/vswitchctl stats");
        assert_eq!(
            (ping.sent, ping.received),
            (1, 1),
            "{container} pings {target}: {:?}\n{}",
            ping.output,
            ports()
        );
    }

    /// Waits until the container reaches the target.
    pub fn wait_for_ping(&self, container: &str, target: &str) {
        let look = || self.pings(container, &["ping", "-c", "1", "-W", "1", target]);
        wait_until(&format!("{container} pings {target}"), look, |ping| ping.received == 1);
    }

    /// Checks that pings to the address are sent but not answered.
    ///
    /// # Panics
    /// If there is a reply, or ping fails for another reason.
    pub fn assert_pings_in_vain(&self, container: &str, address: &str) {
        let ping = self.pings(container, &["ping", "-c", "2", "-i", "0.2", "-W", "1", address]);
        assert_eq!((ping.sent, ping.received), (2, 0), "{container} pings {address}: {:?}", ping.output);
    }

    /// Returns the IDs of all containers.
    fn ids(&self) -> Vec<String> {
        let told = self.asks("/containers/json?all=true").unwrap_or_else(|error| panic!("{error:#}"));
        let containers = told.as_array().into_iter().flatten();
        containers.filter_map(|container| container["Id"].as_str().map(String::from)).collect()
    }

    /// Removes all containers, one at a time. If several stop at once, Docker Engine 20.10 sometimes keeps counting their
    /// endpoints.
    pub fn removes_containers(&self) {
        for id in self.ids() {
            let request = http::Request::new("DELETE", &format!("/containers/{id}?force=true"));
            eventually(&format!("{id} is removed"), || {
                let answer = request.send(&self.lab.path(ENGINE))?;
                // The engine may be removing it already.
                ensure!(answer.status != 409 && !is_late(&answer.body), "{answer:?}");
                assert!([204, 404].contains(&answer.status), "{id}: {answer:?}");
                Ok(())
            });
        }
    }

    /// Removes all containers and networks, and waits until the daemon has cleaned up after them.
    pub fn clears(&self) {
        self.removes_containers();
        eventually("only the predefined networks are left", || {
            http::Request::new("POST", "/networks/prune").send(&self.lab.path(ENGINE))?;
            let networks = self.asks("/networks")?;
            ensure!(networks.as_array().is_some_and(|networks| networks.len() == 3), "{networks}");
            Ok(())
        });
        self.wait_until_nothing_is_left();
    }

    /// Removes all containers and the given network, and waits until the daemon has cleaned up after them.
    pub fn removes_all(&self, network: &str) {
        self.removes_containers();
        self.does(&["network", "rm", network]);
        self.wait_until_nothing_is_left();
    }

    /// Waits until the daemon has no Docker endpoints and their interfaces have been removed from the machine.
    pub fn wait_until_nothing_is_left(&self) {
        eventually("no endpoint is left", || {
            let containers = self.names();
            ensure!(containers.is_empty(), "there are {containers:?}");
            let links = self.sh("ip -o link show type tun 2>/dev/null || true");
            if !links.is_empty() {
                bail!("there are {links}");
            }
            Ok(())
        });
    }
}

impl Deref for Docker {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl DerefMut for Docker {
    fn deref_mut(&mut self) -> &mut Lab {
        &mut self.lab
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of dockerd\n{}--- end of the log", self.engine_log());
        }
    }
}

/// Whether an error indicates a timeout, so that the command should be retried.
pub(crate) fn is_late(error: &str) -> bool {
    LATE.iter().any(|reason| error.contains(reason))
}

/// Calls the plugin as Docker Engine does, and returns the JSON response. The call is retried after a timeout.
pub fn call_plugin(lab: &Lab, path: &str, body: &str) -> Value {
    eventually(&format!("POST {path} {body}"), || {
        let answer = http::Request::new("POST", path).body(body).send(&lab.path(PLUGIN))?;
        ensure!(!is_late(&answer.body), "{answer:?}");
        serde_json::from_str(&answer.body).with_context(|| format!("{answer:?}"))
    })
}
