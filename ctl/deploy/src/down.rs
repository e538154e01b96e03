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
use crate::copies::Cleanup;
use crate::directory::{Directory, hosts_of, set_hosts};
use crate::hosts::LocalHost;
use crate::outcome::FailedNodes;
use crate::ownership::Claimant;
use crate::protocol::{CLEANUP_REVISION, HostState, Request};
use crate::query::{SelectedLab, Selector, no_lab};

/// Removes a lab and returns its name. With `force`, unreachable hosts are skipped and no longer tracked. With `cleanup`, the
/// lab's directory beside the topology file is removed too, even if the lab does not exist, and so are the files
/// that nodes wrote on other hosts.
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
    if cleanup {
        request_cleanup(&mut coordinator, &here, file.as_deref()).await?;
    }
    let deletions = claimant.unwrap_or_else(|| Claimant::of_name(&state, &here)).deletions(&state, &here);

    FailedNodes::of(&here.labs, &lab).clear();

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
        remove_artifacts(&client, &lab, &file, &state).await?;
    }
    Ok(lab)
}

/// Removes the lab's directory beside its topology file, unless another daemon's lab uses it.
async fn remove_artifacts(
    client: &Client,
    lab: &Name,
    file: &str,
    state: &Hosts<HostState>,
) -> Result<(), Failure> {
    if let Some(socket) = state.values().find_map(|state| state.other_daemon.as_ref()) {
        warn(format_args!(
            "keeping the directory clab-{lab}, because the vswitchd at {socket} has a lab with this name"
        ));
        return Ok(());
    }
    artifacts::remove(client, lab, file).await
}

/// Tells all hosts to delete the lab's copied files at the end. `file` is the path of the topology file, if it is known.
async fn request_cleanup(
    coordinator: &mut Coordinator,
    here: &LocalHost,
    file: Option<&str>,
) -> Result<(), Failure> {
    // These hosts always delete their copies.
    let older = coordinator.older(&here.hello, CLEANUP_REVISION);
    let others = coordinator.others().filter(|host| !older.contains(host));

    let request = |host: Option<HostName>| {
        let file = file.map(|file| here.label(host.as_ref(), file));
        (host, (Request::Cleanup(Cleanup { file }), Vec::new()))
    };
    let requests = others.cloned().map(Some).chain([None]).map(request).collect();
    coordinator.ask(requests, &never()).await
}
