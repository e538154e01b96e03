//! Measures round-trip times with ICMP echo requests, to which the kernel replies in the other namespace.

use std::collections::HashMap;
use std::io::IoSliceMut;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, recv,
    recvmsg, sendto, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeSpec, TimeVal, TimeValLike};
use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use vswitch_proto::wire::checksum::Sum;

use crate::stats::quantile;

const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const HEADER_BYTES: usize = 8;
/// Payload length, the default of `ping`.
const PAYLOAD_BYTES: usize = 56;
const IPV4_HEADER_BYTES_MIN: usize = 20;

/// Time after which an echo request without a reply counts as lost.
const LOST_AFTER: Duration = Duration::from_millis(250);
/// Interval between attempts while waiting for the first reply.
const RETRY_MS: u8 = 1;
/// Number of unmeasured pings at the start, which populate neighbor entries and warm up caches.
const WARM_UP: u16 = 50;
const WARM_UP_MAX: Duration = Duration::from_millis(300);
/// Interval between the requests of [`paced`].
const PACE: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, clap::Args)]
pub struct Ping {
    #[arg(long)]
    pub to: Ipv4Addr,
    /// Maximum duration of the measurement in seconds.
    #[arg(long, default_value_t = 10.0)]
    pub seconds: f64,
    #[arg(long, default_value_t = 5000)]
    pub count: usize,
    /// Interval between pings in milliseconds. With 0, each ping is sent as soon as the previous reply arrives.
    #[arg(long, default_value_t = 0)]
    pub every_ms: u64,
    /// Only waits for the first reply, and reports when it was received.
    #[arg(long)]
    pub first: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Pinged {
    pub answered: usize,
    pub lost: usize,
    pub mean_us: f64,
    pub p50_us: f64,
    pub p99_us: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct FirstAnswer {
    /// Arrival time of the reply according to [`monotonic_s`], a clock that all processes share.
    pub at_s: f64,
}

/// Current time of `CLOCK_MONOTONIC` in seconds.
pub fn monotonic_s() -> anyhow::Result<f64> {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC)?;
    Ok(now.tv_sec() as f64 + now.tv_nsec() as f64 / 1e9)
}

pub fn run(args: &Ping) -> anyhow::Result<()> {
    let mut echo = Echo::new(args.to)?;
    if args.first { super::report(&first(&echo, args)?) } else { super::report(&measure(&mut echo, args)?) }
}

fn first(echo: &Echo, args: &Ping) -> anyhow::Result<FirstAnswer> {
    let end = Instant::now() + Duration::from_secs_f64(args.seconds);
    while Instant::now() < end {
        // Keep trying while there is no route or no reply. The same request is repeated, so that a late reply to any attempt
        // counts.
        echo.send()?;
        let mut readable = [PollFd::new(echo.socket.as_fd(), PollFlags::POLLIN)];
        let count = poll(&mut readable, PollTimeout::from(RETRY_MS))?;
        if count > 0 && echo.receive(MsgFlags::MSG_DONTWAIT)? == Reply::Answer {
            return Ok(FirstAnswer { at_s: monotonic_s()? });
        }
    }
    bail!("{} did not reply to pings", echo.to)
}

fn measure(echo: &mut Echo, args: &Ping) -> anyhow::Result<Pinged> {
    let warm = Instant::now() + WARM_UP_MAX;
    for _ in 0..WARM_UP {
        if Instant::now() < warm {
            echo.round_trip()?;
        }
    }

    let end = Instant::now() + Duration::from_secs_f64(args.seconds);
    let pace = Duration::from_millis(args.every_ms);
    let mut next = Instant::now();
    let mut trips_us = Vec::with_capacity(args.count);
    let mut lost = 0;
    while trips_us.len() + lost < args.count && Instant::now() < end {
        next += pace;
        match echo.round_trip()? {
            Some(trip) => trips_us.push(trip.as_secs_f64() * 1e6),
            None => lost += 1,
        }
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }

    let mean_us = trips_us.iter().sum::<f64>() / trips_us.len() as f64;
    trips_us.sort_by(f64::total_cmp);
    let (Some(p50_us), Some(p99_us)) = (quantile(&trips_us, 0.5), quantile(&trips_us, 0.99)) else {
        bail!("{} did not reply to pings", args.to);
    };
    Ok(Pinged { answered: trips_us.len(), lost, mean_us, p50_us, p99_us })
}

/// Result of [`paced`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Paced {
    /// Median round-trip time, or NaN if no reply arrived.
    pub p50_ms: f64,
    pub lost_percent: f64,
}

