//! `vswitchctl impair` and `vswitchctl link`. The rows are API types, so templates use the API's field names.

use std::slice::from_ref;
use std::time::Duration;

use tokio::time::MissedTickBehavior;
use vswitch_deploy::{
    AbsentNodes, ImpairmentFiles, containers, impairments, resolve_destinations, resolve_either_end,
    resolve_links, resolve_remote_destinations, upload_impairment_file,
};
use vswitch_proto::api::{ContainerSummary, Error, Impaired, ImpairmentTarget, SetImpairments};
use vswitch_proto::command::{Destination, Direction, list_destinations};

use super::each;
use super::outcome::{Outcomes, for_each};
use crate::args::{ImpairArgs, ImpairCommand, LinkCommand, link_parts};
use crate::client::{Call, Client};
use crate::failure::{Failure, NOT_FOUND, print, warn};
use crate::listing::{ListFormat, Listing};

mod both_ways;
mod run;

const NAME: &str = "{{.container}}:{{.interface}}{{if .inbound}}/in{{end}}";

const IMPAIRMENTS: Listing = Listing {
    columns: &[
        ("INTERFACE", NAME),
        ("NETWORK", "{{.network}}"),
        ("ASKED", r#"{{if .to}}to {{join .to ","}}: {{end}}{{.asked}}"#),
        ("ACHIEVED", "{{if .achieved}}{{.achieved}}{{else}}-{{end}}"),
        ("FRAMES", "{{.frames}}"),
        ("LOST", "{{.lost}}"),
        ("CORRUPTED", "{{.corrupted}}"),
        ("OVERFLOWED", "{{.overflowed}}"),
        ("CODEL", "{{.codel_dropped}}"),
        ("MISSED", "{{.missed}}"),
        ("DUPLICATED", "{{.duplicated}}"),
        ("BACKLOG", "{{.backlog_frames}}p/{{.backlog_bytes}}b"),
        ("MTU", "{{.mtu}}"),
        ("SOURCE", "{{.source}}"),
    ],
    fields: "container container_id interface inbound to network network_id mtu time_ms up asked achieved warning file_lost source overridden \
             delay_us jitter_us loss_ppm corruption_ppm bits_per_s seed set_at_ms frames lost corrupted overflowed released \
             delay_ns queued_bits queued_ns duplicated codel_dropped codel_marked missed late late_ns late_max_ns backlog_frames backlog_bytes \
             queuing_ns active_bits active_ns",
    headings: &[],
    quiet: NAME,
};

pub async fn execute(client: &Client, command: ImpairCommand) -> Result<u8, Failure> {
    match command {
        ImpairCommand::Set(args) => set(client, *args).await,
        ImpairCommand::Run(args) => run::run(*args).await,
        ImpairCommand::Ls { format, interval: Some(interval), .. } => follow(client, format, interval).await,
        ImpairCommand::Ls { quiet, format, interval: None } => list(client, &format, quiet).await,
        ImpairCommand::Rm { links, to, both_ways } => remove(client, links, &to, both_ways).await,
    }
}

async fn set(client: &Client, args: ImpairArgs) -> Result<u8, Failure> {
    check_interfaces(&args.links, &args.to)?;
    let mut impairment = args.settings.impairment().map_err(Failure::usage)?;
    let mut files = ImpairmentFiles::default();
    files.add(&mut impairment, args.settings.schedule, args.settings.trace)?;
    for bytes in files.contents.into_values() {
        upload_impairment_file(client, bytes).await?;
    }

    let all = containers(client).await?;
    let (links, targets) = targets(client, &all, args.links, &args.to, args.both_ways).await?;
    let request = SetImpairments { targets, impairment };
    change_all(client, &links, Call::post(&["impairments", "set"]).body(&request)).await
}

async fn remove(
    client: &Client,
    links: Vec<String>,
    to: &[Destination],
    both_ways: bool,
) -> Result<u8, Failure> {
    // `impair rm $(impair ls -q)` must also work if the list is empty.
    if links.is_empty() {
        if !client.fetch::<Vec<Impaired>>(impairments::list()).await?.iter().any(is_removable) {
            return Ok(0);
        }
        return Err(Failure::usage(
            "specify the interfaces; to remove every impairment, run `vswitchctl impair rm $(vswitchctl impair ls -q)`",
        ));
    }

    let absent = AbsentNodes::find(client).await?;
    let (links, targets) = targets(client, &absent.containers, links, to, both_ways).await?;
    check_interfaces(links.iter().filter(|link| !absent.is_absent(link)), to)?;

    if targets.iter().any(|target| absent.has_settings(&target.container)) {
        return remove_separately(client, &absent, &targets).await;
    }

    match change_all(client, &links, removal(&targets)).await {
        Err(failure) if failure.is_not_found() && !is_unimpaired(&failure) => {
            remove_separately(client, &absent, &targets).await
        }
        result => result,
    }
}

/// Whether `impair rm` accepts a row's interface. It leaves the settings of a topology file alone.
fn is_removable(row: &Impaired) -> bool {
    row.source != Impaired::FILE || !row.up
}

fn removal(targets: &[ImpairmentTarget]) -> Call {
    Call::post(&["impairments", "remove"]).body(&targets)
}

/// Whether a removal has failed only because there was nothing to remove.
fn is_unimpaired(failure: &Failure) -> bool {
    failure.is_not_found() && failure.to_string().ends_with(Error::NOT_IMPAIRED)
}

/// Removes the impairment of each target by itself, so that a target that no longer exists does not keep the others impaired.
async fn remove_separately(
    client: &Client,
    absent: &AbsentNodes,
    targets: &[ImpairmentTarget],
) -> Result<u8, Failure> {
    // Kept settings are locked while `lab up` runs, which may be waiting for the other targets to be healed.
    let mut ordered = Vec::from_iter(targets);
    ordered.sort_by_key(|target| absent.has_settings(&target.container));

    let mut outcomes = Outcomes::default();
    for target in ordered {
        outcomes.report(&link_of(target), remove_one(client, absent, target).await)?;
    }
    Ok(outcomes.code())
}

/// Removes a target's impairment from the kept settings and from vswitchd.
async fn remove_one(client: &Client, absent: &AbsentNodes, target: &ImpairmentTarget) -> Result<(), Failure> {
    let was_kept = absent.remove_impairments(client, target).await?;

    match client.perform_warned(removal(from_ref(target))).await {
        Err(failure) if failure.is_not_found() && was_kept => Ok(()),
        Err(failure) if is_unimpaired(&failure) => {
            warn(failure);
            Ok(())
        }
        Err(failure) if failure.is_not_found() && absent.is_absent(&target.container) => Err(Failure::new(
            NOT_FOUND,
            format_args!("{} is absent, and no such impairment is kept for it", target.container),
        )),
        result => result,
    }
}

/// Returns a target as `CONTAINER[:INTERFACE]`.
fn link_of(target: &ImpairmentTarget) -> String {
    match &target.interface {
        Some(interface) => format!("{}:{interface}", target.container),
        None => target.container.clone(),
    }
}

/// Checks that only a rule is given without an interface.
fn check_interfaces<'a>(
    links: impl IntoIterator<Item = &'a String>,
    to: &[Destination],
) -> Result<(), Failure> {
    match links.into_iter().find(|link| link_parts(link).1.is_empty()) {
        Some(container) if to.is_empty() => Err(Failure::usage(format_args!(
            "{container} needs an interface, such as c1:eth0, or destinations with --to"
        ))),
        _ => Ok(()),
    }
}

