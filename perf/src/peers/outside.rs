//! Sets up the gateway benchmarks: one container whose host is connected to an external server.
//!
//! Container 1 acts as the server, and its `eth0` is the peer of the host's `wire` interface. Each userspace gateway runs in a
//! private mount namespace, where /etc/resolv.conf names that server as the DNS server.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::bridge::{add_bridge, plug};
use super::vswitch::{self, Daemon, NETWORK};
use super::{
    INTERFACE, Parts, PeerKind, Setting, Station, TIMEOUT, configure, container, host, need_program, wire,
};
use crate::lab::inside::Session;
use crate::lab::process::{self, Process, SHORT};
use crate::lab::{Lab, Netns, set_sysctl};
use crate::machine;
use crate::measure::{servers, streams};
use crate::probe::serve;

const MTU: usize = 1500;

/// File with the host's DNS servers.
const NAME_SERVERS: &str = "/etc/resolv.conf";

/// The ports that a gateway publishes, if it can.
const PUBLISHED: [u16; 4] = [streams::PORT, serve::REQUESTS, servers::REDIS_PORT, servers::NGINX_PORT];

/// Gateway address in the container's network, for the Linux bridge and pasta.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 254);

/// Address at which pasta answers DNS queries.
const PASTA_NAMES: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 253);

/// nftables rules for masquerading and published ports, equivalent to Docker's.
const RULES: &str = "
table ip vswitch_perf {
    chain out { type nat hook postrouting priority 100; ip saddr 10.99.0.0/24 oifname wire masquerade; }
    chain in { type nat hook prerouting priority -100; iifname wire tcp dport { 5201, 7000, 6379, 8080 } dnat to 10.99.0.1; }
}";

/// A rule like that of Docker's default bridge. It matches no measured packet, but makes the host track all connections.
const CONNTRACK_RULES: &str = "
table ip vswitch_perf {
    chain out { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 masquerade; }
}";

/// The options with which pasta serves an existing namespace.
pub(super) const PASTA_OPTIONS: [&str; 8] = [
    "--foreground",
    "--ipv4-only",
    "--config-net",
    "--no-netns-quit",
    "--netns-only",
    "--runas=0",
    "--tcp-ns=none",
    "--udp-ns=none",
];

/// Returns the host's address as seen by external clients.
pub fn host_address() -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 99, 1)
}

/// Returns the address of the external server.
fn server_address() -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 99, 2)
}

/// Returns the DNS server address that the container uses with this gateway.
pub fn resolver(kind: PeerKind) -> Ipv4Addr {
    match kind {
        _ if kind.is_ours() => Ipv4Addr::new(10, 99, 0, 1),
        PeerKind::Pasta | PeerKind::PastaLarge => PASTA_NAMES,
        PeerKind::Aardvark => GATEWAY,
        PeerKind::Slirp => Ipv4Addr::new(10, 0, 2, 3),
        _ => server_address(),
    }
}

pub(super) fn set_up(kind: PeerKind, lab: &mut Lab, dir: &Path, setting: &Setting) -> anyhow::Result<Parts> {
    lay_wire(lab)?;
    match kind {
        PeerKind::VswitchGatewayKernel => kernel_gateway(lab, dir, setting),
        PeerKind::VswitchGatewayConntrack => {
            add_rules(lab, CONNTRACK_RULES)?;
            kernel_gateway(lab, dir, setting)
        }
        _ if kind.is_ours() => Ok(gateway(lab, dir, setting, "sockets")?.0),
        PeerKind::Pasta => pasta(lab, dir, MTU),
        PeerKind::PastaLarge => pasta(lab, dir, 65_520),
        PeerKind::Aardvark => aardvark(lab, dir),
        PeerKind::Slirp => slirp(lab, dir),
        _ => kernel(lab),
    }
}

/// Starts the probe server in a station's namespace.
pub(super) fn serve(station: &Station, dir: &Path) -> anyhow::Result<Process> {
    let mut command = station.netns.rig();
    command.arg("serve");
    let mut server = Process::start("the probe server", command, dir)?;
    server.wait_for_line("ready", SHORT)?;
    Ok(server)
}

/// Waits until the probe server at `to` replies.
pub(super) fn visit(from: &Netns, to: Ipv4Addr, timeout: Duration) -> anyhow::Result<()> {
    let mut command = from.rig();
    command.args(["visit", "first", "--to", &to.to_string()]);
    command.args(["--seconds", &timeout.as_secs_f64().to_string()]);
    process::run(command, timeout + SHORT)?;
    Ok(())
}

fn lay_wire(lab: &Lab) -> anyhow::Result<()> {
    let host = host(lab, 0);
    let server = container(lab, 1);
    let end = format!("type veth peer name {INTERFACE} netns {}", server.path().display());
    host.ip(&[
        format!("link add {} mtu {MTU} {end}", wire::INTERFACE),
        format!("address add {}/24 dev {}", host_address(), wire::INTERFACE),
        format!("link set dev {} up", wire::INTERFACE),
        format!("route add default via {}", server_address()),
        String::from("link set dev lo up"),
    ])?;

    server.ip(&[
        format!("address add {}/24 dev {INTERFACE}", server_address()),
        format!("link set dev {INTERFACE} mtu {MTU} up"),
    ])?;

    [host, container(lab, 0), server].into_iter().try_for_each(tune)
}

