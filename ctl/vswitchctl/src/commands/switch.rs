//! Commands for ports, the forwarding table and counters. The rows are API types, so templates use the API's field names.

use serde::Serialize;
use vswitch_proto::api::PUBLISHED_MAX;
use vswitch_proto::api::{
    Counter, DropList, DropTotal, FdbChange, FdbEntry, FdbFlush, Flushed, GatewayStats, Migrated, Port,
    PortChange, PortCounters, Stats, TrafficStats, TunnelStats, Unit,
};
use vswitch_proto::command::PortRequest;

use crate::age::duration;
use crate::args::{FdbCommand, PortCommand, Published, StatsArgs, check_port_count};
use crate::client::{Call, Client};
use crate::failure::{Failure, print, warn};
use crate::listing::{Listing, show};
use crate::table::layout;

const PORTS: Listing = Listing {
    columns: &[
        ("PORT", "{{.id}}"),
        ("NETWORK", "{{.network}}"),
        ("CONTAINER", "{{.container}}"),
        ("OWNER", "{{.owner}}"),
        ("INTERFACE", "{{.interface}}"),
        ("MAC ADDRESS", "{{.mac}}"),
        ("IPV4", "{{if .ipv4}}{{.ipv4}}{{else}}-{{end}}"),
        ("IPV6", "{{if .ipv6}}{{.ipv6}}{{else}}-{{end}}"),
        ("MTU", "{{.mtu}}"),
        ("RATE", "{{if .rate}}{{.rate}}{{else}}-{{end}}"),
        ("PATH", "{{.path}}"),
        (
            "GATEWAY",
            "{{if .gateway_reason}}socket: {{.gateway_reason}}{{else if eq .gateway \"kernel\"}}kernel{{else}}-{{end}}",
        ),
        (
            "STATE",
            "{{if not .up}}down{{else if .link_down}}no carrier{{else}}up{{end}}{{if .problem}}: {{.problem}}{{end}}",
        ),
    ],
    fields: "id network network_id container container_id owner endpoint_id interface mac ipv4 ipv6 mtu \
             rate path gateway gateway_reason up link_down problem counters",
    headings: &[("id", "PORT"), ("mac", "MAC ADDRESS")],
    quiet: "{{.id}}",
};

const FDB: Listing = Listing {
    columns: &[
        ("NETWORK", "{{.network}}"),
        ("MAC ADDRESS", "{{.mac}}"),
        ("PORT", "{{if .vtep}}-{{else}}{{.port}}{{end}}"),
        ("VTEP", "{{if .vtep}}{{.vtep}}{{else}}-{{end}}"),
        ("CONTAINER", "{{if .container}}{{.container}}{{else}}-{{end}}"),
        ("TYPE", "{{.kind}}"),
        ("AGE", "{{if eq .kind \"learned\"}}{{.age_s}} s{{else}}-{{end}}"),
    ],
    fields: "network mac port vtep container kind age_s",
    headings: &[("mac", "MAC ADDRESS"), ("kind", "TYPE"), ("age_s", "AGE (S)")],
    quiet: "{{.mac}}",
};

pub async fn ports(client: &Client, command: PortCommand) -> Result<u8, Failure> {
    match command {
        PortCommand::Ls { quiet, format } => {
            let ports: Vec<Port> = client.fetch(Call::get(&["ports"])).await?;
            print(PORTS.print(&format, quiet, &ports)?)?;
        }
        PortCommand::Add { container, ports } => {
            let call = Call::post(&["containers", &container, "ports"]);
            client.perform_warned(call.body(&change(ports)?)).await?;
        }
        PortCommand::Rm { container, ports } => {
            let call = Call::delete(&["containers", &container, "ports"]);
            client.perform(call.body(&change(ports)?)).await?;
        }
        PortCommand::Retry { port } => {
            let call = Call::post(&["ports", "retry"]).query("port", &port.port.to_string());
            client.perform(call.query("protocol", port.protocol.name())).await?;
        }
        PortCommand::Migrate { container } => {
            let mut call = Call::post(&["ports", "migrate"]);
            if let Some(container) = container {
                call = call.query("container", &container);
            }

            let Migrated { containers, left } = client.fetch(call).await?;
            print(containers.iter().map(|name| format!("{name}\n")).collect::<String>())?;
            for name in left {
                warn(format_args!(
                    "container {name} keeps its old interface until it is restarted by its container runtime"
                ));
            }
        }
    }
    Ok(0)
}

