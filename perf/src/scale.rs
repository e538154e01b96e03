//! Measures how the costs of real daemons grow with the numbers of nodes and endpoints.
//!
//! Each cluster has three voters with slow disks and one node behind NAT, and each node has an idle container in an encrypted network.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use vswitch_tests::cluster::daemon;
use vswitch_tests::nat::Router;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

use crate::machine::cpu_s_in;
use crate::report::publish;
use crate::report::table::Table;

const VOTERS: usize = 3;
/// Time after which the connections of the setup have been closed.
const SETTLING: Duration = Duration::from_secs(60);
const MONTH_S: f64 = 30.0 * 86_400.0;
/// Number of endpoints over which the cost of one more is averaged.
const BATCH: u32 = 100;

#[derive(Debug, Clone, clap::Args)]
pub struct ScaleArgs {
    /// Sizes of the clusters [default: 5,50 unless --endpoints is given]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(5..=250))]
    nodes: Vec<u32>,
    /// Numbers of endpoints on one host, in ascending order [default: 100,1000,5000 unless --nodes is given]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=8000))]
    endpoints: Vec<u32>,
    /// Seconds for which the traffic of the idle node behind NAT is counted
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u64).range(1..))]
    idle_s: u64,
    /// Directory in which the results are stored for `publish`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
}

pub fn run(args: &ScaleArgs) -> anyhow::Result<()> {
    let (nodes, endpoints) = match (&args.nodes[..], &args.endpoints[..]) {
        ([], []) => (&[5, 50][..], &[100, 1000, 5000][..]),
        given => given,
    };
    ensure!(
        endpoints.is_sorted_by(|a, b| a + BATCH <= *b),
        "--endpoints must rise by at least {BATCH} each time"
    );

    if !nodes.is_empty() {
        let head =
            ["Nodes", "Joining at once, s", "Idle home, GB a month", "`cluster health`, MB", "`doctor`, MB"];
        let mut table = Table::new(head);
        for count in nodes {
            table.push(measure_nodes(*count as usize, Duration::from_secs(args.idle_s))?);
        }
        publish::save(&table, &args.out, "scale-nodes")?;
    }

    if !endpoints.is_empty() {
        publish::save(&measure_endpoints(endpoints)?, &args.out, "scale-endpoints")?;
    }

    Ok(())
}

fn measure_nodes(count: usize, idle: Duration) -> anyhow::Result<Vec<String>> {
    eprintln!("{count} nodes: joining");
    let mut cluster = Cluster::without_daemons();
    let servers = count - 1;
    for index in 0..servers {
        cluster.labs.push(daemon(cluster.plug_among(index, count), index, &[]));
    }

    cluster.labs[..VOTERS].iter_mut().for_each(Lab::restart_with_slow_disk);
    cluster.labs[0].ok(&["cluster", "init"]);
    (1..VOTERS).for_each(|index| cluster.join(index));

    let begun = Instant::now();
    for joined in cluster.join_at_once(VOTERS) {
        ensure!(
            joined.code == 0 && !joined.stderr.contains("NAT"),
            "a node has not joined properly: {joined:?}"
        );
    }
    let joining = begun.elapsed();

    let router = Router::on(cluster.plug_among(servers, count), 1, "");
    cluster.labs.push(Lab::with(router.add_host(10), &["--node-name=home"]));
    cluster.join_at_once(servers);
    cluster.wait_until_settled();

    let first = &cluster.labs[0];
    first.ok_again(&[
        "network",
        "create",
        "-d",
        "overlay",
        "-o",
        "encrypted",
        "--subnet=10.99.0.0/16",
        "blue",
    ]);
    cluster.wait_until_equal();

    for (index, lab) in cluster.labs.iter().enumerate() {
        lab.ok_again(&["run", "-d", &format!("--name=c{index}"), "--net=blue", "sleep", "100000"]);
    }
    cluster.labs[servers].wait_until_reaches(&format!("c{servers}"), &format!("c{}", servers - 1));

    eprintln!("{count} nodes: idling");
    sleep(SETTLING);
    let at_home = bytes_during(&router.host, "u0/statistics/?x_bytes", || sleep(idle))?;

    let megabytes = |command: &[&str]| {
        let run = || _ = wait_until("the check passes", || first.ctl(command), |shown| shown.code == 0);
        // The first run opens the connections.
        run();
        bytes_during(cluster.fabric(), "port*/statistics/rx_bytes", run)
            .map(|bytes| format!("{:.2}", bytes / 1e6))
    };

    Ok(vec![
        count.to_string(),
        format!("{:.1}", joining.as_secs_f64()),
        format!("{:.2}", at_home / idle.as_secs_f64() * MONTH_S / 1e9),
        megabytes(&["cluster", "health"])?,
        megabytes(&["doctor"])?,
    ])
}

/// Returns by how much the sum of some interface counters grows while `work` runs.
fn bytes_during(host: &Host, counters: &str, work: impl FnOnce()) -> anyhow::Result<f64> {
    let read = || {
        host.sh(&format!("cat /sys/class/net/{counters}"))
            .lines()
            .map(str::parse::<f64>)
            .sum::<Result<f64, _>>()
    };
    let before = read().context("cannot read the interface counters")?;
    work();
    Ok(read()? - before)
}

fn measure_endpoints(counts: &[u32]) -> anyhow::Result<Table> {
    let cluster = Cluster::joined(2);
    let host = &cluster.labs[0];
    let peer = &cluster.labs[1];
    host.ok_again(&["network", "create", "-d", "overlay", "--subnet=10.99.0.0/16", "net"]);
    cluster.wait_until_equal();
    peer.run_idle("peer", &["--net=net"]);

    let add = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            host.sh(&format!("ip netns add n{number}"));
            let name = format!("--name=c{number}");
            let netns = format!("--netns=/run/netns/n{number}");
            host.ok_again(&["adopt", &name, "--net=net", &netns]);
        }
    };

    let of = |lab: &Lab| cpu_s_in(&lab.sh(&format!("cat /proc/{}/stat", lab.daemon_pid())));
    let cpu_s = || anyhow::Ok([of(host)?, of(peer)?]);

    let mut table = Table::new(["Endpoints", "CPU time for one more, ms", "On a peer, ms"]);
    let mut added = 0;
    for &count in counts {
        eprintln!("{count} endpoints");
        add(added..count);
        added = count + BATCH;

        let before = cpu_s()?;
        add(count..added);
        let each =
            cpu_s()?.into_iter().zip(before).map(|(after, before)| (after - before) * 1e3 / f64::from(BATCH));
        table.push(
            [count.to_string()].into_iter().chain(each.map(|ms| format!("{ms:.1}"))).collect::<Vec<_>>(),
        );
    }

    Ok(table)
}
