//! Faults of daemons and of the network between the hosts.

use vswitch_tests::Cluster;

use super::hosts::HostId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The daemon is stopped with SIGTERM.
    Terminate(HostId),
    /// The daemon is killed with SIGKILL.
    Kill(HostId),
    /// The daemon is suspended with SIGSTOP.
    Pause(HostId),
    /// The host's interface loses its carrier.
    Unplug(HostId),
    /// All frames to and from the host are lost, and its interface keeps its carrier.
    Isolate(HostId),
    /// Two hosts cannot reach each other, but both reach the third.
    Split(HostId, HostId),
}

impl Fault {
    pub fn affects(self, host: HostId) -> bool {
        match self {
            Fault::Terminate(one)
            | Fault::Kill(one)
            | Fault::Pause(one)
            | Fault::Unplug(one)
            | Fault::Isolate(one) => one == host,
            Fault::Split(one, other) => one == host || other == host,
        }
    }

    pub fn stops_daemon(self, host: HostId) -> bool {
        self.affects(host) && matches!(self, Fault::Terminate(_) | Fault::Kill(_) | Fault::Pause(_))
    }

    pub fn inject(self, cluster: &mut Cluster) {
        match self {
            Fault::Terminate(host) => assert_eq!(cluster.labs[host].term(), 0, "the daemon's exit code"),
            Fault::Kill(host) => cluster.labs[host].kill9(),
            Fault::Pause(host) => cluster.labs[host].pause(),
            Fault::Unplug(host) => cluster.set_cable(host, false),
            Fault::Isolate(host) => configure_ports(cluster, &[host], "nomaster"),
            Fault::Split(one, other) => {
                configure_ports(cluster, &[one, other], "type bridge_slave isolated on");
            }
        }
    }

    pub fn heal(self, cluster: &mut Cluster) {
        match self {
            Fault::Terminate(host) | Fault::Kill(host) => cluster.labs[host].start(),
            Fault::Pause(host) => cluster.labs[host].resume(),
            Fault::Unplug(host) => cluster.set_cable(host, true),
            Fault::Isolate(host) => configure_ports(cluster, &[host], "master bridge0"),
            Fault::Split(one, other) => {
                configure_ports(cluster, &[one, other], "type bridge_slave isolated off");
            }
        }
    }
}

/// Changes the ports of the LAN's switch to which these hosts are connected.
fn configure_ports(cluster: &Cluster, hosts: &[HostId], setting: &str) {
    for host in hosts {
        cluster.fabric().sh(&format!("ip link set port{host} {setting}"));
    }
}
