//! Arguments of the container commands.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgAction, ArgGroup, Args};
use vswitch_proto::api::{EndpointConfig, RunNetwork};
use vswitch_proto::command::{Rate, RestartPolicy};
use vswitch_proto::id::{InterfaceName, MacAddr, Name};

use super::amounts;
use super::parse::{self, Given, NetworkAttachment, Tail};
use super::ports::Published;
use super::settings::SettingsArgs;
use crate::detach::DetachKeys;
use crate::filter::ContainerFilter;
use crate::listing::{ItemFormat, ListFormat};
use crate::moment::Moment;

/// The containers that a command operates on.
#[derive(Debug, Args)]
pub struct References {
    /// Names or IDs of containers
    #[arg(required = true, value_name = "CONTAINER", value_parser = NonEmptyStringValueParser::new())]
    pub containers: Vec<String>,
}

/// Network flags for a new container.
#[derive(Debug, Args)]
pub struct NetworkArgs {
    /// Connect the container to a network [default: bridge]. Repeat the flag for more networks; the first becomes eth0. The long
    /// form is name=NETWORK,ip=IP,ip6=IP,mac-address=MAC,alias=NAME,interface=NAME,rate=RATE. Use container:NAME to share another
    /// container's network namespace
    #[arg(long = "network", visible_alias = "net", value_name = "NETWORK")]
    pub networks: Vec<NetworkAttachment>,
    /// IPv4 address on the first network
    #[arg(long, value_name = "IP", value_parser = parse::ipv4, default_value = "", hide_default_value = true)]
    ip: Given<Ipv4Addr>,
    /// IPv6 address on the first network
    #[arg(long, value_name = "IP", value_parser = parse::ipv6, default_value = "", hide_default_value = true)]
    ip6: Given<Ipv6Addr>,
    /// MAC address on the first network
    #[arg(long, value_name = "MAC", default_value = "", hide_default_value = true)]
    mac_address: Given<MacAddr>,
    /// Add a DNS alias for the container on the first network
    #[arg(long = "network-alias", visible_alias = "net-alias", value_name = "NAME")]
    pub aliases: Vec<Name>,
    /// Interface name on the first network [default: the first unused name of eth0, eth1, ...]
    #[arg(long, value_name = "NAME")]
    interface: Option<InterfaceName>,
    /// Limit the bandwidth per network and direction, such as 100mbit. The units are kbit, mbit and gbit; a plain number is bit/s
    #[arg(long, value_name = "RATE")]
    pub rate: Option<Rate>,
}

/// Prefix of a `--network` value that names a container whose network namespace is to be shared.
const SHARED: &str = "container:";

impl NetworkArgs {
    /// Returns the name of the container given as `--network container:NAME`, if any.
    ///
    /// # Errors
    /// When it is combined with endpoint settings or other networks.
    pub fn shared_with(&self) -> Result<Option<String>, &'static str> {
        let names = || self.networks.iter().map(|wanted| wanted.0.network.as_str());
        let Some(container) = names().find_map(|name| name.strip_prefix(SHARED)) else { return Ok(None) };

        if container.is_empty() {
            return Err("--network container:NAME requires the name of a container");
        }
        if self.networks.len() > 1 {
            return Err(
                "conflicting options: --network container:NAME cannot be combined with other networks",
            );
        }
        if self.rate.is_some() {
            return Err("conflicting options: --network container:NAME cannot be combined with --rate");
        }

        let first = self.first();
        if first.mac.is_some() {
            return Err("conflicting options: mac-address and the network mode");
        }
        if [&first, &self.networks[0].0.endpoint].into_iter().any(|endpoint| *endpoint != Default::default())
        {
            return Err(
                "conflicting options: --network container:NAME cannot be combined with an address or alias",
            );
        }

