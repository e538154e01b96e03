//! Creates the nodes and links of a lab.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{CONFLICT, FAILED, Failure, NOT_FOUND, complain, warn};
use vswitch_cli::interrupt::{Stop, interrupted, stopped};
use vswitch_lab::change::commands_for;
use vswitch_lab::management_driver::PLUGIN;
use vswitch_lab::plan::{STARTING_SUFFIX, Step};
use vswitch_lab::run_args::{
    IPV4, IPV6, SHARED_NETWORK, labels as labels_of, run_builtin, run_image, subnets,
};
use vswitch_lab::startup::{Moment, StageCommand, Startup};
use vswitch_lab::{Kind, Lab, NetworkMode, Node, Pull, labels};
use vswitch_proto::api::{
    self, Adopt, Connect, ContainerSummary, Created, Disconnect, EndpointConfig, Network, NetworkCreate,
    Pool, Run, RunNetwork,
};
use vswitch_proto::command::options::{ENCRYPTED_OPTION, MTU_OPTION};
use vswitch_proto::command::{CHECKSUM_OFFLOAD_LABEL, CHECKSUMS_OPTION, HOST_NAMESPACE};
use vswitch_proto::id::Name;

use crate::container::Container;
use crate::discovery::NodeStatus;
use crate::engine::{Engine, Inspected, Runtime, installed, is_of_container, runtime_of, runtimes};
use crate::kept_impairments::{KeptImpairments, Setting};
use crate::other_daemons::own_socket;
use crate::protocol::Strictness;
use crate::records::{Records, run_of};
use crate::remove::Remover;
use crate::vm::nodes::Vms;
use crate::{RunParser, about, engine_env, node_timeout};

mod addresses;
mod impairments;
mod plugin_network;

/// Time for which a new node must keep running to count as started.
const STARTUP: Duration = Duration::from_millis(500);

/// Interval between checks of a node that other nodes wait for.
const POLL: Duration = Duration::from_millis(250);

/// Time after which the user is told that a node's command is still running.
const SLOW_COMMAND: Duration = Duration::from_secs(4);

/// Maximum number of attempts to create a node while other labs keep removing the management network.
const CREATE_ATTEMPTS_MAX: u32 = 10;

/// The state needed to create a lab's nodes and links on this host.
#[derive(Debug)]
pub struct Creator {
    client: Client,
    pub lab: Lab,
    /// Value of the `lab.file` label on nodes, which identifies the topology file.
    file: String,
    /// Value of the `lab.file` label on networks that span hosts.
    shared_file: String,
    /// Value of the `lab.names` label on nodes.
    names: String,
    /// The lock that prevents concurrent changes to the lab. `docker` and `podman` child processes inherit it.
    lock: File,
    records: Records,
    kept: KeptImpairments,
    /// The kept settings that this command has restored, by node.
    restored: Mutex<BTreeMap<String, Vec<Setting>>>,
    /// Whether the user has asked for a new lab, which does not get the old one's impairments.
    reconfigure: bool,
    strictness: Strictness,
    /// The nodes in which a command has failed, if that is an error.
    failed: Mutex<BTreeSet<String>>,
    /// Value of the `lab.socket` label on nodes with an image.
    socket: OnceCell<String>,
    vms: Vms,
    /// The container engine for nodes that do not specify one.
    pub runtime: Runtime,
    stop: Stop,
    parse_run: RunParser,
    /// Nodes that this command has started. Their container names still have the [`STARTING_SUFFIX`]. The value is the
    /// time at which this command created the node's container, if it has.
    started: Mutex<BTreeMap<String, Option<Instant>>>,
    /// The time at which this command began to start nodes, from which `startup-delay` counts.
    first_start: OnceLock<Instant>,
    /// The warnings about new nodes that have been printed. Some of them apply to every node.
    warnings: Mutex<BTreeSet<String>>,
}

impl Creator {
    pub fn new(
        client: Client,
        lab: Lab,
        file: String,
        shared_file: String,
        names: String,
        lock: File,
        records: Records,
        kept: KeptImpairments,
        reconfigure: bool,
        strictness: Strictness,
        vms: Vms,
        runtime: Runtime,
        stop: Stop,
        parse_run: RunParser,
    ) -> Creator {
        Creator {
            client,
            lab,
            file,
            shared_file,
            names,
            lock,
            records,
            kept,
            restored: Mutex::default(),
            reconfigure,
            strictness,
            failed: Mutex::default(),
            socket: OnceCell::new(),
            vms,
            runtime,
            stop,
            parse_run,
            started: Mutex::default(),
            first_start: OnceLock::new(),
            warnings: Mutex::default(),
        }
    }

