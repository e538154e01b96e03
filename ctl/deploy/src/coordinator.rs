//! Coordinates the hosts of a lab, which run each stage in parallel. The host on which the user runs the command is called the
//! first host.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::JoinSet;
use vswitch_cli::client::Client;
use vswitch_cli::failure::{CONFLICT, Failure};
use vswitch_cli::interrupt::{Stop, interrupted, never, stopped};
use vswitch_lab::HostName;
use vswitch_lab::plan::{Found, Hosts, Plan, Step};
use vswitch_proto::id::Name;

use crate::agent::Agent;
use crate::discovery::NodeStatus;
use crate::disk_owner::is_gone;
use crate::hosts::{LocalHost, message_prefix};
use crate::protocol::{Hello, HostState, Request, Response};
use crate::remote::Remote;

#[derive(Debug)]
enum Connection {
    Local(Box<Agent>),
    Remote(Box<Remote>),
}

#[derive(Debug)]
pub struct Coordinator {
    connections: Hosts<Connection>,
    /// The hosts named in the topology file, if a lab is being created.
    named: BTreeSet<HostName>,
    /// Hosts that are unreachable or have failed, with the error for each.
    pub unreachable: BTreeMap<HostName, Failure>,
    /// Host names that turned out to reach an already connected host, each mapped to the name in use for that host. The value
    /// `None` means the local host.
    aliases: BTreeMap<HostName, Option<HostName>>,
}

impl Coordinator {
    /// Connects to the other hosts of a lab in parallel. `named` are the hosts in the topology file, and `known` are the hosts
    /// recorded by earlier commands.
    pub async fn connect(
        agent: Agent,
        here: &Hello,
        named: BTreeSet<HostName>,
        known: BTreeSet<HostName>,
        stop: &Stop,
    ) -> Coordinator {
        let connections = [(None, Connection::Local(Box::new(agent)))].into();
        let mut unreachable = BTreeMap::new();
        let mut connecting = JoinSet::new();
        for host in named.union(&known).cloned() {
            let stop = stop.clone();
            connecting.spawn(async move {
                let connected = tokio::select! {
                    connected = Remote::connect(host.clone()) => connected,
                    () = stopped(stop) => Err(interrupted()),
                };
                (host, connected)
            });
        }

        let mut remotes = Vec::new();
        while let Some(done) = connecting.join_next().await {
            match done.expect("it does not panic") {
                (host, Ok(remote)) => remotes.push((!named.contains(&host), host, remote)),
                (host, Err(failure)) => drop(unreachable.insert(host, failure)),
            }
        }

        // If a host is reachable under several names, prefer the name in the topology file.
        remotes.sort_by(|(one, host, _), (two, other, _)| (one, host).cmp(&(two, other)));
        let mut coordinator = Coordinator { connections, named, unreachable, aliases: BTreeMap::new() };
        let mut nodes: BTreeMap<String, Option<HostName>> = [(here.node.clone(), None)].into();
        for (_, host, remote) in remotes {
            let node = remote.hello.node.clone();
            match nodes.get(&node).filter(|_| !node.is_empty()) {
                Some(same) => drop(coordinator.aliases.insert(host, same.clone())),
                None => {
                    nodes.insert(node, Some(host.clone()));
                    coordinator.connections.insert(Some(host), Connection::Remote(Box::new(remote)));
                }
            }
        }

        coordinator
    }

    /// Connects to `hosts` for a command that changes nothing. With `is_quick`, restarted local nodes may appear as running.
    pub async fn for_queries(
        client: &Client,
        here: &Hello,
        hosts: BTreeSet<HostName>,
        is_quick: bool,
    ) -> Coordinator {
        let mut agent = Agent::new(client.clone(), None, None);
        agent.is_quick = is_quick;
        Coordinator::connect(agent, here, BTreeSet::new(), hosts, &never()).await
    }

    /// Checks that the hosts in the topology file are distinct members of the same cluster, which links between hosts require.
    pub fn check_cluster(&self, here: &Hello) -> Result<(), Failure> {
        for host in &self.named {
            match self.aliases.get(host) {
                Some(None) => {
                    let message =
                        format!("host {host} is the local host; omit it, or use the name {}", here.name);
                    return Err(Failure::usage(message));
                }
                Some(Some(other)) => {
                    let message =
                        format!("hosts {other} and {host} are the same host; use only one of the names");
                    return Err(Failure::usage(message));
                }
                None => {}
            }

            let Some(Connection::Remote(remote)) = self.connections.get(&Some(host.clone())) else {
                continue;
            };
            let cluster = &remote.hello.cluster;
            if cluster.is_empty() || *cluster != here.cluster {
                let message = format!(
                    "host {host} is not in the same cluster as this host, which a multi-host lab requires; see vswitchctl \
                     cluster join"
                );
                return Err(Failure::new(CONFLICT, message));
            }
        }
        Ok(())
    }

