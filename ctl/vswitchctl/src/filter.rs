//! Docker-compatible `--filter KEY=VALUE` conditions.
//!
//! An object must match every key. If a key is repeated, one of its values must match, except that all labels must match. Names
//! and IDs are unanchored regular expressions. Unlike in Docker, an invalid expression is an error.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::str::FromStr;

use clap::ValueEnum;
use regex_lite::{Regex, RegexBuilder};
use vswitch_proto::api::{ContainerSummary, ListedPort, Network};
use vswitch_proto::command::ContainerPort;

use crate::args::Exposed;

mod events;

pub use events::{EventFilter, event_matches, scope};

/// Maximum size of a compiled regular expression, in bytes.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// A filter with a key of type `K`.
#[derive(Debug, Clone)]
pub struct Condition<K> {
    key: K,
    value: String,
    /// The value compiled as a regular expression, for name and ID filters.
    pattern: Option<Regex>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum NetworkKey {
    Dangling,
    Driver,
    Id,
    Label,
    Name,
    Scope,
    Type,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ContainerKey {
    Before,
    Exited,
    Expose,
    Health,
    Id,
    Label,
    Name,
    Network,
    Publish,
    Since,
    Status,
}

pub type NetworkFilter = Condition<NetworkKey>;
pub type ContainerFilter = Condition<ContainerKey>;

/// Splits a filter into key and value. As in Docker, the key is case-insensitive and surrounding whitespace is ignored.
fn split(text: &str) -> Result<(String, &str), String> {
    let (key, value) = text.split_once('=').ok_or("a filter must be KEY=VALUE")?;
    Ok((key.trim().to_ascii_lowercase(), value.trim()))
}

fn parse_key<K: ValueEnum>(name: &str) -> Result<K, String> {
    K::from_str(name, false).map_err(|_| {
        let names = K::value_variants().iter().filter_map(ValueEnum::to_possible_value);
        let known = names.map(|name| name.get_name().to_owned()).collect::<Vec<_>>().join(", ");
        format!("unknown filter '{name}'; valid filters: {known}")
    })
}

fn one_of(key: &str, value: &str, values: &[&str]) -> Result<(), String> {
    if values.contains(&value) { Ok(()) } else { Err(unknown_value(key, value, &values.join(", "))) }
}

fn unknown_value(key: &str, value: &str, known: &str) -> String {
    format!("'{value}' is not a valid value for the filter '{key}'; valid values: {known}")
}

fn refused<T>(key: &str, reason: &str) -> Result<T, String> {
    Err(format!("the filter '{key}' is not supported: {reason}"))
}

fn pattern(value: &str) -> Result<Option<Regex>, String> {
    let compiled = RegexBuilder::new(value).size_limit(PATTERN_BYTES_MAX).build();
    compiled.map(Some).map_err(|error| format!("'{value}' is not a regular expression: {error}"))
}

impl FromStr for NetworkFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<NetworkFilter, String> {
        let (name, value) = split(text)?;
        let key = parse_key(&name)?;
        match key {
            NetworkKey::Type => one_of(&name, value, &["builtin", "custom"])?,
            NetworkKey::Scope => one_of(&name, value, &["global", "local", "swarm"])?,
            NetworkKey::Dangling if !matches!(value, "0" | "1") => one_of(&name, value, &["false", "true"])?,
            _ => {}
        }
        let is_pattern = matches!(key, NetworkKey::Name | NetworkKey::Id);
        let pattern = if is_pattern { pattern(value)? } else { None };
        Ok(Condition { key, value: value.into(), pattern })
    }
}

impl FromStr for ContainerFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<ContainerFilter, String> {
        let (name, value) = split(text)?;
        match name.as_str() {
            "ancestor" => return refused(&name, "there are no images"),
            "volume" => return refused(&name, "volumes are not listed; see 'vswitchctl inspect'"),
            "isolation" => return refused(&name, "it applies only to Windows"),
            "is-task" => return refused(&name, "there is no swarm"),
            _ => {}
        }

        let key = parse_key(&name)?;
        match key {
            ContainerKey::Status => {
                let states = ["created", "restarting", "running", "removing", "paused", "exited", "dead"];
                one_of(&name, value, &states)?;
            }
            ContainerKey::Health => one_of(&name, value, &["starting", "healthy", "unhealthy", "none"])?,
            ContainerKey::Exited if value.parse::<i32>().is_err() => {
                return Err(unknown_value(&name, value, "exit codes"));
            }
            ContainerKey::Expose | ContainerKey::Publish if value.parse::<Exposed>().is_err() => {
                return Err(unknown_value(&name, value, "ports such as 80 or 8000-8010/udp"));
            }
            _ => {}
        }

