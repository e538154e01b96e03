//! Sets and removes the impairments of interfaces, and their rules for chosen destinations.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use vswitch_datapath::link::Emulation;
use vswitch_proto::api::{Error, ErrorKind, ImpairmentTarget, SetImpairments, Warned};
use vswitch_proto::command::{
    Destination, Direction, Impairment, ImpairmentError, ImpairmentRule, RULES_MAX, RuleError,
    independent_seed, list_destinations,
};
use vswitch_proto::id::{Name, NetworkId};
use vswitch_state::View;
use vswitch_state::impairment_rules::{self, LinkRules};

use super::link::{Link, Links};
use crate::control::Control;
use crate::control::change::Change;
use crate::shared::impairment_files::limit_warning;
use crate::shared::{error, now_ms, random_bytes};
use edit::{Edit, Plan, Step};

mod edit;
pub mod layers;
pub mod notices;
mod paths;

const ADVICE: &str = "give an IP address or a prefix instead, such as 10.0.3.0/24";

/// Impairs the targets: either all of them or none. Settings that impair nothing remove the impairment or the rule. A schedule or a
/// trace counts from `start_ms`, or else from now.
pub async fn set(
    change: Change<'_>,
    request: SetImpairments,
    start_ms: Option<u64>,
) -> Result<Warned, Error> {
    let control = change.control;
    let loaded = load(control, request.impairment, start_ms).await?;
    let impairment = loaded.as_ref().map(|emulation| emulation.impairment);

    let seen = control.snapshot();
    let view = seen.view();
    let mut containers = find_links(control, view, &request.targets)?;
    let mut plan = Plan::default();
    let mut selections = 0;
    let mut senders = Vec::new();
    let mut warnings = Vec::new();

    for target in &request.targets {
        let links = &containers[target.container.as_str()];
        let to = stored_destinations(view, target.to.clone());
        let selected = match &loaded {
            Some(emulation) if is_for_all_links(target) => paths::to_cover(view, links, &to, emulation)?,
            None if is_for_all_links(target) => paths::all_with_rule(view, links, &to),
            _ => {
                let selected = select(view, links, target, &to)?;
                if impairment.is_some() {
                    check_neighbors(view, selected.link, &to)?;
                    warnings.extend(paths::missed_names(view, links, &selected));
                }
                vec![selected]
            }
        };

        for Selected { label, link, direction, to } in selected {
            let impairment = impairment
                .map(|asked| Impairment { seed: independent_seed(asked.seed, selections), ..asked });
            selections += 1;

            let edit = if to.is_empty() {
                Edit::Set(direction, impairment)
            } else {
                check_names(view, link, &to, loaded.as_ref())?;
                Edit::AddRules(vec![ImpairmentRule::new(to, impairment.unwrap_or_default())])
            };
            plan.add(&control.daemon, label, link, edit)?;
        }

        senders.push((target.container.as_str(), to, is_for_all_links(target)));
    }

    plan.check(view)?;
    warnings.extend(step_warnings(control, &plan, loaded.as_slice()));
    if let Some(impairment) = &impairment {
        containers.values_mut().for_each(|links| plan.preview(links));
        for (container, to, is_for_all_links) in without_repeats(senders) {
            if impairment.is_partition() {
                warnings.extend(paths::open_paths(view, &containers[container], &to, impairment));
            }
            if is_for_all_links {
                warnings.extend(paths::skipped_links(view, &containers[container], &to, impairment));
            }
        }
    }

    edit::run(change, plan).await?;
    Ok(Warned { warnings: without_repeats(warnings) })
}

/// Returns the links of each container that the targets name.
fn find_links<'a>(
    control: &Control,
    view: View<'_>,
    targets: &'a [ImpairmentTarget],
) -> Result<BTreeMap<&'a str, Links>, Error> {
    let mut containers = BTreeMap::new();
    for target in targets {
        if let Entry::Vacant(entry) = containers.entry(target.container.as_str()) {
            entry.insert(Links::find(&control.daemon, view, &target.container)?);
        }
    }
    Ok(containers)
}

