//! Removes and demotes nodes, and locks lost machines out.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vswitch_proto::api::{AuthorityRotation, ClusterStatus, Network, Node, NodeState};
use vswitch_proto::command::Role;
use vswitch_proto::command::options::OptionValues;
use vswitch_proto::id::Name;

use super::report::rotation_text;
use crate::args::RemoveArgs;
use crate::client::{Call, Client};
use crate::commands::outcome::for_each;
use crate::failure::{CONFLICT, Failure, NO_QUORUM, complain, print, warn};

const UNDECIDED: &str = "a removed machine could join again with its token: add --lost if it may be lost or stolen, which \
    replaces the CA and both join tokens, or else --keep-tokens";

const FORMER_VOTER: &str = "a former voter may have kept the cluster's CA key, with which it can pose as any node in encrypted \
    networks: run `vswitchctl cluster ca rotate`";

const ROTATE: &str = "run `vswitchctl cluster ca rotate`, and demote the voters that are off";

const FINISH: &str = "if a lost machine was ever a voter, run `vswitchctl cluster ca rotate --finish`, after which the nodes \
    that are off must join again";

/// Time that a voter gets to renew its certificate, before it counts as off because it does not answer.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn remove(client: &Client, args: RemoveArgs) -> Result<u8, Failure> {
    let names = args.nodes.nodes;
    if args.lost {
        return lock_out(client, names).await;
    }
    if !args.keep_tokens {
        return Err(Failure::usage(UNDECIDED));
    }
    remove_each(client, names, args.force).await
}

async fn remove_each(client: &Client, names: Vec<String>, force: bool) -> Result<u8, Failure> {
    let force = force.to_string();
    let call = |name: &str| Call::delete(&["nodes", name]).query("force", &force);
    for_each(names, async |name| client.perform_warned(call(name)).await).await
}

/// Removes nodes, and then replaces the CA. In the other order, the nodes would get new certificates too.
async fn lock_out(client: &Client, names: Vec<String>) -> Result<u8, Failure> {
    let mut nodes: Vec<Node> = client.fetch(Call::get(&["nodes"])).await?;
    let is_rotating = check_can_rotate(client, &nodes, &names).await?;
    let lost: Vec<_> = names.iter().filter_map(|name| find(&nodes, name)).map(|node| node.id).collect();
    nodes.retain(|node| !lost.contains(&node.id));

    let code = remove_each(client, names, true).await?;
    if code != 0 {
        complain(format_args!(
            "the CA and the join tokens were not replaced: once all lost nodes are removed, {ROTATE}"
        ));
        return Ok(code);
    }

    let rotation = rotate(client, is_rotating).await.map_err(|failure| {
        let message = format!("the nodes are removed, but not locked out until you {ROTATE}: {failure}");
        Failure::new(failure.code(), message)
    })?;

    print(rotation_text(&rotation))?;
    for Node { name, version, .. } in nodes.iter().filter(|node| node.version != env!("CARGO_PKG_VERSION")) {
        warn(format_args!(
            "node {name} runs another version ({version}), which may trust the old CA key: {FINISH}"
        ));
    }

    demote_absent_voters(client).await.map_err(|failure| {
        let message = format!(
            "the CA was replaced, but you must still start the voters that are off, or demote them with `vswitchctl cluster demote \
             NAME`: {failure}"
        );
        Failure::new(failure.code(), message)
    })?;
    Ok(0)
}

/// Demotes the voters that are missing a rotation. When such a node returns, an attacker with the old CA key could pose as its leader,
/// and get the new key through it. The cluster does not give that key to a learner.
async fn demote_absent_voters(client: &Client) -> Result<(), Failure> {
    for Node { id, name, .. } in absent_voters(client).await? {
        let id = id.0.to_string();
        let demoted = client.perform_warned(Call::post(&["nodes", &id, "demote"])).await;
        demoted.map_err(|failure| Failure::new(failure.code(), format!("{name}: {failure}")))?;

        warn(format_args!(
            "voter {name} is off and still trusts the old CA key, so it is now a learner: once it has returned, run `vswitchctl \
             cluster promote {name}`"
        ));
    }
    Ok(())
}

