//! Unresponsive destinations and failing paths. Containers must see the same errors as programs on the host.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::ensure;
use nix::sys::socket::{setsockopt, sockopt};
use vswitch_tests::outside::{SERVER, SILENT, UNREACHABLE};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{eventually, wait_until};

use super::site::{Site, connect, exchange};

/// Unused addresses in the host's own subnets.
const ABSENT: [&str; 2] = ["198.51.100.200:80", "[2001:db8:1::c8]:80"];

#[test]
fn errors_are_those_of_the_host() {
    let site = Site::new();
    let closed = SERVER.map(|server| SocketAddr::new(server, 9));
    let unreachable = UNREACHABLE.map(|server| SocketAddr::new(server, 80));
    let absent = ABSENT.map(|neighbour| neighbour.parse().expect("an address"));
    for to in [closed, unreachable, absent].concat() {
        let on_host = connect(&site.netns(), to).expect_err("nothing listens");
        let in_container = site.connect("c", to).expect_err("nothing listens");
        assert!(on_host.raw_os_error().is_some(), "{to}: {on_host}");
        assert_eq!(
            in_container.raw_os_error(),
            on_host.raw_os_error(),
            "{to}: {in_container}, not {on_host}"
        );
    }
}

/// On its own, the container's kernel would keep retrying for two minutes.
#[test]
fn a_silent_destination_fails_when_the_host_gives_up() {
    let site = Site::new();
    site.lab.sh("echo 1 > /proc/sys/net/ipv4/tcp_syn_retries");
    for server in SILENT {
        let error = site.connect("c", (server, 80)).expect_err("nothing answers");
        assert!(error.raw_os_error().is_some(), "{server}: {error}, without an answer from the gateway");
    }
}

#[test]
fn a_connection_waits_for_a_path_that_comes_back() {
    let site = Site::new();
    for server in SERVER {
        let listener = site.outside.listen((server, 0));
        let to = listener.local_addr().unwrap();
        site.outside.set_cut(true);
        thread::scope(|scope| {
            let connecting = scope.spawn(|| site.connect("c", to));
            let trying = || site.lab.ok(&["flow", "ls", "--format={{.remote}} {{.state}}"]);
            wait_until("it tries to connect", trying, |trying| trying.contains(&format!("{to} connecting")));
            assert!(!connecting.is_finished());
            site.outside.set_cut(false);
            let inner = connecting.join().unwrap().unwrap();
            exchange(&inner, &listener.accept().unwrap().0, 1 << 20);
        });
    }
}

/// Value of a counter in `/proc/net/netstat` of a container.
fn counter(site: &Site, name: &str) -> u64 {
    let lines = site.lab.exec_ok("c", &["grep", "TcpExt", "/proc/net/netstat"]);
    let mut lines = lines.lines().map(|line| line.split(' '));
    let (names, mut values) = (lines.next().expect("names"), lines.next().expect("values"));
    let at = names.into_iter().position(|other| other == name).expect("the kernel counts it");
    values.nth(at).expect("a value").parse().expect("a number")
}

/// The container's keepalive and user timeout settings must take effect. Otherwise the host's kernel would need 15 minutes to
/// notice.
#[test]
fn a_container_notices_a_dead_server_as_soon_as_it_wants_to() {
    let site = Site::new();
    let pairs = SERVER.map(|server| [(); 3].map(|()| site.pair("c", server)));
    for [(asking, _), (sending, _), (idle, _)] in &pairs {
        // Time out after two unanswered keepalive probes.
        setsockopt(asking, sockopt::KeepAlive, &true).unwrap();
        setsockopt(asking, sockopt::TcpKeepIdle, &1).unwrap();
        setsockopt(asking, sockopt::TcpKeepInterval, &1).unwrap();
        setsockopt(asking, sockopt::TcpKeepCount, &2).unwrap();
        setsockopt(sending, sockopt::TcpUserTimeout, &3000).unwrap();
        setsockopt(idle, sockopt::TcpUserTimeout, &3000).unwrap();
    }
    // While the server is alive, the connection survives many more probes than that.
    let before = counter(&site, "TCPKeepAlive");
    wait_until("the container asks", || counter(&site, "TCPKeepAlive") - before, |asked| *asked >= 8);
    for pair in &pairs {
        pair.iter().for_each(|(inner, outer)| exchange_some(inner, outer));
    }
    site.outside.set_cut(true);
    for [(asking, _), (sending, _), _] in &pairs {
        (&mut &*sending).write_all(b"is anybody there?").unwrap();
        for mut connection in [asking, sending] {
            assert_eq!(connection.read(&mut [0]).unwrap_err().raw_os_error(), Some(libc::ETIMEDOUT));
        }
    }
    site.outside.set_cut(false);
    for [_, _, (inner, outer)] in &pairs {
        exchange(inner, outer, 1 << 20);
    }
}

