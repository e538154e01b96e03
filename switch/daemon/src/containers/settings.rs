//! Validates a new container's settings before anything is created.

use std::path::{Component, Path};

use vswitch_proto::api::{Error, ErrorKind, RUN_PORTS_MAX, Run};
use vswitch_proto::command::{Bind, Limits, PublishMode, RestartPolicy, Settings};

use crate::shared::error;

/// Minimum memory limit, as in Docker.
const MEMORY_BYTES_MIN: u64 = 6 << 20;
const NANO_CPUS_MIN: u64 = 10_000_000;
const NANOS_PER_CPU: u64 = 1_000_000_000;
/// Maximum number of mounts per container.
const MOUNTS_MAX: usize = 256;
/// Maximum number of entries for each of `--add-host`, `--dns`, `--dns-search` and `--dns-option`.
const LIST_MAX: usize = 256;

fn refuse<T>(message: impl Into<String>) -> Result<T, Error> {
    Err(error(ErrorKind::Invalid, message))
}

/// Converts IPv4-mapped IPv6 addresses, such as `::ffff:192.0.2.1`, to plain IPv4 addresses.
pub(super) fn spell_alike(settings: &mut Settings) {
    let hosts = settings.extra_hosts.iter_mut().filter_map(|host| host.address.as_mut());
    let ports = settings.publish.iter_mut().filter_map(|request| request.host_ip.as_mut());
    for ip in settings.dns.servers.iter_mut().chain(hosts).chain(ports) {
        *ip = ip.to_canonical();
    }
}

pub(super) fn check(request: &Run, data_dir: &Path) -> Result<(), Error> {
    let settings = &request.settings;
    if request.auto_remove && settings.restart != RestartPolicy::No {
        return refuse("conflicting options: --restart and --rm");
    }
    if request.network_container.is_some() {
        check_shared_network(request)?;
    }

    check_texts(settings)?;
    check_mounts(settings, data_dir)?;
    check_privileges(settings)?;
    check_resolver(settings)?;
    check_ports(settings)?;
    check_limits(&settings.limits)?;

    if let Some(number) = settings.stop_signal
        && !(1..=64).contains(&number)
    {
        return refuse(format!("{number} is not a valid stop signal; use a number from 1 to 64"));
    }
    Ok(())
}

/// Validates the settings of a container that shares another container's network.
///
/// # Errors
/// Fails for network settings such as published ports, which must be set on the other container. The messages follow Docker's.
fn check_shared_network(request: &Run) -> Result<(), Error> {
    let settings = &request.settings;
    let dns = !settings.dns.is_empty();
    for (given, what) in [
        (request.hostname.is_some(), "hostname"),
        (settings.domainname.is_some(), "domainname"),
        (!settings.extra_hosts.is_empty(), "custom host-to-IP mapping"),
        (dns, "dns"),
        (request.sockets.is_some(), "sockets for a virtual machine"),
        (!request.networks.is_empty(), "further networks, addresses or aliases"),
    ] {
        if given {
            return refuse(format!("conflicting options: {what} and the network of another container"));
        }
    }

    if !settings.publish.is_empty() || settings.publish_all {
        return refuse("conflicting options: port publishing and the container type network mode");
    }
    if !settings.expose.is_empty() {
        return refuse("conflicting options: port exposing and the container type network mode");
    }
    Ok(())
}

pub(super) fn check_ports(settings: &Settings) -> Result<(), Error> {
    if settings.publish.len() + settings.expose.len() > RUN_PORTS_MAX {
        return refuse(format!("a container can publish and expose at most {RUN_PORTS_MAX} ports"));
    }

    let exposed = settings.expose.iter().map(|exposed| exposed.port);
    if settings.publish.iter().map(|request| request.container_port).chain(exposed).any(|port| port == 0) {
        return refuse("invalid containerPort: 0");
    }

    for request in &settings.publish {
        let is_one_port = request.host_ports.is_some_and(|range| range.first == range.last);
        if request.mode == PublishMode::Cluster && (!is_one_port || request.host_ip.is_some()) {
            return refuse(
                "mode=cluster needs a single port that is free on all nodes, and no host IP: use \
                 published=PORT,target=PORT,mode=cluster",
            );
        }
        if let Some(range) = request.host_ports.filter(|range| range.first == 0 || range.first > range.last) {
            return refuse(format!("invalid hostPort: {}-{}", range.first, range.last));
        }
        if let Some(ip) = request.host_ip.filter(|ip| ip.to_canonical() != *ip || ip.is_multicast()) {
            return refuse(format!("invalid IP address: {ip}"));
        }
    }
    Ok(())
}

fn check_texts(settings: &Settings) -> Result<(), Error> {
    let mut texts = settings.entrypoint.iter().chain(&settings.user).chain(&settings.groups);
    let mut more = settings.sysctls.iter().flat_map(|(name, value)| [name, value]);
    if texts.any(|text| text.contains('\0')) || more.any(|text| text.contains('\0')) {
        return refuse("an entrypoint, user, group or sysctl cannot contain a NUL byte");
    }

    if let Some(name) = &settings.domainname
        && !is_domain(name)
    {
        return refuse(format!(
            "{name:?} is not a domain name; use at most 64 characters from letters, digits, '.', '_' and '-'"
        ));
    }
    Ok(())
}

