//! The daemon's [`Config`], built once from command-line flags, environment variables and a TOML file.
//!
//! Flags take precedence over the environment, which takes precedence over the file. A setting has the same name in all three:
//! `--data-dir`, `VSWITCH_DATA_DIR`, `data-dir = "..."`.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use clap::builder::BoolishValueParser;
use clap::{Arg, Parser};
use ipnet::IpNet;
use serde::Deserialize;
use vswitch_proto::id::Name;
use vswitch_proto::text::{NotText, decode};

use crate::rootless::{Rootless, UserEngine, UserPaths};

mod cluster;
mod default_file;
mod egress;
mod metrics;
mod pools;
mod toml_error;

pub use cluster::ClusterStore;
use cluster::{IpPort, RaftStore};
pub use default_file::default_file;
use egress::Destination;
use metrics::MetricsAddress;
pub use pools::AddressPool;

/// Default configuration file of the system daemon. It does not have to exist.
const FILE_OF_SYSTEM: &str = "/etc/vswitch/vswitchd.toml";

const DOCKER_PLUGIN: &str = "/run/docker/plugins/vswitch.sock";

/// Maximum busy-polling time: one second. A larger value is probably in the wrong unit.
const POLL_US_MAX: u32 = 1_000_000;

/// Says where the manual is, in the help and in the man page.
pub const MANUAL: &str = "The manual is in /usr/share/doc/vswitch/manual. Without a package, look in /usr/local or ~/.local instead of /usr.";

/// The notes at the end of the help, which the man page has in its description.
pub const NOTES: &str = "Flags take precedence over VSWITCH_* variables, which take precedence over the configuration file.\n\
    Stop vswitchd with SIGTERM. Containers keep running, and vswitchd reconnects to them when it starts again.\n\
    To recover a cluster that has permanently lost its quorum, see vswitchd recover --help.";

#[derive(Debug, Parser)]
#[command(
    name = "vswitchd",
    version,
    about = "Userspace virtual switch for containers and virtual machines: the daemon",
    long_about = "vswitchd gives each container an interface, learns MAC addresses and forwards Ethernet frames per network. Use vswitchctl to control it.",
    after_help = format!("{NOTES}\n\n{MANUAL}")
)]
pub struct Arguments {
    /// TOML file whose keys are the names of these flags [default: /etc/vswitch/vswitchd.toml; rootless:
    /// ~/.config/vswitch/vswitchd.toml]
    #[arg(long, value_name = "FILE", env = "VSWITCH_CONFIG")]
    config: Option<PathBuf>,
    /// Run in a user namespace: auto, on, off, or docker to enter the namespaces of this user's rootless Docker [default: auto,
    /// which is on for an unprivileged user]
    #[arg(
        long,
        value_name = "MODE",
        env = "VSWITCH_ROOTLESS",
        default_value = "auto",
        hide_default_value = true
    )]
    #[arg(hide_possible_values = true)]
    pub rootless: Rootless,
    /// Run in the background; print the process ID and return once the daemon is ready. The log still goes to standard error,
    /// unless that is a pipe; it then continues in vswitchd.log in the data directory
    #[arg(long)]
    pub detach: bool,
    #[command(flatten)]
    raw: Raw,
}

#[derive(Debug, Parser)]
#[command(
    name = "vswitchd recover",
    bin_name = "vswitchd recover",
    about = "Recover a cluster with this node as its only member, after a permanent loss of quorum; stop vswitchd first",
    after_help = "Accepts all flags of vswitchd; only the data directory is needed. The node keeps its networks and the \
                  addresses of its containers. Either --lost or --keep-tokens is required. Other nodes are refused if they return: they must run 'vswitchctl cluster leave --force' and join again."
)]
pub struct RecoverArguments {
    /// Confirm that the other nodes, and any state that only they hold, are discarded
    #[arg(long)]
    pub force_new_cluster: bool,
    /// Another node may be lost or stolen: also replace the certificate authority and both join tokens
    #[arg(long, conflicts_with = "keep_tokens")]
    pub lost: bool,
    /// The other nodes are in safe hands or wiped: keep the certificate authority and the join tokens
    #[arg(long)]
    pub keep_tokens: bool,
    /// The socket that the user has named in `vswitchctl -H`, which must be that of the configured daemon
    #[arg(long, value_name = "PATH", hide = true)]
    pub client_socket: Option<PathBuf>,
    #[command(flatten)]
    pub daemon: Arguments,
}

impl Arguments {
    /// Selects the system configuration file if it exists and `--config` is not set.
    pub fn or_file_of_system(mut self) -> Arguments {
        // If the file's existence cannot be checked, select it, so that reading it reports the error.
        let is_there = || !matches!(Path::new(FILE_OF_SYSTEM).try_exists(), Ok(false));
        if self.config.is_none() && is_there() {
            self.config = Some(FILE_OF_SYSTEM.into());
        }
        self
    }
}

