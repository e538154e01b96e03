//! `vswitchctl port`: shows a container's published ports, or the switch's ports.

use vswitch_proto::api::{Container, PortBinding};
use vswitch_proto::command::ContainerPort;
use vswitch_proto::id::Name;

use super::switch::ports;
use crate::args::PortArgs;
use crate::client::{Call, Client};
use crate::failure::{Failure, NOT_FOUND, print};
use crate::ports::join;

pub async fn execute(client: &Client, args: PortArgs) -> Result<u8, Failure> {
    let PortArgs { command, container, port } = args;
    if let Some(command) = command {
        return ports(client, command).await;
    }
    published(client, &container.unwrap_or_default(), port).await
}

/// Prints a container's published ports. With `port`, prints only the host addresses on which that port is published.
pub async fn published(client: &Client, reference: &str, port: Option<ContainerPort>) -> Result<u8, Failure> {
    let container: Container = client.fetch(Call::get(&["containers", reference])).await?;
    let mut places = Vec::new();
    for (name, bindings) in &container.network_settings.ports {
        // The daemon always writes these keys in a form that parses.
        let Ok(from) = crate::args::container_port(name) else { continue };
        if port.is_none_or(|port| port == from) {
            places.extend(bindings.iter().flatten().map(|binding| (from, binding)));
        }
    }

    if let Some(port) = port.filter(|_| places.is_empty()) {
        let message = format_args!("no public port '{port}' published for {reference}");
        return Err(Failure::new(NOT_FOUND, message));
    }

    places.sort_by_key(|(from, PortBinding { host_ip, host_port, .. })| {
        (*from, host_ip.clone(), host_port.parse::<u16>().ok())
    });

    let line = |(from, binding): &(ContainerPort, &PortBinding)| {
        let place = join(&binding.host_ip, &binding.host_port);
        let nodes: Vec<&str> = binding.nodes.iter().map(Name::as_str).collect();
        let nodes = if nodes.is_empty() { String::new() } else { format!(" on {}", nodes.join(", ")) };
        if port.is_some() { format!("{place}\n") } else { format!("{from} -> {place}{nodes}\n") }
    };
    print(places.iter().map(line).collect::<String>())?;
    Ok(0)
}