fn is_domain(name: &str) -> bool {
    name.len() <= 64 && name.split('.').all(|label| !label.is_empty() && label.bytes().all(is_name_byte))
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')
}

fn check_mounts(settings: &Settings, data_dir: &Path) -> Result<(), Error> {
    let targets = || settings.binds.iter().map(|b| &b.target).chain(settings.tmpfs.iter().map(|t| &t.target));
    if targets().count() > MOUNTS_MAX {
        return refuse(format!("a container can have at most {MOUNTS_MAX} volumes"));
    }

    let mut seen = std::collections::BTreeSet::new();
    for target in targets() {
        let path = Path::new(target);
        let mut parts = path.components();
        let climbs = parts.any(|part| part == Component::ParentDir);
        if !path.is_absolute() || climbs || target.contains('\0') {
            return refuse(format!(
                "invalid mount target {target:?}: it must be an absolute path without '..'"
            ));
        }
        if path.components().count() < 2 {
            return refuse("invalid mount target: the destination can't be '/'");
        }
        if !seen.insert(path.components().collect::<Vec<_>>()) {
            return refuse(format!("duplicate mount point: {target}"));
        }
    }

    for bind in &settings.binds {
        check_source(bind, data_dir)?;
    }

    for tmpfs in &settings.tmpfs {
        if let Err(option) = vswitch_runtime::tmpfs_options(&tmpfs.options) {
            return refuse(format!("invalid tmpfs option {option:?} for {}", tmpfs.target));
        }
    }
    Ok(())
}

fn check_source(bind: &Bind, data_dir: &Path) -> Result<(), Error> {
    let source = vswitch_runtime::path_in(&bind.source);
    if !source.is_absolute() || bind.source.contains('\0') {
        return refuse(format!(
            "the volume {:?} is not an absolute path: named volumes are not supported; specify a host directory",
            bind.source
        ));
    }
    if source.components().any(|part| part == Component::ParentDir) || source.starts_with(data_dir) {
        return refuse(format!(
            "the directory {} cannot be a volume: it is inside vswitchd's data directory, or contains '..'",
            bind.source
        ));
    }
    Ok(())
}

fn check_privileges(settings: &Settings) -> Result<(), Error> {
    let added = settings.cap_add.iter().map(|name| (name, "CapAdd"));
    let dropped = settings.cap_drop.iter().map(|name| (name, "CapDrop"));
    for (name, flag) in added.chain(dropped) {
        if vswitch_runtime::capability_name(name).as_ref() != Some(name) {
            return refuse(format!(
                "invalid {flag}: unknown capability: {name:?}; use a name such as NET_ADMIN"
            ));
        }
    }

    if let Some(name) = settings.cap_add.iter().find(|name| !vswitch_runtime::can_grant(name)) {
        return refuse(format!(
            "cannot add the capability {name}, which vswitchd itself lacks: under systemd, add \
             CapabilityBoundingSet=CAP_{name} with `systemctl edit vswitchd`, and restart vswitchd"
        ));
    }

    for limit in &settings.ulimits {
        if !vswitch_runtime::is_resource(&limit.name) {
            return refuse(format!("invalid ulimit type: {}", limit.name));
        }
        if ulimit_value(limit.soft) > ulimit_value(limit.hard) {
            return refuse(format!(
                "ulimit soft limit must be less than or equal to hard limit: {} > {}",
                limit.soft, limit.hard
            ));
        }
    }

    settings.sysctls.keys().try_for_each(|name| vswitch_runtime::check_sysctl(name)).or_else(refuse)
}

/// Converts a ulimit for comparison. A negative value means unlimited.
fn ulimit_value(value: i64) -> u64 {
    if value < 0 { u64::MAX } else { value as u64 }
}

fn check_resolver(settings: &Settings) -> Result<(), Error> {
    let dns = &settings.dns;
    let lists = [settings.extra_hosts.len(), dns.servers.len(), dns.search.len(), dns.options.len()];
    if lists.iter().any(|count| *count > LIST_MAX) {
        return refuse(format!(
            "--add-host, --dns, --dns-search and --dns-option each accept at most {LIST_MAX} values"
        ));
    }

    if let Some(domain) = dns.search.iter().find(|domain| domain.contains(is_separator)) {
        return refuse(format!("{domain:?} is not a valid domain; give --dns-search once for each domain"));
    }

    let mut words =
        settings.extra_hosts.iter().map(|extra| &extra.name).chain(&dns.search).chain(&dns.options);
    match words.find(|word| !is_word(word)) {
        Some(word) => refuse(format!(
            "{word:?} is not a valid host name, search domain or DNS option: it must be one word"
        )),
        None => Ok(()),
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c.is_control())
}

fn is_separator(c: char) -> bool {
    c.is_ascii_punctuation() && !matches!(c, '.' | '-' | '_')
}

