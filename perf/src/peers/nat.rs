//! Sets up an encrypted network between a server and one or two homes. One namespace acts as the router of both homes.

use std::path::Path;

use anyhow::ensure;

use super::{Parts, PeerKind, Setting, TAP, host, hosts, need_program, wire};
use crate::lab::process::{self, SHORT};
use crate::lab::{Lab, set_sysctl};

const SERVER: &str = "192.168.99.1";
const ROUTER: &str = "192.168.99.2";

/// Rules that masquerade the homes, and keep them from reaching each other directly.
const MASQUERADE: &str = "
add table ip router
add chain ip router in { type nat hook prerouting priority -100; }
add chain ip router out { type nat hook postrouting priority 100; oifname outside masquerade; }
add chain ip router through { type filter hook forward priority 0; iifname != outside oifname != outside drop; }
";

const FORWARD: &str =
    "add rule ip router in iifname outside meta l4proto { tcp, udp } th dport 7946 dnat to 192.168.0.2\n";

pub(super) fn set_up(kind: PeerKind, lab: &mut Lab, dir: &Path, setting: &Setting) -> anyhow::Result<Parts> {
    let is_forwarded = kind == PeerKind::VswitchForwarded;
    let homes = if kind == PeerKind::VswitchRelayed { 2 } else { 1 };
    let router = &lab.namespaces[4];
    let server = if homes == 2 { &lab.namespaces[5] } else { host(lab, 1) };

    router.enter(|| Ok(set_sysctl("net/ipv4/ip_forward", "1")?))?;
    let mut nft = router.command(need_program("nft", "nftables")?);
    nft.args(["--file", "-"]);
    process::run_with_input(nft, &[MASQUERADE, if is_forwarded { FORWARD } else { "" }].concat(), SHORT)?;

    wire::add_veth(router, "outside", server)?;
    wire::configure(router, "outside", ROUTER, setting.wire)?;
    wire::configure(server, wire::INTERFACE, SERVER, setting.wire)?;

    let founder = hosts::start(server, homes, dir, setting, &TAP)?;
    founder.control().ctl(&["cluster", "init", "--advertise-addr", SERVER])?;

    let mut daemons = Vec::new();
    for index in 0..homes {
        let home = host(lab, index);
        let inside = format!("home{index}");
        wire::add_veth(router, &inside, home)?;
        wire::configure(router, &inside, &format!("192.168.{index}.1"), setting.wire)?;
        wire::configure(home, wire::INTERFACE, &format!("192.168.{index}.2"), setting.wire)?;
        home.ip(&[format!("route add default via 192.168.{index}.1")])?;

        let daemon = hosts::start(home, index, dir, setting, &TAP)?;
        hosts::join(
            &daemon,
            &founder,
            SERVER,
            if is_forwarded { &["--advertise-addr", ROUTER] } else { &[] },
        )?;
        daemons.push(daemon);
    }

    let nodes = founder.control().ctl(&["node", "ls"])?;
    let expected = if is_forwarded { 0 } else { homes };
    ensure!(
        nodes.matches("behind NAT").count() == expected,
        "{expected} nodes should be behind NAT:\n{nodes}"
    );

    daemons.push(founder);
    hosts::connect(lab, setting, daemons, &["-o", "encrypted"])
}
