//! The node settings that version 0.2.0 does not have. They are not part of the [digest](crate::Lab::digest), because nodes that
//! were created by that version would otherwise count as changed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use vswitch_proto::id::Name;

use crate::Problem;
use crate::levels::{Level, Text};
use crate::node::address;
use crate::startup::StageCommand;
use crate::vm::Vm;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    /// The `run` flags for the node's DNS settings.
    pub dns: Vec<String>,
    /// Additional names of the node in the management network.
    pub aliases: Vec<Name>,
    pub healthcheck: Option<Healthcheck>,
    /// Absolute paths of the node's `env-files`.
    #[serde(skip)]
    pub env_paths: Vec<String>,
    /// The variables from those files. This crate reads no files, so the caller adds them with [`crate::env_file::parse`].
    pub env_files: BTreeMap<String, String>,
    #[serde(default)]
    pub stages: Vec<StageCommand>,
    /// The `run` flags for the keys in `FLAGS`.
    #[serde(default)]
    pub flags: Vec<String>,
    #[serde(default)]
    pub vm: Option<Vm>,
    /// Whether a node without an image has an explicit `privileged: true`. The key's default applies only to nodes with images.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_host_privileges: bool,
    /// Whether the node mounts the [hosts file](crate::addresses::Addressing::hosts_file) of a lab with `routes: auto`.
    #[serde(rename = "routes", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lab_hosts: bool,
}

/// The keys whose values are passed to a flag of `run` unchanged.
const FLAGS: [(&str, &str); 6] = [
    ("cgroup-parent", "cgroup-parent"),
    ("cgroupns-mode", "cgroupns"),
    ("cpu-set", "cpuset-cpus"),
    ("pid-mode", "pid"),
    ("security-opts", "security-opt"),
    ("shm-size", "shm-size"),
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Healthcheck {
    /// The command that succeeds if the node is healthy.
    pub command: Vec<String>,
    /// Time after which the command counts as failed.
    pub timeout_s: u32,
    /// The flags that make Docker or Podman run the check.
    pub flags: Vec<String>,
}

impl Extras {
    /// `absolute` converts a path in the topology file to an absolute path, and `split` a command to its arguments.
    ///
    /// # Errors
    /// When a setting is invalid.
    pub fn new(
        settings: &Level,
        absolute: impl Fn(&str) -> String,
        split: impl Fn(&Text) -> Result<Vec<String>, Problem>,
    ) -> Result<Extras, Problem> {
        let mut dns = Vec::new();
        for (key, flag) in
            [("dns.servers", "dns"), ("dns.search", "dns-search"), ("dns.options", "dns-option")]
        {
            dns.extend(settings.list(key).iter().map(|value| format!("--{flag}={}", value.text)));
        }
        for server in settings.list("dns.servers") {
            address::<IpAddr>(Some(server), "address of a DNS server")?;
        }

        let aliases =
            settings.list("aliases").iter().filter_map(|alias| address(Some(alias), "alias").transpose());
        let flags = FLAGS.iter().flat_map(|(key, flag)| {
            let values = settings.text(key).into_iter().chain(settings.list(key));
            values.map(move |value| format!("--{flag}={}", value.text))
        });

        Ok(Extras {
            flags: flags.collect(),
            vm: None,
            has_host_privileges: false,
            has_lab_hosts: false,
            dns,
            aliases: aliases.collect::<Result<_, _>>()?,
            healthcheck: Healthcheck::new(settings)?,
            env_paths: settings.list("env-files").iter().map(|path| absolute(&path.text)).collect(),
            env_files: BTreeMap::new(),
            stages: StageCommand::all(settings, split)?,
        })
    }
}

impl Healthcheck {
    fn new(settings: &Level) -> Result<Option<Healthcheck>, Problem> {
        let Some((Text { place, text: form }, rest)) = settings.list("healthcheck.test").split_first() else {
            return Ok(None);
        };

        let words: Vec<String> = rest.iter().map(|word| word.text.clone()).collect();
        let bad = || {
            Problem::at(*place, "the test of a healthcheck must be CMD or CMD-SHELL, followed by a command")
        };
        let (line, command) = match form.as_str() {
            _ if words.is_empty() => return Err(bad()),
            "CMD" => (shlex::try_join(words.iter().map(String::as_str)).map_err(|_| bad())?, words),
            "CMD-SHELL" => (words.join(" "), vec!["sh".into(), "-c".into(), words.join(" ")]),
            _ => return Err(bad()),
        };

        let number = |key: &str| address::<u32>(settings.text(&format!("healthcheck.{key}")), "whole number");
        let mut flags = vec![format!("--health-cmd={line}")];
        for (key, unit) in [("start-period", "s"), ("interval", "s"), ("timeout", "s"), ("retries", "")] {
            flags.extend(
                number(key)?.filter(|value| *value > 0).map(|value| format!("--health-{key}={value}{unit}")),
            );
        }

        Ok(Some(Healthcheck {
            command,
            timeout_s: number("timeout")?.filter(|value| *value > 0).unwrap_or(30),
            flags,
        }))
    }
}
