//! A container's connections behave like the host's own, whatever the host's configuration.
//!
//! Each [`Case`] is a change to the host. The same client and server run on the host and in a container, over IPv4 and IPv6. Both must see
//! the outcome that the case states: for open connections, for new ones, and for all of them once the change is undone.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::wait::{eventually, wait_until};

use super::{exchange_some, flows, site};
use crate::gateway::site::{Site, exchange, patient, reset};

mod firewalls;
mod packages;
mod routes;
mod tailscale;

/// Time to wait for a packet that must not arrive. Packets that must arrive get a much longer timeout.
const SILENCE: Duration = Duration::from_millis(400);

/// The outcome for an open connection when both ends send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Open {
    Flows,
    /// Only the data of the host or container arrives.
    OnlySends,
    /// Only the data of the remote end arrives.
    OnlyReceives,
    Reset,
}

/// The outcome of an attempt to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum New {
    Works,
    Hangs,
    Refused,
    /// The attempt fails with any other error.
    Fails,
}

struct Case {
    /// Scripts that apply and undo the change on the host.
    change: &'static str,
    undo: &'static str,
    /// The outcome for open connections, and for new ones from and to the host.
    open: Open,
    outbound: New,
    inbound: New,
    /// The reasons that `flow ls` may give for the container's open connections after the change. An empty reason means that the
    /// connection is offloaded.
    reasons: &'static [&'static str],
}

/// The host or the container, with one IP version.
struct Subject {
    name: String,
    netns: PathBuf,
    /// The subject's server, and the address at which the remote end reaches it.
    listener: TcpListener,
    public: SocketAddr,
    /// The remote end's server.
    remote_listener: TcpListener,
}

/// An open connection, or an attempt to open one.
struct Attempt<'a> {
    name: String,
    client: Result<TcpStream, Errno>,
    listener: &'a TcpListener,
    is_outbound: bool,
}

/// A connection: the subject's end, and the remote one.
struct Pair {
    name: String,
    near: TcpStream,
    far: TcpStream,
}

/// The two sides of the comparison: the host with a server on port 8081, and a container with a server published on port 8080.
struct Comparison {
    site: Site,
    remote_netns: PathBuf,
    subjects: Vec<Subject>,
}

impl Comparison {
    fn new() -> Comparison {
        let site = site();
        let netns = site.outside.netns();
        Comparison::with(site, netns, &SERVER)
    }

    /// Sets up a comparison that connects to the given remote addresses.
    fn with(site: Site, remote_netns: PathBuf, remotes: &[IpAddr]) -> Comparison {
        site.run("web", &["--net=net", "-p", "8080:80"]);
        let mut subjects = Vec::new();
        for &remote in remotes {
            let host = address(0)[usize::from(remote.is_ipv6())];
            for (name, netns, own, port) in [
                ("host", site.netns(), (host, 8081), 8081),
                ("container", site.lab.netns("web"), (site.address("web", host), 80), 8080),
            ] {
                subjects.push(Subject {
                    name: format!("{name} with {remote}"),
                    listener: inside(&netns, || TcpListener::bind(own)).unwrap(),
                    remote_listener: inside(&remote_netns, || TcpListener::bind((remote, 0))).unwrap(),
                    public: (host, port).into(),
                    netns,
                });
            }
        }
        Comparison { site, remote_netns, subjects }
    }

    /// Starts a connection from and to each subject.
    fn attempts(&self) -> Vec<Attempt<'_>> {
        let mut attempts = Vec::new();
        for Subject { name, netns, listener, public, remote_listener } in &self.subjects {
            let client = start_connecting(netns, remote_listener.local_addr().unwrap());
            attempts.push(Attempt {
                name: format!("{name}, outbound"),
                client,
                listener: remote_listener,
                is_outbound: true,
            });
            let client = start_connecting(&self.remote_netns, *public);
            attempts.push(Attempt { name: format!("{name}, inbound"), client, listener, is_outbound: false });
        }
        attempts
    }

    /// Opens a connection from and to each subject, and waits until the container's connections are offloaded.
    fn offloaded_pairs(&self) -> Vec<Pair> {
        eventually("the kernel carries the connections", || {
            let pairs: Vec<Pair> = self.attempts().into_iter().map(Attempt::accept).collect();
            pairs.iter().for_each(|pair| exchange_some(&pair.near, &pair.far));
            let reasons = self.reasons(&pairs);
            ensure!(
                reasons.len() == self.subjects.len() && reasons.iter().all(String::is_empty),
                "{reasons:?}"
            );
            Ok(pairs)
        })
    }

    /// Returns the reasons that `flow ls` gives for the container's connections in `pairs`.
    fn reasons(&self, pairs: &[Pair]) -> Vec<String> {
        let ends: Vec<_> =
            pairs.iter().map(|pair| (pair.far.local_addr().ok(), pair.near.local_addr().ok())).collect();
        let open = flows(&self.site).into_iter().filter(|flow| flow.state == "established");
        open.filter(|flow| ends.contains(&(flow.remote, Some(flow.address))))
            .map(|flow| flow.reason)
            .collect()
    }

    fn run(&self, cases: &[Case]) {
        for case in cases {
            eprintln!("case: {}", case.change);
            let pairs = self.offloaded_pairs();
            self.site.lab.sh(case.change);
            // Allow time for the daemon's check, which has no visible effect on connections that stay offloaded.
            thread::sleep(SILENCE);
            let is_checked =
                |reasons: &Vec<String>| reasons.iter().all(|found| case.reasons.contains(&&**found));
            wait_until("open connections are checked", || self.reasons(&pairs), is_checked);
            let attempts = self.attempts();
            pairs.iter().for_each(Pair::send);
            thread::sleep(SILENCE);
            pairs.iter().for_each(|pair| pair.expect(case.open));
            let expected =
                |attempt: &Attempt<'_>| if attempt.is_outbound { case.outbound } else { case.inbound };
            let waiting: Vec<_> = attempts
                .into_iter()
                .filter_map(|attempt| {
                    let expected = expected(&attempt);
                    attempt.expect(expected)
                })
                .collect();
            self.site.lab.sh(case.undo);
            waiting.into_iter().map(Attempt::accept).for_each(Pair::finish);
            if case.open != Open::Reset {
                pairs.iter().for_each(|pair| pair.expect(Open::Flows));
                pairs.into_iter().for_each(Pair::resume);
            }
        }
    }
}

