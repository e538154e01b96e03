//! Node settings, which a topology file can define at four levels. From highest to lowest precedence, these are the node, its
//! group, its kind and the defaults.
//!
//! For strings, `ports`, `aliases` and the keys of `dns` and `healthcheck`, the most specific level wins. `env`, `labels` and
//! `sysctls` are merged by key. Other lists are concatenated, starting with the most general level.
//! If several binds have the same target, the last one wins.

use std::collections::BTreeMap;
use std::fmt::Display;

use vswitch_proto::spelling::nearest;

use crate::startup::Stages;
use crate::yaml::{Entry, Yaml};
use crate::{Place, Problem};

/// The type of value that a key expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Text,
    List,
    Map,
    /// A map with these keys. They are stored as `SECTION.KEY`.
    Section(&'static [(&'static str, Shape)]),
    /// The `stages` key. Its dependencies are stored in the list `wait-for`, and its commands in `stages-exec`.
    Stages,
    /// A containerlab key that vswitch ignores with a warning. Any value is accepted.
    Elsewhere,
    /// A containerlab key that only virtual machines use. It is stored with the position of its warning, which they withdraw.
    ForVms,
    /// A key that does not affect how the lab runs. Any value is accepted silently.
    Any,
}

const KEYS: &[(&str, Shape)] = &[
    ("kind", Shape::Text),
    ("group", Shape::Text),
    ("image", Shape::Text),
    ("image-pull-policy", Shape::Text),
    ("rootfs", Shape::Text),
    ("disk", Shape::Text),
    ("nic", Shape::Text),
    ("kvm", Shape::Text),
    ("disk-size", Shape::Text),
    ("cmd", Shape::Text),
    ("entrypoint", Shape::Text),
    ("user", Shape::Text),
    ("hostname", Shape::Text),
    ("host", Shape::Text),
    ("mgmt-ipv4", Shape::Text),
    ("mgmt-ipv6", Shape::Text),
    ("network-mode", Shape::Text),
    ("restart-policy", Shape::Text),
    ("memory", Shape::Text),
    ("cpu", Shape::Text),
    ("runtime", Shape::Text),
    ("privileged", Shape::Text),
    ("exec", Shape::List),
    ("binds", Shape::List),
    ("ports", Shape::List),
    ("cap-add", Shape::List),
    ("devices", Shape::List),
    ("env", Shape::Map),
    ("labels", Shape::Map),
    ("sysctls", Shape::Map),
    ("aliases", Shape::List),
    ("env-files", Shape::List),
    ("startup-delay", Shape::Text),
    ("cgroup-parent", Shape::Text),
    ("cgroupns-mode", Shape::Text),
    ("cpu-set", Shape::Text),
    ("pid-mode", Shape::Text),
    ("shm-size", Shape::Text),
    ("security-opts", Shape::List),
    ("stages", Shape::Stages),
    ("dns", Shape::Section(&[("servers", Shape::List), ("search", Shape::List), ("options", Shape::List)])),
    ("healthcheck", Shape::Section(HEALTHCHECK_KEYS)),
    ("auto-remove", Shape::Elsewhere),
    ("certificate", Shape::Elsewhere),
    ("components", Shape::Elsewhere),
    ("config", Shape::Elsewhere),
    ("credentials", Shape::Elsewhere),
    ("enforce-startup-config", Shape::Elsewhere),
    ("extras", Shape::Elsewhere),
    ("license", Shape::Elsewhere),
    ("link-apply-mode", Shape::Elsewhere),
    ("mgmt-intf", Shape::Elsewhere),
    ("startup-config", Shape::ForVms),
    ("startup-config-path", Shape::Elsewhere),
    ("suppress-startup-config", Shape::Elsewhere),
    ("tmpfs", Shape::Elsewhere),
    ("volumes", Shape::Elsewhere),
    ("position", Shape::Any),
    ("type", Shape::Any),
];

const HEALTHCHECK_KEYS: &[(&str, Shape)] = &[
    ("test", Shape::List),
    ("start-period", Shape::Text),
    ("interval", Shape::Text),
    ("timeout", Shape::Text),
    ("retries", Shape::Text),
];

/// A string with its position in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Text {
    pub place: Place,
    pub text: String,
}

/// Node settings defined at one level of the topology file (node, group, kind or defaults). An empty string counts as unset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Level {
    texts: BTreeMap<String, Text>,
    lists: BTreeMap<String, Vec<Text>>,
    maps: BTreeMap<String, BTreeMap<String, String>>,
}

