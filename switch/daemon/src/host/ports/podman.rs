//! Takes over the sockets that Podman binds for its containers' published ports.
//!
//! Podman binds the ports to reserve them, and passes the sockets to conmon, its per-container monitor process. Nothing accepts
//! connections on those sockets, so the daemon duplicates and serves them. Podman 5 binds before it calls a plugin, and Podman 4
//! binds afterwards. With `enable_port_reservation=false` (containers.conf(5)), Podman does not bind at all. Podman 6 does not
//! call `listen`, and uses one dual-stack socket for IPv4 and IPv6.
//!
//! Duplicates of a socket share its flags, and Podman sets its sockets to blocking mode until it has started conmon. The daemon
//! therefore waits for conmon.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{Backlog, SockType, SockaddrStorage, getpeername, getsockopt, listen, sockopt};
use vswitch_gateway::Listener;
use vswitch_proto::command::{Protocol, PublishedPort};
use vswitch_proto::id::ContainerId;
use vswitch_sys::liveness::ProcessHandle;
use vswitch_sys::text;

use crate::host::trusted_process::is_trusted;
use crate::shared::published::duplicate;
use crate::shared::{Daemon, blocking};
use vswitch_state::Phase;

/// Minimum interval between checks of whether Podman has started a container.
const POLL: Duration = Duration::from_millis(10);
/// Maximum interval between checks of whether Podman has started a container.
const POLL_MAX: Duration = Duration::from_secs(1);

/// Backoff divisor for polling whether Podman has started a container: the interval is the elapsed time divided by this value.
const POLL_PART: u32 = 16;

/// Returns whether Podman has started a container.
pub async fn is_running(container: &ContainerId) -> bool {
    let id = *container;
    blocking(move || PodmanSockets::of(&id).process.is_some()).await
}

/// Waits until Podman has started a container, and returns its init process. Returns `None` if the container is stopped or
/// removed first.
pub async fn wait_for_start(daemon: &Daemon, container: &ContainerId) -> Option<ProcessHandle> {
    let begun = Instant::now();
    while daemon.state().container(container).is_some_and(|c| c.phase == Phase::Running) {
        let id = *container;
        let process = blocking(move || ProcessHandle::open_any(PodmanSockets::of(&id).process?).ok()?).await;
        if process.is_some() {
            return process;
        }
        let pause = begun.elapsed() / POLL_PART;
        tokio::time::sleep(pause.clamp(POLL, POLL_MAX)).await;
    }
    None
}

/// The sockets that Podman has bound for a container's published ports.
#[derive(Debug, Default)]
pub struct PodmanSockets {
    /// PID of the container's init process, if it is running.
    pub process: Option<i32>,
    /// Duplicates of the sockets that conmon, Podman's monitor process for the container, has open. If the container has not
    /// started yet, the sockets come from all Podman processes instead.
    sockets: BTreeMap<(Protocol, SocketAddr), Listener>,
}

#[derive(Debug)]
struct Process {
    directory: PathBuf,
    pid: i32,
    parent: i32,
    name: String,
}

impl Process {
    /// Reads `/proc/PID/stat` (proc_pid_stat(5)).
    fn read(directory: PathBuf) -> Option<Process> {
        let pid = directory.file_name()?.to_str()?.parse().ok()?;
        let stat = text::read(directory.join("stat")).ok()?;
        // The name is enclosed in parentheses and may itself contain parentheses.
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
        let parent = rest.split_whitespace().nth(1)?.parse().ok()?;
        Some(Process { directory, pid, parent, name: name.into() })
    }

    /// If this process is the container's conmon, returns the PID of the container's init process. The PID comes from the file
    /// that conmon's `-p` argument names, and may be stale after a container restart. A conmon for `podman exec` does not match,
    /// since its `-u` argument is not the container ID.
    fn runs(&self, container: &str) -> Option<i32> {
        let arguments = text::read(self.directory.join("cmdline")).ok()?;
        let after = |flag: &str| arguments.split('\0').skip_while(|word| *word != flag).nth(1);
        if after("-u") != Some(container) {
            return None;
        }
        let file = self.directory.join("root").join(after("-p")?.trim_start_matches('/'));
        fs::read_to_string(file).ok()?.trim().parse().ok()
    }
}

