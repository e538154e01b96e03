//! Arguments of the commands for containers.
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

/// Names of the containers that a command works on.
#[derive(Debug, Args)]
pub struct References {
    /// Names or ids of containers
    #[arg(required = true, value_name = "CONTAINER", value_parser = NonEmptyStringValueParser::new())]
    pub containers: Vec<String>,
}

/// Networks of a new container.
#[derive(Debug, Args)]
pub struct NetworkArgs {
    /// Connect to a network [default: bridge]. Repeat for several: the first becomes eth0. With settings:
    /// name=NETWORK,ip=IP,ip6=IP,mac-address=MAC,alias=NAME,interface=NAME,rate=RATE. Use container:NAME to share the network of a
    /// container
    #[arg(long = "network", visible_alias = "net", value_name = "NETWORK")]
    pub networks: Vec<NetworkAttachment>,
    /// IPv4 address in the first network
    #[arg(long, value_name = "IP", value_parser = parse::ipv4, default_value = "", hide_default_value = true)]
    ip: Given<Ipv4Addr>,
    /// IPv6 address in the first network
    #[arg(long, value_name = "IP", value_parser = parse::ipv6, default_value = "", hide_default_value = true)]
    ip6: Given<Ipv6Addr>,
    /// MAC address in the first network
    #[arg(long, value_name = "MAC", default_value = "", hide_default_value = true)]
    mac_address: Given<MacAddr>,
    /// Additional name of the container in the first network
    #[arg(long = "network-alias", visible_alias = "net-alias", value_name = "NAME")]
    pub aliases: Vec<Name>,
    /// Name of the interface in the first network [default: eth0, or the first free one after it]
    #[arg(long, value_name = "NAME")]
    interface: Option<InterfaceName>,
    /// Limit the traffic in each direction and network, such as 100mbit; also kbit and gbit, or bit/s without a unit
    #[arg(long, value_name = "RATE")]
    pub rate: Option<Rate>,
}

/// Prefix of the name of a container whose network is shared.
const SHARED: &str = "container:";

impl NetworkArgs {
    /// Name of the container whose network is shared, if any.
    ///
    /// # Errors
    /// When there are also settings for an endpoint, or other networks.
    pub fn shared_with(&self) -> Result<Option<String>, &'static str> {
        let names = || self.networks.iter().map(|wanted| wanted.0.network.as_str());
        let Some(container) = names().find_map(|name| name.strip_prefix(SHARED)) else { return Ok(None) };
        if container.is_empty() {
            return Err("--network container:NAME requires the name of a container");
        }
        if self.networks.len() > 1 {
            return Err("conflicting options: the network of a container and other networks");
        }
        if self.rate.is_some() {
            return Err("conflicting options: rate and the network of a container");
        }
        let first = self.first();
        if first.mac.is_some() {
            return Err("conflicting options: mac-address and the network mode");
        }
        if [&first, &self.networks[0].0.endpoint].into_iter().any(|endpoint| *endpoint != Default::default())
        {
            return Err("conflicting options: an address or alias and the network of a container");
        }
        Ok(Some(container.into()))
    }

    /// Settings of the first network that have flags of their own.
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

    /// Requested networks. Settings without a network are those of `bridge`.
    ///
    /// # Errors
    /// When a setting of the first network is given in both ways.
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
                        "conflicting options: cannot specify both {flag} and that of --network"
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
    after_help = "Without -d, vswitchctl shows the output and exits with the exit code of the command. In a terminal, \
ctrl-p ctrl-q detaches: the container continues to run.\n\n\
Examples:\n  \
vswitchctl run -itd --name container1 sh\n  \
vswitchctl run --rm --network web -- ping -c 3 container1\n  \
vswitchctl run -d --name web -p 8080:80 -- busybox httpd -f -p 80\n  \
vswitchctl run -d --name db --volume ./data:/data --memory 256m --restart always -- httpd -f"
)]
pub struct RunArgs {
    /// Run the container in the background and print its id
    #[arg(short, long)]
    pub detach: bool,
    /// Keep standard input open and forward it
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    pub tty: bool,
    /// Remove the container when it exits
    #[arg(long)]
    pub rm: bool,
    /// Name of the container [default: random]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub name: Given<Name>,
    #[command(flatten)]
    pub network: NetworkArgs,
    /// Host name of the container [default: its short id]
    #[arg(short = 'h', long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// Set an environment variable; without =VALUE, use the value of the current environment
    #[arg(short, long = "env", value_name = "KEY=VALUE", value_parser = parse::environment())]
    pub env: Vec<String>,
    /// Working directory in the container
    #[arg(short, long, value_name = "DIR", value_parser = parse::any_bytes())]
    pub workdir: Option<String>,
    /// Set a label
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub labels: Vec<(String, String)>,
    /// Directory of the host to use as root file system [default: the files of the host, read-only]
    #[arg(long, value_name = "DIR")]
    pub rootfs: Option<PathBuf>,
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Forward signals to the container
    #[arg(long, action = ArgAction::Set, default_value_t = true, hide_default_value = true, value_name = "true|false")]
    pub sig_proxy: bool,
    /// Key sequence that detaches from the container
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// Command and its arguments [default: sh]
    #[arg(trailing_var_arg = true, value_name = "COMMAND", value_parser = parse::any_bytes())]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Fields of templates: .ID .Names .Command .CreatedAt .RunningFor .Status .State .Ports .Networks .Owner .Labels\n\n\
Example: vswitchctl ps -a --filter status=exited --format '{{.Names}}: {{.Status}}'"
)]
pub struct PsArgs {
    /// Show all containers, not only running ones
    #[arg(short, long)]
    pub all: bool,
    /// Only print ids
    #[arg(short, long)]
    pub quiet: bool,
    /// Do not truncate ids and commands
    #[arg(long)]
    pub no_trunc: bool,
    /// Only show containers that match: name, id (regular expressions), status, network, label, exited, before,
    /// since, health, publish, expose
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<ContainerFilter>,
    /// Only show the N containers created last, running or not
    #[arg(short = 'n', long, value_name = "N", default_value = "-1", hide_default_value = true)]
    pub last: i64,
    /// Only show the container created last, running or not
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
    /// Only look for objects of this type: container or network
    #[arg(long = "type", value_name = "TYPE", default_value = "", hide_default_value = true)]
    pub object_type: Given<ObjectType>,
    /// Names or ids of containers or networks
    #[arg(required = true, value_name = "CONTAINER|NETWORK", value_parser = NonEmptyStringValueParser::new())]
    pub names: Vec<String>,
}