    /// Runs one step of the plan. Removal steps are delegated to `remover`.
    pub async fn step(&self, step: Step, remover: &Remover) -> Result<(), Failure> {
        let node = |name: &String| self.lab.nodes.get(name).expect("the plan has nodes of the lab");
        let (name, done) = match &step {
            Step::Fetch(name) => (name, self.fetch(node(name)).await),
            Step::AddNode(name) => (name, self.add(node(name)).await),
            Step::Connect(name, networks) => (name, self.add_links(node(name), networks, remover).await),
            Step::Restore(name) => (name, self.restore(node(name), remover).await),
            Step::Impair(name, networks) => (name, self.impair(node(name), networks, remover).await),
            Step::Route(name) => (name, self.route(node(name)).await),
            Step::Exec(name) => (name, self.exec(node(name)).await),
            Step::AwaitHealth(name) => (name, self.interruptible(self.await_health(node(name))).await?),
            Step::AwaitExit(name) => (name, self.interruptible(self.await_exit(node(name))).await?),
            Step::Finish(name) => (name, self.finish(node(name)).await),
            Step::RecordAddresses => return self.record_addresses().await,
            Step::PruneAddresses => return self.prune_addresses().await,
            Step::AddNetwork(name) => return self.add_network(name).await,
            Step::AddManagement => return self.add_management(remover).await,
            Step::RemoveNode(name) => {
                if let Some(status) = remover.status(name) {
                    self.release_guest(status).await?;
                    self.keep_for_new_node(status)?;
                }

                remover.step(&step).await?;
                return self.vms.roll_back(name);
            }
            Step::Disconnect(name, networks) => {
                if let Some(status) = remover.status(name) {
                    self.keep_for_new_links(status, networks)?;
                }
                return remover.step(&step).await;
            }
            Step::RemoveNetwork(_) | Step::RemoveManagement => {
                return remover.step(&step).await;
            }
        };

        done.map_err(|failure| about(&format!("node {name}"), &failure))
    }

    /// Prepares the removal of a virtual machine, so that its disk keeps everything that the guest has written.
    async fn release_guest(&self, status: &NodeStatus) -> Result<(), Failure> {
        // This is a rollback, and the guest has only begun to boot. One that an earlier command left unfinished may have run for days.
        if self.started().contains_key(&status.node) {
            return Ok(());
        }

        if let Some(node) = self.lab.nodes.get(&status.node)
            && let Some(vm) = &node.extras.vm
        {
            self.vms.check_disk(&self.client, status, vm, &node.cmd).await?;
        }
        self.vms.shut_down(&self.client, status).await
    }

    /// Returns the container engines that this lab needs.
    pub fn runtimes(&self) -> BTreeSet<Runtime> {
        runtimes(&self.lab, self.runtime)
    }

    fn names_of_runtimes(&self) -> String {
        self.runtimes().into_iter().map(Runtime::program).collect::<Vec<_>>().join(",")
    }

    fn engine(&self, node: &Node) -> Engine {
        let engine =
            Engine::new(runtime_of(node, self.runtime).unwrap_or(self.runtime)).until(self.stop.clone());
        if self.uses_plugin(node) { engine.for_daemon(&self.client) } else { engine }
    }

    /// Checks that Docker responds, if nodes would run in it only because it is the default engine.
    pub async fn check_default_engine(&self) -> Result<(), Failure> {
        let has_no_engine = |node: &Node| node.image.is_some() && Runtime::named(&node.runtime).is_none();
        if self.runtime != Runtime::Docker
            || !installed().contains(&Runtime::Docker)
            || !self.lab.nodes.values().any(|node| node.kind.is_own() && has_no_engine(node))
        {
            return Ok(());
        }

        let listed = Engine::new(Runtime::Docker).call(&["ps", "--quiet", "--latest"], None).await;
        listed.map(drop).map_err(|failure| {
            Failure::new(
                FAILED,
                format_args!("cannot use Docker (for Podman, add --runtime podman): {failure}"),
            )
        })
    }

    async fn call(&self, engine: &Engine, words: &[String]) -> Result<String, Failure> {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        engine.call(&words, Some(&self.lock)).await
    }

    async fn fetch(&self, node: &Node) -> Result<(), Failure> {
        let engine = self.engine(node);
        let image = node.image.as_deref().unwrap_or_default();
        let is_there = || async { engine.call(&["image", "inspect", image], None).await.is_ok() };
        if node.pull == Pull::Never || node.pull == Pull::IfNotPresent && is_there().await {
            return Ok(());
        }
        complain(format_args!("fetching the image {image}"));
        engine.call(&["pull", "--quiet", image], Some(&self.lock)).await.map(drop)
    }

