//! Generates traffic for very short samples.
//!
//! One thread plays both ends, over sockets that stay open for a whole round. It sends a fixed amount, and waits until that has
//! arrived. A sample therefore needs no time to fill the queues, and leaves no work behind for the other build's sample.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, MultiHeaders, sendmmsg};
use vswitch_tests::packet;

use crate::lab::process::wait_until;
use crate::measure::streams::{BLOCK_BYTES, Path};
use crate::peers::{INTERFACE, Peer};
use crate::probe::blast;

/// Minimum duration of a sample. The speed of a virtual CPU can change by half within 20 ms.
pub const SAMPLE: Duration = Duration::from_millis(1);

/// Time after which traffic that has not arrived is an error.
pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

const REQUEST_BYTES: usize = 64;

/// Number of frames in a burst. All of them fit into a socket's default receive buffer.
const BURST_FRAMES: usize = 128;

/// Size of the UDP payload in a 64-byte frame.
const PAYLOAD_BYTES: usize = 22;

/// Takes a sample, and returns its rate in the unit of the row.
pub type Sampler<'a> = Box<dyn FnMut() -> anyhow::Result<f64> + 'a>;

/// Returns a sampler that repeats `step`, each call of which does `amount` units of work.
fn repeating<'a>(amount: f64, step: impl FnMut() -> anyhow::Result<()> + 'a) -> Sampler<'a> {
    repeating_for(SAMPLE, amount, step)
}

/// Like [`repeating`], but each sample takes at least `duration`.
pub fn repeating_for<'a>(
    duration: Duration,
    amount: f64,
    mut step: impl FnMut() -> anyhow::Result<()> + 'a,
) -> Sampler<'a> {
    Box::new(move || {
        // The other build has displaced this one from the CPU's caches.
        step()?;

        let start = Instant::now();
        let mut done = 0.0;
        loop {
            step()?;
            done += amount;

            let elapsed = start.elapsed();
            if elapsed >= duration {
                return Ok(done / elapsed.as_secs_f64());
            }
        }
    })
}

/// Traffic that a peer's station `a` exchanges with its station `b`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    Upload,
    Download,
    Frames,
    Requests,
}

impl Traffic {
    pub fn sampler(self, peer: &Peer) -> anyhow::Result<Sampler<'static>> {
        match self {
            Traffic::Upload => stream(Path::of(peer)),
            Traffic::Download => stream(Path { is_reversed: true, ..Path::of(peer) }),
            Traffic::Frames if peer.kind.is_gateway() => datagrams(peer),
            Traffic::Frames => frames(peer),
            Traffic::Requests => requests(Path::of(peer)),
        }
    }
}

fn connect(path: Path<'_>) -> anyhow::Result<[TcpStream; 2]> {
    let ends = path.connect(1)?.pop().expect("one connection was requested");
    for end in &ends {
        end.set_nodelay(true)?;
        end.set_read_timeout(Some(ARRIVAL_TIMEOUT))?;
    }
    Ok(ends)
}

