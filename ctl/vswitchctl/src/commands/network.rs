//! `vswitchctl network ...`

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use serde::Serialize;
use vswitch_proto::api::{
    Connect, Container, Created, Disconnect, Interface, Interfaces, Network, NetworkCreate,
};
use vswitch_proto::command::ROUTE_OPTION;
use vswitch_proto::command::options::OptionValues;
use vswitch_proto::text::natural_key;
use vswitch_template::Lookup;

use super::outcome::{Outcomes, print_created};
use super::{inspect, prune};
use crate::age::{as_docker, now};
use crate::args::{
    Ip, NetworkCommand, NetworkConnectArgs, NetworkCreateArgs, NetworkLsArgs, NetworkRmArgs, Subnet, flatten,
};
use crate::client::{Call, Client};
use crate::failure::{CONFLICT, Failure, print};
use crate::filter::{check_networks, network_matches};
use crate::listing::Listing;
use crate::pools::{Requested, assemble};
use crate::table::{labels_text, short_id};

const LISTING: Listing = Listing {
    columns: &[
        ("NETWORK ID", "{{.ID}}"),
        ("NAME", "{{.Name}}"),
        ("DRIVER", "{{.Driver}}"),
        ("SCOPE", "{{.Scope}}"),
        ("ENCRYPTED", r#"{{if eq .Scope "local"}}-{{else if eq .Encrypted "true"}}yes{{else}}no{{end}}"#),
    ],
    fields: "ID Name Driver Scope IPv4 IPv6 Internal Labels CreatedAt Encrypted",
    headings: &[("ID", "NETWORK ID")],
    quiet: "{{.ID}}",
};

/// A row of `network ls`. As in Docker, all fields are strings.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkRow {
    created_at: String,
    driver: String,
    encrypted: String,
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "IPv4")]
    ipv4: String,
    #[serde(rename = "IPv6")]
    ipv6: String,
    internal: String,
    /// Implements Docker's `.Label "key"` in templates.
    label: Lookup,
    labels: String,
    name: String,
    scope: String,
}

pub async fn execute(client: &Client, command: NetworkCommand) -> Result<u8, Failure> {
    match command {
        NetworkCommand::Ls(args) => ls(client, args).await,
        NetworkCommand::Create(args) => create(client, args).await,
        NetworkCommand::Inspect(args) => inspect::networks(client, &args.format, &args.networks).await,
        NetworkCommand::Rm(args) => rm(client, args).await,
        NetworkCommand::Prune(args) => prune::networks(client, args).await,
        NetworkCommand::Connect(args) => connect(client, args).await,
        NetworkCommand::Disconnect { force, network, container } => {
            let call = Call::post(&["networks", &network, "disconnect"]).query("unclaimed", "true");
            client.perform_warned(call.body(&Disconnect { container, force })).await.map(|()| 0)
        }
    }
}

async fn ls(client: &Client, args: NetworkLsArgs) -> Result<u8, Failure> {
    check_networks(&args.filters).map_err(|error| Failure::usage(format_args!("--filter: {error}")))?;
    LISTING.check(&args.format, &NetworkRow::default())?;
    let mut networks: Vec<Network> = client.fetch(Call::get(&["networks"])).await?;
    networks.retain(|network| network_matches(network, &args.filters));
    networks.sort_by_cached_key(|network| natural_key(network.name.as_str()));
    let now = now();
    let rows: Vec<NetworkRow> =
        networks.into_iter().map(|network| row(network, args.no_trunc, now.time_zone())).collect();
    print(LISTING.print(&args.format, args.quiet, &rows)?)?;
    Ok(0)
}

fn row(network: Network, no_trunc: bool, zone: &TimeZone) -> NetworkRow {
    // A third-party driver may have its own option with this name.
    let is_encrypted = network.driver == "overlay" && OptionValues::parse(&network.options).encrypted;

    NetworkRow {
        created_at: network.created.parse().map(|time| as_docker(time, zone)).unwrap_or(network.created),
        driver: network.driver,
        encrypted: is_encrypted.to_string(),
        id: if no_trunc { network.id } else { short_id(&network.id) },
        ipv4: network.enable_ipv4.to_string(),
        ipv6: network.enable_ipv6.to_string(),
        internal: network.internal.to_string(),
        labels: labels_text(&network.labels),
        label: Lookup(network.labels),
        name: network.name,
        scope: network.scope,
    }
}

