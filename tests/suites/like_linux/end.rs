//! The network namespace of a client or a server.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::LinkAddr;
use vswitch_sys::netns::NetNs;
use vswitch_tests::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use vswitch_tests::process::Output;

pub struct End {
    ns: NetNs,
    /// The IPv4 and the IPv6 address.
    pub addresses: [IpAddr; 2],
    /// The index and the MAC address of the interface.
    pub interface: LinkAddr,
}

/// The kernel's counts of events that reveal reordering.
#[derive(Default)]
pub struct Counters {
    pub failed_reassemblies: u64,
    pub out_of_order_segments: u64,
}

impl End {
    pub fn new(netns: &Path, interface: &str, addresses: [IpAddr; 2]) -> End {
        set_neighbor_patience(netns, PATIENT_NEIGHBOR_S);
        let ns = NetNs::open(netns).unwrap();
        let interface = ns.run(|| {
            set_sysctls(interface);
            let mut entries = getifaddrs().unwrap().filter(|entry| entry.interface_name == interface);
            entries.find_map(|entry| entry.address?.as_link_addr().copied()).unwrap()
        });
        End { interface: interface.unwrap(), ns, addresses }
    }

    pub fn address(&self, is_ipv6: bool) -> IpAddr {
        self.addresses[usize::from(is_ipv6)]
    }

    pub fn inside<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        self.ns.run(action).unwrap()
    }

    /// Runs a command whose words are separated by spaces.
    pub fn run(&self, line: &str) -> Output {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap());
        command.args(words);
        self.inside(|| Output::of(command, b""))
    }

    pub fn add_counters_to(&self, counters: &mut Counters) {
        let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap();
        let [snmp, snmp6, netstat] = self.inside(|| ["snmp", "snmp6", "netstat"].map(read));

        let ipv6_failures = snmp6.lines().find_map(|line| line.strip_prefix("Ip6ReasmFails")).unwrap();
        counters.failed_reassemblies +=
            column(&snmp, "ReasmFails") + ipv6_failures.trim().parse::<u64>().unwrap();
        counters.out_of_order_segments += column(&netstat, "TCPOFOQueue");
    }
}

/// Allows ping sockets and ECN, and turns off the behavior that depends on timing.
fn set_sysctls(interface: &str) {
    let set = |name: &str, value: &str| fs::write(format!("/proc/sys/net/{name}"), value);
    set("ipv4/ping_group_range", "0 0").unwrap();
    set("ipv4/tcp_ecn", "1").unwrap();
    set("ipv4/icmp_ratemask", "0").unwrap();
    set("ipv6/icmp/ratemask", "\n").unwrap();
    for family in ["ipv4", "ipv6"] {
        set(&format!("{family}/neigh/{interface}/delay_first_probe_time"), "3600").unwrap();
    }

    // A retransmission timeout would give a connection another hash, and so another queue. This sysctl needs Linux 5.18.
    let _ = set("core/txrehash", "0");
}

/// Reads a number from a table whose first line has the names and whose second line has the values.
fn column(table: &str, name: &str) -> u64 {
    let mut rows = table.lines().map(str::split_whitespace);
    let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
    columns.find(|(heading, _)| *heading == name).unwrap().1.parse().unwrap()
}
