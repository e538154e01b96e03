//! A host with the firewall and routing rules of Tailscale, in both of its firewall modes.

use super::New::{Hangs, Works};
use super::Open::{Flows, OnlyReceives};
use super::{Case, Comparison};

/// Script that adds Tailscale's interface and routing rules. Packets without its mark look up table 52 first.
const ROUTES: &str = "
for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done
ip tuntap add dev tailscale0 mode tun; ip link set tailscale0 up
ip route add 100.100.100.100 dev tailscale0 table 52
for ip in -4 -6; do
    ip $ip rule add pref 5210 fwmark 0x80000/0xff0000 table main
    ip $ip rule add pref 5230 fwmark 0x80000/0xff0000 table default
    ip $ip rule add pref 5250 fwmark 0x80000/0xff0000 unreachable
    ip $ip rule add pref 5270 table 52
done";

/// Expands to a script that adds the rules of the iptables mode, with a further match in the rule that restores the mark.
macro_rules! iptables_mode {
    ($condition:literal) => {
        concat!(
            "masks='--nfmask 0xff0000 --ctmask 0xff0000'
            iptables-nft -A INPUT -s 100.64.0.0/10 ! -i tailscale0 -j DROP
            for iptables in iptables-nft ip6tables-nft; do
                $iptables -A INPUT -i tailscale0 -j ACCEPT
                $iptables -A FORWARD -i tailscale0 -j MARK --set-mark 0x40000/0xff0000
                $iptables -t nat -A POSTROUTING -m mark --mark 0x40000/0xff0000 -j MASQUERADE
                $iptables -t mangle -A OUTPUT -m conntrack --ctstate NEW -m mark ! --mark 0/0xff0000 -j CONNMARK --save-mark $masks
                $iptables -t mangle -A PREROUTING -m conntrack --ctstate ESTABLISHED,RELATED ",
            $condition,
            " -j CONNMARK --restore-mark $masks
            done"
        )
    };
}

/// Like `iptables_mode`, for the marking rules of the nftables mode.
macro_rules! nftables_mode {
    ($condition:literal) => {
        concat!(
            "nft 'table inet mangle {
                chain OUTPUT { type filter hook output priority mangle
                    ct state new meta mark & 0xff0000 != 0 ct mark set meta mark & 0xff0000; }
                chain PREROUTING { type filter hook prerouting priority mangle
                    ct state established,related ",
            $condition,
            " meta mark set ct mark & 0xff0000; }
            }'"
        )
    };
}

const OFFLOADED: Case =
    Case { change: "", undo: "true", open: Flows, outbound: Works, inbound: Works, reasons: &[""] };

#[test]
fn flows_on_ordinary_routes_are_offloaded() {
    let comparison = Comparison::new();
    comparison.site.lab.sh(ROUTES);

    for rules in [
        iptables_mode!(""),
        iptables_mode!("-m connmark ! --mark 0/0xff0000"),
        nftables_mode!(""),
        nftables_mode!("ct mark & 0xff0000 != 0"),
    ] {
        comparison.site.lab.sh(&format!("nft flush ruleset\n{rules}"));
        // Open connections are checked when the rules change.
        comparison.run(&[Case { change: "nft add table inet unused", ..OFFLOADED }]);
    }
}

#[test]
fn an_exit_node_a_kill_switch_and_a_routing_mark_still_apply() {
    let comparison = Comparison::new();
    comparison.site.lab.sh(ROUTES);
    comparison.site.lab.sh(iptables_mode!("-m connmark ! --mark 0/0xff0000"));

    let stopped = Case { open: OnlyReceives, outbound: Hangs, inbound: Hangs, ..OFFLOADED };
    comparison.run(&[
        // The host's own IPv6 sockets keep their cached routes until a rule changes.
        Case {
            change: "for ip in -4 -6; do ip $ip route add default dev tailscale0 table 52; ip $ip rule add pref 5280; done",
            undo: "for ip in -4 -6; do ip $ip route del default table 52; ip $ip rule del pref 5280; done",
            reasons: &["ip rule"],
            ..stopped
        },
        Case {
            change: "for ip in ip ip6; do ${ip}tables-nft -A OUTPUT -p tcp -m mark ! --mark 0x80000/0xff0000 -j DROP; done",
            undo: "for ip in ip ip6; do ${ip}tables-nft -F OUTPUT; done",
            reasons: &["blocked by the firewall"],
            ..stopped
        },
        Case {
            change: "for ip in ip ip6; do ${ip}tables-nft -t mangle -I OUTPUT -j MARK --set-mark 0x80000/0xff0000; done",
            reasons: &["firewall rule"],
            ..OFFLOADED
        },
    ]);
}
