//! `vswitchctl lab up`: creates the missing parts of a lab on all of its hosts.

use std::collections::BTreeSet;

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{CONFLICT, Failure, NOT_FOUND, complain, warn};
use vswitch_cli::interrupt::{Stop, catch_signals, never};
use vswitch_lab::plan::{self, Hosts, Plan, Step};
use vswitch_lab::{End, HostName, Kind, Lab, NetworkMode, Node, Problem};
use vswitch_proto::address::is_public;
use vswitch_proto::api;
use vswitch_proto::command::Impairment;

use crate::agent::Agent;
use crate::artifacts;
use crate::coordinator::{Coordinator, check, found};
use crate::directory::{Directory, hosts_of, set_hosts};
use crate::discovery::{NodeStatus, link_summary};
use crate::disk_owner::file_ids;
use crate::engine::Runtime;
use crate::file::{LabFile, check_path, read_env_files, read_startup_configs};
use crate::hosts::{LocalHost, message_prefix};
use crate::kept_impairments::KeptImpairments;
use crate::outcome::{self, FailedNodes};
use crate::ownership::Claimant;
use crate::partitions::{self, OpenPaths};
use crate::protocol::{Definition, HostState, Request, Strictness};
use crate::query::no_lab;
use crate::revisions;
use crate::shared_names::choose_network;
use crate::transfer::{self, Archive};
use crate::{ImpairmentFiles, RunParser};

/// The state of one `lab up` command.
struct Up {
    here: LocalHost,
    file: LabFile,
    lab: Lab,
    impairment_files: ImpairmentFiles,
    claimant: Claimant,
    runtime: Option<Runtime>,
    strictness: Strictness,
    reconfigure: bool,
    stop: Stop,
}

/// The options of `lab up`.
pub struct UpOptions {
    pub file: LabFile,
    /// Whether a warning about the file is an error, and so is a failed command in any kind of node.
    pub strict: bool,
    /// Whether to remove the existing lab first.
    pub reconfigure: bool,
    /// The container engine for nodes that do not specify one.
    pub runtime: Option<Runtime>,
    pub parse_run: RunParser,
}

/// Creates, updates or repairs a lab, and returns its nodes.
pub async fn up(client: Client, args: UpOptions) -> Result<Vec<NodeStatus>, Failure> {
    let file = args.file;
    let here = LocalHost::of(&client).await?;
    let (directory, mut lab, warnings) = lock(&client, &file, &here).await?;
    file.report(&warnings, args.strict)?;

    read_env_files(&mut lab)?;
    read_startup_configs(&mut lab)?;
    let impairment_files = ImpairmentFiles::of_lab(&mut lab, &file.directory())?;
    lab.draw_seeds(rand::random);
    artifacts::create_bound_directories(&lab, &file.directory())?;

    let stop = catch_signals()?;
    let known = hosts_of(&here.labs, &lab.name);
    let agent = Agent::new(client.clone(), Some(directory), Some(args.parse_run));
    let mut coordinator = Coordinator::connect(agent, &here.hello, lab.hosts(), known, &stop).await;

    if coordinator.requires_encryption(&here.hello) {
        lab.encrypt();
    }
    let tunnel_mtus = coordinator.tunnel_mtus(&here.hello);
    // A lab that spans hosts without a cluster is refused later.
    if lab.leaves_encryption_open() && !here.hello.cluster.is_empty() {
        encrypt_if_public(&client, &mut lab, &tunnel_mtus, args.reconfigure).await?;
    }
    lab.fit_mtus(&tunnel_mtus).iter().for_each(warn);
    lab.netem_pitfalls().iter().for_each(warn);

    let claimant = Claimant::of_file(&file.shown(), &lab);
    let mut up = Up {
        here,
        file,
        lab,
        impairment_files,
        claimant,
        runtime: args.runtime,
        strictness: if args.strict { Strictness::Everywhere } else { Strictness::WithoutImage },
        reconfigure: args.reconfigure,
        stop,
    };
    let result = up.deploy(&mut coordinator).await;

    let state = coordinator.discover(Some(&up.lab.name), &up.here.hello, &never()).await;
    if let Ok(state) = &state {
        // An unreachable host may still have its part of the lab.
        let hosts = coordinator.occupied(state, hosts_of(&up.here.labs, &up.lab.name));
        set_hosts(&up.here.labs, &up.lab.name, &hosts)?;
        if result.is_ok() {
            FailedNodes::of(&up.here.labs, &up.lab.name).store(state)?;
        }
    }

    let closed = coordinator.close(&up.lab.name).await;
    result.and(closed)?;

    let state = state?;
    let mut statuses: Vec<NodeStatus> = state.values().flat_map(|state| state.statuses.clone()).collect();
    if statuses.is_empty() {
        return outcome::check(&up.lab, &state).and(Err(no_lab(&up.lab.name)));
    }
    statuses.sort_by_cached_key(|status| (!status.is_own, vswitch_proto::text::natural_key(&status.node)));

    artifacts::write(&client, &up.lab, &up.file.directory(), &statuses).await.unwrap_or_else(warn);
    outcome::check(&up.lab, &state)?;
    login_hint(&up.lab).iter().for_each(complain);
    Ok(statuses)
}

