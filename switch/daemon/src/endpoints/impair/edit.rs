//! Changes the impairments of several links: either all of them or none.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{
    Command, Destination, Direction, Impairment, ImpairmentRule, list_destinations,
};
use vswitch_state::{Rejected, View};

use crate::control::change::{Change, in_turn};
use crate::control::commit::{commit, compact, record};
use crate::control::order::Subject;
use crate::endpoints::link::{Link, Links, just_disconnected};
use crate::shared::{error, random_request_id, rejected};

#[derive(Debug, Clone)]
pub enum Edit {
    Set(Direction, Option<Impairment>),
    /// Removes the impairment of one direction, together with its rules.
    Remove(Direction),
    AddRules(Vec<ImpairmentRule>),
    /// Removes the newest rule with exactly these destinations.
    RemoveRule(Vec<Destination>),
}

/// The change of one link.
#[derive(Debug, Clone)]
pub struct Step {
    /// The link in messages, as `CONTAINER:INTERFACE`.
    pub label: String,
    pub link: Link,
    pub edit: Edit,
}

/// A link before and after a step.
pub struct Planned {
    pub before: Link,
    pub after: Link,
}

impl Step {
    fn apply(&self, link: &mut Link) -> Result<(), Error> {
        let label = &self.label;
        let missing =
            |what: &str| error(ErrorKind::NotFound, format!("{label} {what}; see: vswitchctl impair ls"));

        match &self.edit {
            Edit::Set(Direction::Outbound, impairment) => link.impairment = *impairment,
            Edit::Set(Direction::Inbound, impairment) => link.inbound_impairment = *impairment,
            Edit::Remove(Direction::Outbound) => {
                // A link that is down is listed among the impaired ones, so it must be accepted here.
                if link.impairment.is_none() && link.rules.is_empty() && !link.is_down {
                    return Err(missing("is not impaired"));
                }
                link.impairment = None;
                link.rules.clear();
            }
            Edit::Remove(Direction::Inbound) => {
                link.inbound_impairment.take().ok_or_else(|| missing("is not impaired"))?;
            }
            Edit::AddRules(rules) => {
                for rule in rules {
                    let added = rule.clone().add_to(&mut link.rules);
                    added.map_err(|mistake| error(ErrorKind::Invalid, format!("{label}: {mistake}")))?;
                }
            }
            Edit::RemoveRule(to) => {
                let newest = link.rules.iter().rposition(|rule| rule.to == *to);
                let newest =
                    newest.ok_or_else(|| missing(&format!("has no rule to {}", list_destinations(to))))?;
                link.rules.remove(newest);
            }
        }
        Ok(())
    }

    /// Returns the command that changes a link from one side of this step to the other. It has the lowest protocol level possible.
    fn command(&self, from: &Link, to: &Link) -> Command {
        let container = to.record;
        let network = to.network;
        if matches!(self.edit, Edit::Set(Direction::Inbound, _) | Edit::Remove(Direction::Inbound)) {
            return Command::ImpairInbound { container, network, impairment: to.inbound_impairment };
        }
        if from.rules == to.rules && !to.is_kept {
            return Command::Impair { container, network, impairment: to.impairment };
        }
        Command::ImpairWithRules { container, network, impairment: to.impairment, rules: to.rules.clone() }
    }
}

/// Checks the steps, and returns the result of each.
pub fn plan(view: View<'_>, steps: &[Step]) -> Result<Vec<Planned>, Error> {
    let mut plan: Vec<Planned> = Vec::new();
    for step in steps {
        let is_same = |link: &&Link| link.record == step.link.record && link.network == step.link.network;
        let earlier = plan.iter().map(|planned| &planned.after).rfind(is_same).cloned();
        let before = earlier.or_else(|| step.link.current(view.local)).ok_or_else(just_disconnected)?;

        let mut after = before.clone();
        step.apply(&mut after)?;
        check_interface(view, step, &before, &after)?;
        plan.push(Planned { before, after });
    }
    Ok(plan)
}

/// Returns the removals that have something to remove, and an error for each of the others.
pub fn split_removals(steps: Vec<Step>) -> (Vec<Step>, Vec<Error>) {
    let mut links = BTreeMap::new();
    let mut needed = Vec::new();
    let mut missing = Vec::new();
    for step in steps {
        let link = links.entry((step.link.record, step.link.network)).or_insert_with(|| step.link.clone());
        match step.apply(link) {
            Ok(()) => needed.push(step),
            Err(error) => missing.push(error),
        }
    }
    (needed, missing)
}

/// Gives a container's links the settings that they will have after a plan.
pub fn preview(plan: &[Planned], links: &mut Links) {
    for Planned { after, .. } in plan {
        let is_same = |link: &&mut Link| link.record == after.record && link.network == after.network;
        if let Some(link) = links.all.iter_mut().find(is_same) {
            link.clone_from(after);
        }
    }
}

/// Checks that the link has an interface that can be impaired.
fn check_interface(view: View<'_>, step: &Step, before: &Link, after: &Link) -> Result<(), Error> {
    if before.is_kept {
        let is_removal = after.impairment.or(after.inbound_impairment).is_none()
            && after.rules.iter().all(|rule| before.rules.contains(rule));
        if is_removal {
            return Ok(());
        }

        let message = format!("{} does not exist now; start or connect the container first", step.label);
        return Err(error(ErrorKind::NotFound, message));
    }

    if let Some(container) = view.local.container(&before.record)
        && let Some(network) = view.network(&before.network)
        && (before.is_bare || !network.has_own_interfaces())
    {
        let network = network.name.to_string();
        return Err(rejected(&Rejected::NoOwnInterface { container: container.name.clone(), network }));
    }
    Ok(())
}

/// Commits the steps. If one fails, the earlier ones are undone.
pub async fn run(change: Change<'_>, steps: Vec<Step>) -> Result<(), Error> {
    in_turn(change, None, move |turn| async move {
        let control = &turn.control;
        let mut locks = Vec::new();
        for container in steps.iter().map(|step| step.link.record).collect::<BTreeSet<_>>() {
            locks.push(control.order.turn(Subject::Container(container)).await);
        }

        let plan = plan(control.snapshot().view(), &steps)?;
        // Kept rules are gone once they are removed, so that step cannot be undone and comes last.
        let mut order: Vec<(&Step, &Planned)> = steps.iter().zip(&plan).collect();
        order.sort_by_key(|(step, _)| step.link.is_kept);

        let mut undos = Vec::new();
        for (index, (step, Planned { before, after })) in order.iter().enumerate() {
            if before.is_kept && before == after {
                continue;
            }

            // A repeated request counts as done only if its last command was committed.
            let id = if index + 1 == order.len() { turn.id } else { random_request_id() };
            let undo = step.command(after, before);
            if let Err(failure) = commit(control, id, step.command(before, after), Some(undo.clone())).await {
                for undo in undos.into_iter().rev() {
                    record(control, undo).await;
                }
                return Err(failure);
            }
            undos.push(undo);
        }

        // After a downgrade, version 0.6.0 would reject these commands in the log, and the rules would return.
        if steps.iter().any(|step| step.link.is_kept) {
            compact(control).await;
        }
        Ok(())
    })
    .await
}
