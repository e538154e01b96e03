//! The streaming commands, `logs` and `events`.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use serde::Serialize;
use vswitch_client::Error;
use vswitch_proto::api::Event;
use vswitch_template::Value;

use crate::age::{at_ms, now, rfc3339_ms};
use crate::args::{EventsArgs, LogsArgs};
use crate::client::{Call, Client};
use crate::failure::{FAILED, Failure, complain, output_failure, print};
use crate::filter::{event_matches, scope};
use crate::listing::ItemFormat;
use crate::output::Shown;
use crate::table::escaped;

pub async fn logs(client: &Client, args: LogsArgs) -> Result<u8, Failure> {
    let mut call = Call::get(&["containers", &args.container, "logs"])
        .query("follow", &args.follow.to_string())
        .query("timestamps", &args.timestamps.to_string());
    if let Some(lines) = args.tail.0 {
        call = call.query("tail", &lines.to_string());
    }

    let now = now();
    for (key, moment) in [("since_ns", args.since.0), ("until_ns", args.until.0)] {
        // As in Docker, 0 means no limit.
        if let Some(time_ns) = moment.map(|moment| moment.epoch_ns(&now)).filter(|time_ns| *time_ns > 0) {
            call = call.query(key, &time_ns.to_string());
        }
    }

    let mut logs = client.logs(call).await?;
    loop {
        let frame = match logs.next().await {
            Ok(None) => return Ok(0),
            Ok(Some(frame)) => frame,
            Err(Error::Closed) => {
                let message = "the daemon closed the connection before the log ended; see its log";
                return Err(Failure::new(FAILED, message));
            }
            Err(error) => return Err(client.failure(error)),
        };
        match Shown::of(frame)? {
            Shown::Exit(_) => return Ok(0),
            output => output.write().map_err(output_failure)?,
        }
    }
}

pub async fn events(client: &Client, args: EventsArgs) -> Result<u8, Failure> {
    let begun = now();
    let [since_ms, until_ms] =
        [args.since.0, args.until.0].map(|time| time.map(|time| time.epoch_ms(&begun)));

    let mut events = client.events(since_ms, until_ms).await?;
    loop {
        while let Some(event) = events.next().await.map_err(|error| client.failure(error))? {
            if event_matches(&event, &args.filters) {
                print(line(&event, args.format.as_ref(), begun.time_zone())?)?;
            }
        }

        // The daemon closes the stream when the `--until` time is reached.
        if until_ms.is_some_and(|until_ms| at_ms(until_ms) <= now().timestamp()) {
            return Ok(0);
        }

        complain("lost the connection to the daemon; reconnecting");
        events.resume().await.map_err(|error| client.failure(error))?;
    }
}

/// An event as it is printed, with both vswitch's keys and Docker's keys.
#[derive(Serialize)]
struct EventRow<'a> {
    seq: u64,
    at_ms: u64,
    #[serde(rename = "type")]
    own_type: &'a str,
    #[serde(rename = "action")]
    own_action: &'a str,
    id: &'a str,
    name: &'a str,
    attributes: &'a BTreeMap<String, String>,
    #[serde(rename = "Type")]
    kind: &'a str,
    #[serde(rename = "Action")]
    action: &'a str,
    #[serde(rename = "Actor")]
    actor: Actor<'a>,
    scope: &'static str,
    /// Docker's legacy field for the action of a container event. It is empty for other event types.
    #[serde(skip_serializing_if = "str::is_empty")]
    status: &'a str,
    /// Seconds since the Unix epoch.
    time: u64,
    #[serde(rename = "timeNano")]
    time_nano: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Actor<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    /// The event's attributes, including the object's name.
    attributes: BTreeMap<&'a str, &'a str>,
}

fn row(event: &Event) -> EventRow<'_> {
    let Event { seq, at_ms, kind, action, id, name, attributes } = event;
    let name_too = (!name.is_empty()).then_some(("name", name.as_str()));
    let all = attributes.iter().map(|(key, value)| (key.as_str(), value.as_str())).chain(name_too);

    EventRow {
        seq: *seq,
        at_ms: *at_ms,
        own_type: kind,
        own_action: action,
        id,
        name,
        attributes,
        kind,
        action,
        actor: Actor { id, attributes: all.collect() },
        scope: scope(event),
        status: if kind == "container" { action } else { "" },
        time: at_ms / 1000,
        time_nano: at_ms.saturating_mul(1_000_000),
    }
}

fn line(event: &Event, format: Option<&ItemFormat>, zone: &TimeZone) -> Result<String, Failure> {
    let row = row(event);
    let value = || Value::of(&row).expect("events are JSON");
    Ok(match format {
        None => for_people(&row, zone),
        Some(ItemFormat::Json) => serde_json::to_string(&value()).expect("a value is JSON") + "\n",
        Some(ItemFormat::Template(template)) => template.render(&value())? + "\n",
    })
}

/// Formats an event as Docker does.
fn for_people(row: &EventRow<'_>, zone: &TimeZone) -> String {
    let facts: Vec<String> =
        row.actor.attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let time = rfc3339_ms(at_ms(row.at_ms), zone);
    format!("{time} {} {} {} ({})\n", row.kind, row.action, row.id, escaped(&facts.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_written_in_every_format() {
        let event = Event {
            seq: 3,
            at_ms: 1_431_431_490_042,
            kind: "network".into(),
            action: "connect".into(),
            id: "8b05".into(),
            name: "isolated_nw".into(),
            attributes: [("container".into(), "bda1".into())].into(),
        };
        for (format, expected) in [
            (None, "2015-05-12T11:51:30.042Z network connect 8b05 (container=bda1, name=isolated_nw)\n"),
            (
                Some("json"),
                "{\"seq\":3,\"at_ms\":1431431490042,\"type\":\"network\",\"action\":\"connect\",\"id\":\"8b05\",\
                 \"name\":\"isolated_nw\",\"attributes\":{\"container\":\"bda1\"},\
                 \"Type\":\"network\",\"Action\":\"connect\",\"Actor\":{\"ID\":\"8b05\",\"Attributes\":{\
                 \"container\":\"bda1\",\"name\":\"isolated_nw\"}},\"scope\":\"local\",\
                 \"time\":1431431490,\"timeNano\":1431431490042000000}\n",
            ),
            (
                Some(
                    "{{.Type}} {{.Actor.ID}} {{.Actor.Attributes.name}} {{.Time}} {{.TimeNano}} {{.Scope}} {{.ID}}",
                ),
                "network 8b05 isolated_nw 1431431490 1431431490042000000 local 8b05\n",
            ),
            (Some("{{.type}} {{.attributes.container}} {{.attributes.x}}"), "network bda1 <no value>\n"),
        ] {
            let format: Option<ItemFormat> = format.map(|f| f.parse().unwrap());
            assert_eq!(line(&event, format.as_ref(), &TimeZone::UTC).unwrap(), expected);
        }
        let bad: ItemFormat = "{{.Kind}}".parse().unwrap();
        assert_eq!(line(&event, Some(&bad), &TimeZone::UTC).unwrap_err().code(), 2);
    }
}
