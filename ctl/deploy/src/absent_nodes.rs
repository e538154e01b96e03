//! Lets `impair rm` and `link up` refer to lab nodes that have no container at the moment.
//!
//! A partition can be the reason why a node fails to start. The node's settings are then [kept](crate::kept_impairments) in a file.
//! Such a node gets a placeholder in the list of containers, so that its short name [resolves](crate::names) as usual.

use std::collections::BTreeMap;

use vswitch_cli::client::Client;
use vswitch_cli::failure::Failure;
use vswitch_lab::{HOST, labels};
use vswitch_proto::api::{ContainerSummary, ImpairmentTarget, Info};
use vswitch_proto::id::Name;

use crate::directory::{self, Directory};
use crate::kept_impairments::{KeptImpairments, Owner};
use crate::names::{containers, label, name_in_rules};

/// The lab nodes on this host that have kept settings, because their containers or some of their links are absent.
#[derive(Debug)]
pub struct AbsentNodes {
    info: Info,
    /// All containers, and a placeholder without an ID for each absent node.
    pub containers: Vec<ContainerSummary>,
    /// The lab and the name of each node, by the name of its container.
    kept: BTreeMap<String, (Name, String)>,
}

impl AbsentNodes {
    pub async fn find(client: &Client) -> Result<AbsentNodes, Failure> {
        let info = directory::identity(client).await?;
        let mut containers = containers(client).await?;
        let mut kept = BTreeMap::new();
        // A user without a home directory has no labs.
        let Ok(labs) = directory::labs(&info) else { return Ok(AbsentNodes { info, containers, kept }) };

        let members: BTreeMap<Name, ContainerSummary> = containers.iter().filter_map(with_lab).collect();
        for lab in directory::names(&labs) {
            let files = KeptImpairments::new(&labs.join(lab.as_str()));
            let nodes = files.nodes();
            let placeholders = match (members.get(&lab), files.owner()) {
                (Some(member), _) => nodes.iter().map(|node| (node.clone(), beside(member, node))).collect(),
                (None, Some(owner)) => of_owner(&lab, &owner),
                (None, None) => Vec::new(),
            };

            for (node, placeholder) in placeholders {
                let existing = containers.iter().find(|found| name_in_rules(found) == placeholder.names);
                if nodes.contains(&node) {
                    kept.insert(existing.unwrap_or(&placeholder).names.clone(), (lab.clone(), node));
                }
                if existing.is_none() {
                    containers.push(placeholder);
                }
            }
        }
        Ok(AbsentNodes { info, containers, kept })
    }

    /// Whether a name belongs to a placeholder.
    pub fn is_absent(&self, name: &str) -> bool {
        self.containers.iter().any(|container| container.names == name && container.id.is_empty())
    }

    /// Whether a container or a placeholder has kept settings.
    pub fn has_settings(&self, name: &str) -> bool {
        self.kept.contains_key(name)
    }

    /// Removes a target's impairments from the kept settings. Returns whether it had any.
    pub async fn remove_impairments(
        &self,
        client: &Client,
        target: &ImpairmentTarget,
    ) -> Result<bool, Failure> {
        let Some((lab, node)) = self.kept.get(&target.container) else { return Ok(false) };
        let directory = Directory::lock(client, &self.info, lab).await?;
        directory.kept_impairments().remove_impairments(node, target)
    }

    /// Removes an interface's `link down` from the kept settings. Returns whether the interface had any settings.
    pub async fn bring_up(&self, client: &Client, container: &str, interface: &str) -> Result<bool, Failure> {
        let Some((lab, node)) = self.kept.get(container) else { return Ok(false) };
        let directory = Directory::lock(client, &self.info, lab).await?;
        directory.kept_impairments().bring_up(node, interface)
    }
}

/// Returns a container with the name of its lab, if it is a node that the user has not renamed.
fn with_lab(container: &ContainerSummary) -> Option<(Name, ContainerSummary)> {
    let lab = label(container, labels::LAB).parse().ok()?;
    name_in_rules(container).ends_with(container.labels.get(labels::NODE)?).then(|| (lab, container.clone()))
}

/// Describes the container that a node would have in the lab of `member`.
fn beside(member: &ContainerSummary, node: &str) -> ContainerSummary {
    let prefix = name_in_rules(member).strip_suffix(label(member, labels::NODE)).unwrap_or_default();
    placeholder(label(member, labels::LAB), label(member, labels::FILE), node, format!("{prefix}{node}"))
}

/// Describes the container of each node of a lab that has none left.
fn of_owner(lab: &Name, owner: &Owner) -> Vec<(String, ContainerSummary)> {
    let describe = |(node, container): (&String, &Name)| {
        (node.clone(), placeholder(lab.as_str(), &owner.file, node, container.to_string()))
    };
    owner.containers.iter().map(describe).collect()
}

fn placeholder(lab: &str, file: &str, node: &str, names: String) -> ContainerSummary {
    let mut labels = BTreeMap::from([(labels::LAB.into(), lab.into()), (labels::FILE.into(), file.into())]);
    // The short name `host` must keep leading to the host itself.
    if node != HOST {
        labels.insert(labels::NODE.into(), node.into());
    }
    ContainerSummary { names, labels, ..ContainerSummary::default() }
}