/// Resolves a command's arguments. Returns the links to print, and the targets for vswitchd.
async fn targets(
    client: &Client,
    all: &[ContainerSummary],
    links: Vec<String>,
    to: &[Destination],
    both_ways: bool,
) -> Result<(Vec<String>, Vec<ImpairmentTarget>), Failure> {
    if both_ways {
        return both_ways::expand(client, all, &links, to).await;
    }

    let links = resolve_links(client, all, links).await?;
    let mut targets = Vec::new();
    for link in &links {
        let (container, interface) = link_parts(link);
        let to = resolve_destinations(all, container, to);
        targets.push(ImpairmentTarget {
            container: container.into(),
            interface: (!interface.is_empty()).then(|| interface.into()),
            to: resolve_remote_destinations(client, all, container, to).await?,
        });
    }
    Ok((links, targets))
}

/// Changes all links with one call, and prints them.
async fn change_all(client: &Client, links: &[String], call: Call) -> Result<u8, Failure> {
    client.perform_warned(call).await?;
    print(links.join("\n") + "\n")?;
    Ok(0)
}

async fn list(client: &Client, format: &ListFormat, quiet: bool) -> Result<u8, Failure> {
    let mut rows: Vec<Impaired> = client.fetch(impairments::list()).await?;
    if quiet {
        rows.retain(is_removable);
        rows.dedup_by_key(|row| (row.container_id, row.network_id, row.inbound));
    }
    print(IMPAIRMENTS.print(format, quiet, &rows)?)?;

    for row in rows.iter().filter(|row| !quiet && !row.warning.is_empty()) {
        let suffix = if row.inbound { Direction::Inbound.suffix() } else { "" };
        let rule =
            if row.to.is_empty() { String::new() } else { format!(" to {}", list_destinations(&row.to)) };
        warn(format_args!("{}:{}{suffix}{rule}: {}", row.container, row.interface, row.warning));
    }
    Ok(0)
}