/// Sets sysctls that allow pings and keep many short connections from exhausting the ephemeral ports.
fn tune(netns: &Netns) -> anyhow::Result<()> {
    netns.enter(|| {
        set_sysctl("net/ipv4/ip_local_port_range", "1024 65535")?;
        set_sysctl("net/ipv4/tcp_tw_reuse", "1")?;
        // Many sockets in TIME_WAIT slow down the client's search for a free port.
        set_sysctl("net/ipv4/tcp_max_tw_buckets", "1000")?;
        Ok(set_sysctl("net/ipv4/ping_group_range", "0 2147483647")?)
    })
}

/// File descriptor limit for a gateway, if the hard limit allows it. Each flow uses one descriptor.
const DESCRIPTORS: u32 = 65_536;

/// Builds a command that runs on the host after bind-mounting each (source, target) pair in `mounts`.
pub(super) fn with_mounts(host: &Netns, mounts: &[(&Path, &Path)], program: &Path) -> Command {
    let mut command = host.command_with_own_run("sh", Session::Own);
    let script = format!(
        "while [ \"$1\" != -- ]; do mount --bind \"$1\" \"$2\" || exit 1; shift 2; done; shift
         ulimit -n {DESCRIPTORS} 2>/dev/null || ulimit -n $(ulimit -Hn); exec \"$@\""
    );
    command.args(["-c", &script, "sh"]);
    for (source, target) in mounts {
        command.arg(source).arg(target);
    }
    command.arg("--").arg(program);
    command
}

/// Builds a command that runs on the host with the external server as its DNS server.
fn with_names(lab: &Lab, dir: &Path, program: &Path) -> anyhow::Result<Command> {
    let servers = dir.join("resolv.conf");
    fs::write(&servers, format!("nameserver {}\n", server_address()))?;
    // Mount the container's namespace on a file, so that a gateway can open it after dropping privileges.
    let netns = netns(dir);
    fs::write(&netns, "")?;
    let mounts = [(servers.as_path(), Path::new(NAME_SERVERS)), (container(lab, 0).path(), &netns)];
    Ok(with_mounts(host(lab, 0), &mounts, program))
}

/// Returns the path at which commands built by [`with_names`] find the container's namespace.
fn netns(dir: &Path) -> PathBuf {
    dir.join("netns")
}

fn gateway(
    lab: &mut Lab,
    dir: &Path,
    setting: &Setting,
    way: &str,
) -> anyhow::Result<(Parts, vswitch::Control)> {
    let version = vswitch::version(host(lab, 0), setting)?;
    let words = vswitch::daemon(dir, setting)?;
    let mut command = with_names(lab, dir, Path::new(&words[0]))?;
    // The default limit on requests to the gateway would hide the speed of its DNS server.
    command.args(&words[1..]).args(["--gateway", way, "--storm-limit=0"]);
    let daemon = Daemon::run(command, host(lab, 0), dir, setting)?;
    let control = daemon.control().clone();
    control.ctl(&["network", "create", "--subnet", "10.99.0.0/16", NETWORK])?;
    let ports = PUBLISHED.map(|port| format!("--publish={port}:{port}"));
    control.connect(lab, 0, "a", setting, &ports.each_ref().map(String::as_str))?;
    if setting.is_rootless {
        tune(container(lab, 0))?;
    }
    Ok((Parts { version, switch: vec![daemon.process], helpers: Vec::new() }, control))
}

/// Starts the vswitch gateway, and waits until it offloads both inbound and outbound connections to the kernel.
fn kernel_gateway(lab: &mut Lab, dir: &Path, setting: &Setting) -> anyhow::Result<Parts> {
    let (parts, control) = gateway(lab, dir, setting, "auto")?;
    let a = Station::of(container(lab, 0))?;
    let b = Station::of(container(lab, 1))?;
    let _servers = [serve(&a, dir)?, serve(&b, dir)?];

    let published = format!(":{}", serve::REQUESTS);
    process::wait_until("connections to be offloaded", TIMEOUT, || {
        visit(&a.netns, b.ip, TIMEOUT)?;
        visit(&b.netns, host_address(), TIMEOUT)?;
        let flows = control.ctl(&["flow", "ls", "--format", "{{.path}} {{.host}}"])?;
        let are_carried = [false, true].into_iter().all(|to_container| {
            flows.lines().any(|flow| flow.starts_with("kernel") && flow.ends_with(&published) == to_container)
        });
        Ok(are_carried.then_some(()))
    })?;

    Ok(parts)
}