    async fn add_network(&self, name: &Name) -> Result<(), Failure> {
        let network = self.lab.networks.get(name).expect("the plan has networks of the lab");
        let file = network.is_overlay.then(|| (labels::FILE.into(), self.shared_file.clone()));
        let own: [(String, String); 4] = [
            (labels::LAB.into(), self.lab.name.to_string()),
            (labels::NETWORK.into(), network.summary()),
            (labels::RUNTIMES.into(), self.names_of_runtimes()),
            // Disable checksum offload. A node may run a userspace switch or a virtual machine, which forwards frames unchanged
            // and needs complete checksums.
            (CHECKSUM_OFFLOAD_LABEL.into(), "off".into()),
        ];

        // The receiving host coalesces TCP segments from the tunnel, which leaves their checksums incomplete. Have the switch
        // complete them.
        let checksums = network.is_overlay.then(|| (CHECKSUMS_OPTION.into(), "on".into()));
        let is_decided = network.is_encrypted || network.declines_encryption;
        let encrypted = is_decided.then(|| (ENCRYPTED_OPTION.into(), network.is_encrypted.to_string()));
        let parent = network.parent.as_ref().map(|parent| ("parent".into(), parent.to_string()));
        let mtu = network.mtu.map(|mtu| (MTU_OPTION.into(), mtu.to_string()));

        let request = NetworkCreate {
            driver: network
                .is_overlay
                .then_some("overlay")
                .or(parent.as_ref().map(|_| "macvlan"))
                .map(String::from),
            wire: network.is_wire,
            ipam_driver: (!network.is_wire).then(|| "null".into()),
            options: mtu.into_iter().chain(checksums).chain(encrypted).chain(parent).collect(),
            labels: own.into_iter().chain(file).collect(),
            ..NetworkCreate::named(name.clone())
        };

        let created: Result<Created, Failure> =
            self.client.fetch(Call::post(&["networks"]).body(&request)).await;
        created.map(drop).map_err(|failure| about(&format!("link {name}"), &failure))
    }

    /// Creates the management network in vswitchd and in each container engine that needs it, unless another lab already has.
    async fn add_management(&self, remover: &Remover) -> Result<(), Failure> {
        if self.lab.management.driver.is_some() {
            return self.add_plugin_network(remover).await;
        }

        if self.managed_nodes().any(|node| node.image.is_none()) {
            self.add_builtin_management().await?;
        }
        for runtime in self.management_runtimes() {
            self.add_engine_management(&Engine::new(runtime).until(self.stop.clone())).await?;
        }
        Ok(())
    }

    /// Returns the nodes in the management network.
    fn managed_nodes(&self) -> impl Iterator<Item = &Node> {
        self.lab
            .nodes
            .values()
            .filter(|node| node.kind.is_own() && node.network_mode == NetworkMode::Management)
    }

    /// Returns the container engines that need the management network.
    fn management_runtimes(&self) -> BTreeSet<Runtime> {
        self.managed_nodes().filter_map(|node| runtime_of(node, self.runtime)).collect()
    }

    /// Returns the label of a management network that is either the lab's own or shared.
    fn management_label(&self) -> (String, String) {
        if self.lab.management.network.as_str() == self.lab.own_network_name() {
            (labels::OWN_MANAGEMENT.into(), self.lab.name.to_string())
        } else {
            (labels::MANAGEMENT.into(), String::new())
        }
    }

    async fn add_engine_management(&self, engine: &Engine) -> Result<(), Failure> {
        let runtime = engine.runtime;
        let management = &self.lab.management;
        let name = management.network.as_str();
        let is_there = || async { engine.call(&["network", "inspect", name], None).await.is_ok() };
        if is_there().await {
            return Ok(());
        }

        let (key, value) = self.management_label();
        let mut words = vec!["network".into(), "create".into(), format!("--label={key}={value}")];

        let is_automatic = !management.has_default_subnets && management.ipv4.is_none();
        if management.driver.is_some() {
            words.push(format!("--driver={PLUGIN}"));
            // Docker's own allocator does not know the addresses of nodes without an image.
            words.extend((runtime == Runtime::Docker).then(|| format!("--ipam-driver={PLUGIN}")));
        } else if key == labels::OWN_MANAGEMENT && is_automatic && runtime == Runtime::Docker {
            self.reserve_default_subnets(engine).await;
        }

        words.extend(subnets(management));
        let option = match runtime {
            Runtime::Docker => MTU_OPTION,
            // Podman before version 4.5 rejects Docker's name for this option.
            Runtime::Podman => "mtu",
        };
        words.extend(management.mtu.map(|mtu| format!("--opt={option}={mtu}")));
        match (&management.bridge, runtime) {
            (Some(_), _) if management.driver.is_some() => {
                warn("bridge of mgmt has no effect with its driver");
            }
            (Some(bridge), Runtime::Docker) => {
                words.push(format!("--opt=com.docker.network.bridge.name={bridge}"));
            }
            (Some(_), Runtime::Podman) => warn("bridge of mgmt has no effect with Podman"),
            (None, _) => {}
        }
        words.push(name.into());

        let created = self.call(engine, &words).await;
        // Another lab may have created the network in the meantime.
        if created.is_err() && !is_there().await {
            return created.map(drop);
        }
        Ok(())
    }

