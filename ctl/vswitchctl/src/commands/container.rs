//! Commands for containers: list, stop, wait, adopt.

use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime};
use serde::Serialize;
use vswitch_proto::api::{Adopt, Container, ContainerSummary, Created, Exit, Network};
use vswitch_proto::text::shown;
use vswitch_template::Lookup;

use super::outcome::{Outcomes, each, for_each, print_created};
use super::run::resolve_default;
use crate::age::{ago, as_docker, now};
use crate::args::{AdoptArgs, PsArgs, References, StopArgs};
use crate::client::{ANSWER_TIMEOUT, Call, Client};
use crate::failure::{Failure, complain, print};
use crate::filter::{ContainerFilter, ContainerKey, Named, asks_for_status, container_matches, references};
use crate::listing::Listing;
use crate::ports::displayed;
use crate::table::{ellipsis, labels_text, short_id};

/// Width in characters at which `ps` truncates commands.
const COMMAND_WIDTH: usize = 20;

const LISTING: Listing = Listing {
    columns: &[
        ("CONTAINER ID", "{{.ID}}"),
        ("COMMAND", "{{.Command}}"),
        ("CREATED", "{{.RunningFor}}"),
        ("STATUS", "{{.Status}}"),
        ("PORTS", "{{.Ports}}"),
        ("NETWORKS", "{{.Networks}}"),
        ("OWNER", "{{.Owner}}"),
        ("NAMES", "{{.Names}}"),
    ],
    fields: "ID Image Ports Size Mounts LocalVolumes Names Command CreatedAt RunningFor Status State \
             Networks Owner Labels WaitsFor",
    headings: &[("ID", "CONTAINER ID"), ("RunningFor", "CREATED")],
    quiet: "{{.ID}}",
};

/// A row of `ps`: the fields of `docker ps`, all of which are strings, plus the owner.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerRow {
    command: String,
    created_at: String,
    #[serde(rename = "ID")]
    id: String,
    /// Always empty, because vswitch has no images.
    image: String,
    /// Implements Docker's `.Label "key"` in templates.
    label: Lookup,
    labels: String,
    local_volumes: String,
    mounts: String,
    names: String,
    networks: String,
    /// The program that runs the container.
    owner: String,
    ports: String,
    running_for: String,
    size: String,
    state: String,
    status: String,
    /// Reasons why operations on the container are still pending.
    waits_for: String,
}

pub async fn start(client: &Client, references: References) -> Result<u8, Failure> {
    for_each(references.containers, async |name| {
        vswitch_deploy::vm::start(client, name, Call::post(&["containers", name, "start"])).await
    })
    .await
}

pub async fn ps(client: &Client, args: PsArgs) -> Result<u8, Failure> {
    LISTING.check(&args.format, &ContainerRow::default())?;
    let named = named(client, &args.filters).await?;

    // As in Docker, `--last` takes precedence over `--latest`.
    let last = if args.latest && args.last == -1 { 1 } else { usize::try_from(args.last).unwrap_or(0) };
    let all = args.all || last > 0 || asks_for_status(&args.filters);
    let call = Call::get(&["containers"]).query("all", &all.to_string());
    let mut containers: Vec<ContainerSummary> = client.fetch(call).await?;

    containers.retain(|container| container_matches(container, &args.filters, &named));
    // Newest first.
    containers.sort_by_key(|container| std::cmp::Reverse(container.created_at.parse::<Timestamp>().ok()));
    containers.truncate(if last > 0 { last } else { usize::MAX });

    let now = now();
    let rows: Vec<ContainerRow> = containers.into_iter().map(|c| row(c, args.no_trunc, &now)).collect();
    print(LISTING.print(&args.format, args.quiet, &rows)?)?;
    Ok(0)
}

/// Returns a container's creation time, truncated to whole seconds as in Docker.
fn created_at(container: &ContainerSummary) -> Timestamp {
    let time: Timestamp = container.created_at.parse().unwrap_or_default();
    Timestamp::from_second(time.as_second()).unwrap_or_default()
}

fn row(container: ContainerSummary, no_trunc: bool, now: &ZonedDateTime) -> ContainerRow {
    let created = created_at(&container);
    let command = shown(&container.command);
    let command = if no_trunc { command } else { ellipsis(&command, COMMAND_WIDTH) };
    ContainerRow {
        command: format!("{command:?}"),
        created_at: as_docker(created, now.time_zone()),
        id: if no_trunc { container.id } else { short_id(&container.id) },
        image: String::new(),
        labels: labels_text(&container.labels),
        label: Lookup(container.labels),
        local_volumes: "0".into(),
        mounts: String::new(),
        names: container.names,
        networks: container.networks.join(","),
        owner: container.kind,
        ports: displayed(&container.ports),
        running_for: ago(created, now),
        size: "0B".into(),
        state: container.state,
        status: container.status,
        waits_for: container.waits_for,
    }
}

/// Looks up the containers and networks that `--filter` conditions refer to.
async fn named(client: &Client, filters: &[ContainerFilter]) -> Result<Named, Failure> {
    Ok(Named {
        networks: network_names(client, &references(filters, ContainerKey::Network)).await?,
        before: created(client, &references(filters, ContainerKey::Before)).await?,
        since: created(client, &references(filters, ContainerKey::Since)).await?,
    })
}