fn start_connecting(netns: &Path, to: SocketAddr) -> Result<TcpStream, Errno> {
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket = inside(netns, || socket(family, SockType::Stream, flags, None))?;
    match connect(socket.as_raw_fd(), &SockaddrStorage::from(to)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(socket.into()),
        Err(error) => Err(error),
    }
}

impl<'a> Attempt<'a> {
    fn outcome(&mut self) -> New {
        if let Some(error) = self.client.as_ref().ok().and_then(|client| client.take_error().unwrap()) {
            self.client = Err(Errno::from_raw(error.raw_os_error().unwrap()));
        }
        match &self.client {
            Ok(client) if client.peer_addr().is_ok() => New::Works,
            Ok(_) => New::Hangs,
            Err(Errno::ECONNREFUSED) => New::Refused,
            Err(_) => New::Fails,
        }
    }

    fn wait_for_outcome(&mut self) -> New {
        let what = format!("{}: connect() returns", self.name);
        wait_until(&what, || self.outcome(), |outcome| *outcome != New::Hangs)
    }

    /// Asserts the outcome, and returns the attempt if it is still under way.
    fn expect(mut self, expected: New) -> Option<Attempt<'a>> {
        let outcome = if expected == New::Hangs { self.outcome() } else { self.wait_for_outcome() };
        assert_eq!(outcome, expected, "{}", self.name);
        match outcome {
            New::Hangs => return Some(self),
            New::Works => self.accept().finish(),
            New::Refused | New::Fails => {}
        }
        None
    }

    fn accept(mut self) -> Pair {
        assert_eq!(self.wait_for_outcome(), New::Works, "{}", self.name);
        let client = self.client.unwrap();
        client.set_nonblocking(false).unwrap();
        self.listener.set_nonblocking(true).unwrap();
        let (server, _) =
            eventually(&format!("{}: it is accepted", self.name), || Ok(self.listener.accept()?));
        let (near, far) = if self.is_outbound { (client, server) } else { (server, client) };
        Pair { name: self.name, near: patient(near), far: patient(far) }
    }
}

impl Pair {
    /// Sends one byte in each direction. Any error is reported by the next read.
    fn send(&self) {
        for mut end in [&self.near, &self.far] {
            let _ = end.write_all(b"?");
        }
    }

    /// Asserts which of the two bytes have arrived, without reading them.
    fn expect(&self, expected: Open) {
        let peek = |end: &TcpStream, waits: bool| {
            end.set_nonblocking(!waits).unwrap();
            let mut attempts = std::iter::repeat_with(|| end.peek(&mut [0]).map_err(|error| error.kind()));
            let peeked = attempts.find(|peeked| *peeked != Err(ErrorKind::Interrupted)).unwrap();
            end.set_nonblocking(false).unwrap();
            peeked
        };
        if expected == Open::Reset {
            let what = format!("{}: it is reset", self.name);
            wait_until(&what, || self.near.peer_addr().ok(), Option::is_none);
            return;
        }
        let must_arrive = [expected != Open::OnlyReceives, expected != Open::OnlySends];
        let seen = [peek(&self.far, must_arrive[0]), peek(&self.near, must_arrive[1])];
        let expected = must_arrive.map(|arrives| if arrives { Ok(1) } else { Err(ErrorKind::WouldBlock) });
        assert_eq!(seen, expected, "{}: sent and received", self.name);
    }

    /// Reads the two bytes, and then continues with [`Pair::finish`].
    fn resume(self) {
        for mut end in [&self.near, &self.far] {
            end.read_exact(&mut [0]).unwrap();
        }
        self.finish();
    }

    /// Sends more than fits into one packet in each direction, and closes the connection.
    fn finish(self) {
        eprintln!("  {}", self.name);
        exchange(&self.near, &self.far, 300_000);
        [self.near, self.far].into_iter().for_each(reset);
    }
}

/// Returns what `vswitchctl info` says about the gateway.
fn gateway_info(site: &Site) -> String {
    site.lab
        .ok(&["info", "--format", "{{.DataPlane.Gateway}}: {{.DataPlane.GatewayReason}}"])
        .trim_end()
        .into()
}

fn wait_for_info(site: &Site, text: &str) {
    wait_until(&format!("info says {text}"), || gateway_info(site), |info| info.contains(text));
}