/// Sends a request every millisecond without waiting for replies, so that a long queue delays pings instead of reducing their number.
///
/// As in ping(8), the time of a reply is the kernel's timestamp. It excludes the time that this thread waits for a busy CPU.
pub fn paced(to: Ipv4Addr, duration: Duration) -> anyhow::Result<Paced> {
    let mut echo = Echo::new(to)?;
    setsockopt(&echo.socket, sockopt::ReceiveTimestampns, &true)?;
    // Late replies to an earlier call must not count.
    echo.identifier = rand::random();

    let mut pending = HashMap::new();
    let mut trips_ms = Vec::new();
    let end = Instant::now() + duration;
    loop {
        let is_sending = Instant::now() < end;
        if is_sending {
            echo.sequence = echo.sequence.wrapping_add(1);
            pending.insert(echo.sequence, SystemTime::now().duration_since(UNIX_EPOCH)?);
            echo.send()?;
        } else if pending.is_empty() || end.elapsed() > LOST_AFTER * 2 {
            break;
        }

        thread::sleep(PACE);
        while let Some((sequence, arrived)) = echo.receive_stamped()? {
            trips_ms.extend(
                pending.remove(&sequence).map(|sent| arrived.saturating_sub(sent).as_secs_f64() * 1e3),
            );
        }
    }

    trips_ms.sort_by(f64::total_cmp);
    let lost_percent = 100.0 * pending.len() as f64 / (pending.len() + trips_ms.len()) as f64;
    Ok(Paced { p50_ms: quantile(&trips_ms, 0.5).unwrap_or(f64::NAN), lost_percent })
}

struct Echo {
    socket: OwnedFd,
    to: Ipv4Addr,
    address: SockaddrIn,
    identifier: u16,
    sequence: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    /// A reply to the current echo request.
    Answer,
    Other,
    Nothing,
}

impl Echo {
    fn new(to: Ipv4Addr) -> anyhow::Result<Echo> {
        let socket = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Icmp)
            .context("cannot open a raw ICMP socket")?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(LOST_AFTER.as_millis() as i64))?;
        let address = SockaddrIn::from(SocketAddrV4::new(to, 0));
        Ok(Echo { socket, to, address, identifier: std::process::id() as u16, sequence: 0 })
    }

    /// Sends an echo request and returns the round-trip time, or `None` if sending fails or no reply arrives in time.
    fn round_trip(&mut self) -> anyhow::Result<Option<Duration>> {
        self.sequence = self.sequence.wrapping_add(1);
        let start = Instant::now();
        if !self.send()? {
            return Ok(None);
        }
        while start.elapsed() < LOST_AFTER {
            match self.receive(MsgFlags::empty())? {
                Reply::Answer => return Ok(Some(start.elapsed())),
                Reply::Other => {}
                Reply::Nothing => break,
            }
        }
        Ok(None)
    }

    /// Sends the current echo request. Returns false if the destination is unreachable.
    fn send(&self) -> anyhow::Result<bool> {
        let request = request(self.identifier, self.sequence);
        match sendto(self.socket.as_raw_fd(), &request, &self.address, MsgFlags::empty()) {
            Ok(_) => Ok(true),
            Err(Errno::ENETUNREACH | Errno::EHOSTUNREACH | Errno::ENETDOWN | Errno::ENOBUFS) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("cannot ping {}", self.to)),
        }
    }

    /// Returns the sequence number and the arrival time of the next reply that is waiting in the socket.
    fn receive_stamped(&self) -> anyhow::Result<Option<(u16, Duration)>> {
        let mut packet = [0; 2048];
        let mut control = nix::cmsg_space!(TimeSpec);
        loop {
            let mut buffers = [IoSliceMut::new(&mut packet)];
            let flags = MsgFlags::MSG_DONTWAIT;
            let message =
                match recvmsg::<()>(self.socket.as_raw_fd(), &mut buffers, Some(&mut control), flags) {
                    Err(Errno::EAGAIN) => return Ok(None),
                    other => other.context("cannot receive ICMP")?,
                };

            let Some(ControlMessageOwned::ScmTimestampns(arrived)) = message.cmsgs()?.next() else {
                bail!("a reply has no timestamp");
            };
            let length = message.bytes;
            if let Some(sequence) = reply_sequence(&packet[..length], self.to, self.identifier) {
                return Ok(Some((sequence, arrived.into())));
            }
        }
    }

    fn receive(&self, flags: MsgFlags) -> anyhow::Result<Reply> {
        let mut packet = [0; 2048];
        match recv(self.socket.as_raw_fd(), &mut packet, flags) {
            Ok(length) if is_reply(&packet[..length], self.to, self.identifier, self.sequence) => {
                Ok(Reply::Answer)
            }
            Ok(_) | Err(Errno::EINTR | Errno::EHOSTUNREACH) => Ok(Reply::Other),
            Err(Errno::EAGAIN) => Ok(Reply::Nothing),
            Err(error) => Err(error).context("cannot receive ICMP"),
        }
    }
}

