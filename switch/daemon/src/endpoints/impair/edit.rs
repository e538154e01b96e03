//! Changes the impairments of several links: either all of them or none.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{
    Command, Destination, Direction, Impairment, ImpairmentRule, RuleError, list_destinations,
};
use vswitch_proto::id::{ContainerId, NetworkId};
use vswitch_state::{Rejected, View};

use super::layers::{self, Layers};
use crate::control::change::{Change, in_turn};
use crate::control::commit::{commit, record};
use crate::control::order::Subject;
use crate::endpoints::link::{Link, Links, just_disconnected};
use crate::shared::overridden_netem::Netem;
use crate::shared::{Daemon, error, random_request_id, rejected};

#[derive(Debug, Clone)]
pub enum Edit {
    Set(Direction, Option<Impairment>),
    /// Removes the user's impairment of one direction, together with the user's rules.
    Remove(Direction),
    AddRules(Vec<ImpairmentRule>),
    /// Removes the user's newest rule with exactly these destinations.
    RemoveRule(Vec<Destination>),
    /// See [`Layers::set_in_file`].
    SetInFile {
        to: Vec<Destination>,
        impairment: Option<Impairment>,
        replaces: bool,
    },
}

impl Edit {
    fn direction(&self) -> Direction {
        match self {
            Edit::Set(direction, _) | Edit::Remove(direction) => *direction,
            Edit::AddRules(_) | Edit::RemoveRule(_) | Edit::SetInFile { .. } => Direction::Outbound,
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

    /// `label` is the link in messages, and `file` has the settings of its topology file.
    fn apply(&self, label: &str, link: &mut Link, file: &mut Netem) -> Result<(), Error> {
        let missing =
            |what: &str| error(ErrorKind::NotFound, format!("{label} {what}; {}", Error::NOT_IMPAIRED));
        let invalid = |mistake: RuleError| error(ErrorKind::Invalid, format!("{label}: {mistake}"));

        match self {
            Edit::Set(Direction::Outbound, impairment) => link.impairment = *impairment,
            Edit::Set(Direction::Inbound, impairment) => link.inbound_impairment = *impairment,
            Edit::Remove(Direction::Outbound) => {
                // A link that is down is listed among the impaired ones, so it must be accepted here.
                if link.impairment == file.impairment && link.rules == file.rules && !link.is_down {
                    return Err(match (&file.impairment, file.rules.first()) {
                        (Some(_), _) => only_in_file(label, &[]),
                        (None, Some(rule)) => only_in_file(label, &rule.to),
                        (None, None) => missing("is not impaired"),
                    });
                }
                link.impairment = file.impairment;
                link.rules.clone_from(&file.rules);
            }
            Edit::Remove(Direction::Inbound) => {
                link.inbound_impairment.take().ok_or_else(|| missing("is not impaired"))?;
            }
            Edit::AddRules(rules) => {
                rules.iter().try_for_each(|rule| rule.clone().add_to(&mut link.rules)).map_err(invalid)?;
            }
            Edit::RemoveRule(to) => {
                let mut layers = Layers::of(link, file.clone());
                let Some(newest) = layers.user.rules.iter().rposition(|rule| rule.to == *to) else {
                    if file.rules.iter().any(|rule| rule.to == *to) {
                        return Err(only_in_file(label, to));
                    }
                    return Err(missing(&format!("has no rule to {}", list_destinations(to))));
                };
                layers.user.rules.remove(newest);
                layers.apply(link).map_err(invalid)?;
            }
            Edit::SetInFile { to, impairment, replaces } => {
                let mut layers = Layers::of(link, file.clone());
                layers.set_in_file(to, *impairment, *replaces);
                layers.apply(link).map_err(invalid)?;
                *file = layers.file;
            }
        }
        Ok(())
    }
}

/// Refuses to remove settings that come from the topology file.
fn only_in_file(label: &str, to: &[Destination]) -> Error {
    let rule = if to.is_empty() { String::new() } else { format!(" --to {}", list_destinations(to)) };
    let message = format!(
        "cannot remove the impairment of {label}, because it comes from the topology file; to turn it off, run `vswitchctl \
         impair set {label}{rule} --delay 0ms`"
    );
    error(ErrorKind::NotFound, message)
}

/// The change of one direction of a link.
pub struct Step {
    /// The link in messages, as `CONTAINER:INTERFACE`.
    pub label: String,
    direction: Direction,
    pub edits: Vec<Edit>,
    pub before: Link,
    pub after: Link,
    /// The settings of the link's topology file before and after the step.
    file_before: Netem,
    file_after: Netem,
}

impl Step {
    fn add(&mut self, label: &str, edit: Edit) -> Result<(), Error> {
        edit.apply(label, &mut self.after, &mut self.file_after)?;
        self.edits.retain(|earlier| !edit.replaces(earlier));
        self.edits.push(edit);
        Ok(())
    }

    /// Applies the edits again, to the link as it is now.
    fn refresh(&mut self, daemon: &Daemon, view: View<'_>) -> Result<(), Error> {
        self.before = self.before.current(view.local).ok_or_else(just_disconnected)?;
        self.after = self.before.clone();
        self.file_before = layers::of_file(daemon, &self.before);
        self.file_after = self.file_before.clone();

        for edit in &self.edits {
            edit.apply(&self.label, &mut self.after, &mut self.file_after)?;
        }
        self.check_interface(view)
    }

    /// Stores the topology file's settings, unless the state has all of them after this step. If it has, removes the stored ones.
    fn store_file(&self, daemon: &Daemon, file: &Netem) -> Result<(), Error> {
        if self.direction == Direction::Inbound {
            return Ok(());
        }

        let overridden = self.overrides_file().then_some(file);
        daemon.overridden_netem.set(
            &daemon.snapshot().local,
            self.after.record,
            self.after.network,
            overridden,
        )
    }

    fn overrides_file(&self) -> bool {
        layers::in_state(&self.after) != self.file_after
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
    pub fn add(&mut self, daemon: &Daemon, label: String, link: &Link, edit: Edit) -> Result<(), Error> {
        let direction = edit.direction();
        let key = (link.record, link.network, direction);
        if let Some(index) = self.indexes.get(&key) {
            return self.steps[*index].add(&label, edit);
        }

        let file = layers::of_file(daemon, link);
        let mut step = Step {
            label: label.clone(),
            direction,
            edits: Vec::new(),
            before: link.clone(),
            after: link.clone(),
            file_before: file.clone(),
            file_after: file,
        };
        step.add(&label, edit)?;

        self.indexes.insert(key, self.steps.len());
        self.steps.push(step);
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
        steps.iter_mut().try_for_each(|step| step.refresh(&control.daemon, seen.view()))?;
        // The file's settings must be safe before they leave the state.
        for step in steps.iter().filter(|step| step.overrides_file()) {
            step.store_file(&control.daemon, &step.file_before)?;
        }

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

        // An entry that is no longer needed is harmless while it is correct, so a full disk need not fail the request.
        for step in &steps {
            let stored = step.store_file(&control.daemon, &step.file_after);
            if step.file_after != step.file_before {
                stored?;
            }
        }
        Ok(())
    })
    .await
}
