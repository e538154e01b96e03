//! Sets and removes the impairments of interfaces, and their rules for chosen destinations.

use vswitch_datapath::link::Emulation;
use vswitch_proto::api::{Error, ErrorKind, Warned};
use vswitch_proto::command::{
    Attachment, Command, Destination, Direction, Impairment, ImpairmentError, ImpairmentRule, RULES_MAX,
    RuleError, list_destinations,
};
use vswitch_proto::id::{ContainerId, Name, NetworkId};
use vswitch_state::{View, impairment_rules};

use super::link::{change_link, find_link};
use crate::control::Control;
use crate::control::change::Change;
use crate::shared::impairment_files::limit_warning;
use crate::shared::{error, now_ms, random_bytes};

/// Impairs one direction of a container's interface, which the suffix of `place` selects. Settings that impair nothing remove the
/// impairment. A schedule or a trace counts from `start_ms`, or else from now.
pub async fn set(
    change: Change<'_>,
    container: &str,
    place: &str,
    asked: Impairment,
    start_ms: Option<u64>,
) -> Result<Warned, Error> {
    let (link_name, direction) = Direction::split(place);
    let loaded = load(change.control, asked, start_ms).await?;
    let impairment = loaded.as_ref().map(|emulation| emulation.impairment);

    let link = attachment(change.control, container, link_name)?;
    let mut warnings = limit_warnings(change.control, &link, loaded.as_slice());
    if direction == Direction::Outbound {
        let after = Attachment { impairment, ..link.clone() };
        warnings.extend(partition_warning(change.control.snapshot().view(), &link, &after));
    }

    change_link(change, container, link_name, move |container, network, before| {
        let impair = |impairment| command(container, network, direction, impairment);
        Ok((impair(impairment), impair(before.impairment_of(direction))))
    })
    .await?;
    Ok(warned(container, place, &warnings))
}

/// Removes the impairment from one direction of an interface, together with its rules.
///
/// # Errors
/// Fails if the interface is not impaired.
pub async fn remove(change: Change<'_>, container: &str, place: &str) -> Result<(), Error> {
    let message = format!("{container}:{place} is not impaired; see: vswitchctl impair ls");
    let (link_name, direction) = Direction::split(place);

    change_link(change, container, link_name, move |container, network, before| {
        if direction == Direction::Outbound && !before.impairment_rules.is_empty() {
            return Ok(rule_commands(container, before, None, Vec::new()));
        }

        let impair = |impairment| command(container, network, direction, impairment);
        let impairment =
            before.impairment_of(direction).ok_or_else(|| error(ErrorKind::NotFound, message))?;
        Ok((impair(None), impair(Some(impairment))))
    })
    .await
}

/// [Adds](ImpairmentRule::add_to) rules to an interface: either all of them or none. A dry run only checks them.
pub async fn set_rules(
    change: Change<'_>,
    container: &str,
    link_name: &str,
    asked: Vec<ImpairmentRule>,
    start_ms: Option<u64>,
    is_dry_run: bool,
) -> Result<Warned, Error> {
    check_outbound(link_name)?;
    let control = change.control;
    let link = attachment(control, container, link_name)?;

    // Check this before any file is loaded. One request may remove all rules and add as many.
    let removals =
        asked.iter().filter(|rule| rule.impairment.check() == Err(ImpairmentError::Nothing)).count();
    if removals > RULES_MAX || asked.len() - removals > RULES_MAX {
        return Err(error(ErrorKind::Invalid, RuleError::TooManyRules.to_string()));
    }

    let mut new = Vec::new();
    let mut loaded = Vec::new();
    for ImpairmentRule { to, impairment } in asked {
        let emulation = load(control, impairment, start_ms).await?;
        let impairment = emulation.as_ref().map(|emulation| emulation.impairment).unwrap_or_default();
        let rule = ImpairmentRule::new(with_stored_names(control.snapshot().view(), to), impairment);
        if emulation.is_some() {
            rule.names().try_for_each(|name| check_name(control.snapshot().view(), &link, name))?;
        }
        new.push(rule);
        loaded.extend(emulation);
    }

    let mut warnings = limit_warnings(control, &link, &loaded);
    let after = Attachment { impairment_rules: add_rules(&link, &new)?, ..link.clone() };
    warnings.extend(partition_warning(control.snapshot().view(), &link, &after));
    if after == link && removals > 0 && (link.impairment.is_some() || !link.impairment_rules.is_empty()) {
        warnings.push("zeros only remove a rule; to exempt destinations from another impairment, give them a delay of 1us".into());
    }

    if !is_dry_run {
        change_link(change, container, link_name, move |container, _, before| {
            Ok(rule_commands(container, before, before.impairment, add_rules(before, &new)?))
        })
        .await?;
    }
    Ok(warned(container, link_name, &warnings))
}

