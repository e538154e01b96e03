//! Commands that show the state of the cluster. Table rows are API types, so templates use the API's field names.

use jiff::ZonedDateTime;
use vswitch_proto::api::{
    AuthorityRotation, ClusterHash, ClusterHealth, ClusterStatus, Membership, Node, NodeHash, NodeState,
    Problem, Severity,
};
use vswitch_proto::command::Role;
use vswitch_proto::id::{Name, NodeId};

use crate::age::{as_docker, at_ms, duration, now};
use crate::args::LsArgs;
use crate::args::ProbeArgs;
use crate::client::{Call, Client};
use crate::commands::diagnosis::sample_note;
use crate::failure::{FAILED, Failure, NO_QUORUM, print, warn};
use crate::listing::{ItemFormat, ListFormat, Listing, show};
use crate::table::{layout, short_id};

const MEMBERS: Listing = Listing {
    columns: &[
        ("ID", "{{.id}}"),
        ("NAME", "{{.name}}"),
        (
            "ADDRESS",
            "{{if .is_behind_nat}}behind NAT{{else}}{{.address}}{{end}}{{if .relay}} (via {{.relay}}){{end}}",
        ),
        ("ROLE", "{{.role}}{{if ne .role .wanted}} (to be {{.wanted}}){{end}}"),
        ("STATE", "{{.state}}"),
        ("LEADER", "{{if .is_leader}}yes{{else}}-{{end}}"),
        ("LAG", "{{if .lag}}{{.lag}}{{else}}{{if eq .state \"ready\"}}0{{else}}-{{end}}{{end}}"),
        ("SILENT", "{{if .silent_ms}}{{.silent_ms}} ms{{else}}-{{end}}"),
        ("VTEP", "{{if .is_behind_nat}}-{{else}}{{.vtep}}{{end}}"),
        ("VERSION", "{{.version}}"),
    ],
    fields: "id name address vtep role wanted is_leader is_self state silent_ms lag version joined_at_ms \
             leases problems is_behind_nat relay",
    headings: &[
        ("is_leader", "LEADER"),
        ("is_self", "SELF"),
        ("is_behind_nat", "BEHIND NAT"),
        ("silent_ms", "SILENT (MS)"),
        ("joined_at_ms", "JOINED AT (MS)"),
        ("leases", "ENDPOINTS"),
    ],
    quiet: "{{.id}}",
};

const HASHES: Listing = Listing {
    columns: &[
        ("NODE", "{{.node}}"),
        ("NAME", "{{.name}}"),
        ("APPLIED", "{{if .digest}}{{.applied}}{{else}}-{{end}}"),
        ("DIGEST", "{{if .digest}}{{.digest}}{{else}}-{{end}}"),
    ],
    fields: "node name applied digest error",
    headings: &[],
    quiet: "{{.digest}}",
};

/// Warning that follows the failure tolerance of a cluster with two voters.
const TWO_VOTERS: &str =
    " (if either voter fails, containers still start, but overlay networks cannot be created or removed)";

/// Durations of at least this many seconds are shown in days. Weeks and months would be too coarse.
const TWO_DAYS_S: i64 = 2 * 24 * 60 * 60;

pub fn role(role: Role) -> &'static str {
    match role {
        Role::Voter => "voter",
        Role::Learner => "learner",
    }
}

pub async fn status(client: &Client, stale: bool, format: Option<&ItemFormat>) -> Result<u8, Failure> {
    let status: ClusterStatus =
        client.fetch(Call::get(&["cluster"]).query("stale", &stale.to_string())).await?;
    print(show(format, &status, |status| status_text(status, &now()))?)?;

    match (status.membership, status.confirmed) {
        (Membership::Member, Some(false)) => {
            let reason = status.reason.unwrap_or_else(|| "no quorum: the other nodes do not respond".into());
            Err(Failure::new(NO_QUORUM, reason))
        }
        (Membership::Fenced, _) if !stale => {
            let reason = status.reason.unwrap_or_default();
            let prefix = if status.node.is_some() { "the cluster refuses this node: " } else { "" };
            Err(Failure::new(FAILED, format_args!("{prefix}{reason}")))
        }
        _ => Ok(0),
    }
}