        Ok(Some(container.into()))
    }

    /// Returns the settings for the first network that come from separate flags, such as `--ip`.
    fn first(&self) -> EndpointConfig {
        EndpointConfig {
            ipv4: self.ip.0,
            ipv6: self.ip6.0,
            mac: self.mac_address.0,
            aliases: self.aliases.clone(),
            interface: self.interface.clone(),
            ..EndpointConfig::default()
        }
    }

    /// Returns the requested networks. If there are endpoint flags but no `--network`, they apply to `bridge`.
    ///
    /// # Errors
    /// When a setting for the first network is given both as a flag and inside `--network`.
    pub fn attachments(&self) -> Result<Vec<RunNetwork>, String> {
        let given = self.networks.iter().map(|wanted| &wanted.0).filter(|wanted| !wanted.network.is_empty());
        let mut networks: Vec<RunNetwork> = given.cloned().collect();
        let flags = self.first();
        if networks.is_empty() && (flags != EndpointConfig::default() || self.rate.is_some()) {
            networks.push(RunNetwork { network: "bridge".into(), ..RunNetwork::default() });
        }

        if let Some(RunNetwork { endpoint, .. }) = networks.first_mut() {
            for (flag, is_given_twice) in [
                ("--ip", flags.ipv4.is_some() && endpoint.ipv4.is_some()),
                ("--ip6", flags.ipv6.is_some() && endpoint.ipv6.is_some()),
                ("--mac-address", flags.mac.is_some() && endpoint.mac.is_some()),
                ("--network-alias", !flags.aliases.is_empty() && !endpoint.aliases.is_empty()),
                ("--interface", flags.interface.is_some() && endpoint.interface.is_some()),
            ] {
                if is_given_twice {
                    return Err(format!(
                        "conflicting options: cannot specify both {flag} and the same setting in --network"
                    ));
                }
            }

            endpoint.ipv4 = flags.ipv4.or(endpoint.ipv4);
            endpoint.ipv6 = flags.ipv6.or(endpoint.ipv6);
            endpoint.mac = flags.mac.or(endpoint.mac);
            endpoint.aliases.extend(flags.aliases);
            endpoint.interface = flags.interface.or(endpoint.interface.take());
        }

        for RunNetwork { endpoint, .. } in &mut networks {
            if let Some(rate) = self.rate.filter(|_| endpoint.ingress.is_none()) {
                parse::limit(endpoint, rate);
            }
        }
        Ok(networks)
    }
}

#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    after_help = "Unlike docker run, this command takes no image: the first argument is the command to run. Without -d, \
vswitchctl prints the command's output and exits with its exit code. In a terminal, press ctrl-p ctrl-q to detach and leave the \
container running.\n\n\
Examples:\n  \
vswitchctl run -itd --name container1 sh\n  \
vswitchctl run --rm --network web -- ping -c 3 container1\n  \
vswitchctl run -d --name web -p 8080:80 -- busybox httpd -f -p 80 -h /tmp\n  \
vswitchctl run -d --network web --ip 10.1.0.7 --rootfs /srv/alpine -- httpd -f -h /tmp\n  \
vswitchctl run -d --name job --volume ./data:/data --memory 256m --restart always -- /data/job.sh"
)]
pub struct RunArgs {
    /// Run the container in the background and print its ID
    #[arg(short, long)]
    pub detach: bool,
    /// Keep standard input open and forward it to the container
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Automatically remove the container when it exits
    #[arg(long)]
    pub rm: bool,
    /// Assign a name to the container [default: a random name]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub name: Given<Name>,
    #[command(flatten)]
    pub network: NetworkArgs,
    /// Container host name [default: the short container ID]
    #[arg(short = 'h', long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// Set an environment variable; without =VALUE, the value is taken from your environment
    #[arg(short, long = "env", value_name = "KEY=VALUE", value_parser = parse::environment())]
    pub env: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", value_parser = parse::any_bytes())]
    pub workdir: Option<String>,
    /// Set a label on the container
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub labels: Vec<(String, String)>,
    /// Host directory to use as the root filesystem; / shows all of the host's files, read-only [default: the host's system directories]
    #[arg(long, value_name = "DIR")]
    pub rootfs: Option<PathBuf>,
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Forward received signals to the container [default: true]
    #[arg(long, action = ArgAction::Set, default_value_t = true, hide_default_value = true, value_name = "true|false")]
    pub sig_proxy: bool,
    /// Key sequence for detaching from the container
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// Command to run, and its arguments [default: sh]
    #[arg(trailing_var_arg = true, value_name = "COMMAND", value_parser = parse::any_bytes())]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Template fields: .ID .Names .Command .CreatedAt .RunningFor .Status .State .Ports .Networks .Owner .Labels\n\n\
Example: vswitchctl ps -a --filter status=exited --format '{{.Names}}: {{.Status}}'"
)]
pub struct PsArgs {
    /// Show all containers (by default, only running containers are shown)
    #[arg(short, long)]
    pub all: bool,
    /// Only display container IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Filter the output by name or id (regular expressions), status, network, label, exited, before, since, health, publish or
    /// expose
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<ContainerFilter>,
    /// Show the N most recently created containers (includes all states)
    #[arg(short = 'n', long, value_name = "N", default_value = "-1", hide_default_value = true)]
    pub last: i64,
    /// Show the most recently created container (includes all states)
    #[arg(short, long)]
    pub latest: bool,
    /// Output format: table, 'table TEMPLATE', json or a Go template
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
    pub format: ListFormat,
}

