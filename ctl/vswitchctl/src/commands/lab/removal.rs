//! Removes nodes, links and management networks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use vswitch_lab::labels;
use vswitch_lab::links::OVERLAY;
use vswitch_lab::plan::Step;
use vswitch_proto::api::{ContainerSummary, Disconnect, Network};
use vswitch_proto::id::Name;

use super::engine::Engine;
use super::survey::{Member, Survey};
use crate::args::Runtime;
use crate::client::{Call, Client};
use crate::failure::{CONFLICT, Failure};

/// Maximum time to wait for the cluster to release the endpoints of removed lab nodes.
const LEASES_MAX: Duration = Duration::from_secs(10);
/// Interval between attempts to remove a network that is still in use.
const LEASES_PAUSE: Duration = Duration::from_millis(100);

/// The state needed to remove a lab: its existing nodes and networks, and the engines that run the nodes.
#[derive(Debug)]
pub struct Removal {
    client: Client,
    engines: Vec<Engine>,
    /// The nodes, by their name in the topology file.
    members: BTreeMap<String, Member>,
    networks: BTreeMap<Name, String>,
}

impl Removal {
    pub fn of(client: Client, survey: Survey) -> Removal {
        let Survey { engines, members, networks } = survey;
        let members = members.into_iter().map(|member| (member.node.clone(), member)).collect();
        Removal { client, engines, members, networks }
    }

    /// Runs a removal step. It succeeds if the object no longer exists. Objects that do not belong to the lab are never removed.
    pub async fn step(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::RemoveNode(name) => match self.members.get(name) {
                Some(member) => self.remove(member).await,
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

    async fn remove(&self, member: &Member) -> Result<(), Failure> {
        if !member.is_own {
            for network in member.links.keys() {
                let request = Disconnect { container: member.container_id.clone(), force: true };
                self.perform(Call::post(&["networks", network.as_str(), "disconnect"]).body(&request))
                    .await?;
            }
            return Ok(());
        }
        let here =
            if member.runtime.is_none() { Some(&member.container_id) } else { member.adopted.as_ref() };
        if let Some(id) = here {
            self.perform(Call::delete(&["containers", id]).query("force", "true")).await?;
        }
        let Some(runtime) = member.runtime else { return Ok(()) };
        // Podman refuses to remove a container while others share its network namespace, so remove the others first. Concurrent
        // removal steps may have already removed them.
        let shares = |other: &&Member| {
            runtime == Runtime::Podman && other.owner_of_network.as_ref() == Some(&member.container_id)
        };
        let all = self.members.values().filter(shares).chain([member]);
        let containers: Vec<&str> = all.map(|one| one.container_id.as_str()).collect();
        let words: &[&str] = match runtime {
            Runtime::Docker => &["rm", "--force", "--volumes"],
            // Without `--time=0`, Podman would wait for the process to exit by itself.
            Runtime::Podman => &["rm", "--force", "--volumes", "--ignore", "--time=0"],
        };
        let engine = Engine::new(runtime);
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
        Ok(())
    }

    /// Removes all management networks that no container uses, regardless of which lab created them.
    async fn remove_management(&self) -> Result<(), Failure> {
        let networks: Vec<Network> = self.client.fetch(Call::get(&["networks"])).await?;
        let containers: Vec<ContainerSummary> =
            self.client.fetch(Call::get(&["containers"]).query("all", "true")).await?;
        for network in networks.iter().filter(|network| network.labels.contains_key(labels::MANAGEMENT)) {
            if !containers.iter().any(|container| container.networks.contains(&network.name)) {
                match self.perform(Call::delete(&["networks", &network.name])).await {
                    // Another lab has started to use the network.
                    Err(failure) if failure.code() == CONFLICT => {}
                    removed => removed?,
                }
            }
        }
        for engine in &self.engines {
            let label = format!("--filter=label={}", labels::MANAGEMENT);
            let found = engine.call(&["network", "ls", "--quiet", &label], None).await?;
            for network in found.split_whitespace() {
                if !is_unused(engine, network).await? {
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