pub(super) fn check_limits(limits: &Limits) -> Result<(), Error> {
    if limits.memory_bytes.is_some_and(|bytes| bytes < MEMORY_BYTES_MIN) {
        return refuse("minimum memory limit allowed is 6MB");
    }
    let processors = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let max = processors * NANOS_PER_CPU;
    match limits.nano_cpus {
        Some(nano_cpus) if !(NANO_CPUS_MIN..=max).contains(&nano_cpus) => refuse(format!(
            "range of CPUs is from 0.01 to {processors}.00, as there are only {processors} CPUs available"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use vswitch_proto::command::{ExtraHost, PortRequest, TmpfsMount, Ulimit};

    use super::*;

    fn refused(change: impl FnOnce(&mut Run)) -> String {
        let mut request = Run::default();
        change(&mut request);
        check(&request, Path::new("/var/lib/vswitch")).map_or_else(|e| e.message, |()| String::new())
    }

    fn bind(source: &str, target: &str) -> Bind {
        Bind { source: source.into(), target: target.into(), ..Bind::default() }
    }

    #[test]
    fn possible_settings_are_accepted() {
        vswitch_needs::Need::Namespaces.require();
        let settings = Settings {
            binds: vec![bind("/srv", "/data"), bind("/srv", "/data/x")],
            tmpfs: vec![TmpfsMount { target: "/run".into(), options: "size=64k".into() }],
            cap_drop: vec!["ALL".into()],
            cap_add: vec!["NET_RAW".into()],
            ulimits: vec![Ulimit { name: "nofile".into(), soft: 10, hard: -1 }],
            sysctls: BTreeMap::from([("net.ipv4.ip_forward".into(), "1".into())]),
            domainname: Some("a.example".into()),
            stop_signal: Some(64),
            ..Settings::default()
        };
        assert_eq!(refused(|r| r.settings = settings), "");
    }

    #[test]
    fn impossible_settings_are_refused() {
        for (said, message) in [
            (
                refused(|r| (r.auto_remove, r.settings.restart) = (true, RestartPolicy::Always)),
                "--restart and --rm",
            ),
            (refused(|r| r.settings.binds = vec![bind("data", "/data")]), "named volumes"),
            (refused(|r| r.settings.binds = vec![bind("/srv", "data")]), "absolute path"),
            (refused(|r| r.settings.binds = vec![bind("/srv", "/")]), "can't be '/'"),
            (refused(|r| r.settings.binds = vec![bind("/srv", "/a/../b")]), "without '..'"),
            (refused(|r| r.settings.binds = vec![bind("/srv", "/a"), bind("/x", "/a/")]), "duplicate"),
            (
                refused(|r| r.settings.binds = vec![bind("/var/lib/vswitch/x", "/a")]),
                "vswitchd's data directory",
            ),
            (
                refused(|r| {
                    r.settings.tmpfs = vec![TmpfsMount { target: "/a".into(), options: "huge".into() }];
                }),
                "\"huge\"",
            ),
            (refused(|r| r.settings.cap_add = vec!["NET".into()]), "unknown capability"),
            (
                refused(|r| r.settings.ulimits = vec![Ulimit { name: "nofile".into(), soft: 2, hard: 1 }]),
                "2 > 1",
            ),
            (
                refused(|r| r.settings.ulimits = vec![Ulimit { name: "nofile".into(), soft: -1, hard: 1 }]),
                "-1 > 1",
            ),
            (
                refused(|r| r.settings.ulimits = vec![Ulimit { name: "x".into(), soft: 1, hard: 1 }]),
                "type: x",
            ),
            (refused(|r| r.settings.sysctls = [("kernel.sem".into(), "1".into())].into()), "network"),
            (refused(|r| r.settings.domainname = Some("a b".into())), "domain name"),
            (refused(|r| r.settings.stop_signal = Some(65)), "not a valid stop signal"),
            (refused(|r| r.settings.limits.memory_bytes = Some(1 << 20)), "6MB"),
            (refused(|r| r.settings.limits.nano_cpus = Some(1)), "0.01"),
            (refused(|r| r.settings.limits.nano_cpus = Some(u64::MAX)), "available"),
            (refused(|r| r.settings.dns.search = vec!["a b".into()]), "one word"),
            (
                refused(|r| {
                    let address = "192.0.2.1".parse().ok();
                    r.settings.extra_hosts = vec![ExtraHost { name: "a\n".into(), address }];
                }),
                "one word",
            ),
            (
                refused(|r| (r.network_container, r.hostname) = (Some("c".into()), Some("h".into()))),
                "hostname and the network",
            ),
            (
                refused(|r| (r.network_container, r.settings.publish_all) = (Some("c".into()), true)),
                "port publishing and the container type network mode",
            ),
            (refused(|r| r.settings.publish = vec![PortRequest::default()]), "containerPort: 0"),
            (
                refused(|r| {
                    r.network_container = Some("c".into());
                    r.settings.dns.options = vec!["x".into()];
                }),
                "dns and the network",
            ),
        ] {
            assert!(said.contains(message), "{said:?} does not say {message:?}");
        }
    }
}