    /// Creates the shared management network. Docker's third automatic subnet is 172.20.0.0/16, and while a lab's own network had it,
    /// no lab with the default subnets could start.
    async fn reserve_default_subnets(&self, engine: &Engine) {
        let label = format!("--label={}=", labels::MANAGEMENT);
        let [ipv4, ipv6] = [IPV4, IPV6].map(|subnet| format!("--subnet={subnet}"));
        let words = ["network", "create", &label, "--ipv6", &ipv4, &ipv6, SHARED_NETWORK];
        // This fails if the network exists or the subnets are taken, and then there is nothing to reserve.
        let _ = engine.call(&words, Some(&self.lock)).await;
    }

    async fn has_builtin_management(&self) -> Result<bool, Failure> {
        match self
            .client
            .fetch::<Network>(Call::get(&["networks", self.lab.management.network.as_str()]))
            .await
        {
            Err(failure) if failure.is_not_found() => Ok(false),
            found => found.map(|_| true),
        }
    }

    async fn add_builtin_management(&self) -> Result<(), Failure> {
        if self.has_builtin_management().await? {
            return Ok(());
        }

        let management = &self.lab.management;
        // Nodes with an image get their addresses from their engine's management network instead.
        let here = || self.lab.nodes.values().filter(|node| node.image.is_none());
        let has = |address: fn(&Node) -> bool| here().any(address);
        // If the file assigns no addresses, any free subnet will do.
        let fixed = management.gateways.iter().copied().chain(management.ranges.iter().map(IpNet::addr));
        let default = |text: &str, is_needed: bool| {
            let subnet = text.parse::<IpNet>().expect("it is a subnet");
            (is_needed || fixed.clone().any(|ip| subnet.contains(&ip))).then_some(subnet)
        };
        let ipv4 = management.ipv4.map(IpNet::V4).or(default(IPV4, has(|node| node.ipv4.is_some())));
        let ipv6 = management.ipv6.map(IpNet::V6).or(default(IPV6, has(|node| node.ipv6.is_some())));
        let subnets: Vec<IpNet> = ipv4.into_iter().chain(ipv6).collect();
        let pool = |subnet: IpNet| Pool {
            subnet,
            gateway: management.gateways.iter().copied().find(|gateway| subnet.contains(gateway)),
            ip_range: management.ranges.iter().copied().find(|range| subnet.contains(range)),
            aux_addresses: [].into(),
        };
        // Only a node without an image can create the network again if another lab removes it meanwhile.
        let shared = || (labels::MANAGEMENT.into(), String::new());
        let label = management.driver.map_or_else(shared, |_| self.management_label());
        let request = NetworkCreate {
            pools: subnets.iter().copied().map(pool).collect(),
            ipv6: ipv6.is_some() || management.has_ipv6 && !management.has_default_subnets,
            labels: [label].into(),
            options: management.mtu.map(|mtu| (MTU_OPTION.into(), mtu.to_string())).into_iter().collect(),
            ..NetworkCreate::named(management.network.clone())
        };
        match self.client.fetch::<Created>(Call::post(&["networks"]).body(&request)).await {
            // Another lab created the network in the meantime.
            Err(failure)
                if failure.code() == CONFLICT
                    && (subnets.is_empty() || self.has_builtin_management().await?) =>
            {
                Ok(())
            }
            created => created.map(drop),
        }
    }

    /// Starts a node. For the host or an external container, only connects its links.
    async fn add(&self, node: &Node) -> Result<(), Failure> {
        // This may be the command's second attempt.
        self.failed().remove(&node.name);

        self.run_stage(node, Moment::BeforeCreation).await?;
        if matches!(node.kind, Kind::ExtContainer | Kind::Host) {
            self.run_stage(node, Moment::BeforeLinks).await?;
            self.link(node).await?;
            return self.restore_kept(node).await;
        }

        let first_start = *self.first_start.get_or_init(Instant::now);
        if let Startup { delay_s: delay_s @ 1.., is_dependent, .. } = node.startup {
            complain(format_args!("delaying node {} by {delay_s} s", node.name));
            let begin = if is_dependent { Instant::now() } else { first_start };
            self.interruptible(sleep_until(begin + Duration::from_secs(delay_s.into()))).await?;
        }

        self.started().insert(node.name.clone(), None);
        self.start(node).await?;
        self.started().insert(node.name.clone(), Some(Instant::now()));
        Ok(())
    }

