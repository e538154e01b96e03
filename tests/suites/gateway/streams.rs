//! TCP between containers and external hosts. Every byte must arrive, and each side must see how the other side closes.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::ensure;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket, sockopt,
};
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{PAGE, SERVER};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{eventually, wait_until};

use super::site::{Site, exchange, patient, receive_all, reset};

/// Size of a transfer in bytes. It exceeds the total of all buffers between sender and receiver.
const BYTES: usize = 32 << 20;

const BLOCK: usize = 1 << 16;

#[test]
fn both_directions_pass_at_once_with_every_mtu() {
    let site = Site::with(&[]);
    for (mtu, bytes) in [(1280, BYTES / 8), (1500, BYTES), (9000, BYTES / 8)] {
        let (name, option) = (format!("n{mtu}"), format!("com.docker.network.driver.mtu={mtu}"));
        site.lab.ok(&["network", "create", "--ipv6", "-o", &option, &name]);
        site.run(&name, &["--net", &name]);
        for server in SERVER {
            let (inner, outer) = site.pair(&name, server);
            exchange(&inner, &outer, bytes);
        }
    }
}

/// Sends [`BYTES`] to a receiver that pauses until the sender is stuck, and calls `meanwhile` in each pause.
fn with_pauses(mut from: &TcpStream, mut to: &TcpStream, meanwhile: impl Fn()) {
    const PARTS: usize = 4;
    let sent = &AtomicUsize::new(0);
    thread::scope(|scope| {
        scope.spawn(move || {
            let mut pattern = Pattern(3);
            for _ in 0..BYTES / BLOCK {
                pattern.send(&mut from, BLOCK).expect("the other side accepts it");
                sent.fetch_add(BLOCK, Ordering::Relaxed);
            }
            from.shutdown(Shutdown::Write).expect("it is connected");
        });
        let mut pattern = Pattern(3);
        for part in 0..PARTS {
            wait_until_stuck(sent);
            assert!(part > 0 || sent.load(Ordering::Relaxed) < BYTES, "something holds all of it");
            meanwhile();
            pattern.receive(&mut to, BYTES / PARTS).expect("the bytes arrive");
        }
        assert_eq!(to.read(&mut [0]).expect("the end follows"), 0);
    });
}

/// Waits until `sent` stops increasing.
fn wait_until_stuck(sent: &AtomicUsize) {
    const SAME: u32 = 20;
    let (mut last, mut same) = (usize::MAX, 0);
    eventually("the sender is stuck", || {
        let now = sent.load(Ordering::Relaxed);
        same = if now == last { same + 1 } else { 0 };
        last = now;
        ensure!(same > SAME, "{now} bytes");
        Ok(())
    });
}

#[test]
fn a_receiver_that_pauses_holds_up_nobody_else() {
    let site = Site::new();
    site.run("other", &["--net=net"]);
    let _server = site.outside.serve_page();
    let url = format!("http://{}/", SERVER[0]);
    for server in SERVER {
        let (inner, outer) = site.pair("c", server);
        for (from, to) in [(&inner, &outer), (&outer, &inner)] {
            let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
            with_pauses(&from, &to, || {
                for container in ["c", "other"] {
                    assert_eq!(site.fetch(container, &url), PAGE);
                }
            });
        }
    }
}

#[test]
fn either_side_may_close_or_reset_first() {
    let site = Site::new();
    for server in SERVER {
        for is_inner_first in [true, false] {
            let (inner, outer) = site.pair("c", server);
            let (mut first, mut second) = if is_inner_first { (&inner, &outer) } else { (&outer, &inner) };
            first.write_all(b"a question").unwrap();
            first.shutdown(Shutdown::Write).unwrap();
            let mut question = String::new();
            second.read_to_string(&mut question).unwrap();
            assert_eq!(question, "a question");
            // The other direction stays open.
            thread::scope(|scope| {
                scope.spawn(|| {
                    Pattern(1).send(&mut second, BYTES / 8).unwrap();
                    second.shutdown(Shutdown::Write).unwrap();
                });
                receive_all(first, 1, BYTES / 8);
            });
        }
        for _ in 0..20 {
            let (inner, outer) = site.pair("c", server);
            thread::scope(|scope| {
                for mut end in [&inner, &outer] {
                    scope.spawn(move || {
                        end.shutdown(Shutdown::Write).unwrap();
                        assert_eq!(end.read(&mut [0]).unwrap(), 0);
                    });
                }
            });
        }
        for is_from_inside in [true, false] {
            let (inner, outer) = site.pair("c", server);
            let (closing, mut other) = if is_from_inside { (inner, outer) } else { (outer, inner) };
            reset(closing);
            assert_eq!(other.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
    }
}

/// Connects from a given source port in the container. It retries, because the kernel refuses while the FIN of an earlier
/// connection is unacknowledged.
fn connect_from(site: &Site, port: u16, to: SocketAddr) -> TcpStream {
    let from = SocketAddr::new(site.address("c", to.ip()), port);
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let netns = site.lab.netns("c");
    let attempt = || -> nix::Result<TcpStream> {
        let fd = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        setsockopt(&fd, sockopt::ReuseAddr, &true)?;
        bind(fd.as_raw_fd(), &SockaddrStorage::from(from))?;
        connect(fd.as_raw_fd(), &SockaddrStorage::from(to))?;
        Ok(fd.into())
    };
    let is_free = |connected: &nix::Result<TcpStream>| !matches!(connected, Err(Errno::EADDRNOTAVAIL));
    let connected = wait_until("the port is free", || inside(&netns, attempt), is_free);
    patient(connected.unwrap_or_else(|e| panic!("{from} to {to}: {e}")))
}

#[test]
fn a_port_is_used_again_for_the_same_server() {
    let site = Site::new();
    for server in SERVER {
        let listener = site.outside.listen((server, 0));
        let to = listener.local_addr().unwrap();
        for round in 0..30 {
            let mut inner = connect_from(&site, 40_000, to);
            let mut outer = patient(listener.accept().unwrap().0);
            inner.write_all(&[round]).unwrap();
            let mut received = [0];
            outer.read_exact(&mut received).unwrap();
            assert_eq!(received, [round]);
            // The side that closes first enters TIME_WAIT. In this test that is never the container.
            if round % 2 == 0 {
                drop(outer);
                assert_eq!(inner.read(&mut received).unwrap(), 0);
            } else {
                reset(inner);
                assert_eq!(outer.read(&mut received).unwrap_err().kind(), ErrorKind::ConnectionReset);
            }
        }
    }
}