        let is_pattern = matches!(key, ContainerKey::Name | ContainerKey::Id);
        let pattern = if is_pattern { pattern(value)? } else { None };
        Ok(Condition { key, value: value.into(), pattern })
    }
}

impl<K> Condition<K> {
    /// Whether a name or ID equals the filter's value, or matches it as a regular expression.
    fn finds(&self, text: &str) -> bool {
        self.value == text || self.pattern.as_ref().is_some_and(|pattern| pattern.is_match(text))
    }

    /// Returns the value of a boolean filter.
    fn is_true(&self) -> bool {
        matches!(self.value.as_str(), "1" | "true")
    }
}

/// Whether every filter key that is used has at least one matching condition.
fn all_keys<K: Copy + PartialEq>(
    conditions: &[Condition<K>],
    holds: impl Fn(K, &Condition<K>) -> bool,
) -> bool {
    conditions.iter().all(|condition| {
        let mut same_key = conditions.iter().filter(|other| other.key == condition.key);
        same_key.any(|other| holds(other.key, other))
    })
}

/// Whether `labels` contains the wanted label, which is written as `KEY` or `KEY=VALUE`.
pub fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(wanted),
    }
}

fn has_labels<K: Copy + PartialEq>(
    conditions: &[Condition<K>],
    key: K,
    labels: &BTreeMap<String, String>,
) -> bool {
    conditions.iter().filter(|c| c.key == key).all(|c| has_label(labels, &c.value))
}

/// Whether a network is one of the three built-in networks.
pub fn is_builtin(network: &Network) -> bool {
    matches!(network.name.as_str(), "bridge" | "none" | "host")
}

/// Rejects contradictory filters, as Docker does.
///
/// # Errors
/// When `dangling` is given with different values.
pub fn check_networks(conditions: &[NetworkFilter]) -> Result<(), &'static str> {
    let mut dangling = conditions.iter().filter(|c| c.key == NetworkKey::Dangling).map(Condition::is_true);
    let first = dangling.next();
    let is_ambiguous = dangling.any(|value| Some(value) != first);
    if is_ambiguous {
        Err("the filter 'dangling' is given with different values; give it once")
    } else {
        Ok(())
    }
}

/// Whether a network satisfies all conditions.
pub fn network_matches(network: &Network, conditions: &[NetworkFilter]) -> bool {
    let is_used = is_builtin(network) || !network.containers.is_empty();
    has_labels(conditions, NetworkKey::Label, &network.labels)
        && all_keys(conditions, |key, condition| match key {
            NetworkKey::Dangling => is_used != condition.is_true(),
            NetworkKey::Driver => network.driver == condition.value,
            NetworkKey::Id => condition.finds(&network.id),
            NetworkKey::Label => true,
            NetworkKey::Name => condition.finds(&network.name),
            NetworkKey::Scope => network.scope == condition.value,
            NetworkKey::Type => is_builtin(network) == (condition.value == "builtin"),
        })
}

/// The results of looking up the containers and networks that `--filter` conditions refer to.
#[derive(Debug, Default)]
pub struct Named {
    /// Names of the networks in `network` conditions.
    pub networks: Vec<String>,
    /// Creation times of the containers in `before` conditions, in the same format as in the container list.
    pub before: Vec<String>,
    /// Creation times of the containers in `since` conditions.
    pub since: Vec<String>,
}

/// Whether a container satisfies all conditions.
pub fn container_matches(
    container: &ContainerSummary,
    conditions: &[ContainerFilter],
    named: &Named,
) -> bool {
    let created = &container.created_at;
    has_labels(conditions, ContainerKey::Label, &container.labels)
        && has_ports(conditions, &container.ports)
        && all_keys(conditions, |key, condition| match key {
            ContainerKey::Before => named.before.iter().all(|other| created < other),
            ContainerKey::Exited => exit_code(container).is_some_and(|code| code == condition.value),
            // vswitch has no health checks.
            ContainerKey::Health => condition.value == "none",
            ContainerKey::Id => condition.finds(&container.id),
            ContainerKey::Label | ContainerKey::Expose | ContainerKey::Publish => true,
            ContainerKey::Name => {
                condition.finds(&container.names) || condition.finds(&format!("/{}", container.names))
            }
            ContainerKey::Network => container.networks.iter().any(|name| named.networks.contains(name)),
            ContainerKey::Since => named.since.iter().all(|other| created > other),
            ContainerKey::Status => container.state == condition.value,
        })
}

