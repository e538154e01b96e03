//! Coordinates the hosts of a lab, which run each stage in parallel. The host on which the user runs the command is called the
//! first host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use tokio::task::JoinSet;
use vswitch_lab::HostName;
use vswitch_lab::plan::{Found, Hosts, Plan, Step};
use vswitch_proto::api::Info;
use vswitch_proto::id::Name;

use super::directory::{Directory, labs};
use super::part::{Answer, Hello, Part, Request, Seen};
use super::remote::Remote;
use super::survey::Member;
use crate::client::{Call, Client};
use crate::failure::{CONFLICT, Failure};
use crate::interrupt::{Stop, interrupted, never, stopped};

/// Information about the local host.
#[derive(Debug)]
pub struct Here {
    pub hello: Hello,
    pub info: Info,
    /// The directory that holds the state of this user's labs.
    pub labs: PathBuf,
}

impl Here {
    pub async fn of(client: &Client) -> Result<Here, Failure> {
        let info: Info = client.fetch(Call::get(&["info"])).await?;
        Ok(Here { hello: Hello::of(&info), labs: labs(&info)?, info })
    }

    /// Returns the value of the `lab.file` label for lab nodes on `host`: the topology file's path, prefixed with the local
    /// host's name if `host` is remote.
    pub fn label(&self, host: Option<&HostName>, file: &str) -> String {
        if host.is_some() { self.shared_label(file) } else { file.into() }
    }

    /// Returns the value of the `lab.file` label for nodes and networks that other hosts can see. It has the form `HOST:PATH`,
    /// with the local host's name and the topology file's path.
    pub fn shared_label(&self, file: &str) -> String {
        format!("{}:{file}", self.hello.name)
    }
}

#[derive(Debug)]
enum Site {
    Here(Box<Part>),
    There(Box<Remote>),
}

#[derive(Debug)]
pub struct Sites {
    sites: Hosts<Site>,
    /// The hosts named in the topology file, if a lab is being created.
    named: BTreeSet<HostName>,
    /// Hosts that are unreachable or have failed, with the error for each.
    pub silent: BTreeMap<HostName, Failure>,
    /// Host names that turned out to reach an already connected host, each mapped to the name in use for that host. The value
    /// `None` means the local host.
    doubles: BTreeMap<HostName, Option<HostName>>,
}