    async fn start(&self, node: &Node) -> Result<(), Failure> {
        let (joined, is_joined) = match &node.network_mode {
            NetworkMode::Container(other) => (Some(other), true),
            mode => (None, *mode == NetworkMode::Host),
        };

        if node.image.is_none() {
            let joined = joined.map(|other| self.current_name(other));
            let mut words = run_builtin(&self.lab, node, &self.file, joined.as_deref());
            // Insert the label right after `run`. It lists the lab's container engines, so that later commands can find nodes
            // that are unknown to vswitchd.
            words.insert(1, format!("--label={}={}", labels::RUNTIMES, self.names_of_runtimes()));
            if !self.names.is_empty() {
                words.insert(1, format!("--label={}={}", labels::NAMES, self.names));
            }
            words.splice(1..1, self.hosts_flags(node));

            // A partition must be in place before the node's command can send anything.
            let has_kept = !self.kept.get(&node.name)?.is_empty();
            let mut request = Run { start: !has_kept, ..(self.parse_run)(words)? };
            if let Some(vm) = &node.extras.vm {
                self.interruptible(self.vms.prepare(&self.client, node, vm, &mut request)).await??;
            }

            let created = self.create_builtin(node, &request).await?;
            for warning in &created.warnings {
                self.warn_once(warning.replace(&self.current_name(&node.name), node.container.as_str()));
            }

            if has_kept {
                self.restore_kept(node).await?;
                let call = Call::post(&["containers", &created.id, "start"]);
                self.client.perform(call.timeout(node_timeout(request.networks.len()))).await?;
            }

            self.record_run(node, &created.id).await?;
            return self.run_stage(node, Moment::BeforeLinks).await;
        }

        let engine = self.engine(node);
        let of_lab = |other: &String| self.lab.nodes.get(other).map(|node| node.container.as_str());
        let joined = joined.map(|other| of_lab(other).unwrap_or(other));
        let id = self.run_in_engine(node, joined).await?;

        self.run_stage(node, Moment::BeforeLinks).await?;
        if is_joined && self.lab.links_of(&node.name).is_empty() {
            return self.restore_kept(node).await;
        }

        if let Some(pid @ 1..) = engine.inspect(&[&id]).await?.first().map(|container| container.state.pid) {
            let adopted = self.adopt(node, &engine, pid, &id).await;
            if adopted.is_ok() || !engine.has_ended(&id).await {
                adopted?;
                return self.restore_kept(node).await;
            }
        }

        if node.startup.exit_round.is_some() {
            return Ok(());
        }
        let container = Container::Engine(engine, id);
        Err(container.exit_failure(&container.process().await?).await)
    }

    /// Starts the container of a node with an image, and returns its ID.
    async fn run_in_engine(&self, node: &Node, joined: Option<&str>) -> Result<String, Failure> {
        let socket = self.socket.get_or_try_init(|| own_socket(&self.client)).await?;
        let mut flags = vec![format!("--label={}={socket}", labels::SOCKET)];
        flags.extend(self.hosts_flags(node));

        let env = engine_env::for_command(node);
        flags.extend(env.keys().map(|name| format!("--env={name}")));

        let env_file = self.records.env_file(&node.container);
        let plain = engine_env::for_file(node);
        if !plain.is_empty() {
            vswitch_cli::private_file::write(&env_file, plain.as_bytes())?;
            flags.push(format!("--env-file={}", env_file.display()));
        }

        let mut words = run_image(&self.lab, node, &self.file, joined);
        words.splice(1..1, flags);
        let id = self.call(&self.engine(node).with_env(env), &words).await;

        // Most nodes have no such file.
        let _ = std::fs::remove_file(env_file);
        id
    }

    /// Creates the container of a node without an image. Until the lab has a container in the management network, another lab's
    /// `lab down` may remove that network as unused, so it is created again if necessary.
    async fn create_builtin(&self, node: &Node, request: &Run) -> Result<Created, Failure> {
        let mut attempts = 1;
        loop {
            let call = Call::post(&["containers"]).timeout(node_timeout(request.networks.len()));
            let failure = match self.client.fetch(call.body(request)).await {
                Ok(created) => return Ok(created),
                Err(failure) => failure,
            };

            let lacks_network = failure.is_not_found() && failure.to_string().contains("network");
            if !lacks_network
                || node.network_mode != NetworkMode::Management
                || attempts == CREATE_ATTEMPTS_MAX
            {
                return Err(failure);
            }
            self.add_builtin_management().await?;
            attempts += 1;
        }
    }