/// Removes the newest rule of an interface that has exactly these destinations.
pub async fn remove_rule(
    change: Change<'_>,
    container: &str,
    link_name: &str,
    to: Vec<Destination>,
) -> Result<(), Error> {
    check_outbound(link_name)?;
    let message = format!(
        "{container}:{link_name} has no rule to {}; see: vswitchctl impair ls",
        list_destinations(&to)
    );
    let to =
        ImpairmentRule::new(with_stored_names(change.control.snapshot().view(), to), Impairment::default())
            .to;

    change_link(change, container, link_name, move |container, _, before| {
        let mut rules = before.impairment_rules.clone();
        let newest = rules.iter().rposition(|rule| rule.to == to);
        rules.remove(newest.ok_or_else(|| error(ErrorKind::NotFound, message))?);
        Ok(rule_commands(container, before, before.impairment, rules))
    })
    .await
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

fn attachment(control: &Control, container: &str, link_name: &str) -> Result<Attachment, Error> {
    let seen = control.snapshot();
    let (container, network) = find_link(&seen, container, link_name)?;
    let found = seen.local.container(&container).and_then(|container| container.attachment(&network));
    Ok(found.expect("the link was found in this snapshot").clone())
}

fn check_outbound(place: &str) -> Result<(), Error> {
    if Direction::split(place).1 == Direction::Inbound {
        let message = "rules apply only to what a container sends; set the rule on the sender's interface";
        return Err(error(ErrorKind::Invalid, message));
    }
    Ok(())
}

/// Replaces `host` with the name that the host's own port has in the state.
fn with_stored_names(view: View<'_>, mut to: Vec<Destination>) -> Vec<Destination> {
    let Some(host) = view.local.host_port() else { return to };
    let shown = Destination::Container(view.local.name_in_commands(host));

    for destination in to.iter_mut().filter(|destination| **destination == shown) {
        *destination = Destination::Container(host.name.clone());
    }
    to
}

/// Checks that vswitch knows the addresses at which an interface reaches a container, or will know them once that container starts.
fn check_name(view: View<'_>, link: &Attachment, name: &Name) -> Result<(), Error> {
    const ADVICE: &str = "give an IP address or a prefix instead, such as 10.0.3.0/24";
    let has_addresses = |id: &NetworkId| view.network(id).is_some_and(|network| !network.pools.is_empty());

    // A container that one of the interface's rules already names may be stopped on another host.
    if link.impairment_rules.iter().flat_map(ImpairmentRule::names).any(|known| known == name) {
        return Ok(());
    }
    if !has_addresses(&link.network) {
        let message = format!("vswitch does not know the addresses of {name} on this link; {ADVICE}");
        return Err(error(ErrorKind::Invalid, message));
    }

    let local = view.local.containers().filter(|container| container.name == *name);
    let local = local.flat_map(|container| &container.attachments).map(|attachment| &attachment.network);
    let leased =
        view.shared.leases().filter(|lease| lease.container_name == *name).map(|lease| &lease.network);
    if !local.chain(leased).any(has_addresses) {
        let message =
            format!("no container named {name} has an address from vswitch; check the name, or {ADVICE}");
        return Err(error(ErrorKind::NotFound, message));
    }
    Ok(())
}

fn add_rules(link: &Attachment, new: &[ImpairmentRule]) -> Result<Vec<ImpairmentRule>, Error> {
    let mut rules = link.impairment_rules.clone();
    for rule in new {
        rule.clone().add_to(&mut rules).map_err(|mistake| error(ErrorKind::Invalid, mistake.to_string()))?;
    }
    Ok(rules)
}

fn command(
    container: ContainerId,
    network: NetworkId,
    direction: Direction,
    impairment: Option<Impairment>,
) -> Command {
    match direction {
        Direction::Outbound => Command::Impair { container, network, impairment },
        Direction::Inbound => Command::ImpairInbound { container, network, impairment },
    }
}

/// Returns the command that replaces a link's outbound impairment and its rules, and the command that undoes this.
fn rule_commands(
    container: ContainerId,
    before: &Attachment,
    impairment: Option<Impairment>,
    rules: Vec<ImpairmentRule>,
) -> (Command, Command) {
    let command = |impairment, rules| Command::ImpairWithRules {
        container,
        network: before.network,
        impairment,
        rules,
    };
    (command(impairment, rules), command(before.impairment, before.impairment_rules.clone()))
}

fn limit_warnings(control: &Control, link: &Attachment, emulations: &[Emulation]) -> Vec<String> {
    let seen = control.snapshot();
    let Some(network) = seen.view().network(&link.network) else { return Vec::new() };
    let mtu = control.daemon.settings().mtu_of(seen.view(), network);
    emulations.iter().filter_map(|emulation| limit_warning(emulation, mtu)).collect()
}

/// Returns a warning if a change lets further destinations through one of the interface's partitions.
fn partition_warning(view: View<'_>, before: &Attachment, after: &Attachment) -> Option<String> {
    let known = impairment_rules::partition_exceptions(view, before);
    let new: Vec<Destination> =
        impairment_rules::partition_exceptions(view, after).difference(&known).cloned().collect();
    if new.is_empty() {
        return None;
    }

    let to = list_destinations(&new);
    Some(format!(
        "the partition does not apply to {to}, because a more specific or newer rule does; to extend it, set --to {to} --loss 100%"
    ))
}

fn warned(container: &str, place: &str, warnings: &[String]) -> Warned {
    Warned { warnings: warnings.iter().map(|warning| format!("{container}:{place}: {warning}")).collect() }
}
