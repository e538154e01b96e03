//! `vswitchctl verify` and `vswitchctl doctor`.

use vswitch_proto::api::{ALL_PATHS_NODES_MAX, Diagnosis, Finding, Severity};
use vswitch_proto::id::Name;

use crate::args::{DiagnosisArgs, ProbeArgs};
use crate::client::{Call, Client};
use crate::failure::{FAILED, Failure, print};
use crate::listing::show;

pub async fn verify(client: &Client, args: &DiagnosisArgs) -> Result<u8, Failure> {
    report(&client.fetch(Call::get(&["verify"])).await?, args, "")
}

pub async fn doctor(client: &Client, args: &ProbeArgs) -> Result<u8, Failure> {
    let call = Call::get(&["doctor"]).query("all_paths", &args.all_paths.to_string());
    let mut found: Diagnosis = client.fetch(call).await?;
    // vswitchd knows nothing about labs, so the client checks those on its host.
    let finding = |message| Finding { node: None, severity: Severity::Error, message };
    match vswitch_deploy::restart_problems(client).await {
        Ok(problems) => found.findings.extend(problems.into_iter().map(finding)),
        Err(failure) => found.unseen.push(format!("the labs on this host: {failure}")),
    }
    report(&found, &args.output, sample_note(args, found.nodes.len() + found.unseen.len()))
}

/// Returns a line that says so if only some of the paths between this many nodes were probed.
pub fn sample_note(args: &ProbeArgs, nodes: usize) -> &'static str {
    match args.all_paths || nodes <= ALL_PATHS_NODES_MAX {
        true => "",
        false => {
            "This node's paths and a sample of the others were probed. Use --all-paths to probe all of them.\n"
        }
    }
}

/// Prints the findings. The exit code is 1 if there is an error or if something could not be checked.
fn report(found: &Diagnosis, args: &DiagnosisArgs, note: &str) -> Result<u8, Failure> {
    print(show(args.format.as_ref(), found, |found| for_people(found) + note)?)?;
    let is_error = |finding: &Finding| finding.severity == Severity::Error;
    Ok(if found.findings.iter().any(is_error) || !found.unseen.is_empty() { FAILED } else { 0 })
}

fn for_people(found: &Diagnosis) -> String {
    let names: Vec<&str> = found.nodes.iter().map(Name::as_str).collect();
    let [problems, warnings] = [Severity::Error, Severity::Warning].map(|kind| lines(&found.findings, kind));
    let unseen: String = found.unseen.iter().map(|line| format!("  - {line}\n")).collect();
    let mut text = format!("Nodes: {}\n", names.join(", "));
    if problems.is_empty() && unseen.is_empty() {
        text.push_str("No problems.\n");
    }
    for (heading, lines) in [("Problems", problems), ("Not checked", unseen), ("Warnings", warnings)] {
        if !lines.is_empty() {
            text.push_str(&format!("{heading}:\n{lines}"));
        }
    }
    text
}

/// Formats the findings of one severity. Each distinct message gets one line, which lists all the nodes that it applies to.
fn lines(findings: &[Finding], severity: Severity) -> String {
    let mut told: Vec<(&str, Vec<&str>)> = Vec::new();
    for Finding { node, message, .. } in findings.iter().filter(|finding| finding.severity == severity) {
        let node = node.iter().map(Name::as_str);
        match told.iter_mut().find(|(known, _)| known == message) {
            Some((_, nodes)) => nodes.extend(node),
            None => told.push((message, node.collect())),
        }
    }
    let line = |(message, nodes): (&str, Vec<&str>)| match nodes[..] {
        [] => format!("  - {message}\n"),
        [node] => format!("  - node {node}: {message}\n"),
        _ => format!("  - nodes {}: {message}\n", nodes.join(", ")),
    };
    told.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_come_before_warnings() {
        let nodes: [Name; 2] = ["one", "two"].map(|name| name.parse().unwrap());
        let finding = |node: Option<usize>, severity, message: &str| Finding {
            node: node.map(|at| nodes[at].clone()),
            severity,
            message: message.into(),
        };
        let findings = vec![
            finding(Some(0), Severity::Warning, "slow: do this"),
            finding(Some(1), Severity::Error, "broken: do that"),
            finding(None, Severity::Error, "no quorum"),
            finding(Some(1), Severity::Warning, "slow: do this"),
        ];
        let mut found = Diagnosis { nodes: nodes.to_vec(), findings, unseen: Vec::new() };
        assert_eq!(
            for_people(&found),
            "Nodes: one, two\nProblems:\n  - node two: broken: do that\n  - no quorum\n\
             Warnings:\n  - nodes one, two: slow: do this\n"
        );
        found.findings.clear();
        assert_eq!(for_people(&found), "Nodes: one, two\nNo problems.\n");
        found.unseen.push("node three took too long".into());
        assert_eq!(for_people(&found), "Nodes: one, two\nNot checked:\n  - node three took too long\n");
    }
}
