//! `vswitchctl lab`: passes the arguments to `vswitch_deploy` and prints the results.

mod graph;

use std::io::IsTerminal;

use vswitch_deploy::vm::{Login, TIMEOUT_S};
use vswitch_deploy::{LabFile, LabRow, NodeStatus, Selector, UpOptions};
use vswitch_lab::Kind;
use vswitch_proto::api::Run;

use super::outcome::Outcomes;
use super::run;
use crate::args::{Command, LabArgs, LabCheckArgs, LabCommand, LabExecArgs, LabUpArgs, Verb, parse_from};
use crate::client::Client;
use crate::failure::{Failure, print};
use crate::listing::{ListFormat, Listing};

/// The last column of both tables of nodes. It is left out if the lab has no such addresses.
const LINK_ADDRESSES: (&str, &str) =
    ("LINK ADDRESSES", r#"{{if .link_addresses}}{{join .link_addresses ","}}{{else}}-{{end}}"#);

const NODES: Listing = Listing {
    columns: &[
        ("NODE", "{{.node}}"),
        ("KIND", "{{.kind}}"),
        ("IMAGE", "{{if .image}}{{.image}}{{else}}-{{end}}"),
        ("STATE", "{{.state}}"),
        ("IPV4 ADDRESS", "{{if .ipv4_address}}{{.ipv4_address}}{{else}}-{{end}}"),
        ("IPV6 ADDRESS", "{{if .ipv6_address}}{{.ipv6_address}}{{else}}-{{end}}"),
        ("CONTAINER", "{{.name}}"),
        LINK_ADDRESSES,
    ],
    fields: FIELDS,
    headings: HEADINGS,
    quiet: "{{.node}}",
};

/// Table layout for the nodes of a multi-host lab.
const NODES_OF_HOSTS: Listing = Listing {
    columns: &[
        ("NODE", "{{.node}}"),
        ("HOST", "{{.host}}"),
        ("KIND", "{{.kind}}"),
        ("IMAGE", "{{if .image}}{{.image}}{{else}}-{{end}}"),
        ("STATE", "{{.state}}"),
        ("IPV4 ADDRESS", "{{if .ipv4_address}}{{.ipv4_address}}{{else}}-{{end}}"),
        ("CONTAINER", "{{.name}}"),
        LINK_ADDRESSES,
    ],
    fields: FIELDS,
    headings: HEADINGS,
    quiet: "{{.node}}",
};

const FIELDS: &str =
    "lab_name node name container_id kind image state ipv4_address ipv6_address link_addresses file host";
const HEADINGS: &[(&str, &str)] = &[("name", "CONTAINER")];

const LABS: Listing = Listing {
    columns: &[
        ("NAME", "{{.name}}"),
        ("NODES", "{{.nodes}}"),
        ("RUNNING", "{{.running}}"),
        ("FILE", "{{.file}}"),
    ],
    fields: "name nodes running file",
    headings: &[],
    quiet: "{{.name}}",
};

pub async fn execute(client: Client, command: LabCommand) -> Result<u8, Failure> {
    match command {
        LabCommand::Up(LabUpArgs { source, name, strict, reconfigure, runtime, format }) => {
            NODES.check(&format, &NodeStatus::default())?;
            let file = LabFile::find(source.path(), &source.vars)?.with_name(name);
            let options = UpOptions { file, strict, reconfigure, runtime, parse_run };
            show(&vswitch_deploy::up(client, options).await?, &format)
        }
        LabCommand::Check(args) => check(args),
        LabCommand::Down { lab, force, cleanup } => {
            let name = vswitch_deploy::down(client, &selector(lab), force, cleanup).await?;
            print(format!("{name}\n")).map(|()| 0)
        }
        LabCommand::Ls { quiet, format } => {
            LABS.check(&format, &LabRow::default())?;
            print(LABS.print(&format, quiet, &vswitch_deploy::list(&client).await?)?).map(|()| 0)
        }
        LabCommand::Inspect { lab, format } => {
            NODES.check(&format, &NodeStatus::default())?;
            show(&vswitch_deploy::inspect(&client, &selector(lab)).await?, &format)
        }
        LabCommand::Graph(args) => graph::execute(args),
        LabCommand::Exec(args) => exec(&client, args).await,
        LabCommand::Run(args) => {
            let selector = Selector { file: args.topology, vars: Vec::new(), name: args.name };
            vswitch_deploy::run(&client, &selector, &args.node, &args.command).await
        }
        LabCommand::Watch { .. } => vswitch_deploy::watch(client, parse_run).await,
        LabCommand::Part { .. } => vswitch_deploy::serve(client, parse_run).await,
    }
}

fn check(args: LabCheckArgs) -> Result<u8, Failure> {
    let mut paths: Vec<_> = args.files.iter().chain(&args.topology).map(Some).collect();
    if paths.is_empty() {
        paths.push(None);
    }
    let mut outcomes = Outcomes::default();
    for path in paths {
        outcomes.note(LabFile::find(path, &args.vars).and_then(|file| {
            let lab = file.check(args.strict)?;
            print(format!("{}: lab {} is valid\n", file.shown(), lab.name))
        }))?;
    }
    Ok(outcomes.code())
}

fn selector(args: LabArgs) -> Selector {
    Selector { file: args.source.path().cloned(), vars: args.source.vars, name: args.name }
}

/// Builds the request for a node by passing its arguments through the parser of `vswitchctl run`.
fn parse_run(words: Vec<String>) -> Result<Run, Failure> {
    let parsed = parse_from(std::iter::once("vswitchctl".to_owned()).chain(words));
    match parsed.map(|cli| cli.command) {
        Ok(Command::Verb(Verb::Run(args))) => run::unresolved_request(args),
        Ok(_) => Err(Failure::usage("its settings cannot be converted to a run command")),
        Err(error) => {
            let message = error.to_string();
            let first = message.lines().next().unwrap_or_default();
            Err(Failure::usage(first.strip_prefix("error: ").unwrap_or(first)))
        }
    }
}

async fn exec(client: &Client, args: LabExecArgs) -> Result<u8, Failure> {
    let LabExecArgs { target: mut args, encoded } = args;
    if encoded {
        let words = std::iter::once(&mut args.node).chain(&mut args.command);
        for word in words {
            *word = vswitch_deploy::decode(word);
        }
    }

    let selector = Selector { file: args.topology, vars: Vec::new(), name: args.name };
    let (lab, status, host) = vswitch_deploy::locate(client, &selector, &args.node).await?;
    let is_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();

    if let Some(host) = host {
        return vswitch_deploy::exec_over_ssh(&host, &lab, &args.node, &args.command, is_terminal);
    }

    if status.kind == Kind::Vm.as_str() {
        // Quote the words, so that the guest's shell passes them on unchanged, as `exec` does in a container.
        let command = args.command.iter().map(|word| format!("'{}'", word.replace('\'', "'\\''"))).collect();
        let options = vec![if is_terminal { "-t" } else { "-T" }.into()];
        let login =
            Login { vm: status.container_id, user: "root".into(), options, command, timeout_s: TIMEOUT_S };
        return vswitch_deploy::vm::ssh(client, login).await;
    }

    let flags = if is_terminal { "-it" } else { "-i" };
    if let Some(runtime) = status.runtime {
        return vswitch_deploy::Engine::new(runtime).exec(flags, &status.name, &args.command);
    }

    let words = ["vswitchctl", "exec", flags, &status.container_id, "--"].into_iter().map(String::from);
    match parse_from(words.chain(args.command)).map(|cli| cli.command) {
        Ok(Command::Verb(Verb::Exec(args))) => run::exec(client, args).await,
        _ => Err(Failure::usage("the command cannot be passed to the node")),
    }
}

fn show(statuses: &[NodeStatus], format: &ListFormat) -> Result<u8, Failure> {
    let is_one = statuses.iter().all(|status| status.host == statuses[0].host);
    let mut listing = if is_one { NODES } else { NODES_OF_HOSTS };
    if statuses.iter().all(|status| status.link_addresses.is_empty()) {
        listing.columns = &listing.columns[..listing.columns.len() - 1];
    }
    print(listing.print(format, false, statuses)?)?;
    Ok(0)
}
