//! The `--filter` flag of the prune commands. As in Docker, the keys are `until`, `label` and `label!`.
#![deny(clippy::disallowed_methods)]

use std::str::FromStr;

use jiff::ZonedDateTime;
use vswitch_proto::api::NetworkPrune;

use crate::moment::Moment;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PruneFilter {
    Until(Moment),
    Label(String),
    LabelAbsent(String),
}

impl FromStr for PruneFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<PruneFilter, String> {
        let (key, value) = text.split_once('=').ok_or("a filter must be KEY=VALUE")?;
        let value = value.trim();
        match key.trim().to_ascii_lowercase().as_str() {
            "until" => match value.parse() {
                Ok(moment) => Ok(PruneFilter::Until(moment)),
                Err(expected) => Err(format!("'{value}' is not a time; {expected}")),
            },
            "label" if !value.is_empty() => Ok(PruneFilter::Label(value.into())),
            "label!" if !value.is_empty() => Ok(PruneFilter::LabelAbsent(value.into())),
            "label" | "label!" => Err("expected the name of a label".into()),
            other => Err(format!("unknown filter '{other}'; valid filters: label, label!, until")),
        }
    }
}

/// Combines the filters of one command.
///
/// # Errors
/// When `until` is given more than once.
pub fn assemble(filters: &[PruneFilter], now: &ZonedDateTime) -> Result<NetworkPrune, &'static str> {
    let mut prune = NetworkPrune::default();
    for filter in filters {
        match filter {
            PruneFilter::Label(label) => prune.labels.push(label.clone()),
            PruneFilter::LabelAbsent(label) => prune.labels_absent.push(label.clone()),
            PruneFilter::Until(until) => {
                if prune.until_ms.replace(until.epoch_ms(now)).is_some() {
                    return Err("the filter 'until' can be given only once");
                }
            }
        }
    }
    Ok(prune)
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn filters_of_a_pruning_are_dockers() {
        for (text, expected) in [
            ("label=a", PruneFilter::Label("a".into())),
            ("label!=a=1", PruneFilter::LabelAbsent("a=1".into())),
            (" UNTIL = 10m ", PruneFilter::Until("10m".parse().unwrap())),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for text in ["label", "label=", "until=", "until=soon", "name=x"] {
            assert!(text.parse::<PruneFilter>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_pruning_has_one_moment() {
        let parse = |texts: &[&str]| texts.iter().map(|t| t.parse().unwrap()).collect::<Vec<PruneFilter>>();
        let now = Timestamp::from_second(1000).unwrap().to_zoned_datetime(TimeZone::UTC);
        let prune = assemble(&parse(&["until=10s", "label=a", "label=b", "label!=c"]), &now).unwrap();
        assert_eq!(prune.until_ms, Some(990_000));
        assert_eq!((prune.labels.len(), prune.labels_absent.len()), (2, 1));
        assert_eq!(assemble(&[], &now), Ok(NetworkPrune::default()));
        assert!(assemble(&parse(&["until=10s", "until=1m"]), &now).is_err());
    }
}