fn without_repeats<T: Ord + Clone>(mut items: Vec<T>) -> Vec<T> {
    let mut seen = BTreeSet::new();
    items.retain(|item| seen.insert(item.clone()));
    items
}

/// Removes a rule from each target that has destinations, and the impairment and all rules from each other target. The settings of a
/// lab's topology file stay, or apply again.
///
/// # Errors
/// Fails if no target is impaired. If only some are not, they get a warning, so that a cleanup still removes the others.
pub async fn remove(change: Change<'_>, targets: Vec<ImpairmentTarget>) -> Result<Warned, Error> {
    let control = change.control;
    let seen = control.snapshot();
    let view = seen.view();

    let containers = find_links(control, view, &targets)?;
    let mut plan = Plan::default();
    let mut missing = Vec::new();
    let mut warnings = Vec::new();
    for target in &targets {
        let links = &containers[target.container.as_str()];
        let to = stored_destinations(view, target.to.clone());
        let selected = if is_for_all_links(target) {
            paths::with_rule(&control.daemon, view, links, &to)
        } else {
            vec![select(view, links, target, &to)?]
        };
        if selected.is_empty() {
            let to = list_destinations(&to);
            let message = format!("{} has no rule to {to}; {}", target.container, Error::NOT_IMPAIRED);
            missing.push(error(ErrorKind::NotFound, message));
        }

        for Selected { label, link, direction, to } in selected {
            if link.is_down && direction == Direction::Outbound {
                warnings
                    .push(format!("{label} is still down; to bring it up, run `vswitchctl link up {label}`"));
            }
            let edit = if to.is_empty() { Edit::Remove(direction) } else { Edit::RemoveRule(to) };
            missing.extend(plan.add(&control.daemon, label, link, edit).err());
        }
    }

    if plan.steps().is_empty() && !missing.is_empty() {
        return Err(missing.swap_remove(0));
    }

    warnings.extend(missing.into_iter().map(|error| error.message));
    edit::run(change, plan).await?;
    Ok(Warned { warnings: without_repeats(warnings) })
}

/// The query parameters of the routes that `lab up` uses.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct Options {
    start_ms: Option<u64>,
    /// Whether to check rules without setting them.
    #[serde(default)]
    dry_run: bool,
    /// Whether settings of a topology file also remove the user's for the same traffic, except for a partition. By default they do,
    /// as `lab up` of version 1.0.0-rc.1 expects.
    replace: Option<bool>,
}

impl Options {
    /// Whether the settings for some destinations, or without any, for the interface, come from a topology file.
    fn is_of_file(&self, link: &Link, to: &[Destination], asked: &Impairment) -> bool {
        // `lab up` of version 1.0.0-rc.1 removes the file's settings with plain zeros. Unlike the user's, they have a start time.
        let is_removal =
            *asked == Impairment::default() && self.start_ms.is_some_and(|start_ms| start_ms > 0);
        let file = layers::in_state(link);
        let is_set = if to.is_empty() {
            file.impairment.is_some()
        } else {
            file.rules.iter().any(|rule| rule.to == to)
        };
        asked.is_of_lab() || is_removal && is_set
    }

    fn edit_of_file(&self, to: Vec<Destination>, impairment: Option<Impairment>) -> Edit {
        Edit::SetInFile { to, impairment, replaces: self.replace.unwrap_or(true) }
    }
}

