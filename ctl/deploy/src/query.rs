//! Finds running labs and their nodes, without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::Serialize;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{Failure, NOT_FOUND, warn};
use vswitch_cli::interrupt::never;
use vswitch_lab::{HostName, Kind, labels};
use vswitch_proto::api::{ContainerSummary, Version};
use vswitch_proto::id::Name;
use vswitch_proto::text::natural_key;

use crate::coordinator::{Coordinator, check};
use crate::directory::{hosts_of, hosts_of_all};
use crate::discovery::{Discovery, NodeStatus, RESTARTED};
use crate::engine::{Engine, Runtime};
use crate::file::LabFile;
use crate::hosts::{LocalHost, message_prefix};
use crate::names::label;
use crate::ownership::Claimant;

/// Selects a lab by its name, its topology file or both. The default is the only topology file in the current directory.
pub struct Selector {
    pub name: Option<Name>,
    pub file: Option<PathBuf>,
    /// Files with the variables of a template.
    pub vars: Vec<PathBuf>,
}

/// A row of `lab ls`.
#[derive(Debug, Default, Serialize)]
pub struct LabRow {
    name: String,
    nodes: usize,
    running: usize,
    file: String,
}

/// The lab that a command operates on.
pub struct SelectedLab {
    pub name: Name,
    /// Absolute path of the topology file, or `None` if the lab was selected by name.
    pub file: Option<String>,
    /// Other hosts on which the lab may have nodes.
    pub hosts: BTreeSet<HostName>,
    /// `None` if the lab was selected by name.
    pub claimant: Option<Claimant>,
}

impl SelectedLab {
    pub fn of(here: &LocalHost, selector: &Selector) -> Result<SelectedLab, Failure> {
        Ok(SelectedLab::read(&here.hello.name, selector)?.with_recorded_hosts(here))
    }

    /// Returns the lab with only the hosts that its topology file names. `here` is the name of this host.
    fn read(here: &str, Selector { name, file, vars }: &Selector) -> Result<SelectedLab, Failure> {
        if let (Some(name), None) = (name, file) {
            return Ok(SelectedLab {
                name: name.clone(),
                file: None,
                hosts: BTreeSet::new(),
                claimant: None,
            });
        }
        let file = LabFile::find(file.as_ref(), vars)?.with_name(name.clone());
        let (lab, _) = file.read(here)?;
        let hosts = lab.hosts();
        let claimant = Some(Claimant::of_file(&file.shown(), &lab));
        Ok(SelectedLab { name: lab.name, file: Some(file.shown()), hosts, claimant })
    }

    fn with_recorded_hosts(mut self, here: &LocalHost) -> SelectedLab {
        self.hosts.extend(hosts_of(&here.labs, &self.name));
        self
    }

    /// Finds a node on this host without listing the other nodes. Returns `None` if only a search of the whole lab can tell what the
    /// name refers to, or why it may not be used.
    async fn local_node(&self, client: &Client, node: &str) -> Result<Option<NodeStatus>, Failure> {
        let mut found = containers_named(client, node).await?;
        found.retain(|container| {
            label(container, labels::LAB) == self.name.as_str() && label(container, labels::NODE) == node
        });
        let [container] = &found[..] else { return Ok(None) };

        let kind = label(container, labels::KIND);
        let is_of_other_file = self.file.as_ref().is_some_and(|file| file != label(container, labels::FILE));
        if is_of_other_file || kind == Kind::ExtContainer.as_str() {
            return Ok(None);
        }

        if container.kind == "adopted" {
            return Ok(engine_node(container).await);
        }
        Ok(Some(NodeStatus {
            name: container.names.clone(),
            container_id: container.id.clone(),
            ..NodeStatus::labeled(&container.labels)
        }))
    }

    /// Returns the lab's nodes on this host and on `hosts`. Fails if there are none.
    async fn statuses(
        &self,
        client: &Client,
        here: &LocalHost,
        hosts: BTreeSet<HostName>,
        is_quick: bool,
    ) -> Result<Vec<NodeStatus>, Failure> {
        let mut coordinator = Coordinator::for_queries(client, &here.hello, hosts, is_quick).await;
        let state = coordinator.discover(Some(&self.name), &here.hello, &never()).await?;
        if let Some(file) = &self.file {
            check(&state, &self.name, here, file, false)?;
        }

        for (host, state) in state.iter().filter(|_| !is_quick) {
            let place = message_prefix(host.as_ref());
            state.watcher_problem.iter().for_each(|problem| warn(format_args!("{place}{problem}")));
        }

        let mut statuses: Vec<NodeStatus> = state.into_values().flat_map(|state| state.statuses).collect();
        statuses.sort_by_cached_key(|status| (!status.is_own, natural_key(&status.node)));
        match coordinator.unreachable.into_values().next() {
            Some(failure) if statuses.is_empty() => Err(failure),
            None if statuses.is_empty() => Err(no_lab(&self.name)),
            failure => {
                failure.iter().for_each(warn);
                Ok(statuses)
            }
        }
    }
}