/// Prints the list at each interval. Warnings appear only in the rows.
async fn follow(client: &Client, format: ListFormat, interval: Duration) -> Result<u8, Failure> {
    let format = if matches!(format, ListFormat::Table) { ListFormat::Json } else { format };
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    loop {
        ticks.tick().await;
        let rows: Vec<Impaired> = client.fetch(impairments::list()).await?;
        print(IMPAIRMENTS.print(&format, false, &rows)?)?;
    }
}

pub async fn link(client: &Client, command: LinkCommand) -> Result<u8, Failure> {
    match command {
        LinkCommand::Down(args) => {
            let links = resolve_either_end(client, &containers(client).await?, args.links).await?;
            each(client, links, |link| Call::post(&path(link)).query("up", "false")).await
        }
        LinkCommand::Up(args) => bring_up(client, args.links).await,
    }
}

async fn bring_up(client: &Client, links: Vec<String>) -> Result<u8, Failure> {
    let absent = AbsentNodes::find(client).await?;
    let links = resolve_either_end(client, &absent.containers, links).await?;

    for_each(links, async |link| {
        let (container, interface) = link_parts(link);
        let was_kept = absent.bring_up(client, container, interface).await?;
        match client.perform_warned(Call::post(&path(link)).query("up", "true")).await {
            Err(failure) if failure.is_not_found() && was_kept => Ok(()),
            result => result,
        }
    })
    .await
}

/// Returns the API path segments for the state of a link.
fn path(link: &str) -> [&str; 5] {
    let (container, interface) = link_parts(link);
    ["containers", container, "interfaces", interface, "link"]
}

#[cfg(test)]
mod tests {
    use vswitch_proto::api::ImpairmentStats;
    use vswitch_proto::command::Impairment;
    use vswitch_proto::id::{ContainerId, NetworkId};

    use super::*;

    #[test]
    fn impairments_are_listed() {
        let row = Impaired {
            container: "r1".parse().unwrap(),
            container_id: ContainerId([2; 32]),
            interface: "eth1".into(),
            inbound: false,
            to: Vec::new(),
            mtu: 1500,
            time_ms: 1,
            file_lost: false,
            source: Impaired::USER.into(),
            overridden: false,
            network: "blue".parse().unwrap(),
            network_id: NetworkId([1; 32]),
            up: true,
            asked: "delay 50ms".into(),
            achieved: "delay 50.1ms".into(),
            warning: String::new(),
            impairment: Impairment { delay_us: 50_000, seed: 7, ..Impairment::default() },
            stats: ImpairmentStats { frames: 10, ..ImpairmentStats::default() },
        };
        let rows = [row];
        let print = |format: &str, quiet| IMPAIRMENTS.print(&format.parse().unwrap(), quiet, &rows).unwrap();
        assert_eq!(
            print("table", false),
            "INTERFACE   NETWORK   ASKED        ACHIEVED       FRAMES    LOST      CORRUPTED   OVERFLOWED   CODEL     MISSED    DUPLICATED   BACKLOG   MTU       SOURCE\n\
             r1:eth1     blue      delay 50ms   delay 50.1ms   10        0         0           0            0         0         0            0p/0b     1500      user\n"
        );
        assert_eq!(print("table", true), "r1:eth1\n");
        assert_eq!(print("{{.delay_us}} {{.seed}} {{.frames}}", false), "50000 7 10\n");
        assert_eq!(serde_json::from_str::<Impaired>(&print("json", false)).unwrap(), rows[0]);
    }
}