/// Sets the impairment of one direction of an interface, which may be the one that a topology file has for it.
pub async fn set_one(
    change: Change<'_>,
    container: &str,
    place: &str,
    asked: Impairment,
    options: Options,
) -> Result<Warned, Error> {
    let control = change.control;
    let seen = control.snapshot();
    let (link_name, direction) = Direction::split(place);
    let links = Links::find(&control.daemon, seen.view(), container)?;
    if direction == Direction::Inbound || !options.is_of_file(links.get(seen.view(), link_name)?, &[], &asked)
    {
        let target =
            ImpairmentTarget { container: container.into(), interface: Some(place.into()), to: Vec::new() };
        return set(change, SetImpairments { targets: vec![target], impairment: asked }, options.start_ms)
            .await;
    }

    let loaded = load(control, asked, options.start_ms).await?;
    let impairment = loaded.as_ref().map(|emulation| emulation.impairment);

    let edit = options.edit_of_file(Vec::new(), impairment);
    edit_link(change, container, link_name, vec![edit], loaded.as_slice(), false).await
}

/// [Adds](ImpairmentRule::add_to) rules to an interface: either all of them or none.
pub async fn set_rules(
    change: Change<'_>,
    container: &str,
    link_name: &str,
    asked: Vec<ImpairmentRule>,
    options: Options,
) -> Result<Warned, Error> {
    check_outbound(link_name)?;
    let control = change.control;
    let seen = control.snapshot();
    let view = seen.view();
    let link = Links::find(&control.daemon, view, container)?.get(view, link_name)?.clone();

    // Check this before any file is loaded. One request may remove all rules and add as many.
    let removals = asked.iter().filter(|rule| is_removal(rule)).count();
    if removals > RULES_MAX || asked.len() - removals > RULES_MAX {
        return Err(error(ErrorKind::Invalid, RuleError::TooManyRules.to_string()));
    }

    let mut edits = Vec::new();
    let mut rules = Vec::new();
    let mut loaded = Vec::new();
    for ImpairmentRule { to, impairment: asked } in asked {
        let emulation = load(control, asked, options.start_ms).await?;
        let impairment = emulation.as_ref().map(|emulation| emulation.impairment);
        let rule = ImpairmentRule::new(stored_destinations(view, to), impairment.unwrap_or_default());
        check_names(view, &link, &rule.to, emulation.as_ref())?;
        loaded.extend(emulation);

        if !rule.to.is_empty() && options.is_of_file(&link, &rule.to, &asked) {
            edits.push(options.edit_of_file(rule.to, impairment));
        } else {
            rules.push(rule);
        }
    }

    edits.push(Edit::AddRules(rules));
    edit_link(change, container, link_name, edits, &loaded, options.dry_run).await
}

/// Applies edits to one interface. `loaded` has their impairments.
async fn edit_link(
    change: Change<'_>,
    container: &str,
    link_name: &str,
    edits: Vec<Edit>,
    loaded: &[Emulation],
    is_dry_run: bool,
) -> Result<Warned, Error> {
    let control = change.control;
    let seen = control.snapshot();
    let view = seen.view();
    let links = Links::find(&control.daemon, view, container)?;
    let link = links.get(view, link_name)?;

    let mut plan = Plan::default();
    for edit in edits {
        plan.add(&control.daemon, format!("{container}:{link_name}"), link, edit)?;
    }
    plan.check(view)?;

    let warnings = step_warnings(control, &plan, loaded);
    if !is_dry_run {
        edit::run(change, plan).await?;
    }
    Ok(Warned { warnings })
}

/// A link that a target stands for.
struct Selected<'a> {
    label: String,
    link: &'a Link,
    direction: Direction,
    to: Vec<Destination>,
}

fn is_for_all_links(target: &ImpairmentTarget) -> bool {
    target.interface.is_none() && !target.to.is_empty()
}

/// Finds the link that a target names.
fn select<'a>(
    view: View<'_>,
    links: &'a Links,
    target: &ImpairmentTarget,
    to: &[Destination],
) -> Result<Selected<'a>, Error> {
    let Some(place) = &target.interface else {
        return Err(error(ErrorKind::Invalid, "specify an interface, or the destinations of a rule"));
    };
    if !to.is_empty() {
        check_outbound(place)?;
    }

    let (link_name, direction) = Direction::split(place);
    let link = links.get(view, link_name)?;
    Ok(Selected { label: format!("{}:{place}", target.container), link, direction, to: to.to_vec() })
}

