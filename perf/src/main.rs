//! `vswitch-perf`: measures vswitch and compares it with other virtual switches.
//!
//! A *peer* is a switch or gateway under test, including vswitch itself. A *station* is a network namespace that sends or
//! receives the test traffic.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`run`] | A complete benchmark run |
//! | [`cluster`] | Benchmarks of the replicated control plane |
//! | [`scale`] | The costs of many nodes and endpoints |
//! | [`lifecycle`] | The time to start and remove containers and labs, compared with Docker |
//! | [`captures`] | The effect of a packet capture on throughput |
//! | [`encryption`] | An encrypted overlay network compared with other tunnels |
//! | [`internet`] | A cluster-wide port over internet links, compared with wireguard-go |
//! | [`vhost`] | vhost-user ports compared with Open vSwitch and DPDK |
//! | [`labs`] | A chain of routers, and pings beside bulk traffic |
//! | [`applications`] | Request rates of redis and nginx |
//! | [`lan`] | A network with a parent interface compared with macvlan |
//! | [`fairness`] | The effect of a container at full load on others |
//! | [`impairments`] | The accuracy of configured delay, rate and loss |
//! | [`mod@compare`] | Comparison of two runs |
//! | [`builds`] | Comparison of two builds in alternating samples |
//! | [`peers`] | The switches, each set up in its own namespaces |
//! | [`measure`] | The measurements taken on each switch |
//! | [`probe`] | Traffic generators and the bare forwarder, run inside the namespaces |
//! | [`guests`] | Light vhost-user guests |
//! | [`lab`] | Namespaces and processes that cannot outlive the benchmark |
//! | [`machine`] | CPU, memory and interface statistics from `/proc` |
//! | [`metric`], [`results`], [`record`], [`stats`] | Metrics, samples and their summary |
//! | [`goals`] | Warnings about ratios that miss their goals |
//! | [`report`] | Markdown, charts and HTML |
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use report::publish::Scope;
use results::Results;

mod applications;
mod builds;
mod captures;
mod closeness;
mod cluster;
mod compare;
mod encryption;
mod fairness;
mod goals;
mod guests;
mod impairments;
mod internet;
mod lab;
mod labs;
mod lan;
mod lifecycle;
mod machine;
mod measure;
mod metric;
mod peers;
mod probe;
mod record;
mod report;
mod results;
mod run;
mod scale;
mod stats;
mod stop;
mod vhost;

#[derive(Debug, Parser)]
#[command(version, about = "Measures vswitch and compares it with other virtual switches")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure switches side by side and write a report (needs root)
    #[command(after_help = "Example: vswitch-perf run --peers vswitch,bridge,bare --out before")]
    Run(run::Run),
    /// Compare a run with an earlier one
    #[command(after_help = "Example: vswitch-perf compare before after")]
    Compare {
        /// Earlier results.json, or its directory
        before: PathBuf,
        /// Later results.json, or its directory
        after: PathBuf,
        /// Exit with status 1 if any result is worse
        #[arg(long)]
        strict: bool,
    },
    /// Measure two builds in alternating samples, and exit with status 1 if the later one is slower (needs root)
    #[command(
        after_help = "Example: vswitch-perf compare-builds /usr/local/bin --only tap-tcp,encrypted-tcp"
    )]
    CompareBuilds(builds::Builds),
    /// Update the marked tables and the charts in a Markdown document with a run's results
    #[command(after_help = "Example: vswitch-perf publish bench-out docs/performance.md")]
    Publish {
        /// Output directory of the run
        results: PathBuf,
        document: PathBuf,
        /// Another document, which gets only the summary table
        #[arg(long, value_name = "FILE")]
        readme: Option<PathBuf>,
        /// Publish even if the hypervisor stole more than 5% of the CPU time
        #[arg(long)]
        force: bool,
        /// The run has only some of the tables; describe it below each of them, and keep the page's description of the full run
        #[arg(long)]
        partial: bool,
    },
    /// Measure the cluster's control plane, with three nodes on loopback and with simulated nodes
    #[command(after_help = "Example: vswitch-perf cluster --suite quick --only commit,failover")]
    Cluster(cluster::Cluster),
    /// Measure how traffic and CPU time grow with the numbers of nodes and endpoints (needs root)
    #[command(after_help = "Example: vswitch-perf scale --nodes 5,50,200")]
    Scale(scale::ScaleArgs),
    /// Measure how long containers and labs take to start and to end, compared with Docker (needs root)
    #[command(after_help = "Example: vswitch-perf lifecycle --only run,containers --rounds 9")]
    Lifecycle(lifecycle::Lifecycle),
    /// Measure how much a container at full load slows down others, for each kind of attack (needs root)
    #[command(after_help = "Example: vswitch-perf fairness --only segments,broadcast")]
    Fairness(fairness::Fairness),
    /// Measure how much a packet capture reduces throughput between containers (needs root)
    #[command(after_help = "Example: vswitch-perf captures --repeats 5")]
    Captures(captures::Captures),
    /// Measure the accuracy of delay, rate and loss, compared with VDE's wirefilter (needs root)
    #[command(after_help = "Example: vswitch-perf impairments --rounds 3")]
    Impairments(impairments::Impairments),
    /// Measure a chain of routers, and the latency of pings beside bulk traffic (needs root)
    #[command(after_help = "Example: vswitch-perf labs --groups chain --daemons rootless --only tcp1,ping")]
    Labs(labs::Labs),
    /// Measure redis and nginx on one host, through a published port and between hosts (needs root)
    #[command(after_help = "Example: vswitch-perf applications --groups published --only redis1,nginx-close")]
    Applications(applications::Applications),
    /// Compare a network that has a parent interface with the kernel's macvlan driver (needs root)
    #[command(after_help = "Example: vswitch-perf lan --rounds 3")]
    Lan(lan::Lan),
    /// Compare an encrypted overlay network with wireguard-go, Nebula and unencrypted VXLAN (needs root)
    #[command(after_help = "Example: vswitch-perf encryption --rounds 3")]
    Encryption(encryption::Encryption),
    /// Compare nodes behind NAT, with and without a relay, with port forwarding (needs root)
    #[command(after_help = "Example: vswitch-perf nat --rounds 3")]
    Nat(encryption::Encryption),
    /// Compare a cluster-wide port with wireguard-go and DNAT, over emulated internet links (needs root)
    #[command(after_help = "Example: vswitch-perf internet --rounds 3")]
    Internet(internet::InternetArgs),
    /// Compare vhost-user ports with Open vSwitch with DPDK, and with DPDK's vhost driver (needs root)
    #[command(after_help = "Example: vswitch-perf vhost --peers vswitch,ovs --only 64,1500 --rounds 3")]
    Vhost(vhost::Vhost),
    /// Compare the frame rate between guests on two hosts with Open vSwitch with AF_XDP (needs root)
    #[command(after_help = "Example: vswitch-perf uplink --peers vxlan,ovs-vxlan --only 64-flows --rounds 3")]
    Uplink(vhost::Vhost),
    #[command(hide = true)]
    Member(cluster::member::MemberArgs),
    #[command(hide = true)]
    Inside(lab::inside::Inside),
    #[command(hide = true)]
    Hold { count: usize },
    #[command(hide = true)]
    Bare(probe::bare::Bare),
    #[command(hide = true)]
    Blast(probe::blast::Blast),
    #[command(hide = true)]
    Ping(probe::ping::Ping),
    #[command(hide = true)]
    Serve,
    #[command(hide = true)]
    Visit(probe::visit::Visit),
}

