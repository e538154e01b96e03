//! `vswitchctl lab`: executes the plans that `vswitch_lab` computes.
//!
//! `up` and `down` implement the two commands that make changes, and `graph` draws a topology file. `file` finds the topology
//! file, and `directory` locks the lab.
//!
//! Each host of a lab runs a `part`. On that host, `survey` finds what already exists, `making` and `removal` run the steps of
//! each stage, and `engine` calls `docker` and `podman`. Across hosts, `sites` coordinates the parts, `remote` connects to other
//! hosts over ssh, and `copying` transfers the nodes' files.

mod copying;
mod directory;
mod down;
mod engine;
mod file;
mod graph;
mod making;
mod part;
mod remote;
mod removal;
mod sites;
mod stages;
mod survey;
mod up;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::path::PathBuf;

use serde::Serialize;
use vswitch_lab::HostName;
use vswitch_proto::id::Name;
use vswitch_proto::text::natural_key;

use super::run;
use crate::args::{Command, LabCommand, LabExecArgs, Verb, parse_from};
use crate::client::Client;
use crate::failure::{FAILED, Failure, NOT_FOUND, print, warn};
use crate::interrupt::never;
use crate::listing::{ListFormat, Listing};
use directory::{hosts_of, hosts_of_all};
use engine::Engine;
use file::LabFile;
use sites::{Here, Sites, check};
use survey::Member;

const NODES: Listing = Listing {
    columns: &[
        ("NODE", "{{.node}}"),
        ("KIND", "{{.kind}}"),
        ("IMAGE", "{{if .image}}{{.image}}{{else}}-{{end}}"),
        ("STATE", "{{.state}}"),
        ("IPV4 ADDRESS", "{{if .ipv4_address}}{{.ipv4_address}}{{else}}-{{end}}"),
        ("IPV6 ADDRESS", "{{if .ipv6_address}}{{.ipv6_address}}{{else}}-{{end}}"),
        ("CONTAINER", "{{.name}}"),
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
    ],
    fields: FIELDS,
    headings: HEADINGS,
    quiet: "{{.node}}",
};

const FIELDS: &str = "lab_name node name container_id kind image state ipv4_address ipv6_address file host";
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

/// A row of `lab ls`.
#[derive(Debug, Default, Serialize)]
struct LabRow {
    name: String,
    nodes: usize,
    running: usize,
    file: String,
}

pub async fn execute(client: Client, command: LabCommand) -> Result<u8, Failure> {
    match command {
        LabCommand::Up(args) => up::execute(client, args).await,
        LabCommand::Down { lab, force } => down::execute(client, lab, force).await,
        LabCommand::Ls { quiet, format } => ls(&client, quiet, &format).await,
        LabCommand::Inspect { lab, format } => {
            NODES.check(&format, &Member::default())?;
            let here = Here::of(&client).await?;
            let lab = Wanted::of(&here, lab.name.as_ref(), lab.source.path())?;
            show(&lab.members(&client, &here, lab.hosts.clone()).await?, &format)
        }
        LabCommand::Graph(args) => graph::execute(args),
        LabCommand::Exec(args) => exec(&client, args).await,
        LabCommand::Part { .. } => part::serve(client).await,
    }
}

/// The lab that a command operates on.
struct Wanted {
    name: Name,
    /// Absolute path of the topology file, or `None` if the lab was selected by name.
    file: Option<String>,
    /// Other hosts on which the lab may have nodes.
    hosts: BTreeSet<HostName>,
}

impl Wanted {
    fn of(here: &Here, name: Option<&Name>, file: Option<&PathBuf>) -> Result<Wanted, Failure> {
        if let Some(name) = name {
            return Ok(Wanted { name: name.clone(), file: None, hosts: hosts_of(&here.labs, name) });
        }
        let file = LabFile::find(file)?;
        let (lab, _) = file.read(&here.hello.name)?;
        let hosts = hosts_of(&here.labs, &lab.name).into_iter().chain(lab.hosts()).collect();
        Ok(Wanted { name: lab.name, file: Some(file.shown()), hosts })
    }