impl PodmanSockets {
    pub fn of(container: &ContainerId) -> PodmanSockets {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let processes: Vec<Process> = entries.filter_map(|entry| Process::read(entry.path())).collect();

        let id = container.to_string();
        // The conmon from before a restart may still be running.
        let conmons =
            processes.iter().filter(|process| process.name == "conmon" && is_trusted(&process.directory));
        let running = conmons.into_iter().find_map(|conmon| {
            let first = conmon.runs(&id)?;
            let is_child = processes.iter().any(|other| (other.pid, other.parent) == (first, conmon.pid));
            is_child.then_some((conmon.pid, first))
        });

        let keepers = processes.iter().filter(|process| match running {
            Some((conmon, _)) => process.pid == conmon,
            None => process.name == "podman" && is_trusted(&process.directory),
        });
        // A process that has just exited has no sockets.
        let sockets = keepers.flat_map(|process| sockets_of(process).unwrap_or_default());

        PodmanSockets::new(running.map(|(_, first)| first), sockets)
    }

    fn new(process: Option<i32>, found: impl IntoIterator<Item = Listener>) -> PodmanSockets {
        let mut sockets = BTreeMap::new();
        for socket in found {
            let Ok(address) = super::address_of(&socket) else { continue };
            let protocol = if matches!(socket, Listener::Tcp(_)) { Protocol::Tcp } else { Protocol::Udp };
            sockets.entry((protocol, address)).or_insert(socket);
        }
        PodmanSockets { process, sockets }
    }

    /// Duplicates the socket for a published port, and starts listening on it if it is a TCP socket.
    pub fn socket(&self, port: &PublishedPort) -> Option<Listener> {
        let at = |wanted: SocketAddr| self.sockets.get(&(port.protocol, wanted));

        let all = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port.host_port);
        let for_both =
            || at(all).filter(|socket| port.host_ip == Ipv4Addr::UNSPECIFIED && is_for_both(socket));
        let socket = duplicate(at(port.host()).or_else(for_both)?).ok()?;

        if let Listener::Tcp(listener) = &socket {
            listen(listener, Backlog::MAXALLOWABLE).ok()?;
        }
        Some(socket)
    }
}

/// Returns whether an IPv6 socket is dual-stack, and so also accepts IPv4 clients.
fn is_for_both(socket: &Listener) -> bool {
    let is_only_ipv6 = match socket {
        Listener::Tcp(listener) => getsockopt(listener, sockopt::Ipv6V6Only),
        Listener::Udp(socket) => getsockopt(socket, sockopt::Ipv6V6Only),
    };
    is_only_ipv6.is_ok_and(|is_only_ipv6| !is_only_ipv6)
}

/// Duplicates a process's bound UDP sockets and unconnected TCP sockets.
fn sockets_of(process: &Process) -> io::Result<Vec<Listener>> {
    let Some(handle) = ProcessHandle::open_any(process.pid)? else { return Ok(Vec::new()) };
    let mut sockets = Vec::new();
    for entry in fs::read_dir(process.directory.join("fd"))?.flatten() {
        let is_socket =
            fs::read_link(entry.path()).is_ok_and(|link| link.to_string_lossy().starts_with("socket:"));
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok()).filter(|_| is_socket);
        if let Some(socket) = number.and_then(|number| handle.duplicate(number).ok()) {
            sockets.extend(listener(socket));
        }
    }
    Ok(sockets)
}