/// Checks an impairment, gives it a seed and a start time, and loads its files. Returns `None` if it impairs nothing. The parsed
/// files stay in the cache for as long as the caller keeps the result.
async fn load(
    control: &Control,
    mut impairment: Impairment,
    start_ms: Option<u64>,
) -> Result<Option<Emulation>, Error> {
    match impairment.check() {
        Ok(()) => {}
        Err(ImpairmentError::Nothing) => return Ok(None),
        Err(mistake) => return Err(error(ErrorKind::Invalid, mistake.to_string())),
    }
    let loaded = control.daemon.blocking(move |daemon| daemon.impairment_files.load(&impairment)).await?;

    if impairment.seed == 0 {
        impairment.seed = u64::from(u32::from_ne_bytes(random_bytes())).max(1);
    }
    impairment.set_at_ms = match start_ms {
        Some(start_ms) if impairment.has_file() => start_ms.min(now_ms()),
        _ => now_ms(),
    };
    Ok(Some(Emulation { impairment, ..loaded }))
}

fn is_removal(rule: &ImpairmentRule) -> bool {
    rule.impairment.check() == Err(ImpairmentError::Nothing)
}

fn check_outbound(place: &str) -> Result<(), Error> {
    if Direction::split(place).1 == Direction::Inbound {
        let message = "rules apply only to what a container sends; set the rule on the sender's interface";
        return Err(error(ErrorKind::Invalid, message));
    }
    Ok(())
}

/// Returns destinations as a rule stores them: sorted, and with the name that the host's own port has in the state instead of `host`.
fn stored_destinations(view: View<'_>, mut to: Vec<Destination>) -> Vec<Destination> {
    if let Some(host) = view.local.host_port() {
        let shown = Destination::Container(view.local.name_in_commands(host));
        for destination in to.iter_mut().filter(|destination| **destination == shown) {
            *destination = Destination::Container(host.name.clone());
        }
    }
    ImpairmentRule::new(to, Impairment::default()).to
}

/// Checks that the names among a rule's destinations mean something on a link. Without an emulation, the rule is being removed.
fn check_names(
    view: View<'_>,
    link: &Link,
    to: &[Destination],
    emulation: Option<&Emulation>,
) -> Result<(), Error> {
    let Some(emulation) = emulation else { return Ok(()) };
    let mut names = names(to);
    let Some(network) = view.network(&link.network).filter(|network| network.pools.is_empty()) else {
        let networks = paths::networks_by_name(view, to);
        return names.try_for_each(|name| check_name(view, link, name, &networks[name.as_str()]));
    };

    if to.iter().filter_map(Destination::name).any(|name| paths::knows_addresses(view, link, name)) {
        return Ok(());
    }

    // The neighbor may be missing, because `lab up` connects the ends of a link in any order.
    match names.next() {
        Some(name) if !paths::takes_names(network, emulation) => Err(unknown_addresses(name)),
        _ => Ok(()),
    }
}

/// Checks that a rule on a wire or a bridge names one of its members, if it names any container.
fn check_neighbors(view: View<'_>, link: &Link, to: &[Destination]) -> Result<(), Error> {
    if has_addresses(view, &link.network) {
        return Ok(());
    }

    let networks = paths::networks_by_name(view, to);
    let is_neighbor = |name: &Name| {
        is_named_already(link, name)
            || networks[name.as_str()].contains(&link.network)
            || paths::knows_addresses(view, link, name)
    };
    match names(to).next() {
        Some(name) if !names(to).any(is_neighbor) => Err(unknown_addresses(name)),
        _ => Ok(()),
    }
}

fn names(to: &[Destination]) -> impl Iterator<Item = &Name> {
    to.iter().filter_map(Destination::name)
}

