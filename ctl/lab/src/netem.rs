//! The `netem` key of a link or of one of its endpoints.

use std::collections::BTreeMap;

use vswitch_proto::command::{
    Destination, Impairment, ImpairmentError, ImpairmentRule, independent_seed, time_us,
};
use vswitch_proto::id::FileDigest;

use crate::levels::{Text, is_extension, unknown};
use crate::node::boolean;
use crate::topology::Lab;
use crate::yaml::{Entry, Value, Yaml};
use crate::{End, Place, Problem};

/// The keys besides [`Impairment::KEYS`].
const KEYS: [&str; 9] = [
    "jitter-reorders",
    "codel",
    "codel-target",
    "codel-interval",
    "schedule",
    "trace",
    "seed",
    "to",
    "rules",
];

/// The MTU that published experiments and traces assume.
const ETHERNET_MTU: u32 = 1500;

/// The impairments of one endpoint. The digests of their files are placeholders until the caller has read the files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Netem {
    pub impairment: Option<Impairment>,
    pub rules: Vec<ImpairmentRule>,
    /// The files of each rule, by its destinations. The interface's own impairment has no destinations.
    pub files: BTreeMap<Vec<Destination>, NetemFiles>,
}

impl End {
    /// Returns the interface's own impairment and those of its rules.
    pub fn impairments(&self) -> impl Iterator<Item = &Impairment> {
        self.netem.iter().chain(self.rules.iter().map(|rule| &rule.impairment))
    }

    /// Returns the impairment of the rule with these destinations, or without any, the interface's own.
    pub fn impairment_to(&self, to: &[Destination]) -> Option<&Impairment> {
        if to.is_empty() {
            return self.netem.as_ref();
        }
        self.rules.iter().find(|rule| rule.to == to).map(|rule| &rule.impairment)
    }

    /// Like [`End::impairments`], with the files of each.
    pub fn impairments_mut(&mut self) -> impl Iterator<Item = (&mut Impairment, NetemFiles)> {
        let own = self.netem.iter_mut().map(|netem| (netem, &[][..]));
        let rules = self.rules.iter_mut().map(|rule| (&mut rule.impairment, &rule.to[..]));
        own.chain(rules).map(|(netem, to)| (netem, self.netem_files.get(to).cloned().unwrap_or_default()))
    }

    #[must_use]
    pub fn unimpaired(&self) -> End {
        End { netem: None, rules: Vec::new(), ..self.clone() }
    }
}

/// The paths of an impairment's files. A relative path starts at the topology file's directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetemFiles {
    pub schedule: Option<String>,
    pub trace: Option<String>,
}

impl Lab {
    /// Returns warnings about valid settings that are likely to spoil an experiment.
    pub fn netem_pitfalls(&self) -> Vec<String> {
        self.mtu_pitfall().into_iter().chain(self.seed_pitfall()).collect()
    }

    fn mtu_pitfall(&self) -> Option<String> {
        let mut links = Vec::new();
        for network in self.networks.values().filter(|network| network.has_default_mtu) {
            let Some(mtu) = network.mtu.filter(|mtu| *mtu > ETHERNET_MTU) else { continue };
            let impaired = network.ends.iter().find(|(_, end)| end.impairments().any(depends_on_mtu));
            links.extend(impaired.map(|(node, end)| (node, &end.interface, mtu)));
        }

        let ((node, interface, mtu), others) = links.split_first()?;
        let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        Some(format!(
            "link {node}:{interface}{others}: the default MTU is {mtu}, so queues and losses act on much larger packets than in \
             most networks; set mtu: {ETHERNET_MTU} on the link, or mtu: {mtu} to keep it"
        ))
    }

    fn seed_pitfall(&self) -> Option<String> {
        let mut users = BTreeMap::new();
        for (node, end) in self.networks.values().flat_map(|network| &network.ends) {
            for netem in end.impairments().filter(|netem| netem.has_topology_seed && netem.uses_seed()) {
                let name = format!("{node}:{}", end.interface);
                if let Some(other) = users.insert(netem.seed, name.clone()) {
                    return Some(format!(
                        "{other} and {name} have the same seed, so they lose the same frames; give each link or rule its own seed"
                    ));
                }
            }
        }
        None
    }

    /// Gives a random seed to each impairment that has none in the topology file.
    pub fn draw_seeds(&mut self, mut random: impl FnMut() -> u64) {
        let ends = self.networks.values_mut().flat_map(|network| network.ends.values_mut());
        for (netem, _) in ends.flat_map(End::impairments_mut).filter(|(netem, _)| !netem.has_topology_seed) {
            netem.seed = Impairment::DRAWN_SEEDS + random() % Impairment::DRAWN_SEEDS;
        }
    }
}

fn depends_on_mtu(netem: &Impairment) -> bool {
    let has_losses = netem.loss_ppm > 0 || netem.corruption_ppm > 0;
    !netem.is_partition() && (has_losses || netem.bits_per_s > 0 || netem.has_file())
}