    /// Returns the connected hosts that have an earlier [revision](crate::protocol::REVISION) of the protocol than this one.
    pub fn older(&self, here: &Hello, revision: u32) -> BTreeSet<HostName> {
        let older = self.hellos(here).filter(|(_, hello)| hello.revision < revision);
        older.filter_map(|(host, _)| host.clone()).collect()
    }

    /// Returns the greeting of each connected host.
    fn hellos<'a>(&'a self, here: &'a Hello) -> impl Iterator<Item = (&'a Option<HostName>, &'a Hello)> {
        self.connections.iter().map(move |(host, connection)| match connection {
            Connection::Local(_) => (host, here),
            Connection::Remote(remote) => (host, &remote.hello),
        })
    }

    /// The [largest MTU](Hello::tunnel_mtu) of each host that reports one.
    pub fn tunnel_mtus(&self, here: &Hello) -> Hosts<u32> {
        self.hellos(here).filter_map(|(host, hello)| Some((host.clone(), hello.tunnel_mtu?))).collect()
    }

    /// Whether this host or a host in the topology file refuses unencrypted links.
    pub fn requires_encryption(&self, here: &Hello) -> bool {
        let is_used = |host: &Option<HostName>| host.as_ref().is_none_or(|host| self.named.contains(host));
        self.hellos(here).any(|(host, hello)| hello.requires_encryption && is_used(host))
    }

    /// Returns the hosts that may still have nodes or networks of a lab. These are the hosts that reported some in `state`, plus
    /// the `known` hosts that could not be queried.
    pub fn occupied(&self, state: &Hosts<HostState>, known: BTreeSet<HostName>) -> BTreeSet<HostName> {
        let is_unseen =
            |host: &HostName| !state.contains_key(&Some(host.clone())) && !self.aliases.contains_key(host);
        occupied(state).into_iter().chain(known.into_iter().filter(is_unseen)).collect()
    }

    /// Returns the other hosts that are connected.
    pub fn others(&self) -> impl Iterator<Item = &HostName> {
        self.connections.keys().flatten()
    }

    /// Sends each host its request and payload in parallel, and returns each host's result.
    async fn try_ask(
        &mut self,
        requests: Hosts<(Request, Vec<u8>)>,
        stop: &Stop,
    ) -> Hosts<Result<Response, Failure>> {
        let mut asked = JoinSet::new();
        for (host, (request, bytes)) in requests {
            let Some(mut connection) = self.connections.remove(&host) else { continue };
            let stop = stop.clone();
            asked.spawn(async move {
                let answer = match &mut connection {
                    Connection::Local(agent) => agent.answer(request, bytes, &stop).await,
                    Connection::Remote(remote) => remote.ask(&request, bytes, &stop).await,
                };
                (host, connection, answer)
            });
        }

        let mut answers = Hosts::new();
        while let Some(done) = asked.join_next().await {
            let (host, connection, answer) = done.expect("it does not panic");
            self.connections.insert(host.clone(), connection);
            answers.insert(host, answer);
        }
        answers
    }

    /// Sends each host its request in parallel.
    ///
    /// # Errors
    /// When any request fails. The first failure is returned after all hosts have responded.
    pub async fn ask(&mut self, requests: Hosts<(Request, Vec<u8>)>, stop: &Stop) -> Result<(), Failure> {
        self.try_ask(requests, stop).await.into_values().try_for_each(|answer| answer.map(drop))
    }

    /// Queries the connected hosts for the existing nodes and networks of one lab, or of all labs. A remote host that fails is
    /// moved to `unreachable`.
    pub async fn discover(
        &mut self,
        lab: Option<&Name>,
        here: &Hello,
        stop: &Stop,
    ) -> Result<Hosts<HostState>, Failure> {
        let discover = || Request::Discover { lab: lab.cloned(), first: here.name.clone() };
        let request = |host: &Option<HostName>| (host.clone(), (discover(), Vec::new()));
        let requests = self.connections.keys().map(request).collect();

        let mut all = Hosts::new();
        for (host, answer) in self.try_ask(requests, stop).await {
            let mut state = match (answer, &host) {
                (Ok(Response::State(state)), _) => state,
                (Ok(_), _) => HostState::default(),
                (Err(failure), Some(host)) => {
                    self.connections.remove(&Some(host.clone()));
                    self.unreachable.insert(host.clone(), failure);
                    continue;
                }
                (Err(failure), None) => return Err(failure),
            };

            for status in &mut state.statuses {
                status.host = host.as_ref().map_or(here.name.as_str(), HostName::as_str).into();
                status.is_own = !status.file.is_empty();
            }

            // Another host may have an unrelated lab with the same name, started either there or from a third host.
            let is_foreign = |status: &NodeStatus| {
                status.is_own
                    && status.file.strip_prefix(&here.name).is_none_or(|file| !file.starts_with(':'))
            };
            if let Some(host) = &host
                && lab.is_some()
                && state.statuses.iter().any(is_foreign)
            {
                (state.found, state.has_disks, state.disks) = (Found::default(), false, None);
                // If the topology file uses that host, keep the other lab's nodes in the result, so that the conflict error can
                // name the other lab's topology file.
                if !self.named.contains(host) {
                    state.statuses.clear();
                }
            }

            all.insert(host, state);
        }
        Ok(all)
    }

    /// Runs the plans of all hosts, one stage at a time. The steps of every stage that was started are added to `started`, even if
    /// the stage fails.
    pub async fn run_steps(
        &mut self,
        plans: &Hosts<Plan>,
        started: &mut Hosts<Vec<Step>>,
        stop: &Stop,
    ) -> Result<(), Failure> {
        for stage in stages(plans) {
            for (host, steps) in &stage {
                started.entry(host.clone()).or_default().extend(steps.iter().cloned());
            }
            self.ask(requests(stage), stop).await?;
        }
        Ok(())
    }

    /// Runs removal plans on all hosts. Continues after a failure, so that as much as possible is removed.
    pub async fn remove(&mut self, plans: &Hosts<Plan>) -> Result<(), Failure> {
        let mut result = Ok(());
        for stage in stages(plans) {
            result = result.and(self.ask(requests(stage), &never()).await);
        }
        result
    }

    /// Closes the connections, and waits until every host has finished.
    pub async fn close(self, lab: &Name) -> Result<(), Failure> {
        let mut closing = JoinSet::new();
        let mut result = Ok(());
        for connection in self.connections.into_values() {
            match connection {
                Connection::Local(mut agent) => result = agent.end(lab).await,
                Connection::Remote(remote) => drop(closing.spawn(remote.close())),
            }
        }
        closing.join_all().await;
        result
    }
}