/// Parses the arguments and the environment. An empty variable counts as unset, because systemd units and scripts often pass
/// unset variables as empty strings.
pub fn parse<T: Parser>(
    words: impl Iterator<Item = OsString>,
    version: &'static str,
) -> Result<T, clap::Error> {
    let is_empty =
        |flag: &Arg| flag.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let unset = |flag: Arg| if is_empty(&flag) { flag.env(None::<&str>) } else { flag };
    let mut command = T::command().version(version).mut_args(unset);
    let matches = command.try_get_matches_from_mut(words)?;
    T::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Unvalidated settings from one source: flags and environment, the configuration file, or defaults.
#[derive(Debug, Default, Clone, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Raw {
    /// Directory for networks, containers and their logs [default: /var/lib/vswitch; rootless: ~/.local/share/vswitch]
    #[arg(long, value_name = "DIR", env = "VSWITCH_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Unix socket of the API [default: /run/vswitch/vswitchd.sock; rootless: in $XDG_RUNTIME_DIR/vswitch]
    #[arg(long, value_name = "PATH", env = "VSWITCH_SOCKET")]
    socket: Option<PathBuf>,
    /// Name or ID of the group that may use the socket [default: vswitch if that group exists, otherwise the daemon's group]
    #[arg(long, value_name = "GROUP", env = "VSWITCH_SOCKET_GROUP")]
    socket_group: Option<String>,
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME", env = "VSWITCH_NODE_NAME")]
    node_name: Option<String>,
    /// Address to listen on for other cluster nodes; the default port is 7946 [default: chosen by 'vswitchctl cluster init' or
    /// 'cluster join']
    #[arg(long, value_name = "IP:PORT", env = "VSWITCH_LISTEN")]
    listen: Option<IpPort>,
    /// Address at which other nodes reach this node, if it differs from --listen
    #[arg(long, value_name = "IP:PORT", env = "VSWITCH_ADVERTISE")]
    advertise: Option<IpPort>,
    /// Address to which other nodes send VXLAN packets [default: the address that this node advertises]
    #[arg(long, value_name = "IP", env = "VSWITCH_VTEP")]
    vtep: Option<IpAddr>,
    /// UDP port for VXLAN; must be the same on all hosts [default: 4789]
    #[arg(long, value_name = "PORT", env = "VSWITCH_VXLAN_PORT")]
    vxlan_port: Option<u16>,
    /// Open no VXLAN port, and refuse to connect containers to overlay networks that are not encrypted
    #[arg(long, env = "VSWITCH_REQUIRE_ENCRYPTION", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    require_encryption: Option<bool>,
    /// Do not listen on the cluster-wide ports of containers on other nodes
    #[arg(long, env = "VSWITCH_NO_CLUSTER_PORTS", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_cluster_ports: Option<bool>,
    /// MTU of the network between the hosts, in bytes [default: the smallest MTU of the routes to the other nodes]
    #[arg(long, value_name = "BYTES", env = "VSWITCH_UNDERLAY_MTU")]
    underlay_mtu: Option<u32>,
    /// Nodes of a cluster to join at startup, unless this node is already in a cluster
    #[arg(long, value_name = "raft://HOST:PORT[,HOST:PORT...]", env = "VSWITCH_CLUSTER_STORE")]
    cluster_store: Option<RaftStore>,
    /// File with the join token for --cluster-store
    #[arg(long, value_name = "FILE", env = "VSWITCH_JOIN_TOKEN_FILE")]
    join_token_file: Option<PathBuf>,
    /// Join a cluster or change the address even if unencrypted overlay networks would then reach a public address
    #[arg(long, env = "VSWITCH_ALLOW_UNENCRYPTED", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    allow_unencrypted: Option<bool>,
    /// Number of worker threads that forward frames, 1 to 64 [default: half the CPUs, at most 4]
    #[arg(long, value_name = "N", env = "VSWITCH_WORKERS")]
    workers: Option<u32>,
    /// I/O engine: epoll, uring (io_uring), or auto to use io_uring where it works well [default: auto]
    #[arg(long, value_name = "ENGINE", env = "VSWITCH_ENGINE")]
    engine: Option<Engine>,
    /// Do not use io_uring, even where it works
    #[arg(long, env = "VSWITCH_NO_URING", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_uring: Option<bool>,
    /// Type of container interfaces: tap, veth (forwarded in the kernel), or auto to use veth where it is supported. Without
    /// root, auto gives TAPs to Docker and Podman containers in bridge networks [default: auto]
    #[arg(long, value_name = "KIND", env = "VSWITCH_PORTS")]
    ports: Option<Ports>,
    /// NAT for outbound connections: auto offloads them to the kernel where possible, sockets proxies them through host sockets
    /// [default: auto]
    #[arg(long, value_name = "WAY", env = "VSWITCH_GATEWAY")]
    gateway: Option<Gateway>,
    /// Let containers reach the host's services through the loopback interface, which most firewalls trust, instead of vsw-host
    #[arg(long, env = "VSWITCH_BYPASS_HOST_FIREWALL", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    bypass_host_firewall: Option<bool>,
    /// CPUs to pin the workers to, one per worker, in order [default: no pinning]
    #[arg(long, value_name = "CPU[,CPU...]", env = "VSWITCH_PIN_CPUS", value_delimiter = ',')]
    pin_cpus: Option<Vec<usize>>,
    /// Microseconds that an idle worker busy-polls for frames before it sleeps; needs spare CPUs [default: 0]
    #[arg(long, value_name = "US", env = "VSWITCH_POLL_US")]
    poll_us: Option<u32>,
    /// MTU of container interfaces in bytes, unless their network sets one [default: 1500]
    #[arg(long, value_name = "BYTES", env = "VSWITCH_MTU")]
    mtu: Option<u32>,
    /// Address pool for networks that are created without --subnet; can be repeated [default: subnets of 10.112.0.0/12]
    #[arg(
        long,
        value_name = "base=PREFIX,size=LENGTH",
        env = "VSWITCH_DEFAULT_ADDRESS_POOL",
        value_delimiter = ' '
    )]
    default_address_pool: Option<Vec<AddressPool>>,
    /// Gateway address and prefix length of the default network 'bridge'; a change is applied at startup, if no container is
    /// running in that network
    #[arg(long, value_name = "IP/LENGTH", env = "VSWITCH_BIP")]
    bip: Option<vswitch_proto::address::Prefix>,
    /// Addresses and prefixes that no container may reach through its gateway; can be repeated
    #[arg(long, value_name = "CIDR[,CIDR...]", env = "VSWITCH_EGRESS_DENY", value_delimiter = ',')]
    egress_deny: Option<Vec<Destination>>,
    /// Addresses and prefixes on Docker's bridges that containers may reach through their gateway; can be repeated
    #[arg(long, value_name = "CIDR[,CIDR...]", env = "VSWITCH_EGRESS_ALLOW", value_delimiter = ',')]
    egress_allow: Option<Vec<Destination>>,
    /// Seconds after which an inactive learned MAC address expires [default: 300]
    #[arg(long, value_name = "S", env = "VSWITCH_FDB_AGEING_S")]
    fdb_ageing_s: Option<u32>,
    /// Maximum number of learned MAC addresses across all networks [default: 65536]
    #[arg(long, value_name = "N", env = "VSWITCH_FDB_CAPACITY")]
    fdb_capacity: Option<u32>,
    /// Maximum broadcast, unknown unicast and multicast frames per second on each port; the same limit applies separately to
    /// requests to the gateway; 0 for no limit [default: 20000]
    #[arg(long, value_name = "FRAMES", env = "VSWITCH_STORM_LIMIT")]
    storm_limit: Option<u32>,
    /// Do not offer TCP segmentation offload to containers
    #[arg(long, env = "VSWITCH_NO_TSO", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_tso: Option<bool>,
    /// Do not offer UDP segmentation offload to containers
    #[arg(long, env = "VSWITCH_NO_USO", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_uso: Option<bool>,
    /// Serve the Docker network and IPAM plugin on this socket [default without a path: /run/docker/plugins/vswitch.sock]
    #[arg(long, value_name = "PATH", env = "VSWITCH_DOCKER_PLUGIN", num_args = 0..=1, require_equals = true,
          default_missing_value = DOCKER_PLUGIN)]
    docker_plugin: Option<PathBuf>,
    /// API socket of the Docker Engine that uses the plugin [default: unix:///var/run/docker.sock]
    #[arg(long, value_name = "URL", env = "VSWITCH_DOCKER_HOST")]
    docker_host: Option<String>,
    /// Seconds after which orphaned Docker networks, endpoints and addresses are removed [default: 60]
    #[arg(long, value_name = "S", env = "VSWITCH_DOCKER_GRACE_S")]
    docker_grace_s: Option<u32>,
    /// Do not intercept the DNS queries of Docker and Podman containers
    #[arg(long, env = "VSWITCH_NO_DNS_PROXY", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_dns_proxy: Option<bool>,
    /// Send VXLAN packets one by one, without UDP segmentation offload
    #[arg(long, env = "VSWITCH_NO_UDP_GSO", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_udp_gso: Option<bool>,
    /// Receive VXLAN packets one by one, without UDP receive offload
    #[arg(long, env = "VSWITCH_NO_UDP_GRO", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_udp_gro: Option<bool>,
    /// Do not coalesce TCP segments that are received from other hosts
    #[arg(long, env = "VSWITCH_NO_COALESCE", num_args = 0..=1, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    no_coalesce: Option<bool>,
    /// TCP address on which to serve Prometheus metrics (GET /metrics); the default IP address is 127.0.0.1 [default: only on the
    /// API socket]
    #[arg(long, value_name = "[IP:]PORT", env = "VSWITCH_METRICS_LISTEN")]
    metrics_listen: Option<MetricsAddress>,
    /// Format of the log on standard error: text or json [default: text]
    #[arg(long, value_name = "FORMAT", env = "VSWITCH_LOG_FORMAT")]
    log_format: Option<LogFormat>,
    /// Log level: error, warn, info, debug or trace [default: info]
    #[arg(long, value_name = "LEVEL", env = "VSWITCH_LOG_LEVEL")]
    log_level: Option<LogLevel>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Engine {
    Auto,
    Epoll,
    Uring,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ports {
    /// Uses `Veth` if the kernel supports it, otherwise `Tap`. A rootless daemon uses `Veth` only for some containers.
    Auto,
    Tap,
    Veth,
}

/// NAT mechanism for connections between containers and external hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Gateway {
    /// Offloads connections to the kernel where possible, and otherwise proxies them through host sockets.
    Auto,
    Sockets,
}

