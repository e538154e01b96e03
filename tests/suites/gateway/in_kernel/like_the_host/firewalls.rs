//! Changes to the host's firewall.

use std::io::Write;
use std::thread;

use vswitch_tests::outside::SERVER;
use vswitch_tests::wait::wait_until;

use super::super::{exchange_some, site};
use super::New::{Hangs, Refused, Works};
use super::Open::{Flows, OnlyReceives, OnlySends, Reset};
use super::{Case, Comparison, Pair, SILENCE, wait_for_info};
use crate::gateway::datagrams_in_kernel::counted;
use crate::gateway::site::exchange;

const BLOCKED: &[&str] = &["blocked by the firewall"];
const KERNEL: &[&str] = &[""];

/// Expands to a script that adds a table with one chain.
macro_rules! chain {
    ($hook:literal, $rules:literal) => {
        concat!("nft 'table inet t { chain c { type filter hook ", $hook, "; ", $rules, "; }; }'")
    };
}

const DROPS_OUTPUT: Case = Case {
    change: chain!("output priority 0", "meta l4proto tcp drop"),
    undo: "nft delete table inet t",
    open: OnlyReceives,
    outbound: Hangs,
    inbound: Hangs,
    reasons: BLOCKED,
};

const DROPS_INPUT: Case = Case {
    change: chain!("input priority 0", "ip saddr 203.0.113.0/24 drop; ip6 saddr 2001:db8:2::/64 drop"),
    open: OnlySends,
    ..DROPS_OUTPUT
};

const PASSES: Case = Case { open: Flows, outbound: Works, inbound: Works, reasons: KERNEL, ..DROPS_OUTPUT };

/// Script that makes conntrack track all connections.
const TRACKS: &str =
    "nft 'table inet tracks { chain c { type filter hook input priority 0; ct state new counter; }; }'";

#[test]
fn a_kill_switch_stops_connections() {
    Comparison::new().run(&[
        DROPS_OUTPUT,
        Case { change: chain!("postrouting priority 0", "oifname w0 meta l4proto tcp drop"), ..DROPS_OUTPUT },
        Case {
            change: chain!("output priority 0", "oifname w0 meta l4proto tcp reject with tcp reset"),
            open: Reset,
            outbound: Refused,
            ..DROPS_OUTPUT
        },
    ]);
}

#[test]
fn a_ban_stops_connections() {
    let comparison = Comparison::new();
    comparison.site.lab.sh(TRACKS);
    comparison.site.lab.sh("nft 'table inet bans { set banned { type inet_proto; };
        chain c { type filter hook prerouting priority raw; meta l4proto @banned drop; }; }'");
    comparison.run(&[
        DROPS_INPUT,
        Case {
            change: "nft add element inet bans banned { tcp }",
            undo: "nft flush set inet bans banned",
            ..DROPS_INPUT
        },
        Case {
            change: "nft 'table netdev t { chain c { type filter hook ingress device w0 priority 0; meta l4proto tcp drop; }; }'",
            undo: "nft delete table netdev t",
            ..DROPS_INPUT
        },
    ]);
}

#[test]
fn iptables_and_ss_stop_connections() {
    Comparison::new().run(&[
        Case {
            change: "for ip in ip ip6; do ${ip}tables-nft -I INPUT -p tcp -j REJECT; done",
            undo: "nft flush ruleset",
            inbound: Refused,
            ..DROPS_INPUT
        },
        Case { change: "ss -K -t state established", undo: "true", open: Reset, reasons: &[], ..PASSES },
        Case {
            change: "for ip in ip ip6; do ${ip}tables-legacy -I OUTPUT -p tcp -j DROP; done",
            undo: "for ip in ip ip6; do ${ip}tables-legacy -F; done",
            reasons: &["firewall rule"],
            ..DROPS_OUTPUT
        },
    ]);
}

#[test]
fn established_connections_pass_a_stateful_firewall() {
    let comparison = Comparison::new();
    // The connections in the first case were opened before conntrack was active.
    let closed = Case {
        change: chain!("input priority 0", "ct state established accept; meta l4proto tcp drop"),
        inbound: Hangs,
        ..PASSES
    };
    comparison.run(&[Case { reasons: &["", "blocked by the firewall"], ..closed }]);
    comparison.site.lab.sh(TRACKS);
    comparison.run(&[
        closed,
        Case {
            change: chain!(
                "output priority 0",
                "ct state invalid drop; ip daddr 192.0.2.9 drop; ip6 daddr 2001:db8::9 drop;
                ct state new meta l4proto tcp drop"
            ),
            outbound: Hangs,
            ..PASSES
        },
    ]);
}

