//! Lists impaired interfaces, with the configured impairment and its measured effect.

use std::collections::BTreeSet;

use vswitch_dataplane::worker::{PortImpairmentStats, RuleId};
use vswitch_proto::api::{Impaired, ImpairmentStats};
use vswitch_proto::command::{Attachment, Impairment, MeasuredRate, Percent, Time};
use vswitch_proto::text::natural_key;

use crate::endpoints::impair::layers::{self, Layers};
use crate::endpoints::link::{Link, Links, owner_of_links};
use crate::host::interface::impairment;
use crate::shared::impairment_files::limit_warning;
use crate::shared::{Daemon, now_ms};
use vswitch_state::{Snapshot, View, impairment_rules};

/// Step to which measured percentages are rounded down, in parts per million. This gives two decimal places.
const SHOWN_PPM: u64 = 100;

/// Lists the interfaces that are impaired or whose link is down, sorted by container name.
pub fn impairments(daemon: &Daemon) -> Vec<Impaired> {
    let seen = daemon.snapshot();
    let mut containers: BTreeSet<_> = seen.local.kept_rules().iter().map(|kept| kept.container).collect();
    for container in seen.local.containers() {
        let is_overridden =
            |link: &Attachment| daemon.overridden_netem.get(&container.id, &link.network).is_some();
        if container.attachments.iter().any(|link| is_listed(link) || is_overridden(link)) {
            containers.insert(*container.shown_id());
        }
    }

    let containers = BTreeSet::from_iter(containers.into_iter().map(|id| owner_of_links(&seen.local, id)));

    let mut impaired = Vec::new();
    for id in containers {
        let links = Links::of(daemon, seen.view(), id);
        for link in &links.all {
            impaired.extend(describe(daemon, &seen, &links, link).unwrap_or_default());
        }
    }
    impaired
        .sort_by_cached_key(|row| (natural_key(row.container.as_str()), natural_key(row.interface.as_str())));
    impaired
}

fn is_listed(link: &Attachment) -> bool {
    link.impairment.is_some()
        || link.inbound_impairment.is_some()
        || !link.impairment_rules.is_empty()
        || link.is_down
}

/// Returns the rows of one interface: its outbound impairment, its rules and its inbound impairment. A link that is down is listed
/// with its outbound direction. The topology file's settings come before the user's.
fn describe(daemon: &Daemon, seen: &Snapshot, links: &Links, link: &Link) -> Option<Vec<Impaired>> {
    let Link { network, inbound_impairment, is_down, .. } = link;
    let layers = Layers::of(link, layers::of_file(daemon, link));
    if layers == Layers::default() && inbound_impairment.is_none() && !is_down {
        return None;
    }

    let known = seen.view().network(network);
    let name = link.network_name(seen.view())?;
    let link_name = links.link_name(seen.view(), link);
    let mtu = known.map_or(0, |network| daemon.settings().mtu_of(seen.view(), network));
    let endpoint = seen.local.endpoint_at(&link.record, network);
    let interface = endpoint.and_then(|endpoint| endpoint.interface.as_ref());
    let stats = interface.and_then(|interface| impairment::stats(daemon, interface.port)).unwrap_or_default();
    let time_ms = now_ms();

    let row = |impairment: Impairment, stats: ImpairmentStats, source: &str| {
        let failure = daemon.impairment_files.failure(&impairment);
        Impaired {
            container: links.name.clone(),
            container_id: links.id,
            interface: link_name.clone(),
            inbound: false,
            to: Vec::new(),
            network: name.clone(),
            network_id: *network,
            mtu,
            time_ms,
            up: !is_down,
            asked: asked(&impairment, *is_down),
            achieved: achieved(&impairment, &stats),
            file_lost: failure.is_some(),
            source: source.into(),
            overridden: false,
            warning: failure
                .or_else(|| capped(daemon, &impairment, &stats, mtu))
                .unwrap_or_else(|| overload(&stats)),
            impairment,
            stats,
        }
    };

    let mut rows = outbound_rows(seen.view(), link, &layers, &stats, row);
    if let Some(impairment) = inbound_impairment {
        rows.push(Impaired { inbound: true, ..row(*impairment, stats.inbound, Impaired::USER) });
    }
    Some(rows)
}

/// Returns the rows of both layers. `row` describes an impairment, given its counters and its source.
fn outbound_rows(
    view: View<'_>,
    link: &Link,
    Layers { file, user }: &Layers,
    stats: &PortImpairmentStats,
    row: impl Fn(Impairment, ImpairmentStats, &str) -> Impaired,
) -> Vec<Impaired> {
    let overridden = |impairment| Impaired {
        overridden: true,
        ..row(impairment, ImpairmentStats::default(), Impaired::FILE)
    };

    let mut rows = Vec::new();
    match (file.impairment, user.impairment) {
        (Some(own), None) => rows.push(row(own, stats.outbound, Impaired::FILE)),
        (None, None) if !link.is_down => {}
        (of_file, own) => {
            rows.extend(of_file.map(overridden));
            rows.push(row(own.unwrap_or_default(), stats.outbound, Impaired::USER));
        }
    }

    let addresses = impairment_rules::addresses_by_name(view, &link.rules);
    let has_addresses = view.network(&link.network).is_some_and(|network| !network.pools.is_empty());
    let of_file = file.rules.iter().map(|rule| (rule, Impaired::FILE));
    for (rule, source) in of_file.chain(user.rules.iter().map(|rule| (rule, Impaired::USER))) {
        let mut row = if link.rules.contains(rule) {
            row(rule.impairment, stats.rules.get(&RuleId::of(rule)).copied().unwrap_or_default(), source)
        } else if source == Impaired::FILE {
            overridden(rule.impairment)
        } else {
            row(rule.impairment, ImpairmentStats::default(), source)
        };

        if row.warning.is_empty() && link.is_kept {
            row.warning =
                "the container is stopped or disconnected; the rule applies again when it is back".into();
        }
        if row.warning.is_empty()
            && has_addresses
            && let Some(name) = rule.names().find(|name| !addresses.contains_key(name))
        {
            row.warning =
                format!("no container named {name} is running; the rule applies to it when it starts");
        }
        rows.push(Impaired { to: rule.to.clone(), ..row });
    }
    rows
}