fn listener(socket: OwnedFd) -> Option<Listener> {
    let local = |address: io::Result<SocketAddr>| address.ok().filter(|address| address.port() != 0);
    match getsockopt(&socket, sockopt::SockType).ok()? {
        // Skip sockets that are connected or connecting.
        SockType::Stream if getpeername::<SockaddrStorage>(socket.as_raw_fd()) == Err(Errno::ENOTCONN) => {
            let listener = TcpListener::from(socket);
            local(listener.local_addr())?;
            listener.set_nonblocking(true).ok()?;
            Some(Listener::Tcp(listener))
        }
        SockType::Datagram => {
            let socket = UdpSocket::from(socket);
            local(socket.local_addr())?;
            socket.set_nonblocking(true).ok()?;
            Some(Listener::Udp(socket))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    // Unprivileged containers forbid pidfd_getfd(2).
    vswitch_needs::needs!(Namespaces);

    use std::io::Read;
    use std::net::{IpAddr, TcpStream};

    use nix::sys::socket::{AddressFamily, SockFlag, bind, setsockopt, socket};
    use vswitch_proto::command::PublishMode;

    use super::*;

    fn port(protocol: Protocol, address: SocketAddr) -> PublishedPort {
        PublishedPort {
            protocol,
            host_ip: address.ip(),
            host_port: address.port(),
            container_port: 80,
            mode: PublishMode::Host,
            nodes: Vec::new(),
        }
    }

    /// Returns a dual-stack socket that is bound to the wildcard address but does not listen.
    fn reserve(kind: SockType) -> (OwnedFd, u16) {
        let socket = socket(AddressFamily::Inet6, kind, SockFlag::SOCK_CLOEXEC, None).unwrap();
        setsockopt(&socket, sockopt::Ipv6V6Only, &false).unwrap();
        let any = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 0);
        bind(socket.as_raw_fd(), &SockaddrStorage::from(any)).unwrap();
        let port = TcpListener::from(socket.try_clone().unwrap()).local_addr().unwrap().port();
        (socket, port)
    }

    #[test]
    fn a_reserved_port_serves_both_versions_of_ip() {
        vswitch_needs::Need::Ipv6.require();
        let [(_tcp, tcp_port), (_udp, udp_port)] = [SockType::Stream, SockType::Datagram].map(reserve);
        let me = Process::read(format!("/proc/{}", std::process::id()).into()).unwrap();
        let kept = PodmanSockets::new(None, sockets_of(&me).unwrap());
        for ip in ["0.0.0.0", "::"].map(|ip| ip.parse::<IpAddr>().unwrap()) {
            let found = kept.socket(&port(Protocol::Tcp, SocketAddr::new(ip, tcp_port)));
            let Some(Listener::Tcp(listener)) = found else { panic!("{ip}: {found:?}") };
            let home: IpAddr =
                if ip.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
            let mut client = TcpStream::connect((home, tcp_port)).unwrap();
            drop(listener.accept().unwrap());
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
            assert!(kept.socket(&port(Protocol::Udp, SocketAddr::new(ip, udp_port))).is_some(), "{ip}");
        }
        // A wildcard socket does not match a specific address, and a connected socket is not a reservation.
        let one = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), tcp_port);
        assert!(kept.socket(&port(Protocol::Tcp, one)).is_none());
        let client = TcpStream::connect(one).unwrap();
        let kept = PodmanSockets::new(None, sockets_of(&me).unwrap());
        assert!(kept.socket(&port(Protocol::Tcp, client.local_addr().unwrap())).is_none());
    }

    #[test]
    fn sockets_of_a_process_are_found_by_their_address() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let datagrams = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let (tcp, udp) = (listener.local_addr().unwrap(), datagrams.local_addr().unwrap());
        let me = Process::read(format!("/proc/{}", std::process::id()).into()).unwrap();
        assert!(is_trusted(&me.directory));
        let sockets = sockets_of(&me).unwrap();
        let kept = PodmanSockets::new(None, sockets);
        assert!(matches!(kept.socket(&port(Protocol::Tcp, tcp)), Some(Listener::Tcp(_))));
        assert!(matches!(kept.socket(&port(Protocol::Udp, udp)), Some(Listener::Udp(_))));
        assert!(kept.socket(&port(Protocol::Udp, tcp)).is_none());
        assert_eq!(PodmanSockets::of(&ContainerId([7; 32])).process, None);
    }
}
