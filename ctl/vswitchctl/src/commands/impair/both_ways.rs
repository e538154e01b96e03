//! Expands `--both-ways` into one target for each pair of containers and each direction. Every rule then has one destination, so
//! that one pair can be healed without the others.

use std::collections::BTreeSet;

use vswitch_deploy::{name_in_rules, resolve_destinations, resolve_links};
use vswitch_lab::HOST;
use vswitch_proto::api::{Container, ContainerSummary, Error, ImpairmentTarget};
use vswitch_proto::command::Destination;

use crate::client::{Call, Client};
use crate::failure::Failure;

/// One container of a pair.
struct Side {
    /// The name or ID by which it is a sender.
    container: String,
    /// The name by which it is a destination.
    name: Destination,
}

/// Returns the senders, and the targets for all pairs of one of `containers` and one of `to`.
pub async fn expand(
    client: &Client,
    all: &[ContainerSummary],
    containers: &[String],
    to: &[Destination],
) -> Result<(Vec<String>, Vec<ImpairmentTarget>), Failure> {
    check(containers, to)?;

    let mut senders = Vec::new();
    let mut targets = Vec::new();
    let mut seen = BTreeSet::new();
    for container in containers {
        let one = find(client, all, container).await?;
        for destination in resolve_destinations(all, &one.container, to) {
            let other = find(client, all, &destination.to_string()).await?;

            for (sender, receiver) in [(&one, &other), (&other, &one)] {
                // A second removal would also remove the rule beneath a partition.
                if sender.name == receiver.name || !seen.insert((sender.name.clone(), receiver.name.clone()))
                {
                    continue;
                }

                let container = sender.container.clone();
                if !senders.contains(&container) {
                    senders.push(container.clone());
                }
                targets.push(ImpairmentTarget {
                    container,
                    interface: None,
                    to: vec![receiver.name.clone()],
                });
            }
        }
    }

    if targets.is_empty() {
        return Err(Failure::usage(
            "--both-ways needs two different containers, as in: a --to b --both-ways",
        ));
    }
    Ok((senders, targets))
}

/// Checks that the arguments name only whole containers.
fn check(containers: &[String], to: &[Destination]) -> Result<(), Failure> {
    let parsed = containers.iter().filter_map(|container| container.parse().ok());
    if let Some(address) = parsed.chain(to.iter().cloned()).find(|to| matches!(to, Destination::Prefix(_))) {
        return Err(Failure::usage(format_args!(
            "--both-ways takes containers, not addresses such as {address}; name the container, or run one command for each \
             direction without --both-ways"
        )));
    }

    if let Some(link) = containers.iter().find(|container| container.contains(':')) {
        return Err(Failure::usage(format_args!(
            "--both-ways takes containers, not interfaces such as {link}; leave out the interface to cover every shared network, \
             or run one command for each direction without --both-ways"
        )));
    }
    Ok(())
}

/// Finds a container by its name, its ID or the name of its lab node.
async fn find(client: &Client, all: &[ContainerSummary], reference: &str) -> Result<Side, Failure> {
    let container = match all.iter().find(|found| name_in_rules(found) == reference) {
        Some(found) => found.names.clone(),
        None => match resolve_links(client, all, vec![reference.into()]).await {
            Err(failure) if is_on_other_host(&failure) => return Err(refuse_other_host(reference)),
            resolved => resolved?.swap_remove(0),
        },
    };

    let name = match all.iter().find(|found| found.names == container) {
        Some(found) => name_in_rules(found).into(),
        None if container == HOST => container.clone(),
        None => match client.fetch::<Container>(Call::get(&["containers", &container])).await {
            Ok(found) => found.name.trim_start_matches('/').into(),
            Err(failure) if is_on_other_host(&failure) => return Err(refuse_other_host(reference)),
            // A stopped Docker container may still have rules. Otherwise, vswitchd reports the name.
            Err(failure) if failure.is_not_found() => container.clone(),
            Err(failure) => return Err(failure),
        },
    };

    let name =
        name.parse().map_err(|_| Failure::usage(format_args!("{name} is not the name of a container")))?;
    Ok(Side { container, name })
}

/// Whether a failure sends the user to the host of a container or a lab node.
fn is_on_other_host(failure: &Failure) -> bool {
    failure.to_string().contains(Error::ON_OTHER_HOST)
}

fn refuse_other_host(reference: &str) -> Failure {
    Failure::usage(format_args!(
        "{reference} is on another host, which --both-ways cannot reach; run one command for each direction without \
         --both-ways, each on its sender's host"
    ))
}
