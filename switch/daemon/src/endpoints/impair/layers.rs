//! The two layers of a link's outbound settings: those of a lab's topology file, and the user's, which apply instead of them.

use vswitch_proto::command::{Destination, Impairment, ImpairmentRule, RuleError};

use crate::endpoints::link::Link;
use crate::shared::Daemon;
use crate::shared::overridden_netem::Netem;

/// In the user's layer, an impairment of zeros turns the file's off.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layers {
    pub file: Netem,
    pub user: Netem,
}

/// Returns the topology file's settings for a link, whether or not they apply now.
pub fn of_file(daemon: &Daemon, link: &Link) -> Netem {
    daemon.overridden_netem.get(&link.record, &link.network).unwrap_or_else(|| in_state(link))
}

/// Returns the settings of the topology file that the state has for a link.
pub fn in_state(link: &Link) -> Netem {
    let rules = link.rules.iter().filter(|rule| rule.impairment.is_of_lab());
    Netem { impairment: link.impairment.filter(Impairment::is_of_lab), rules: rules.cloned().collect() }
}

impl Layers {
    /// Finds the user's layer, by comparing a link with its topology file's settings.
    pub fn of(link: &Link, file: Netem) -> Layers {
        let mut user = Netem::default();
        if link.impairment != file.impairment {
            user.impairment = Some(link.impairment.unwrap_or_default());
        }

        user.rules.extend(link.rules.iter().filter(|rule| !file.rules.contains(rule)).cloned());
        for missing in file.rules.iter().filter(|rule| !link.rules.contains(rule)) {
            let replaces = |rule: &ImpairmentRule| {
                rule.to == missing.to
                    && (!rule.impairment.is_partition() || missing.impairment.is_partition())
            };
            if !user.rules.iter().any(replaces) {
                user.rules.insert(0, ImpairmentRule::new(missing.to.clone(), Impairment::default()));
            }
        }
        Layers { file, user }
    }

    /// Gives a link the file's settings, with the user's on top.
    ///
    /// # Errors
    /// Fails if the rules of both layers together exceed a limit.
    pub fn apply(&self, link: &mut Link) -> Result<(), RuleError> {
        let own = self.user.impairment.or(self.file.impairment);
        link.impairment = own.filter(|own| *own != Impairment::default());

        link.rules.clear();
        let mut rules = self.file.rules.iter().chain(&self.user.rules);
        rules.try_for_each(|rule| rule.clone().add_to(&mut link.rules))
    }

    /// Changes the file's impairment for some destinations, or without any, for the interface. With `replaces`, it also removes the
    /// user's settings for the same traffic, except for a partition.
    pub fn set_in_file(&mut self, to: &[Destination], impairment: Option<Impairment>, replaces: bool) {
        // `lab up` takes settings with one of its own seeds for the file's, so it never asks to replace them. They appear if the user
        // copies a seed, or if an earlier version of vswitchd has run `lab up` since the file's settings were stored.
        let stays = |own: &Impairment| own.is_partition() || !replaces && !own.is_of_lab();
        if to.is_empty() {
            self.file.impairment = impairment;
            self.user.impairment = self.user.impairment.filter(stays);
            return;
        }

        self.file.rules.retain(|rule| rule.to != to);
        self.file.rules.extend(impairment.map(|impairment| ImpairmentRule::new(to.to_vec(), impairment)));
        self.user.rules.retain(|rule| rule.to != to || stays(&rule.impairment));
    }
}