    async fn record_run(&self, node: &Node, id: &str) -> Result<(), Failure> {
        let container: api::Container = self.client.fetch(Call::get(&["containers", id])).await?;
        self.records.set(node.container.as_str(), &run_of(&container))
    }

    /// Prepares a restarted node for its `exec` commands. A Docker or Podman container has a new network namespace, which gets
    /// the node's links with the impairments and link states that they had.
    async fn restore(&self, node: &Node, remover: &Remover) -> Result<(), Failure> {
        let status = remover.status(&node.name).expect("the plan restores only existing nodes");
        if status.runtime.is_none() {
            self.mark_starting(node, &status.container_id).await?;
            self.record_run(node, &status.container_id).await?;
            return self.run_stage(node, Moment::BeforeLinks).await;
        }

        self.keep_for_new_namespace(status)?;
        if let Some(id) = &status.adopted {
            self.client.perform(Call::delete(&["containers", id]).query("force", "true")).await?;
        }

        self.started().insert(node.name.clone(), None);
        let engine = self.engine(node);
        let pid = engine.inspect(&[&status.container_id]).await?.pop().unwrap_or_default().state.pid;
        if pid == 0 {
            return Err(Failure::new(NOT_FOUND, "it exited while it was being restored"));
        }

        self.run_stage(node, Moment::BeforeLinks).await?;
        self.adopt(node, &engine, pid, &status.container_id).await?;
        self.restore_kept(node).await
    }

    /// Returns the current name of a node's container in `vswitchd`. The name of a container outside the lab is returned
    /// unchanged.
    fn current_name(&self, name: &str) -> String {
        let Some(node) = self.lab.nodes.get(name) else { return name.into() };
        if self.started().contains_key(name) {
            format!("{}{STARTING_SUFFIX}", node.container)
        } else {
            node.container.to_string()
        }
    }

    /// Returns a node's links in the form that API requests use.
    fn links(&self, node: &Node) -> Vec<RunNetwork> {
        let link = |(network, end): (&Name, &vswitch_lab::End)| RunNetwork {
            network: network.to_string(),
            endpoint: EndpointConfig {
                interface: Some(end.interface.clone()),
                mac: Some(end.mac),
                ..EndpointConfig::default()
            },
        };
        self.lab.links_of(&node.name).into_iter().map(link).collect()
    }

    /// Adopts the network namespace of an engine's container, identified by `pid`, and connects all of the node's links at once.
    async fn adopt(&self, node: &Node, engine: &Engine, pid: u32, id: &str) -> Result<(), Failure> {
        if !is_of_container(pid, id) {
            let program = engine.runtime.program();
            let message = format!(
                "{program} runs the container on another machine, so its links cannot be connected; configure {program} to use \
                 this host"
            );
            return Err(Failure::new(FAILED, message));
        }

        let mut networks = self.links(node);
        if networks.is_empty() {
            networks.push(RunNetwork { network: "none".into(), ..RunNetwork::default() });
        }

        let mut labels = labels_of(&self.lab, node, &self.file);
        labels.insert(labels::RUNTIMES.into(), self.names_of_runtimes());
        labels.extend(self.hosts_label(node));
        if node.kind.is_own() && !self.names.is_empty() {
            labels.insert(labels::NAMES.into(), self.names.clone());
        }
        if node.kind.is_own() {
            let has_no_bridge = node.network_mode == NetworkMode::None || self.uses_plugin(node);
            labels.insert(labels::ENGINE.into(), engine.runtime.program().into());
            labels.insert(labels::ENGINE_ID.into(), id.into());
            labels.insert(labels::ENGINE_BRIDGE.into(), (!has_no_bridge).to_string());
        }

        let request = Adopt {
            name: self.current_name(&node.name).parse().expect("there is room for the mark"),
            pid: Some(pid),
            netns: None,
            labels,
            networks,
            publish: Vec::new(),
            id: None,
            runtime: None,
        };

        let call = Call::post(&["containers", "adopt"]).timeout(node_timeout(request.networks.len()));
        let created: Created = self.client.fetch(call.body(&request)).await?;
        created.warnings.iter().for_each(warn);
        self.await_plugin(node, pid, id).await
    }

