//! Tracks this host's DNS servers, to which the gateways forward the containers' queries.
//!
//! /etc/resolv.conf is polled once a second, because many programs replace it or its symlink target, each in its own way. Changes
//! to the host's addresses and routes are tracked too, since the same servers may then resolve different names, for example
//! inside a VPN.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use vswitch_proto::id::Name;

use super::namespaces::NamespaceSource;
use crate::config::Config;
use crate::shared::{Daemon, blocking, random_bytes};
use vswitch_datapath::gateway::dns::{self, Servers};
use vswitch_netlink as netlink;
use vswitch_state::lan::LeaseSettings;
use vswitch_state::{Container, Uplink};

const FILE: &str = "/etc/resolv.conf";
/// Files in which local stub resolvers (systemd-resolved, NetworkManager and dnsmasq) list their upstream servers.
const UPSTREAM_FILES: [&str; 3] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];
const INTERVAL: Duration = Duration::from_secs(1);

/// Delay after an address or route change, since more changes usually follow.
const PAUSE: Duration = Duration::from_millis(20);

/// Maximum value of the `timeout` option, in seconds (`RES_MAXRETRANS` in resolv.conf(5)).
const PATIENCE_MAX_S: u64 = 30;

pub async fn follow(daemon: Arc<Daemon>) {
    let (epoch, seen) = watch::channel(0);
    let counting = async {
        match netlink::way_changes() {
            Ok(mut changes) => {
                while changes.next().await.is_some() {
                    epoch.send_modify(|epoch| *epoch += 1);
                }
            }
            Err(error) => tracing::warn!("cannot watch the host's routes for changes: {error}"),
        }
    };
    tokio::join!(counting, publish(&daemon, seen));
}

/// Gives the gateways their first servers. The TAPs may hold queries from before the start, which must not find an empty list.
pub fn publish_at_startup(daemon: &Daemon) {
    daemon.dataplane.set_name_servers(parse(&read_resolv_conf(&daemon.config)));
}

async fn publish(daemon: &Arc<Daemon>, mut epochs: watch::Receiver<u64>) {
    let mut known = Servers::default();
    loop {
        let epoch = *epochs.borrow_and_update();
        let servers = daemon.blocking(move |daemon| parse(&read_resolv_conf(&daemon.config))).await;
        let servers = Servers { epoch, ..servers };

        if known != servers {
            if known.addresses != servers.addresses {
                let servers = &servers.addresses;
                tracing::info!(?servers, "forwarding the containers' DNS queries to these servers");
            }
            daemon.dataplane.set_name_servers(servers.clone());
            known = servers;
        }

        if tokio::time::timeout(INTERVAL, epochs.changed()).await.is_ok() {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Timeout for a DNS server's response to a test query.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(350);
/// Maximum number of times that the first test query is sent to a DNS server.
const TRIES: usize = 3;

/// DNS questions (RFC 1035 section 4.1.2, class IN) that test a server without revealing anything about this host:
///
/// - The root servers.
/// - The zone `10.in-addr.arpa`, which resolvers serve locally (RFC 6303).
/// - The address of `localhost` (RFC 6761). Even a forwarder that resolves only host names or has no internet access can answer
///   this.
const QUESTIONS: [&[u8]; 3] =
    [b"\0\0\x02\0\x01", b"\x0210\x07in-addr\x04arpa\0\0\x06\0\x01", b"\x09localhost\0\0\x01\0\x01"];

/// Maximum number of the host's DNS servers that are tested.
const ASKED_MAX: usize = 8;
/// Maximum number of the containers' DNS servers that are tested.
const ASKED_FOR_CONTAINERS_MAX: usize = 256;

/// A DNS server that a container uses, either directly or through its gateway.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerServer {
    pub address: IpAddr,
    pub container: Name,
    /// Whether the server was set with `--dns`, as opposed to appearing only in the container's `resolv.conf`.
    pub is_given: bool,
    /// Whether the server's address is in a container network.
    pub is_in_network: bool,
}

/// A DNS server fault that can be detected without querying an external name. NXDOMAIN is not a fault, since the server may serve
/// a closed network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Silent,
    /// The server returns SERVFAIL for every query, for example because it has no upstream server.
    Fails,
    /// The server returns REFUSED: it serves only other clients, or only its own zones.
    Refuses,
}

impl Fault {
    /// Returns the fault of a DNS server that answers every query with this response code (RFC 1035 section 4.1.1).
    fn of(code: u8) -> Option<Fault> {
        match code {
            2 => Some(Fault::Fails),
            5 => Some(Fault::Refuses),
            _ => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::Silent => "does not answer",
            Fault::Fails => "fails to look up names (SERVFAIL)",
            Fault::Refuses => "refuses to look up names (REFUSED)",
        })
    }
}

