//! Creates the management network of `mgmt: {driver: vswitch}`, which vswitchd and the container engines have in common.
//!
//! Docker can use only a network that it has created itself, so it comes first, and vswitchd learns the name from it. Podman's plugin
//! joins the network that vswitchd has.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::{Instant, sleep};
use vswitch_cli::client::Call;
use vswitch_cli::failure::{CONFLICT, FAILED, Failure};
use vswitch_lab::management_driver::PLUGIN;
use vswitch_lab::plan::{Found, Step};
use vswitch_lab::{NetworkMode, Node, labels};
use vswitch_proto::api::{ContainerSummary, Info, Network};

use super::Creator;
use crate::engine::{Engine, Runtime, is_of_container};
use crate::remove::Remover;

/// Maximum time until vswitchd has fetched the name of a new network or container from Docker.
const NAMING_MAX: Duration = Duration::from_secs(30);
const NAMING_PAUSE: Duration = Duration::from_millis(20);

/// A network as `network inspect` reports it. Podman's keys are in lowercase.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineNetwork {
    #[serde(alias = "id")]
    id: String,
    #[serde(alias = "driver")]
    driver: String,
    #[serde(alias = "labels")]
    labels: Option<BTreeMap<String, String>>,
}

/// An existing network that has the management network's name, but cannot serve as that.
struct Obstacle {
    reason: String,
    /// Whether a lab has created the network, and only this lab's nodes use it.
    is_replaceable: bool,
}

impl Obstacle {
    fn refusal(&self) -> Failure {
        Failure::new(CONFLICT, format_args!("{}; remove it, or name another network in mgmt", self.reason))
    }
}

impl Creator {
    /// Whether an engine connects a node through vswitch's plugin.
    pub(super) fn uses_plugin(&self, node: &Node) -> bool {
        self.lab.management.driver.is_some()
            && node.kind.is_own()
            && node.image.is_some()
            && node.network_mode == NetworkMode::Management
    }

    /// Returns the engines that need the plugin, Docker first.
    fn plugin_engines(&self) -> Vec<Engine> {
        if self.lab.management.driver.is_none() {
            return Vec::new();
        }

        let engine = |runtime| Engine::new(runtime).until(self.stop.clone()).for_daemon(&self.client);
        self.management_runtimes().into_iter().map(engine).collect()
    }

    /// Checks that the management network exists or can be created, before `lab up` changes anything.
    pub async fn check_plugin_network(&self) -> Result<(), Failure> {
        for engine in self.plugin_engines() {
            self.check_plugin(&engine).await?;
            if let Some(obstacle) = self.obstacle(&engine).await?
                && !obstacle.is_replaceable
            {
                return Err(obstacle.refusal());
            }
        }
        Ok(())
    }

    /// Marks the nodes of a management network that must be replaced, for example because the lab gets its first node in Docker.
    pub async fn mark_outdated_network(&self, found: &mut Found) -> Result<(), Failure> {
        for engine in self.plugin_engines() {
            let Some(Obstacle { reason, is_replaceable: true }) = self.obstacle(&engine).await? else {
                continue;
            };
            for node in self.managed_nodes() {
                found.nodes.entry(node.name.clone()).and_modify(|node| node.outdated = Some(reason.clone()));
            }
        }
        Ok(())
    }

    /// Creates the management network wherever it is missing.
    pub(super) async fn add_plugin_network(&self, remover: &Remover) -> Result<(), Failure> {
        for engine in self.plugin_engines() {
            // The plan removes the network only together with nodes, and an interrupted command may have left none.
            if self.obstacle(&engine).await?.is_some() {
                remover.step(&Step::RemoveManagement).await?;
                if let Some(obstacle) = self.obstacle(&engine).await? {
                    return Err(obstacle.refusal());
                }
            }
        }

        let engines = self.plugin_engines();
        if engines.first().is_none_or(|engine| engine.runtime != Runtime::Docker) {
            // Podman's plugin would create the network without the label by which `lab down` finds it.
            self.add_builtin_management().await?;
        }

        for engine in engines {
            self.add_engine_management(&engine).await?;
            let network = format!("network {}", self.lab.management.network);
            self.await_name(&network, || self.has_builtin_management()).await?;
        }
        Ok(())
    }

    /// Waits until vswitchd knows which container a node's `eth0` belongs to, or until that container has exited. Until then, neither its
    /// name nor its impairments work.
    pub(super) async fn await_plugin(&self, node: &Node, pid: u32, id: &str) -> Result<(), Failure> {
        if !self.uses_plugin(node) {
            return Ok(());
        }

        let is_known = || async {
            match self.client.fetch_bytes(Call::get(&["containers", id])).await {
                Err(failure) if failure.is_not_found() => Ok(!is_of_container(pid, id)),
                found => found.map(|_| true),
            }
        };
        self.await_name(&format!("container {}", node.container), is_known).await
    }