impl Level {
    /// Reads the settings of one level. `what` names the level in messages, such as `node r1`.
    ///
    /// # Errors
    /// When a value has the wrong type for its key.
    pub fn read(yaml: Yaml, what: &str, warnings: &mut Vec<Problem>) -> Result<Level, Problem> {
        let mut level = Level::default();
        level.add(yaml, KEYS, "", what, warnings).map(|()| level)
    }

    /// Adds the entries of a map that may have the given `keys`, and stores them with a `prefix`.
    fn add(
        &mut self,
        yaml: Yaml,
        keys: &[(&str, Shape)],
        prefix: &str,
        what: &str,
        warnings: &mut Vec<Problem>,
    ) -> Result<(), Problem> {
        for Entry { place, key, value } in yaml.into_map(what)? {
            let name = hyphenated(key, keys.iter().map(|(known, _)| *known));
            let of = format!("{name} of {what}");
            let known = keys.iter().find(|(known, _)| *known == name);
            let key = format!("{prefix}{name}");

            match known.map(|(_, shape)| shape) {
                Some(Shape::Text) => {
                    let text = Text { place: value.place, text: value.into_text(&of)? };
                    self.texts.extend(Some((key, text)).filter(|(_, text)| !text.text.is_empty()));
                }
                Some(Shape::List) => {
                    self.lists.insert(key, texts(value, &of)?);
                }
                Some(Shape::Map) => {
                    let entry =
                        |Entry { key, value, .. }: Entry| value.into_text(&of).map(|text| (key, text));
                    let entries = value.into_map(&of)?.into_iter().map(entry);
                    self.maps.insert(key, entries.collect::<Result<_, Problem>>()?);
                }
                Some(Shape::Section(keys)) => self.add(value, keys, &format!("{key}."), &of, warnings)?,
                Some(Shape::Stages) => {
                    let Stages { dependencies, commands } = Stages::read(value, &of, warnings)?;
                    self.lists.extend([("wait-for".into(), dependencies), ("stages-exec".into(), commands)]);
                }
                Some(shape @ (Shape::Elsewhere | Shape::ForVms)) => {
                    warnings.push(Problem::at(place, format!("{of} has no effect in vswitch")));
                    let text =
                        value.into_text(&of).ok().filter(|text| *shape == Shape::ForVms && !text.is_empty());
                    self.texts.extend(text.map(|text| (key, Text { place, text })));
                }
                Some(Shape::Any) => {}
                None => {
                    let ignored =
                        keys.iter().filter(|(_, shape)| matches!(shape, Shape::Elsewhere | Shape::Any));
                    let ignored: Vec<&str> = ignored.map(|(key, _)| *key).collect();
                    warnings.push(unknown(place, &name, what, keys.iter().map(|(key, _)| *key), &ignored));
                }
            }
        }
        Ok(())
    }

    /// Merges the more specific settings `nearer` into these settings. Values in `nearer` take precedence.
    pub fn under(mut self, nearer: &Level) -> Level {
        self.texts.extend(nearer.texts.clone());
        for (key, values) in nearer.lists.iter().filter(|(_, values)| !values.is_empty()) {
            let all = self.lists.entry(key.clone()).or_default();
            if key == "ports" || key == "aliases" || key.contains('.') {
                all.clear();
            }
            all.extend(values.iter().cloned());
        }
        for (key, entries) in &nearer.maps {
            self.maps.entry(key.clone()).or_default().extend(entries.clone());
        }
        self
    }

    /// Removes a key, and returns whether it had a value.
    pub fn remove(&mut self, key: &str) -> bool {
        self.texts.remove(key).is_some()
            || self.lists.remove(key).is_some_and(|list| !list.is_empty())
            || self.maps.remove(key).is_some_and(|map| !map.is_empty())
    }

    /// Returns all strings in these settings, including the keys of maps.
    pub fn strings(&self) -> impl Iterator<Item = &str> {
        let texts = self.texts.values().chain(self.lists.values().flatten()).map(|text| &text.text);
        let entries = self.maps.values().flatten().flat_map(|(key, value)| [key, value]);
        texts.chain(entries).map(String::as_str)
    }

    pub fn text(&self, key: &str) -> Option<&Text> {
        self.texts.get(key)
    }

    /// Returns the string value of a key, or an empty string if the key is not set.
    pub fn str(&self, key: &str) -> &str {
        self.text(key).map_or("", |text| text.text.as_str())
    }