/// Reason shown when containers get TAP interfaces because offloads are disabled.
pub const NO_OFFLOADS: &str = "offloads are switched off (--no-tso, --no-uso)";

/// Validated settings, with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Git commit that this program was built from.
    pub commit: &'static str,
    /// Whether a parent process waits to read the daemon's process ID from its standard output.
    pub is_detached: bool,
    pub data_dir: PathBuf,
    pub socket: PathBuf,
    pub socket_group: Option<String>,
    pub node_name: Name,
    pub follows_host_name: bool,
    /// Configured address to listen on for other nodes. If `None`, an address is chosen when this node enters a cluster.
    pub listen: Option<SocketAddr>,
    /// Address at which other nodes reach this node, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
    /// Address of the VXLAN tunnel endpoint, if it differs from the address that this node advertises.
    pub vtep: Option<IpAddr>,
    pub vxlan_port: u16,
    /// Whether this node takes part only in those overlay networks that are encrypted.
    pub requires_encryption: bool,
    /// Whether a join or a new address may give unencrypted overlay networks a tunnel with a public end.
    pub allows_unencrypted: bool,
    /// Whether this node listens on the cluster-wide ports of containers on other nodes.
    pub opens_remote_ports: bool,
    /// MTU of the network between hosts, in bytes. If `None`, the smallest MTU of the routes to the other nodes is used.
    pub underlay_mtu: Option<u32>,
    pub cluster_store: Option<ClusterStore>,
    pub workers: u32,
    pub engine: Engine,
    pub ports: Ports,
    /// Default NAT mechanism, for networks that do not set one.
    pub gateway: Gateway,
    /// Whether flows to this host use the loopback interface even if the daemon runs as root.
    pub bypasses_host_firewall: bool,
    /// CPU to pin each worker to, or empty if workers are not pinned.
    pub pin_cpus: Vec<usize>,
    pub poll_us: u32,
    /// Default MTU of container interfaces, in bytes.
    pub mtu: u32,
    /// Default address pools, in the order in which they are used. If empty, the built-in pools are used.
    pub default_address_pools: Vec<AddressPool>,
    /// Gateway address and prefix length of the default network `bridge`.
    pub bip: Option<IpNet>,
    pub egress_deny: Vec<IpNet>,
    /// The destinations on Docker's bridges that containers may reach.
    pub egress_allow: Vec<IpNet>,
    pub fdb_ageing_s: u32,
    pub fdb_capacity: u32,
    /// Maximum number of flooded frames per second on each port, or `None` for no limit.
    pub storm_limit: Option<u32>,
    pub tso: bool,
    pub uso: bool,
    /// Socket of the Docker plugin. If `None`, the plugin only runs if a service manager passes a socket.
    pub docker_plugin: Option<PathBuf>,
    pub docker_host: PathBuf,
    /// The user's rootless Docker Engine, if the daemon has entered its namespaces.
    pub docker_of_user: Option<Arc<UserEngine>>,
    pub is_of_user: bool,
    pub docker_grace_s: u32,
    /// Whether Docker and Podman containers get a DNS proxy if they need one.
    pub dns_proxy: bool,
    /// Whether VXLAN packets are sent with UDP segmentation offload (GSO).
    pub udp_gso: bool,
    /// Whether VXLAN packets are received with UDP receive offload (GRO).
    pub udp_gro: bool,
    /// Whether TCP segments from tunnels are coalesced. This only has an effect with `udp_gro`.
    pub coalesce: bool,
    /// TCP address on which metrics are served, in addition to the API socket.
    pub metrics_listen: Option<SocketAddr>,
    pub log_format: LogFormat,
    pub log_level: LogLevel,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read {}: {error}; fix the problem, or specify another file with --config", path.display())]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{}: {error}", path.display())]
    Text { path: PathBuf, error: NotText },
    #[error("{}: {message}", path.display())]
    Parse { path: PathBuf, message: String },
    #[error("workers is {0}, it must be between 1 and 64")]
    Workers(u32),
    #[error("pin-cpus lists {0} CPUs for {1} workers; specify one CPU per worker")]
    PinCpus(usize, u32),
    #[error(
        "poll-us needs spare CPUs: {workers} workers need at least {needed}, but this host has {processors}; remove poll-us or use fewer workers"
    )]
    NoSpareProcessor { workers: u32, needed: usize, processors: usize },
    #[error("poll-us is {0}, it must be at most 1000000")]
    PollUs(u32),
    #[error("the settings engine=uring and no-uring conflict; remove one of them")]
    NoEngine,
    #[error("mtu is {0}, it must be between 68 and 65521 bytes")]
    Mtu(u32),
    #[error("fdb-capacity is {0}, it must be between 1 and 16777216 addresses")]
    FdbCapacity(u32),
    #[error(
        "docker-host is {0:?}, it must be the Unix socket of Docker Engine, such as unix:///var/run/docker.sock"
    )]
    DockerHost(String),
    #[error("bip is {0}, it must be an IPv4 host address with a prefix length, such as 192.168.5.1/24")]
    Bip(IpNet),
    #[error(
        "XDG_RUNTIME_DIR or HOME is not set: log in as this user, for example with machinectl shell, or specify --socket and \
         --data-dir"
    )]
    NoSession,
    #[error("data-dir and socket must not be empty")]
    EmptyPath,
    #[error(
        "node-name is {name:?}: {error}; specify a valid name with --node-name",
        error = vswitch_proto::id::ParseIdError::Name
    )]
    NodeName { name: String },
    #[error(transparent)]
    Cluster(#[from] cluster::Mistake),
}

