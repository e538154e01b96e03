//! Runs `vswitchctl` on a test machine.

use anyhow::ensure;
use serde::de::DeserializeOwned;
use vswitch_proto::api::{Container, EndpointSettings, Network};
use vswitch_proto::id::MacAddr;

use crate::Host;
use crate::http::Request;
use crate::lab::SOCKET;
use crate::netns::{NEIGHBOR_S, PATIENT_NEIGHBOR_S, set_neighbor_patience};
use crate::process::Output;
use crate::wait::{eventually, wait_until};

/// Exit codes of `vswitchctl`.
const NOT_FOUND: i32 = 3;
const CONFLICT: i32 = 4;
pub(crate) const NO_QUORUM: i32 = 5;

const PRETENDED_USERS_WARNING: &str = "user changes are only pretended";

/// Result of `ping`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ping {
    pub sent: u32,
    pub received: u32,
    pub output: Output,
}

impl Host {
    /// Runs `vswitchctl`.
    pub fn ctl(&self, args: &[&str]) -> Output {
        self.ctl_with_input(args, b"")
    }

    pub fn ctl_with_input(&self, args: &[&str], input: &[u8]) -> Output {
        let mut output = self.run_with_input(&[&["vswitchctl"], args].concat(), input);
        // Without root, the tests run in a user namespace with a single user, where every container gets this warning.
        if output.stderr.contains(PRETENDED_USERS_WARNING) && !vswitch_needs::Need::Root.is_met() {
            output.stderr = without_warning(&output.stderr, PRETENDED_USERS_WARNING);
        }
        output
    }

    /// Runs `vswitchctl`, which must succeed at the first attempt, and returns its output.
    pub fn ok(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        assert_eq!(output.code, 0, "vswitchctl {args:?}: {output:?}");
        output.stdout
    }

    /// Retries a command until it succeeds. A change that failed for lack of a quorum may still have been applied.
    pub fn ok_again(&self, args: &[&str]) -> String {
        eventually(&format!("vswitchctl {args:?}"), || {
            let output = self.ctl(args);
            let is_done = matches!(
                (args, output.code),
                (_, 0)
                    | (["network", "create", ..], CONFLICT)
                    | (["network" | "node", "rm" | "disconnect", ..], NOT_FOUND)
            );
            ensure!(is_done, "{output:?}");
            Ok(output.stdout)
        })
    }

    /// Runs `vswitchctl`, and retries while it fails for lack of a quorum.
    pub fn ctl_with_quorum(&self, args: &[&str]) -> Output {
        wait_until(&format!("vswitchctl {args:?}"), || self.ctl(args), |output| output.code != NO_QUORUM)
    }

    /// Runs `vswitchctl`, which must fail with this exit code and a one-line error message, which is
    /// returned.
    pub fn fails(&self, args: &[&str], code: i32) -> String {
        let output = self.ctl(args);
        assert_eq!(output.code, code, "vswitchctl {args:?}: {output:?}");
        assert!(output.prints_nothing(), "vswitchctl {args:?}: {output:?}");
        only_line(&output.stderr)
            .unwrap_or_else(|| panic!("vswitchctl {args:?} says {:?}", output.stderr))
            .into()
    }

    /// Starts an idle container and returns its ID. `options` are passed before the name.
    pub fn run_idle(&self, name: &str, options: &[&str]) -> String {
        self.run_idle_by(name, options, Host::ok)
    }

    /// Starts an idle container, and retries until the cluster has released the address that it requests.
    pub fn run_idle_when_free(&self, name: &str, options: &[&str]) -> String {
        self.run_idle_by(name, options, Host::ok_again)
    }

    fn run_idle_by(&self, name: &str, options: &[&str], run: fn(&Host, &[&str]) -> String) -> String {
        let name = format!("--name={name}");
        let id = run(self, &[&["run", "-d"], options, &[&name, "--", "sleep", "100000"]].concat());
        self.set_neighbor_patience(id.trim_end(), PATIENT_NEIGHBOR_S);
        id.trim_end().into()
    }

    /// Runs a command in a container.
    pub fn exec(&self, container: &str, args: &[&str]) -> Output {
        self.ctl(&[&["exec", container], args].concat())
    }

    /// Runs a command in a container, which must succeed, and returns its output.
    pub fn exec_ok(&self, container: &str, args: &[&str]) -> String {
        self.ok(&[&["exec", container], args].concat())
    }

    pub fn inspect(&self, container: &str) -> Container {
        let found = self.fetch(&format!("containers/{container}"));
        found.unwrap_or_else(|| only(&self.ok(&["inspect", container])))
    }

    pub fn inspect_network(&self, network: &str) -> Network {
        let found = self.fetch(&format!("networks/{network}"));
        found.unwrap_or_else(|| only(&self.ok(&["network", "inspect", network])))
    }