/// The containers' DNS servers, each with the namespace to query it from. `None` stands for the host's namespace.
pub type ContainerServers = Vec<(ContainerServer, Option<NamespaceSource>)>;

/// Tests this host's DNS servers and returns the faulty ones.
pub async fn faulty(daemon: &Arc<Daemon>) -> Vec<(SocketAddr, Fault)> {
    let servers = daemon.blocking(move |daemon| listed(&read_resolv_conf(&daemon.config))).await;
    let mut asked = JoinSet::new();
    for server in servers.into_iter().take(ASKED_MAX) {
        asked.spawn(async move { (server, fault_of(server, None).await) });
    }
    at_fault(&asked.join_all().await, |_, _| true)
}

/// Tests the containers' DNS servers and returns the faulty ones.
pub async fn faulty_for_containers(servers: ContainerServers) -> Vec<(ContainerServer, Fault)> {
    let mut asked = JoinSet::new();
    for (server, namespace) in servers.into_iter().take(ASKED_FOR_CONTAINERS_MAX) {
        let address = (server.address, dns::PORT).into();
        asked.spawn(async move {
            let fault = fault_of(address, namespace).await;
            // A DNS server inside a container network may return errors on purpose, so report it only if it does not respond.
            let is_told = fault == Some(Fault::Silent) || !server.is_in_network;
            (server, fault.filter(|_| is_told))
        });
    }
    at_fault(&asked.join_all().await, |one, other| one.container == other.container)
}

/// Selects the faulty DNS servers from the test results. SERVFAIL and REFUSED are ignored if another server in the same list
/// works, because the resolver falls back to the working server. For example, a VPN's server may answer only for its own zones.
fn at_fault<T: Clone + Ord>(
    asked: &[(T, Option<Fault>)],
    is_same_list: impl Fn(&T, &T) -> bool,
) -> Vec<(T, Fault)> {
    let has_sound =
        |server: &T| asked.iter().any(|(other, fault)| fault.is_none() && is_same_list(server, other));
    let faulty = asked.iter().filter_map(|(server, fault)| Some((server.clone(), (*fault)?)));
    let mut faulty: Vec<_> =
        faulty.filter(|(server, fault)| *fault == Fault::Silent || !has_sound(server)).collect();
    faulty.sort_unstable();
    faulty
}

