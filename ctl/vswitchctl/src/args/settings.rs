//! Flags of `run` and `create`, other than the command and the network flags.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::path::PathBuf;

use clap::Args;
use vswitch_proto::command::{
    Bind, Dns, ExtraHost, Limits, LogLimits, RestartPolicy, Settings, TmpfsMount, Ulimit,
};

use super::logs::{self, LogOption};
use super::parse::{self, Given, Ip};
use super::ports::{Exposed, Published};
use super::volumes::{self, Mount};
use super::{amounts, pflag};

#[derive(Debug, Default, Args)]
pub struct SettingsArgs {
    /// Add a custom host-to-IP mapping to /etc/hosts
    #[arg(long = "add-host", value_name = "NAME:IP", value_parser = extra_host)]
    extra_hosts: Vec<ExtraHost>,
    /// Add a Linux capability, such as SYS_TIME. By default, a container has all capabilities, but only over its own namespaces
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_add: Vec<String>,
    /// Drop a Linux capability; ALL drops all of them
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_drop: Vec<String>,
    /// Write the container ID to a file, which must not exist yet
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub cidfile: Option<PathBuf>,
    /// Number of CPUs, such as 1.5
    #[arg(long, value_name = "NUMBER", value_parser = amounts::nano_cpus)]
    cpus: Option<u64>,
    /// Set a custom DNS server
    #[arg(long, value_name = "IP")]
    dns: Vec<Ip>,
    /// Set a DNS option
    #[arg(long = "dns-option", alias = "dns-opt", value_name = "OPTION", value_delimiter = ',')]
    dns_options: Vec<String>,
    /// Set a custom DNS search domain; '.' for no search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Container domain name
    #[arg(long, value_name = "NAME")]
    domainname: Option<String>,
    /// Program to run, with COMMAND as its arguments; an empty value means no entrypoint
    #[arg(long, value_name = "PROGRAM", value_parser = parse::any_bytes())]
    entrypoint: Option<String>,
    /// Read environment variables from a file, one per line
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
    /// Expose a port or a range of ports. Exposed ports are listed by ps and published by --publish-all
    #[arg(long = "expose", value_name = "PORT[-PORT][/PROTOCOL]")]
    exposed: Vec<Exposed>,
    /// Add a supplementary group
    #[arg(long = "group-add", value_name = "GROUP")]
    groups: Vec<String>,
    /// Run an init process inside the container that forwards signals and reaps processes
    #[arg(long)]
    init: bool,
    /// Read labels from a file, one per line
    #[arg(long = "label-file", value_name = "FILE")]
    pub label_files: Vec<PathBuf>,
    /// Log option: max-size=SIZE limits each log file (default 20m), and max-file=NUMBER limits the number of files (default 5)
    #[arg(long = "log-opt", value_name = "KEY=VALUE", value_parser = logs::option)]
    log_options: Vec<LogOption>,
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "SIZE", value_parser = amounts::bytes)]
    memory: Option<u64>,
    /// Attach a filesystem mount: type=bind,source=HOST,target=CONTAINER[,readonly] or type=tmpfs,target=CONTAINER
    #[arg(long = "mount", value_name = "MOUNT", value_parser = parse::with_paths(volumes::mount))]
    mounts: Vec<Mount>,
    /// Maximum number of processes; -1 for unlimited
    #[arg(long, value_name = "NUMBER", value_parser = amounts::pids, allow_hyphen_values = true)]
    pids_limit: Option<u32>,
    /// Give the container all of the daemon's capabilities, like --cap-add ALL. As root, it can then change the host
    #[arg(long)]
    privileged: bool,
    /// Publish a container's port to the host. Without HOSTPORT, a free port is chosen. PROTOCOL is tcp or udp
    #[arg(short = 'p', long = "publish", value_name = "[[IP:]HOSTPORT:]PORT[/PROTOCOL]")]
    published: Vec<Published>,
    /// Publish all exposed ports to free ports on the host
    #[arg(short = 'P', long)]
    publish_all: bool,
    /// Mount the container's root filesystem as read-only
    #[arg(long)]
    read_only: bool,
    /// Restart policy to apply when the container exits: no, on-failure[:N], always or unless-stopped
    #[arg(long, value_name = "POLICY", value_parser = amounts::restart)]
    restart: Option<RestartPolicy>,
    /// Security option; only no-new-privileges is supported
    #[arg(long = "security-opt", value_name = "OPTION", value_parser = security_option)]
    security_options: Vec<bool>,
    /// Size of /dev/shm, such as 64m
    #[arg(long, value_name = "SIZE", value_parser = amounts::bytes)]
    shm_size: Option<u64>,
    /// Signal to stop the container [default: TERM]
    #[arg(long, value_name = "SIGNAL", value_parser = parse::stop_signal, default_value = "", hide_default_value = true)]
    stop_signal: Given<i32>,
    /// Seconds to wait for the container to stop before killing it; -1 to wait indefinitely [default: 10]
    #[arg(long, value_name = "SECONDS", value_parser = amounts::timeout_s, allow_hyphen_values = true)]
    stop_timeout: Option<u32>,
    /// Set a kernel parameter in the container's network namespace, such as net.ipv4.ip_forward=1
    #[arg(long = "sysctl", value_name = "KEY=VALUE", value_parser = parse::setting)]
    sysctls: Vec<(String, String)>,
    /// Mount a tmpfs directory, such as /run:size=64m
    #[arg(long, value_name = "DIR[:OPTIONS]", value_parser = parse::with_paths(volumes::tmpfs))]
    tmpfs: Vec<TmpfsMount>,
    /// Set a per-process resource limit, such as nofile=1024:2048
    #[arg(long = "ulimit", value_name = "NAME=SOFT[:HARD]", value_parser = amounts::ulimit)]
    ulimits: Vec<Ulimit>,
    /// User and group to run as, by name or ID [default: root]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Bind mount a host directory, such as ./data:/data or /etc:/host:ro
    #[arg(short, long = "volume", value_name = "HOST:CONTAINER[:ro]", value_parser = parse::with_paths(volumes::volume))]
    volumes: Vec<Bind>,
}

