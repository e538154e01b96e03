//! Sets up wireguard-go on two hosts. The traffic runs between the hosts themselves, as WireGuard is normally used.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{bail, ensure};

use super::wire::{self, Wire};
use super::{INTERFACE, Parts, TIMEOUT, Unavailable, configure, host, need_program, use_hosts_as_containers};
use crate::lab::Lab;
use crate::lab::inside::Session;
use crate::lab::process::{self, Process};

pub const PORT: u16 = 51820;
/// WireGuard's default MTU.
const MTU: usize = 1420;

/// Private and public key of each host: the X25519 test vectors of RFC 7748 section 6.1.
const KEYS: [(&str, &str); 2] = [
    (
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ),
    (
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ),
];

pub(super) fn set_up(lab: &mut Lab, dir: &Path, wire: Wire) -> anyhow::Result<Parts> {
    let program = need_program("wireguard-go", "wireguard-go")?;
    wire::lay(lab, wire)?;
    use_hosts_as_containers(lab);
    let switch = (0..2).map(|index| start(lab, index, &program, dir)).collect::<anyhow::Result<_>>()?;
    // Some releases report the version of an earlier one that had no offloads.
    let version = host(lab, 0).version(&program)?.map(|version| format!("{version} with offloads"));
    Ok(Parts { version, switch, helpers: Vec::new() })
}

fn start(lab: &Lab, index: usize, program: &Path, dir: &Path) -> anyhow::Result<Process> {
    let host = host(lab, index);
    // The control socket is named after the interface, and its directory is shared if it exists on this machine.
    let name = format!("wg{:08x}", rand::random::<u32>());
    let mut command = host.command_with_own_run(program, Session::Own);
    command.args(["--foreground", &name]);
    let mut process = Process::start("wireguard-go", command, dir)?;

    let path = format!("/proc/{}/root/run/wireguard/{name}.sock", process.pid());
    let socket = process::wait_until("the control socket of wireguard-go", TIMEOUT, || {
        process.check_running()?;
        Ok(UnixStream::connect(&path).ok())
    })?;

    // A version without offloads is several times slower, so a comparison with it would be misleading.
    if host.ip_json(&["-details", "link", "show", &name])?[0]["linkinfo"]["info_data"]["vnet_hdr"] != true {
        let program = program.display();
        bail!(Unavailable(format!("{program} does not use TUN offloads: install 0.0.20231211 or later")));
    }

    set_keys(socket, index, &format!("endpoint={}:{PORT}\n", wire::address(1 - index)))?;
    host.ip(&[format!("link set dev {name} name {INTERFACE}")])?;
    configure(lab, index, MTU)?;
    Ok(process)
}

/// Configures a host's key and its peer through the control socket (<https://www.wireguard.com/xplatform/>). `peer` has
/// further lines for the peer.
pub fn set_keys(mut socket: UnixStream, index: usize, peer: &str) -> anyhow::Result<()> {
    let (private, _) = KEYS[index];
    let (_, public) = KEYS[1 - index];
    let request = format!(
        "set=1\nprivate_key={private}\nlisten_port={PORT}\n\
         public_key={public}\n{peer}allowed_ip=0.0.0.0/0\n\n"
    );
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(request.as_bytes())?;
    let mut reply = String::new();
    BufReader::new(socket).read_line(&mut reply)?;
    ensure!(reply.trim() == "errno=0", "wireguard-go rejected its configuration: {}", reply.trim());
    Ok(())
}