/// Lists the containers that have this name, and the lab nodes that do. vswitchd 1.0.0-rc.1 also lists all others.
pub async fn containers_named(client: &Client, name: &str) -> Result<Vec<ContainerSummary>, Failure> {
    client.fetch(Call::get(&["containers"]).query("all", "true").query("named", name)).await
}

/// Returns the Docker or Podman container whose network namespace `vswitchd` has adopted, if it still runs in that namespace.
async fn engine_node(adopted: &ContainerSummary) -> Option<NodeStatus> {
    for runtime in label(adopted, labels::RUNTIMES).split(',').filter_map(Runtime::named) {
        // The search of the whole lab reports an engine that fails.
        let Ok(found) = Engine::new(runtime).inspect(&[&adopted.names]).await else { continue };
        let mut statuses = found.into_iter().map(|found| NodeStatus::of_engine(runtime, found));
        if let Some(status) = statuses.find(|status| status.namespace == adopted.command) {
            return Some(status);
        }
    }
    None
}

/// Returns the nodes of a lab on all of its hosts.
pub async fn inspect(client: &Client, selector: &Selector) -> Result<Vec<NodeStatus>, Failure> {
    let here = LocalHost::of(client).await?;
    let lab = SelectedLab::of(&here, selector)?;
    lab.statuses(client, &here, lab.hosts.clone(), false).await
}

/// Lists the labs that were started from this host.
pub async fn list(client: &Client) -> Result<Vec<LabRow>, Failure> {
    let here = LocalHost::of(client).await?;
    let elsewhere: BTreeMap<Name, BTreeSet<HostName>> = hosts_of_all(&here.labs).into_iter().collect();
    let hosts: BTreeSet<HostName> = elsewhere.values().flatten().cloned().collect();

    let mut coordinator = Coordinator::for_queries(client, &here.hello, hosts, false).await;
    let state = coordinator.discover(None, &here.hello, &never()).await?;
    coordinator.unreachable.values().for_each(warn);

    let mut labs: BTreeMap<String, LabRow> = BTreeMap::new();
    for (host, state) in state {
        let own = here.label(host.as_ref(), "");
        for status in state.statuses.into_iter().filter(|status| status.is_own) {
            // Skip labs that were started from another host.
            let Some(file) = status.file.strip_prefix(&own) else { continue };
            let row = labs.entry(status.lab_name.clone()).or_default();
            row.nodes += 1;
            row.running += usize::from(status.is_running());
            (row.name, row.file) = (status.lab_name.clone(), file.into());
        }
    }

    let mut labs: Vec<LabRow> = labs.into_values().collect();
    labs.sort_by_cached_key(|lab| natural_key(&lab.name));
    Ok(labs)
}

/// Finds a node that can run commands. Returns the lab's name, the node, and the node's host if that is not the local host.
/// The node's status may have only what is needed to enter it: its labels, runtime, container and network namespace.
pub async fn locate(
    client: &Client,
    selector: &Selector,
    node: &str,
) -> Result<(Name, NodeStatus, Option<HostName>), Failure> {
    let version: Version = client.fetch(Call::get(&["version"])).await?;
    let lab = SelectedLab::read(&version.node_name, selector)?;
    if let Some(status) = lab.local_node(client, node).await? {
        return Ok((lab.name, status, None));
    }

    let here = LocalHost::of(client).await?;
    let lab = lab.with_recorded_hosts(&here);
    let is_node = |status: &NodeStatus| status.node == node;
    let mut statuses = lab.statuses(client, &here, BTreeSet::new(), true).await;
    if !lab.hosts.is_empty() && !statuses.as_ref().is_ok_and(|statuses| statuses.iter().any(is_node)) {
        statuses = lab.statuses(client, &here, lab.hosts.clone(), true).await;
    }
    let statuses = statuses?;

    let Some(status) = statuses.iter().find(|status| is_node(status)) else {
        let nodes: Vec<&str> = statuses.iter().map(|status| status.node.as_str()).collect();
        let message = format!("lab {} has no node {node}; its nodes are {}", lab.name, nodes.join(", "));
        return Err(Failure::new(NOT_FOUND, message));
    };

    let host = lab.hosts.into_iter().find(|host| host.as_str() == status.host);
    Ok((lab.name, status.clone(), host))
}

/// Returns a message for each lab node on this host that has restarted and has not been configured again.
pub async fn restart_problems(client: &Client) -> Result<Vec<String>, Failure> {
    let mut discovery = Discovery::of(client, None, "", []).await?;
    discovery.inspect_builtin(client).await?;
    let message = |NodeStatus { node, lab_name, file, .. }| {
        format!(
            "node {node} of lab {lab_name} has restarted and lost its configuration: run vswitchctl lab up {file}"
        )
    };
    Ok(discovery.statuses.into_iter().filter(|status| status.state == RESTARTED).map(message).collect())
}

pub fn no_lab(name: &Name) -> Failure {
    Failure::new(NOT_FOUND, format_args!("there is no lab {name}; see vswitchctl lab ls"))
}
