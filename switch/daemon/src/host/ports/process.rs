//! Finds the program that is using a port on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use vswitch_proto::command::Protocol;

/// State code of a listening TCP socket (`TCP_LISTEN` in include/net/tcp_states.h).
const LISTENS: &str = "0A";
/// State code of a UDP socket without a peer (`TCP_CLOSE`).
const UNCONNECTED: &str = "07";

/// Describes the process whose socket conflicts with the address `at`. Returns `None` if the process cannot be identified, for
/// example because it belongs to another user and vswitchd is not root. This scans all processes, so use it only on error paths.
pub fn port_user(protocol: Protocol, at: SocketAddr) -> Option<String> {
    let table = socket_table(protocol);
    let inode = table.lines().find_map(|line| inode_of(line, protocol, at))?;
    Some(match socket_owners([inode].into()).remove(inode)? {
        Owner::Daemon => "vswitchd itself".into(),
        Owner::Other(process) => process,
    })
}

/// The process that has a socket open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    Daemon,
    /// Another process, described by its ID and name.
    Other(String),
}

/// Returns the lines that `/proc/net` has for the IPv4 and IPv6 sockets of a protocol.
fn socket_table(protocol: Protocol) -> String {
    ["", "6"]
        .map(|version| fs::read_to_string(format!("/proc/net/{protocol}{version}")).unwrap_or_default())
        .concat()
}

/// Returns the port and inode of each socket that waits for clients, on any address.
pub fn listeners(protocol: Protocol) -> Vec<(u16, String)> {
    let waiting = if protocol == Protocol::Tcp { LISTENS } else { UNCONNECTED };
    let table = socket_table(protocol);
    let sockets = table.lines().filter_map(parse_line).filter(|(_, state, _)| *state == waiting);
    sockets.map(|(local, _, inode)| (local.port(), inode.to_owned())).collect()
}

/// Finds the processes of the sockets with these inodes, in one scan of the processes that vswitchd may inspect. The scan ends when
/// all are found.
pub fn socket_owners(mut inodes: BTreeSet<&str>) -> BTreeMap<&str, Owner> {
    let mut owners = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if inodes.is_empty() {
            break;
        }
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };

        let directory = entry.path();
        let found: Vec<&str> =
            open_sockets(&directory).filter_map(|inode| inodes.take(inode.as_str())).collect();
        if !found.is_empty() {
            let owner = owner(pid, &directory);
            owners.extend(found.into_iter().map(|inode| (inode, owner.clone())));
        }
    }
    owners
}

fn owner(pid: u32, directory: &Path) -> Owner {
    if pid == std::process::id() {
        return Owner::Daemon;
    }
    let name = fs::read(directory.join("comm")).unwrap_or_default();
    Owner::Other(format!("process {pid} ({})", String::from_utf8_lossy(name.trim_ascii_end())))
}

/// Returns the local address, state and inode from a line of `/proc/net/tcp` or `/proc/net/udp` (proc_pid_net(5)).
fn parse_line(line: &str) -> Option<(SocketAddr, &str, &str)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (ip, port) = words.get(1)?.split_once(':')?;
    let local = SocketAddr::new(parse_ip(ip)?.to_canonical(), u16::from_str_radix(port, 16).ok()?);
    Some((local, *words.get(3)?, *words.get(9)?))
}

/// Returns the inode of the socket that a line describes, if that socket conflicts with `at`.
fn inode_of(line: &str, protocol: Protocol, at: SocketAddr) -> Option<&str> {
    let (local, state, inode) = parse_line(line)?;
    let is_included = local.ip().is_unspecified() || at.ip().is_unspecified() || local.ip() == at.ip();
    (local.port() == at.port() && is_included && (protocol == Protocol::Udp || state == LISTENS))
        .then_some(inode)
}

/// Parses an IP address written as hexadecimal 32-bit words in native byte order.
fn parse_ip(text: &str) -> Option<IpAddr> {
    let word = |at: usize| {
        let word = u32::from_str_radix(text.get(8 * at..8 * at + 8)?, 16).ok()?;
        Some(word.to_ne_bytes())
    };
    if text.len() == 8 {
        return Some(IpAddr::from(word(0)?));
    }
    let bytes: [u8; 16] = [word(0)?, word(1)?, word(2)?, word(3)?].concat().try_into().ok()?;
    Some(IpAddr::from(bytes))
}

/// Returns the inodes of the sockets that a process has open.
fn open_sockets(process: &Path) -> impl Iterator<Item = String> {
    let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|entry| {
        let link = fs::read_link(entry.path()).ok()?;
        Some(link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_holder_of_a_port_is_found_by_its_address() {
        vswitch_needs::Need::Ipv6.require();
        for ip in ["127.0.0.1", "::1", "0.0.0.0", "::"] {
            let ip: IpAddr = ip.parse().unwrap();
            let listener = TcpListener::bind((ip, 0)).unwrap();
            let at = listener.local_addr().unwrap();
            assert_eq!(port_user(Protocol::Tcp, at).as_deref(), Some("vswitchd itself"), "{at}");
            let socket = UdpSocket::bind((ip, 0)).unwrap();
            let at = socket.local_addr().unwrap();
            assert_eq!(port_user(Protocol::Udp, at).as_deref(), Some("vswitchd itself"), "{at}");
            drop(socket);
            assert_eq!(port_user(Protocol::Udp, at), None);
        }
    }

    #[test]
    fn one_scan_finds_the_owners_of_all_sockets() {
        let sockets: Vec<TcpListener> = (0..100).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let inode = |socket| nix::sys::stat::fstat(socket).unwrap().st_ino.to_string();
        let inodes: Vec<String> = sockets.iter().map(inode).collect();

        let owners = socket_owners(inodes.iter().map(String::as_str).chain(["0"]).collect());
        assert_eq!(owners, inodes.iter().map(|inode| (inode.as_str(), Owner::Daemon)).collect());
    }

    #[test]
    fn a_socket_at_another_address_is_not_the_holder() {
        let line = "  12: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1";
        let inode = |at: &str, protocol| inode_of(line, protocol, at.parse().unwrap());
        assert_eq!(inode("127.0.0.1:8080", Protocol::Tcp), Some("4711"));
        assert_eq!(inode("0.0.0.0:8080", Protocol::Tcp), Some("4711"));
        assert_eq!(inode("127.0.0.2:8080", Protocol::Tcp), None);
        assert_eq!(inode("127.0.0.1:8081", Protocol::Tcp), None);
        let connected = line.replace(" 0A ", " 01 ");
        assert_eq!(inode_of(&connected, Protocol::Tcp, "127.0.0.1:8080".parse().unwrap()), None);
    }
}
