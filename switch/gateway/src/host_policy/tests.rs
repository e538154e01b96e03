//! Tests with real rules, which `nft`, `iptables` and `ip` load into a network namespace.

vswitch_needs::needs!(FullRun, Root);

use std::os::fd::AsRawFd;
use std::process::Command;

use nix::sys::socket::{MsgFlags, recv, send};
use vswitch_sys::netlink::{REQUEST, encode, message};
use vswitch_sys::netns::NetNs;

use super::*;

/// Runs a script and then `read` in a new network namespace.
fn read_after<T: Send>(script: &str, read: impl FnOnce() -> T + Send) -> T {
    let run = || {
        let output = Command::new("sh").args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        read()
    };
    NetNs::create().expect("needs root").run(run).unwrap()
}

fn read_policy() -> HostPolicy {
    let mut inspector = Inspector::open();
    inspector.read_firewall();
    inspector.policy(&[])
}

fn policy_after(script: &str) -> HostPolicy {
    read_after(script, read_policy)
}

/// Returns a script that adds rules to a base chain on a hook. The script also creates the regular chains `marks` and `drops`.
fn nft(hook: &str, rules: &str) -> String {
    format!(
        "nft -f - <<'END'
        table inet t {{
            set banned {{ type ipv4_addr; }}
            set expiring {{ type ipv4_addr; flags timeout; }}
            counter seen {{ }}
            chain marks {{ meta mark set 1; }}
            chain drops {{ drop; }}
            chain c {{ type filter hook {hook}; {rules}; }}
        }}\nEND"
    )
}

fn summary(assessment: &Assessment) -> &str {
    match &assessment.obstacle {
        Some(obstacle) => &obstacle.description,
        None if assessment.may_drop => "may drop",
        None => "passes",
    }
}

#[track_caller]
fn assert_tcp(script: &str, expected: &str) {
    let policy = policy_after(script);
    assert!(summary(&policy.tcp[0]).ends_with(expected), "{script}: {:?}", policy.tcp[0]);
}