impl Config {
    /// Returns whether the settings allow veth interfaces. With `--ports auto`, `--no-tso` and `--no-uso` rule them out, because
    /// these offloads can only be disabled on TAP interfaces.
    pub fn may_have_veth(&self) -> bool {
        match self.ports {
            Ports::Auto => self.tso && self.uso,
            Ports::Tap => false,
            Ports::Veth => true,
        }
    }

    /// Loads the settings from the arguments, the environment and the configuration file. `user_paths` holds the default paths of
    /// a rootless daemon.
    pub fn load(
        arguments: Arguments,
        user_paths: Option<&UserPaths>,
        host_name: &str,
        processors: usize,
    ) -> Result<Config, ConfigError> {
        let usual = user_paths.and_then(|user_paths| user_paths.config.clone()).filter(|path| path.exists());
        let file = arguments.config.or(usual).as_deref().map(read_file).transpose()?.unwrap_or_default();

        let usual = user_paths.map(|UserPaths { data_dir, socket, docker_host, .. }| Raw {
            data_dir: data_dir.clone(),
            socket: socket.clone(),
            docker_plugin: docker_host.is_some().then(|| DOCKER_PLUGIN.into()),
            docker_host: docker_host.as_ref().map(|path| format!("unix://{}", path.display())),
            ..Raw::default()
        });

        let raw = arguments.raw.over(file).over(usual.unwrap_or_default());
        if user_paths.is_some() && (raw.socket.is_none() || raw.data_dir.is_none()) {
            return Err(ConfigError::NoSession);
        }

        let mut config =
            Config { is_of_user: user_paths.is_some(), ..Config::check(raw, host_name, processors)? };

        // Paths must be absolute: container processes have another working directory, and their mounts are compared with these
        // paths. Entering Docker's mount namespace also changes the daemon's own working directory.
        let token_file = config.cluster_store.as_mut().and_then(|store| store.token_file.as_mut());
        let optional = config.docker_plugin.iter_mut().chain(token_file);
        for path in [&mut config.data_dir, &mut config.socket].into_iter().chain(optional) {
            *path = std::path::absolute(&*path)
                .map_err(|error| ConfigError::Read { path: path.clone(), error })?;
        }

        Ok(config)
    }

