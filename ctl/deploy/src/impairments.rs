//! Builds the API calls that list and set impairments.

use std::time::UNIX_EPOCH;

use vswitch_cli::client::Call;
use vswitch_lab::End;
use vswitch_proto::command::{Impairment, ImpairmentRule};
use vswitch_proto::id::Name;

/// Returns the time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Lists all impairments, including inbound ones and rules.
pub fn list() -> Call {
    Call::get(&["impairments"]).query("inbound", "true").query("rules", "true")
}

/// Sets an interface's own impairment. Its schedule or trace counts from `start_ms`.
pub fn set(container: &str, interface: &str, impairment: &Impairment, start_ms: u64) -> Call {
    let call = Call::put(&["containers", container, "interfaces", interface, "impairment"]);
    call.query("start_ms", &start_ms.to_string()).body(impairment)
}

/// Adds rules to an interface. A rule that impairs nothing removes those with the same destinations.
pub fn set_rules(container: &str, interface: &str, rules: &[ImpairmentRule], start_ms: u64) -> Call {
    let call = Call::post(&["containers", container, "interfaces", interface, "impairment-rules"]);
    call.query("start_ms", &start_ms.to_string()).body(&rules)
}

/// Sets the impairment and the rules that the topology file has for an interface. With `replaces`, they also remove the user's settings
/// for the same traffic, except for a partition.
pub(crate) fn set_end(
    container: &str,
    network: &Name,
    end: &End,
    start_ms: u64,
    replaces: bool,
) -> Vec<Call> {
    let mut calls = Vec::new();
    if let Some(netem) = &end.netem {
        calls.push(set(container, network.as_str(), netem, start_ms));
    }
    if !end.rules.is_empty() {
        calls.push(set_rules(container, network.as_str(), &end.rules, start_ms));
    }
    calls.into_iter().map(|call| call.query("replace", &replaces.to_string())).collect()
}

/// Converts a time that the first host of a lab has just sent to this host's clock. If the clocks disagree, the time of arrival is
/// the better estimate.
pub(crate) fn on_this_clock(sent_ms: u64) -> u64 {
    const TRANSIT_MS_MAX: u64 = 500;
    let now_ms = now_ms();
    if now_ms.checked_sub(sent_ms).is_some_and(|age| age <= TRANSIT_MS_MAX) { sent_ms } else { now_ms }
}
