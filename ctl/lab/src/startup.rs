//! The order in which nodes start, from their `stages` and `startup-delay`.
//!
//! A lab starts in rounds. In each round, some nodes are created with their links, and then some nodes run their `exec` commands.
//! Without dependencies or delays, there is only one round.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Problem;
use crate::levels::{Level, Text, unknown};
use crate::node::{NetworkMode, Node, address};
use crate::yaml::{Entry, Yaml};

const STAGES: [&str; 5] = ["create", "create-links", "configure", "healthy", "exit"];

/// The times at which a node starts. A change to them does not recreate the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Startup {
    pub delay_s: u32,
    /// Whether the delay begins when the node's dependencies are met, rather than with the first round.
    pub is_dependent: bool,
    pub create_round: usize,
    pub exec_round: usize,
    /// The first round that needs the node to be healthy.
    pub healthy_round: Option<usize>,
    /// Whether only the node's own commands wait for it to be healthy. They also run if the node has no health check.
    #[serde(default)]
    pub is_health_optional: bool,
    /// The first round that needs the node to have exited. Such a node may exit at any time.
    pub exit_round: Option<usize>,
    /// The node's dependencies, in the form of [`Stages::dependencies`].
    #[serde(skip)]
    wait_for: Vec<Text>,
}

impl Startup {
    /// Reads a node's settings. The rounds are assigned later, by [`schedule`].
    ///
    /// # Errors
    /// When the delay is not a number.
    pub fn new(settings: &Level) -> Result<Startup, Problem> {
        let delay_s = address(settings.text("startup-delay"), "number of seconds")?.unwrap_or(0);
        Ok(Startup { delay_s, wait_for: settings.list("wait-for").into(), ..Startup::default() })
    }
}

/// The `stages` key of one level.
#[derive(Default)]
pub struct Stages {
    /// Each dependency as the stage that waits, the stage that it waits for and that stage's node, separated by spaces.
    pub dependencies: Vec<Text>,
    /// Each command as the position of its [`Moment`] in time, its target and its text, separated by spaces.
    pub commands: Vec<Text>,
}

impl Stages {
    /// # Errors
    /// When a stage does not exist, or a value has the wrong type.
    pub fn read(yaml: Yaml, what: &str, warnings: &mut Vec<Problem>) -> Result<Stages, Problem> {
        let mut stages = Stages::default();
        for Entry { place, key: own, value } in yaml.into_map(what)? {
            let index = position(&Text { place, text: own.clone() }, "stage", &STAGES)?;
            for Entry { place, key, value } in value.into_map("a stage")? {
                if key != "wait-for" && key != "exec" {
                    warnings.push(unknown(place, &key, "a stage", ["wait-for", "exec"].into_iter(), &[]));
                    continue;
                }

                for element in value.into_list(&key)? {
                    let place = element.place;
                    if key == "wait-for" {
                        let [node, stage] =
                            fields(element, &key, [("node", ""), ("stage", "create")], warnings)?;
                        position(&stage, "stage", &STAGES)?;
                        stages
                            .dependencies
                            .push(Text { place, text: format!("{own} {} {}", stage.text, node.text) });
                    } else {
                        let keys = [("command", ""), ("target", "container"), ("phase", "on-enter")];
                        let [command, target, phase] = fields(element, &key, keys, warnings)?;
                        position(&target, "target", &["container", "host"])?;
                        let time = 2 * index + position(&phase, "phase", &["on-enter", "on-exit"])?;
                        stages
                            .commands
                            .push(Text { place, text: format!("{time} {} {}", target.text, command.text) });
                    }
                }
            }
        }
        Ok(stages)
    }
}

/// Returns the position of a word among the words that are valid for it.
fn position(Text { place, text }: &Text, what: &str, valid: &[&str]) -> Result<usize, Problem> {
    let invalid =
        || Problem::at(*place, format!("'{text}' is not a {what}; use one of {}", valid.join(", ")));
    valid.iter().position(|word| word == text).ok_or_else(invalid)
}