/// Like [`is_current`], for the rules of an interface.
pub fn are_rules_current(wanted: &[ImpairmentRule], found: &[ImpairmentRule]) -> bool {
    let found: Vec<_> = found.iter().filter(|rule| rule.impairment.is_of_lab()).collect();
    wanted.len() == found.len()
        && wanted.iter().zip(found).all(|(wanted, found)| {
            wanted.to == found.to && is_current(Some(&wanted.impairment), Some(&found.impairment))
        })
}

/// Whether an interface that has the impairment `found` needs no change. The user's own impairment counts as none, and all drawn
/// seeds are equal.
pub fn is_current(wanted: Option<&Impairment>, found: Option<&Impairment>) -> bool {
    let settings = |netem: &Impairment| Impairment {
        seed: if netem.has_topology_seed { netem.seed } else { 0 },
        set_at_ms: 0,
        ..*netem
    };
    let of_lab = found.filter(|found| found.is_of_lab());
    wanted.map(settings) == of_lab.map(settings)
}

/// Reads the impairments of a link's `count` endpoints: a list with one entry for each endpoint, or one map for all of them.
///
/// # Errors
/// When the list is too long, or as [`read`].
pub fn of_link(yaml: Yaml, count: usize, warnings: &mut Vec<Problem>) -> Result<Vec<Option<Netem>>, Problem> {
    match yaml.value {
        Value::List(entries) if entries.len() > count => {
            Err(Problem::at(yaml.place, "netem has more entries than the link has endpoints"))
        }
        Value::List(entries) => entries.into_iter().map(|entry| read(entry, warnings)).collect(),
        _ => {
            let mut ends = vec![read(yaml, warnings)?; count];
            for (index, Netem { impairment, rules, .. }) in ends.iter_mut().flatten().enumerate() {
                for netem in impairment.iter_mut().chain(rules.iter_mut().map(|rule| &mut rule.impairment)) {
                    netem.seed = independent_seed(netem.seed, index);
                }
            }
            Ok(ends)
        }
    }
}