    /// Returns the lab's nodes on this host and on `hosts`. Fails if there are none.
    async fn members(
        &self,
        client: &Client,
        here: &Here,
        hosts: BTreeSet<HostName>,
    ) -> Result<Vec<Member>, Failure> {
        let mut sites = Sites::connect(client, &here.hello, None, BTreeSet::new(), hosts, &never()).await;
        let seen = sites.look(Some(&self.name), &here.hello, &never()).await?;
        if let Some(file) = &self.file {
            check(&seen, &self.name, here, file)?;
        }
        let mut members: Vec<Member> = seen.into_values().flat_map(|seen| seen.members).collect();
        members.sort_by_cached_key(|member| (!member.is_own, natural_key(&member.node)));
        match sites.silent.into_values().next() {
            Some(failure) if members.is_empty() => Err(failure),
            None if members.is_empty() => Err(no_lab(&self.name)),
            failure => {
                failure.iter().for_each(warn);
                Ok(members)
            }
        }
    }
}

async fn ls(client: &Client, quiet: bool, format: &ListFormat) -> Result<u8, Failure> {
    LABS.check(format, &LabRow::default())?;
    let here = Here::of(client).await?;
    let elsewhere: BTreeMap<Name, BTreeSet<HostName>> = hosts_of_all(&here.labs).into_iter().collect();
    let hosts: BTreeSet<HostName> = elsewhere.values().flatten().cloned().collect();
    let mut sites = Sites::connect(client, &here.hello, None, BTreeSet::new(), hosts, &never()).await;
    let seen = sites.look(None, &here.hello, &never()).await?;
    sites.silent.values().for_each(warn);
    let mut labs: BTreeMap<String, LabRow> = BTreeMap::new();
    for (host, seen) in seen {
        let own = here.label(host.as_ref(), "");
        for member in seen.members.into_iter().filter(|member| member.is_own) {
            // Skip labs that were started from another host.
            let Some(file) = member.file.strip_prefix(&own) else { continue };
            let row = labs.entry(member.lab_name.clone()).or_default();
            row.nodes += 1;
            row.running += usize::from(member.is_running());
            (row.name, row.file) = (member.lab_name.clone(), file.into());
        }
    }
    let mut labs: Vec<LabRow> = labs.into_values().collect();
    labs.sort_by_cached_key(|lab| natural_key(&lab.name));
    print(LABS.print(format, quiet, &labs)?)?;
    Ok(0)
}

async fn exec(client: &Client, mut args: LabExecArgs) -> Result<u8, Failure> {
    if args.encoded {
        let words = std::iter::once(&mut args.node).chain(&mut args.command);
        for word in words {
            *word = remote::decode(word).ok_or_else(|| {
                Failure::usage("invalid encoding; --encoded is only for internal use by lab exec")
            })?;
        }
    }
    let here = Here::of(client).await?;
    let lab = Wanted::of(&here, args.name.as_ref(), args.topology.as_ref())?;
    let is_node = |member: &Member| member.node == args.node;
    let mut members = lab.members(client, &here, BTreeSet::new()).await;
    if !lab.hosts.is_empty() && !members.as_ref().is_ok_and(|members| members.iter().any(is_node)) {
        members = lab.members(client, &here, lab.hosts.clone()).await;
    }
    let members = members?;
    let Some(member) = members.iter().find(|member| is_node(member)) else {
        let nodes: Vec<&str> = members.iter().map(|member| member.node.as_str()).collect();
        let message =
            format!("lab {} has no node {}; its nodes are {}", lab.name, args.node, nodes.join(", "));
        return Err(Failure::new(NOT_FOUND, message));
    };
    let is_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    if let Some(host) = lab.hosts.iter().find(|host| host.as_str() == member.host) {
        return remote::exec(host, &lab.name, &args.node, &args.command, is_terminal);
    }
    let flags = if is_terminal { "-it" } else { "-i" };
    if let Some(runtime) = member.runtime {
        return Engine::new(runtime).exec(flags, &member.name, &args.command);
    }
    let words = ["vswitchctl", "exec", flags, &member.name, "--"].into_iter().map(String::from);
    match parse_from(words.chain(args.command)).map(|cli| cli.command) {
        Ok(Command::Verb(Verb::Exec(args))) => run::exec(client, args).await,
        _ => Err(Failure::usage("the command cannot be passed to the node")),
    }
}

fn no_lab(name: &Name) -> Failure {
    Failure::new(NOT_FOUND, format_args!("there is no lab {name}; see vswitchctl lab ls"))
}

fn show(members: &[Member], format: &ListFormat) -> Result<u8, Failure> {
    let is_one = members.iter().all(|member| member.host == members[0].host);
    let listing = if is_one { NODES } else { NODES_OF_HOSTS };
    print(listing.print(format, false, members)?)?;
    Ok(0)
}

/// Prefixes a failure's message with the name of the object that it concerns.
fn about(what: &str, failure: &Failure) -> Failure {
    Failure::new(failure.code().max(FAILED), format_args!("{what}: {failure}"))
}