#[test]
fn in_kernel_nftables_rules_are_assessed() {
    for (rules, expected) in [
        ("counter; log; counter name seen; limit rate 1/second log", "passes"),
        ("policy drop", "may drop"),
        ("ip saddr @banned drop", "may drop"),
        ("tcp dport 80 reject with tcp reset", "may drop"),
        ("policy drop; ct state established,related accept", "passes"),
        ("policy drop; ct state { established, related } accept", "passes"),
        ("policy drop; ct state vmap { established : accept, invalid : drop }", "passes"),
        ("policy drop; ct state vmap { new : accept, * : jump marks }", "uses meta set"),
        ("policy drop; ct state != established accept", "may drop"),
        ("policy drop; iifname lo ct state established accept", "may drop"),
        ("policy drop; ct state . tcp dport { established . 22 } accept", "may drop"),
        ("ct state invalid drop; ct state new drop; udp dport 53 drop; meta nfproto ipv6 drop", "passes"),
        ("policy drop; goto drops", "may drop"),
        ("policy drop; tcp dport 22 return; accept", "may drop"),
        ("accept; jump marks", "passes"),
        ("tcp dport 22 jump marks", "inet t marks handle 7 uses meta set"),
        ("tcp dport vmap { 22 : jump marks, 80 : accept }", "uses meta set"),
        ("ct state new ct mark set 1", "uses ct set"),
        ("meta mark set ct mark; meta mark set ct mark & 0xff0000", "passes"),
        ("ct mark set meta mark", "uses the mark of arriving packets"),
        ("ct mark & 0xff0000 != 0 meta mark set ct mark & 0xff0000", "passes"),
        ("meta mark set ct mark | 1", "uses meta set"),
        ("meta mark set ct mark ^ 1", "uses meta set"),
        ("meta mark set ct mark map { 0 : 1 }", "uses meta set"),
        ("ct mark 0 meta mark set 1", "uses meta set"),
        ("meta mark 0 ct mark set numgen inc mod 2", "uses ct set"),
        ("meta priority set ct mark map { 0 : 1:1 }", "uses meta set"),
        ("meta mark set ct mark; jump marks", "inet t marks handle 7 uses meta set"),
        ("meta mark set ct mark; meta mark != 7 drop", "may drop"),
        ("ip ttl set 65", "uses payload set"),
        ("tcp flags syn tcp option maxseg size set 1200", "uses exthdr"),
        ("ct state new ct count over 2 drop", "uses connlimit"),
        ("notrack", "uses notrack"),
        ("quota over 1 mbytes drop", "uses quota"),
        ("limit rate over 1 mbytes/second drop", "uses limit"),
        ("ct state established accept; limit rate over 5/second drop", "passes"),
        ("meta length > 1000 drop", "uses meta length"),
        ("meta hour 10:00-11:00 drop", "uses the time"),
        ("ct bytes > 1000 drop", "uses conntrack counters"),
        ("@th,160,32 1 drop", "uses packet content"),
        ("ip saddr @expiring accept", "uses the dynamic set expiring"),
        ("tcp flags & (syn | fin) == syn | fin drop", "passes"),
        ("tcp flags psh drop", "uses tcp flags"),
        ("tcp flags & syn == 0 drop", "uses tcp flags"),
        ("tcp flags vmap { psh : drop }", "uses tcp flags"),
        ("tcp option sack exists drop", "uses a TCP option"),
    ] {
        assert_tcp(&nft("input priority 0", rules), expected);
    }
    assert_tcp(&nft("forward priority 0", "policy drop; jump marks"), "passes");
    assert_tcp(&nft("output priority mangle", "ct state new ct mark set meta mark & 0xff0000"), "passes");
    assert_tcp(&nft("postrouting priority mangle", "meta mark 7 ct mark set meta mark"), "passes");
    // Conntrack has not run yet.
    assert_tcp(&nft("output priority raw", "policy drop; ct state established accept"), "may drop");
    assert_tcp(
        "nft 'table netdev t { chain c { type filter hook ingress device lo priority 0; drop; }; }'",
        "may drop",
    );
}

#[test]
fn in_kernel_iptables_rules_are_assessed() {
    const ESTABLISHED: &str =
        "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -m comment --comment c -j ACCEPT";
    for (rules, expected) in [
        (&["-P INPUT DROP", ESTABLISHED, "-A INPUT -m recent --update -j DROP"][..], "passes"),
        (&["-P INPUT DROP", "-A INPUT -m state --state ESTABLISHED -j ACCEPT"], "passes"),
        (&["-A INPUT -m conntrack ! --ctstate NEW -j REJECT"], "may drop"),
        (
            &["-P INPUT DROP", "-A INPUT -m conntrack --ctstate ESTABLISHED --ctdir REPLY -j ACCEPT"],
            "may drop",
        ),
        (
            &["-A INPUT -p tcp --syn -j DROP", "-A INPUT -p icmp -m limit -j DROP", "-A INPUT -j LOG"],
            "passes",
        ),
        (&["-t nat -A POSTROUTING -j MASQUERADE", "-t nat -A OUTPUT -j DNAT --to 192.0.2.1"], "passes"),
        (&["-A OUTPUT -m string --algo bm --string x -j DROP"], "uses -m string"),
        (&["-t mangle -A OUTPUT -j MARK --set-mark 1"], "uses -j MARK"),
        (&["-t mangle -A PREROUTING -j CONNMARK --restore-mark"], "passes"),
        (&["-t mangle -A OUTPUT -j CONNMARK --save-mark --nfmask 0xff0000 --ctmask 0xff0000"], "passes"),
        (&["-t mangle -A PREROUTING -j CONNMARK --save-mark"], "uses the mark of arriving packets"),
        (&["-t mangle -A OUTPUT -j CONNMARK --set-mark 1"], "uses -j CONNMARK"),
        (&["-t mangle -A OUTPUT -j CONNMARK --set-mark 0x0201"], "uses -j CONNMARK"),
        (&["-t mangle -A OUTPUT -j CONNMARK --save-mark --left-shift-mark 1"], "uses -j CONNMARK"),
        (&["-t mangle -A OUTPUT -j DSCP --set-dscp 1"], "uses -j DSCP"),
    ] {
        assert_tcp(&rules.iter().map(|rule| format!("iptables-nft {rule}\n")).collect::<String>(), expected);
    }
    assert_tcp("iptables-legacy -A OUTPUT -j DROP", "iptables-legacy has the table filter");
}