    fn check(raw: Raw, host_name: &str, processors: usize) -> Result<Config, ConfigError> {
        let name = raw.node_name.as_deref().unwrap_or(host_name);
        let node_name = name.parse().map_err(|_| ConfigError::NodeName { name: name.into() })?;
        let cluster_store = cluster::check(&raw)?;
        let bip = pools::bip(&raw)?;

        let config = Config {
            commit: "unknown",
            is_detached: false,
            data_dir: raw.data_dir.unwrap_or_else(|| "/var/lib/vswitch".into()),
            socket: raw.socket.unwrap_or_else(|| "/run/vswitch/vswitchd.sock".into()),
            socket_group: raw.socket_group,
            node_name,
            follows_host_name: raw.node_name.is_none(),
            listen: raw.listen.map(|listen| listen.0),
            advertise: raw.advertise.map(|advertise| advertise.0),
            vtep: raw.vtep.map(|vtep| vtep.to_canonical()),
            vxlan_port: raw.vxlan_port.unwrap_or(4789),
            requires_encryption: raw.require_encryption == Some(true),
            allows_unencrypted: raw.allow_unencrypted == Some(true),
            opens_remote_ports: raw.no_cluster_ports != Some(true),
            underlay_mtu: raw.underlay_mtu,
            cluster_store,
            workers: raw.workers.unwrap_or_else(|| (processors / 2).clamp(1, 4) as u32),
            engine: match (raw.engine.unwrap_or(Engine::Auto), raw.no_uring) {
                (Engine::Uring, Some(true)) => return Err(ConfigError::NoEngine),
                (Engine::Auto, Some(true)) => Engine::Epoll,
                (engine, _) => engine,
            },
            ports: raw.ports.unwrap_or(Ports::Auto),
            gateway: raw.gateway.unwrap_or(Gateway::Auto),
            bypasses_host_firewall: raw.bypass_host_firewall == Some(true),
            pin_cpus: raw.pin_cpus.unwrap_or_default(),
            poll_us: raw.poll_us.unwrap_or(0),
            mtu: raw.mtu.unwrap_or(1500),
            default_address_pools: raw.default_address_pool.unwrap_or_default(),
            bip,
            egress_deny: egress::prefixes(raw.egress_deny),
            egress_allow: egress::prefixes(raw.egress_allow),
            fdb_ageing_s: raw.fdb_ageing_s.unwrap_or(300),
            fdb_capacity: raw.fdb_capacity.unwrap_or(65_536),
            storm_limit: match raw.storm_limit {
                Some(0) => None,
                limit => limit.or(Some(20_000)),
            },
            tso: raw.no_tso != Some(true),
            uso: raw.no_uso != Some(true),
            docker_plugin: raw.docker_plugin,
            docker_host: docker_host(raw.docker_host)?,
            docker_of_user: None,
            is_of_user: false,
            docker_grace_s: raw.docker_grace_s.unwrap_or(60),
            dns_proxy: raw.no_dns_proxy != Some(true),
            udp_gso: raw.no_udp_gso != Some(true),
            udp_gro: raw.no_udp_gro != Some(true),
            coalesce: raw.no_coalesce != Some(true),
            metrics_listen: raw.metrics_listen.map(|address| address.0),
            log_format: raw.log_format.unwrap_or(LogFormat::Text),
            log_level: raw.log_level.unwrap_or(LogLevel::Info),
        };

        config.check_ranges(processors)?;
        Ok(config)
    }