/// Builds an ICMP echo request (RFC 792, page 14).
fn request(identifier: u16, sequence: u16) -> [u8; HEADER_BYTES + PAYLOAD_BYTES] {
    let mut packet = [0; HEADER_BYTES + PAYLOAD_BYTES];
    packet[0] = ECHO_REQUEST;
    packet[4..6].copy_from_slice(&identifier.to_be_bytes());
    packet[6..8].copy_from_slice(&sequence.to_be_bytes());
    let sum = Sum::default().bytes(&packet).checksum();
    packet[2..4].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Whether an IPv4 packet contains the reply to the given echo request.
fn is_reply(packet: &[u8], from: Ipv4Addr, identifier: u16, sequence: u16) -> bool {
    reply_sequence(packet, from, identifier) == Some(sequence)
}

/// Returns the sequence number if an IPv4 packet contains an echo reply with this source and identifier.
fn reply_sequence(packet: &[u8], from: Ipv4Addr, identifier: u16) -> Option<u16> {
    let source = packet.get(12..16)?;
    let header_bytes = usize::from(packet[0] & 0x0f) * 4;
    if header_bytes < IPV4_HEADER_BYTES_MIN || source != from.octets() {
        return None;
    }
    let icmp = packet.get(header_bytes..header_bytes + HEADER_BYTES)?;
    (icmp[0] == ECHO_REPLY && icmp[4..6] == identifier.to_be_bytes())
        .then(|| u16::from_be_bytes([icmp[6], icmp[7]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_sums_to_zero() {
        let packet = request(0x1234, 0xfffe);
        assert_eq!(packet[..2], [8, 0]);
        assert_eq!(packet[4..8], [0x12, 0x34, 0xff, 0xfe]);
        assert!(Sum::default().bytes(&packet).is_intact());
    }

    #[test]
    fn only_the_answer_to_this_very_echo_counts() {
        let from = Ipv4Addr::new(10, 0, 0, 2);
        let mut packet = vec![0x45; 1];
        packet.resize(12, 0);
        packet.extend(from.octets());
        packet.resize(20, 0);
        packet.extend([ECHO_REPLY, 0, 0, 0, 0x12, 0x34, 0, 7]);
        assert!(is_reply(&packet, from, 0x1234, 7));
        assert!(!is_reply(&packet, from, 0x1234, 8));
        assert!(!is_reply(&packet, from, 0x1235, 7));
        assert!(!is_reply(&packet, Ipv4Addr::LOCALHOST, 0x1234, 7));
        for cut in 0..packet.len() {
            assert!(!is_reply(&packet[..cut], from, 0x1234, 7));
        }
        packet[0] = 0x4f;
        assert!(!is_reply(&packet, from, 0x1234, 7), "a header longer than the packet");
        packet[20] = ECHO_REQUEST;
        assert!(!is_reply(&packet, from, 0x1234, 7));
    }
}
