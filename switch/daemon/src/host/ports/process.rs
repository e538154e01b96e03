//! Finds the program that is using a port on this host.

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
    Some(match socket_owner(inode)? {
        Owner::Daemon => "vswitchd itself".into(),
        Owner::Other(process) => process,
    })
}

/// The process that has a socket open.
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

/// Finds a socket's process by scanning all processes that vswitchd may inspect.
pub fn socket_owner(inode: &str) -> Option<Owner> {
    let link = format!("socket:[{inode}]");
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut processes = processes.filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        Some((pid, entry.path()))
    });
    let (pid, directory) = processes.find(|(_, directory)| has_open(directory, &link))?;
    if pid == std::process::id() {
        return Some(Owner::Daemon);
    }
    let name = fs::read(directory.join("comm")).unwrap_or_default();
    Some(Owner::Other(format!("process {pid} ({})", String::from_utf8_lossy(name.trim_ascii_end()))))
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

/// Returns whether one of a process's file descriptors is a symbolic link to `link`.
fn has_open(process: &Path, link: &str) -> bool {
    let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    descriptors.into_iter().any(|entry| fs::read_link(entry.path()).is_ok_and(|to| to.as_os_str() == link))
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
