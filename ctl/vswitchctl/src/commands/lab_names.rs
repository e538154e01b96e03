//! Lets commands take the short name of a lab node in place of the name of its container.

use std::slice::from_mut;

use crate::args::{
    Command, ContainerCommand, FlowCommand, NetworkCommand, ObjectType, PortCommand, TraceArgs, Verb,
    VmCommand,
};
use crate::client::Client;
use crate::failure::Failure;

pub async fn resolve(client: &Client, command: &mut Command) -> Result<(), Failure> {
    for name in names_to_remove(command) {
        vswitch_deploy::refuse_node_as_id(client, name).await?;
    }

    if let Command::Trace(args) = command {
        return resolve_trace(client, args).await;
    }

    let takes_networks = matches!(command, Command::Capture(_) | Command::Inspect(_));
    for name in names(command) {
        vswitch_deploy::resolve_node(client, if takes_networks { "objects" } else { "containers" }, name)
            .await?;
    }
    Ok(())
}

/// Resolves the destination as the sender would, which in a lab with `routes: auto` gives the address of a link.
async fn resolve_trace(client: &Client, args: &mut TraceArgs) -> Result<(), Failure> {
    vswitch_deploy::resolve_node(client, "containers", &mut args.from).await?;
    let Some(to) = &mut args.to else { return Ok(()) };

    match vswitch_deploy::address_in_hosts_file(client, &args.from, to).await {
        Some(address) => *to = address.to_string(),
        None => vswitch_deploy::resolve_node(client, "containers", to).await?,
    }
    Ok(())
}

fn names_to_remove(command: &Command) -> &[String] {
    match command {
        Command::Verb(Verb::Rm(args)) | Command::Container(ContainerCommand::Verb(Verb::Rm(args))) => {
            &args.references.containers
        }
        Command::Vm(VmCommand::Rm { vms, .. }) => vms,
        _ => &[],
    }
}

/// Returns the arguments that name containers. `rm` is left out, because scripts run it to make sure that a name is free.
fn names(command: &mut Command) -> &mut [String] {
    match command {
        Command::Verb(verb) | Command::Container(ContainerCommand::Verb(verb)) => match verb {
            Verb::Start(references) | Verb::Wait(references) => &mut references.containers,
            Verb::Stop(args) | Verb::Restart(args) => &mut args.references.containers,
            Verb::Kill(args) => &mut args.references.containers,
            Verb::Update(args) => &mut args.references.containers,
            Verb::Attach(args) => from_mut(&mut args.container),
            Verb::Exec(args) => from_mut(&mut args.container),
            Verb::Logs(args) => from_mut(&mut args.container),
            Verb::Rename(args) => from_mut(&mut args.container),
            Verb::Top(args) => from_mut(&mut args.container),
            Verb::Run(_) | Verb::Create(_) | Verb::Adopt(_) | Verb::Rm(_) => &mut [],
        },
        Command::Container(ContainerCommand::Inspect { references, .. })
        | Command::Vm(VmCommand::Start(references) | VmCommand::SshConfig(references)) => {
            &mut references.containers
        }
        Command::Vm(VmCommand::Stop(args)) => &mut args.references.containers,
        Command::Vm(VmCommand::Console(args)) => from_mut(&mut args.container),
        Command::Container(ContainerCommand::Port { container, .. })
        | Command::Network(NetworkCommand::Disconnect { container, .. }) => from_mut(container),
        Command::Network(NetworkCommand::Connect(args)) => from_mut(&mut args.container),
        Command::Port(args) => match &mut args.command {
            Some(PortCommand::Add { container, .. } | PortCommand::Rm { container, .. }) => {
                from_mut(container)
            }
            _ => args.container.as_mut_slice(),
        },
        Command::Forward(args) => from_mut(&mut args.container),
        Command::Flow(FlowCommand::Ls { container, .. }) => container.as_mut_slice(),
        Command::Capture(args) => args.of.as_mut_slice(),
        Command::Inspect(args) if !matches!(args.object_type.0, Some(ObjectType::Network)) => &mut args.names,
        _ => &mut [],
    }
}