fn main() -> ExitCode {
    match act(Cli::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) if error.is::<stop::Stopped>() => {
            eprintln!("vswitch-perf: {error}");
            ExitCode::from(130)
        }
        Err(error) => {
            eprintln!("vswitch-perf: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the command and returns whether it succeeded.
fn act(command: Command) -> anyhow::Result<bool> {
    match command {
        Command::Run(args) => {
            stop::watch()?;
            return run::run(&args);
        }
        Command::Compare { before, after, strict } => return compare(&before, &after, strict),
        Command::CompareBuilds(args) => {
            stop::watch()?;
            return builds::run(&args);
        }
        Command::Publish { results, document, readme, force, partial } => {
            if !force {
                report::publish::check_steal(&results)?;
            }
            let scope = if partial { Scope::Partial } else { Scope::Full };
            report::publish::publish(&results, &document, readme.as_deref(), scope)
        }
        Command::Cluster(args) => {
            stop::watch()?;
            return cluster::run(&args);
        }
        Command::Fairness(args) => return fairness::run(&args),
        Command::Captures(args) => captures::run(&args),
        Command::Impairments(args) => impairments::run(&args),
        Command::Internet(args) => internet::run(&args),
        Command::Scale(args) => scale::run(&args),
        Command::Lifecycle(args) => {
            stop::watch()?;
            lifecycle::run(&args)
        }
        Command::Labs(args) => {
            stop::watch()?;
            return labs::run(&args);
        }
        Command::Applications(args) => {
            stop::watch()?;
            return applications::run(&args);
        }
        Command::Lan(args) => {
            stop::watch()?;
            return lan::run(&args);
        }
        Command::Encryption(args) => {
            stop::watch()?;
            return encryption::run(&encryption::TUNNELS, &args);
        }
        Command::Nat(args) => {
            stop::watch()?;
            return encryption::run(&encryption::NAT, &args);
        }
        Command::Vhost(args) => {
            stop::watch()?;
            vhost::run(&vhost::ONE_HOST, &args)
        }
        Command::Uplink(args) => {
            stop::watch()?;
            vhost::run(&vhost::TWO_HOSTS, &args)
        }
        Command::Member(args) => cluster::member::run(&args),
        Command::Inside(args) => lab::inside::become_command(args),
        Command::Hold { count } => lab::inside::hold(count),
        Command::Bare(args) => probe::bare::run(&args),
        Command::Blast(args) => probe::blast::run(&args),
        Command::Ping(args) => probe::ping::run(&args),
        Command::Serve => probe::serve::run(),
        Command::Visit(args) => probe::visit::run(&args),
    }?;
    Ok(true)
}

fn compare(before: &Path, after: &Path, strict: bool) -> anyhow::Result<bool> {
    let before = load(before)?;
    let after = load(after)?;
    if before.machine.cpu != after.machine.cpu || before.machine.kernel != after.machine.kernel {
        eprintln!("warning: the two runs come from different machines or kernels");
    }

    let rows = compare::compare(&before, &after);
    anyhow::ensure!(!rows.is_empty(), "the two runs have no metrics in common");
    print!("{}", compare::table(&rows).to_terminal());

    let count = |judgement| rows.iter().filter(|row| row.judgement == judgement).count();
    let better = count(compare::Judgement::Better);
    let worse = count(compare::Judgement::Worse);
    println!("\n{better} better, {worse} worse, {} others", rows.len() - better - worse);
    if count(compare::Judgement::Unclear) > 0 {
        eprintln!(
            "warning: an unclear result may hide a loss; `vswitch-perf compare-builds` is more precise"
        );
    }

    Ok(!strict || worse == 0)
}

fn load(path: &Path) -> anyhow::Result<Results> {
    Results::read(&if path.is_dir() { path.join("results.json") } else { path.to_owned() })
}
