//! Thousands of connections from one container, both within its limits and far beyond them.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::thread;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{OTHER_SERVER, SERVER, address};
use vswitch_tests::wait::DEADLINE;

use super::datagrams::any;
use super::load::{descriptors, memory};
use super::site::{Site, exchange};

/// Number of connections that a container tries to open.
const TRIED: usize = 100_000;

/// Number of concurrent connection attempts.
const AT_ONCE: usize = 1000;

/// Maximum number of flows per container (`docs/limits.md`).
const FLOWS_MAX: usize = 16_384;

/// File descriptor limit that lets a container reach `FLOWS_MAX`. Flows may use half of all descriptors, and one container may
/// use half of those.
const DESCRIPTORS: u64 = 4 * FLOWS_MAX as u64;

/// Starts a site with one worker, and returns it with the maximum number of flows per container.
fn site() -> (Site, usize) {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    // Only root on the real machine may raise the hard limit.
    let is_raised = setrlimit(Resource::RLIMIT_NOFILE, DESCRIPTORS, DESCRIPTORS.max(hard)).is_ok();
    let descriptors = if is_raised { DESCRIPTORS } else { hard.min(DESCRIPTORS) };
    setrlimit(Resource::RLIMIT_NOFILE, descriptors, descriptors.max(hard)).unwrap();
    let mut site = Site::with(&["--workers=1"]);
    site.lab.term();
    site.lab.limit_descriptors(descriptors as u32);
    site.lab.start();
    (site, FLOWS_MAX.min(descriptors as usize / 4))
}

/// Starts a non-blocking connect.
pub fn begin(to: SocketAddr) -> TcpStream {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket =
        socket(AddressFamily::Inet, SockType::Stream, flags, None).expect("there are descriptors left");
    // The result is read later.
    let _ = connect(socket.as_raw_fd(), &SockaddrStorage::from(to));
    TcpStream::from(socket)
}

/// Tries to open connections, and returns those that are open after a while.
fn open(to: SocketAddr, count: usize) -> Vec<TcpStream> {
    let mut streams: Vec<TcpStream> = (0..count).map(|_| begin(to)).collect();
    let end = Instant::now() + Duration::from_millis(300);
    let is_settled = |stream: &TcpStream| {
        let rest = end.saturating_duration_since(Instant::now()).as_millis() as u16;
        let mut polled = [PollFd::new(stream.as_fd(), PollFlags::POLLOUT)];
        poll(&mut polled, PollTimeout::from(rest)).is_ok_and(|ready| ready == 1)
    };
    streams.retain(|stream| is_settled(stream) && stream.peer_addr().is_ok());
    streams
}

/// Measures a container's round-trip times, and returns them in microseconds in ascending order.
fn round_trips(site: &Site, count: usize) -> Vec<u128> {
    let far = site.outside.bind((SERVER[0], 0));
    let near = site.bind("good", any(SERVER[0]));
    near.connect(far.local_addr().unwrap()).unwrap();
    far.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut buffer = [0; 8];
    let mut trips: Vec<u128> = (0..count)
        .map(|_| {
            let start = Instant::now();
            near.send(b"ping").unwrap();
            let (bytes, from) = far.recv_from(&mut buffer).unwrap();
            far.send_to(&buffer[..bytes], from).unwrap();
            near.recv(&mut buffer).unwrap();
            start.elapsed().as_micros()
        })
        .collect();
    trips.sort_unstable();
    trips
}

#[test]
#[ignore = "a minute: make soak"]
fn soak_a_hundred_thousand_flows() {
    let (site, flows_max) = site();
    site.run("bad", &["--net=net"]);
    site.run("good", &["--net=net"]);
    let listener = site.outside.listen((OTHER_SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    let before = (descriptors(&site), memory(&site));
    let quiet = round_trips(&site, 5000);
    let mut held = Vec::new();
    let beside = thread::scope(|scope| {
        // The server sends a greeting that the clients never read.
        let servers = scope.spawn(|| {
            let mut kept = Vec::new();
            while let Ok((mut stream, from)) = listener.accept() {
                // The final connection comes from the external host and stops this loop.
                if !address(0).contains(&from.ip()) {
                    break;
                }
                let _ = stream.write_all(&[7; 2000]);
                kept.push(stream);
            }
            kept
        });
        let bad = scope.spawn(|| {
            inside(&site.lab.netns("bad"), || {
                (0..TRIED / AT_ONCE).flat_map(|_| open(to, AT_ONCE)).collect::<Vec<TcpStream>>()
            })
        });
        let mut beside = Vec::new();
        while !bad.is_finished() {
            beside.extend(round_trips(&site, 500));
        }
        held.extend(bad.join().unwrap());
        let (inner, outer) = site.pair("good", SERVER[0]);
        exchange(&inner, &outer, 32 << 20);
        site.outside.dial(to).unwrap();
        drop(servers.join().unwrap());
        beside
    });
    let now = (descriptors(&site), memory(&site));
    let refused = site.dropped("egress_flows");
    let p99 = |mut trips: Vec<u128>| {
        trips.sort_unstable();
        trips[trips.len() * 99 / 100]
    };
    println!(
        "{} of {TRIED} connections, {refused} refused packets; {} descriptors and {} KiB more; p99 of others {} us, before {} us",
        held.len(),
        now.0 - before.0,
        now.1 - before.1,
        p99(beside),
        p99(quiet)
    );
    assert!(held.len() <= flows_max && held.len() > flows_max / 2, "{}", held.len());
    // Some attempts are abandoned before the gateway reads their packets, so they are not counted.
    assert!(refused as usize > TRIED / 2, "{refused}");
    // Allow for the other container, which used one port per measurement.
    assert!(now.0 <= before.0 + flows_max + 2048, "{now:?}, before {before:?}");
}