/// Reads an element of the list `list`, which is a map of strings. `keys` has the map's keys with their defaults.
fn fields<const N: usize>(
    yaml: Yaml,
    list: &str,
    keys: [(&str, &str); N],
    warnings: &mut Vec<Problem>,
) -> Result<[Text; N], Problem> {
    let mut texts = keys.map(|(_, default)| Text { place: yaml.place, text: default.into() });
    for Entry { place, key, value } in yaml.into_map(&format!("an element of {list}"))? {
        match keys.iter().position(|(known, _)| *known == key) {
            Some(index) => {
                texts[index] =
                    Text { place: value.place, text: value.into_text(&format!("{key} of {list}"))? }
            }
            None => warnings.push(unknown(place, &key, list, keys.iter().map(|(known, _)| *known), &[])),
        }
    }
    Ok(texts)
}

/// A point in a node's start at which the commands of its stages run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Moment {
    BeforeCreation,
    /// The container runs. A node without an image already has its links.
    BeforeLinks,
    /// The node has its links, and its `exec` commands are next.
    BeforeExec,
    BeforeHealthy,
    Healthy,
    BeforeExit,
    Exited,
}

/// The moments at which a node enters and leaves each of the [`STAGES`].
const MOMENTS: [Moment; 10] = {
    use Moment::*;
    [
        BeforeCreation,
        BeforeLinks,
        BeforeLinks,
        BeforeExec,
        BeforeExec,
        BeforeExec,
        BeforeHealthy,
        Healthy,
        BeforeExit,
        Exited,
    ]
};

/// A command in the `exec` key of a stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageCommand {
    pub moment: Moment,
    pub is_on_host: bool,
    pub words: Vec<String>,
}

impl StageCommand {
    /// Returns the commands of a node's stages, in the order in which they run. `split` converts a command to its arguments.
    ///
    /// # Errors
    /// When `split` fails.
    pub fn all(
        settings: &Level,
        split: impl Fn(&Text) -> Result<Vec<String>, Problem>,
    ) -> Result<Vec<StageCommand>, Problem> {
        let mut commands = Vec::new();
        for (time, moment) in MOMENTS.into_iter().enumerate() {
            for Text { place, text } in settings.list("stages-exec") {
                let Some((target, text)) =
                    text.strip_prefix(&format!("{time} ")).and_then(|rest| rest.split_once(' '))
                else {
                    continue;
                };
                let words = split(&Text { place: *place, text: text.into() })?;
                commands.push(StageCommand { moment, is_on_host: target == "host", words });
            }
        }
        Ok(commands)
    }
}

impl Node {
    pub fn commands_at(&self, moment: Moment) -> impl Iterator<Item = &StageCommand> {
        self.extras.stages.iter().filter(move |command| command.moment == moment)
    }
}

/// One of the two things that a node does in some round, with the node's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Create(String),
    Exec(String),
}

/// The requirement that the action `later` happens at least `rounds` rounds after the action `earlier`.
struct Constraint {
    earlier: Action,
    later: Action,
    rounds: usize,
    /// The stage of `earlier`'s node that is waited for, if the constraint comes from `wait-for`.
    stage: String,
}

fn constraints(nodes: &BTreeMap<String, Node>) -> Result<Vec<Constraint>, Problem> {
    let mut all = Vec::new();
    for node in nodes.values() {
        let create = Action::Create(node.name.clone());
        let exec = Action::Exec(node.name.clone());
        all.push(Constraint {
            earlier: create.clone(),
            later: exec.clone(),
            rounds: 0,
            stage: String::new(),
        });

        if let NetworkMode::Container(owner) = &node.network_mode
            && nodes.contains_key(owner)
        {
            all.push(Constraint {
                earlier: Action::Create(owner.clone()),
                later: create.clone(),
                rounds: 0,
                stage: String::new(),
            });
        }

        for Text { place, text } in &node.startup.wait_for {
            let [own, stage, name] = text.splitn(3, ' ').collect::<Vec<_>>()[..] else { continue };
            let refuse = |reason: &str| {
                Err(Problem::at(*place, format!("{} waits for '{name}', which {reason}", node.name)))
            };
            let Some(other) = nodes.get(name) else { return refuse("is not a node") };
            if matches!(stage, "healthy" | "exit") && !other.kind.is_own() {
                return refuse("is not a container of the lab");
            }
            if stage == "healthy" && other.image.is_none() && other.extras.healthcheck.is_none() {
                return refuse("has no healthcheck");
            }

            let is_early = stage.starts_with("create");
            // A node is created together with its links. Nodes that only need each other to exist start in the same round.
            let holds_creation = own == "create" || own == "create-links" && stage != "create";
            all.push(Constraint {
                earlier: if is_early { Action::Create(name.into()) } else { Action::Exec(name.into()) },
                later: if holds_creation { create.clone() } else { exec.clone() },
                rounds: usize::from(holds_creation || !is_early),
                stage: stage.into(),
            });
        }
    }
    Ok(all)
}