impl Sites {
    /// Connects to the other hosts of a lab in parallel. `named` are the hosts in the topology file, and `known` are the hosts
    /// recorded by earlier commands. `directory` is the lab's locked directory, if the lab is to be modified.
    pub async fn connect(
        client: &Client,
        here: &Hello,
        directory: Option<Directory>,
        named: BTreeSet<HostName>,
        known: BTreeSet<HostName>,
        stop: &Stop,
    ) -> Sites {
        let mut part = Part::new(client.clone());
        part.directory = directory;
        let sites = [(None, Site::Here(Box::new(part)))].into();
        let mut silent = BTreeMap::new();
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
                (host, Err(failure)) => drop(silent.insert(host, failure)),
            }
        }
        // If a host is reachable under several names, prefer the name in the topology file.
        remotes.sort_by(|(one, host, _), (two, other, _)| (one, host).cmp(&(two, other)));
        let mut sites = Sites { sites, named, silent, doubles: BTreeMap::new() };
        let mut nodes: BTreeMap<String, Option<HostName>> = [(here.node.clone(), None)].into();
        for (_, host, remote) in remotes {
            let node = remote.hello.node.clone();
            match nodes.get(&node).filter(|_| !node.is_empty()) {
                Some(same) => drop(sites.doubles.insert(host, same.clone())),
                None => {
                    nodes.insert(node, Some(host.clone()));
                    sites.sites.insert(Some(host), Site::There(Box::new(remote)));
                }
            }
        }
        sites
    }

    /// Checks that the hosts in the topology file are distinct members of the same cluster, which links between hosts require.
    pub fn check_cluster(&self, here: &Hello) -> Result<(), Failure> {
        for host in &self.named {
            match self.doubles.get(host) {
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
            let Some(Site::There(remote)) = self.sites.get(&Some(host.clone())) else { continue };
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

    /// The [largest MTU](Hello::tunnel_mtu) of each host that reports one.
    pub fn tunnel_mtus(&self, here: &Hello) -> Hosts<u32> {
        let mtu = |site: &Site| match site {
            Site::Here(_) => here.tunnel_mtu,
            Site::There(remote) => remote.hello.tunnel_mtu,
        };
        self.sites.iter().filter_map(|(host, site)| Some((host.clone(), mtu(site)?))).collect()
    }

    /// Returns the hosts that may still have nodes or networks of a lab. These are the hosts that reported some in `seen`, plus
    /// the `known` hosts that could not be queried.
    pub fn occupied(&self, seen: &Hosts<Seen>, known: BTreeSet<HostName>) -> BTreeSet<HostName> {
        let is_unseen =
            |host: &HostName| !seen.contains_key(&Some(host.clone())) && !self.doubles.contains_key(host);
        occupied(seen).into_iter().chain(known.into_iter().filter(is_unseen)).collect()
    }

    /// Returns the other hosts that are connected.
    pub fn others(&self) -> impl Iterator<Item = &HostName> {
        self.sites.keys().flatten()
    }

    /// Sends each host its request and payload in parallel, and returns each host's result.
    async fn try_ask(
        &mut self,
        requests: Hosts<(Request, Vec<u8>)>,
        stop: &Stop,
    ) -> Hosts<Result<Answer, Failure>> {
        let mut asked = JoinSet::new();
        for (host, (request, bytes)) in requests {
            let Some(mut site) = self.sites.remove(&host) else { continue };
            let stop = stop.clone();
            asked.spawn(async move {
                let answer = match &mut site {
                    Site::Here(part) => part.answer(request, bytes, &stop).await,
                    Site::There(remote) => remote.ask(&request, bytes, &stop).await,
                };
                (host, site, answer)
            });
        }
        let mut answers = Hosts::new();
        while let Some(done) = asked.join_next().await {
            let (host, site, answer) = done.expect("it does not panic");
            self.sites.insert(host.clone(), site);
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
    /// moved to `silent`.
    pub async fn look(
        &mut self,
        lab: Option<&Name>,
        here: &Hello,
        stop: &Stop,
    ) -> Result<Hosts<Seen>, Failure> {
        let look = || Request::Look { lab: lab.cloned(), first: here.name.clone() };
        let request = |host: &Option<HostName>| (host.clone(), (look(), Vec::new()));
        let requests = self.sites.keys().map(request).collect();
        let mut all = Hosts::new();
        for (host, answer) in self.try_ask(requests, stop).await {
            let mut seen = match (answer, &host) {
                (Ok(Answer::Seen(seen)), _) => seen,
                (Ok(_), _) => Seen::default(),
                (Err(failure), Some(host)) => {
                    self.sites.remove(&Some(host.clone()));
                    self.silent.insert(host.clone(), failure);
                    continue;
                }
                (Err(failure), None) => return Err(failure),
            };
            for member in &mut seen.members {
                member.host = host.as_ref().map_or(here.name.as_str(), HostName::as_str).into();
                member.is_own = !member.file.is_empty();
            }
            // Another host may have an unrelated lab with the same name, started either there or from a third host.
            let is_foreign = |member: &Member| {
                member.is_own
                    && member.file.strip_prefix(&here.name).is_none_or(|file| !file.starts_with(':'))
            };
            if let Some(host) = &host
                && lab.is_some()
                && seen.members.iter().any(is_foreign)
            {
                seen.found = Found::default();
                // If the topology file uses that host, keep the other lab's nodes in the result, so that the conflict error can
                // name the other lab's topology file.
                if !self.named.contains(host) {
                    seen.members.clear();
                }
            }
            all.insert(host, seen);
        }
        Ok(all)
    }

    /// Runs the plans of all hosts, one stage at a time. The steps of every stage that was started are added to `begun`, even if
    /// the stage fails.
    pub async fn carry_out(
        &mut self,
        plans: &Hosts<Plan>,
        begun: &mut Hosts<Vec<Step>>,
        stop: &Stop,
    ) -> Result<(), Failure> {
        for stage in stages(plans) {
            for (host, steps) in &stage {
                begun.entry(host.clone()).or_default().extend(steps.iter().cloned());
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
        for site in self.sites.into_values() {
            match site {
                Site::Here(mut part) => result = part.end(lab).await,
                Site::There(remote) => drop(closing.spawn(remote.close())),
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
    stage.into_iter().map(|(host, steps)| (host, (Request::Do(steps), Vec::new()))).collect()
}

/// Returns the existing nodes and networks of each host, in the form that the planner uses.
pub fn found(seen: &Hosts<Seen>) -> Hosts<Found> {
    seen.iter().map(|(host, seen)| (host.clone(), seen.found.clone())).collect()
}

/// Returns the other hosts that hold part of a lab.
fn occupied(seen: &Hosts<Seen>) -> BTreeSet<HostName> {
    let has_some = |Seen { found, .. }: &Seen| {
        !found.nodes.is_empty() || found.networks.keys().any(|name| !found.is_overlay(name))
    };
    seen.iter().filter(|(_, seen)| has_some(seen)).filter_map(|(host, _)| host.clone()).collect()
}

/// Checks that the existing lab was created from this topology file. Applying a different file would remove its nodes.
pub fn check(seen: &Hosts<Seen>, lab: &Name, here: &Here, file: &str) -> Result<(), Failure> {
    for (host, Seen { members, .. }) in seen {
        let own = here.label(host.as_ref(), file);
        let is_other = |member: &&Member| member.is_own && member.file != own;
        let Some(Member { file: other, .. }) = members.iter().find(is_other) else { continue };
        let place = host.as_ref().map(|host| format!("host {host}: ")).unwrap_or_default();
        let message = format!(
            "{place}a lab named {lab} already exists, created from {other}; rename your lab, or remove the existing one with \
             vswitchctl lab down --name {lab}"
        );
        return Err(Failure::new(CONFLICT, message));
    }
    Ok(())
}