    async fn await_name<F>(&self, object: &str, is_known: impl Fn() -> F) -> Result<(), Failure>
    where
        F: Future<Output = Result<bool, Failure>>,
    {
        let until = Instant::now() + NAMING_MAX;
        while !is_known().await? {
            if Instant::now() >= until {
                let message = format!(
                    "vswitchd has not learned about the {object}; check that it is the daemon behind the engine's plugin, and that its \
                     docker-host is the engine's socket"
                );
                return Err(Failure::new(FAILED, message));
            }
            self.interruptible(sleep(NAMING_PAUSE)).await?;
        }
        Ok(())
    }

    async fn check_plugin(&self, engine: &Engine) -> Result<(), Failure> {
        let problem = match engine.runtime {
            Runtime::Docker => {
                let info: Info = self.client.fetch(Call::get(&["info"])).await?;
                if !info.docker.socket.is_empty() {
                    return Ok(());
                }
                "this vswitchd does not serve Docker's plugin; start it with --docker-plugin, or for rootless Docker with \
                 --rootless=docker"
            }
            Runtime::Podman => {
                // Podman does not list a CNI plugin, but can use a network that has one.
                if self.inspect_network(engine).await.is_some() {
                    return Ok(());
                }

                let drivers =
                    engine.call(&["info", "--format={{range .Plugins.Network}}{{.}} {{end}}"], None).await?;
                if drivers.split_whitespace().any(|driver| driver == PLUGIN) {
                    return Ok(());
                }
                "Podman does not have vswitch's plugin; use Podman with netavark 1.6 or later, and add the plugin's directory to \
                 netavark_plugin_dirs in containers.conf"
            }
        };
        Err(Failure::new(FAILED, format_args!("mgmt has the driver {PLUGIN}, but {problem}")))
    }

    async fn inspect_network(&self, engine: &Engine) -> Option<EngineNetwork> {
        let json =
            engine.call(&["network", "inspect", self.lab.management.network.as_str()], None).await.ok()?;
        serde_json::from_str::<Vec<EngineNetwork>>(&json).ok()?.pop()
    }

    async fn obstacle(&self, engine: &Engine) -> Result<Option<Obstacle>, Failure> {
        let name = self.lab.management.network.as_str();
        let program = engine.runtime.program();
        let is_docker = engine.runtime == Runtime::Docker;

        let found = self.inspect_network(engine).await;
        let networks: Vec<Network> = self.client.fetch(Call::get(&["networks"])).await?;
        let named = networks.iter().find(|network| network.name == name);
        // A local network has Docker's ID even before it has its name.
        let has_id = |id: &str| networks.iter().any(|network| network.id == id);

        let mut obstacles = Vec::new();
        if let Some(found) = &found {
            let is_of_lab = found.labels.as_ref().is_some_and(|labels| self.is_created_by_lab(labels));
            let is_lost = if is_docker {
                !has_id(&found.id) && named.is_none_or(|network| network.scope != "global")
            } else {
                is_of_lab && named.is_none()
            };

            if found.driver != PLUGIN || is_lost {
                let reason = if found.driver == PLUGIN {
                    format!("{program}'s network {name} is unknown to this vswitchd")
                } else {
                    format!("{program}'s network {name} has the driver {}, not {PLUGIN}", found.driver)
                };
                let is_replaceable = is_of_lab && !self.has_others_in_engine(engine).await?;
                obstacles.push(Obstacle { reason, is_replaceable });
            }
        }

        if is_docker
            && let Some(named) = named
            && found.is_none_or(|found| found.id != named.id && named.scope != "global")
        {
            let reason = format!("vswitchd's network {name} was not created through {program}");
            let is_replaceable =
                self.is_created_by_lab(&named.labels) && !self.has_others_in_daemon().await?;
            obstacles.push(Obstacle { reason, is_replaceable });
        }

        Ok(obstacles.into_iter().min_by_key(|obstacle| obstacle.is_replaceable))
    }

    /// Whether this lab removes a management network with these labels once it is unused.
    fn is_created_by_lab(&self, found: &BTreeMap<String, String>) -> bool {
        labels::is_management_of(found, self.lab.name.as_str())
    }

    /// Whether containers outside this lab use the engine's management network.
    async fn has_others_in_engine(&self, engine: &Engine) -> Result<bool, Failure> {
        let in_network = format!("--filter=network={}", self.lab.management.network);
        let in_lab = format!("--filter=label={}={}", labels::LAB, self.lab.name);

        let all = engine.call(&["ps", "--all", "--quiet", &in_network], None).await?;
        let own = engine.call(&["ps", "--all", "--quiet", &in_network, &in_lab], None).await?;
        Ok(all.lines().count() > own.lines().count())
    }

    /// Whether containers outside this lab use vswitchd's management network.
    async fn has_others_in_daemon(&self) -> Result<bool, Failure> {
        let name = self.lab.management.network.to_string();
        let all: Vec<ContainerSummary> =
            self.client.fetch(Call::get(&["containers"]).query("all", "true")).await?;

        let mut members = all.iter().filter(|container| container.networks.contains(&name));
        Ok(members.any(|container| crate::names::label(container, labels::LAB) != self.lab.name.as_str()))
    }
}
