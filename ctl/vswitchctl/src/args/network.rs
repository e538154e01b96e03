//! Arguments of `vswitchctl network ...`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use vswitch_proto::api::EndpointConfig;
use vswitch_proto::command::Rate;
use vswitch_proto::id::{InterfaceName, MacAddr, Name};

use super::management::PruneArgs;
use super::parse::{self, EndpointOption, Given, Ip, Subnet};
use super::pflag::{Strings, flatten};
use crate::filter::NetworkFilter;
use crate::listing::{ItemFormat, ListFormat};

#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// List networks
    #[command(
        visible_alias = "list",
        after_help = "ENCRYPTED shows whether vswitch encrypts a network's traffic between hosts. It is - for a local network.\n\n\
Template fields: .ID .Name .Driver .Scope .IPv4 .IPv6 .Internal .Labels .CreatedAt .Encrypted\n\n\
Example: vswitchctl network ls --filter type=custom --format 'table {{.Name}}\\t{{.Driver}}'"
    )]
    Ls(NetworkLsArgs),
    /// Create a network
    #[command(
        after_help = "Prints the ID of the new network. Without --subnet, the next free subnet is used. By default, bridge \
networks start at 10.113.0.0/16 and overlay networks at 10.0.0.0/24.\n\n\
Examples:\n  \
vswitchctl network create web\n  \
vswitchctl network create --subnet 10.1.0.0/24 --gateway 10.1.0.254 --ip-range 10.1.0.128/25 web\n  \
vswitchctl network create --ipv6 --subnet 10.1.0.0/16 --subnet fd00:1::/64 web\n  \
vswitchctl network create --internal --label team=a web\n  \
vswitchctl network create --subnet 10.1.0.0/16 --route 10.9.0.0/16=10.1.0.7 web\n  \
vswitchctl network create -o vswitch.rate=100mbit -o vswitch.isolate=on guests\n  \
vswitchctl network create -d macvlan -o parent=eth0 lan\n  \
vswitchctl network create -d overlay web\n  \
vswitchctl network create -d overlay -o encrypted web\n  \
vswitchctl network create -d overlay -o vxlan.id=5000 -o vxlan.remote=192.0.2.7 web\n  \
vswitchctl network create --wire -o com.docker.network.driver.mtu=9500 r1-r2\n  \
vswitchctl network create --ipam-driver null lan"
    )]
    Create(NetworkCreateArgs),
    /// Display detailed information on one or more networks
    #[command(after_help = "Example: vswitchctl network inspect --format '{{json .Containers}}' bridge")]
    Inspect(NetworkInspectArgs),
    /// Remove one or more networks
    #[command(
        visible_alias = "remove",
        after_help = "A network cannot be removed while a container or a Docker Engine uses it."
    )]
    Rm(NetworkRmArgs),
    /// Remove all networks that no container or Docker Engine uses
    Prune(PruneArgs),
    /// Connect a container to a network
    #[command(
        after_help = "Adds an interface to the container, even while it is running. Use 'host' as the container name to connect \
the host itself, unless a container has that name. Containers on the network can then also reach the host's services.\n\n\
Examples:\n  \
vswitchctl network connect --ip 10.1.0.9 --alias db web container2\n  \
vswitchctl network connect --interface eth1 r1-r2 r1\n  \
vswitchctl network connect web host"
    )]
    Connect(NetworkConnectArgs),
    /// Disconnect a container from a network
    Disconnect {
        /// Force the disconnection, even if the container does not exist or does not respond
        #[arg(short, long)]
        force: bool,
        /// Name or ID of the network
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        network: String,
        /// Name or ID of the container
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        container: String,
    },
}

#[derive(Debug, Args)]
pub struct NetworkLsArgs {
    /// Only display network IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Filter the output by name or id (regular expressions), driver, label, scope, type=builtin|custom or dangling=true|false
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<NetworkFilter>,
    /// Output format: table, 'table TEMPLATE', json or a Go template
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
    pub format: ListFormat,
}