fn change(ports: Vec<Published>) -> Result<PortChange, Failure> {
    Ok(PortChange { ports: port_requests(ports)? })
}

/// Flattens `--publish` values into one request per port, and checks the number of ports.
pub(super) fn port_requests(ports: Vec<Published>) -> Result<Vec<PortRequest>, Failure> {
    let ports: Vec<PortRequest> = ports.into_iter().flat_map(|published| published.0).collect();
    check_port_count(ports.len(), PUBLISHED_MAX).map_err(Failure::usage)?;
    Ok(ports)
}

pub async fn fdb(client: &Client, command: FdbCommand) -> Result<u8, Failure> {
    match command {
        FdbCommand::Show { format, network } => {
            let mut call = Call::get(&["fdb"]);
            if let Some(network) = network {
                call = call.query("network", &network);
            }
            let entries: Vec<FdbEntry> = client.fetch(call).await?;
            print(FDB.print(&format, false, &entries)?)?;
        }
        FdbCommand::Add { network, mac, container } => {
            let change = FdbChange { network, mac, container: Some(container) };
            client.perform(Call::post(&["fdb"]).body(&change)).await?;
        }
        FdbCommand::Del { network, mac } => {
            let change = FdbChange { network, mac, container: None };
            client.perform(Call::delete(&["fdb"]).body(&change)).await?;
        }
        FdbCommand::Flush { network } => {
            let call = Call::post(&["fdb", "flush"]).body(&FdbFlush { network });
            let flushed: Flushed = client.fetch(call).await?;
            print(format!("Flushed entries: {}\n", flushed.entries))?;
        }
    }
    Ok(0)
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    stats: Stats,
    /// The counters of each port. The name `ports` is already taken by the port count in [`Stats`].
    by_port: Vec<Port>,
}

pub async fn stats(client: &Client, args: StatsArgs) -> Result<u8, Failure> {
    let stats = client.fetch(Call::get(&["stats"])).await?;
    let by_port = client.fetch(Call::get(&["ports"])).await?;
    let report = Report { stats, by_port };
    let reasons = match args.format {
        Some(_) => Vec::new(),
        None => client.fetch::<DropList>(Call::get(&["drops"])).await?.reasons,
    };
    print(show(args.format.as_ref(), &report, |report| tables(report, &reasons, args.all))?)?;
    Ok(0)
}