impl SettingsArgs {
    /// Returns the settings for the API request. Values that mean "use the default" are omitted.
    pub fn settings(&self) -> Settings {
        let binds = self.mounts.iter().filter_map(|mount| match mount {
            Mount::Bind(bind) => Some(bind),
            Mount::Tmpfs(_) => None,
        });
        let tmpfs = self.mounts.iter().filter_map(|mount| match mount {
            Mount::Tmpfs(tmpfs) => Some(tmpfs),
            Mount::Bind(_) => None,
        });
        Settings {
            entrypoint: self.entrypoint.iter().filter(|word| !word.is_empty()).cloned().collect(),
            domainname: self.domainname.clone().filter(|name| !name.is_empty()),
            user: self.user.clone().filter(|user| !user.is_empty()),
            groups: self.groups.clone(),
            init: self.init,
            read_only: self.read_only,
            no_new_privileges: self.security_options.last().copied().unwrap_or(false),
            binds: self.volumes.iter().chain(binds).cloned().collect(),
            tmpfs: self.tmpfs.iter().chain(tmpfs).cloned().collect(),
            shm_bytes: self.shm_size.filter(|size| *size > 0),
            sysctls: self.sysctls.iter().cloned().collect(),
            ulimits: self.ulimits.clone(),
            cap_add: self.cap_add.iter().cloned().chain(self.privileged.then(|| "ALL".into())).collect(),
            cap_drop: self.cap_drop.clone(),
            extra_hosts: self.extra_hosts.clone(),
            dns: Dns {
                servers: self.dns.iter().map(|Ip(ip)| *ip).collect(),
                search: self.dns_search.clone(),
                options: self.dns_options.clone(),
            },
            restart: self.restart.unwrap_or_default(),
            stop_signal: self.stop_signal.0,
            stop_timeout_s: self.stop_timeout,
            limits: Limits {
                memory_bytes: self.memory.filter(|bytes| *bytes > 0),
                nano_cpus: self.cpus.filter(|nano_cpus| *nano_cpus > 0),
                pids: self.pids_limit.filter(|pids| *pids > 0),
            },
            log: self.log_options.iter().fold(LogLimits::default(), |limits, option| option.apply(limits)),
            publish: self.published.iter().flat_map(|published| published.0.iter().cloned()).collect(),
            expose: self.exposed.iter().flat_map(|exposed| exposed.0.iter().copied()).collect(),
            publish_all: self.publish_all,
        }
    }
}