fn status_text(status: &ClusterStatus, now: &ZonedDateTime) -> String {
    let row = |heading: &str, value: String| vec![heading.into(), value];
    let (state, reason) = match (status.membership, &status.reason) {
        (Membership::Alone, _) => ("in no cluster", None),
        (Membership::Member, reason) => ("member", reason.as_ref()),
        (Membership::Fenced, reason) => ("fenced", reason.as_ref()),
    };
    let mut rows = vec![row("State:", state.into())];
    rows.extend(reason.map(|reason| row("Reason:", reason.clone())));
    if status.membership == Membership::Alone {
        return layout(&rows);
    }

    let number = |node: Option<NodeId>| node.map_or("-".into(), |node| node.0.to_string());
    let leader = match (status.leader, &status.leader_name) {
        (Some(node), Some(name)) => format!("{} ({name})", node.0),
        (leader, _) => number(leader),
    };
    let confirmed = match status.confirmed {
        Some(true) => "yes, by a majority",
        Some(false) => "no",
        None => "not requested",
    };

    rows.extend([
        row("Cluster:", status.cluster.map_or("-".into(), |cluster| cluster.to_string())),
        row("Node:", number(status.node)),
        row("Role:", status.role.map_or("-", role).into()),
        row("Leader:", leader),
        row("Confirmed:", confirmed.into()),
        row("Voters:", numbers(&status.voters)),
        row("Learners:", numbers(&status.learners)),
        row("Term:", status.term.to_string()),
        row("Committed:", status.committed.to_string()),
        row("Applied:", status.applied.to_string()),
    ]);
    rows.extend(status.certificate_expires_at_ms.map(|ms| row("Certificate:", expiry(ms, now))));
    layout(&rows)
}

fn numbers(nodes: &[NodeId]) -> String {
    if nodes.is_empty() {
        return "-".into();
    }
    nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ")
}

fn expiry(expires_at_ms: u64, now: &ZonedDateTime) -> String {
    let end = at_ms(expires_at_ms / 1000 * 1000);
    let at = as_docker(end, now.time_zone());
    let left_s = end.as_second() - now.timestamp().as_second();
    match left_s {
        ..=0 => format!("expired {} ago, at {at}", duration(-left_s)),
        TWO_DAYS_S.. => format!("valid for {} days, until {at}", left_s / (24 * 60 * 60)),
        _ => format!("valid for {}, until {at}", duration(left_s)),
    }
}

pub async fn members(client: &Client, args: &LsArgs) -> Result<u8, Failure> {
    let nodes: Vec<Node> = client.fetch(Call::get(&["nodes"])).await?;
    print(MEMBERS.print(&args.format, args.quiet, &nodes)?)?;
    warn_of_nodes(&nodes);
    warn_if_stale(client).await?;
    Ok(0)
}

/// Returns the problems of a node that have the severity `Error`.
pub fn errors(node: &Node) -> impl Iterator<Item = &Problem> {
    node.problems.iter().filter(|problem| problem.severity == Severity::Error)
}

/// Prints each node's errors to standard error, as warnings.
pub fn warn_of_nodes(nodes: &[Node]) {
    for node in nodes {
        errors(node).for_each(|error| warn(format_args!("node {}: {}", node.name, error.message)));
    }
}

/// Prints a warning if no quorum confirms this node's view of the cluster.
pub async fn warn_if_stale(client: &Client) -> Result<(), Failure> {
    let status: ClusterStatus = client.fetch(Call::get(&["cluster"]).query("stale", "true")).await?;
    if let Some(reason) = status.reason {
        let prefix = match status.membership {
            Membership::Fenced => {
                "this node is fenced (excluded from the cluster), so its information may be outdated: "
            }
            Membership::Member | Membership::Alone => "",
        };
        warn(format_args!("{prefix}{reason}"));
    }
    Ok(())
}

pub async fn health(client: &Client, args: &ProbeArgs) -> Result<u8, Failure> {
    let call = Call::get(&["cluster", "health"]).query("all_paths", &args.all_paths.to_string());
    let health: ClusterHealth = client.fetch(call).await?;
    let ready = health.nodes.iter().filter(|node| node.state == NodeState::Ready).count();
    let text = |health: &_| health_text(health, &now()) + sample_note(args, ready);
    print(show(args.output.format.as_ref(), &health, text)?)?;
    let code = match health.problems.len() {
        _ if !health.has_quorum => NO_QUORUM,
        0 => 0,
        _ => FAILED,
    };
    Ok(code)
}

/// Starts the rotation of the certificate authority; with `finish`, completes it.
pub async fn rotation(client: &Client, finish: bool, format: Option<&ItemFormat>) -> Result<u8, Failure> {
    let call = Call::post(&["cluster", "ca", "rotate"]).query("finish", &finish.to_string());
    let rotation: AuthorityRotation = client.fetch(call).await?;

    // The response does not say whether a rotation was under way, and one can finish by itself just before this command.
    let text = if finish && !rotation.former_is_trusted { finished_text } else { rotation_text };
    print(show(format, &rotation, text)?)?;
    Ok(0)
}

/// Describes the result of `--finish` in words that are also true if there was no rotation to finish.
fn finished_text(rotation: &AuthorityRotation) -> String {
    let AuthorityRotation { generation, authority, waiting, .. } = rotation;
    let mut rows =
        vec![vec!["Authority:".into(), format!("{} (generation {generation})", short_id(authority))]];
    if !waiting.is_empty() {
        let names: Vec<&str> = waiting.iter().map(Name::as_str).collect();
        rows.push(vec!["Nodes that must join again:".into(), names.join(", ")]);
    }

    format!(
        "{}\nOnly this certificate authority (CA) is trusted.\n\
         --finish replaces neither the CA nor the join tokens; 'vswitchctl cluster ca rotate' replaces both.\n",
        layout(&rows)
    )
}

