//! Settings of a lab container other than its command. Docker stores most of them in `HostConfig` and the rest in `Config`.
//!
//! These types are used in API requests and stored with the container.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{ContainerPort, LogLimits, PortRequest};

/// Optional settings of a container that vswitch runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct Settings {
    /// Entrypoint: the program and arguments that are placed before the command. May be empty.
    pub entrypoint: Vec<String>,
    pub domainname: Option<String>,
    /// User as `NAME|UID[:GROUP|GID]`; names are resolved in the container's own root file system.
    pub user: Option<String>,
    /// Additional groups, by name or number.
    pub groups: Vec<String>,
    /// Whether to run the command as the child of an init process (PID 1) that reaps orphans and forwards signals.
    pub init: bool,
    pub read_only: bool,
    pub no_new_privileges: bool,
    pub binds: Vec<Bind>,
    pub tmpfs: Vec<TmpfsMount>,
    /// Size of /dev/shm in bytes. If absent, the kernel's default of half the memory applies.
    pub shm_bytes: Option<u64>,
    /// Kernel parameters of the container's network namespace.
    pub sysctls: BTreeMap<String, String>,
    pub ulimits: Vec<Ulimit>,
    /// Capabilities to add, in uppercase without the `CAP_` prefix, or `ALL`.
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub extra_hosts: Vec<ExtraHost>,
    pub dns: Dns,
    pub restart: RestartPolicy,
    /// Signal that stops the container; SIGTERM if absent.
    pub stop_signal: Option<i32>,
    /// Seconds to wait after the stop signal before sending SIGKILL. The default is 10.
    pub stop_timeout_s: Option<u32>,
    pub limits: Limits,
    /// Size limits for the container's log.
    pub log: LogLimits,
    /// Ports to publish.
    pub publish: Vec<PortRequest>,
    /// Ports to expose, in addition to those in `publish`.
    pub expose: Vec<ContainerPort>,
    /// Whether to publish every exposed port that is not listed in `publish` on a free host port.
    pub publish_all: bool,
}

impl Settings {
    /// Returns the ports to publish, without duplicates. With `publish_all`, the exposed ports are included.
    pub fn port_requests(&self) -> Vec<PortRequest> {
        let mut seen = BTreeSet::new();
        let mut requests: Vec<PortRequest> =
            self.publish.iter().filter(|request| seen.insert(*request)).cloned().collect();

        let mut published: BTreeSet<ContainerPort> = requests.iter().map(PortRequest::container).collect();
        for exposed in self.expose.iter().filter(|_| self.publish_all) {
            if published.insert(*exposed) {
                let ContainerPort { port: container_port, protocol } = *exposed;
                requests.push(PortRequest { container_port, protocol, ..PortRequest::default() });
            }
        }
        requests
    }
}

/// Bind mount: a directory or file of the host inside the container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Bind {
    /// Absolute path on the daemon's host.
    pub source: String,
    /// Absolute path in the container.
    pub target: String,
    #[serde(default)]
    pub read_only: bool,
    /// Whether to create the source as a directory if it does not exist.
    #[serde(default)]
    pub create_source: bool,
}

/// In-memory file system (tmpfs) mounted in the container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct TmpfsMount {
    pub target: String,
    /// Mount options, separated by commas.
    #[serde(default)]
    pub options: String,
}

/// Resource limit that applies to each process in the container; see `setrlimit(2)`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Ulimit {
    /// Name of the resource, for example `nofile`.
    pub name: String,
    /// Soft limit, or -1 for unlimited.
    pub soft: i64,
    pub hard: i64,
}

/// Additional entry in the container's /etc/hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ExtraHost {
    pub name: String,
    /// IP address of the entry. If absent, the address of the network's gateway is used, which reaches the host.
    pub address: Option<IpAddr>,
}

/// DNS settings for the container's /etc/resolv.conf.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct Dns {
    pub servers: Vec<IpAddr>,
    /// Search domains. A single `.` means no search domains.
    pub search: Vec<String>,
    pub options: Vec<String>,
}

impl Dns {
    pub fn is_empty(&self) -> bool {
        self.servers.is_empty() && self.search.is_empty() && self.options.is_empty()
    }
}

/// Policy that decides whether a container is restarted after its process exits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    #[default]
    No,
    /// Always restarts the container. It is also started when vswitchd starts, even if a user had stopped it.
    Always,
    /// Always restarts the container. It is also started when vswitchd starts, unless a user had stopped it.
    UnlessStopped,
    /// Restarts the container if it exits with a nonzero code.
    OnFailure {
        /// Maximum number of restarts; 0 for no limit.
        retries_max: u32,
    },
}

impl RestartPolicy {
    /// Returns Docker's name for the policy.
    pub const fn name(self) -> &'static str {
        match self {
            RestartPolicy::No => "no",
            RestartPolicy::Always => "always",
            RestartPolicy::UnlessStopped => "unless-stopped",
            RestartPolicy::OnFailure { .. } => "on-failure",
        }
    }

    pub const fn retries_max(self) -> u32 {
        match self {
            RestartPolicy::OnFailure { retries_max } => retries_max,
            _ => 0,
        }
    }

    /// Whether to restart a process that exited with `exit_code` after `restarts` earlier restarts.
    pub const fn wants(self, exit_code: i32, restarts: u32, stopped_by_hand: bool) -> bool {
        match self {
            RestartPolicy::No => false,
            RestartPolicy::Always => true,
            RestartPolicy::UnlessStopped => !stopped_by_hand,
            RestartPolicy::OnFailure { retries_max } => {
                exit_code != 0 && (retries_max == 0 || restarts < retries_max)
            }
        }
    }
}

/// Resource limits (cgroup) that apply to all of a container's processes together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct Limits {
    pub memory_bytes: Option<u64>,
    /// CPU limit in billionths of a CPU.
    pub nano_cpus: Option<u64>,
    pub pids: Option<u32>,
}

impl Limits {
    pub fn is_empty(&self) -> bool {
        *self == Limits::default()
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::super::Protocol;
    use super::*;

    #[test]
    fn exposed_ports_are_published_if_all_are() {
        let exposed = |port| ContainerPort { port, protocol: Protocol::Udp };
        let published = PortRequest { container_port: 53, protocol: Protocol::Udp, ..PortRequest::default() };
        let mut settings = Settings {
            publish: vec![published.clone(), published.clone()],
            expose: vec![exposed(53), exposed(54)],
            ..Settings::default()
        };
        assert_eq!(settings.port_requests(), core::slice::from_ref(&published));
        settings.publish_all = true;
        assert_eq!(
            settings.port_requests(),
            [published.clone(), PortRequest { container_port: 54, ..published }]
        );
    }

    #[test]
    fn policies_as_docker_decides() {
        use RestartPolicy::*;
        let retries = |retries_max| OnFailure { retries_max };
        for (policy, exit_code, restarts, by_hand, wants) in [
            (No, 1, 0, false, false),
            (Always, 0, 1000, true, true),
            (UnlessStopped, 0, 3, false, true),
            (UnlessStopped, 1, 3, true, false),
            (retries(0), 1, 1000, false, true),
            (retries(0), 0, 0, false, false),
            (retries(2), 137, 1, false, true),
            (retries(2), 137, 2, false, false),
        ] {
            assert_eq!(
                policy.wants(exit_code, restarts, by_hand),
                wants,
                "{policy:?} {exit_code} {restarts}"
            );
        }
    }
}
