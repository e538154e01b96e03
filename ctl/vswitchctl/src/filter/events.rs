//! The `--filter` flag of `events`. As in Docker, a name or ID filter matches by prefix, and applies to events of any type.

use std::str::FromStr;

use clap::ValueEnum;
use vswitch_proto::api::Event;

use super::{Condition, all_keys, has_labels, one_of, parse_key, refused, split};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EventKey {
    Container,
    Event,
    Label,
    Network,
    Node,
    Scope,
    Type,
}

pub type EventFilter = Condition<EventKey>;

impl FromStr for EventFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<EventFilter, String> {
        let (name, value) = split(text)?;
        match name.as_str() {
            "image" | "plugin" | "volume" => {
                return refused(&name, "there are no images, plugins or volumes");
            }
            "config" | "secret" | "service" => return refused(&name, "there is no swarm"),
            "daemon" => return refused(&name, "all events come from one daemon; use -H to select it"),
            _ => {}
        }

        let key = parse_key(&name)?;
        // Also accept event types that only Docker has, because scripts may use them.
        let is_dockers = ["daemon", "image", "plugin", "service", "volume"].contains(&value);
        match key {
            EventKey::Scope => one_of(&name, value, &["local", "swarm"])?,
            EventKey::Type if !is_dockers => one_of(&name, value, &["container", "network", "node"])?,
            _ => {}
        }

        Ok(Condition { key, value: value.into(), pattern: None })
    }
}

/// Returns the scope that Docker would report for an event.
pub fn scope(event: &Event) -> &'static str {
    if event.kind == "node" { "swarm" } else { "local" }
}

/// Whether an event satisfies all conditions. A `stream` event always matches, because it reports that other events were lost.
pub fn event_matches(event: &Event, conditions: &[EventFilter]) -> bool {
    if event.kind == "stream" {
        return true;
    }
    has_labels(conditions, EventKey::Label, &event.attributes)
        && all_keys(conditions, |key, condition| match key {
            EventKey::Container | EventKey::Network | EventKey::Node => {
                [&event.id, &event.name].iter().any(|text| text.starts_with(&condition.value))
            }
            EventKey::Event => event.action == condition.value,
            EventKey::Label => true,
            EventKey::Scope => scope(event) == condition.value,
            EventKey::Type => event.kind == condition.value,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_filtered_as_docker_does() {
        let event = Event {
            seq: 1,
            at_ms: 0,
            kind: "container".into(),
            action: "die".into(),
            id: "f2870c98".into(),
            name: "web-1".into(),
            attributes: [("tier".into(), "front".into()), ("exitCode".into(), "3".into())].into(),
        };
        let matches = |event: &Event, filters: &[&str]| {
            let conditions: Vec<EventFilter> = filters.iter().map(|filter| filter.parse().unwrap()).collect();
            event_matches(event, &conditions)
        };
        for (filters, expected) in [
            (&[][..], true),
            (&["container=web-1"], true),
            (&["container=web"], true),
            (&["container=f28"], true),
            (&["container=eb-1"], false),
            (&["container=db", "container=web"], true),
            (&["event=die"], true),
            (&["event=di"], false),
            (&["event=start", "event=die", "type=container"], true),
            (&["type=network"], false),
            (&["type=image"], false),
            (&["label=tier"], true),
            (&["label=tier=front", "label=none"], false),
            (&["label=exitCode=3"], true),
            (&["scope=local"], true),
            (&["Scope = swarm"], false),
        ] {
            assert_eq!(matches(&event, filters), expected, "{filters:?}");
        }
        let gap = Event { kind: "stream".into(), ..event };
        assert!(matches(&gap, &["type=network"]), "a gap concerns every reader");
        for text in ["name=web", "type=odd", "image=busybox", "event"] {
            assert!(text.parse::<EventFilter>().is_err(), "{text}");
        }
    }
}
