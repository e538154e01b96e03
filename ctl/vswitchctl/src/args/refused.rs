//! Docker flags that vswitchctl refuses, each with the reason shown to the user.
//!
//! To implement a flag, remove its line here, declare the flag, and update its row in `docs/docker-cli.md`. Tests compare
//! that page with this list and with Docker's help.
#![deny(clippy::disallowed_methods)]

use std::ffi::OsStr;

use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Command, Error};

use super::pflag;

/// A Docker flag that vswitchctl does not support.
#[derive(Debug)]
struct Refused {
    long: &'static str,
    short: Option<char>,
    kind: FlagKind,
    reason: &'static str,
}

#[derive(Debug, Clone, Copy)]
enum FlagKind {
    /// A boolean flag, with Docker's default as the only accepted value.
    Boolean(bool),
    /// A flag with a value. The empty string and the listed values are accepted, because they have no effect.
    Value(&'static [&'static str]),
}

const fn value(long: &'static str, reason: &'static str) -> Refused {
    Refused { long, short: None, kind: FlagKind::Value(&[]), reason }
}

const fn neutral(long: &'static str, values: &'static [&'static str], reason: &'static str) -> Refused {
    Refused { long, short: None, kind: FlagKind::Value(values), reason }
}

const fn boolean(long: &'static str, reason: &'static str) -> Refused {
    Refused { long, short: None, kind: FlagKind::Boolean(false), reason }
}

impl Refused {
    const fn short(self, short: char) -> Refused {
        Refused { short: Some(short), ..self }
    }
}

/// Commands that create a container and take the flags of `docker run`.
const NEW_CONTAINER: &[&str] = &["run", "create"];

const NO_IMAGES: &str = "there are no images; containers use the host's programs or --rootfs";
const NO_LINKS: &str = "use container names or --network-alias instead";
const NO_LINK_LOCAL: &str = "an interface has one address per IP version; use --ip or --ip6";
const NO_BLOCK_IO: &str = "block I/O cannot be limited";
const NO_DEVICES: &str = "the set of devices is fixed";
const NO_CPU: &str = "use --cpus to limit CPU usage";
const NO_MEMORY: &str = "use --memory to limit memory usage";
const NO_OOM: &str = "the OOM killer cannot be configured";
const NO_HEALTH: &str = "run health checks with 'vswitchctl exec' instead";
const NO_NAMESPACES: &str = "this namespace cannot be configured";
const NO_PRIVILEGED: &str =
    "a command gets the capabilities of its container; use 'vswitchctl run --privileged'";
const NO_WINDOWS: &str = "it applies only to Windows";

/// Refused resource limits, shared by `run`, `create` and `update`.
const RESOURCES: &[Refused] = &[
    neutral("blkio-weight", &["0"], NO_BLOCK_IO),
    neutral("cpu-period", &["0"], NO_CPU),
    neutral("cpu-quota", &["0"], NO_CPU),
    neutral("cpu-rt-period", &["0"], NO_CPU),
    neutral("cpu-rt-runtime", &["0"], NO_CPU),
    neutral("cpu-shares", &["0"], NO_CPU).short('c'),
    value("cpuset-cpus", NO_CPU),
    value("cpuset-mems", NO_CPU),
    neutral("kernel-memory", &["0"], NO_MEMORY),
    neutral("memory-reservation", &["0"], NO_MEMORY),
    neutral("memory-swap", &["0"], NO_MEMORY),
];

/// Other refused flags of `run` and `create`.
const RUN: &[Refused] = &[
    value("annotation", "vswitchd does not use an OCI runtime; use --label"),
    value("attach", "output is always attached; use -i to attach input").short('a'),
    value("blkio-weight-device", NO_BLOCK_IO),
    value("cgroup-parent", "the parent cgroup is fixed"),
    neutral("cgroupns", &["private"], NO_NAMESPACES),
    neutral("cpu-count", &["0"], NO_WINDOWS),
    neutral("cpu-percent", &["0"], NO_WINDOWS),
    value("device", NO_DEVICES),
    value("device-cgroup-rule", NO_DEVICES),
    value("device-read-bps", NO_BLOCK_IO),
    value("device-read-iops", NO_BLOCK_IO),
    value("device-write-bps", NO_BLOCK_IO),
    value("device-write-iops", NO_BLOCK_IO),
    Refused { long: "disable-content-trust", short: None, kind: FlagKind::Boolean(true), reason: NO_IMAGES },
    value("gpus", NO_DEVICES),
    value("health-cmd", NO_HEALTH),
    neutral("health-interval", &["0s", "0"], NO_HEALTH),
    neutral("health-retries", &["0"], NO_HEALTH),
    neutral("health-start-interval", &["0s", "0"], NO_HEALTH),
    neutral("health-start-period", &["0s", "0"], NO_HEALTH),
    neutral("health-timeout", &["0s", "0"], NO_HEALTH),
    neutral("io-maxbandwidth", &["0"], NO_WINDOWS),
    neutral("io-maxiops", &["0"], NO_WINDOWS),
    neutral("ipc", &["private", "shareable"], NO_NAMESPACES),
    neutral("isolation", &["default"], NO_WINDOWS),
    value("link", NO_LINKS),
    value("link-local-ip", NO_LINK_LOCAL),
    neutral(
        "log-driver",
        &["json-file", "local"],
        "logs are always stored locally; read them with 'vswitchctl logs'",
    ),
    neutral("memory-swappiness", &["-1"], NO_MEMORY),
    boolean("oom-kill-disable", NO_OOM),
    neutral("oom-score-adj", &["0"], NO_OOM),
    value("pid", NO_NAMESPACES),
    value("platform", NO_IMAGES),
    neutral("pull", &["missing", "never"], NO_IMAGES),
    boolean("no-healthcheck", NO_HEALTH),
    boolean("quiet", NO_IMAGES).short('q'),
    neutral("runtime", &["runc"], "vswitchd does not use an OCI runtime"),
    value("storage-opt", NO_IMAGES),
    boolean("use-api-socket", "there is no Docker socket to share"),
    value("userns", NO_NAMESPACES),
    value("uts", NO_NAMESPACES),
    neutral("volume-driver", &["local"], "volumes are bind mounts; use --volume HOST:CONTAINER"),
    value("volumes-from", "volumes are bind mounts; pass the same --volume to both containers"),
];

const NO_ATTACH: &str = "start the container, then use 'vswitchctl attach' or 'vswitchctl logs -f'";
const NO_CHECKPOINTS: &str = "there are no checkpoints";
const SIZE: Refused = boolean("size", "containers have no writable layer to measure").short('s');
const SIGNAL: Refused =
    value("signal", "use 'vswitchctl run --stop-signal' or 'vswitchctl kill --signal'").short('s');

/// Refused flags of the other container commands. Each entry also applies to `vswitchctl container COMMAND`.
const VERBS: &[(&str, &[Refused])] = &[
    ("exec", &[boolean("privileged", NO_PRIVILEGED)]),
    ("inspect", &[SIZE]),
    ("logs", &[boolean("details", "logs have no extra attributes")]),
    ("ps", &[SIZE]),
    ("restart", &[SIGNAL]),
    ("rm", &[boolean("link", NO_LINKS).short('l')]),
    (
        "start",
        &[
            boolean("attach", NO_ATTACH).short('a'),
            value("checkpoint", NO_CHECKPOINTS),
            value("checkpoint-dir", NO_CHECKPOINTS),
            value("detach-keys", NO_ATTACH),
            boolean("interactive", NO_ATTACH).short('i'),
        ],
    ),
    ("stop", &[SIGNAL]),
    ("update", RESOURCES),
];

const NETWORK_CREATE: &[Refused] = &[
    boolean("ingress", "vswitch has no Swarm routing mesh"),
    Refused {
        long: "ipv4",
        short: None,
        kind: FlagKind::Boolean(true),
        reason: "a network cannot be IPv6-only; use --ipv6 for dual stack",
    },
];

const NETWORK_CONNECT: &[Refused] = &[
    neutral("gw-priority", &["0"], "the default route always uses the container's first network"),
    value("link", NO_LINKS),
    value("link-local-ip", NO_LINK_LOCAL),
];

/// Adds the refused flags to each subcommand, hidden from `--help`.
pub fn add(command: Command) -> Command {
    let new_container = NEW_CONTAINER.iter().flat_map(|&name| [(name, RUN), (name, RESOURCES)]);
    let command = new_container.chain(VERBS.iter().copied()).fold(command, |command, (name, flags)| {
        add_below(add_below(command, &[name], flags), &["container", name], flags)
    });
    [("create", NETWORK_CREATE), ("connect", NETWORK_CONNECT)]
        .into_iter()
        .fold(command, |command, (verb, flags)| add_below(command, &["network", verb], flags))
}

/// Adds flags to the subcommand at `path`. Returns `command` unchanged if there is no such subcommand.
fn add_below(command: Command, path: &[&str], flags: &'static [Refused]) -> Command {
    let Some((name, rest)) = path.split_first() else {
        return command.args(flags.iter().map(argument));
    };
    let Some(name) = command.find_subcommand(name).map(|below| below.get_name().to_owned()) else {
        return command;
    };
    command.mut_subcommand(name, |below| add_below(below, rest, flags))
}

fn argument(flag: &'static Refused) -> Arg {
    let argument = Arg::new(flag.long).long(flag.long).hide(true);
    let argument = match flag.short {
        Some(short) => argument.short(short),
        None => argument,
    };
    let argument = match flag.kind {
        FlagKind::Boolean(_) => pflag::optional_boolean(argument),
        FlagKind::Value(_) => argument.num_args(1).allow_hyphen_values(true),
    };
    argument.value_parser(Refusal(flag))
}

/// Value parser for an unsupported Docker flag. It accepts only values that have no effect.
#[derive(Debug, Clone, Copy)]
struct Refusal(&'static Refused);

impl TypedValueParser for Refusal {
    type Value = String;

    fn parse_ref(&self, command: &Command, _: Option<&Arg>, value: &OsStr) -> Result<String, Error> {
        let Refused { long, kind, reason, .. } = self.0;
        let text = value.to_string_lossy();
        let accepted = match kind {
            FlagKind::Boolean(default) => pflag::boolean(&text) == Ok(*default),
            FlagKind::Value(values) => text.is_empty() || values.contains(&&*text),
        };
        if accepted {
            return Ok(text.into_owned());
        }
        let message = format!("--{long} is not supported: {reason}");
        Err(Error::raw(ErrorKind::ValueValidation, message).with_cmd(command))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::parse_from;

    fn refusal(line: &str) -> String {
        parse_from(line.split(' ')).expect_err(line).to_string().trim().into()
    }

    #[test]
    fn refused_flags_are_named_with_their_reason() {
        for (line, message) in [
            ("vswitchctl run -itdq nginx", format!("--quiet is not supported: {NO_IMAGES}")),
            ("vswitchctl run -c5 --nope", format!("--cpu-shares is not supported: {NO_CPU}")),
            ("vswitchctl exec --privileged c sh", format!("--privileged is not supported: {NO_PRIVILEGED}")),
            ("vswitchctl run --pid host sh", format!("--pid is not supported: {NO_NAMESPACES}")),
            ("vswitchctl network connect --link a:b n c", format!("--link is not supported: {NO_LINKS}")),
        ] {
            assert_eq!(refusal(line), format!("error: {message}"), "{line}");
        }
    }

    #[test]
    fn values_that_change_nothing_are_accepted() {
        for line in [
            "vswitchctl run --oom-kill-disable=false --pull never --memory-swappiness -1 sh",
            "vswitchctl run --disable-content-trust --platform= sh",
        ] {
            assert!(parse_from(line.split(' ')).is_ok(), "{line}");
        }
        assert!(refusal("vswitchctl run --disable-content-trust=0 sh").contains(NO_IMAGES));
    }

    #[test]
    fn every_reason_is_one_short_line() {
        for flag in RUN
            .iter()
            .chain(NETWORK_CREATE)
            .chain(NETWORK_CONNECT)
            .chain(VERBS.iter().flat_map(|verb| verb.1))
        {
            let reason = flag.reason;
            assert!(!reason.is_empty() && reason.len() < 120, "--{}: {reason}", flag.long);
            assert!(!reason.contains('\n') && !reason.ends_with('.'), "--{}: {reason}", flag.long);
        }
    }
}