/// Sends some requests and their responses.
fn exchange_some(one: &TcpStream, other: &TcpStream) {
    for _ in 0..5 {
        for (mut from, mut to) in [(one, other), (other, one)] {
            from.write_all(b"here").unwrap();
            to.read_exact(&mut [0; 4]).unwrap();
        }
    }
}

/// Returns the number of TCP retransmissions and zero-window probes that a machine has sent.
fn repeated(counters: &str) -> u64 {
    let lines: Vec<Vec<&str>> = counters.lines().map(|line| line.split(' ').collect()).collect();
    let named = lines.as_chunks().0.iter().flat_map(|[names, values]| names.iter().zip(values));
    let counts = named.filter(|(name, _)| ["RetransSegs", "TCPWinProbe"].contains(name));
    let counts: Vec<u64> = counts.map(|(_, value)| value.parse().expect("a number")).collect();
    assert_eq!(counts.len(), 2, "{counters}");
    counts.iter().sum()
}

#[test]
fn a_transfer_survives_a_cut() {
    let site = Site::new();
    for server in SERVER {
        let (inner, outer) = site.pair("c", server);
        for (mut from, mut to) in [(&inner, &outer), (&outer, &inner)] {
            let is_running = AtomicBool::new(true);
            thread::scope(|scope| {
                let sending = scope.spawn(|| {
                    let sent = Pattern(1).send_while(&mut from, || is_running.load(Ordering::Relaxed));
                    from.shutdown(Shutdown::Write).expect("it is connected");
                    sent.expect("it is accepted in the end")
                });
                let receiving = scope.spawn(|| Pattern(1).receive_to_end(&mut to).expect("it arrives"));
                // The sender to the external host is either the host or the container, so count both.
                let read = "grep -h ^Tcp /proc/net/snmp /proc/net/netstat";
                let count = || {
                    let of_container = site.lab.exec_ok("c", &["sh", "-c", read]);
                    let all = [site.lab.sh(read), site.outside.distant().sh(read), of_container];
                    all.iter().map(|counters| repeated(counters)).sum::<u64>()
                };
                let before = count();
                site.outside.set_cut(true);
                wait_until("segments are lost", count, |now| *now > before);
                site.outside.set_cut(false);
                is_running.store(false, Ordering::Relaxed);
                assert_eq!(sending.join().unwrap(), receiving.join().unwrap());
            });
        }
    }
}

#[test]
fn transfers_pass_a_path_with_a_smaller_mtu() {
    let site = Site::new();
    site.outside.set_path_mtu(1300);
    for server in SERVER {
        let (inner, outer) = site.pair("c", server);
        exchange(&inner, &outer, 8 << 20);
        // An oversized datagram is lost. The sender's kernel learns the path MTU and fragments the next one.
        let far = site.outside.bind((server, 0));
        let near = site.bind("c", (site.address("c", server), 0));
        near.connect(far.local_addr().unwrap()).unwrap();
        eventually("the container learns the path's MTU", || {
            near.send(&[7; 1400])?;
            let route = site.lab.exec_ok("c", &["ip", "route", "get", &server.to_string()]);
            ensure!(route.contains("mtu 1300"), "{route}");
            Ok(())
        });
        // Clear any pending error from an earlier datagram.
        let _ = near.take_error();
        near.send(&[8; 1400]).unwrap();
        let mut received = [0; 2000];
        while received[0] != 8 {
            assert_eq!(far.recv(&mut received).unwrap(), 1400);
        }
    }
}

/// Servers must not be left with open connections to a removed container.
#[test]
fn a_removed_container_leaves_no_connection() {
    let site = Site::new();
    // The test's sockets keep the namespace alive, but not the interface.
    let pairs = SERVER.map(|server| site.pair("c", server));
    site.lab.ok(&["rm", "-f", "c"]);
    for (_inner, outer) in &pairs {
        let mut outer = outer;
        match outer.read(&mut [0]) {
            Ok(bytes) => assert_eq!(bytes, 0),
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
        }
    }
}