#[test]
fn in_kernel_each_protocol_and_ip_version_is_assessed_apart() {
    let rules = "meta nfproto ipv6 tcp dport 1 drop; meta nfproto ipv4 udp dport 68 meta mark set 1";
    let policy = policy_after(&nft("output priority 0", rules));
    assert_eq!(policy.tcp.each_ref().map(summary), ["passes", "may drop"]);
    assert_eq!(policy.udp.each_ref().map(|udp| udp.obstacle.is_some()), [true, false]);
    assert!(!policy.tcp[0].is_stateful);
    assert!(policy_after(&nft("input priority 0", "ct status assured accept")).tcp[0].is_stateful);
    let policy = policy_after("iptables-nft -A INPUT -m conntrack --ctstate INVALID -j DROP");
    assert_eq!(policy.tcp.map(|tcp| tcp.is_stateful), [true, false]);
}

#[test]
fn in_kernel_routing_rules_are_assessed() {
    assert_eq!(policy_after("true"), HostPolicy { firewall_generation: 1, ..HostPolicy::default() });
    for selector in ["from 192.0.2.1", "not fwmark 1", "iif lo", "ipproto tcp dport 80"] {
        let policy = policy_after(&format!("ip rule add pref 9 {selector} table 7"));
        assert_eq!((summary(&policy.tcp[0]), policy.has_port_rules), ("passes", selector.ends_with("80")));
    }
    for selector in ["tos 0x10", "oif lo", "uidrange 0-9"] {
        let script = format!("ip rule add pref 9 {selector} table 7");
        assert_tcp(&script, "ip rule 9 matches on more than addresses, ports and marks");
    }
}

#[test]
fn in_kernel_docker_user_is_bypassed_until_input_jumps_to_its_copy() {
    const CHAINS: &str =
        "-N DOCKER-USER; -N VSWITCH-USER; -N bans; -P FORWARD DROP; -A FORWARD -j DOCKER-USER";
    const DROP: &str = "-A DOCKER-USER -i eth0 ! -s 192.0.2.1 -j DROP";

    // The results are for TCP and UDP.
    for (rules, expected) in [
        (&["-A DOCKER-USER -j RETURN"][..], [false, false]),
        (&["-A DOCKER-USER -j RETURN", DROP], [false, false]),
        (&["-A DOCKER-USER -m conntrack --ctstate INVALID -j DROP"], [false, false]),
        (&["-A DOCKER-USER -j bans", "-A bans -j RETURN"], [false, false]),
        (&[DROP], [true, true]),
        (&["-A DOCKER-USER -p tcp --dport 80 -m conntrack --ctstate DNAT -j DROP"], [true, false]),
        (&["-A DOCKER-USER -m conntrack --ctstate ESTABLISHED -j RETURN", DROP], [true, true]),
        (&["-A DOCKER-USER -p udp -m conntrack --ctorigdstport 53 -j DROP"], [false, true]),
        (&["-A DOCKER-USER -p tcp --dport 80 -j bans", "-A bans -s 192.0.2.1 -j REJECT"], [true, false]),
        (&[DROP, "-P INPUT DROP", "-A INPUT -p tcp --dport 8000 -j ACCEPT"], [true, true]),
        (&[DROP, "-A VSWITCH-USER -j DROP"], [true, true]),
        (&[DROP, "-A INPUT -j ACCEPT", "-A INPUT -j VSWITCH-USER"], [true, true]),
        (&[DROP, "-A INPUT -p tcp -j VSWITCH-USER"], [false, true]),
        (&[DROP, "-A INPUT -j bans", "-A bans ! -i lo -j VSWITCH-USER"], [false, false]),
    ] {
        let commands = CHAINS.split("; ").chain(rules.iter().copied());
        let script: String = commands.map(|rule| format!("iptables-nft {rule}\n")).collect();
        let found = read_after(&script, || docker_user::Rules::read().unwrap());

        let protocols = [Protocol::Tcp, Protocol::Udp];
        assert_eq!(protocols.map(|protocol| found.are_bypassed(protocol, false)), expected, "{rules:?}");
        assert_eq!(protocols.map(|protocol| found.are_bypassed(protocol, true)), [false; 2], "{rules:?}");
    }
}

