//! Sets up the switches that connect two guests on different hosts.
//!
//! The link between the hosts is a veth pair that behaves like a network card: it carries no GSO frames, and receives with GRO. Its MTU
//! leaves room for the tunnels' headers around a frame of 1500 bytes.

use std::path::Path;

use anyhow::Context;

use super::switches::{GUESTS, Setup, Started, Switch, add_guest_sockets};
use crate::lab::process::{self, SHORT};
use crate::lab::{Lab, Netns, set_sysctl};
use crate::peers::ovs::Ovs;
use crate::peers::vswitch::{self, NETWORK};
use crate::peers::wire::{address, disable_gso};
use crate::peers::{Setting, TAP, hosts};

/// Connects the interface `u0` of the first host with `u1` of the second. The hosts may be the same.
fn lay_cable(ends: [&Netns; 2]) -> anyhow::Result<()> {
    ends[0].ip(&[format!(
        "link add u0 mtu 1600 type veth peer name u1 mtu 1600 netns {}",
        ends[1].path().display()
    )])?;
    for (n, end) in ends.into_iter().enumerate() {
        disable_gso(end, &format!("u{n}"), &["gro", "on"])?;
        // The hosts' own packets would arrive among the guests' frames.
        end.enter(|| Ok(set_sysctl(&format!("net/ipv6/conf/u{n}/disable_ipv6"), "1")?))?;
        end.ip(&[format!("link set u{n} up")])?;
    }
    Ok(())
}

pub fn start_vswitch(switch: Switch, lab: &Lab, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let ends = [&lab.namespaces[0], &lab.namespaces[1]];
    lay_cable(ends)?;

    let setting = if switch.is_before() { setup.before.as_ref() } else { Some(&setup.setting) };
    let is_rootless =
        matches!(switch, Switch::VxlanRootless | Switch::VxlanRootlessBefore | Switch::EncryptedRootless);
    let setting = Setting { is_rootless, ..setting.context("this switch needs --before")?.clone() };
    let ports: &[&str] = if switch == Switch::VxlanTap { &TAP } else { &[] };

    let start = |n: usize| {
        let cpu = format!("--pin-cpus={}", setup.cpus[1]);
        let listen = format!("--listen={}", address(n));
        ends[n].ip(&[format!("address add {}/24 dev u{n}", address(n))])?;
        let mut daemon =
            hosts::start(ends[n], n, dir, &setting, &[&["--workers=1", &cpu, &listen], ports].concat())?;

        // taskset and chrt fail if a thread exits while they run, and miss a thread that starts.
        daemon.process.suspend()?;
        // Unlike a card, a veth receives on its sender's CPU. A heartbeat from another CPU would move the receive processing there,
        // where it competes with the generator, and the link would drop or reorder frames.
        let mut pin = ends[n].command("taskset");
        pin.args([
            "--all-tasks",
            "--cpu-list",
            "--pid",
            &setup.cpus[1].to_string(),
            &daemon.process.pid().to_string(),
        ]);
        process::run(pin, SHORT)?;
        // Real hosts would not preempt each other for each frame.
        let mut batch = ends[n].command("chrt");
        batch.args(["--batch", "--all-tasks", "--pid", "0", &daemon.process.pid().to_string()]);
        process::run(batch, SHORT)?;
        daemon.process.resume();

        anyhow::Ok(daemon)
    };
    let daemons = [start(0)?, start(1)?];

    let is_wire = matches!(switch, Switch::Wire | Switch::WireXdp);
    if is_wire {
        let xdp =
            if switch == Switch::WireXdp { "--opt=vswitch.af-xdp=on" } else { "--opt=vswitch.af-xdp=off" };
        for (n, daemon) in daemons.iter().enumerate() {
            ends[n].ip(&[format!("address flush dev u{n}")])?;
            daemon.control().ctl(&[
                "network",
                "create",
                "--wire",
                xdp,
                "-o",
                &format!("parent=u{n}"),
                NETWORK,
            ])?;
        }
    } else {
        let is_encrypted =
            matches!(switch, Switch::Encrypted | Switch::EncryptedRootless | Switch::EncryptedBefore);
        let encrypted = format!("--opt=encrypted={is_encrypted}");
        daemons[0].control().ctl(&["cluster", "init"])?;
        hosts::join(&daemons[1], &daemons[0], &address(0), &[])?;
        hosts::create_network(&daemons, &[&encrypted, "--opt=com.docker.network.driver.mtu=1500"])?;
    }

    let sockets = add_guest_sockets(&daemons.each_ref(), !is_wire)?;
    let version = vswitch::version(ends[0], &setting)?;
    Ok(Started { processes: daemons.map(|daemon| daemon.process).into(), database: None, version, sockets })
}

/// Gives one Open vSwitch the bridges of both hosts, because two polling threads cannot share a CPU.
pub fn configure_ovs(ovs: &Ovs<'_>, host: &Netns, has_tunnel: bool) -> anyhow::Result<()> {
    const AF_XDP: &str = "type=afxdp options:xdp-mode=native mtu_request=1600";
    lay_cable([host, host])?;

    let mac = |n: usize| format!("02:00:00:00:02:0{n}");
    let add_bridge = |name: &str, more: &[&str]| {
        ovs.vsctl(&[&["add-br", name, "--", "set", "bridge", name, "datapath_type=netdev"], more].concat())
    };

    for (n, other) in [(0, 1), (1, 0)] {
        let bridge = format!("b{n}");
        let outer = format!("phy{n}");
        let cable = format!("u{n}");
        let uplink = if has_tunnel { format!("vx{n}") } else { cable.clone() };

        add_bridge(&bridge, &[])?;
        ovs.add_port(&bridge, &format!("port{n}"), "type=dpdkvhostuser")?;
        if has_tunnel {
            add_bridge(&outer, &[&format!("other_config:hwaddr={}", mac(n))])?;
            ovs.add_port(&outer, &cable, AF_XDP)?;
            host.ip(&[format!("address add {}/24 dev {outer}", address(n)), format!("link set {outer} up")])?;
            ovs.appctl(&format!("ovs/route/add {}/32 {outer}", address(other)))?;
            ovs.add_port(
                &bridge,
                &uplink,
                &format!("type=vxlan options:remote_ip={} options:key=7", address(other)),
            )?;
        } else {
            ovs.add_port(&bridge, &uplink, AF_XDP)?;
        }
    }

    // Static entries keep the bridges from flooding, and from learning the two hosts' addresses from each other.
    ovs.appctl("tnl/neigh/aging 3600")?;
    for (n, other) in [(0, 1), (1, 0)] {
        let uplink = if has_tunnel { "vx" } else { "u" };
        ovs.appctl(&format!("fdb/add b{n} port{n} 0 {}", GUESTS[n].0))?;
        ovs.appctl(&format!("fdb/add b{n} {uplink}{n} 0 {}", GUESTS[other].0))?;
        if has_tunnel {
            ovs.appctl(&format!("tnl/neigh/set phy{n} {} {}", address(other), mac(other)))?;
            ovs.appctl(&format!("fdb/add phy{n} u{n} 0 {}", mac(other)))?;
            ovs.appctl(&format!("fdb/add phy{n} phy{n} 0 {}", mac(n)))?;
        }
    }

    Ok(())
}
