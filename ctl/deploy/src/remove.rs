//! Removes nodes, links and management networks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{CONFLICT, Failure};
use vswitch_lab::links::OVERLAY;
use vswitch_lab::plan::Step;
use vswitch_lab::{Kind, labels};
use vswitch_proto::api::{ContainerSummary, Disconnect, Network};
use vswitch_proto::id::Name;

use crate::discovery::{Discovery, NodeStatus};
use crate::engine::{Engine, Runtime};

/// Maximum time to wait for the cluster to release the endpoints of removed lab nodes.
const LEASES_MAX: Duration = Duration::from_secs(10);
/// Interval between attempts to remove a network that is still in use.
const LEASES_PAUSE: Duration = Duration::from_millis(100);

/// The state needed to remove a lab: its existing nodes and networks, and the engines that run the nodes.
#[derive(Debug)]
pub struct Remover {
    client: Client,
    /// Name of the lab.
    lab: String,
    engines: Vec<Engine>,
    /// The nodes, by their name in the topology file.
    statuses: BTreeMap<String, NodeStatus>,
    networks: BTreeMap<Name, String>,
}

impl Remover {
    pub fn of(client: Client, discovery: Discovery) -> Remover {
        let Discovery { lab, engines, statuses, networks, .. } = discovery;
        let statuses = statuses.into_iter().map(|status| (status.node.clone(), status)).collect();
        Remover { client, lab: lab.unwrap_or_default(), engines, statuses, networks }
    }