#[derive(Debug, Args)]
pub struct NetworkCreateArgs {
    /// Network driver: bridge (this host only), overlay (all hosts in the cluster), macvlan (the LAN of -o parent) or the name of
    /// a Docker network plugin
    #[arg(short, long, default_value = "bridge")]
    pub driver: String,
    /// Subnet in CIDR format; at most one for IPv4 and one for IPv6
    #[arg(long = "subnet", value_name = "CIDR")]
    pub subnets: Vec<Strings<Subnet>>,
    /// Gateway address for the subnet [default: the first address of the subnet]
    #[arg(long = "gateway", value_name = "IP")]
    pub gateways: Vec<Strings<Ip>>,
    /// Allocate container addresses from this sub-range of the subnet
    #[arg(long = "ip-range", value_name = "CIDR")]
    pub ip_ranges: Vec<Strings<Subnet>>,
    /// Reserve an address so that it is not assigned to a container
    #[arg(long = "aux-address", value_name = "NAME=IP", value_parser = parse::aux_address)]
    pub aux_addresses: Vec<(String, IpAddr)>,
    /// Add a route to every container. The next hop is a container on the network, or the network's gateway
    #[arg(long = "route", value_name = "CIDR=IP")]
    pub routes: Vec<String>,
    /// Restrict external access to the network; containers get no default route
    #[arg(long)]
    pub internal: bool,
    /// Enable IPv6
    #[arg(long)]
    pub ipv6: bool,
    /// Create a wire: a point-to-point link between two containers that has no addresses and passes every frame
    #[arg(long, conflicts_with_all = ["subnets", "gateways", "ip_ranges", "aux_addresses", "routes", "ipv6"])]
    pub wire: bool,
    /// Set a label on the network
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub labels: Vec<(String, String)>,
    /// Accepted for compatibility with Docker; every network is attachable
    #[arg(long)]
    pub attachable: bool,
    /// Create a configuration-only network, for use with --config-from
    #[arg(long)]
    pub config_only: bool,
    /// Copy the subnets, options and labels from a configuration-only network
    #[arg(long, value_name = "NETWORK")]
    pub config_from: Option<String>,
    /// Network scope: local for bridge, global or swarm for overlay, and either for macvlan
    #[arg(long)]
    pub scope: Option<String>,
    /// IP address management (IPAM) driver: default (vswitchd), null (no addresses), dhcp (with -o parent) or the name of a
    /// Docker IPAM plugin
    #[arg(long, value_name = "DRIVER")]
    pub ipam_driver: Option<String>,
    /// Set an IPAM driver option
    #[arg(long = "ipam-opt", value_name = "KEY=VALUE", value_parser = parse::key_value)]
    pub ipam_options: Vec<(String, String)>,
    /// Set a network driver option
    #[arg(short = 'o', long = "opt", value_name = "KEY=VALUE", value_parser = parse::key_value)]
    pub options: Vec<(String, String)>,
    /// Name of the network
    pub name: Name,
}

#[derive(Debug, Args)]
pub struct NetworkInspectArgs {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT", default_value = "json", hide_default_value = true)]
    pub format: ItemFormat,
    /// Accepted for compatibility with Docker and ignored; all details are always shown
    #[arg(short, long)]
    verbose: bool,
    /// Names or IDs of networks
    #[arg(required = true, value_name = "NETWORK", value_parser = NonEmptyStringValueParser::new())]
    pub networks: Vec<String>,
}

#[derive(Debug, Args)]
pub struct NetworkRmArgs {
    /// Do not fail if a network does not exist. Also remove the network if its driver plugin is permanently unavailable, and
    /// clean up after a Docker Engine that no longer exists on this host
    #[arg(short, long)]
    pub force: bool,
    /// Names or IDs of networks
    #[arg(required = true, value_name = "NETWORK", value_parser = NonEmptyStringValueParser::new())]
    pub networks: Vec<String>,
}

#[derive(Debug, Args)]
pub struct NetworkConnectArgs {
    /// IPv4 address [default: the next free address]
    #[arg(long, value_name = "IP", value_parser = parse::ipv4, default_value = "", hide_default_value = true)]
    ip: Given<Ipv4Addr>,
    /// IPv6 address
    #[arg(long, value_name = "IP", value_parser = parse::ipv6, default_value = "", hide_default_value = true)]
    ip6: Given<Ipv6Addr>,
    /// MAC address [default: 02:42 followed by the IPv4 address]
    #[arg(long, value_name = "MAC", default_value = "", hide_default_value = true)]
    mac_address: Given<MacAddr>,
    /// Add a DNS alias for the container on this network
    #[arg(long = "alias", value_name = "NAME")]
    aliases: Vec<Strings<Name>>,
    /// Interface name inside the container [default: the first unused name of eth0, eth1, ...]
    #[arg(long, value_name = "NAME")]
    interface: Option<InterfaceName>,
    /// Limit the bandwidth in each direction, such as 100mbit. The units are kbit, mbit and gbit; a plain number is bit/s
    #[arg(long, value_name = "RATE")]
    rate: Option<Rate>,
    /// Set an endpoint option: vswitch.rate=RATE (same as --rate) or com.docker.network.endpoint.ifname=NAME (same as
    /// --interface)
    #[arg(long = "driver-opt", value_name = "KEY=VALUE")]
    driver_options: Vec<EndpointOption>,
    /// Name or ID of the network
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub network: String,
    /// Name or ID of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
}

impl NetworkConnectArgs {
    /// Returns the settings for the new endpoint.
    pub fn endpoint(&self) -> EndpointConfig {
        let mut endpoint = EndpointConfig {
            ipv4: self.ip.0,
            ipv6: self.ip6.0,
            mac: self.mac_address.0,
            aliases: flatten(&self.aliases),
            ..EndpointConfig::default()
        };
        self.driver_options.iter().cloned().for_each(|option| option.set(&mut endpoint));
        if let Some(rate) = self.rate {
            parse::limit(&mut endpoint, rate);
        }
        endpoint.interface = self.interface.clone().or(endpoint.interface);
        endpoint
    }
}
