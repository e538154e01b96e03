//! Random faults in a cluster of real daemons. `FAULTS_SEED` selects the first seed.

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use vswitch_tests::cluster::address;
use vswitch_tests::wait::wait_until;

use super::site::Network::{self, Plain, Secret};
use super::site::{STATEFUL, Site, assert_flowing};
use crate::encryption::filter_input;
use crate::home_routers::wait_for_traffic;

const HOSTS: usize = 4;
/// The hosts below this number also use the unencrypted network.
const SERVERS: usize = 2;
/// The host whose firewall normally accepts only replies.
const FIREWALLED: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    DropTcp,
    /// Drops the UDP port of a network.
    DropUdp(Network),
    /// Drops all packets from this host.
    DropFrom(usize),
    CloseFirewall,
    OpenFirewall,
    OpenOnlyTcp,
    Unplug,
    /// Unplugs the host, and restarts its daemon meanwhile.
    RestartAlone,
}

impl Fault {
    fn draw(random: &mut StdRng, host: usize) -> Fault {
        match random.random_range(0..8) {
            0 | 1 if host == FIREWALLED => Fault::OpenFirewall,
            2 if host == FIREWALLED => Fault::OpenOnlyTcp,
            0 | 1 => Fault::DropTcp,
            2 => Fault::CloseFirewall,
            3 => Fault::DropUdp(Plain),
            4 => Fault::DropUdp(Secret),
            5 => Fault::DropFrom((host + random.random_range(1..HOSTS)) % HOSTS),
            6 => Fault::Unplug,
            _ => Fault::RestartAlone,
        }
    }

    fn rules(self, usual: &str) -> String {
        match self {
            Fault::DropTcp => format!("tcp dport 7946 drop; {usual}"),
            Fault::DropUdp(Plain) => format!("udp dport 4789 drop; {usual}"),
            Fault::DropUdp(Secret) => format!("udp dport 7946 drop; {usual}"),
            Fault::DropFrom(other) => format!("ip saddr {} drop; {usual}", address(other)),
            Fault::CloseFirewall => STATEFUL.into(),
            Fault::OpenFirewall => String::new(),
            Fault::OpenOnlyTcp => format!("tcp dport 7946 accept; {usual}"),
            Fault::Unplug | Fault::RestartAlone => usual.into(),
        }
    }

    /// Whether all UDP packets of a network still pass.
    fn spares(self, network: Network) -> bool {
        match self {
            Fault::DropTcp | Fault::OpenFirewall | Fault::OpenOnlyTcp => true,
            Fault::DropUdp(dropped) => dropped != network,
            _ => false,
        }
    }

    /// Whether the faulty host has no path to any other host in a network.
    fn isolates(self, network: Network) -> bool {
        match self {
            Fault::Unplug | Fault::RestartAlone => true,
            Fault::DropUdp(dropped) => dropped == network,
            Fault::CloseFirewall => network == Plain,
            Fault::DropFrom(other) => network == Plain && other < SERVERS,
            _ => false,
        }
    }
}

struct Trial {
    site: Site,
    /// A socket in each replica of each network.
    networks: [(Network, Vec<UdpSocket>); 2],
}

impl Trial {
    fn new() -> Trial {
        let mut site = Site::new(FIREWALLED - 1);
        let host = site.cluster.plug(FIREWALLED);
        filter_input(&host, STATEFUL);
        site.join(host);

        let networks = [(Plain, SERVERS), (Secret, HOSTS)].map(|(network, hosts)| {
            (network, (0..hosts).map(|host| site.run_replica(host, network)).collect())
        });
        let trial = Trial { site, networks };
        trial.wait_for_no_trace();
        trial
    }

    fn play(&mut self, seed: u64, seconds_max: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let host = random.random_range(0..HOSTS);
        let fault = Fault::draw(&mut random, host);
        let seconds = random.random_range(1..=seconds_max);
        println!("seed {seed}: {fault:?} on host{host} for {seconds} s");

        let usual = if host == FIREWALLED { STATEFUL } else { "" };
        filter_input(self.site.lab(host), &fault.rules(usual));
        self.site.cluster.set_cable(host, !matches!(fault, Fault::Unplug | Fault::RestartAlone));
        if fault == Fault::RestartAlone {
            self.site.restart(host);
        }
        self.check_spared(fault, seconds);
        self.check_replicas(fault, host);

        filter_input(self.site.lab(host), usual);
        self.site.cluster.set_cable(host, true);
        self.check_spared(fault, seconds_max / 4);
        self.wait_for_no_trace();
    }

    /// Rules 1 and 2: frames keep flowing if the fault does not drop them.
    fn check_spared(&self, fault: Fault, seconds: u64) {
        for _ in 0..2 * seconds {
            for (_, sockets) in self.networks.iter().filter(|(network, _)| fault.spares(*network)) {
                assert_flowing(sockets);
            }
            sleep(Duration::from_millis(500));
        }
    }

    /// Rules 4 and 5: exactly the replicas that frames reach get clients, and the others are reported.
    fn check_replicas(&self, fault: Fault, host: usize) {
        for (network, sockets) in &self.networks {
            let hosts: Vec<usize> =
                (0..sockets.len()).filter(|at| *at != host || !fault.isolates(*network)).collect();
            for &client in &hosts {
                self.site.wait_for_replicas(client, *network, &hosts);
            }

            let reached: Vec<UdpSocket> = hosts.iter().map(|at| sockets[*at].try_clone().unwrap()).collect();
            wait_for_traffic(&reached, "the fault");
            if hosts.len() < sockets.len() {
                let warning = format!("the replicas on host{host}, because");
                wait_until(
                    &warning,
                    || self.site.lab(hosts[0]).ctl(&["cluster", "health"]).stdout,
                    |shown| shown.contains(&warning),
                );
            }
        }
    }

    /// Rule 3.
    fn wait_for_no_trace(&self) {
        for (network, sockets) in &self.networks {
            let hosts: Vec<usize> = (0..sockets.len()).collect();
            for &client in &hosts {
                self.site.wait_for_replicas(client, *network, &hosts);
            }
            wait_for_traffic(sockets, "the repair");
        }

        for host in 1..FIREWALLED {
            self.site.wait_for_address(host, &format!("{}:7946", address(host)), &[]);
        }
        self.site.wait_for_address(FIREWALLED, "behind NAT", &[]);
        self.site.wait_for_no_trace();
    }
}

fn number_from(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the variable holds a number"))
}

#[test]
fn short_faults_break_no_rule() {
    let first = number_from("FAULTS_SEED").unwrap_or(0);
    let mut trial = Trial::new();
    for seed in first..first + 2 {
        trial.play(seed, 8);
    }
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_new_seeds() {
    let mut seed = number_from("FAULTS_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let end = Instant::now() + Duration::from_secs(number_from("SOAK_SECONDS").unwrap_or(600));

    let mut trial = Trial::new();
    while Instant::now() < end {
        trial.play(seed, 70);
        seed += 1;
    }
}
