//! A cluster of voters and learners, whose containers are replicas of `web`.
//!
//! If `TEST_PREVIOUS_PROGRAMS` is set, the nodes run those programs, which shows how an earlier release fares in the same scenario.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::ensure;
use vswitch_tests::process::Output;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Endpoint, Host, Lab};

use crate::combination::probes;
use crate::previous_version::{PROGRAMS, Version, copy_previous_programs, replace_programs};

/// A firewall that accepts only replies.
pub const STATEFUL: &str = "iif lo accept; ct state established,related accept; drop;";

/// Time after which a datagram counts as lost.
const LOSS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    Plain = 1,
    Secret = 2,
}

impl Network {
    fn name(self) -> &'static str {
        match self {
            Network::Plain => "plain",
            Network::Secret => "secret",
        }
    }

    fn address(self, host: usize) -> IpAddr {
        Ipv4Addr::new(10, 50, self as u8, 10 + host as u8).into()
    }

    fn container(self, host: usize) -> String {
        format!("{}{host}", self.name())
    }
}

pub struct Site {
    pub cluster: Cluster,
}

impl Site {
    /// Creates the voter, both networks and this many learners.
    pub fn new(learners: usize) -> Site {
        let mut site = Site { cluster: Cluster::without_daemons() };
        site.start_daemon(site.cluster.plug(0));
        site.lab(0).ok(&["cluster", "init"]);
        site.lab(0).ok(&["network", "create", "-d", "overlay", "--subnet=10.50.1.0/24", "plain"]);
        site.lab(0).ok(&[
            "network",
            "create",
            "-d",
            "overlay",
            "--subnet=10.50.2.0/24",
            "-o",
            "encrypted",
            "secret",
        ]);

        for index in 1..=learners {
            site.join(site.cluster.plug(index));
        }
        site
    }

    /// Creates this many voters, and both networks.
    pub fn with_voters(voters: usize) -> Site {
        let mut site = Site::new(0);
        for index in 1..voters {
            site.start_daemon(site.cluster.plug(index));
            site.cluster.join(index);
        }
        site.cluster.wait_until_settled();
        site
    }

    /// Gives a host a default route on which nothing answers, as the internet does for private addresses.
    pub fn add_uplink(&self, host: usize) {
        self.lab(host).sh(
            "ip neighbor add 10.8.0.254 lladdr 02:00:00:00:00:fe dev u0; ip route add default via 10.8.0.254",
        );
    }

    fn start_daemon(&mut self, host: Host) {
        if std::env::var_os(PROGRAMS).is_some() {
            copy_previous_programs(&host);
            replace_programs(&host, Version::Previous);
        }

        let index = self.cluster.labs.len();
        let ports = if index.is_multiple_of(2) { "--ports=auto" } else { "--ports=tap" };
        self.cluster.labs.push(Lab::with(host, &[&format!("--node-name=host{index}"), ports]));
    }

    pub fn join(&mut self, host: Host) {
        self.join_all([host]);
    }

    /// Joins several learners at the same time.
    pub fn join_all(&mut self, hosts: impl IntoIterator<Item = Host>) {
        let first = self.cluster.labs.len();
        hosts.into_iter().for_each(|host| self.start_daemon(host));

        let joined = self.cluster.join_at_once(first);
        assert!(joined.iter().all(|output| output.code == 0), "{joined:?}");
        self.cluster.wait_until_settled();
    }

    pub fn lab(&self, host: usize) -> &Lab {
        &self.cluster.labs[host]
    }

    pub fn restart(&mut self, host: usize) {
        self.cluster.labs[host].kill9();
        self.cluster.labs[host].start();
    }

    /// Starts a replica, and returns a socket in it.
    pub fn run_replica(&self, host: usize, network: Network) -> UdpSocket {
        let name = network.container(host);
        let address = network.address(host).to_string();
        self.lab(host).run_idle(&name, &["--net", network.name(), "--ip", &address, "--network-alias=web"]);
        Endpoint::new(self.lab(host), &name, network.name()).udp(false)
    }

    /// Sends full-size TCP segments between two replicas.
    pub fn transfer(&self, from: usize, to: usize, network: Network) {
        let names = [from, to].map(|host| network.container(host));
        let receiver = Endpoint::new(self.lab(to), &names[1], network.name());
        Endpoint::new(self.lab(from), &names[0], network.name()).transfer(receiver, false, 1 << 20);
    }

    /// Waits until `web` leads to the replicas on these hosts. The client sends only to the addresses that DNS gives it.
    pub fn wait_for_replicas(&self, client: usize, network: Network, hosts: &[usize]) {
        let netns = self.lab(client).netns(&network.container(client));
        let gateway = Ipv4Addr::new(10, 50, network as u8, 1).into();
        let expected: BTreeSet<IpAddr> = hosts.iter().map(|host| network.address(*host)).collect();

        let begun = Instant::now();
        eventually(&format!("host{client} resolves web to {expected:?}"), || {
            let found = probes::resolve(&netns, gateway, "web", false)?;
            for replica in &found {
                probes::send_note(&netns, Ipv4Addr::UNSPECIFIED.into(), *replica, "client");
            }
            ensure!(found == expected, "{found:?}");
            Ok(())
        });
        println!("host{client} found {hosts:?} in {} after {:.1?}", network.name(), begun.elapsed());
    }

    /// Returns the address that one node shows for another.
    pub fn shown_address(&self, on: usize, of: usize) -> String {
        let listed = self.lab(on).ctl(&["node", "ls", "--format={{.Hostname}} {{.Address}}"]).stdout;
        listed.lines().find_map(|line| line.strip_prefix(&format!("host{of} "))).unwrap_or_default().into()
    }

    /// Waits until the first voter shows an address for a node. Meanwhile, no datagram between the sockets may be lost.
    pub fn wait_for_address(&self, of: usize, address: &str, sockets: &[UdpSocket]) {
        let look = || {
            assert_flowing(sockets);
            self.shown_address(0, of)
        };
        wait_until(&format!("host{of} is {address}"), look, |shown| shown == address);
    }

    pub fn wait_for_no_trace(&self) {
        let is_clean = |shown: &Output| {
            shown.code == 0 && !["avoid", "UDP port"].iter().any(|word| shown.stdout.contains(word))
        };
        wait_until("health is good", || self.lab(0).ctl(&["cluster", "health"]), is_clean);
    }
}

/// Checks that datagrams pass between all sockets. A change of a NAT flag replaces the node's tunnel address, which can lose the one
/// datagram of that moment.
pub fn assert_flowing(sockets: &[UdpSocket]) {
    for from in sockets {
        for to in sockets.iter().filter(|to| !std::ptr::eq(*to, from)) {
            assert!(arrives(from, to), "{from:?} does not reach {to:?}");
        }
    }
}

fn arrives(from: &UdpSocket, to: &UdpSocket) -> bool {
    let payload = rand::random::<u64>().to_be_bytes();
    let mut buffer = [0; 8];
    for timeout in [Duration::from_secs(1), LOSS_TIMEOUT] {
        from.send_to(&payload, to.local_addr().unwrap()).unwrap();
        to.set_read_timeout(Some(timeout)).unwrap();
        while to.recv(&mut buffer).is_ok() {
            if buffer == payload {
                return true;
            }
        }
    }
    false
}