    /// Fetches an object directly from the API, which is faster than running `vswitchctl` for each of the many lookups in a test.
    /// Returns `None` on failure, and the caller then runs `vswitchctl` to report the error.
    fn fetch<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        Request::new("GET", &format!("/v1/{path}")).send(&self.path(SOCKET)).ok()?.decoded().ok()
    }

    /// Addresses of a container in a network.
    pub fn endpoint(&self, container: &str, network: &str) -> EndpointSettings {
        let settings = self.inspect(container).network_settings.networks.remove(network);
        settings.unwrap_or_else(|| panic!("{container} is not in {network}"))
    }

    /// The container's IPv4 address in a network.
    pub fn address(&self, container: &str, network: &str) -> String {
        self.endpoint(container, network).ip_address
    }

    /// The container's MAC address in a network.
    pub fn mac(&self, container: &str, network: &str) -> MacAddr {
        self.endpoint(container, network).mac_address.parse().expect("it is a MAC address")
    }

    /// Sends one ping and waits for the reply, with a generous timeout.
    pub fn ping(&self, container: &str, target: &str) -> Ping {
        self.run_ping(container, PATIENT_NEIGHBOR_S, &["ping", "-c", "1", "-W", "30", target])
    }

    pub fn ping6(&self, container: &str, target: &str) -> Ping {
        self.run_ping(container, PATIENT_NEIGHBOR_S, &["ping6", "-c", "1", "-W", "30", target])
    }

    /// Sends two pings that may go unanswered, and waits 1 s for replies.
    pub fn ping_in_vain(&self, container: &str, target: &str) -> Ping {
        self.run_ping(container, NEIGHBOR_S, &["ping", "-c", "2", "-i", "0.2", "-W", "1", target])
    }

    /// Runs a busybox applet directly in a container's namespaces, because `vswitchctl exec` would take longer than the ping
    /// itself.
    fn run_ping(&self, container: &str, neighbor_s: u32, applet: &[&str]) -> Ping {
        let command = [&["busybox"], applet].concat();
        Ping::of(match self.set_neighbor_patience(container, neighbor_s) {
            Some(pid) => self.run_beside(pid.into(), &command),
            // Let `exec` report what is wrong with the container.
            None => self.exec(container, &command),
        })
    }

    /// Sets the timeout for neighbor resolution in the container. Returns the pid of the container's first process, or `None` if
    /// the container is not running.
    fn set_neighbor_patience(&self, container: &str, seconds: u32) -> Option<u32> {
        let found: Container = self.fetch(&format!("containers/{container}"))?;
        let pid = Some(found.state.pid).filter(|pid| *pid != 0)?;
        set_neighbor_patience(&self.path(format!("/proc/{pid}/ns/net")), seconds);
        Some(pid)
    }
}

impl Ping {
    /// Parses the output of busybox's ping.
    pub fn of(output: Output) -> Ping {
        let summary = output.stdout.lines().find(|line| line.contains("packets transmitted"));
        let counts: Vec<u32> = summary
            .into_iter()
            .flat_map(|line| line.split(", "))
            .filter_map(|part| part.split(' ').next()?.parse().ok())
            .collect();
        let (sent, received) = (counts.first().copied().unwrap_or(0), counts.get(1).copied().unwrap_or(0));
        Ping { sent, received, output }
    }
}

impl Host {
    /// Checks that the container reaches the target.
    ///
    /// # Panics
    /// If there is no reply.
    pub fn assert_reaches(&self, container: &str, target: &str) {
        let ping = self.ping(container, target);
        assert_eq!((ping.sent, ping.received), (1, 1), "{container} pings {target}: {:?}", ping.output);
    }

    /// Waits until the container reaches the target. The target's host may not know the container yet, or this host may not know
    /// the target's name yet.
    pub fn wait_until_reaches(&self, container: &str, target: &str) {
        let look = || self.ping_in_vain(container, target);
        wait_until(&format!("{container} reaches {target}"), look, |ping| ping.received > 0);
    }

    /// Checks that pings can be sent to the address but are not answered.
    ///
    /// # Panics
    /// If there is a reply, or ping fails for another reason.
    pub fn assert_cannot_reach(&self, container: &str, address: &str) {
        let ping = self.ping_in_vain(container, address);
        assert_eq!((ping.sent, ping.received), (2, 0), "{container} pings {address}: {:?}", ping.output);
        assert!(ping.output.stdout.contains("100% packet loss"), "{:?}", ping.output);
        assert_eq!(ping.output.code, 1, "{:?}", ping.output);
    }
}

impl Output {
    /// Whether standard output is empty, or the empty list that `docker inspect` prints.
    pub fn prints_nothing(&self) -> bool {
        self.stdout.is_empty() || self.stdout == "[]\n"
    }
}

/// Returns the text without its trailing newline, if the text is exactly one non-empty line.
pub fn only_line(text: &str) -> Option<&str> {
    let line = text.strip_suffix('\n')?;
    (!line.trim().is_empty() && !line.contains('\n')).then_some(line)
}

/// Checks that a message contains all of `parts`.
///
/// # Panics
/// If a part is missing.
pub fn assert_says(message: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(message.contains(part), "no `{part}` in {message}"));
}

/// Returns the last command in a line that is enclosed in backticks.
///
/// # Panics
/// If the line contains no such command.
pub fn remedy(line: &str) -> &str {
    line.rsplit('`').nth(1).unwrap_or_else(|| panic!("no command in {line}"))
}

/// Removes the lines with an expected warning from a command's error output.
pub fn without_warning(stderr: &str, warning: &str) -> String {
    stderr.split_inclusive('\n').filter(|line| !line.contains(warning)).collect()
}

/// Decodes the output of `inspect` for one object.
fn only<T: DeserializeOwned>(json: &str) -> T {
    let mut all: Vec<T> = serde_json::from_str(json).unwrap_or_else(|e| panic!("{e}: {json}"));
    assert_eq!(all.len(), 1, "{json}");
    all.remove(0)
}
