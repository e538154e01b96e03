//! `vswitchctl trace`.

use std::collections::BTreeSet;

use vswitch_proto::api::{Trace, TraceDrop};
use vswitch_proto::id::Name;

use crate::args::TraceArgs;
use crate::client::{Call, Client};
use crate::failure::{FAILED, Failure, print};
use crate::listing::show;
use crate::table::layout;

pub async fn execute(client: &Client, args: TraceArgs) -> Result<u8, Failure> {
    let mut call = Call::get(&["trace"]).query("from", &args.from);
    let port = |port: Option<u16>| port.map(|port| port.to_string());
    for (key, value) in
        [("to", args.to), ("tcp", port(args.tcp)), ("udp", port(args.udp)), ("frame", args.frame)]
    {
        if let Some(value) = value {
            call = call.query(key, &value);
        }
    }
    let trace: Trace = client.fetch(call).await?;
    print(show(args.format.as_ref(), &trace, table)?)?;
    Ok(if trace.drop.is_some() { FAILED } else { 0 })
}

/// Formats the steps as a table, followed by the outcome. The NODE column is omitted if only one node is involved.
fn table(trace: &Trace) -> String {
    let nodes: BTreeSet<&Name> = trace.steps.iter().map(|step| &step.node).collect();
    let mut rows = vec![["NODE", "STEP", "RESULT"].map(String::from).to_vec()];
    rows.extend(
        trace.steps.iter().map(|step| vec![step.node.to_string(), step.step.clone(), step.result.clone()]),
    );
    if nodes.len() < 2 {
        rows.iter_mut().for_each(|row| drop(row.remove(0)));
    }

    let mut text = layout(&rows);
    if let Some(TraceDrop { cause, remedy, .. }) = &trace.drop {
        text.push_str(&format!("\n{cause}\n{remedy}\n"));
    } else if !trace.may_drop.is_empty() {
        text.push_str(&format!(
            "\nThe packet could still be dropped because of: {}\n",
            trace.may_drop.join(", ")
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use vswitch_proto::api::TraceStep;

    use super::*;

    #[test]
    fn the_way_of_a_packet_ends_with_what_helps() {
        let step = |step: &str, result: &str| TraceStep {
            node: "lab".parse().unwrap(),
            step: step.into(),
            result: result.into(),
        };
        let steps = vec![step("ingress", "eth0 of a, port 1"), step("verdict", "eth0 of b gets it")];
        let passed = Trace { steps, drop: None, may_drop: vec!["rate_limit".into(), "tap_full".into()] };
        assert_eq!(
            table(&passed),
            "STEP      RESULT\n\
             ingress   eth0 of a, port 1\n\
             verdict   eth0 of b gets it\n\
             \nThe packet could still be dropped because of: rate_limit, tap_full\n"
        );
        let mut far = passed.clone();
        far.steps[1].node = "far".parse().unwrap();
        assert!(table(&far).starts_with("NODE      STEP      RESULT\nlab       ingress "), "{}", table(&far));
        let drop =
            TraceDrop { reason: "runt".into(), cause: "Too short.".into(), remedy: "Send more.".into() };
        assert!(table(&Trace { drop: Some(drop), ..passed }).ends_with("\n\nToo short.\nSend more.\n"));
    }
}