/// Whether a container's ports match at least one `publish` or `expose` filter. As in Docker, the two keys are combined with OR.
/// Returns true if neither filter is given.
fn has_ports(conditions: &[ContainerFilter], ports: &[ListedPort]) -> bool {
    let is_about_ports = |c: &&ContainerFilter| matches!(c.key, ContainerKey::Expose | ContainerKey::Publish);
    let mut wanted = conditions.iter().filter(is_about_ports).peekable();
    let fits = |condition: &ContainerFilter, port: &ListedPort| {
        let number =
            if condition.key == ContainerKey::Publish { port.public_port } else { Some(port.private_port) };
        let is_it =
            |wanted: &ContainerPort| Some(wanted.port) == number && wanted.protocol.name() == port.protocol;
        condition.value.parse::<Exposed>().is_ok_and(|wanted| wanted.0.iter().any(is_it))
    };
    wanted.peek().is_none() || wanted.any(|condition| ports.iter().any(|port| fits(condition, port)))
}

/// Extracts the exit code from a status such as `Exited (0) 2 minutes ago`.
fn exit_code(container: &ContainerSummary) -> Option<&str> {
    container.status.strip_prefix("Exited (")?.split(')').next()
}

/// Returns the values of all conditions with the given key.
pub fn references(conditions: &[ContainerFilter], key: ContainerKey) -> Vec<&str> {
    conditions.iter().filter(|c| c.key == key).map(|c| c.value.as_str()).collect()
}