/// Encrypts the lab's new links between hosts if a node of the cluster has a public address. vswitchd would do so too, but the
/// links' MTUs and summaries depend on it.
async fn encrypt_if_public(
    client: &Client,
    lab: &mut Lab,
    tunnel_mtus: &Hosts<u32>,
    reconfigure: bool,
) -> Result<(), Failure> {
    let nodes: Vec<api::Node> = client.fetch(Call::get(&["nodes"])).await?;
    let endpoint = |node: &api::Node| if node.is_behind_nat { node.address.ip() } else { node.vtep };
    let Some(public) = nodes.iter().find(|node| is_public(endpoint(node))) else {
        return Ok(());
    };
    let cause = format!("host {} has the public address {}", public.name, endpoint(public));

    let kept: Vec<api::Network> =
        if reconfigure { Vec::new() } else { client.fetch(Call::get(&["networks"])).await? };
    let running = kept.iter().filter_map(link_summary).collect();

    let encrypted = lab.encrypt_new_links(&running, tunnel_mtus);
    if encrypted.map_err(|reason| Failure::usage(format_args!("{cause}, so {reason}")))? {
        complain(format_args!("encrypting the new links between hosts, because {cause}"));
    }
    Ok(())
}

/// Says how to get into the lab's virtual machines, with one of them as the example.
fn login_hint(lab: &Lab) -> Option<String> {
    let is_managed = |node: &Node| node.network_mode == NetworkMode::Management;
    let vms = lab.nodes.values().filter(|node| node.kind == Kind::Vm);
    let node = vms.min_by_key(|node| (!is_managed(node), node.host.is_some()))?;
    let command = match (is_managed(node), &node.host) {
        (true, None) => format!("vswitchctl vm ssh {}", node.container),
        (true, Some(_)) => format!("vswitchctl lab exec --name {} {} sh", lab.name, node.name),
        (false, None) => format!("vswitchctl attach {}", node.container),
        (false, Some(host)) => format!("ssh -t {host} vswitchctl attach {}", node.container),
    };
    Some(format!("to log in to node {}, run: {command}", node.name))
}

/// Locks the lab that a topology file names, then reads the file again, because it may have changed during the wait.
async fn lock(
    client: &Client,
    file: &LabFile,
    here: &LocalHost,
) -> Result<(Directory, Lab, Vec<Problem>), Failure> {
    loop {
        let (before, _) = file.read(&here.hello.name)?;
        let directory = Directory::lock(client, &here.info, &before.name).await?;
        let (lab, warnings) = file.read(&here.hello.name)?;
        if lab.name == before.name {
            return Ok((directory, lab, warnings));
        }
    }
}

/// Refuses to delete a node's volume if the user has asked for no change of that node.
fn check_volumes(lab: &Lab, state: &Hosts<HostState>) -> Result<(), Failure> {
    let found: Hosts<_> = state.iter().map(|(host, state)| (host.clone(), state.found.clone())).collect();
    let Some((node, reason)) = plan::endangered_node(lab, &found) else { return Ok(()) };

    let volume = found.get(&node.host).and_then(|found| found.nodes.get(&node.name)?.volume.as_deref());
    let message = format!(
        "node {} must be recreated, because {reason}, but that would delete its volume at {}: save what you need, then remove the \
         container {} with Docker or Podman, or run lab up with --reconfigure",
        node.name,
        volume.unwrap_or_default(),
        node.container
    );
    Err(Failure::new(CONFLICT, message))
}

