//! Lists impaired interfaces, with the configured impairment and its measured effect.

use vswitch_proto::api::{Impaired, ImpairmentStats};
use vswitch_proto::command::{Attachment, Direction, Impairment, Percent, Time, decimal};
use vswitch_proto::text::natural_key;

use crate::host::interface::impairment;
use crate::shared::Daemon;
use vswitch_state::{Container, Interface, Snapshot};

/// Step to which measured percentages are rounded down, in parts per million. This gives two decimal places.
const SHOWN_PPM: u64 = 100;

/// Rate units and their values in bits per second, largest first.
const UNITS: [(&str, u64); 3] = [("gbit", 1_000_000_000), ("mbit", 1_000_000), ("kbit", 1_000)];

/// Lists the interfaces that are impaired or whose link is down, sorted by container name.
pub fn impairments(daemon: &Daemon) -> Vec<Impaired> {
    let seen = daemon.snapshot();
    let mut impaired = Vec::new();
    for container in seen.local.containers() {
        for attachment in &container.attachments {
            let directions = Direction::ALL.into_iter();
            impaired.extend(
                directions.filter_map(|direction| describe(daemon, &seen, container, attachment, direction)),
            );
        }
    }
    impaired
        .sort_by_cached_key(|row| (natural_key(row.container.as_str()), natural_key(row.interface.as_str())));
    impaired
}

/// Returns `None` if this direction is not impaired. A link that is down is listed with its outbound direction.
fn describe(
    daemon: &Daemon,
    seen: &Snapshot,
    container: &Container,
    attachment: &Attachment,
    direction: Direction,
) -> Option<Impaired> {
    let (impairment, inbound) = (attachment.impairment_of(direction), direction == Direction::Inbound);
    if impairment.is_none() && (inbound || !attachment.is_down) {
        return None;
    }
    let network = attachment.network;
    let known = seen.view().network(&network).map(|network| &network.name);
    let name = known.or_else(|| seen.local.remembered_name(&network))?.clone();
    let endpoint = seen.local.endpoint_at(&container.id, &network);
    let interface = endpoint.and_then(|endpoint| endpoint.interface.as_ref());
    let stats =
        impairment.and(interface).and_then(|interface| impairment::stats(daemon, interface.port, direction));
    let stats = stats.unwrap_or_default();
    let impairment = impairment.unwrap_or_default();
    let asked = [(attachment.is_down, "link down".to_owned()), (true, impairment.to_string())];
    let asked = asked.into_iter().filter(|(is_so, text)| *is_so && !text.is_empty()).map(|(_, text)| text);
    Some(Impaired {
        container: seen.local.name_in_commands(container),
        container_id: *container.shown_id(),
        interface: interface.map_or_else(|| name.to_string(), Interface::name),
        inbound,
        network: name,
        network_id: network,
        up: !attachment.is_down,
        asked: asked.collect::<Vec<String>>().join(", "),
        achieved: achieved(&impairment, &stats),
        warning: daemon.impairment_files.failure(&impairment).unwrap_or_else(|| overload(&stats)),
        impairment,
        stats,
    })
}

/// Returns a warning if vswitchd lost frames, or was late for more than 1% of them. Otherwise, returns an empty string.
fn overload(&ImpairmentStats { missed, late, released, .. }: &ImpairmentStats) -> String {
    if missed == 0 && late * 100 <= released {
        return String::new();
    }
    format!(
        "vswitchd could not keep up: it missed {missed} frames, and forwarded {late} of {released} late; send less traffic, or \
         free a CPU"
    )
}

/// Formats the measured effect of each configured impairment, such as `delay 50.1ms, loss 0.48%`.
fn achieved(asked: &Impairment, stats: &ImpairmentStats) -> String {
    let is_asked = |setting: u64| setting > 0 || asked.schedule.is_some();
    let share = |name: &str, asked_ppm: u32, frames: u64| {
        let ppm = (frames * 1_000_000).checked_div(stats.frames - stats.missed)?;
        (asked_ppm > 0 || frames > 0)
            .then(|| format!("{name} {}", Percent((ppm / SHOWN_PPM * SHOWN_PPM) as u32)))
    };
    let has_line = is_asked(asked.bits_per_s) || asked.trace.is_some();
    let parts = [
        stats.mean_delay_us().filter(|_| is_asked(asked.delay_us)).map(|us| format!("delay {}", Time(us))),
        share("loss", asked.loss_ppm, stats.lost),
        share("corruption", asked.corruption_ppm, stats.corrupted),
        share("duplicate", asked.duplicate_ppm, stats.duplicated),
        stats.bits_per_s().filter(|_| has_line).map(|bits| format!("rate {}", rate(bits))),
        share("marked", 0, stats.codel_marked),
    ];
    parts.into_iter().flatten().collect::<Vec<String>>().join(", ")
}

/// Formats a rate with at most two decimal places.
fn rate(bits_per_s: u64) -> String {
    let fits = UNITS.iter().find(|(_, factor)| bits_per_s >= *factor);
    let (unit, factor) = fits.unwrap_or(&("kbit", 1_000));
    format!("{}{unit}", decimal((u128::from(bits_per_s) * 100 / u128::from(*factor)) as u64, 100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_asked_for_is_shown() {
        let stats = ImpairmentStats {
            frames: 3_000,
            lost: 14,
            corrupted: 1,
            released: 2_986,
            delay_ns: 2_986 * 50_123_456,
            queued_bits: 9_983_210,
            queued_ns: 1_000_000_000,
            ..ImpairmentStats::default()
        };
        let all = Impairment {
            delay_us: 50_000,
            loss_ppm: 5_000,
            corruption_ppm: 1,
            bits_per_s: 10_000_000,
            ..Impairment::default()
        };
        assert_eq!(achieved(&all, &stats), "delay 50.123ms, loss 0.46%, corruption 0.03%, rate 9.98mbit");
        let lossless = ImpairmentStats { lost: 0, corrupted: 0, ..stats };
        assert_eq!(achieved(&Impairment::default(), &lossless), "");
        assert_eq!(achieved(&all, &ImpairmentStats::default()), "");
        assert_eq!([999, 1_500, 2_000_000_000].map(rate), ["0.99kbit", "1.5kbit", "2gbit"]);
    }
}
