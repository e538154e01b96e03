//! Compares TCP through a cluster-wide port with wireguard-go and nftables DNAT, over emulated internet links.
//!
//! A client next to a server sends to, or receives from, a home behind a router. Each tunnel has its own copy of that network. In
//! each round, all copies lose the same packets, counted from the start of the sample.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use vswitch_tests::Host;
use vswitch_tests::cluster::address;
use vswitch_tests::home::{CLIENT, Internet, PORT, SERVER, listen};
use vswitch_tests::internet::Conditions;
use vswitch_tests::lan::netns;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::run_daemons_as_user;
use vswitch_tests::wait::eventually;

use crate::goals::MissedGoals;
use crate::metric::Better;
use crate::peers::{need_program, wireguard};
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::run;
use crate::stats::Summary;

/// The vswitch configurations: title, whether the daemons are rootless, and what the server's kernel lacks.
const SWITCHES: [(&str, bool, &str); 4] = [
    ("Root", false, ""),
    ("Root, old kernel", false, "peek_offset"),
    ("Rootless", true, ""),
    ("Rootless, old kernel", true, "peek_offset"),
];

struct Link {
    title: &'static str,
    conditions: Conditions,
    /// Duration of a sample.
    seconds: u64,
    /// Whether all tunnels are measured at the same time, because they need little CPU time.
    is_concurrent: bool,
    goal: f64,
}

fn links() -> [Link; 3] {
    let lossy = Conditions { loss: 0.001, ..Conditions::new(50.0, 80) };
    let slow = Conditions { queue: Duration::from_millis(100), ..Conditions::new(12.0, 200) };
    let fast = Conditions::new(100.0, 30);
    [
        Link { title: "100 Mbit/s, 30 ms", conditions: fast, seconds: 4, is_concurrent: false, goal: 0.9 },
        Link {
            title: "50 Mbit/s, 80 ms, 0.1% loss",
            conditions: lossy,
            seconds: 12,
            is_concurrent: true,
            goal: 0.85,
        },
        Link { title: "12 Mbit/s, 200 ms", conditions: slow, seconds: 10, is_concurrent: true, goal: 0.85 },
    ]
}

#[derive(Debug, Clone, clap::Args)]
pub struct InternetArgs {
    /// Number of samples per result
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Directory in which the results are stored for `publish`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
}

/// A tunnel whose server forwards a port to the listening socket at home.
struct Tunnel {
    listener: TcpListener,
    /// The processes of wireguard-go, with their machines.
    _wireguard: Vec<(Process, Host)>,
    internet: Internet,
}

/// Measures all tunnels, and prints the throughput of wireguard-go and the ratios to it.
pub fn run(args: &InternetArgs) -> anyhow::Result<()> {
    let mut tunnels = vec![set_up_wireguard()?];
    tunnels.extend(SWITCHES.map(|(_, is_rootless, missing)| set_up_vswitch(is_rootless, missing)));

    let head = ["Link", "Direction", "wireguard-go, Mbit/s"];
    let mut table = Table::new(head.into_iter().chain(SWITCHES.map(|(title, ..)| title)));
    let mut missed = MissedGoals::default();

    for link in links() {
        for (direction, is_upload) in [("Upload", true), ("Download", false)] {
            let rounds = (0..args.rounds).map(|round| measure(&tunnels, &link, is_upload, round));
            let rounds: Vec<Vec<f64>> = rounds.collect::<anyhow::Result<_>>()?;

            let summary = |value: &dyn Fn(&Vec<f64>) -> f64| {
                Summary::of(&Vec::from_iter(rounds.iter().map(value))).context("there are no samples")
            };
            let mut row =
                vec![link.title.into(), direction.into(), number::with_spread(&summary(&|round| round[0])?)];
            for (index, (title, ..)) in SWITCHES.iter().enumerate() {
                let ratio = summary(&|round| round[1 + index] / round[0])?;
                missed.check(
                    &format!("{title} ({}, {direction})", link.title),
                    ratio.median,
                    Better::Higher,
                    link.goal,
                );
                row.push(number::ratio(&ratio));
            }

            table.push(row);
        }
    }

    missed.warn();
    publish::save(&table, &args.out, "internet")
}