fn stream(path: Path<'_>) -> anyhow::Result<Sampler<'static>> {
    let [sender, receiver] = connect(path)?;
    sender.set_nonblocking(true)?;
    receiver.set_nonblocking(true)?;

    let mut block = vec![1; BLOCK_BYTES];
    Ok(repeating(BLOCK_BYTES as f64 * 8e-9, move || {
        transfer(&sender, &receiver, &mut block)?;
        // The reply follows the last acknowledgment, which would otherwise be forwarded during the other build's sample.
        transfer(&receiver, &sender, &mut [1])
    }))
}

/// Moves one block through a connection with nonblocking ends. With several blocks under way, the size of the workers' batches
/// would depend on the scheduler, and larger batches would make up for a slower worker.
fn transfer(mut sender: &TcpStream, mut receiver: &TcpStream, block: &mut [u8]) -> anyhow::Result<()> {
    let mut unsent = block.len();
    let mut received = 0;

    while received < block.len() {
        let writable = if unsent > 0 { PollFlags::POLLOUT } else { PollFlags::empty() };
        let mut ends =
            [PollFd::new(sender.as_fd(), writable), PollFd::new(receiver.as_fd(), PollFlags::POLLIN)];
        ensure!(poll(&mut ends, PollTimeout::try_from(ARRIVAL_TIMEOUT)?)? > 0, "the stream has stalled");

        if unsent > 0 {
            unsent -= bytes_moved(sender.write(&block[..unsent]))?;
        }
        received += bytes_moved(receiver.read(block))?;
    }
    Ok(())
}

fn bytes_moved(result: io::Result<usize>) -> anyhow::Result<usize> {
    match result {
        Ok(0) => bail!("the connection was closed"),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        other => Ok(other?),
    }
}

fn requests(path: Path<'_>) -> anyhow::Result<Sampler<'static>> {
    let [mut client, mut server] = connect(path)?;
    let mut message = [1; REQUEST_BYTES];

    Ok(repeating(1.0, move || {
        client.write_all(&message)?;
        server.read_exact(&mut message).context("a request did not arrive")?;
        server.write_all(&message)?;
        client.read_exact(&mut message).context("a response did not arrive")
    }))
}

/// Sends frames that the receiver only counts, because its UDP stack would take several times as long as the switch.
fn frames(peer: &Peer) -> anyhow::Result<Sampler<'static>> {
    let socket = peer.a.netns.enter(|| blast::open(INTERFACE))?;
    let (source, destination) = peer.a.mac.zip(peer.b.mac).context("the interface has no MAC address")?;
    let frame = packet::frame(destination, source, packet::ETHERTYPE, &[]);
    let mut headers: MultiHeaders<()> = MultiHeaders::preallocate(BURST_FRAMES, None);
    let [sender, receiver] = connect_udp(peer)?;

    let mut burst = move || {
        let frames = [[IoSlice::new(&frame)]; BURST_FRAMES - 1];
        sendmmsg(socket.as_raw_fd(), &mut headers, &frames, [None; BURST_FRAMES], [], MsgFlags::empty())?;

        // The last frame is a datagram, whose arrival marks the end of the burst.
        sender.send(&[1; PAYLOAD_BYTES])?;
        receiver.recv(&mut [0; PAYLOAD_BYTES]).context("a frame did not arrive")?;
        Ok(())
    };

    // A build that drops the other frames must not look fast.
    let expected = peer.b.received_frames()? + BURST_FRAMES as u64;
    burst()?;
    wait_until("all frames of a burst", ARRIVAL_TIMEOUT, || {
        Ok((peer.b.received_frames()? >= expected).then_some(()))
    })?;

    Ok(repeating(BURST_FRAMES as f64 / 1e6, burst))
}

fn datagrams(peer: &Peer) -> anyhow::Result<Sampler<'static>> {
    let [sender, receiver] = connect_udp(peer)?;
    let mut payload = [1; PAYLOAD_BYTES];

    Ok(repeating(BURST_FRAMES as f64 / 1e6, move || {
        for _ in 0..BURST_FRAMES {
            sender.send(&payload)?;
        }
        for _ in 0..BURST_FRAMES {
            receiver.recv(&mut payload).context("a frame did not arrive")?;
        }
        Ok(())
    }))
}

/// Returns a UDP socket of station `a`, and the socket of station `b` to which it is connected.
fn connect_udp(peer: &Peer) -> anyhow::Result<[UdpSocket; 2]> {
    let receiver = peer.b.netns.enter(|| Ok(UdpSocket::bind((peer.b.ip, 0))?))?;
    receiver.set_read_timeout(Some(ARRIVAL_TIMEOUT))?;

    let sender = peer.a.netns.enter(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    sender.connect(receiver.local_addr()?)?;
    Ok([sender, receiver])
}
