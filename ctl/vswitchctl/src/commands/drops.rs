//! `vswitchctl drops`. The rows are API types, so templates use the API's field names.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::tz::TimeZone;
use vswitch_proto::api::{DropList, DropTotal, DroppedFrame};

use crate::age::{at_ms, now, rfc3339_ms};
use crate::args::DropsArgs;
use crate::client::{Call, Client};
use crate::failure::{Failure, print};
use crate::listing::{ListFormat, Listing};
use crate::table::layout;

/// Interval at which `drops -f` polls for new drops.
const PAUSE: Duration = Duration::from_millis(500);

const DROPS: Listing = Listing {
    columns: &[
        ("NUMBER", "{{.number}}"),
        ("REASON", "{{.reason}}"),
        ("PLACE", "{{.place}}"),
        ("FRAME", "{{.frame}}"),
    ],
    fields: "number at_ms reason place frame",
    headings: &[("at_ms", "TIME (MS)")],
    quiet: "{{.number}}",
};

/// Tracks what `drops -f` has already printed.
#[derive(Debug, Default)]
struct Told {
    /// Drop reasons whose explanation has been printed.
    explained: BTreeSet<String>,
    /// Drop reasons for which individual frames have been printed.
    noted: BTreeSet<String>,
    /// The total for each drop reason at the previous poll.
    totals: BTreeMap<String, u64>,
}

pub async fn execute(client: &Client, args: DropsArgs) -> Result<u8, Failure> {
    let zone = now().time_zone().clone();
    let mut last = 0;
    let mut told = Told::default();
    let mut is_first = true;

    loop {
        let list: DropList = client.fetch(Call::get(&["drops"]).query("after", &last.to_string())).await?;
        last = list.drops.last().map_or(last, |drop| drop.number);

        let text = match &args.format {
            ListFormat::Table if !args.follow => table(&list, &zone),
            ListFormat::Table => lines(&list, &zone, &mut told),
            format => DROPS.print(format, false, &list.drops)?,
        };
        // Print the table's header row only on the first poll.
        let is_repeated = !is_first && matches!(args.format, ListFormat::TableOf(_));
        print(if is_repeated { text.split_once('\n').map_or("", |(_, rows)| rows) } else { text.as_str() })?;
        is_first = false;

        if !args.follow {
            return Ok(0);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Formats the latest drops as a table, followed by an explanation of each drop reason.
fn table(list: &DropList, zone: &TimeZone) -> String {
    let mut rows = vec![["TIME", "REASON", "PLACE", "FRAME"].map(String::from).to_vec()];
    rows.extend(list.drops.iter().map(|drop| {
        let frame = if drop.frame.is_empty() { "-" } else { &drop.frame };
        vec![time(drop, zone), drop.reason.clone(), drop.place.clone(), frame.into()]
    }));
    let reasons = list.reasons.iter().filter(|reason| reason.frames > 0);
    layout(&rows) + &reasons.map(|reason| format!("\n{}", explanation(reason))).collect::<String>()
}

/// Formats the output of `drops -f`: one line per dropped frame. Some drop reasons have only a counter and no recorded frames;
/// they get a line whenever the counter increases. Each reason is explained the first time it appears.
fn lines(list: &DropList, zone: &TimeZone, told: &mut Told) -> String {
    let mut text = String::new();
    for drop in &list.drops {
        let DroppedFrame { reason, place, frame, .. } = drop;
        text += &format!("{} {reason} {place} {frame}\n", time(drop, zone));
        told.noted.insert(reason.clone());
        let total = list.reasons.iter().find(|total| total.reason == *reason);
        if let Some(total) = total.filter(|_| told.explained.insert(reason.clone())) {
            text += &explanation(total);
        }
    }

    for total in &list.reasons {
        let DropTotal { reason, frames, .. } = total;
        let before = told.totals.insert(reason.clone(), *frames);
        if told.noted.contains(reason) || before.is_none_or(|before| *frames <= before) {
            continue;
        }

        if told.explained.insert(reason.clone()) {
            text += &explanation(total);
        } else {
            text += &format!("{reason}, {frames} dropped so far\n");
        }
    }

    text
}

fn explanation(total: &DropTotal) -> String {
    let DropTotal { reason, frames, cause, remedy } = total;
    format!("{reason}, {frames} dropped so far: {cause}\n  {remedy}\n")
}

fn time(drop: &DroppedFrame, zone: &TimeZone) -> String {
    rfc3339_ms(at_ms(drop.at_ms), zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_are_listed_with_what_they_mean() {
        let total = |reason: &str, frames| DropTotal {
            reason: reason.into(),
            frames,
            cause: "Too short.".into(),
            remedy: "Send more.".into(),
        };
        let drop = |number, frame: &str| DroppedFrame {
            number,
            at_ms: 1000 * number,
            reason: "runt".into(),
            place: "from eth0 of a".into(),
            frame: frame.into(),
        };
        let list = DropList {
            drops: vec![drop(1, "ping"), drop(2, "")],
            reasons: vec![total("runt", 7), total("hairpin", 0)],
        };
        assert_eq!(
            table(&list, &TimeZone::UTC),
            "TIME                       REASON    PLACE            FRAME\n\
             1970-01-01T00:00:01.000Z   runt      from eth0 of a   ping\n\
             1970-01-01T00:00:02.000Z   runt      from eth0 of a   -\n\
             \nrunt, 7 dropped so far: Too short.\n  Send more.\n"
        );
        let mut told = Told::default();
        let text = lines(&list, &TimeZone::UTC, &mut told);
        assert_eq!(text.matches("Too short").count(), 1, "{text}");
        assert!(!lines(&list, &TimeZone::UTC, &mut told).contains("Too short"));

        let mut more = |frames| {
            let reasons = vec![total("runt", 7 + frames), total("queue_full", frames)];
            lines(&DropList { drops: Vec::new(), reasons }, &TimeZone::UTC, &mut told)
        };
        assert_eq!(more(3), "", "these were there before");
        assert_eq!(more(4), "queue_full, 4 dropped so far: Too short.\n  Send more.\n");
        assert_eq!(more(4), "");
        assert_eq!(more(9), "queue_full, 9 dropped so far\n");
    }
}
