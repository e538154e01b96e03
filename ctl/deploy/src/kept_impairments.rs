//! Keeps the impairments and link states of a node while `lab up` or the watcher replaces its container or its links.
//!
//! vswitchd forgets these settings together with the interface. They are therefore written to a file before the interface is removed,
//! and the file is deleted once the new interface has them. If the command fails or is killed in between, the next one finds the file.
//! Until then, the user can [remove settings](crate::absent_nodes) from it.

use std::fmt::{self, Display};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use vswitch_cli::client::Call;
use vswitch_cli::failure::{Failure, warn};
use vswitch_cli::private_file;
use vswitch_lab::netem::is_of_lab;
use vswitch_lab::{End, Lab};
use vswitch_proto::api::{Impaired, ImpairmentTarget};
use vswitch_proto::command::{Destination, Direction, Impairment, ImpairmentRule, list_destinations};
use vswitch_proto::id::Name;

use crate::directory::failed;
use crate::discovery::NodeStatus;
use crate::impairments;

/// End of the name of each file, which starts with the node's name.
const SUFFIX: &str = ".impairments.json";

/// One row of `impair ls`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    pub network: Name,
    /// Whether the network is one of the lab's links, as opposed to the management network.
    pub is_link: bool,
    interface: String,
    is_inbound: bool,
    is_down: bool,
    to: Vec<Destination>,
    impairment: Impairment,
}

impl Setting {
    pub fn of(row: &Impaired, is_link: bool) -> Setting {
        Setting {
            network: row.network.clone(),
            is_link,
            interface: row.interface.clone(),
            is_inbound: row.inbound,
            is_down: !row.up && !row.inbound && row.to.is_empty(),
            to: row.to.clone(),
            impairment: row.impairment,
        }
    }

    /// Returns the part of the setting that does not come from the topology file, if there is any.
    pub fn of_user(self) -> Option<Setting> {
        if !is_of_lab(&self.impairment) {
            return Some(self);
        }
        self.link_state()
    }

    /// Returns the setting without its impairment, if the link is down.
    pub fn link_state(self) -> Option<Setting> {
        self.is_down.then(|| Setting { impairment: Impairment::default(), ..self })
    }

    /// Returns the setting without its link state, if the topology file's `netem` for `end` takes its place.
    pub fn replaced_by(&self, end: &End) -> Option<Setting> {
        let is_replaced = if self.to.is_empty() {
            end.netem.is_some() && self.impairment != Impairment::default()
        } else {
            end.rules.iter().any(|rule| rule.to == self.to) && !self.impairment.is_partition()
        };
        (is_replaced && !self.is_inbound).then(|| Setting { is_down: false, ..self.clone() })
    }

    pub fn rule(&self) -> Option<ImpairmentRule> {
        (!self.to.is_empty()).then(|| ImpairmentRule { to: self.to.clone(), impairment: self.impairment })
    }

    /// Returns the calls that give a container this setting.
    pub fn calls(&self, container: &str) -> Vec<Call> {
        let place = format!("{}{}", self.network, self.suffix());
        let start_ms = self.impairment.set_at_ms;

        let mut calls = Vec::new();
        if let Some(rule) = self.rule() {
            calls.push(impairments::set_rules(container, &place, &[rule], start_ms));
        } else if self.impairment != Impairment::default() {
            calls.push(impairments::set(container, &place, &self.impairment, start_ms));
        }
        if self.is_down {
            calls.push(
                Call::post(&["containers", container, "interfaces", &place, "link"]).query("up", "false"),
            );
        }
        calls
    }

    /// Whether the setting belongs to the interface and the direction that a command names, as in `eth0` or `NETWORK/in`.
    fn is_at(&self, place: &str) -> bool {
        let (name, direction) = Direction::split(place);
        (name == self.interface || name == self.network.as_str())
            && self.is_inbound == (direction == Direction::Inbound)
    }

    /// Returns the commands that remove this setting from a container.
    fn removal(&self, container: &str) -> String {
        let link = format!("{container}:{}{}", self.interface, self.suffix());

        let mut commands = Vec::new();
        if !self.to.is_empty() {
            commands.push(format!("vswitchctl impair rm {link} --to {}", list_destinations(&self.to)));
        } else if self.impairment != Impairment::default() {
            commands.push(format!("vswitchctl impair rm {link}"));
        }
        if self.is_down {
            commands.push(format!("vswitchctl link up {link}"));
        }
        commands.join(" && ")
    }

    /// Describes what the commands of [`Setting::removal`] do, given all settings of the node.
    fn describe_removal(&self, all: &[Setting]) -> &'static str {
        let mut rules = all.iter().filter(|other| {
            other.interface == self.interface && other.is_inbound == self.is_inbound && !other.to.is_empty()
        });

        if self.to.is_empty() && self.impairment != Impairment::default() && rules.clone().next().is_some() {
            return "to remove it together with the interface's rules";
        }
        if !self.impairment.is_partition()
            && rules.any(|rule| rule.to == self.to && rule.impairment.is_partition())
        {
            return "to remove it once you have removed the partition with the same destinations";
        }
        "to remove it"
    }

    /// Tells the user that the setting ends.
    pub fn report_loss(&self, node: &str, reason: impl Display) {
        warn(format_args!("cannot keep the impairment of {node}:{self}: {reason}"));
    }

    fn suffix(&self) -> &'static str {
        if self.is_inbound { Direction::Inbound.suffix() } else { "" }
    }
}

