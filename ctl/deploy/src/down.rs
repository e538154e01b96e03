//! `vswitchctl lab down`: removes a lab from all of its hosts.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_cli::client::Client;
use vswitch_cli::failure::{Failure, complain, warn};
use vswitch_cli::interrupt::never;
use vswitch_lab::HostName;
use vswitch_lab::plan::{self, Hosts, Plan};
use vswitch_proto::id::Name;

use crate::agent::Agent;
use crate::artifacts;
use crate::coordinator::{Coordinator, check};
use crate::directory::{Directory, hosts_of, set_hosts};
use crate::hosts::LocalHost;
use crate::ownership::Claimant;
use crate::protocol::{HostState, Request};
use crate::query::{SelectedLab, Selector, no_lab};

/// Removes a lab and returns its name. With `force`, unreachable hosts are skipped and no longer tracked. With `cleanup`, the
/// lab's directory beside the topology file is removed too, even if the lab does not exist.
pub async fn down(client: Client, selector: &Selector, force: bool, cleanup: bool) -> Result<Name, Failure> {
    let here = LocalHost::of(&client).await?;
    let SelectedLab { name: lab, .. } = SelectedLab::of(&here, selector)?;
    let directory = Directory::lock(&client, &here.info, &lab).await?;
    // Read the lab again, because another command may have changed it while this one waited for the lock.
    let SelectedLab { file, hosts, claimant, .. } = SelectedLab::of(&here, selector)?;

    let agent = Agent::new(client.clone(), Some(directory), None);
    let mut coordinator = Coordinator::connect(agent, &here.hello, BTreeSet::new(), hosts, &never()).await;
    let forgotten = if force { std::mem::take(&mut coordinator.unreachable) } else { BTreeMap::new() };
    forgotten.values().for_each(warn);

    let lock = |host: &HostName| (Some(host.clone()), (Request::Lock(lab.clone()), Vec::new()));
    let locks = coordinator.others().map(lock).collect();
    coordinator.ask(locks, &never()).await?;

    let state = coordinator.discover(Some(&lab), &here.hello, &never()).await?;
    if let Some(file) = &file {
        check(&state, &lab, &here, file, true)?;
    }

    // The nodes of a lab that was started from this host have the absolute path of its file.
    let mut files = state.get(&None).into_iter().flat_map(|state| &state.statuses).map(|status| &status.file);
    let file = file.or_else(|| files.find(|file| file.starts_with('/')).cloned());
    let deletions = claimant.unwrap_or_else(|| Claimant::of_name(&state, &here)).deletions(&state, &here);

    let is_empty = |state: &HostState| {
        state.found.nodes.is_empty() && state.found.networks.is_empty() && !state.has_kept_impairments
    };
    if state.values().all(is_empty) && deletions.is_empty() && coordinator.unreachable.is_empty() {
        set_hosts(&here.labs, &lab, &[].into())?;
        if forgotten.is_empty() && !cleanup {
            coordinator.close(&lab).await?;
            return Err(no_lab(&lab));
        }
        if forgotten.is_empty() && file.is_none() {
            warn(format_args!(
                "there is no lab {lab}; to delete a directory that it left behind, specify its topology file"
            ));
        }
    }

    // Keep the networks that span hosts if any host is unreachable, because they are still in use there.
    let is_whole = coordinator.unreachable.is_empty();
    let plan = |(host, state): (&Option<HostName>, &HostState)| {
        (host.clone(), plan::down(&state.found, host.is_none() && is_whole))
    };
    let plans: Hosts<Plan> = state.iter().map(plan).collect();
    let removed = match coordinator.remove(&plans).await {
        Ok(()) => coordinator.ask(deletions, &never()).await,
        failed => failed,
    };

    let mut left = coordinator.occupied(&state, hosts_of(&here.labs, &lab));
    left.retain(|host| {
        coordinator.unreachable.contains_key(host) || removed.is_err() && !forgotten.contains_key(host)
    });
    set_hosts(&here.labs, &lab, &left)?;

    let unreachable = std::mem::take(&mut coordinator.unreachable);
    let closed = coordinator.close(&lab).await;
    removed.and(closed)?;

    let mut unreachable = unreachable.into_values();
    if let Some(last) = unreachable.next_back() {
        unreachable.for_each(complain);
        return Err(Failure::new(
            last.code(),
            format_args!("{last}; run lab down again later to remove the nodes on that host"),
        ));
    }

    if cleanup && let Some(file) = file {
        artifacts::remove(&client, &lab, &file).await?;
    }
    Ok(lab)
}