pub(super) fn rotation_text(rotation: &AuthorityRotation) -> String {
    let AuthorityRotation { generation, authority, waiting, former_is_trusted } = rotation;
    let names: Vec<&str> = waiting.iter().map(Name::as_str).collect();
    let former = match (former_is_trusted, names.is_empty()) {
        (true, true) => "still trusted, but will be removed shortly".into(),
        (true, false) => format!(
            "trusted only for the old certificates of these nodes, until they renew them: {}",
            names.join(", ")
        ),
        (false, true) => "no longer trusted".into(),
        (false, false) => format!("no longer trusted; these nodes must join again: {}", names.join(", ")),
    };

    let facts = layout(&[
        vec!["Authority:".into(), format!("{} (generation {generation})", short_id(authority))],
        vec!["Former authority:".into(), former],
    ]);
    format!(
        "{facts}\nExisting join tokens are invalid; 'vswitchctl cluster token show' prints the new one.\n"
    )
}

fn health_text(health: &ClusterHealth, now: &ZonedDateTime) -> String {
    let row = |heading: &str, value: String| vec![heading.into(), value];
    let sync = match (health.sync_median_us, health.sync_max_us) {
        (Some(median), Some(max)) => format!("{} median, {} longest", millis(median), millis(max)),
        _ => "-".into(),
    };
    let is_known = health.nodes.iter().any(|node| node.state != NodeState::Unknown);
    let voters = if is_known {
        format!("{} of {} reachable", health.reachable_voters, health.voters)
    } else {
        format!("{} (reachability is unknown without a leader)", health.voters)
    };

    let mut rows = vec![
        row("Quorum:", if health.has_quorum { "yes" } else { "no" }.into()),
        row("Voters:", voters),
        row(
            "Failure tolerance:",
            format!("{}{}", health.failure_tolerance, if health.voters == 2 { TWO_VOTERS } else { "" }),
        ),
        row("Disk sync:", sync),
    ];
    rows.extend(health.certificate_expires_at_ms.map(|ms| row("Certificate:", expiry(ms, now))));
    let peers = health.encryption.map(|peers| format!("{} of {} peers", peers.established, peers.peers));
    rows.extend(peers.map(|peers| row("Encryption:", peers)));
    rows.extend([
        row("Messages dropped:", health.messages_dropped.to_string()),
        row("Connections refused:", health.connections_refused.to_string()),
    ]);

    let nodes = MEMBERS
        .print(&ListFormat::Table, false, &health.nodes)
        .expect("the templates of the program fit its rows");
    let problems = match health.problems.as_slice() {
        [] => "No problems.\n".into(),
        problems => {
            problems.iter().fold("Problems:\n".into(), |text, problem| format!("{text}  - {problem}\n"))
        }
    };
    let warnings = match health.warnings.as_slice() {
        [] => String::new(),
        warnings => {
            warnings.iter().fold("Warnings:\n".into(), |text, warning| format!("{text}  - {warning}\n"))
        }
    };

    format!("{}\n{nodes}\n{problems}{warnings}", layout(&rows))
}

fn millis(us: u64) -> String {
    format!("{}.{:02} ms", us / 1000, us % 1000 / 10)
}

pub async fn hash(client: &Client, no_trunc: bool, format: &ListFormat) -> Result<u8, Failure> {
    let ClusterHash { is_equal, mut nodes } = client.fetch(Call::get(&["cluster", "hash"])).await?;
    if !no_trunc && matches!(format, ListFormat::Table | ListFormat::TableOf(_)) {
        for node in &mut nodes {
            node.digest = node.digest.as_deref().map(short_id);
        }
    }
    print(HASHES.print(format, false, &nodes)?)?;
    if is_equal {
        return Ok(0);
    }
    Err(Failure::new(FAILED, difference(&nodes)))
}

fn difference(nodes: &[NodeHash]) -> String {
    let silent = |node: &NodeHash| Some(format!("{}: {}", node.name, node.error.as_ref()?));
    let silent: Vec<String> = nodes.iter().filter_map(silent).collect();
    if silent.is_empty() {
        ClusterHash::UNEQUAL.into()
    } else {
        format!("some nodes did not respond: {}", silent.join("; "))
    }
}

/// Returns the value of the `MANAGER STATUS` column, as in `docker node ls`.
pub fn manager_status(node: &Node) -> &'static str {
    match (node.role, node.state) {
        (Role::Voter, _) if node.is_leader => "Leader",
        (Role::Voter, NodeState::Ready) => "Reachable",
        (Role::Voter, NodeState::Down) => "Unreachable",
        (Role::Voter, NodeState::Unknown) => "Unknown",
        (Role::Learner, _) => "",
    }
}

#[cfg(test)]
mod tests;