    /// Runs a removal step. It succeeds if the object no longer exists. Objects that do not belong to the lab are never removed.
    pub async fn step(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::RemoveNode(name) => match self.statuses.get(name) {
                Some(status) => self.remove(status).await,
                None => Ok(()),
            },
            Step::Disconnect(name, networks) => match self.statuses.get(name) {
                Some(status) => self.disconnect(status, |network| networks.contains(network)).await,
                None => Ok(()),
            },
            Step::RemoveNetwork(name) if self.networks.contains_key(name) => self.remove_network(name).await,
            Step::RemoveManagement => self.remove_management().await,
            _ => Ok(()),
        }
    }

    async fn perform(&self, call: Call) -> Result<(), Failure> {
        match self.client.perform(call).await {
            Err(failure) if failure.is_not_found() => Ok(()),
            other => other,
        }
    }

    /// Removes a network. For a network that spans hosts, an "in use" error is retried, because the cluster takes a moment to
    /// release the endpoints of removed lab nodes.
    async fn remove_network(&self, name: &Name) -> Result<(), Failure> {
        let until = Instant::now() + LEASES_MAX;
        let is_shared = self.networks.get(name).is_some_and(|summary| summary.ends_with(OVERLAY));
        loop {
            match self.perform(Call::delete(&["networks", name.as_str()])).await {
                Err(failure) if is_shared && failure.code() == CONFLICT && Instant::now() < until => {
                    tokio::time::sleep(LEASES_PAUSE).await;
                }
                done => return done,
            }
        }
    }

    pub fn has_nodes(&self) -> bool {
        !self.statuses.is_empty()
    }

    pub fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.statuses.values()
    }

    /// Returns a node as it was discovered.
    pub fn status(&self, node: &str) -> Option<&NodeStatus> {
        self.statuses.get(node)
    }

    /// Disconnects a node from the networks that `is_selected` accepts.
    async fn disconnect(
        &self,
        status: &NodeStatus,
        is_selected: impl Fn(&Name) -> bool,
    ) -> Result<(), Failure> {
        let Some(id) = status.id_in_daemon() else { return Ok(()) };
        for network in status.links.keys() {
            if is_selected(network) {
                let request = Disconnect { container: id.clone(), force: true };
                self.perform(Call::post(&["networks", network.as_str(), "disconnect"]).body(&request))
                    .await?;
            }
        }
        Ok(())
    }

    async fn remove(&self, status: &NodeStatus) -> Result<(), Failure> {
        if !status.is_own {
            return self.disconnect(status, |_| true).await;
        }

        if let Some(id) = status.id_in_daemon() {
            let call = Call::delete(&["containers", id]).query("force", "true");
            self.perform(call.timeout(crate::node_timeout(status.links.len()))).await?;
        }
        if status.kind == Kind::Vm.as_str() {
            crate::vm::remove_relays(&self.client, &status.container_id).await?;
        }

        let Some(runtime) = status.runtime else { return Ok(()) };
        // Podman refuses to remove a container while others share its network namespace, so remove the others first. Concurrent
        // removal steps may have already removed them.
        let shares = |other: &&NodeStatus| {
            runtime == Runtime::Podman && other.owner_of_network.as_ref() == Some(&status.container_id)
        };
        let all = self.statuses.values().filter(shares).chain([status]);
        let containers: Vec<&str> = all.map(|one| one.container_id.as_str()).collect();

        let words: &[&str] = match runtime {
            Runtime::Docker => &["rm", "--force", "--volumes"],
            // Without `--time=0`, Podman would wait for the process to exit by itself.
            Runtime::Podman => &["rm", "--force", "--volumes", "--ignore", "--time=0"],
        };

        let mut engine = Engine::new(runtime);
        let has_plugin = runtime == Runtime::Podman
            && self.client.fetch_bytes(Call::get(&["containers", &status.container_id])).await.is_ok();
        if has_plugin {
            engine = engine.for_daemon(&self.client);
        }

        for container in containers {
            let call = [words, &[container]].concat();
            let removed = engine.call(&call, None).await;
            // Podman's own cleanup of an exited container races with `rm`, which can then fail, so try once more.
            if runtime == Runtime::Podman && removed.is_err() {
                engine.call(&call, None).await?;
            } else {
                removed?;
            }
        }

        if runtime == Runtime::Podman { self.forget_rules(status).await } else { Ok(()) }
    }

    /// Removes the rules that vswitchd keeps for a removed node's `eth0`. Podman does not tell plugins that a container is gone for good.
    async fn forget_rules(&self, status: &NodeStatus) -> Result<(), Failure> {
        let rules = status.impaired.iter().filter(|row| !row.to.is_empty());
        let networks = BTreeSet::from_iter(rules.map(|row| &row.network));

        for network in networks.into_iter().filter(|network| !self.networks.contains_key(*network)) {
            let path = ["containers", &status.container_id, "interfaces", network.as_str(), "impairment"];
            self.perform(Call::delete(&path)).await?;
        }
        Ok(())
    }

    /// Removes all management networks that no container uses, regardless of which lab created them. The exception is another
    /// lab's own network, because that lab may be about to start its first container.
    async fn remove_management(&self) -> Result<(), Failure> {
        let networks: Vec<Network> = self.client.fetch(Call::get(&["networks"])).await?;
        let containers: Vec<ContainerSummary> =
            self.client.fetch(Call::get(&["containers"]).query("all", "true")).await?;

        let members = |network: &Network| {
            let name = network.name.clone();
            containers.iter().filter(move |container| container.networks.contains(&name))
        };

        for network in networks.iter().filter(|network| labels::is_management_of(&network.labels, &self.lab))
        {
            if members(network).next().is_none() {
                match self.perform(Call::delete(&["networks", &network.name])).await {
                    // Another lab has started to use the network.
                    Err(failure) if failure.code() == CONFLICT => {}
                    removed => removed?,
                }
            }
        }

        for engine in &self.engines {
            let mut found = Vec::new();
            for label in [labels::MANAGEMENT.into(), format!("{}={}", labels::OWN_MANAGEMENT, self.lab)] {
                let filter = format!("--filter=label={label}");
                found.push(engine.call(&["network", "ls", "--quiet", &filter], None).await?);
            }

            for network in found.iter().flat_map(|list| list.split_whitespace()) {
                // Docker would disconnect the containers that it does not know. A network of the plugin has Docker's ID.
                let own = networks.iter().find(|own| own.id.starts_with(network));
                let has_others = own.is_some_and(|own| members(own).any(|member| member.kind != "docker"));
                if engine.runtime == Runtime::Docker && has_others || !is_unused(engine, network).await? {
                    continue;
                }

                let removed = engine.call(&["network", "rm", network], None).await;
                // Another lab may have started to use the network, or may have already removed it.
                if removed.is_err()
                    && engine.call(&["network", "inspect", network], None).await.is_ok()
                    && is_unused(engine, network).await?
                {
                    return removed.map(drop);
                }
            }
        }
        Ok(())
    }
}

/// Whether no container is connected to an engine's network.
async fn is_unused(engine: &Engine, network: &str) -> Result<bool, Failure> {
    let with = format!("--filter=network={network}");
    engine.call(&["ps", "--all", "--quiet", &with], None).await.map(|found| found.is_empty())
}