    /// Connects the links of the host or of an external container. An external container is not part of the lab; it runs in
    /// Docker, Podman or `vswitchd`.
    async fn link(&self, node: &Node) -> Result<(), Failure> {
        if node.kind == Kind::Host {
            return self.connect(self.links(node), HOST_NAMESPACE).await;
        }
        match self.external(node).await? {
            External::Builtin => self.connect(self.links(node), &node.name).await,
            External::Of(..) if self.links(node).is_empty() => Ok(()),
            External::Of(engine, pid, id) => self.adopt(node, &engine, pid, &id).await,
        }
    }

    /// Connects a running node to more of the lab's networks, and runs the `exec` commands that configure the new interfaces.
    async fn add_links(&self, node: &Node, networks: &[Name], remover: &Remover) -> Result<(), Failure> {
        let status = remover.status(&node.name).expect("the plan connects only existing nodes");
        let id = status.id_in_daemon().expect("only nodes that vswitchd knows can have links");
        let interfaces: Vec<_> =
            networks.iter().map(|name| &self.lab.networks[name].ends[&node.name].interface).collect();

        let commands = commands_for(node, &interfaces);
        if !commands.is_empty() {
            self.mark_starting(node, id).await?;
        }

        // A node without links is on the network `none`, which cannot be combined with other networks.
        if status.links.is_empty() {
            let found: api::Container = self.client.fetch(Call::get(&["containers", id])).await?;
            if found.network_settings.networks.contains_key("none") {
                let request = Disconnect { container: id.clone(), force: true };
                self.client.perform(Call::post(&["networks", "none", "disconnect"]).body(&request)).await?;
            }
        }

        let mut links = self.links(node);
        links.retain(|link| networks.iter().any(|name| name.as_str() == link.network));
        self.connect(links, id).await?;
        self.restore_kept(node).await?;

        if commands.is_empty() {
            return Ok(());
        }
        if self.lab.addressing.has_node(&node.name) {
            self.route(node).await?;
        }
        self.run_commands(node, &self.container(node).await?, commands).await?;
        self.finish(node).await
    }

    /// Adds the [`STARTING_SUFFIX`] to the name of a running node, so that the next `lab up` recreates the node if this command
    /// is killed before it has configured the node.
    async fn mark_starting(&self, node: &Node, id: &str) -> Result<(), Failure> {
        self.started().insert(node.name.clone(), None);
        let call = Call::post(&["containers", id, "rename"]);
        self.client.perform(call.query("name", &self.current_name(&node.name))).await
    }

    /// Connects links to `container`, which `vswitchd` already knows.
    async fn connect(&self, links: Vec<RunNetwork>, container: &str) -> Result<(), Failure> {
        for RunNetwork { network, endpoint } in links {
            let request = Connect { container: container.into(), endpoint };
            let call = Call::post(&["networks", &network, "connect"]).body(&request);
            self.client.perform_warned(call).await?;
        }
        Ok(())
    }

    /// Finds a container that does not belong to the lab.
    async fn external(&self, node: &Node) -> Result<External, Failure> {
        // Search the full list, because a lookup by name could also match another container whose ID starts with that name.
        let all: Vec<ContainerSummary> =
            self.client.fetch(Call::get(&["containers"]).query("all", "true")).await?;
        let is_here = |container: &ContainerSummary| {
            container.names == node.name && matches!(container.kind.as_str(), "lab" | "adopted")
        };
        if all.iter().any(is_here) {
            return Ok(External::Builtin);
        }

        for engine in Runtime::ALL.map(Engine::new) {
            let found = engine.inspect(&[&node.name]).await.unwrap_or_default();
            let runs = |container: &Inspected| {
                container.state.pid > 0 && container.name.trim_start_matches('/') == node.name
            };
            if let Some(container) = found.into_iter().find(runs) {
                return Ok(External::Of(engine, container.state.pid, container.id));
            }
        }

        Err(Failure::new(FAILED, "no container with this name is running in vswitch, Docker or Podman"))
    }

    async fn container(&self, node: &Node) -> Result<Container, Failure> {
        Ok(match node.kind {
            Kind::Host => Container::Host,
            Kind::ExtContainer => match self.external(node).await? {
                External::Builtin => Container::Builtin(self.client.clone(), node.name.clone()),
                External::Of(engine, ..) => Container::Engine(engine, node.name.clone()),
            },
            _ if node.image.is_some() => Container::Engine(self.engine(node), node.container.to_string()),
            _ => Container::Builtin(self.client.clone(), self.current_name(&node.name)),
        })
    }

    async fn exec(&self, node: &Node) -> Result<(), Failure> {
        self.run_stage(node, Moment::BeforeExec).await?;
        let commands = node.exec.iter().map(|command| (&command[..], false)).collect();
        self.run_commands(node, &self.container(node).await?, commands).await
    }