/// Adds a rule to the chain `inet t c` through netlink. Each expression has a name and encoded attributes.
fn add_rule(expressions: &[(&str, Vec<Vec<u8>>)]) {
    const NEW_RULE: u16 = 10 << 8 | 6;
    const CREATE_AND_ACKNOWLEDGE: u16 = (libc::NLM_F_CREATE | libc::NLM_F_ACK) as u16;

    let mut list = Vec::new();
    for (name, attributes) in expressions {
        let element = [encode(1, format!("{name}\0").as_bytes()), encode(2, &attributes.concat())];
        list.extend(encode(1, &element.concat()));
    }
    let rule = [vec![ruleset::INET, 0, 0, 0], encode(1, b"t\0"), encode(2, b"c\0"), encode(4, &list)];
    let rule = message([NEW_RULE, REQUEST | CREATE_AND_ACKNOWLEDGE], &rule.concat());
    let [begin, end] = [16, 17].map(|kind| message([kind, REQUEST], &[0, 0, 0, 10]));

    let socket = open_netlink(SockProtocol::NetlinkNetFilter).unwrap();
    send(socket.as_raw_fd(), &[begin, rule, end].concat(), MsgFlags::empty()).unwrap();
    let mut reply = [0; 20];
    recv(socket.as_raw_fd(), &mut reply, MsgFlags::empty()).unwrap();
    assert_eq!(reply[16..], [0; 4], "the kernel's error code");
}

/// Tailscale's nftables mode compares the connection mark, and then stores the same register. `nft` would load the mark again.
#[test]
fn in_kernel_a_mark_stays_in_its_register_until_that_is_overwritten() {
    let number = |kind, value: u32| encode(kind, &value.to_be_bytes());
    let constant = |kind, value: u32| encode(kind, &encode(1, &value.to_ne_bytes()));
    let load = ("ct", vec![number(1, 1), number(2, 3)]);
    let mask =
        ("bitwise", vec![number(1, 1), number(2, 1), number(3, 4), constant(4, 0xff_0000), constant(5, 0)]);
    let is_not_zero = ("cmp", vec![number(1, 1), number(2, 1), constant(3, 0)]);
    let overwrite = ("immediate", vec![number(1, 1), constant(2, 7)]);
    let store = ("meta", vec![number(2, 3), number(3, 1)]);

    for (between, expected) in [
        (vec![], "passes"),
        (vec![is_not_zero.clone()], "passes"),
        (vec![is_not_zero, overwrite], "uses meta set"),
    ] {
        let rule = [vec![load.clone(), mask.clone()], between, vec![store.clone()]].concat();
        let policy = read_after(&nft("prerouting priority mangle", "counter"), || {
            add_rule(&rule);
            read_policy()
        });

        for assessment in policy.tcp.iter().chain(&policy.udp) {
            assert!(summary(assessment).ends_with(expected), "{assessment:?}");
        }
    }
}