/// Assigns each node the earliest rounds that its dependencies allow. Nodes with a longer delay start in a later round, so that
/// other nodes do not have to wait for them.
///
/// # Errors
/// When a dependency cannot be met, or the dependencies form a cycle.
pub fn schedule(nodes: &mut BTreeMap<String, Node>) -> Result<(), Problem> {
    let constraints = constraints(nodes)?;
    let delays: BTreeSet<u32> = nodes.values().map(|node| node.startup.delay_s).collect();
    let first =
        |node: &Node| (Action::Create(node.name.clone()), delays.range(..node.startup.delay_s).count());
    let mut rounds: BTreeMap<Action, usize> = nodes.values().map(first).collect();

    let mut unmet: BTreeMap<&Action, usize> = BTreeMap::new();
    let mut following: BTreeMap<&Action, Vec<&Constraint>> = BTreeMap::new();
    for constraint in &constraints {
        *unmet.entry(&constraint.later).or_default() += 1;
        following.entry(&constraint.earlier).or_default().push(constraint);
    }

    // Kahn's algorithm visits each action after all those that it depends on.
    let mut ready: Vec<&Action> =
        following.keys().copied().filter(|action| !unmet.contains_key(action)).collect();
    while let Some(action) = ready.pop() {
        for Constraint { later, rounds: distance, .. } in following.remove(action).unwrap_or_default() {
            let earliest = rounds[action] + distance;
            rounds.entry(later.clone()).and_modify(|round| *round = earliest.max(*round)).or_insert(earliest);
            let count = unmet.entry(later).or_default();
            *count -= 1;
            ready.extend((*count == 0).then_some(later));
        }
    }

    if let Some((Action::Create(name) | Action::Exec(name), _)) =
        unmet.into_iter().find(|(_, count)| *count > 0)
    {
        return Err(Problem::at(
            nodes[name].place,
            format!("{name} can never start, because wait-for forms a cycle"),
        ));
    }

    for Constraint { earlier: Action::Create(name) | Action::Exec(name), later, stage, .. } in &constraints {
        let startup = &mut nodes.get_mut(name).expect("constraints are between nodes").startup;
        let needed = match stage.as_str() {
            "healthy" => &mut startup.healthy_round,
            "exit" => &mut startup.exit_round,
            _ => continue,
        };
        *needed = needed.iter().copied().chain([rounds[later]]).min();
    }

    let end = rounds.values().max().map_or(0, |last| last + 1);
    for (name, node) in nodes {
        let has_commands =
            node.commands_at(Moment::BeforeHealthy).chain(node.commands_at(Moment::Healthy)).next().is_some();
        let startup = &mut node.startup;
        if has_commands && startup.healthy_round.is_none() && node.kind.is_own() {
            (startup.healthy_round, startup.is_health_optional) =
                (Some(startup.exit_round.unwrap_or(end)), true);
        }

        startup.is_dependent =
            startup.wait_for.iter().any(|dependency| dependency.text.starts_with("create "));
        startup.create_round = rounds[&Action::Create(name.clone())];
        startup.exec_round = rounds[&Action::Exec(name.clone())];
    }
    Ok(())
}