async fn create(client: &Client, args: NetworkCreateArgs) -> Result<u8, Failure> {
    if args.name.as_str() == "default" {
        let message = "'default' is reserved as an alias for the bridge network; choose another name";
        return Err(Failure::new(CONFLICT, message));
    }

    let nets = |given| flatten(given).into_iter().map(|Subnet(net)| net).collect::<Vec<_>>();
    let requested = Requested {
        subnets: &nets(&args.subnets),
        gateways: &flatten(&args.gateways).into_iter().map(|Ip(ip)| ip).collect::<Vec<_>>(),
        ip_ranges: &nets(&args.ip_ranges),
        aux_addresses: &args.aux_addresses,
    };

    check_scope(args.scope.as_deref(), &args.driver)?;
    let global = args.driver == "macvlan" && matches!(args.scope.as_deref(), Some("global" | "swarm"));

    let mut options: BTreeMap<String, String> = args.options.into_iter().collect();
    if !args.routes.is_empty() {
        let routes = options.get(ROUTE_OPTION).into_iter().chain(&args.routes);
        let routes = routes.map(String::as_str).collect::<Vec<_>>().join(",");
        options.insert(ROUTE_OPTION.into(), routes);
    }

    let request = NetworkCreate {
        attachable: args.attachable,
        config_only: args.config_only,
        config_from: args.config_from.filter(|name| !name.is_empty()),
        pools: assemble(&requested).map_err(Failure::usage)?,
        name: args.name,
        ipam_driver: args.ipam_driver.filter(|name| !["", "default", "vswitch"].contains(&name.as_str())),
        ipam_options: args.ipam_options.into_iter().collect(),
        driver: Some(args.driver).filter(|driver| !driver.is_empty()),
        internal: args.internal,
        ipv6: args.ipv6,
        wire: args.wire,
        global,
        options,
        labels: args.labels.into_iter().collect(),
    };

    let created: Created = client.fetch(Call::post(&["networks"]).body(&request)).await?;
    print_created(&created)
}

/// Checks that Docker's `--scope` flag matches the scope of the driver.
fn check_scope(scope: Option<&str>, driver: &str) -> Result<(), Failure> {
    let fits = match scope {
        None | Some("") => true,
        Some("local") => driver != "overlay",
        Some("global" | "swarm") => ["overlay", "macvlan"].contains(&driver),
        Some(_) => false,
    };
    if fits {
        return Ok(());
    }
    Err(Failure::usage("--scope: bridge networks are local, overlay networks (-d overlay) are global"))
}

async fn rm(client: &Client, args: NetworkRmArgs) -> Result<u8, Failure> {
    let mut outcomes = Outcomes::default();
    for name in args.networks {
        let remove = Call::delete(&["networks", &name]).query("force", &args.force.to_string());
        match client.perform(remove).await {
            Ok(()) => print(format!("{name}\n"))?,
            Err(failure) if args.force && failure.is_not_found() => {}
            failed => outcomes.note(failed)?,
        }
    }
    Ok(outcomes.code())
}

async fn connect(client: &Client, args: NetworkConnectArgs) -> Result<u8, Failure> {
    let endpoint = args.endpoint();
    let call = Call::post(&["networks", &args.network, "connect"]);
    let is_host = args.container == "host";
    client.perform_warned(call.body(&Connect { container: args.container, endpoint })).await?;
    if is_host {
        print_host(client, &args.network).await?;
    }
    Ok(0)
}

/// Prints the host's address on a network, and the commands that let the host resolve the network's DNS names.
async fn print_host(client: &Client, network: &str) -> Result<(), Failure> {
    // `host` may be the name of an ordinary container.
    let connected: Container = client.fetch(Call::get(&["containers", "host"])).await?;
    if connected.kind != "host" {
        return Ok(());
    }

    let network: Network = client.fetch(Call::get(&["networks", network])).await?;
    let found: Interfaces = client.fetch(Call::get(&["containers", "host", "interfaces"])).await?;
    let is_it = |interface: &&Interface| interface.network_id.to_string() == network.id;
    let Some(interface) = found.interfaces.iter().find(is_it) else { return Ok(()) };

    let addresses: Vec<String> =
        interface.addresses.iter().map(|address| address.address.addr().to_string()).collect();
    let name = &interface.name;
    let domain = &network.name;
    if addresses.is_empty() {
        return print(format!("The host has the interface {name}. Set its addresses with: ip addr add\n"));
    }

    let mut text = format!("The host has the address {} on {name}.\n", addresses.join(" and "));
    if let Some(server) = interface.name_server {
        text += &format!(
            "To resolve names such as web.{domain} on the host with systemd-resolved, run:\n  \
             resolvectl dns {name} {server}\n  resolvectl domain {name} '~{domain}'\n\
             If .{domain} is also a public domain, these commands hide it from the host.\n"
        );
    }
    print(text)
}