#[derive(Debug, Args)]
#[command(after_help = "Example: vswitchctl inspect --format '{{.NetworkSettings.Networks}}' container2")]
pub struct InspectArgs {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT", default_value = "json", hide_default_value = true)]
    pub format: ItemFormat,
    /// Only inspect objects of this type: container or network
    #[arg(long = "type", value_name = "TYPE", default_value = "", hide_default_value = true)]
    pub object_type: Given<ObjectType>,
    /// Names or IDs of containers or networks
    #[arg(required = true, value_name = "CONTAINER|NETWORK", value_parser = NonEmptyStringValueParser::new())]
    pub names: Vec<String>,
}

/// The type of object to `inspect`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectType {
    Container,
    Network,
}

impl FromStr for ObjectType {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ObjectType, &'static str> {
        match text {
            "container" => Ok(ObjectType::Container),
            "network" => Ok(ObjectType::Network),
            _ => Err("expected 'container' or 'network'"),
        }
    }
}

#[derive(Debug, Args)]
#[command(after_help = "Press ctrl-p ctrl-q to detach and leave the container running.")]
pub struct AttachArgs {
    /// Key sequence for detaching from the container
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Do not attach standard input
    #[arg(long)]
    pub no_stdin: bool,
    /// Forward received signals to the container [default: true]
    #[arg(long, action = ArgAction::Set, default_value_t = true, hide_default_value = true, value_name = "true|false")]
    pub sig_proxy: bool,
    /// Name or ID of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
}

#[derive(Debug, Args)]
#[command(after_help = "Example: vswitchctl exec -it container1 sh")]
pub struct ExecArgs {
    /// Run the command in the background and discard its output
    #[arg(short, long)]
    pub detach: bool,
    /// Keep standard input open and forward it to the command
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Set an environment variable; without =VALUE, the value is taken from your environment
    #[arg(short, long = "env", value_name = "KEY=VALUE", value_parser = parse::environment())]
    pub env: Vec<String>,
    /// Read environment variables from a file, one per line
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
    /// User and group to run as, by name or ID [default: the container's user and group]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", value_parser = parse::any_bytes())]
    pub workdir: Option<String>,
    /// Key sequence for detaching from the command
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Name or ID of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
    /// Command to run, and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_parser = parse::any_bytes())]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "By default, the last 100 MB of a container's output are kept. To change this, see --log-opt in 'vswitchctl \
run --help'.\n\n\
Examples:\n  \
vswitchctl logs -f -n 20 web\n  \
vswitchctl logs --since 10m web"
)]
pub struct LogsArgs {
    /// Follow the log output until the container exits
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, value_name = "N", default_value = "all", value_parser = parse::tail)]
    pub tail: Tail,
    /// Show logs since a time: relative (10m), local (2026-01-31T12:00), UTC (2026-01-31T12:00:00Z) or a Unix timestamp
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub since: Given<Moment>,
    /// Show logs before a time, in the same formats as --since
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub until: Given<Moment>,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
    /// Name or ID of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
}