/// Returns the voters that are missing a rotation, including the learners that would become voters.
async fn absent_voters(client: &Client) -> Result<Vec<Node>, Failure> {
    let deadline = Instant::now() + RETURN_TIMEOUT;
    loop {
        let status: ClusterStatus = client.fetch(Call::get(&["cluster"])).await?;
        let waiting = status.rotation_waits_for.unwrap_or_default();
        let mut voters: Vec<Node> = client.fetch(Call::get(&["nodes"])).await?;
        voters.retain(|node| node.wanted == Role::Voter && !node.is_self && waiting.contains(&node.name));

        if !voters.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        if voters.iter().any(|node| node.state == NodeState::Unknown) {
            return Err(Failure::new(NO_QUORUM, "the cluster has no leader"));
        }

        // A voter that answers the leader learns of the rotation from it.
        voters.retain(|node| node.state == NodeState::Down);
        return Ok(voters);
    }
}

/// Checks that this node can replace the CA once the nodes with these names or IDs are removed. Returns whether an earlier rotation
/// is under way, which then waits for no other node.
async fn check_can_rotate(client: &Client, nodes: &[Node], names: &[String]) -> Result<bool, Failure> {
    let lost: Vec<&Node> = names.iter().filter_map(|name| find(nodes, name)).collect();
    if let Some(own) = lost.iter().find(|node| node.is_self) {
        let message = format!(
            "{} is this node, which cannot lock itself out: run the command on another voter",
            own.name
        );
        return Err(Failure::new(CONFLICT, message));
    }

    let status: ClusterStatus = client.fetch(Call::get(&["cluster"])).await?;
    let Some(waiting) = status.rotation_waits_for else { return Ok(false) };
    let others = waiting.iter().filter(|name| lost.iter().all(|node| node.name != **name));
    let others: Vec<&str> = others.map(Name::as_str).collect();
    if others.is_empty() {
        return Ok(true);
    }

    let message = format!(
        "nothing was removed, because an earlier rotation of the CA is still waiting for {}: start those nodes, or run `vswitchctl \
         cluster ca rotate --finish` and join them again later; then repeat this command",
        others.join(", ")
    );
    Err(Failure::new(CONFLICT, message))
}

/// Finds a node as vswitchd does, for which an ID takes precedence over a name.
fn find<'a>(nodes: &'a [Node], name: &str) -> Option<&'a Node> {
    let by_id = nodes.iter().find(|node| name.parse() == Ok(node.id.0));
    by_id.or_else(|| nodes.iter().find(|node| node.name.as_str() == name))
}

async fn rotate(client: &Client, ends_earlier: bool) -> Result<AuthorityRotation, Failure> {
    let call = || Call::post(&["cluster", "ca", "rotate"]);
    if ends_earlier {
        client.fetch::<AuthorityRotation>(call().query("finish", "true")).await?;
    }
    client.fetch(call()).await
}

pub async fn demote(client: &Client, names: Vec<String>) -> Result<u8, Failure> {
    let has_demoted = Cell::new(false);
    let demote = async |name: &str| {
        client.perform_warned(Call::post(&["nodes", name, "demote"])).await?;
        has_demoted.set(true);
        Ok(())
    };
    let code = for_each(names, demote).await?;

    if has_demoted.get() && has_encrypted_network(client).await {
        warn(FORMER_VOTER);
    }
    Ok(code)
}

async fn has_encrypted_network(client: &Client) -> bool {
    let networks: Vec<Network> = client.fetch(Call::get(&["networks"])).await.unwrap_or_default();
    networks.iter().any(|network| OptionValues::parse(&network.options).encrypted)
}
