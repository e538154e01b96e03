//! Everyday commands that configure a container's interface.

use super::end::End;
use super::record::Record;

/// Pairs of scripts that run before and after a flow. No recipe drops or delays the flow's packets, and each leaves the interface as
/// it was. A command may fail, for example if the kernel lacks its qdisc.
pub const RECIPES: &[(&str, &str)] = &[
    // Mininet limits a link's bandwidth like this.
    (
        "tc qdisc add dev eth0 root handle 5:0 htb default 1
         tc class add dev eth0 parent 5:0 classid 5:1 htb rate 10gbit burst 16m cburst 16m",
        "tc qdisc del dev eth0 root",
    ),
    // Pumba delays the traffic to one address like this.
    (
        "tc qdisc add dev eth0 root handle 1: prio bands 4
         tc qdisc add dev eth0 parent 1:4 handle 40: netem delay 100ms
         tc filter add dev eth0 protocol ip parent 1:0 prio 1 u32 match ip dst 192.0.2.1 flowid 1:4",
        "tc qdisc del dev eth0 root",
    ),
    (
        "tc qdisc add dev eth0 root handle 1: tbf rate 10gbit burst 16m limit 16m",
        "tc qdisc del dev eth0 root",
    ),
    (
        "tc qdisc add dev eth0 root handle 1: pfifo
         tc qdisc change dev eth0 root handle 1: pfifo limit 1000",
        "tc qdisc del dev eth0 root",
    ),
    ("tc qdisc add dev eth0 handle ffff: ingress", "tc qdisc del dev eth0 ingress"),
    ("tc qdisc add dev eth0 clsact", "tc qdisc del dev eth0 clsact"),
    ("ethtool -K eth0 tx off", "ethtool -K eth0 tx on"),
    ("ethtool -K eth0 sg off", "ethtool -K eth0 sg on"),
    ("ethtool -K eth0 tso off gso off", "ethtool -K eth0 tso on gso on"),
    ("ethtool -K eth0 gro on", "ethtool -K eth0 gro off"),
    ("ip link set eth0 promisc on allmulticast on", "ip link set eth0 promisc off allmulticast off"),
    ("ip link set eth0 gso_max_size 16000", "ip link set eth0 gso_max_size 65536"),
    ("ip link add link eth0 name child type macvlan", "ip link del child"),
    (
        "ip address add 192.0.2.2/25 dev eth0
         ip neighbor add 192.0.2.1 lladdr 02:00:00:00:00:01 dev eth0
         ip route add 192.0.2.128/25 via 192.0.2.1",
        "ip neighbor del 192.0.2.1 dev eth0
         ip route del 192.0.2.128/25
         ip address del 192.0.2.2/25 dev eth0",
    ),
];

/// Runs commands in a container, and records their exit codes and error messages.
pub fn run(container: &End, commands: &[String], record: &mut Record) {
    for command in commands {
        let output = container.run(command);
        let error = if output.code == 0 { "" } else { output.stderr.trim() };
        record.outcomes.push(format!("`{command}` exits with {} {error}", output.code));
    }
}