/// A type of objects that `inspect` shows.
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
            _ => Err("expected container or network"),
        }
    }
}

#[derive(Debug, Args)]
pub struct AttachArgs {
    /// Key sequence that detaches from the container
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Do not attach standard input
    #[arg(long)]
    pub no_stdin: bool,
    /// Forward signals to the container
    #[arg(long, action = ArgAction::Set, default_value_t = true, hide_default_value = true, value_name = "true|false")]
    pub sig_proxy: bool,
    /// Name or id of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
}

#[derive(Debug, Args)]
#[command(after_help = "Example: vswitchctl exec -it container1 sh")]
pub struct ExecArgs {
    /// Run the command in the background and discard its output
    #[arg(short, long)]
    pub detach: bool,
    /// Keep standard input open and forward it
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    pub tty: bool,
    /// Set an environment variable; without =VALUE, use the value of the current environment
    #[arg(short, long = "env", value_name = "KEY=VALUE", value_parser = parse::environment())]
    pub env: Vec<String>,
    /// Read environment variables from a file, one per line
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
    /// User and group, by name or number [default: those of the container]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Working directory in the container
    #[arg(short, long, value_name = "DIR", value_parser = parse::any_bytes())]
    pub workdir: Option<String>,
    /// Key sequence that detaches from the command
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Name or id of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
    /// Command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_parser = parse::any_bytes())]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Follow the output until the container exits
    #[arg(short, long)]
    pub follow: bool,
    /// Only show the last N lines
    #[arg(short = 'n', long, value_name = "N", default_value = "all", value_parser = parse::tail)]
    pub tail: Tail,
    /// Only show what was written since then: 10m, 2026-01-31T12:00 in local time, 2026-01-31T12:00:00Z, or seconds since 1970
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub since: Given<Moment>,
    /// Only show what was written until then
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub until: Given<Moment>,
    /// Show the time of each line
    #[arg(short, long)]
    pub timestamps: bool,
    /// Name or id of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
}

// Also those of `restart`. A doc comment would stand in the help of both.
#[derive(Debug, Args)]
pub struct StopArgs {
    /// Seconds to wait before killing the container; -1 for no limit [default: its --stop-timeout]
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
#[command(after_help = "Example: vswitchctl update --restart unless-stopped web")]
pub struct UpdateArgs {
    /// Number of processors, such as 1.5; 0 for no limit
    #[arg(long, value_name = "NUMBER", value_parser = amounts::nano_cpus)]
    pub cpus: Option<u64>,
    /// Memory limit, such as 512m; 0 for no limit
    #[arg(short, long, value_name = "SIZE", value_parser = amounts::bytes)]
    pub memory: Option<u64>,
    /// Limit the number of processes; -1 for no limit
    #[arg(long, value_name = "NUMBER", value_parser = amounts::pids, allow_hyphen_values = true)]
    pub pids_limit: Option<u32>,
    /// Limit on the traffic in each direction and network, such as 100mbit; 0 for no limit
    #[arg(long, value_name = "RATE")]
    pub rate: Option<Rate>,
    /// Restart policy when the container exits: no, on-failure[:N], always, unless-stopped
    #[arg(long, value_name = "POLICY", value_parser = amounts::restart)]
    pub restart: Option<RestartPolicy>,
    #[command(flatten)]
    pub references: References,
}

#[derive(Debug, Args)]
pub struct RenameArgs {
    /// Name or id of the container
    #[arg(value_name = "CONTAINER", value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
    /// New name
    #[arg(value_name = "NEW_NAME")]
    pub name: Name,
}

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Name or id of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
    /// Options of ps; only -ef, the default, is supported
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
    /// Kill running containers first
    #[arg(short, long)]
    pub force: bool,
    /// Accepted for compatibility with docker; containers have no anonymous volumes to remove
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    pub references: References,
}

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("source").required(true),
    after_help = "Example: ip netns add lab && vswitchctl adopt --netns /run/netns/lab --name lab"
)]
pub struct AdoptArgs {
    /// Process in the network namespace
    #[arg(long, group = "source", value_parser = clap::value_parser!(u32).range(1..))]
    pub pid: Option<u32>,
    /// Path of the network namespace, such as /run/netns/NAME
    #[arg(long, group = "source", value_name = "PATH")]
    pub netns: Option<PathBuf>,
    /// Name of the new container
    #[arg(long)]
    pub name: Name,
    #[command(flatten)]
    pub network: NetworkArgs,
    /// Publish a port of the container on the host
    #[arg(short, long, value_name = "[[IP:]HOSTPORT:]PORT[/PROTOCOL]")]
    pub publish: Vec<Published>,
    /// Set a label
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub labels: Vec<(String, String)>,
}
