//! Keeps the impairments and link states of a node while `lab up` or the watcher replaces its container or its links.
//!
//! vswitchd forgets these settings together with the interface. They are therefore written to a file before the interface is removed,
//! and the file is deleted once the new interface has them. If the command fails or is killed in between, the next one finds the file.
//! Until then, the user can [remove settings](crate::absent_nodes) from it.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use vswitch_cli::client::Call;
use vswitch_cli::failure::{Failure, warn};
use vswitch_cli::private_file;
use vswitch_lab::netem::is_current;
use vswitch_lab::{End, Lab};
use vswitch_proto::api::{Impaired, ImpairmentTarget};
use vswitch_proto::command::{Destination, Direction, Impairment, ImpairmentRule, list_destinations};
use vswitch_proto::id::Name;

use crate::directory::failed;
use crate::discovery::NodeStatus;
use crate::impairments;
use crate::partitions::OpenPaths;

/// End of the name of each file, which starts with the node's name.
const SUFFIX: &str = ".impairments.json";

/// Name of the file that holds the [`Owner`].
const OWNER: &str = "impairments-of.json";

/// Name of the file that holds the [`OpenPaths`] of a `lab up` that has not succeeded yet.
const OPEN_PATHS: &str = "open-paths.json";

/// The lab that the settings belong to. It is recorded while `lab up` may remove the lab's last container on this host, and stays if that
/// has happened.
#[derive(Debug, Serialize, Deserialize)]
pub struct Owner {
    /// Value of the `lab.file` label.
    pub file: String,
    /// The name of each node's container.
    pub containers: BTreeMap<String, Name>,
}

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
    /// Whether the user has turned the topology file's impairment off.
    #[serde(default)]
    is_off: bool,
}

impl Setting {
    /// Converts a node's rows. `is_link` says whether a network is one of the lab's links.
    pub fn of_rows(rows: &[&Impaired], is_link: impl Fn(&Name) -> bool) -> Vec<Setting> {
        let mut settings = Vec::new();
        for row in rows {
            let overrides =
                |other: &&Impaired| other.overridden && other.network == row.network && other.to == row.to;
            settings.push(Setting {
                network: row.network.clone(),
                is_link: is_link(&row.network),
                interface: row.interface.clone(),
                is_inbound: row.inbound,
                is_down: !row.up && !row.inbound && row.to.is_empty() && !row.overridden,
                to: row.to.clone(),
                impairment: row.impairment,
                is_off: row.impairment == Impairment::default() && rows.iter().any(overrides),
            });
        }
        settings
    }

    /// Returns the user's settings. Those that apply instead of the topology file's come with the file's, to show whether it was edited.
    pub fn all_of_user(settings: &[Setting]) -> Vec<Setting> {
        let mut kept = Vec::new();
        for setting in settings {
            if settings.iter().any(|other| other.is_beside(setting) && !other.is_of_file()) {
                kept.push(setting.clone());
            } else {
                kept.extend(setting.clone().of_user());
            }
        }
        kept
    }

    fn is_of_file(&self) -> bool {
        self.impairment.is_of_lab() && !self.is_inbound
    }

    /// Whether two settings are for the same traffic.
    fn is_beside(&self, other: &Setting) -> bool {
        self.network == other.network && self.is_inbound == other.is_inbound && self.to == other.to
    }

    /// Whether an interface can have only one of two settings.
    fn is_in_place_of(&self, other: &Setting) -> bool {
        self.is_beside(other)
            && self.is_of_file() == other.is_of_file()
            && (self.to.is_empty() || self.impairment.is_partition() == other.impairment.is_partition())
    }

    /// Whether the setting has more than a link state.
    fn has_impairment(&self) -> bool {
        self.is_off || self.impairment != Impairment::default()
    }

    /// Returns the part of the setting that does not come from the topology file, if there is any.
    pub fn of_user(self) -> Option<Setting> {
        if !self.is_of_file() {
            return Some(self);
        }
        self.link_state()
    }

    /// Returns the setting without its impairment, if the link is down.
    pub fn link_state(self) -> Option<Setting> {
        self.is_down.then(|| Setting { impairment: Impairment::default(), is_off: false, ..self })
    }