    fn check_ranges(&self, processors: usize) -> Result<(), ConfigError> {
        if !(1..=64).contains(&self.workers) {
            return Err(ConfigError::Workers(self.workers));
        }
        self.check_processors(processors)?;
        if !(68..=65_521).contains(&self.mtu) {
            return Err(ConfigError::Mtu(self.mtu));
        }
        if !(1..=1 << 24).contains(&self.fdb_capacity) {
            return Err(ConfigError::FdbCapacity(self.fdb_capacity));
        }
        if self.data_dir.as_os_str().is_empty() || self.socket.as_os_str().is_empty() {
            return Err(ConfigError::EmptyPath);
        }

        Ok(())
    }

    fn check_processors(&self, processors: usize) -> Result<(), ConfigError> {
        let workers = self.workers;
        if !self.pin_cpus.is_empty() && self.pin_cpus.len() != workers as usize {
            return Err(ConfigError::PinCpus(self.pin_cpus.len(), workers));
        }
        if self.poll_us > POLL_US_MAX {
            return Err(ConfigError::PollUs(self.poll_us));
        }
        // A busy-polling worker occupies a whole CPU, and the sender and the receiver each need one more.
        let needed = workers as usize + 2;
        if self.poll_us > 0 && processors < needed {
            return Err(ConfigError::NoSpareProcessor { workers, needed, processors });
        }
        Ok(())
    }
}

impl Raw {
    /// Merges two sources of settings. Values in `self` take precedence over values in `below`.
    fn over(self, below: Raw) -> Raw {
        macro_rules! first_given {
            ($($setting:ident),*) => { Raw { $($setting: self.$setting.or(below.$setting)),* } };
        }
        first_given! {
            data_dir, socket, socket_group, node_name, listen, advertise, vtep, vxlan_port, require_encryption,
            underlay_mtu, cluster_store, join_token_file, workers, engine, no_uring, ports, gateway,
            pin_cpus, poll_us, mtu, default_address_pool, bip, egress_deny, egress_allow, fdb_ageing_s,
            fdb_capacity, storm_limit, no_tso, no_uso, docker_plugin, docker_host, docker_grace_s,
            no_udp_gso, no_udp_gro, no_coalesce, metrics_listen, log_format, log_level, no_cluster_ports,
            no_dns_proxy, allow_unencrypted, bypass_host_firewall
        }
    }
}