/// Reads the impairment of one endpoint. Returns `None` if it impairs nothing.
///
/// # Errors
/// When a value is invalid or out of range.
pub fn read(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<Option<Netem>, Problem> {
    let place = yaml.place;
    let mut entries = yaml.into_map("netem")?;
    let rules = take(&mut entries, "rules");

    let mut netem = Netem::default();
    let seed = netem.add(place, entries, warnings)?;
    for rule in rules.map_or(Ok(Vec::new()), |rules| rules.into_list("rules of netem"))? {
        let place = rule.place;
        let entries = rule.into_map("a rule of netem")?;
        if entries.iter().all(|entry| entry.key != "to") {
            return Err(Problem::at(place, "a rule of netem needs destinations, such as to: 10.0.3.0/24"));
        }
        netem.add(place, entries, warnings)?;
    }

    // The indexes 0 and 1 belong to the two ends of the link.
    for (index, rule) in (2..).zip(&mut netem.rules) {
        if seed != 0 && !rule.impairment.has_topology_seed {
            rule.impairment.seed = independent_seed(seed, index);
            rule.impairment.has_topology_seed = true;
        }
    }

    if netem.impairment.is_none() && netem.rules.is_empty() {
        return Ok(None);
    }
    Ok(Some(netem))
}

fn take(entries: &mut Vec<Entry>, key: &str) -> Option<Yaml> {
    let index = entries.iter().position(|entry| entry.key == key)?;
    Some(entries.remove(index).value)
}

impl Netem {
    /// Reads one map of settings, which is a rule if it has destinations. Returns its seed, or 0.
    fn add(
        &mut self,
        place: Place,
        mut entries: Vec<Entry>,
        warnings: &mut Vec<Problem>,
    ) -> Result<u64, Problem> {
        let to = take(&mut entries, "to").map(read_destinations).transpose()?;
        let (mut impairment, files) = read_settings(Impairment::default(), entries, "netem", warnings)?;

        // This is no error, because versions without the key accepted such files.
        if impairment.has_queue() && impairment.bits_per_s == 0 && !impairment.has_file() {
            warnings
                .push(Problem::at(place, "the key 'queue' in netem is ignored without a rate or a trace"));
            impairment = Impairment { queue_frames: 0, queue_bytes: 0, ..impairment };
        }

        if impairment.check() == Err(ImpairmentError::Nothing) {
            if to.is_some() {
                let message = "a rule that impairs nothing is ignored; to exempt its destinations, give it a delay of 1us";
                warnings.push(Problem::at(place, message));
            }
            return Ok(impairment.seed);
        }
        impairment.check().map_err(|mistake| Problem::at(place, format!("netem: {mistake}")))?;

        let Some(to) = to else {
            self.impairment = Some(impairment);
            if impairment.has_file() {
                self.files.insert(Vec::new(), files);
            }
            return Ok(impairment.seed);
        };

        let rule = ImpairmentRule::new(to, impairment);
        rule.clone()
            .add_to(&mut self.rules)
            .map_err(|mistake| Problem::at(place, format!("netem: {mistake}")))?;
        if self.files.insert(rule.to, files).is_some() {
            return Err(Problem::at(place, "netem has two rules with the same destinations; combine them"));
        }
        Ok(impairment.seed)
    }
}

/// Reads a list of prefixes, or one text in which commas separate them.
fn read_destinations(yaml: Yaml) -> Result<Vec<Destination>, Problem> {
    let items = if matches!(yaml.value, Value::List(_)) { yaml.into_list("to")? } else { vec![yaml] };

    let mut destinations = Vec::new();
    for item in items {
        let place = item.place;
        for text in item.into_text("a destination of netem")?.split(',').map(str::trim) {
            let Ok(prefix @ Destination::Prefix(_)) = text.parse() else {
                let message = format!(
                    "invalid destination '{text}' in netem: give an IP address or a prefix such as 10.0.3.0/24, because vswitch \
                     does not know the addresses on a lab's links"
                );
                return Err(Problem::at(place, message));
            };
            destinations.push(prefix);
        }
    }
    Ok(destinations)
}

/// Changes an impairment by keys of `netem` that the flag named `flag` has given.
///
/// # Errors
/// When a key is unknown or a value is invalid.
pub fn overridden(
    base: Impairment,
    settings: &[(String, String)],
    flag: &str,
) -> Result<(Impairment, NetemFiles), String> {
    let place = Place::default();
    let mut entries = Vec::new();
    for (key, text) in settings {
        if key == "to" || key == "rules" {
            return Err(format!("{flag} applies to all destinations; remove the key '{key}'"));
        }
        entries.push(Entry {
            place,
            key: key.clone(),
            value: Yaml { place, value: Value::Text(text.clone()) },
        });
    }

    let mut unknown_keys = Vec::new();
    let (netem, files) =
        read_settings(base, entries, flag, &mut unknown_keys).map_err(|problem| problem.message)?;
    if let Some(problem) = unknown_keys.into_iter().next() {
        return Err(problem.message);
    }
    Ok((Impairment { has_topology_seed: false, ..netem }, files))
}

/// Applies settings to `base`. Messages say that they are in `source`.
fn read_settings(
    base: Impairment,
    entries: Vec<Entry>,
    source: &str,
    warnings: &mut Vec<Problem>,
) -> Result<(Impairment, NetemFiles), Problem> {
    let mut netem = Impairment { codel_target_us: 0, codel_interval_us: 0, ..base };
    let mut files = NetemFiles::default();
    let mut codel = None;
    let mut target_us = Some(base.codel_target_us).filter(|time| *time > 0);
    let mut interval_us = Some(base.codel_interval_us).filter(|time| *time > 0);
    let placeholder = Some(FileDigest([0; 32]));

    for Entry { place, key, value } in entries {
        let text = value.into_text(&format!("{key} of {source}"))?;
        let bad = |reason: &str| Problem::at(place, format!("invalid {key} '{text}' in {source}: {reason}"));
        let flag = || boolean(&key, &Text { place, text: text.clone() });
        match key.as_str() {
            "rate" => match text.parse::<u64>() {
                // As in containerlab, a number without a unit is in kbit/s.
                Ok(rate) => netem.bits_per_s = rate.saturating_mul(1000),
                Err(_) => netem
                    .set(&key, &text)
                    .map_err(|_| bad("give a number in kbit/s, or a rate such as 10mbit"))?,
            },
            "jitter-reorders" => netem.jitter_reorders = flag()?,
            "codel" => codel = Some(flag()?),
            "codel-target" => target_us = Some(time_us(&text).map_err(bad)?),
            "codel-interval" => interval_us = Some(time_us(&text).map_err(bad)?),
            "schedule" => (netem.schedule, files.schedule) = (placeholder, Some(text)),
            "trace" => (netem.trace, files.trace) = (placeholder, Some(text)),
            "seed" => {
                let seed = text.parse().ok().filter(|seed| *seed > 0);
                (netem.seed, netem.has_topology_seed) =
                    (seed.ok_or_else(|| bad("give a whole number, 1 or greater"))?, true);
            }
            key if Impairment::KEYS.contains(&key) => netem.set(key, &text).map_err(|reason| bad(&reason))?,
            // Any key that is left out would change the results of an experiment.
            _ => warnings.push(Problem {
                is_misspelling: !is_extension(&key),
                ..unknown(place, &key, source, Impairment::KEYS.into_iter().chain(KEYS), &[])
            }),
        }
    }

    if codel.unwrap_or(target_us.or(interval_us).is_some()) {
        netem.use_codel(target_us, interval_us);
    }
    Ok((netem, files))
}