impl Up {
    async fn deploy(&mut self, coordinator: &mut Coordinator) -> Result<(), Failure> {
        self.check_reachable(coordinator)?;
        coordinator.unreachable.values().for_each(warn);
        coordinator.check_cluster(&self.here.hello)?;
        revisions::check(&self.lab, coordinator, &self.here.hello)?;

        let hosts: BTreeSet<HostName> =
            coordinator.others().chain(coordinator.unreachable.keys()).cloned().collect();
        set_hosts(&self.here.labs, &self.lab.name, &hosts)?;
        self.prepare(coordinator).await?;
        self.upload_impairment_files(coordinator).await?;

        let mut state = self.discover(coordinator).await?;
        if let Some(own) = choose_network(&self.lab, &state, self.reconfigure)? {
            self.lab.management = own;
            self.define(coordinator).await?;
            state = self.discover(coordinator).await?;
        }

        let kept = KeptImpairments::new(&self.here.labs.join(self.lab.name.as_str()));
        if self.reconfigure {
            let plans =
                state.iter().map(|(host, state)| (host.clone(), plan::down(&state.found, host.is_none())));
            self.claimant.check(&self.lab, &state, &self.here, true)?;
            // A guest whose disk is gone does not have to shut down.
            coordinator.ask(self.claimant.deletions(&state, &self.here), &never()).await?;
            coordinator.remove(&plans.collect()).await?;
            state = self.discover(coordinator).await?;
        } else {
            check_volumes(&self.lab, &state)?;
            kept.set_open_paths(&partitions::check(&self.lab, &state, &kept.open_paths())?)?;
        }

        // Retry once on a conflict or a missing object. The cause may be a concurrent command for another lab, or an operation
        // still in progress from a killed command.
        match self.apply(coordinator, &state).await {
            Err(failure) if matches!(failure.code(), CONFLICT | NOT_FOUND) => {
                let state = self.discover(coordinator).await?;
                self.apply(coordinator, &state).await?;
            }
            result => result?,
        }
        kept.set_open_paths(&OpenPaths::new())?;

        let nodes = self.lab.nodes.values().filter(|node| node.kind == Kind::Linux);
        let watches = nodes.map(|node| (node.host.clone(), (Request::Watch, Vec::new()))).collect();
        coordinator.ask(watches, &never()).await
    }

    /// If the plans have set a schedule or a trace, gives all of them a common start, now that all nodes are up.
    async fn restart_schedules(
        &self,
        coordinator: &mut Coordinator,
        plans: &Hosts<Plan>,
    ) -> Result<(), Failure> {
        let has_file = |end: &End| end.impairments().any(Impairment::has_file);
        let sets_file = |step: &Step| match step {
            Step::Impair(node, networks) => {
                networks.iter().any(|name| has_file(&self.lab.networks[name].ends[node]))
            }
            _ => false,
        };
        if !plans.values().flatten().flatten().any(sets_file) {
            return Ok(());
        }

        let mut by_host = Hosts::<Vec<_>>::new();
        for (name, network) in &self.lab.networks {
            for (node, _) in network.ends.iter().filter(|(_, end)| has_file(end)) {
                by_host
                    .entry(self.lab.nodes[node].host.clone())
                    .or_default()
                    .push((node.clone(), name.clone()));
            }
        }

        let start_ms = crate::impairments::now_ms();
        let mut requests = Hosts::new();
        for (host, links) in by_host {
            requests.insert(host, (Request::RestartSchedules { links, start_ms }, Vec::new()));
        }
        coordinator.ask(requests, &never()).await
    }

    /// Uploads each schedule and trace to the hosts that use it.
    async fn upload_impairment_files(&self, coordinator: &mut Coordinator) -> Result<(), Failure> {
        for (digest, bytes) in &self.impairment_files.contents {
            let is_used = |netem: &Impairment| [netem.schedule, netem.trace].contains(&Some(*digest));
            let hosts = self.lab.hosts().into_iter().map(Some).chain([None]);
            let users = hosts.filter(|host| self.lab.impairments_on(host.as_ref()).any(is_used));
            let uploads = users.map(|host| (host, (Request::Upload(bytes.len()), bytes.clone())));
            coordinator.ask(uploads.collect(), &self.stop).await?;
        }
        Ok(())
    }

    /// Checks that all hosts in the topology file are reachable. A host that was removed from the file may be unreachable; a
    /// later run cleans it up.
    fn check_reachable(&self, coordinator: &mut Coordinator) -> Result<(), Failure> {
        let unreachable = self.lab.hosts().into_iter().find_map(|host| coordinator.unreachable.remove(&host));
        unreachable.map_or(Ok(()), Err)
    }

