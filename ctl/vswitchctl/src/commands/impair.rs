//! `vswitchctl impair` and `vswitchctl link`. The rows are API types, so templates use the API's field names.

use vswitch_deploy::{ImpairmentFiles, resolve_either_end, resolve_links, upload_impairment_file};
use vswitch_proto::api::Impaired;
use vswitch_proto::command::{Direction, ImpairmentError};

use super::each;
use crate::args::{ImpairCommand, LinkCommand, link_parts};
use crate::client::{Call, Client};
use crate::failure::{Failure, print, warn};
use crate::listing::Listing;

const NAME: &str = "{{.container}}:{{.interface}}{{if .inbound}}/in{{end}}";

const IMPAIRMENTS: Listing = Listing {
    columns: &[
        ("INTERFACE", NAME),
        ("NETWORK", "{{.network}}"),
        ("ASKED", "{{.asked}}"),
        ("ACHIEVED", "{{if .achieved}}{{.achieved}}{{else}}-{{end}}"),
        ("FRAMES", "{{.frames}}"),
        ("LOST", "{{.lost}}"),
        ("CORRUPTED", "{{.corrupted}}"),
        ("OVERFLOWED", "{{.overflowed}}"),
        ("CODEL", "{{.codel_dropped}}"),
        ("MISSED", "{{.missed}}"),
        ("DUPLICATED", "{{.duplicated}}"),
    ],
    fields: "container container_id interface inbound network network_id up asked achieved warning delay_us jitter_us loss_ppm \
             corruption_ppm bits_per_s seed set_at_ms frames lost corrupted overflowed released delay_ns queued_bits \
             queued_ns duplicated codel_dropped codel_marked missed late",
    headings: &[],
    quiet: NAME,
};

pub async fn execute(client: &Client, command: ImpairCommand) -> Result<u8, Failure> {
    match command {
        ImpairCommand::Set(args) => {
            let mut impairment = args.impairment().ok_or_else(|| Failure::usage(ImpairmentError::Nothing))?;
            let mut files = ImpairmentFiles::default();
            files.add(&mut impairment, args.schedule, args.trace)?;
            for bytes in files.contents.into_values() {
                upload_impairment_file(client, bytes).await?;
            }
            each(client, resolve_links(client, args.links.links).await?, |link| {
                Call::put(&path(link, "impairment")).body(&impairment)
            })
            .await
        }
        ImpairCommand::Ls { quiet, format } => {
            let rows: Vec<Impaired> =
                client.fetch(Call::get(&["impairments"]).query("inbound", "true")).await?;
            print(IMPAIRMENTS.print(&format, quiet, &rows)?)?;
            for row in rows.iter().filter(|row| !quiet && !row.warning.is_empty()) {
                let suffix = if row.inbound { Direction::Inbound.suffix() } else { "" };
                warn(format_args!("{}:{}{suffix}: {}", row.container, row.interface, row.warning));
            }
            Ok(0)
        }
        ImpairCommand::Rm(links) => {
            each(client, resolve_links(client, links.links).await?, |link| {
                Call::delete(&path(link, "impairment"))
            })
            .await
        }
    }
}

pub async fn link(client: &Client, command: LinkCommand) -> Result<u8, Failure> {
    let (links, up) = match command {
        LinkCommand::Down(links) => (links, "false"),
        LinkCommand::Up(links) => (links, "true"),
    };
    each(client, resolve_either_end(client, links.links).await?, |link| {
        Call::post(&path(link, "link")).query("up", up)
    })
    .await
}

/// Returns the API path segments for a subresource of a link, such as `impairment`.
fn path<'a>(link: &'a str, part: &'a str) -> [&'a str; 5] {
    let (container, interface) = link_parts(link);
    ["containers", container, "interfaces", interface, part]
}

#[cfg(test)]
mod tests {
    use vswitch_proto::api::ImpairmentStats;
    use vswitch_proto::command::Impairment;
    use vswitch_proto::id::{ContainerId, NetworkId};

    use super::*;

    #[test]
    fn impairments_are_listed() {
        let row = Impaired {
            container: "r1".parse().unwrap(),
            container_id: ContainerId([2; 32]),
            interface: "eth1".into(),
            inbound: false,
            network: "blue".parse().unwrap(),
            network_id: NetworkId([1; 32]),
            up: true,
            asked: "delay 50ms".into(),
            achieved: "delay 50.1ms".into(),
            warning: String::new(),
            impairment: Impairment { delay_us: 50_000, seed: 7, ..Impairment::default() },
            stats: ImpairmentStats { frames: 10, ..ImpairmentStats::default() },
        };
        let rows = [row];
        let print = |format: &str, quiet| IMPAIRMENTS.print(&format.parse().unwrap(), quiet, &rows).unwrap();
        assert_eq!(
            print("table", false),
            "INTERFACE   NETWORK   ASKED        ACHIEVED       FRAMES    LOST      CORRUPTED   OVERFLOWED   CODEL     MISSED    DUPLICATED\n\
             r1:eth1     blue      delay 50ms   delay 50.1ms   10        0         0           0            0         0         0\n"
        );
        assert_eq!(print("table", true), "r1:eth1\n");
        assert_eq!(print("{{.delay_us}} {{.seed}} {{.frames}}", false), "50000 7 10\n");
        assert_eq!(serde_json::from_str::<Impaired>(&print("json", false)).unwrap(), rows[0]);
    }
}