/// Formats a report as tables, using `reasons` to explain the drops. Counters that are zero are omitted unless `all` is set.
fn tables(report: &Report, reasons: &[DropTotal], all: bool) -> String {
    let Report { stats, by_port: ports } = report;
    let row = |cells: &[&dyn ToString]| cells.iter().map(|cell| cell.to_string()).collect::<Vec<String>>();
    let uptime = duration(i64::try_from(stats.uptime_s).unwrap_or(i64::MAX));
    let facts = layout(&[
        row(&[&"Uptime:", &uptime]),
        row(&[&"Workers:", &format!("{} ({})", stats.workers, stats.engine)]),
        row(&[&"Networks:", &stats.networks]),
        row(&[&"Containers running:", &stats.containers_running]),
        row(&[&"Ports:", &stats.ports]),
        row(&[&"Forwarding table:", &format!("{} of {} entries", stats.fdb_entries, stats.fdb_capacity)]),
        row(&[&"Memory:", &format!("{} KiB", stats.rss_kib)]),
    ]);

    let traffic = (TrafficStats::COUNTERS, &stats.traffic.values()[..]);
    let tunnel = (TunnelStats::COUNTERS, &stats.tunnel.values()[..]);
    let gateway = (GatewayStats::COUNTERS, &stats.gateway.values()[..]);
    let totals = by_label(["TOTAL", "FRAMES", "BYTES"], traffic, all);
    let tunnels = by_label(["TUNNELS", "DATAGRAMS", "BYTES"], tunnel, all);
    let gateways = by_label(["GATEWAYS", "NUMBER", "BYTES"], gateway, all);

    let mut drops = vec![row(&[&"DROPPED BECAUSE", &"FRAMES", &"MEANING"])];
    let counted = reasons.iter().filter(|reason| all || reason.frames > 0);
    drops.extend(counted.map(|reason| row(&[&reason.reason, &reason.frames, &reason.cause])));

    let mut headings = row(&[&"PORT", &"CONTAINER", &"NETWORK"]);
    headings.extend(PortCounters::COUNTERS.iter().map(|counter| counter.label.to_uppercase()));
    let mut by_port = vec![headings];
    by_port.extend(ports.iter().map(|port| {
        let mut cells = row(&[&port.id, &port.container, &port.network]);
        cells.extend(port.counters.values().map(|value| value.to_string()));
        cells
    }));
    if !all {
        without_empty_columns(&mut by_port);
    }

    // Omit empty tables.
    let tables = [totals, tunnels, gateways, drops, by_port].into_iter().filter(|table| table.len() > 1);
    std::iter::once(facts).chain(tables.map(|table| layout(&table))).collect::<Vec<String>>().join("\n")
}

/// Removes the columns that contain only zeros.
fn without_empty_columns(table: &mut [Vec<String>]) {
    let columns = table.first().map_or(0, Vec::len);
    for column in (0..columns).rev() {
        if table[1..].iter().all(|row| row[column] == "0") {
            table.iter_mut().for_each(|row| drop(row.remove(column)));
        }
    }
}

