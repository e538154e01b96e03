//! Removes and demotes nodes, and warns about the access that these nodes keep.

use std::cell::Cell;

use vswitch_proto::api::{Network, Node};
use vswitch_proto::command::Role;
use vswitch_proto::command::options::OptionValues;

use crate::args::RemoveArgs;
use crate::client::{Call, Client};
use crate::commands::outcome::for_each;
use crate::failure::{Failure, warn};

const FORMER_VOTER: &str = "a former voter may have kept the cluster's CA key, with which it can pose as any node in encrypted \
    networks: run `vswitchctl cluster ca rotate`, and if somebody else may have the machine, then also \
    `vswitchctl cluster ca rotate --finish`";

const REMOVED_LEARNER: &str = "a removed node can join again with its token: if somebody else may have the machine, run \
    `vswitchctl cluster token rotate --role learner`; if it was ever a voter, run `vswitchctl cluster ca rotate` instead, as \
    \"Lost or stolen machines\" in the manual's security.md describes";

pub async fn remove(client: &Client, args: RemoveArgs) -> Result<u8, Failure> {
    let force = args.force.to_string();
    let call = |node: &str| Call::delete(&["nodes", node]).query("force", &force);
    change_nodes(client, args.nodes.nodes, call, Some(REMOVED_LEARNER)).await
}

pub async fn demote(client: &Client, nodes: Vec<String>) -> Result<u8, Failure> {
    change_nodes(client, nodes, |node| Call::post(&["nodes", node, "demote"]), None).await
}

/// Sends a request for each node. In a cluster with encrypted networks, it then prints the warning for the most powerful role among the
/// nodes that were changed.
async fn change_nodes(
    client: &Client,
    names: Vec<String>,
    call: impl Fn(&str) -> Call,
    learner_warning: Option<&'static str>,
) -> Result<u8, Failure> {
    let nodes: Vec<Node> = client.fetch(Call::get(&["nodes"])).await.unwrap_or_default();
    let warning = Cell::new(None);
    let change = async |name: &str| {
        client.perform_warned(call(name)).await?;
        if is_learner(&nodes, name) {
            warning.set(warning.get().or(learner_warning));
        } else {
            warning.set(Some(FORMER_VOTER));
        }
        Ok(())
    };
    let code = for_each(names, change).await?;

    if let Some(warning) = warning.get()
        && has_encrypted_network(client).await
    {
        warn(warning);
    }
    Ok(code)
}

/// Returns whether a name or an ID is known to mean a learner that is not waiting for its promotion.
fn is_learner(nodes: &[Node], name: &str) -> bool {
    let mut named =
        nodes.iter().filter(|node| node.name.as_str() == name || node.id.0.to_string() == name).peekable();
    named.peek().is_some() && named.all(|node| node.role == Role::Learner && node.wanted == Role::Learner)
}

async fn has_encrypted_network(client: &Client) -> bool {
    let networks: Vec<Network> = client.fetch(Call::get(&["networks"])).await.unwrap_or_default();
    networks.iter().any(|network| OptionValues::parse(&network.options).encrypted)
}
