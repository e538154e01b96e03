//! `network prune`, `container prune` and `system prune`, which remove unused objects.

use std::io::{self, BufRead, Read, Write};

use jiff::Timestamp;
use vswitch_deploy::vm::is_vm;
use vswitch_proto::api::{ContainerSummary, NetworkPrune, Pruned};
use vswitch_proto::id::Name;

use crate::age::now;
use crate::args::PruneArgs;
use crate::client::{Call, Client};
use crate::failure::{CONFLICT, FAILED, Failure, print};
use crate::filter::has_label;
use crate::prune::{PruneFilter, assemble};

/// Maximum length of the user's reply to the confirmation prompt, in bytes.
const ANSWER_BYTES_MAX: u64 = 1024;

/// The `kind` of the containers that vswitchd runs itself.
const OWN: &str = "lab";

pub async fn networks(client: &Client, args: PruneArgs) -> Result<u8, Failure> {
    let wanted = confirmed(args, "network prune", "all custom networks not used by at least one container.")?;
    remove_networks(client, &wanted).await
}

pub async fn containers(client: &Client, args: PruneArgs) -> Result<u8, Failure> {
    let wanted = confirmed(args, "container prune", "all stopped containers, except virtual machines.")?;
    remove_containers(client, &wanted).await
}

pub async fn all(client: &Client, args: PruneArgs) -> Result<u8, Failure> {
    let both = ":\n  - all stopped containers, except virtual machines\n  - all networks not used by at least one container or virtual machine\n";
    let wanted = confirmed(args, "system prune", both)?;
    remove_containers(client, &wanted).await?;
    remove_networks(client, &wanted).await
}

async fn remove_networks(client: &Client, wanted: &NetworkPrune) -> Result<u8, Failure> {
    let pruned: Pruned = client.fetch(Call::post(&["networks", "prune"]).body(wanted)).await?;
    print_removed("Networks", pruned.networks.iter().map(Name::as_str))
}

async fn remove_containers(client: &Client, wanted: &NetworkPrune) -> Result<u8, Failure> {
    let listed: Vec<ContainerSummary> = client.fetch(Call::get(&["containers"]).query("all", "true")).await?;
    let mut removed = Vec::new();
    for container in listed.into_iter().filter(|container| is_unused(container, wanted)) {
        match client.perform(Call::delete(&["containers", &container.id]).query("unclaimed", "true")).await {
            Ok(()) => removed.push(container.id),
            // The container was started or removed after it was listed.
            Err(failure) if failure.is_not_found() || failure.code() == CONFLICT => {}
            Err(failure) => {
                print_removed("Containers", removed.iter().map(String::as_str))?;
                return Err(failure);
            }
        }
    }
    print_removed("Containers", removed.iter().map(String::as_str))
}

/// Whether a container is stopped and satisfies the filters. A virtual machine is never unused, because it has a disk.
fn is_unused(container: &ContainerSummary, wanted: &NetworkPrune) -> bool {
    let created_ms = container.created_at.parse().map_or(0, Timestamp::as_millisecond);
    let is_old = wanted.until_ms.is_none_or(|until_ms| u64::try_from(created_ms).unwrap_or(0) < until_ms);
    let has = |label: &String| has_label(&container.labels, label);
    container.kind == OWN
        && !is_vm(&container.kind, &container.labels)
        && matches!(container.state.as_str(), "created" | "exited")
        && is_old
        && wanted.labels.iter().all(has)
        && !wanted.labels_absent.iter().any(has)
}

/// Prints the removed objects in Docker's format. Prints nothing if there are none.
fn print_removed<'a>(what: &str, names: impl Iterator<Item = &'a str>) -> Result<u8, Failure> {
    let names: String = names.map(|name| format!("{name}\n")).collect();
    if !names.is_empty() {
        print(format!("Deleted {what}:\n{names}\n"))?;
    }
    Ok(0)
}

/// Asks the user for confirmation unless `--force` is given, and returns the combined filters.
fn confirmed(args: PruneArgs, command: &str, what: &str) -> Result<NetworkPrune, Failure> {
    let PruneArgs { force, filters } = args;
    let wanted = wanted(&filters)?;
    if force || is_answered_yes(what)? {
        return Ok(wanted);
    }
    Err(Failure::new(FAILED, format_args!("{command} has been cancelled")))
}

fn wanted(filters: &[PruneFilter]) -> Result<NetworkPrune, Failure> {
    assemble(filters, &now()).map_err(|error| Failure::usage(format_args!("--filter: {error}")))
}

/// Prints the confirmation prompt to standard error, and reads the reply from standard input, which may be a pipe.
fn is_answered_yes(what: &str) -> Result<bool, Failure> {
    let space = if what.starts_with(':') { "" } else { " " };
    // If the question cannot be printed, the answer will be no.
    let _ = write!(
        io::stderr(),
        "WARNING! This will remove{space}{what}\nAre you sure you want to continue? [y/N] "
    );
    let mut answer = Vec::new();
    let line = io::stdin().lock().take(ANSWER_BYTES_MAX).read_until(b'\n', &mut answer);
    line.map_err(|e| Failure::new(FAILED, format_args!("cannot read the answer: {e}")))?;
    Ok(matches!(answer.trim_ascii(), b"y" | b"Y" | b"yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stopped_containers_of_this_daemon_are_unused() {
        let container = ContainerSummary {
            id: "f2".into(),
            names: "c".into(),
            command: String::new(),
            created_at: "2015-05-12T11:51:30Z".into(),
            state: "exited".into(),
            status: String::new(),
            kind: OWN.into(),
            networks: Vec::new(),
            ports: Vec::new(),
            labels: [("a".into(), "1".into())].into(),
            waits_for: String::new(),
        };
        let any = NetworkPrune::default();
        assert!(is_unused(&container, &any));
        for (state, kind) in
            [("running", OWN), ("restarting", OWN), ("exited", "docker"), ("exited", "adopted")]
        {
            let other = ContainerSummary { state: state.into(), kind: kind.into(), ..container.clone() };
            assert!(!is_unused(&other, &any), "{state} {kind}");
        }
        let until = |until_ms| NetworkPrune { until_ms: Some(until_ms), ..any.clone() };
        assert!(
            is_unused(&container, &until(1_431_431_491_000))
                && !is_unused(&container, &until(1_431_431_490_000))
        );
        let labels = |labels: &[&str], absent: &[&str]| NetworkPrune {
            until_ms: None,
            labels: labels.iter().map(|label| (*label).into()).collect(),
            labels_absent: absent.iter().map(|label| (*label).into()).collect(),
        };
        assert!(
            is_unused(&container, &labels(&["a"], &["b"])) && !is_unused(&container, &labels(&["a=2"], &[]))
        );
        assert!(!is_unused(&container, &labels(&[], &["a=1"])));
    }
}
