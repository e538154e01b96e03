//! Changes the impairments of several links: either all of them or none.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{
    Command, Destination, Direction, Impairment, ImpairmentRule, list_destinations,
};
use vswitch_proto::id::{ContainerId, NetworkId};
use vswitch_state::{Rejected, View};

use crate::control::change::{Change, in_turn};
use crate::control::commit::{commit, record};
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

impl Edit {
    fn direction(&self) -> Direction {
        match self {
            Edit::Set(direction, _) | Edit::Remove(direction) => *direction,
            Edit::AddRules(_) | Edit::RemoveRule(_) => Direction::Outbound,
        }
    }

    /// Whether this edit makes an earlier one of the same request and direction unnecessary. All targets of a request get the same
    /// impairment, apart from its seed.
    fn replaces(&self, earlier: &Edit) -> bool {
        match (self, earlier) {
            (Edit::Set(..), Edit::Set(..)) => true,
            (Edit::AddRules(new), Edit::AddRules(old)) => {
                new.iter().map(|rule| &rule.to).eq(old.iter().map(|rule| &rule.to))
            }
            _ => false,
        }
    }

    /// `label` is the link in messages.
    fn apply(&self, label: &str, link: &mut Link) -> Result<(), Error> {
        let missing =
            |what: &str| error(ErrorKind::NotFound, format!("{label} {what}; see: vswitchctl impair ls"));

        match self {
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
}

/// The change of one direction of a link.
pub struct Step {
    /// The link in messages, as `CONTAINER:INTERFACE`.
    pub label: String,
    direction: Direction,
    pub edits: Vec<Edit>,
    pub before: Link,
    pub after: Link,
}

impl Step {
    fn add(&mut self, label: &str, edit: Edit) -> Result<(), Error> {
        edit.apply(label, &mut self.after)?;
        self.edits.retain(|earlier| !edit.replaces(earlier));
        self.edits.push(edit);
        Ok(())
    }

    /// Applies the edits again, to the link as it is now.
    fn refresh(&mut self, view: View<'_>) -> Result<(), Error> {
        self.before = self.before.current(view.local).ok_or_else(just_disconnected)?;
        self.after = self.before.clone();
        self.edits.iter().try_for_each(|edit| edit.apply(&self.label, &mut self.after))?;
        self.check_interface(view)
    }

    /// Checks that the link has an interface that can be impaired.
    fn check_interface(&self, view: View<'_>) -> Result<(), Error> {
        let Step { label, before, after, .. } = self;
        if before.is_kept {
            let is_removal = after.impairment.or(after.inbound_impairment).is_none()
                && after.rules.iter().all(|rule| before.rules.contains(rule));
            if is_removal {
                return Ok(());
            }

            let message = format!("{label} does not exist now; start or connect the container first");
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

    /// Returns the command that changes a link from one side of this step to the other. It has the lowest protocol level possible.
    fn command(&self, from: &Link, to: &Link) -> Command {
        let container = to.record;
        let network = to.network;
        if self.direction == Direction::Inbound {
            return Command::ImpairInbound { container, network, impairment: to.inbound_impairment };
        }
        if from.rules == to.rules && !to.is_kept {
            return Command::Impair { container, network, impairment: to.impairment };
        }
        Command::ImpairWithRules { container, network, impairment: to.impairment, rules: to.rules.clone() }
    }
}

/// The changes of one request. It has one step for each link and direction, however often the request names them.
#[derive(Default)]
pub struct Plan {
    steps: Vec<Step>,
    /// The index of each link's and direction's step.
    indexes: BTreeMap<(ContainerId, NetworkId, Direction), usize>,
}

impl Plan {
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Adds an edit to the step of its link.
    ///
    /// # Errors
    /// Fails if a removal finds nothing to remove, which leaves the plan as it was. After any other error, discard the plan.
    pub fn add(&mut self, label: String, link: &Link, edit: Edit) -> Result<(), Error> {
        let direction = edit.direction();
        let key = (link.record, link.network, direction);
        if let Some(index) = self.indexes.get(&key) {
            return self.steps[*index].add(&label, edit);
        }

        let mut after = link.clone();
        edit.apply(&label, &mut after)?;
        self.indexes.insert(key, self.steps.len());
        self.steps.push(Step { label, direction, edits: vec![edit], before: link.clone(), after });
        Ok(())
    }

    /// Checks that all links can be changed.
    pub fn check(&self, view: View<'_>) -> Result<(), Error> {
        self.steps.iter().try_for_each(|step| step.check_interface(view))
    }

    /// Gives a container's links the outbound settings that they will have after this plan.
    pub fn preview(&self, links: &mut Links) {
        for link in &mut links.all {
            if let Some(index) = self.indexes.get(&(link.record, link.network, Direction::Outbound)) {
                link.clone_from(&self.steps[*index].after);
            }
        }
    }
}

/// Commits the steps of a plan. If one fails, the earlier ones are undone.
pub async fn run(change: Change<'_>, plan: Plan) -> Result<(), Error> {
    let mut steps = plan.steps;
    in_turn(change, None, move |turn| async move {
        let control = &turn.control;
        let mut locks = Vec::new();
        for container in steps.iter().map(|step| step.before.record).collect::<BTreeSet<_>>() {
            locks.push(control.order.turn(Subject::Container(container)).await);
        }

        let seen = control.snapshot();
        steps.iter_mut().try_for_each(|step| step.refresh(seen.view()))?;
        // Kept rules are gone once they are removed, so that step cannot be undone and comes last.
        steps.sort_by_key(|step| step.before.is_kept);

        let mut undos = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            let Step { before, after, .. } = step;
            if before.is_kept && before == after {
                continue;
            }

            // A repeated request counts as done only if its last command was committed.
            let id = if index + 1 == steps.len() { turn.id } else { random_request_id() };
            let undo = step.command(after, before);
            if let Err(failure) = commit(control, id, step.command(before, after), Some(undo.clone())).await {
                for undo in undos.into_iter().rev() {
                    record(control, undo).await;
                }
                return Err(failure);
            }
            undos.push(undo);
        }

        Ok(())
    })
    .await
}