#[test]
fn rules_that_change_packets_apply_to_all_of_them() {
    let comparison = Comparison::new();
    let router = comparison.site.outside.router();
    router.sh("nft 'table inet t { chain c { type filter hook forward priority 0;
        iifname lan ip protocol tcp ip dscp != cs1 counter; iifname lan ip6 nexthdr tcp ip6 dscp != cs1 counter; }; }'");
    let changes_packets = Case { reasons: &["firewall rule"], ..PASSES };
    comparison.run(&[
        Case { change: chain!("output priority raw", "notrack"), ..changes_packets },
        Case { change: chain!("input priority 0", "quota over 1000 mbytes drop"), ..changes_packets },
        Case {
            change: chain!("output priority 0", "tcp flags syn tcp option maxseg size set 1000"),
            ..changes_packets
        },
    ]);
    let pairs = comparison.offloaded_pairs();
    comparison.site.lab.sh(chain!("postrouting priority 0", "ip dscp set cs1; ip6 dscp set cs1"));
    wait_for_info(&comparison.site, "sockets: nftables rule inet t c handle 2 uses payload set");
    wait_until(
        "no connection is offloaded",
        || comparison.reasons(&pairs),
        |all| !all.contains(&String::new()),
    );
    pairs.iter().for_each(|pair| exchange_some(&pair.near, &pair.far));
    let unchanged = router.sh("nft list chain inet t c");
    pairs.into_iter().for_each(Pair::finish);
    comparison.attempts().into_iter().for_each(|attempt| attempt.accept().finish());
    assert_eq!(router.sh("nft list chain inet t c"), unchanged);
}

/// Offloaded packets bypass conntrack, so a connection only counts as established while its conntrack entry exists.
#[test]
fn a_ban_ends_connections_whose_conntrack_entries_are_deleted() {
    let mut comparison = Comparison::new();
    let site = &comparison.site;
    site.lab.sh(chain!("input priority 0", "ct state established accept"));
    let pairs = comparison.offloaded_pairs();
    site.lab.sh("nft add rule inet t c meta l4proto tcp drop; conntrack -F");
    let inbound: Vec<_> = pairs.into_iter().filter(|pair| pair.name.ends_with("inbound")).collect();
    wait_until("they are checked", || comparison.reasons(&inbound), |all| *all == [BLOCKED[0]; 2]);
    assert_restart_keeps_ban(&mut comparison, &inbound);
}

/// The daemon creates conntrack entries for the sake of NAT chains, and cannot tell whether a legacy table relies on them.
#[test]
fn a_ban_in_a_legacy_table_holds_beside_a_nat_chain() {
    let mut comparison = Comparison::new();
    let lab = &comparison.site.lab;
    lab.sh(
        "nft 'table inet t { chain c { type nat hook postrouting priority 100; udp dport 9 masquerade; }; }'",
    );
    // The daemon leaves conntrack alone while its table is empty.
    lab.sh("conntrack -I -p udp -s 192.0.2.8 -d 192.0.2.9 --sport 9 --dport 9 -t 600");
    let pairs = comparison.offloaded_pairs();

    lab.sh(
        "for ip in ip ip6; do ${ip}tables-legacy -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; done",
    );
    wait_until("they are checked", || comparison.reasons(&pairs), |all| *all == ["firewall rule"; 4]);
    lab.sh("for ip in ip ip6; do ${ip}tables-legacy -A INPUT -p tcp -j DROP; done
        for family in ipv4 ipv6; do conntrack -D -f $family -p tcp; done");

    let inbound: Vec<_> = pairs.into_iter().filter(|pair| pair.name.ends_with("inbound")).collect();
    assert_restart_keeps_ban(&mut comparison, &inbound);
}

/// Restarts the daemon, and checks that the clients of these connections still cannot reach their servers.
fn assert_restart_keeps_ban(comparison: &mut Comparison, inbound: &[Pair]) {
    comparison.site.lab.term();
    comparison.site.lab.start();
    // The new daemon checks connections after half a second.
    thread::sleep(3 * SILENCE);

    inbound.iter().for_each(|pair| (&pair.far).write_all(b"?").unwrap());
    thread::sleep(SILENCE);
    for Pair { name, near, .. } in inbound {
        near.set_nonblocking(true).unwrap();
        assert!(near.peek(&mut [0]).is_err(), "{name}");
    }
}

#[test]
fn idle_connections_are_offloaded_again_and_survive_the_daemon() {
    let mut comparison = Comparison::new();
    comparison.site.lab.sh(chain!("input priority 0", "tcp dport 9 drop; ct state invalid drop"));
    let pairs = comparison.offloaded_pairs();
    comparison.site.lab.sh("nft insert rule inet t c meta l4proto tcp counter");
    // The counter can only see replies to probes, because nothing else is sent.
    let answers = || counted(&comparison.site, "inet t c");
    wait_until("each connection is probed", answers, |count| *count >= 4);
    wait_until("they are offloaded", || comparison.reasons(&pairs), |all| *all == [""; 4]);
    comparison.site.lab.kill9();
    pairs.iter().for_each(|pair| exchange_some(&pair.near, &pair.far));
    // The next daemon applies firewall changes that happened while no daemon was running.
    comparison.site.lab.sh("nft insert rule inet t c meta l4proto tcp drop");
    comparison.site.lab.start();
    wait_until("they are blocked", || comparison.reasons(&pairs), |all| *all == [BLOCKED[0]; 4]);
    comparison.site.lab.sh("nft delete table inet t");
    pairs.into_iter().for_each(Pair::finish);
}

#[test]
fn a_closed_connection_leaves_no_established_conntrack_entry() {
    let site = site();
    site.lab.sh(TRACKS);
    let (inner, outer) = site.pair("c", SERVER[0]);
    let port = outer.local_addr().unwrap().port();
    let entry = || site.lab.sh(&format!("conntrack -L -p tcp --dport {port}"));
    wait_until("it is established", entry, |entry| entry.contains("ESTABLISHED"));
    exchange(&inner, &outer, 1);
    wait_until("the entry is deleted", entry, String::is_empty);
}