/// Connects the container to the kernel's bridge on the host.
fn bridge(lab: &Lab) -> anyhow::Result<()> {
    add_bridge(host(lab, 0), MTU)?;
    plug(host(lab, 0), container(lab, 0), "port0")?;
    configure(lab, 0, MTU)?;
    host(lab, 0).ip(&[format!("address add {GATEWAY}/24 dev br0")])?;
    container(lab, 0).ip(&[format!("route add default via {GATEWAY}")])
}

fn add_rules(lab: &Lab, rules: &str) -> anyhow::Result<()> {
    let mut command = host(lab, 0).command(need_program("nft", "nftables")?);
    command.args(["-f", "-"]);
    process::run_with_input(command, rules, SHORT).map(drop)
}

fn kernel(lab: &Lab) -> anyhow::Result<Parts> {
    add_rules(lab, RULES)?;
    bridge(lab)?;
    host(lab, 0).enter(|| Ok(set_sysctl("net/ipv4/ip_forward", "1")?))?;
    Ok(Parts { version: Some(machine::kernel_release()?), switch: Vec::new(), helpers: Vec::new() })
}

/// Script that runs aardvark-dns in a new PID namespace. The server forks into the background, so it would otherwise outlive the benchmark.
const AARDVARK: &str =
    r#"setpriv --pdeathsig=KILL sh -c '"$@" && echo ready && exec sleep infinity' sh "$@" & wait"#;

fn aardvark(lab: &Lab, dir: &Path) -> anyhow::Result<Parts> {
    let program = need_program("aardvark-dns", "aardvark-dns")?;
    kernel(lab)?;
    let networks = dir.join("networks");
    fs::create_dir(&networks)?;
    // The address to listen on, and then a container's ID, IPv4 address, IPv6 address and name.
    fs::write(networks.join(NETWORK), format!("{GATEWAY}\n{:064} 10.99.0.1  a\n", 0))?;
    let mut command = with_names(lab, dir, Path::new("unshare"))?;
    command.args(["--pid", "sh", "-c", AARDVARK, "sh"]).arg(&program);
    command.arg("--config").arg(networks).args(["--port", "53", "run"]);
    let mut process = Process::start("aardvark-dns", command, dir)?;
    process.wait_for_line("ready", SHORT)?;
    Ok(Parts { version: host(lab, 0).version(&program)?, switch: Vec::new(), helpers: vec![process] })
}

fn pasta(lab: &Lab, dir: &Path, mtu: usize) -> anyhow::Result<Parts> {
    let program = need_program("pasta", "passt")?;
    // With smaller send buffers, pasta's uploads stall. Its downloads do so if the receive buffers start small.
    host(lab, 0).enter(|| {
        set_sysctl("net/ipv4/tcp_wmem", "4096 134217728 134217728")?;
        Ok(set_sysctl("net/ipv4/tcp_rmem", "4096 16777216 16777216")?)
    })?;

    let mut command = with_names(lab, dir, &program)?;
    command.args(PASTA_OPTIONS);
    command.args([
        "--address",
        "10.99.0.1",
        "--netmask",
        "24",
        "--gateway",
        &GATEWAY.to_string(),
        "--mtu",
        &mtu.to_string(),
    ]);
    command.args(["--ns-ifname", INTERFACE, "--dns-forward", &PASTA_NAMES.to_string()]);
    let ports = PUBLISHED.map(|port| port.to_string()).join(",");
    command.args(["--tcp-ports", &ports, "--udp-ports", "none"]);
    command.arg("--netns").arg(netns(dir));

    let mut process = Process::start("pasta", command, dir)?;
    wait_for_interface(container(lab, 0), &mut process)?;
    Ok(Parts { version: pasta_version(lab, &program)?, switch: vec![process], helpers: Vec::new() })
}

pub(super) fn pasta_version(lab: &Lab, program: &Path) -> anyhow::Result<Option<String>> {
    // pasta exits without flushing its output.
    let mut command = host(lab, 0).command("stdbuf");
    command.arg("--output=L").arg(program).arg("--version");
    Ok(process::run(command, SHORT)?.lines().next().map(str::to_owned))
}

fn slirp(lab: &Lab, dir: &Path) -> anyhow::Result<Parts> {
    let program = need_program("slirp4netns", "slirp4netns")?;
    let mut command = with_names(lab, dir, &program)?;
    command.args(["--configure", "--mtu=65520", "--netns-type=path"]);
    command.arg(netns(dir)).arg(INTERFACE);
    let mut process = Process::start("slirp4netns", command, dir)?;
    wait_for_interface(container(lab, 0), &mut process)?;
    Ok(Parts { version: host(lab, 0).version(&program)?, switch: vec![process], helpers: Vec::new() })
}

/// Waits until a gateway has configured the container's interface.
pub(super) fn wait_for_interface(netns: &Netns, process: &mut Process) -> anyhow::Result<()> {
    process::wait_until("the container's default route", SHORT, || {
        process.check_running()?;
        let routes = netns.ip_json(&["route", "show", "default"])?;
        Ok(routes.as_array().is_some_and(|routes| !routes.is_empty()).then_some(()))
    })
}