/// Builds a table with one row per counter label. A row shows the number of frames, datagrams or events, and the byte count if
/// there is one.
fn by_label(headings: [&str; 3], (counters, values): (&[Counter], &[u64]), all: bool) -> Vec<Vec<String>> {
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for (counter, value) in counters.iter().zip(values) {
        match rows.last_mut() {
            Some(row) if counter.unit == Unit::Bytes && row[0] == counter.label => row[2] = value.to_string(),
            _ => {
                let (number, bytes) = match counter.unit {
                    Unit::Bytes => ("-".to_owned(), value.to_string()),
                    _ => (value.to_string(), "-".to_owned()),
                };
                rows.push(vec![counter.label.to_owned(), number, bytes]);
            }
        }
    }

    rows.retain(|row| all || !matches!((row[1].as_str(), row[2].as_str()), ("0" | "-", "0" | "-")));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listing::ListFormat;
    use vswitch_proto::api::FdbKind;
    use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, NetworkId, PortId};
    use vswitch_template::{Template, Value};

    fn port() -> Port {
        Port {
            id: PortId(7),
            network: "bridge".parse().unwrap(),
            network_id: NetworkId([1; 32]),
            container: "container1".parse().unwrap(),
            container_id: ContainerId([2; 32]),
            owner: "lab".into(),
            endpoint_id: EndpointId([3; 32]),
            interface: "eth0".into(),
            mac: MacAddr([2, 0x42, 172, 17, 0, 2]),
            ipv4: Some("172.17.0.2".parse().unwrap()),
            ipv6: None,
            mtu: 1500,
            path: "fast".into(),
            gateway: "kernel".into(),
            gateway_reason: String::new(),
            rate: "100mbit".into(),
            up: true,
            link_down: false,
            problem: None,
            counters: PortCounters { rx_frames: 5, rx_bytes: 420, ..PortCounters::default() },
        }
    }

    #[test]
    fn ports_are_listed() {
        let print = |format: &str| PORTS.print(&format.parse().unwrap(), false, &[port()]).unwrap();
        assert_eq!(
            print("table"),
            "PORT      NETWORK   CONTAINER    OWNER     INTERFACE   MAC ADDRESS         IPV4         IPV6      MTU       RATE      PATH      GATEWAY   STATE\n\
             7         bridge    container1   lab       eth0        02:42:ac:11:00:02   172.17.0.2   -         1500      100mbit   fast      kernel    up\n"
        );
        assert_eq!(print("{{.id}} {{.counters.rx_frames}}"), "7 5\n");
        assert_eq!(print("table {{.mac}}\\t{{.up}}"), "MAC ADDRESS         UP\n02:42:ac:11:00:02   true\n");
        let line = print("json");
        assert_eq!(serde_json::from_str::<Port>(&line).unwrap(), port());
        let by_socket = Port { gateway: "socket".into(), ..port() };
        for (port, end) in [
            (
                Port { up: false, problem: Some("it was moved".into()), ..port() },
                "kernel    down: it was moved",
            ),
            (Port { link_down: true, ..port() }, "kernel    no carrier"),
            (Port { gateway_reason: "slow path".into(), ..by_socket.clone() }, "socket: slow path   up"),
            (by_socket, "-         up"),
        ] {
            let table = PORTS.print(&ListFormat::Table, false, &[port]).unwrap();
            assert!(table.ends_with(&format!("fast      {end}\n")), "{table}");
        }
    }

    #[test]
    fn the_forwarding_table_is_listed() {
        let entry = |kind, age_s, container: Option<&str>, vtep: Option<std::net::IpAddr>| FdbEntry {
            network: "bridge".parse().unwrap(),
            mac: MacAddr([2; 6]),
            port: vtep.is_none().then_some(PortId(1)),
            vtep,
            container: container.map(|name| name.parse().unwrap()),
            kind,
            age_s,
        };
        let entries = [
            entry(FdbKind::Endpoint, None, Some("c1"), None),
            entry(FdbKind::Endpoint, None, Some("c2"), Some("10.8.0.2".parse().unwrap())),
            entry(FdbKind::Learned, Some(12), None, None),
        ];
        assert_eq!(
            FDB.print(&ListFormat::Table, false, &entries).unwrap(),
            "NETWORK   MAC ADDRESS         PORT      VTEP       CONTAINER   TYPE       AGE\n\
             bridge    02:02:02:02:02:02   1         -          c1          endpoint   -\n\
             bridge    02:02:02:02:02:02   -         10.8.0.2   c2          endpoint   -\n\
             bridge    02:02:02:02:02:02   1         -          -           learned    12 s\n"
        );
    }

    #[test]
    fn stats_show_totals_drops_and_ports() {
        let stats = Stats {
            uptime_s: 7200,
            traffic: TrafficStats { rx_frames: 9, ..TrafficStats::default() },
            gateway: GatewayStats { present_flows: 3, sent_bytes: 70, ..GatewayStats::default() },
            drops: [("hairpin".into(), 3), ("runt".into(), 0)].into(),
            ..Stats::default()
        };
        let report = Report { stats, by_port: vec![port()] };
        let reason = |reason: &str, frames| DropTotal {
            reason: reason.into(),
            frames,
            cause: "It would go back.".into(),
            remedy: String::new(),
        };
        let reasons = [reason("hairpin", 3), reason("runt", 0)];
        let text = tables(&report, &reasons, false);
        for line in [
            "Uptime:               2 hours\n",
            "\nreceived   9         0\n",
            "\nhairpin           3         It would go back.\n",
            "\nflows open   3         -\n",
            "\nsent         -         70\n",
        ] {
            assert!(text.contains(line), "{line:?} is not in\n{text}");
        }
        assert!(text.ends_with("\n7         container1   bridge    5           420\n"), "{text}");
        assert!(!text.contains("runt") && !text.contains("TUNNELS"), "{text}");
        let all = tables(&report, &reasons, true);
        assert!(all.contains("\nrunt ") && all.contains("TUNNELS") && all.contains("TX DROPPED"), "{all}");
        let template: Template = "{{.drops.hairpin}} {{len .by_port}}".parse().unwrap();
        assert_eq!(template.render(&Value::of(&report).unwrap()).as_deref(), Ok("3 1"));
    }
}