/// Implements `TryFrom<String>` for settings that have the same text form in the file as on the command line.
macro_rules! read_from_text {
    ($($setting:ty),*) => {$(
        impl TryFrom<String> for $setting {
            type Error = <$setting as FromStr>::Err;

            fn try_from(text: String) -> Result<$setting, Self::Error> {
                text.parse()
            }
        }
    )*};
}
read_from_text!(IpPort, RaftStore, Destination, MetricsAddress, AddressPool);

fn docker_host(url: Option<String>) -> Result<PathBuf, ConfigError> {
    let url = url.unwrap_or_else(|| "unix:///var/run/docker.sock".into());
    let path = url.strip_prefix("unix://").filter(|path| path.starts_with('/')).map(PathBuf::from);
    path.ok_or(ConfigError::DockerHost(url))
}

fn read_file(path: &Path) -> Result<Raw, ConfigError> {
    let bytes = std::fs::read(path).map_err(|error| ConfigError::Read { path: path.into(), error })?;
    let text = decode(&bytes).map_err(|error| ConfigError::Text { path: path.into(), error })?;
    toml::from_str(&text).map_err(|error| ConfigError::Parse {
        path: path.into(),
        message: toml_error::describe(&text, &error),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(super) fn load(flags: &[&str], file: Option<&str>) -> Result<Config, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("vswitchd.toml");
        let mut args = vec!["vswitchd"];
        if let Some(text) = file {
            std::fs::write(&path, text).unwrap();
            args.extend(["--config", path.to_str().unwrap()]);
        }
        args.extend(flags);
        Config::load(Arguments::try_parse_from(args).unwrap(), None, "host1", 2)
    }

    #[test]
    fn settings_have_their_defaults() {
        let config = load(&[], None).unwrap();
        assert_eq!(config.data_dir, Path::new("/var/lib/vswitch"));
        assert_eq!((config.workers, config.mtu, config.storm_limit), (1, 1500, Some(20_000)));
        assert_eq!(config.node_name.as_str(), "host1");
        assert_eq!((config.listen, config.vxlan_port, config.cluster_store), (None, 4789, None));
        assert!(config.tso && config.uso);
        assert_eq!((config.ports, config.gateway), (Ports::Auto, Gateway::Auto));
    }

    #[test]
    fn paths_are_those_of_the_working_directory() {
        let config =
            load(&["--data-dir", "data", "--socket", "/run/s", "--docker-plugin=p/vswitch.sock"], None)
                .unwrap();
        let here = std::env::current_dir().unwrap();
        assert_eq!((config.data_dir, config.socket), (here.join("data"), "/run/s".into()));
        assert_eq!(config.docker_plugin, Some(here.join("p/vswitch.sock")));
        let joining = load(
            &["--listen=10.0.0.2:7946", "--cluster-store=raft://10.0.0.1:7946", "--join-token-file=token"],
            None,
        );
        assert_eq!(joining.unwrap().cluster_store.unwrap().token_file, Some(here.join("token")));
    }

    #[test]
    fn a_flag_beats_the_file() {
        let file = "mtu = 9000\nworkers = 3\nno-tso = true\nlog-format = \"json\"\n";
        let config = load(&["--mtu", "1400", "--storm-limit", "0"], Some(file)).unwrap();
        assert_eq!((config.mtu, config.workers, config.storm_limit), (1400, 3, None));
        assert_eq!(config.log_format, LogFormat::Json);
        assert!(!config.tso && config.uso);
        assert!(load(&["--no-tso", "false"], Some(file)).unwrap().tso);
    }

    #[test]
    fn each_offload_of_tunnels_has_a_kill_switch() {
        let offloads = |flags: &[&str], file| {
            load(flags, file).map(|config| (config.udp_gso, config.udp_gro, config.coalesce)).unwrap()
        };
        assert_eq!(offloads(&[], None), (true, true, true));
        assert_eq!(offloads(&["--no-udp-gso"], None), (false, true, true));
        assert_eq!(offloads(&["--no-udp-gro"], None), (true, false, true));
        assert_eq!(offloads(&["--no-coalesce"], None), (true, true, false));
        assert_eq!(offloads(&[], Some("no-coalesce = true")), (true, true, false));
    }

    #[test]
    fn the_plugin_has_a_usual_place() {
        assert_eq!(load(&[], None).unwrap().docker_plugin, None);
        let usual = load(&["--docker-plugin"], None).unwrap();
        assert_eq!(usual.docker_plugin, Some(DOCKER_PLUGIN.into()));
        assert_eq!(usual.docker_host, Path::new("/var/run/docker.sock"));
        let other = load(&["--docker-plugin=/p.sock", "--docker-host", "unix:///d.sock"], None).unwrap();
        assert_eq!((other.docker_plugin, other.docker_host), (Some("/p.sock".into()), "/d.sock".into()));
    }

    #[test]
    fn io_uring_has_a_kill_switch() {
        let engine = |flags: &[&str], file| load(flags, file).map(|config| config.engine);
        assert_eq!(engine(&[], None).unwrap(), Engine::Auto);
        assert_eq!(engine(&["--engine", "uring"], None).unwrap(), Engine::Uring);
        assert_eq!(engine(&["--no-uring"], None).unwrap(), Engine::Epoll);
        assert_eq!(engine(&["--engine", "auto"], Some("no-uring = true")).unwrap(), Engine::Epoll);
        assert_eq!(engine(&["--no-uring", "false"], Some("engine = \"uring\"")).unwrap(), Engine::Uring);
        assert!(engine(&["--engine", "uring"], Some("no-uring = true")).is_err());
    }

    #[test]
    fn address_pools_are_written_as_docker_has_them() {
        let flags = ["--default-address-pool", "base=10.10.0.0/16,size=24", "--bip=10.9.0.1/24"];
        let config = load(&flags, Some("default-address-pool = [\"base=10.11.0.0/16,size=24\"]")).unwrap();
        let pool = AddressPool { base: "10.10.0.0/16".parse().unwrap(), size: 24 };
        assert_eq!((config.default_address_pools, config.bip), (vec![pool], "10.9.0.1/24".parse().ok()));
        let twice = ["base=10.1.0.0/16,size=24", "size=64,base=fd00::/48"];
        let flags: Vec<String> = twice.iter().map(|pool| format!("--default-address-pool={pool}")).collect();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        assert_eq!(load(&flags, None).unwrap().default_address_pools.len(), 2);
    }

    #[test]
    fn workers_poll_only_beside_spare_processors() {
        let path = |flags: &[&str], processors| {
            let arguments = Arguments::try_parse_from([&["vswitchd"], flags].concat()).unwrap();
            Config::load(arguments, None, "host1", processors)
        };
        let flags = ["--poll-us", "50", "--workers", "2", "--pin-cpus", "1,3"];
        let config = path(&flags, 4).unwrap();
        assert_eq!((config.poll_us, config.pin_cpus), (50, vec![1, 3]));
        let refused = path(&flags, 3).unwrap_err().to_string();
        assert!(refused.starts_with("poll-us needs spare CPUs: 2 workers need at least 4"), "{refused}");
    }

    #[test]
    fn mistakes_are_named() {
        for (flags, file, part) in [
            (&["--workers", "0"][..], None, "workers is 0"),
            (&["--mtu", "70000"], None, "mtu is 70000"),
            (&["--bip", "10.0.0.0/24"], None, "bip is 10.0.0.0/24"),
            (&[], Some("bip = \"010.0.0.1/24\""), "leading zeros"),
            (&[], Some("egress-deny = [\"010.0.0.0/8\"]"), "leading zeros"),
            (&[], Some("default-address-pool = [\"base=010.0.0.0/16,size=24\"]"), "not an address pool"),
            (&["--bip", "fd00::1/64"], None, "bip is fd00::1/64"),
            (&[], Some("default-address-pool = [\"base=10.0.0.1/8,size=24\"]"), "did you mean 10.0.0.0/8?"),
            (&[], Some("default-address-pool = [\"base=10.0.0.0/16,size=8\"]"), "the size 8 is not a valid"),
            (&[], Some("default-address-pool = [\"10.0.0.0/16\"]"), "neither base=PREFIX nor size"),
            (&["--docker-host", "tcp://127.0.0.1:2375"], None, "docker-host is"),
            (&["--pin-cpus", "0,1"], None, "pin-cpus lists 2 CPUs for 1 workers"),
            (&["--poll-us", "2000000"], None, "poll-us is 2000000"),
            (&["--engine", "uring", "--no-uring"], None, "engine=uring and no-uring conflict"),
            (&["--node-name", "host 1"], None, "node-name is \"host 1\": a name must start with"),
            (&[], Some("mut = 1500"), "line 1, mut: unknown key; expected one of `data-dir`"),
            (&[], Some("# size\r\n\r\nmtu = \"1400\"\r\n"), "line 3, mtu: expected a whole number"),
            (&[], Some("workers = 2\negress-deny = [\n  \"x\"]"), "line 2, egress-deny: \"x\" is neither"),
            (&[], Some("workers = 2\nmtu 1400"), "line 2: "),
        ] {
            let message = load(flags, file).unwrap_err().to_string();
            assert!(message.contains(part) && !message.contains('\n'), "{message}");
        }
    }
}