    /// Returns the user's impairment without the link state, if an edit of the topology file's `netem` for `end` ends it. `all` are the
    /// node's settings from before that edit.
    pub fn replaced_by(&self, end: &End, all: &[Setting]) -> Option<Setting> {
        if self.is_inbound || self.is_of_file() || !self.has_impairment() || self.impairment.is_partition() {
            return None;
        }

        let wanted = end.impairment_to(&self.to)?;
        let old = all.iter().find(|other| other.is_beside(self) && other.is_of_file());
        let is_edited = !is_current(Some(wanted), old.map(|old| &old.impairment));
        is_edited.then(|| Setting { is_down: false, ..self.clone() })
    }

    /// Returns the setting that a new interface gets, given the topology file's `end`. See [`Setting::replaced_by`] for `all`.
    pub fn updated(&self, end: &End, all: &[Setting]) -> Option<Setting> {
        let wanted = end.impairment_to(&self.to);
        if self.replaced_by(end, all).is_some() || wanted.is_none() && (self.is_off || self.is_of_file()) {
            return self.clone().link_state();
        }

        match wanted {
            Some(wanted) if self.is_of_file() && !is_current(Some(wanted), Some(&self.impairment)) => {
                Some(Setting {
                    impairment: Impairment { set_at_ms: impairments::now_ms(), ..*wanted },
                    ..self.clone()
                })
            }
            _ => Some(self.clone()),
        }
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
            calls
                .push(impairments::set_rules(container, &place, &[rule], start_ms).query("replace", "false"));
        } else if self.has_impairment() {
            calls.push(
                impairments::set(container, &place, &self.impairment, start_ms).query("replace", "false"),
            );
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
        } else if self.has_impairment() {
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

        if self.to.is_empty() && self.has_impairment() && rules.clone().next().is_some() {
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
        warn(self.describe_loss(node, reason));
    }

    pub fn describe_loss(&self, node: &str, reason: impl Display) -> String {
        format!("cannot keep the impairment of {node}:{self}: {reason}")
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
        parts.extend(self.is_off.then(|| "none".into()));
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
        for setting in new {
            // An interrupted command may have restored only some of the settings.
            match settings.iter_mut().find(|old| old.is_in_place_of(&setting)) {
                Some(old) => *old = setting,
                None => settings.push(setting),
            }
        }
        self.set(node, settings)
    }

    fn set(&self, node: &str, mut settings: Vec<Setting>) -> Result<(), Failure> {
        settings.retain(|setting| setting.is_down || setting.has_impairment());
        if settings.is_empty() {
            return self.remove(node);
        }
        private_file::write(&self.path(node), &serde_json::to_vec(&settings).expect("it is plain data"))
    }

    pub fn remove(&self, node: &str) -> Result<(), Failure> {
        remove_file(&self.path(node))?;
        if self.nodes().is_empty() { self.remove_owner() } else { Ok(()) }
    }

    pub fn owner(&self) -> Option<Owner> {
        serde_json::from_slice(&fs::read(self.directory.join(OWNER)).ok()?).ok()
    }

    pub fn set_owner(&self, lab: &Lab, file: &str) -> Result<(), Failure> {
        let nodes = lab.nodes.values().filter(|node| node.kind.is_own());
        let containers = nodes.map(|node| (node.name.clone(), node.container.clone())).collect();
        let owner = serde_json::to_vec(&Owner { file: file.into(), containers }).expect("it is plain data");
        private_file::write(&self.directory.join(OWNER), &owner)
    }

    pub fn remove_owner(&self) -> Result<(), Failure> {
        remove_file(&self.directory.join(OWNER))
    }

    pub fn open_paths(&self) -> OpenPaths {
        let bytes = fs::read(self.directory.join(OPEN_PATHS)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub fn set_open_paths(&self, paths: &OpenPaths) -> Result<(), Failure> {
        let path = self.directory.join(OPEN_PATHS);
        if paths.is_empty() {
            return remove_file(&path);
        }
        private_file::write(&path, &serde_json::to_vec(paths).expect("it is plain data"))
    }

    /// Does to a node's settings what `impair rm` does to those in vswitchd. Returns whether the target has selected any.
    pub fn remove_impairments(&self, node: &str, target: &ImpairmentTarget) -> Result<bool, Failure> {
        let to = ImpairmentRule::new(target.to.clone(), Impairment::default()).to;
        let mut settings = self.get(node)?;
        let mut selected: Vec<&mut Setting> =
            settings.iter_mut().filter(|setting| !setting.is_of_file()).collect();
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
            setting.is_off = false;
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
        self.retain(|_| false)?;
        self.set_open_paths(&OpenPaths::new())?;
        self.remove_owner()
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
                    None => "the lab has no container left on this host, or comes from another file",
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

fn remove_file(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(path, &error)),
        _ => Ok(()),
    }
}