impl Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.interface, self.suffix())?;
        if !self.to.is_empty() {
            write!(f, " to {}", list_destinations(&self.to))?;
        }

        let mut parts = vec![self.impairment.to_string()];
        parts.retain(|part| !part.is_empty());
        parts.extend(self.is_down.then(|| "link down".into()));
        write!(f, " ({})", parts.join(", "))
    }
}

/// The settings that wait for their interfaces, in one file for each node. Changing them requires the lab's lock.
#[derive(Debug, Clone)]
pub struct KeptImpairments {
    directory: PathBuf,
}

impl KeptImpairments {
    /// `directory` is the lab's state directory.
    pub fn new(directory: &Path) -> KeptImpairments {
        KeptImpairments { directory: directory.into() }
    }

    fn path(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}{SUFFIX}"))
    }

    /// Returns the nodes that have settings.
    pub fn nodes(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(SUFFIX)?.to_owned()))
            .collect()
    }

    /// Returns a node's settings, oldest first.
    pub fn get(&self, node: &str) -> Result<Vec<Setting>, Failure> {
        let path = self.path(node);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            read => read.map_err(|error| failed(&path, &error))?,
        };

        serde_json::from_slice(&bytes).or_else(|error| {
            warn(format_args!("cannot keep the impairments of node {node}: {}: {error}", path.display()));
            self.remove(node).map(|()| Vec::new())
        })
    }

    pub fn add(&self, node: &str, new: Vec<Setting>) -> Result<(), Failure> {
        if new.is_empty() {
            return Ok(());
        }

        let mut settings = self.get(node)?;
        settings.retain(|old| !new.contains(old));
        settings.extend(new);
        self.set(node, settings)
    }

    fn set(&self, node: &str, mut settings: Vec<Setting>) -> Result<(), Failure> {
        settings.retain(|setting| setting.is_down || setting.impairment != Impairment::default());
        if settings.is_empty() {
            return self.remove(node);
        }
        private_file::write(&self.path(node), &serde_json::to_vec(&settings).expect("it is plain data"))
    }

    pub fn remove(&self, node: &str) -> Result<(), Failure> {
        let path = self.path(node);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(&path, &error)),
            _ => Ok(()),
        }
    }

    /// Does to a node's settings what `impair rm` does to those in vswitchd. Returns whether the target has selected any.
    pub fn remove_impairments(&self, node: &str, target: &ImpairmentTarget) -> Result<bool, Failure> {
        let to = ImpairmentRule::new(target.to.clone(), Impairment::default()).to;
        let mut settings = self.get(node)?;
        let mut selected: Vec<&mut Setting> = settings.iter_mut().collect();
        if let Some(place) = &target.interface {
            selected.retain(|setting| setting.is_at(place));
        }
        if !to.is_empty() {
            selected.retain(|setting| setting.to == to);
            // Healing a partition leaves the rule beneath it.
            if selected.iter().any(|setting| setting.impairment.is_partition()) {
                selected.retain(|setting| setting.impairment.is_partition());
            }
        }

        let is_found = !selected.is_empty();
        for setting in selected {
            setting.impairment = Impairment::default();
            if setting.is_down {
                let command = setting.removal(&target.container);
                warn(format_args!(
                    "{node}:{} is still down; to bring it up, run `{command}`",
                    setting.interface
                ));
            }
        }

        self.set(node, settings)?;
        Ok(is_found)
    }

    /// Does to a node's settings what `link up` does to those in vswitchd. Returns whether the interface had any.
    pub fn bring_up(&self, node: &str, interface: &str) -> Result<bool, Failure> {
        let mut settings = self.get(node)?;
        let mut is_found = false;
        for setting in settings.iter_mut().filter(|setting| setting.is_at(interface)) {
            setting.is_down = false;
            is_found = true;
        }

        self.set(node, settings)?;
        Ok(is_found)
    }

    pub fn clear(&self) -> Result<(), Failure> {
        self.retain(|_| false)
    }

    pub fn retain(&self, is_kept: impl Fn(&str) -> bool) -> Result<(), Failure> {
        self.nodes().iter().filter(|node| !is_kept(node)).try_for_each(|node| self.remove(node))
    }

    /// Forgets the settings of interfaces that were not removed after all, because the user may have changed them since.
    pub fn update(&self, statuses: &[NodeStatus]) -> Result<(), Failure> {
        for node in self.nodes() {
            let Some(status) = statuses.iter().find(|status| status.node == node && status.is_ready) else {
                continue;
            };
            let mut settings = self.get(&node)?;
            settings.retain(|setting| setting.is_link && !status.links.contains_key(&setting.network));
            self.set(&node, settings)?;
        }
        Ok(())
    }

    /// Tells the user about the settings that `lab up` has not restored. Those of the nodes that are not in `returning` are dropped.
    pub fn report(&self, returning: Option<&Lab>) -> Result<(), Failure> {
        for node in self.nodes() {
            let settings = Vec::from_iter(self.get(&node)?.into_iter().filter_map(Setting::of_user));
            let Some(defined) = returning.and_then(|lab| lab.nodes.get(&node)) else {
                let reason = match returning {
                    Some(_) => "the node is no longer on this host",
                    None => "the lab has no container left on this host",
                };
                settings.iter().for_each(|setting| setting.report_loss(&node, reason));
                self.remove(&node)?;
                continue;
            };

            for setting in &settings {
                let command = setting.removal(defined.container.as_str());
                let effect = setting.describe_removal(&settings);
                warn(format_args!(
                    "the next lab up restores the impairment of {node}:{setting}; {effect}, run `{command}`"
                ));
            }
        }
        Ok(())
    }
}