    /// Sends each host its part of the lab and the files that its nodes need.
    async fn prepare(&self, coordinator: &mut Coordinator) -> Result<(), Failure> {
        let lab = &self.lab;
        let directory = self.file.directory();

        let mut copies = Hosts::new();
        for host in lab.hosts() {
            let sources = lab.copied(&host, &directory);
            for node in lab.nodes.values().filter(|node| node.host.as_ref() == Some(&host)) {
                let copied = node.binds.iter().filter(|bind| sources.contains(bind.source.as_str()));
                copied.into_iter().try_for_each(|bind| check_path(&node.name, &bind.source))?;
            }

            let Archive { entries, bytes } = transfer::read(&sources)?;
            if !entries.is_empty() {
                copies.insert(Some(host), (Request::Copy(entries), bytes));
            }
        }

        let lock = |host: &HostName| (Some(host.clone()), (Request::Lock(lab.name.clone()), Vec::new()));
        let locks = coordinator.others().map(lock).collect();
        coordinator.ask(locks, &self.stop).await?;
        if !copies.is_empty() {
            // Check for another lab with the same name first, because the copies would overwrite its files.
            self.discover(coordinator).await?;
        }

        coordinator.ask(copies, &self.stop).await?;
        self.define(coordinator).await
    }

    /// Sends each host its part of the lab.
    async fn define(&self, coordinator: &mut Coordinator) -> Result<(), Failure> {
        let lab = &self.lab;
        let has_vms = lab.nodes.values().any(|node| node.kind == Kind::Vm);
        let ssh_keys = if has_vms { crate::vm::user_keys().await } else { Vec::new() };

        let define = |host: Option<HostName>| {
            let definition = Definition {
                lab: lab.part(host.as_ref()),
                remote_nodes: crate::remote_nodes::seen_from(lab, host.as_ref(), &self.here.hello.name),
                names: lab.names_label(host.as_ref()),
                file: self.here.label(host.as_ref(), &self.file.shown()),
                shared_file: self.here.shared_label(&self.file.shown()),
                directory: self.file.directory(),
                runtime: self.runtime,
                reconfigure: self.reconfigure,
                strictness: self.strictness,
                ssh_keys: ssh_keys.clone(),
                file_ids: file_ids(&self.file.shown()),
            };
            (host, (Request::Define(Box::new(definition)), Vec::new()))
        };

        let definitions = coordinator.others().cloned().map(Some).chain([None]).map(define).collect();
        coordinator.ask(definitions, &self.stop).await
    }

    /// Returns the existing nodes and networks of the lab on each host.
    ///
    /// # Errors
    /// When the existing lab was created from a different topology file, or another daemon has the names of its containers.
    async fn discover(&self, coordinator: &mut Coordinator) -> Result<Hosts<HostState>, Failure> {
        let state = coordinator.discover(Some(&self.lab.name), &self.here.hello, &self.stop).await?;
        self.check_reachable(coordinator)?;
        check(&state, &self.lab.name, &self.here, &self.file.shown(), self.reconfigure)?;

        for node in self.lab.nodes.values().filter(|node| node.image.is_some()) {
            if let Some(socket) = state.get(&node.host).and_then(|state| state.other_daemon.as_ref()) {
                let message = format!(
                    "{}the vswitchd at {socket} has a lab named {} in the same container engine; give this run another \
                     name with --name",
                    message_prefix(node.host.as_ref()),
                    self.lab.name
                );
                return Err(Failure::new(CONFLICT, message));
            }
        }
        Ok(state)
    }

    /// Creates the missing parts of the lab. On failure, removes what it created.
    async fn apply(&self, coordinator: &mut Coordinator, state: &Hosts<HostState>) -> Result<(), Failure> {
        self.claimant.check(&self.lab, state, &self.here, false)?;
        coordinator.ask(self.claimant.updates(state, &self.here), &self.stop).await?;

        let mut found = found(state);
        FailedNodes::of(&self.here.labs, &self.lab.name).mark(&self.lab, state, &mut found);
        // If the topology file has moved, the nodes are recreated with its new path.
        for (host, there) in &mut found {
            let file = self.here.label(host.as_ref(), &self.file.shown());
            for status in state[host].statuses.iter().filter(|status| status.is_own && status.file != file) {
                there
                    .nodes
                    .entry(status.node.clone())
                    .and_modify(|node| node.settings += ",the path of the file:");
            }
        }

        plan::explain(&self.lab, &found).iter().for_each(complain);
        let plans = plan::up(&self.lab, &found);

        let mut started = Hosts::new();
        let Err(failure) = coordinator.run_steps(&plans, &mut started, &self.stop).await else {
            return self.restart_schedules(coordinator, &plans).await;
        };

        // Steps that were started but did not finish may also have created something.
        let undone = async {
            coordinator.discover(Some(&self.lab.name), &self.here.hello, &never()).await?;
            let plans: Hosts<Plan> =
                started.iter().map(|(host, steps)| (host.clone(), plan::undo(steps))).collect();
            coordinator.remove(&plans).await
        };
        if let Err(other) = undone.await {
            complain(format_args!("{other}; run vswitchctl lab down to remove what is left"));
        }
        Err(failure)
    }
}