/// Parses `NAME:IP` or `NAME=IP`. The special address `host-gateway` refers to the host.
fn extra_host(text: &str) -> Result<ExtraHost, String> {
    // Split at the first colon, because an IPv6 address contains more of them.
    let (name, address) = text.split_once('=').or_else(|| text.split_once(':')).ok_or("expected NAME:IP")?;
    if name.is_empty() || name.contains(':') {
        return Err("expected NAME:IP".into());
    }
    if address == "host-gateway" {
        return Ok(ExtraHost { name: name.into(), address: None });
    }
    let address = address.strip_prefix('[').and_then(|address| address.strip_suffix(']')).unwrap_or(address);
    match address.parse() {
        Ok(Ip(address)) => Ok(ExtraHost { name: name.into(), address: Some(address) }),
        Err(_) => Err(format!("invalid IP address in add-host: '{address}'")),
    }
}

/// Parses a capability name, which is case-insensitive and may have the `CAP_` prefix.
fn capability(text: &str) -> Result<String, String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
    if name.is_empty() { Err("expected a capability, such as NET_ADMIN".into()) } else { Ok(name.into()) }
}

fn security_option(text: &str) -> Result<bool, String> {
    let (name, value) = text.split_once(['=', ':']).unwrap_or((text, "true"));
    match name {
        "no-new-privileges" => pflag::boolean(value).map_err(|error| format!("{name}: {error}")),
        _ => Err("only no-new-privileges is supported; containers have no security profiles".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_hosts_files_have_any_separator() {
        let extra = |name: &str, ip: &str| Ok(ExtraHost { name: name.into(), address: ip.parse().ok() });
        assert_eq!(extra_host("db:192.0.2.1"), extra("db", "192.0.2.1"));
        assert_eq!(extra_host("db:2001:db8::1"), extra("db", "2001:db8::1"));
        assert_eq!(extra_host("db=192.0.2.1"), extra("db", "192.0.2.1"));
        assert_eq!(extra_host("db=[2001:db8::1]"), extra("db", "2001:db8::1"));
        assert_eq!(extra_host("db=::ffff:192.0.2.1"), extra("db", "192.0.2.1"));
        assert_eq!(extra_host("host=host-gateway"), extra("host", ""));
        assert_eq!(extra_host("db:[::1]"), extra("db", "::1"));
        assert_eq!(extra_host("host:host-gateway"), extra("host", ""));
        for (bad, message) in [
            ("db", "NAME:IP"),
            (":1.2.3.4", "NAME:IP"),
            ("db:", "invalid IP"),
            ("db:1.2.3", "invalid IP"),
            ("a:b=1.2.3.4", "NAME:IP"),
        ] {
            let error = extra_host(bad).unwrap_err();
            assert!(error.contains(message), "{bad}: {error}");
        }
    }

    #[test]
    fn capabilities_and_security_options_are_read() {
        assert_eq!(capability("cap_net_raw").as_deref(), Ok("NET_RAW"));
        assert_eq!(capability("All").as_deref(), Ok("ALL"));
        assert!(capability("").is_err() && capability("CAP_").is_err());
        assert_eq!(
            ["", ":false", "=True", ":1", "=f"]
                .map(|value| security_option(&format!("no-new-privileges{value}"))),
            [Ok(true), Ok(false), Ok(true), Ok(true), Ok(false)]
        );
        assert!(security_option("no-new-privileges=yes").is_err());
        assert!(security_option("seccomp=unconfined").is_err());
    }
}