    pub fn list(&self, key: &str) -> &[Text] {
        self.lists.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn map(&self, key: &str) -> BTreeMap<String, String> {
        self.maps.get(key).cloned().unwrap_or_default()
    }
}

/// Reads a list of strings.
///
/// # Errors
/// When the value is not a list, or an element is not a string.
pub fn texts(yaml: Yaml, what: &str) -> Result<Vec<Text>, Problem> {
    // YAML parses an unquoted command that contains ": " as a map.
    let unquoted = |problem: Problem| Problem {
        message: format!("{}; try putting it in quotes", problem.message),
        ..problem
    };
    let element = |yaml: Yaml| {
        let place = yaml.place;
        let text = yaml.into_text(&format!("an element of {what}")).map_err(unquoted);
        text.map(|text| Text { place, text })
    };
    yaml.into_list(what)?.into_iter().map(element).collect()
}

/// Replaces the underscores in a key with hyphens if that gives a known key. Early versions of containerlab used underscores.
pub fn hyphenated<'a>(key: String, mut known: impl Iterator<Item = &'a str>) -> String {
    let hyphenated = key.replace('_', "-");
    if known.any(|known| known == hyphenated) { hyphenated } else { key }
}

/// Returns whether a key is the user's own, for example to hold a YAML anchor.
pub fn is_extension(key: &str) -> bool {
    key.starts_with("x-")
}

/// Builds the warning for an unknown key, and suggests a similar known key if there is one. The key counts as misspelled unless that
/// known key is one of the `ignored` ones, which have no effect anyway.
pub fn unknown<'a>(
    place: Place,
    key: &str,
    what: impl Display,
    known: impl Iterator<Item = &'a str>,
    ignored: &[&str],
) -> Problem {
    let meant = nearest(key, known);
    let is_misspelling = !is_extension(key) && meant.is_some_and(|meant| !ignored.contains(&meant));

    let hint = meant.map(|meant| format!(" (did you mean {meant}?)")).unwrap_or_default();
    Problem { is_misspelling, ..Problem::at(place, format!("{what} has the unknown key '{key}'{hint}")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml::parse;

    fn level(text: &str) -> (Level, Vec<String>) {
        let mut warnings = Vec::new();
        let level = Level::read(parse(text).unwrap(), "node r1", &mut warnings).unwrap();
        (level, warnings.iter().map(Problem::to_string).collect())
    }

    #[test]
    fn nearer_levels_go_first() {
        let (general, _) = level(
            "{image: a, cmd: x, env: {A: 1, B: 1}, exec: [one], ports: ['80:80'], binds: [a:/a], user: u}",
        );
        let (near, _) = level("{image: b, cmd: '', env: {B: 2}, exec: [two], ports: ['81:81'], binds: []}");
        let joined = general.under(&near);
        assert_eq!((joined.str("image"), joined.str("cmd"), joined.str("user")), ("b", "x", "u"));
        assert_eq!(joined.map("env"), [("A".into(), "1".into()), ("B".into(), "2".into())].into());
        let texts = |key| joined.list(key).iter().map(|text| text.text.as_str()).collect::<Vec<_>>();
        assert_eq!(texts("exec"), ["one", "two"]);
        assert_eq!((texts("ports"), texts("binds")), (vec!["81:81"], vec!["a:/a"]));
    }

    #[test]
    fn unknown_keys_are_warnings_with_the_nearest_one() {
        let (_, warnings) = level("imgae: a\nstartup-config: x\nxyzzy: 1\nposition: left\n");
        assert_eq!(
            warnings,
            [
                "line 1, column 1: node r1 has the unknown key 'imgae' (did you mean image?)",
                "line 2, column 1: startup-config of node r1 has no effect in vswitch",
                "line 3, column 1: node r1 has the unknown key 'xyzzy'",
            ]
        );
    }

    #[test]
    fn a_value_of_another_shape_is_refused() {
        let refused = |text: &str| {
            Level::read(parse(text).unwrap(), "node r1", &mut Vec::new()).unwrap_err().to_string()
        };
        assert_eq!(
            refused("exec: ip link"),
            "line 1, column 7: exec of node r1 is a string, but must be a list"
        );
        assert!(refused("exec:\n  - echo a: b\n").ends_with("must be a string; try putting it in quotes"));
        assert!(refused("env: [A=1]").contains("env of node r1 is a list, but must be a map"));
    }
}