/// Takes one sample of each tunnel, in Mbit/s.
fn measure(tunnels: &[Tunnel], link: &Link, is_upload: bool, round: u32) -> anyhow::Result<Vec<f64>> {
    let mut samples = vec![0.0; tunnels.len()];
    let order = Vec::from_iter(run::order(tunnels.len(), round as usize));
    for group in order.chunks(if link.is_concurrent { tunnels.len() } else { 1 }) {
        thread::scope(|scope| {
            let start = |&at: &usize| (at, scope.spawn(move || tunnels[at].sample(link, is_upload, round)));
            for (at, sampling) in Vec::from_iter(group.iter().map(start)) {
                samples[at] = sampling.join().ok().context("a sample failed")??;
            }
            anyhow::Ok(())
        })?;
    }
    eprintln!("{}, round {}: {samples:.1?}", link.title, round + 1);
    Ok(samples)
}

impl Tunnel {
    /// Returns the throughput of a new connection, including its slow start.
    fn sample(&self, link: &Link, is_upload: bool, round: u32) -> anyhow::Result<f64> {
        let conditions = Conditions { seed: round.into(), ..link.conditions };
        // Let the packets of the previous sample leave the link.
        thread::sleep(Duration::from_millis(700));
        self.internet.link.set(conditions, conditions);

        let (client, home) = self.internet.connect(&self.listener);
        let (mut sender, mut receiver) = if is_upload { (client, home) } else { (home, client) };

        let start = Instant::now();
        let duration = Duration::from_secs(link.seconds);
        // The sender ends with the reset that closing the receiver causes.
        let sending = thread::spawn(move || while sender.write_all(&[0; 1 << 16]).is_ok() {});
        let bytes = receive_until(&mut receiver, start + duration)?;
        let megabits_per_s = bytes as f64 * 8e-6 / start.elapsed().as_secs_f64();

        vswitch_sys::tcp::reset_on_close(&receiver)?;
        drop(receiver);
        sending.join().ok().context("the sender failed")?;
        Ok(megabits_per_s)
    }
}

fn receive_until(receiver: &mut TcpStream, end: Instant) -> anyhow::Result<usize> {
    let mut buffer = vec![0; 1 << 20];
    let mut bytes = 0;
    while Instant::now() < end {
        bytes += receiver.read(&mut buffer)?;
    }
    Ok(bytes)
}

fn set_up_vswitch(is_rootless: bool, missing: &str) -> Tunnel {
    let (mut internet, server, home) = Internet::new(links()[0].conditions);
    if is_rootless {
        [&server, &home].into_iter().for_each(run_daemons_as_user);
    }
    Tunnel { listener: internet.publish(server, home, missing), _wireguard: Vec::new(), internet }
}

fn set_up_wireguard() -> anyhow::Result<Tunnel> {
    let program = need_program("wireguard-go", "wireguard-go")?.display().to_string();
    let (internet, server, home) = Internet::new(links()[0].conditions);

    let mut processes = Vec::new();
    // The server learns the home's endpoint from its packets.
    let to_server =
        format!("endpoint={}:{}\npersistent_keepalive_interval=25\n", address(SERVER), wireguard::PORT);
    for (index, (host, peer)) in [(&server, ""), (&home, to_server.as_str())].into_iter().enumerate() {
        processes.push(Process::spawn(host, &[&program, "--foreground", "wg0"]));
        let control = || Ok(UnixStream::connect(host.path("/run/wireguard/wg0.sock"))?);
        wireguard::set_keys(eventually("wireguard-go listens", control), index, peer)?;
        host.sh(&format!("ip address add 10.9.0.{}/24 dev wg0; ip link set wg0 up", index + 1));
    }

    home.sh(&format!("ip route add {} dev wg0", address(CLIENT)));
    server.sh(&format!(
        "echo 1 >/proc/sys/net/ipv4/ip_forward
         nft 'table ip ports {{ chain in {{ type nat hook prerouting priority -100; tcp dport {PORT} dnat to 10.9.0.2:80; }}; }}'"
    ));

    let listener = listen(&netns(&home));
    Ok(Tunnel { listener, _wireguard: processes.into_iter().zip([server, home]).collect(), internet })
}
