//! Lists impaired interfaces, with the configured impairment and its measured effect.

use vswitch_proto::api::{Impaired, ImpairmentStats};
use vswitch_proto::command::{Attachment, Impairment, Percent, Time, decimal};
use vswitch_proto::text::natural_key;

use crate::shared::Daemon;
use vswitch_state::{Container, Interface, Snapshot};

/// Step to which measured percentages are rounded down, in parts per million. This gives two decimal places.
const SHOWN_PPM: u64 = 100;

/// Rate units and their values in bits per second, largest first.
const UNITS: [(&str, u64); 3] = [("gbit", 1_000_000_000), ("mbit", 1_000_000), ("kbit", 1_000)];

/// Lists the interfaces that are impaired or whose link is down, sorted by container name.
pub fn impairments(daemon: &Daemon) -> Vec<Impaired> {
    let seen = daemon.snapshot();
    let links = seen.local.containers().flat_map(|container| {
        let attachments = container.attachments.iter().map(move |attachment| (container, attachment));
        attachments.filter(|(_, attachment)| attachment.is_down || attachment.impairment.is_some())
    });
    let mut impaired: Vec<Impaired> =
        links.filter_map(|(container, attachment)| describe(daemon, &seen, container, attachment)).collect();
    impaired
        .sort_by_cached_key(|row| (natural_key(row.container.as_str()), natural_key(row.interface.as_str())));
    impaired
}

fn describe(
    daemon: &Daemon,
    seen: &Snapshot,
    container: &Container,
    attachment: &Attachment,
) -> Option<Impaired> {
    let network = attachment.network;
    let known = seen.view().network(&network).map(|network| &network.name);
    let name = known.or_else(|| seen.local.remembered_name(&network))?.clone();
    let endpoint = seen.local.endpoint_at(&container.id, &network);
    let interface = endpoint.and_then(|endpoint| endpoint.interface.as_ref());
    let stats = interface.and_then(|interface| daemon.dataplane.impairment_stats(interface.port));
    let stats = stats.unwrap_or_default();
    let impairment = attachment.impairment.unwrap_or_default();
    let asked = [(attachment.is_down, "link down".to_owned()), (true, impairment.to_string())];
    let asked = asked.into_iter().filter(|(is_so, text)| *is_so && !text.is_empty()).map(|(_, text)| text);
    Some(Impaired {
        container: seen.local.name_in_commands(container),
        container_id: *container.shown_id(),
        interface: interface.map_or_else(|| name.to_string(), Interface::name),
        network: name,
        network_id: network,
        up: !attachment.is_down,
        asked: asked.collect::<Vec<String>>().join(", "),
        achieved: achieved(&impairment, &stats),
        impairment,
        stats,
    })
}

/// Formats the measured effect of each configured impairment, such as `delay 50.1ms, loss 0.48%`.
fn achieved(asked: &Impairment, stats: &ImpairmentStats) -> String {
    let share = |frames: u64| {
        let ppm = (frames * 1_000_000).checked_div(stats.frames)?;
        Some(Percent((ppm / SHOWN_PPM * SHOWN_PPM) as u32))
    };
    let parts = [
        stats.mean_delay_us().filter(|_| asked.delay_us > 0).map(|us| format!("delay {}", Time(us))),
        share(stats.lost).filter(|_| asked.loss_ppm > 0).map(|lost| format!("loss {lost}")),
        share(stats.corrupted)
            .filter(|_| asked.corruption_ppm > 0)
            .map(|corrupted| format!("corruption {corrupted}")),
        stats.bits_per_s().filter(|_| asked.bits_per_s > 0).map(|bits| format!("rate {}", rate(bits))),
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
        assert_eq!(achieved(&Impairment::default(), &stats), "");
        assert_eq!(achieved(&all, &ImpairmentStats::default()), "");
        assert_eq!([999, 1_500, 2_000_000_000].map(rate), ["0.99kbit", "1.5kbit", "2gbit"]);
    }
}