// Arguments of both `stop` and `restart`. This is not a doc comment because clap would show it in the help of both commands.
#[derive(Debug, Args)]
pub struct StopArgs {
    /// Seconds to wait before killing the container; -1 to wait indefinitely [default: the container's --stop-timeout]
    #[arg(
        short = 't',
        long,
        visible_alias = "timeout",
        value_name = "SECONDS",
        value_parser = amounts::timeout_s,
        allow_hyphen_values = true
    )]
    pub time: Option<u32>,
    #[command(flatten)]
    pub references: References,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
vswitchctl update --restart unless-stopped web\n  \
vswitchctl update --rate 10mbit web")]
#[command(
    after_help = "For a virtual machine, --memory, --disk-size and a whole number of --cpus change the guest at its next start."
)]
pub struct UpdateArgs {
    /// New size of a virtual machine's disk, such as 40g. A disk cannot shrink
    #[arg(long, value_name = "SIZE", value_parser = super::disk_size)]
    pub disk_size: Option<u64>,
    /// Number of CPUs, such as 1.5; 0 for unlimited
    #[arg(long, value_name = "NUMBER", value_parser = amounts::nano_cpus)]
    pub cpus: Option<u64>,
    /// Memory limit, such as 512m; 0 for unlimited
    #[arg(short, long, value_name = "SIZE", value_parser = amounts::bytes)]
    pub memory: Option<u64>,
    /// Maximum number of processes; -1 for unlimited
    #[arg(long, value_name = "NUMBER", value_parser = amounts::pids, allow_hyphen_values = true)]
    pub pids_limit: Option<u32>,
    /// Limit the bandwidth per network and direction, such as 100mbit; 0 for unlimited
    #[arg(long, value_name = "RATE")]
    pub rate: Option<Rate>,
    /// Restart policy to apply when the container exits: no, on-failure[:N], always or unless-stopped
    #[arg(long, value_name = "POLICY", value_parser = amounts::restart)]
    pub restart: Option<RestartPolicy>,
    #[command(flatten)]
    pub references: References,
}

#[derive(Debug, Args)]
pub struct RenameArgs {
    /// Name or ID of the container
    #[arg(value_name = "CONTAINER", value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
    /// New name for the container
    #[arg(value_name = "NEW_NAME")]
    pub name: Name,
}

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Name or ID of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
    /// Options for ps; only -ef (the default) is supported
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub options: Vec<String>,
}

#[derive(Debug, Args)]
pub struct KillArgs {
    /// Signal to send, by name or number
    #[arg(short, long, default_value = "KILL", value_parser = parse::signal)]
    pub signal: String,
    #[command(flatten)]
    pub references: References,
}

#[derive(Debug, Args)]
pub struct RmArgs {
    /// Force the removal of a running container by killing it
    #[arg(short, long)]
    pub force: bool,
    /// Accepted for compatibility with Docker and ignored; containers have no anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    pub references: References,
}

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("source").required(true),
    after_help = "Use this command to connect a network namespace that another program created. It is then listed as a container.\n\n\
Examples:\n  \
ip netns add lab && vswitchctl adopt --netns /run/netns/lab --name lab\n  \
vswitchctl adopt --pid 4711 --name db -p 8080:80"
)]
pub struct AdoptArgs {
    /// ID of a process whose network namespace to adopt
    #[arg(long, group = "source", value_parser = clap::value_parser!(u32).range(1..))]
    pub pid: Option<u32>,
    /// Path of the network namespace to adopt, such as /run/netns/NAME
    #[arg(long, group = "source", value_name = "PATH")]
    pub netns: Option<PathBuf>,
    /// Name for the new container
    #[arg(long)]
    pub name: Name,
    #[command(flatten)]
    pub network: NetworkArgs,
    /// Publish a container's port to the host
    #[arg(short, long, value_name = "[[IP:]HOSTPORT:]PORT[/PROTOCOL]")]
    pub publish: Vec<Published>,
    /// Set a label on the container
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub labels: Vec<(String, String)>,
}