fn asked(impairment: &Impairment, is_down: bool) -> String {
    match impairment.to_string() {
        settings if settings.is_empty() && !is_down => "none".into(),
        settings if !is_down => settings,
        settings if settings.is_empty() => "link down".into(),
        settings => format!("link down, {settings}"),
    }
}

/// Returns a warning if a limit that caps the rate has dropped frames.
fn capped(daemon: &Daemon, impairment: &Impairment, stats: &ImpairmentStats, mtu: u32) -> Option<String> {
    if stats.overflowed == 0 {
        return None;
    }
    limit_warning(&daemon.impairment_files.load(impairment).ok()?, mtu)
}

/// Returns a warning if vswitchd lost frames, or was late for more than 1% of them. Otherwise, returns an empty string.
fn overload(stats: &ImpairmentStats) -> String {
    let &ImpairmentStats { missed, late, late_ns, late_max_ns, released, .. } = stats;
    if missed == 0 && late * 100 <= released {
        return String::new();
    }

    let mut lateness = format!("forwarded {late} of {released} frames late");
    if let Some(mean_ns) = late_ns.checked_div(late) {
        lateness +=
            &format!(", by {} on average and {} at most", Time(mean_ns / 1_000), Time(late_max_ns / 1_000));
    }

    if missed > 0 {
        return format!(
            "vswitchd could not keep up: it missed {missed} frames, and {lateness}; send less traffic, or free a CPU"
        );
    }
    format!("vswitchd {lateness}; if that matters for your results, send less traffic, or free a CPU")
}

/// Formats the measured effect of each configured impairment, such as `delay 50.1ms, loss 0.48%`.
fn achieved(asked: &Impairment, stats: &ImpairmentStats) -> String {
    let mut parts = Vec::new();
    if (asked.delay_us > 0 || asked.schedule.is_some())
        && let Some(delay_us) = stats.mean_delay_us()
    {
        parts.push(format!("delay {}", Time(delay_us)));
    }

    // Each share refers to the frames that have reached its stage.
    let read = stats.frames - stats.missed;
    let kept = read - stats.lost;
    let queued = (kept + stats.duplicated).saturating_sub(stats.overflowed);
    parts.extend(share("loss", asked.loss_ppm, stats.lost, read));
    parts.extend(share("corruption", asked.corruption_ppm, stats.corrupted, queued));
    parts.extend(share("duplicate", asked.duplicate_ppm, stats.duplicated, kept));

    if asked.bits_per_s > 0 || asked.has_file() {
        parts.extend(stats.bits_per_s().map(|rate| format!("rate {}", MeasuredRate(rate))));
    }
    if let Some(queuing_us @ 1..) = stats.mean_queuing_us() {
        parts.push(format!("queuing {}", Time(queuing_us)));
    }
    parts.extend(share("marked", 0, stats.codel_marked, stats.released));
    parts.join(", ")
}

fn share(name: &str, asked_ppm: u32, frames: u64, total: u64) -> Option<String> {
    if asked_ppm == 0 && frames == 0 {
        return None;
    }
    let ppm = (frames.min(total) * 1_000_000).checked_div(total)?;
    Some(format!("{name} {}", Percent((ppm / SHOWN_PPM * SHOWN_PPM) as u32)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_says_how_late_the_frames_were() {
        let stats = ImpairmentStats {
            released: 300,
            late: 4,
            late_ns: 12_400_000,
            late_max_ns: 5_000_000,
            ..ImpairmentStats::default()
        };
        assert_eq!(
            overload(&stats),
            "vswitchd forwarded 4 of 300 frames late, by 3.1ms on average and 5ms at most; if that matters for your results, send \
             less traffic, or free a CPU"
        );
        assert_eq!(overload(&ImpairmentStats { late: 3, ..stats }), "");
        assert!(overload(&ImpairmentStats { missed: 1, ..stats }).starts_with("vswitchd could not keep up"));
    }

    #[test]
    fn only_what_was_asked_for_is_shown() {
        let stats = ImpairmentStats {
            frames: 3_000,
            lost: 14,
            corrupted: 1,
            released: 2_986,
            delay_ns: 2_986 * 50_123_456,
            active_bits: 9_983_210,
            active_ns: 1_000_000_000,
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
        let lossy = ImpairmentStats {
            frames: 200,
            lost: 100,
            corrupted: 10,
            released: 100,
            queuing_ns: 7_400_000_000,
            ..ImpairmentStats::default()
        };
        assert_eq!(achieved(&Impairment::default(), &lossy), "loss 50%, corruption 10%, queuing 74ms");
        let lossless = ImpairmentStats { lost: 0, corrupted: 0, ..stats };
        assert_eq!(achieved(&Impairment::default(), &lossless), "");
        assert_eq!(achieved(&all, &ImpairmentStats::default()), "");
        assert_eq!(
            [999, 1_500, 2_000_000_000].map(|rate| MeasuredRate(rate).to_string()),
            ["0.99kbit", "1.5kbit", "2gbit"]
        );
    }
}
