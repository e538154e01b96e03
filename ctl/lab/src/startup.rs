//! The order in which nodes start, from their `stages` and `startup-delay`.
//!
//! A lab starts in rounds. In each round, some nodes are created with their links, and then some nodes run their `exec` commands.
//! Without dependencies or delays, there is only one round.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::levels::{Level, Text, unknown};
use crate::node::{Kind, NetworkMode, Node, address};
use crate::yaml::{Entry, Yaml};
use crate::{Place, Problem};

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
    /// The first round that needs the node to have exited. Such a node may exit at any time.
    pub exit_round: Option<usize>,
    /// The node's dependencies, as [`dependencies`] returns them.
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

/// Reads the `stages` key. Returns each dependency as the stage that waits, the stage that it waits for and that stage's node,
/// separated by spaces.
///
/// # Errors
/// When a stage does not exist, or a value has the wrong type.
pub fn dependencies(yaml: Yaml, what: &str, warnings: &mut Vec<Problem>) -> Result<Vec<Text>, Problem> {
    let check = |place: Place, stage: &str| {
        let message = || format!("'{stage}' is not a stage; use one of {}", STAGES.join(", "));
        if STAGES.contains(&stage) { Ok(()) } else { Err(Problem::at(place, message())) }
    };
    let mut found = Vec::new();
    for Entry { place, key: own, value } in yaml.into_map(what)? {
        check(place, &own)?;
        for Entry { place, key, value } in value.into_map("a stage")? {
            match key.as_str() {
                "wait-for" => {}
                "exec" => {
                    warnings.push(Problem::at(
                        place,
                        format!("exec in {what} has no effect in vswitch; use the node's exec"),
                    ));
                    continue;
                }
                _ => {
                    warnings.push(unknown(place, &key, "a stage", ["wait-for"].into_iter()));
                    continue;
                }
            }
            for dependency in value.into_list("wait-for")? {
                let (place, mut node, mut stage) = (dependency.place, String::new(), STAGES[0].to_owned());
                for Entry { place, key, value } in dependency.into_map("an element of wait-for")? {
                    match key.as_str() {
                        "node" => node = value.into_text("node of wait-for")?,
                        "stage" => stage = value.into_text("stage of wait-for")?,
                        _ => warnings.push(unknown(place, &key, "wait-for", ["node", "stage"].into_iter())),
                    }
                }
                check(place, &stage)?;
                found.push(Text { place, text: format!("{own} {stage} {node}") });
            }
        }
    }
    Ok(found)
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
        let (create, exec) = (Action::Create(node.name.clone()), Action::Exec(node.name.clone()));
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
            if matches!(stage, "healthy" | "exit") && other.kind != Kind::Linux {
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
    for (name, Node { startup, .. }) in nodes {
        startup.is_dependent =
            startup.wait_for.iter().any(|dependency| dependency.text.starts_with("create "));
        startup.create_round = rounds[&Action::Create(name.clone())];
        startup.exec_round = rounds[&Action::Exec(name.clone())];
    }
    Ok(())
}