/// Whether there is a `status` condition, which implies that stopped containers are also listed.
pub fn asks_for_status(conditions: &[ContainerFilter]) -> bool {
    conditions.iter().any(|c| c.key == ContainerKey::Status)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(name: &str, labels: &[(&str, &str)]) -> Network {
        Network {
            name: name.into(),
            id: "abc".repeat(21) + "0",
            created: String::new(),
            scope: "local".into(),
            driver: "bridge".into(),
            enable_ipv4: true,
            enable_ipv6: false,
            ipam: Default::default(),
            internal: false,
            attachable: false,
            ingress: false,
            config_from: Default::default(),
            config_only: false,
            wire: false,
            mtu: None,
            containers: BTreeMap::new(),
            options: BTreeMap::new(),
            labels: labels.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
        }
    }

    fn matches(network: &Network, filters: &[&str]) -> bool {
        let conditions: Vec<NetworkFilter> = filters.iter().map(|f| f.parse().unwrap()).collect();
        network_matches(network, &conditions)
    }

    #[test]
    fn networks_are_filtered_as_docker_does() {
        let web = network("web", &[("app", "x"), ("tier", "")]);
        for (filters, expected) in [
            (&[][..], true),
            (&["name=we"], true),
            (&["name=db"], false),
            (&["name=db", "name=web"], true),
            (&["name=web", "driver=null"], false),
            (&["id=abcab"], true),
            (&["id=bca"], true),
            (&["id=^bca"], false),
            (&["id=0$"], true),
            (&["id=g"], false),
            (&["name=^web$"], true),
            (&["name=^we$"], false),
            (&["name=^(db|we)b?"], true),
            (&["name=W"], false),
            (&["name=(?i)WEB"], true),
            (&["NAME = web "], true),
            (&["driver=bridg"], false),
            (&["dangling=true"], true),
            (&["dangling=0"], false),
            (&["dangling=1", "name=db"], false),
            (&["driver=bridge", "scope=local"], true),
            (&["scope=swarm"], false),
            (&["label=app"], true),
            (&["label=app=x", "label=tier"], true),
            (&["label=app=x", "label=nope"], false),
            (&["label=app=y"], false),
            (&["type=custom"], true),
            (&["type=builtin"], false),
            (&["type=builtin", "type=custom"], true),
        ] {
            assert_eq!(matches(&web, filters), expected, "{filters:?}");
        }
        let none = network("none", &[]);
        assert!(matches(&none, &["type=builtin"]) && matches(&none, &["dangling=false"]));
        assert!(!matches(&none, &["dangling=true"]), "docker never calls a default network dangling");
        let mut used = network("web", &[]);
        used.containers.insert("c".into(), Default::default());
        assert!(matches(&used, &["dangling=false"]) && !matches(&used, &["dangling=true"]));
        let both: Vec<NetworkFilter> = ["dangling=0", "dangling=true"].map(|f| f.parse().unwrap()).into();
        assert!(check_networks(&both).is_err() && check_networks(&both[..1]).is_ok());
    }

    #[test]
    fn containers_are_filtered_as_docker_does() {
        let container = ContainerSummary {
            id: "f2870c98".into(),
            names: "container1".into(),
            command: "sh".into(),
            created_at: "2026-02-01".into(),
            state: "running".into(),
            status: "Exited (12) 2 seconds ago".into(),
            kind: "lab".into(),
            networks: vec!["bridge".into(), "isolated_nw".into()],
            ports: vec![ListedPort {
                ip: Some("0.0.0.0".into()),
                private_port: 80,
                public_port: Some(8080),
                protocol: "tcp".into(),
            }],
            labels: BTreeMap::from([("a".into(), "1".into())]),
            waits_for: String::new(),
        };
        let check = |filters: &[&str], networks: &[&str]| {
            let conditions: Vec<ContainerFilter> = filters.iter().map(|f| f.parse().unwrap()).collect();
            let networks = networks.iter().map(|n| (*n).into()).collect();
            let named =
                Named { networks, before: vec!["2026-03-01".into()], since: vec!["2026-01-01".into()] };
            container_matches(&container, &conditions, &named)
        };
        assert!(check(&["name=tainer1", "id=f28", "status=running", "label=a=1"], &[]));
        assert!(check(&["status=exited", "status=running"], &[]));
        for (filters, expected) in [
            (&["name=^/?container1$"][..], true),
            (&["name=^ontainer"], false),
            (&["id=870"], true),
            (&["id=^870"], false),
            (&["exited=12"], true),
            (&["exited=1"], false),
            (&["exited=1", "exited=12"], true),
            (&["health=none"], true),
            (&["health=healthy"], false),
            (&["status=paused"], false),
            (&["before=x", "since=y"], true),
            (&["publish=8080"], true),
            (&["publish=8000-9000/tcp"], true),
            (&["publish=8080/udp"], false),
            (&["publish=80"], false),
            (&["expose=80"], true),
            (&["expose=81", "publish=8080"], true),
            (&["expose=81"], false),
        ] {
            assert_eq!(check(filters, &[]), expected, "{filters:?}");
        }
        assert!(!check(&["status=exited"], &[]));
        assert!(check(&["network=isolated_nw"], &["isolated_nw"]));
        assert!(!check(&["network=8b05"], &[]));
        let conditions = ["network=a".parse().unwrap(), "status=exited".parse().unwrap()];
        assert_eq!(references(&conditions, ContainerKey::Network), ["a"]);
        assert!(asks_for_status(&conditions) && !asks_for_status(&conditions[..1]));
    }

    #[test]
    fn bad_filters_say_what_is_known() {
        for (text, message) in [
            ("name", "a filter must be KEY=VALUE"),
            ("", "a filter must be KEY=VALUE"),
            (
                "nope=1",
                "unknown filter 'nope'; valid filters: dangling, driver, id, label, name, scope, type",
            ),
            (
                "scope=odd",
                "'odd' is not a valid value for the filter 'scope'; valid values: global, local, swarm",
            ),
            (
                "dangling=maybe",
                "'maybe' is not a valid value for the filter 'dangling'; valid values: false, true",
            ),
            ("name=a(", "'a(' is not a regular expression: found open group without closing ')'"),
            ("id=[z-a]", "'[z-a]' is not a regular expression: invalid range in character class"),
            ("type=odd", "'odd' is not a valid value for the filter 'type'; valid values: builtin, custom"),
        ] {
            assert_eq!(text.parse::<NetworkFilter>().unwrap_err(), message);
        }
        for (text, message) in [
            (
                "status=odd",
                "'odd' is not a valid value for the filter 'status'; valid values: created, restarting, running, removing, paused, exited, dead",
            ),
            ("exited=x", "'x' is not a valid value for the filter 'exited'; valid values: exit codes"),
            (
                "publish=x",
                "'x' is not a valid value for the filter 'publish'; valid values: ports such as 80 or 8000-8010/udp",
            ),
            (
                "health=well",
                "'well' is not a valid value for the filter 'health'; valid values: starting, healthy, unhealthy, none",
            ),
            ("ancestor=busybox", "the filter 'ancestor' is not supported: there are no images"),
            (
                "driver=bridge",
                "unknown filter 'driver'; valid filters: before, exited, expose, health, id, label, name, network, publish, since, status",
            ),
        ] {
            assert_eq!(text.parse::<ContainerFilter>().unwrap_err(), message);
        }
        let huge = format!("name={}", "(a{1000}){1000}");
        assert!(huge.parse::<NetworkFilter>().is_err(), "an expression has a bound");
    }
}
