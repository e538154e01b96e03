//! Reconciliation of the Raft group's membership with the nodes in the cluster state.
//!
//! The cluster state lists the nodes and their roles. The leader changes the Raft group to match, one member at a time. New nodes
//! join the group as learners. A learner that should become a voter is promoted once it has caught up, provided that the voter
//! limit allows it.
#![forbid(unsafe_code)]

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use vswitch_proto::command::{Role, SharedChange};
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{MemberChange, VOTERS_MAX};

use super::cluster_thread::View;
use super::manage::is_caught_up;
use super::member::Member;
use crate::transport::address_book::AddressBook;
use vswitch_state::shared::{Membership, Shared};

/// Number of ticks between periodic membership checks.
const LOOK_TICKS: u32 = 5;
/// Notifies the daemon and the transport whenever the cluster state changes. Runs until this node's cluster member stops.
pub(super) async fn publish_changes(member: Arc<Member>, revision: watch::Sender<u64>) {
    let mut views = member.group.watch();
    let mut last: Option<(Arc<Shared>, bool)> = None;
    loop {
        let state = views.borrow_and_update().state.clone();
        let is_in_effect = member.is_in_effect();

        let has_same_nodes = last.as_ref().is_some_and(|(last, _)| last.shares_nodes(&state));
        if !has_same_nodes {
            note_nodes(&member, &state);
        }

        let is_unchanged =
            last.as_ref().is_some_and(|(last, was)| Arc::ptr_eq(last, &state) && *was == is_in_effect);
        if !is_unchanged {
            revision.send_modify(|revision| *revision += 1);
        }
        last = Some((state, is_in_effect));

        tokio::select! {
            changed = views.changed() => if changed.is_err() {
                return;
            },
            () = member.refusals.changed() => {}
        }
    }
}

pub(super) fn note_nodes(member: &Member, state: &Shared) {
    let Some(transport) = member.transport() else { return };
    // After a join, keep the addresses from the join response until the cluster state arrives.
    if state.nodes().next().is_none() {
        return;
    }

    if state.membership(member.node) == Membership::Removed {
        member.note_removal();
    }

    let others = state.nodes().filter(|node| node.id != member.node);
    let (hidden, reachable): (Vec<_>, Vec<_>) = others.clone().partition(|node| node.info.is_behind_nat);
    transport.book().set_behind_nat(hidden.iter().map(|node| (node.id, node.info.address)).collect());
    let addresses =
        reachable.iter().map(|node| (node.id, node.known_address().unwrap_or(AddressBook::UNKNOWN)));
    transport.set_addresses(addresses.collect());

    transport.book().designated_relays = Some(state.relays());
    let is_listed_behind_nat = state.node(member.node).is_some_and(|own| own.info.is_behind_nat);
    transport.set_behind_nat(member.config.mobility().is_behind_nat || is_listed_behind_nat);

    transport.learn_starts(others.map(|node| (node.id, node.info.start)));
    transport.forget(|node| state.membership(node) == Membership::Removed);
}

pub(super) async fn run(member: Arc<Member>) {
    let mut views = member.group.watch();
    let mut looks = interval(member.config.tick * LOOK_TICKS);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut nodes: Option<Arc<Shared>> = None;

    loop {
        tokio::select! {
            _ = looks.tick(), if member.is_leader() => {}
            changed = views.changed() => {
                let state = views.borrow_and_update().state.clone();
                let same = nodes.as_ref().is_some_and(|last| last.shares_nodes(&state));
                nodes = Some(state);
                match changed {
                    Err(_) => return,
                    Ok(()) if same => continue,
                    Ok(()) => {}
                }
            }
        }

        if !member.is_leader() {
            continue;
        }

        // Skip this check if an administrative request is changing the membership.
        let Ok(_management_lock) = member.management_lock.try_lock() else { continue };
        if let Some(generation) = member.may_drop_authority() {
            // Errors are ignored here and below, because the next check retries.
            _ = member.commit_change(SharedChange::DropAuthority { generation }).await;
        }

        match next_step(&member.view(), member.node) {
            Some(Step::Group(change)) => {
                _ = member.group.change(vec![change]).await;
                // Many nodes may be joining at once.
                if matches!(change, MemberChange::AddLearner(_)) {
                    looks.reset_after(member.config.tick / 4);
                }
            }
            Some(Step::Promote(node)) => {
                _ = member.commit_change(SharedChange::SetRole { node, role: Role::Voter }).await;
            }
            None => {}
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Group(MemberChange),
    Promote(NodeId),
}

/// Returns the next change needed to make the Raft group match the cluster state, if any.
fn next_step(view: &View, own: NodeId) -> Option<Step> {
    let View { state, status, .. } = view;
    let members = &status.members;
    if members.is_joint() {
        return None;
    }

    if let Some(gone) = members.all().find(|id| *id != own && state.node(*id).is_none()) {
        return Some(Step::Group(MemberChange::Remove(gone)));
    }

    let new = state.nodes().find(|node| !members.all().any(|id| id == node.id));
    if let Some(node) = new {
        return Some(Step::Group(MemberChange::AddLearner(node.id)));
    }

    let is_demoted = |id| id != own && state.node(id).is_some_and(|node| node.role == Role::Learner);
    if let Some(id) = members.voters.iter().copied().find(|id| is_demoted(*id)) {
        return Some(Step::Group(MemberChange::Demote(id)));
    }

    let mut promoted = state.voters().filter(|node| members.learners.contains(&node.id));
    if members.voters.len() < VOTERS_MAX
        && let Some(node) = promoted.find(|node| is_caught_up(view, node.id))
    {
        return Some(Step::Group(MemberChange::AddVoter(node.id)));
    }

    let ready =
        state.promotable().find(|node| members.learners.contains(&node.id) && is_caught_up(view, node.id));
    ready.map(|node| Step::Promote(node.id))
}