/// Fetches the creation times of the given containers.
async fn created(client: &Client, references: &[&str]) -> Result<Vec<String>, Failure> {
    let mut times = Vec::new();
    for reference in references {
        let container: Container = client.fetch(Call::get(&["containers", reference])).await?;
        times.push(container.created);
    }
    Ok(times)
}

/// Resolves network names, IDs and ID prefixes to network names. Unknown networks are skipped, so they match nothing.
async fn network_names(client: &Client, wanted: &[&str]) -> Result<Vec<String>, Failure> {
    let mut names = Vec::new();
    for reference in wanted.iter().filter(|reference| !reference.is_empty()) {
        match client.fetch::<Network>(Call::get(&["networks", reference])).await {
            Ok(network) => names.push(network.name),
            Err(failure) if failure.is_not_found() => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(names)
}

pub async fn stop(client: &Client, args: StopArgs) -> Result<u8, Failure> {
    each(client, args.references.containers, |container| stop_call(container, "stop", args.time)).await
}

/// Builds a stop or restart request, which may block until the container has stopped. If `time_s` is `None`, the daemon uses the
/// container's own stop timeout. The client does not know that value, so it waits for the response indefinitely.
pub fn stop_call(container: &str, verb: &str, time_s: Option<u32>) -> Call {
    let call = Call::post(&["containers", container, verb]);
    match time_s {
        Some(time_s) => call
            .query("timeout_s", &time_s.to_string())
            .timeout(Some(ANSWER_TIMEOUT + Duration::from_secs(time_s.into()))),
        None => call.timeout(None),
    }
}

pub async fn wait(client: &Client, references: References) -> Result<u8, Failure> {
    let mut outcomes = Outcomes::default();
    for container in references.containers {
        let call = Call::post(&["containers", &container, "wait"]).timeout(None);
        match client.fetch::<Exit>(call).await {
            Ok(exit) => {
                if !exit.error.is_empty() {
                    complain(format_args!("{container}: {}", exit.error));
                }
                print(format!("{}\n", exit.exit_code))?;
            }
            Err(failure) => outcomes.note(Err(failure))?,
        }
    }
    Ok(outcomes.code())
}

pub async fn adopt(client: &Client, args: AdoptArgs) -> Result<u8, Failure> {
    let networks = resolve_default(client, args.network.attachments().map_err(Failure::usage)?).await?;
    let netns = match args.netns.map(std::path::absolute).transpose() {
        Ok(path) => path,
        Err(e) => return Err(Failure::usage(format_args!("--netns: {e}"))),
    };
    let netns = netns.map(|path| path.into_os_string().into_string()).transpose();

    let request = Adopt {
        name: args.name,
        pid: args.pid,
        netns: netns.map_err(|_| Failure::usage("--netns: the path is not UTF-8"))?,
        labels: args.labels.into_iter().collect(),
        networks,
        publish: super::switch::port_requests(args.publish)?,
        id: None,
        runtime: None,
    };

    let created: Created = client.fetch(Call::post(&["containers", "adopt"]).body(&request)).await?;
    print_created(&created)
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;
    use vswitch_proto::api::ListedPort;

    use super::*;
    use crate::listing::ListFormat;

    #[test]
    fn the_table_is_dockers_and_the_owner() {
        let container = ContainerSummary {
            id: "f2870c98fd504370fb86e59f32cd0753b1ac9b69b7d80566ffc7192a82b3ed27".into(),
            names: "container1".into(),
            command: "sh -c \"sleep 1000 && true\"".into(),
            created_at: "2015-05-12T11:51:30Z".into(),
            state: "running".into(),
            status: "Up 3 minutes".into(),
            kind: "lab".into(),
            networks: vec!["bridge".into(), "isolated_nw".into()],
            ports: vec![ListedPort { private_port: 80, protocol: "tcp".into(), ..ListedPort::default() }],
            labels: [("a".into(), "1".into()), ("b".into(), String::new())].into(),
            waits_for: String::new(),
        };
        let now = Timestamp::from_second(1_431_431_490 + 200).unwrap().to_zoned_datetime(TimeZone::UTC);
        let rows = [row(container.clone(), false, &now)];
        assert_eq!(
            LISTING.print(&ListFormat::Table, false, &rows).unwrap(),
            "CONTAINER ID   COMMAND                   CREATED         STATUS         PORTS     NETWORKS             OWNER     NAMES\n\
             f2870c98fd50   \"sh -c \\\"sleep 1000 &…\"   3 minutes ago   Up 3 minutes   80/tcp    bridge,isolated_nw   lab       container1\n"
        );
        let long = row(container, true, &now);
        assert_eq!(long.id.len(), 64);
        assert_eq!(long.command, "\"sh -c \\\"sleep 1000 && true\\\"\"");
        assert_eq!(long.labels, "a=1,b=");
        assert_eq!(long.created_at, "2015-05-12 11:51:30 +0000 UTC");
    }
}
