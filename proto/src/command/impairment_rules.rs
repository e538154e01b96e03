//! Impairments that apply only to the packets for chosen destinations.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::net::IpAddr;
use core::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Impairment, ImpairmentError};
use crate::id::Name;

/// Maximum number of rules of an interface.
pub const RULES_MAX: usize = 64;

/// Maximum number of destinations in all rules of an interface.
const DESTINATIONS_MAX: usize = 1024;

/// An IP prefix, or all addresses of the container with a name.
///
/// This set is closed: later versions add no forms, because `lab up` sends the destinations that it has read back to the daemon.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Destination {
    Prefix(IpNet),
    Container(Name),
}

impl Destination {
    pub fn name(&self) -> Option<&Name> {
        match self {
            Destination::Container(name) => Some(name),
            Destination::Prefix(_) => None,
        }
    }
}

impl FromStr for Destination {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Destination, &'static str> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(Destination::Prefix(address.into()));
        }
        if let Ok(prefix) = text.parse::<IpNet>() {
            return Ok(Destination::Prefix(prefix.trunc()));
        }
        text.parse()
            .map(Destination::Container)
            .map_err(|_| "give a container's name, an IP address or a prefix such as 10.0.3.0/24")
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Destination::Prefix(prefix) if prefix.prefix_len() == prefix.max_prefix_len() => {
                prefix.addr().fmt(f)
            }
            Destination::Prefix(prefix) => prefix.fmt(f),
            Destination::Container(name) => name.fmt(f),
        }
    }
}

impl TryFrom<String> for Destination {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Destination, &'static str> {
        text.parse()
    }
}

impl From<Destination> for String {
    fn from(destination: Destination) -> String {
        destination.to_string()
    }
}

/// Formats destinations as `--to` accepts them.
pub fn list_destinations(destinations: &[Destination]) -> String {
    destinations.iter().map(ToString::to_string).collect::<Vec<String>>().join(",")
}

/// Impairment of the packets that an interface sends to chosen destinations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ImpairmentRule {
    /// Names of containers, IP addresses and prefixes.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub to: Vec<Destination>,
    pub impairment: Impairment,
}

/// Reason why an interface cannot get a rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("a rule needs at least one destination")]
    NoDestination,
    #[error(
        "an interface may have at most {RULES_MAX} rules; remove one, or give one rule several destinations"
    )]
    TooManyRules,
    #[error(
        "the rules of an interface may have at most {DESTINATIONS_MAX} destinations in all; use prefixes"
    )]
    TooManyDestinations,
    #[error(transparent)]
    Impairment(#[from] ImpairmentError),
}

impl ImpairmentRule {
    /// Creates a rule with sorted destinations, so that their order does not distinguish two rules.
    pub fn new(mut to: Vec<Destination>, impairment: Impairment) -> ImpairmentRule {
        to.sort_unstable();
        to.dedup();
        ImpairmentRule { to, impairment }
    }

    /// Adds this rule to those of an interface. It replaces any rule with the same destinations, except that a partition keeps
    /// the rule beneath it. A rule that impairs nothing only removes.
    ///
    /// # Errors
    /// Fails if the rule is invalid or exceeds a limit. Discard `rules` in that case.
    pub fn add_to(self, rules: &mut Vec<ImpairmentRule>) -> Result<(), RuleError> {
        if self.to.is_empty() {
            return Err(RuleError::NoDestination);
        }

        let is_partition = self.impairment.is_partition();
        rules.retain(|rule| rule.to != self.to || is_partition && !rule.impairment.is_partition());
        match self.impairment.check() {
            Ok(()) => rules.push(self),
            Err(ImpairmentError::Nothing) => {}
            Err(mistake) => return Err(mistake.into()),
        }

        if rules.len() > RULES_MAX {
            return Err(RuleError::TooManyRules);
        }
        if rules.iter().map(|rule| rule.to.len()).sum::<usize>() > DESTINATIONS_MAX {
            return Err(RuleError::TooManyDestinations);
        }
        Ok(())
    }

    /// Returns the names of the containers among the destinations.
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.to.iter().filter_map(Destination::name)
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    fn rule(to: &str, loss_percent: u32) -> ImpairmentRule {
        let to = to.split(',').map(|text| text.parse().unwrap()).collect();
        ImpairmentRule::new(to, Impairment { loss_ppm: loss_percent * 10_000, ..Impairment::default() })
    }

    #[test]
    fn destinations_have_one_spelling() {
        let rule = rule("web,10.0.3.7/24,fd00::1/128,web,10.0.0.1", 1);
        assert_eq!(list_destinations(&rule.to), "10.0.0.1,10.0.3.0/24,fd00::1,web");

        for text in ["", "10.0.3.0/33", "a:eth0", "a b"] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_partition_keeps_the_rule_beneath_it() {
        let mut rules = Vec::new();
        for (percent, expected) in
            [(1, &[1][..]), (2, &[2]), (100, &[2, 100]), (100, &[2, 100]), (3, &[3]), (0, &[])]
        {
            rule("a,b", percent).add_to(&mut rules).unwrap();
            assert_eq!(rules, expected.iter().map(|percent| rule("b,a", *percent)).collect::<Vec<_>>());
        }
    }

    #[test]
    fn rules_and_destinations_are_limited() {
        let mut rules: Vec<_> = (0..RULES_MAX).map(|n| rule(&format!("c{n}"), 1)).collect();
        assert_eq!(rule("c0", 2).add_to(&mut rules), Ok(()));
        assert_eq!(rule("d", 2).add_to(&mut rules), Err(RuleError::TooManyRules));

        let names: Vec<_> = (0..=DESTINATIONS_MAX).map(|n| format!("c{n}")).collect();
        assert_eq!(rule(&names.join(","), 1).add_to(&mut Vec::new()), Err(RuleError::TooManyDestinations));
    }
}
