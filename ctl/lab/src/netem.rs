//! The `netem` key of a link or of one of its endpoints.

use vswitch_proto::command::{Impairment, ImpairmentError, Rate, share_ppm, time_us};
use vswitch_proto::id::MacAddr;

use crate::Problem;
use crate::levels::unknown;
use crate::yaml::{Entry, Value, Yaml};

const KEYS: [&str; 6] = ["delay", "jitter", "loss", "corruption", "rate", "limit"];

/// Returns the random seed for the impairment of the interface with this address. It makes losses repeatable, and distinguishes
/// an impairment that the topology file has set from one that the user has set.
pub fn seed(mac: MacAddr) -> u64 {
    mac.0.iter().fold(1, |seed, byte| seed << 8 | u64::from(*byte))
}

/// Reads the impairments of a link's `count` endpoints: a list with one entry for each endpoint, or one map for all of them.
///
/// # Errors
/// When the list is too long, or as [`read`].
pub fn of_link(
    yaml: Yaml,
    count: usize,
    warnings: &mut Vec<Problem>,
) -> Result<Vec<Option<Impairment>>, Problem> {
    match yaml.value {
        Value::List(entries) if entries.len() > count => {
            Err(Problem::at(yaml.place, "netem has more entries than the link has endpoints"))
        }
        Value::List(entries) => entries.into_iter().map(|entry| read(entry, warnings)).collect(),
        _ => Ok(vec![read(yaml, warnings)?; count]),
    }
}

/// Reads the impairment of one endpoint. Returns `None` if it impairs nothing.
///
/// # Errors
/// When a value is invalid or out of range.
pub fn read(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<Option<Impairment>, Problem> {
    let start = yaml.place;
    let mut netem = Impairment::default();
    for Entry { place, key, value } in yaml.into_map("netem")? {
        let text = value.into_text(&format!("{key} of netem"))?;
        let bad = |reason: &str| Problem::at(place, format!("invalid {key} '{text}' in netem: {reason}"));
        match key.as_str() {
            "delay" => netem.delay_us = time_us(&text).map_err(bad)?,
            "jitter" => netem.jitter_us = time_us(&text).map_err(bad)?,
            "loss" => netem.loss_ppm = share_ppm(&text).map_err(bad)?,
            "corruption" => netem.corruption_ppm = share_ppm(&text).map_err(bad)?,
            "rate" => {
                // As in containerlab, a number without a unit is in kbit/s.
                let plain = text.parse::<u64>().ok().map(|rate| rate.saturating_mul(1000));
                let rate = plain.or_else(|| text.parse::<Rate>().ok().map(|rate| rate.bits_per_s));
                netem.bits_per_s =
                    rate.ok_or_else(|| bad("give a number in kbit/s, or a rate such as 10mbit"))?;
            }
            "limit" => {
                netem.limit_frames = text.parse().map_err(|_| bad("give a number of frames, such as 100"))?;
            }
            _ => warnings.push(unknown(place, &key, "netem", KEYS.into_iter())),
        }
    }
    if netem.check() == Err(ImpairmentError::Nothing) {
        return Ok(None);
    }
    netem.check().map_err(|mistake| Problem::at(start, format!("netem: {mistake}")))?;
    Ok(Some(netem))
}
