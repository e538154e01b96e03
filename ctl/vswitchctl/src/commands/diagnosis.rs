//! `vswitchctl verify` and `vswitchctl doctor`.

use vswitch_proto::api::{Diagnosis, Finding, Severity};
use vswitch_proto::id::Name;

use crate::args::DiagnosisArgs;
use crate::client::{Call, Client};
use crate::failure::{FAILED, Failure, print};
use crate::listing::show;

/// Prints the findings returned by `GET /v1/PATH`. The exit code is 1 if there is an error or if something could not be checked.
pub async fn execute(client: &Client, path: &str, args: DiagnosisArgs) -> Result<u8, Failure> {
    let mut found: Diagnosis = client.fetch(Call::get(&[path])).await?;
    if path == "doctor" {
        // vswitchd knows nothing about labs, so the client checks those on its host.
        let finding = |message| Finding { node: None, severity: Severity::Error, message };
        match vswitch_deploy::restart_problems(client).await {
            Ok(problems) => found.findings.extend(problems.into_iter().map(finding)),
            Err(failure) => found.unseen.push(format!("the labs on this host: {failure}")),
        }
    }
    print(show(args.format.as_ref(), &found, for_people)?)?;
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