    /// Runs the commands that a node's `stages` have for a moment.
    async fn run_stage(&self, node: &Node, moment: Moment) -> Result<(), Failure> {
        for StageCommand { is_on_host, words, .. } in node.commands_at(moment) {
            let container = if *is_on_host { Container::Host } else { self.container(node).await? };
            self.run_commands(node, &container, vec![(words.as_slice(), false)]).await?;
        }
        Ok(())
    }

    /// Runs a node's commands. A failed command is reported, unless its flag is set, and the lab's start continues.
    async fn run_commands(
        &self,
        node: &Node,
        container: &Container,
        commands: Vec<(&[String], bool)>,
    ) -> Result<(), Failure> {
        for (command, may_fail) in commands {
            if let Err(reason) =
                self.interruptible(report_if_slow(node, command, container.exec(command))).await?
                && !may_fail
            {
                self.check_running(node).await?;
                warn(format_args!("node {}: {}: {reason}", node.name, command.join(" ")));
                if self.strictness.applies_to(node) {
                    self.failed().insert(node.name.clone());
                }
            }
        }
        Ok(())
    }

    async fn await_health(&self, node: &Node) -> Result<(), Failure> {
        complain(format_args!("waiting for node {} to be healthy", node.name));
        let container = self.container(node).await?;
        self.run_stage(node, Moment::BeforeHealthy).await?;

        loop {
            match container.is_healthy(node.extras.healthcheck.as_ref()).await? {
                Some(false) => container.check_running().await?,
                None if !node.startup.is_health_optional => {
                    return Err(Failure::usage(
                        "another node waits for it to be healthy, but it has no healthcheck",
                    ));
                }
                Some(true) | None => return self.run_stage(node, Moment::Healthy).await,
            }
            sleep(POLL).await;
        }
    }

    async fn await_exit(&self, node: &Node) -> Result<(), Failure> {
        complain(format_args!("waiting for node {} to exit", node.name));
        let container = self.container(node).await?;
        self.run_stage(node, Moment::BeforeExit).await?;
        while !container.process().await.map(|process| process.has_exited || process.has_restarted)? {
            sleep(POLL).await;
        }
        self.run_stage(node, Moment::Exited).await
    }

    async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::select! {
            done = work => Ok(done),
            () = stopped(self.stop.clone()) => Err(interrupted()),
        }
    }

    fn warn_once(&self, warning: String) {
        if self.warnings.lock().unwrap_or_else(PoisonError::into_inner).insert(warning.clone()) {
            warn(warning);
        }
    }

    fn started(&self) -> MutexGuard<'_, BTreeMap<String, Option<Instant>>> {
        self.started.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn failed(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that a node that this command created is still running [`STARTUP`] after its start, and that the QEMU of a
    /// virtual machine has started.
    async fn check_running(&self, node: &Node) -> Result<(), Failure> {
        let is_idle = node.kind == Kind::Linux
            && node.image.is_none()
            && node.cmd.is_empty()
            && node.entrypoint.is_empty();
        let Some(start) =
            self.started().get(&node.name).copied().flatten().filter(|_| node.startup.exit_round.is_none())
        else {
            return Ok(());
        };

        if !is_idle {
            sleep_until(start + STARTUP).await;
        }

        let container = self.container(node).await?;
        if node.extras.vm.is_some() {
            self.interruptible(crate::vm::await_qemu(&container, node.container.as_str())).await??;
        }
        container.check_running().await
    }

    /// Marks a node as ready by removing the [`STARTING_SUFFIX`] from its container name, unless one of its commands has failed.
    /// `vswitchd` has no container to rename for a Docker or Podman node that shares another network namespace and has no links.
    async fn finish(&self, node: &Node) -> Result<(), Failure> {
        self.check_running(node).await?;
        if self.failed().contains(&node.name) {
            return Ok(());
        }

        let call = Call::post(&["containers", &self.current_name(&node.name), "rename"]);
        self.started().remove(&node.name);
        match self.client.perform(call.query("name", node.container.as_str())).await {
            Err(failure) if failure.is_not_found() && node.image.is_some() => Ok(()),
            finished => finished,
        }
    }
}

/// Waits for a node's command, and tells the user if it takes long.
async fn report_if_slow<T>(node: &Node, command: &[String], running: impl Future<Output = T>) -> T {
    let mut running = std::pin::pin!(running);
    if let Ok(result) = timeout(SLOW_COMMAND, &mut running).await {
        return result;
    }

    complain(format_args!("waiting for a command in node {}: {}", node.name, command.join(" ")));
    running.await
}

/// Where an external container runs.
enum External {
    /// The container runs in `vswitchd`.
    Builtin,
    /// The container runs in an engine. The other fields are its PID and its container ID.
    Of(Engine, u32, String),
}