fn unknown_addresses(name: &Name) -> Error {
    error(ErrorKind::Invalid, format!("vswitch does not know the addresses of {name} on this link; {ADVICE}"))
}

/// Whether one of a link's rules names a container, which may be stopped on another host.
fn is_named_already(link: &Link, name: &Name) -> bool {
    link.rules.iter().flat_map(ImpairmentRule::names).any(|known| known == name)
}

/// Checks that vswitch knows the addresses at which an interface reaches a container, or will know them once that container starts.
/// `networks` are those of the container.
fn check_name(view: View<'_>, link: &Link, name: &Name, networks: &BTreeSet<NetworkId>) -> Result<(), Error> {
    if is_named_already(link, name) {
        return Ok(());
    }

    // `lab up` restores the rules of a node that it recreates, possibly before it has recreated their destinations.
    let sender =
        view.local.container(&link.record).map(|record| view.local.node_of(record).unwrap_or(record));
    if sender.is_some_and(|sender| impairment_rules::name_in_rules(sender) != sender.name.as_str()) {
        return Ok(());
    }

    if !networks.iter().any(|network| has_addresses(view, network)) {
        return Err(unknown_name(name));
    }
    Ok(())
}

fn has_addresses(view: View<'_>, id: &NetworkId) -> bool {
    view.network(id).is_some_and(|network| !network.pools.is_empty())
}

fn unknown_name(name: &Name) -> Error {
    let message =
        format!("no container named {name} has an address from vswitch; check the name, or {ADVICE}");
    error(ErrorKind::NotFound, message)
}

fn step_warnings(control: &Control, plan: &Plan, loaded: &[Emulation]) -> Vec<String> {
    let seen = control.snapshot();
    let view = seen.view();

    let mut all = Vec::new();
    for Step { label, edits, before, after, .. } in plan.steps() {
        let mut warnings = Vec::new();
        if let Some(network) = view.network(&before.network) {
            let mtu = control.daemon.settings().mtu_of(view, network);
            warnings.extend(loaded.iter().filter_map(|emulation| limit_warning(emulation, mtu)));
        }

        let exemption = partition_warning(view, before, after);
        let has_zeros =
            edits.iter().any(|edit| matches!(edit, Edit::AddRules(rules) if rules.iter().any(is_removal)));
        let is_useless =
            has_zeros && after == before && (before.impairment.is_some() || !before.rules.is_empty());
        if is_useless {
            warnings.push("zeros only remove a rule; to exempt destinations from another impairment, give them a delay of 1us".into());
        }

        let wants_exemption = is_useless || exemption.is_some();
        warnings.extend(exemption);
        if wants_exemption && after.impairment.is_some_and(|own| own.is_partition()) {
            warnings.push(format!(
                "the interface's own loss also drops ARP and neighbor discovery, which cuts off exempt destinations too; to \
                 replace it with a rule, run `vswitchctl impair set {label} --to 0.0.0.0/0,::/0 --loss 100% && \
                 vswitchctl impair set {label} --loss 0%`"
            ));
        }

        all.extend(warnings.iter().map(|warning| format!("{label}: {warning}")));
    }
    all
}

/// Returns a warning if a change lets further destinations through one of the interface's partitions.
fn partition_warning(view: View<'_>, before: &Link, after: &Link) -> Option<String> {
    let network = view.network(&before.network)?;
    let [known, all] = [before, after].map(|link| {
        let rules = LinkRules { container: &link.record, network, own: link.impairment, rules: &link.rules };
        impairment_rules::partition_exceptions(view, rules)
    });
    let new: Vec<Destination> = all.difference(&known).cloned().collect();
    if new.is_empty() {
        return None;
    }

    let to = list_destinations(&new);
    Some(format!(
        "the partition does not apply to {to}, because a more specific or newer rule does; to extend it, set --to {to} --loss 100%"
    ))
}