/// Opens a UDP socket in the given namespace, or in the host's if `namespace` is `None`.
fn bind_in_namespace(namespace: Option<NamespaceSource>, own: IpAddr) -> io::Result<std::net::UdpSocket> {
    let bind = || std::net::UdpSocket::bind((own, 0));
    let socket = match namespace {
        Some(source) => source.open().map_err(io::Error::other)?.run(bind)??,
        None => bind()?,
    };
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Tests a DNS server and returns its fault. Returns `None` if the server works or the test cannot be run.
async fn fault_of(server: SocketAddr, namespace: Option<NamespaceSource>) -> Option<Fault> {
    let own: IpAddr =
        if server.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket =
        blocking(move || bind_in_namespace(namespace, own)).await.and_then(UdpSocket::from_std).ok()?;
    if socket.connect(server).await.is_err() {
        return Some(Fault::Silent);
    }

    let id = random_bytes();
    let mut tries = 1;
    // Disable recursion, since the server may be unable to reach other servers. A response to an earlier attempt also counts.
    while ask(&socket, id, false, QUESTIONS[0]).await.is_none() {
        if tries == TRIES {
            return Some(Fault::Silent);
        }
        tries += 1;
    }

    let mut fault = None;
    for question in QUESTIONS {
        // A timeout here is not a fault: the server is still resolving the query.
        fault = Some(Fault::of(ask(&socket, random_bytes(), true, question).await?)?);
    }
    fault
}

/// Sends a DNS query with the given ID. Returns the response code, or `None` on a timeout.
async fn ask(socket: &UdpSocket, id: [u8; 2], is_recursive: bool, question: &[u8]) -> Option<u8> {
    /// Length of a DNS message header (RFC 1035 section 4.1.1).
    const HEADER_BYTES: usize = 12;
    let head = [id[0], id[1], u8::from(is_recursive), 0, 0, 1, 0, 0, 0, 0, 0, 0];
    // Ignore errors, which may have been caused by the previous query.
    let _ = socket.send(&[&head[..], question].concat()).await;
    let answered = async {
        let mut answer = [0; 512];
        // Skip late responses to earlier queries.
        while socket.recv(&mut answer).await.ok()? < HEADER_BYTES || answer[..2] != id {}
        Some(answer[3] & 0xf)
    };
    tokio::time::timeout(ANSWER_TIMEOUT, answered).await.ok()?
}

/// Reads the host's `resolv.conf(5)`. An unreadable file counts as empty.
pub fn read_resolv_conf(config: &Config) -> String {
    read_host_file(config, FILE)
}

/// Returns the host's DNS servers, and the upstream servers of its stub resolver, which Docker may give to its containers.
pub fn of_host_and_stub(config: &Config) -> Vec<IpAddr> {
    let files = [FILE].into_iter().chain(UPSTREAM_FILES);
    files.flat_map(|path| listed(&read_host_file(config, path))).map(|server| server.ip()).collect()
}

/// Reads the host's `hosts(5)` file. An unreadable file counts as empty.
pub fn read_hosts(config: &Config) -> String {
    read_host_file(config, "/etc/hosts")
}

fn read_host_file(config: &Config, path: &str) -> String {
    let read = match &config.docker_of_user {
        Some(engine) => engine.read_host_file(path),
        None => std::fs::read(path),
    };
    String::from_utf8_lossy(&read.unwrap_or_default()).replace("\r\n", "\n")
}

/// Adapts the host's `resolv.conf` for a container that has its own network namespace but no gateway for DNS. The servers in a DHCP
/// lease replace those of the host. Loopback and link-local servers are removed, since the container cannot reach them. If no server remains, the upstream servers of a local
/// stub resolver are used, or else the router of the container's LAN.
pub fn read_resolv_conf_for_namespace(daemon: &Daemon, container: &Container) -> String {
    let config = &daemon.config;
    let is_reachable = |server: &SocketAddr| match server {
        SocketAddr::V4(server) => !server.ip().is_loopback(),
        SocketAddr::V6(server) => !server.ip().to_canonical().is_loopback() && server.scope_id() == 0,
    };

    let own = read_resolv_conf(config);
    let seen = daemon.snapshot();

    let leased = leases(daemon, container).map(|lease| lease.dns_servers).find(|servers| !servers.is_empty());
    if let Some(servers) = leased {
        let settings = own.lines().filter(|line| listed(line).is_empty()).map(|line| format!("{line}\n"));
        return servers.iter().map(|server| format!("nameserver {server}\n")).chain(settings).collect();
    }

    let upstream = UPSTREAM_FILES.iter().map(|path| read_host_file(config, path));
    let usable =
        std::iter::once(own.clone()).chain(upstream).find(|text| listed(text).iter().any(is_reachable));

    let router = container.attachments.iter().find_map(|attachment| {
        let network =
            seen.view().network(&attachment.network).filter(|network| network.uplink() == Uplink::Lan)?;
        let routes = attachment.mac.and_then(|mac| daemon.dhcp_leases.settings(network, mac).routes);
        let Some(routes) = routes.filter(|_| network.has_leased_router()) else {
            return network.ipv4_gateway();
        };
        routes.into_iter().find_map(|(destination, router)| (destination.prefix_len() == 0).then_some(router))
    });

    let text = usable.or(router.map(|router| format!("nameserver {router}\n{own}"))).unwrap_or_else(|| {
        format!("# The host has no DNS server that this container can reach. Set one with --dns.\n{own}")
    });
    let lines = text.lines().filter(|line| listed(line).iter().all(is_reachable));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the settings from the DHCP servers of a container's LANs.
fn leases(daemon: &Daemon, container: &Container) -> impl Iterator<Item = LeaseSettings> {
    let seen = daemon.snapshot();
    container.attachments.iter().filter_map(move |attachment| {
        let network = seen.view().network(&attachment.network).filter(|network| network.options.dhcp)?;
        Some(daemon.dhcp_leases.settings(network, attachment.mac?))
    })
}

/// Replaces the search list in a `resolv.conf` with the domains in a container's DHCP leases, if there are any.
pub fn with_leased_domains(daemon: &Daemon, container: &Container, text: String) -> String {
    let domains: Vec<String> = leases(daemon, container).flat_map(|lease| lease.domains).collect();
    if domains.is_empty() {
        return text;
    }
    let others =
        text.lines().filter(|line| !matches!(line.split_whitespace().next(), Some("search" | "domain")));
    format!("search {}\n{}", domains.join(" "), others.flat_map(|line| [line, "\n"]).collect::<String>())
}

/// Parses the DNS servers and options in a `resolv.conf(5)`. If no server is listed, localhost is used.
fn parse(text: &str) -> Servers {
    let mut servers = Servers::from(listed(text));
    if servers.addresses.is_empty() {
        servers.addresses.push((Ipv4Addr::LOCALHOST, dns::PORT).into());
    }
    let lines = text.lines().map(str::split_whitespace);
    let options = lines.filter_map(|mut words| (words.next() == Some("options")).then_some(words)).flatten();
    for option in options {
        let seconds = option.strip_prefix("timeout:").and_then(|seconds| seconds.parse::<u64>().ok());
        if let Some(seconds) = seconds {
            servers.timeout = Duration::from_secs(seconds.clamp(1, PATIENCE_MAX_S));
        }
        servers.rotates |= option == "rotate";
    }
    servers
}

/// Returns the DNS servers listed in a `resolv.conf(5)`.
pub fn listed(text: &str) -> Vec<SocketAddr> {
    let lines = text.lines().map(str::split_whitespace);
    let addresses =
        lines.filter_map(|mut words| words.next().filter(|word| *word == "nameserver").and(words.next()));
    addresses.filter_map(server).collect()
}

/// Parses the address of a DNS server. A link-local address is followed by `%` and an interface.
fn server(text: &str) -> Option<SocketAddr> {
    match text.split_once('%') {
        Some((ip, interface)) => {
            let scope = interface.parse().ok().or_else(|| if_nametoindex(interface).ok())?;
            Some(SocketAddrV6::new(ip.parse::<Ipv6Addr>().ok()?, dns::PORT, 0, scope).into())
        }
        None => {
            let ip = match text.parse().ok()? {
                // Packets to the unspecified address reach this host, but the reply comes from the loopback address.
                IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
                IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
                ip => ip,
            };
            Some((ip, dns::PORT).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn name_servers_are_read_as_by_a_c_library() {
        let text = "# nameserver 192.0.2.9\nsearch a b\n nameserver\t192.0.2.1 # one\nnameserver fe80::1%lo\n\
                    nameserver fe80::2%none\nnameserver\nnameservers 192.0.2.2\nnameserver x\nnameserver 2001:db8::1\n\
                    ;nameserver 192.0.2.3\nnameserver \t192.0.2.4\t\r\nnameserver 0.0.0.0\n";
        let expected = ["192.0.2.1:53", "[fe80::1%1]:53", "[2001:db8::1]:53", "192.0.2.4:53", "127.0.0.1:53"];
        assert_eq!(parse(text).addresses, expected.map(|server| server.parse().unwrap()));
        let none = Servers::from(vec!["127.0.0.1:53".parse().unwrap()]);
        assert_eq!(parse("options edns0\n"), none);
        assert!(listed("options edns0\n").is_empty(), "the host's own server is not missed");
    }

    /// Tests a mock server that returns `codes` for the root, the private reverse zone and `localhost`. The server delays each
    /// response until `late` more queries have arrived.
    async fn fault_with(codes: [u8; 3], late: usize) -> Option<Fault> {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        let answering = async {
            let (mut waiting, mut message) = (VecDeque::new(), [0; 512]);
            while let Ok((bytes, from)) = server.recv_from(&mut message).await {
                let place = QUESTIONS.iter().position(|question| message[12..bytes] == **question).unwrap();
                message[2] |= 0x80;
                message[3] = codes[place];
                waiting.push_back(message[..bytes].to_vec());
                if waiting.len() > late {
                    server.send_to(&waiting.pop_front().unwrap(), from).await.unwrap();
                }
            }
        };
        tokio::select! {
            fault = fault_of(address, None) => fault,
            () = answering => unreachable!("it answers for ever"),
        }
    }

    #[tokio::test]
    async fn only_a_server_that_fails_at_everything_is_faulty() {
        for (codes, fault) in [
            ([0, 0, 0], None),
            ([2, 2, 2], Some(Fault::Fails)),
            ([5, 5, 5], Some(Fault::Refuses)),
            // Healthy servers: those of closed networks, a forwarder for host names only, and one that does not implement these
            // record types.
            ([3, 3, 3], None),
            ([2, 3, 3], None),
            ([5, 5, 0], None),
            ([4, 4, 0], None),
        ] {
            assert_eq!(fault_with(codes, 0).await, fault, "{codes:?}");
        }
    }

    #[tokio::test]
    async fn a_server_that_answers_late_is_not_silent() {
        assert_eq!(fault_with([5, 5, 5], 1).await, None);
        assert_eq!(fault_with([0, 0, 0], usize::MAX).await, Some(Fault::Silent));
    }

    #[test]
    fn a_server_may_refuse_while_another_one_in_its_list_answers() {
        let (refuses, silent) = (Some(Fault::Refuses), Some(Fault::Silent));
        let asked = [(("a", 1), refuses), (("a", 2), None), (("a", 3), silent), (("b", 1), refuses)];
        let found = at_fault(&asked, |one, other| one.0 == other.0);
        assert_eq!(found, [(("a", 3), Fault::Silent), (("b", 1), Fault::Refuses)]);
    }

    #[test]
    fn options_of_resolvers_are_read_within_their_bounds() {
        let told = |text: &str| (parse(text).timeout.as_secs(), parse(text).rotates);
        assert_eq!(told("options timeout:2 edns0\noptions rotate\n"), (2, true));
        assert_eq!(told("options timeout:0\n#options rotate\n"), (1, false));
        assert_eq!(told("options timeout:99 timeout:x attempts:1\n"), (30, false));
        assert_eq!(told(""), (5, false));
    }
}