/// Regroups the hosts' plans by stage. Each stage lists only the hosts that have steps in it.
fn stages(plans: &Hosts<Plan>) -> Vec<Hosts<Vec<Step>>> {
    let count = plans.values().map(Vec::len).max().unwrap_or(0);
    let stage = |n: usize| -> Hosts<Vec<Step>> {
        let steps = |(host, plan): (&Option<HostName>, &Plan)| {
            let steps = plan.get(n).filter(|steps| !steps.is_empty())?;
            Some((host.clone(), steps.clone()))
        };
        plans.iter().filter_map(steps).collect()
    };
    (0..count).map(stage).collect()
}

fn requests(stage: Hosts<Vec<Step>>) -> Hosts<(Request, Vec<u8>)> {
    stage.into_iter().map(|(host, steps)| (host, (Request::Run(steps), Vec::new()))).collect()
}

/// Returns the existing nodes and networks of each host, in the form that the planner uses.
pub fn found(state: &Hosts<HostState>) -> Hosts<Found> {
    state.iter().map(|(host, state)| (host.clone(), state.found.clone())).collect()
}

/// Returns the other hosts that hold part of a lab.
fn occupied(state: &Hosts<HostState>) -> BTreeSet<HostName> {
    let has_some = |HostState { found, has_disks, has_kept_impairments, .. }: &HostState| {
        *has_disks
            || *has_kept_impairments
            || !found.nodes.is_empty()
            || found.networks.keys().any(|name| !found.is_overlay(name))
    };
    state.iter().filter(|(_, state)| has_some(state)).filter_map(|(host, _)| host.clone()).collect()
}

/// Checks that the existing lab was created from this topology file, which may have moved. Applying a different file would remove its nodes.
/// If the command `deletes_disks`, a missing file is not proof enough that it has moved here.
pub fn check(
    state: &Hosts<HostState>,
    lab: &Name,
    here: &LocalHost,
    file: &str,
    deletes_disks: bool,
) -> Result<(), Failure> {
    for (host, HostState { statuses, .. }) in state {
        let own = here.label(host.as_ref(), file);
        let prefix = here.label(host.as_ref(), "");
        let is_other = |status: &&NodeStatus| {
            let loses_disk = deletes_disks && status.kind == vswitch_lab::Kind::Vm.as_str();
            status.is_own
                && status.file != own
                && (loses_disk || !status.file.strip_prefix(&prefix).is_some_and(is_gone))
        };

        let Some(NodeStatus { file: other, .. }) = statuses.iter().find(is_other) else { continue };
        let place = message_prefix(host.as_ref());
        let message = format!(
            "{place}a lab named {lab} already exists, created from {other}; rename your lab, or take that one over with \
             a plain 'lab up' once its file is gone, or delete the lab and the disks that it owns with vswitchctl lab down --name {lab}"
        );
        return Err(Failure::new(CONFLICT, message));
    }
    Ok(())
}
