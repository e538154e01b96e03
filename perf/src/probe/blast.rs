//! Packet generator that sends through an interface, at full speed or at a given rate.
//!
//! Frames pass through the interface's queue, like those of any application. `PACKET_QDISC_BYPASS` would be
//! faster, but on a TAP device with a full ring the kernel then returns an error for each frame, which would
//! slow the generator down to the speed of the switch.

use std::io::IoSlice;
use std::os::fd::{AsRawFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, MultiHeaders, SockFlag, SockType, bind, sendmmsg, setsockopt, socket,
    sockopt,
};
use serde::{Deserialize, Serialize};
use vswitch_proto::id::MacAddr;
use vswitch_tests::packet;

/// Maximum number of frames per system call.
const BATCH: usize = 64;

/// Minimum interval between batches when the rate is limited. Low rates therefore use small batches.
const BATCH_INTERVAL_S: f64 = 50e-6;

/// Size of the socket's send buffer, large enough that waiting for sent frames does not limit the rate.
const SEND_BUFFER_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, clap::Args)]
pub struct Blast {
    #[arg(long)]
    pub interface: String,
    #[arg(long)]
    pub source: MacAddr,
    #[arg(long)]
    pub destination: MacAddr,
    /// Number of generated destination MAC addresses to cycle through, instead of `destination`.
    #[arg(long)]
    pub destinations: Option<u32>,
    /// Number of generated source MAC addresses to cycle through, instead of `source`.
    #[arg(long)]
    pub sources: Option<u32>,
    /// Index of the first generated MAC address.
    #[arg(long, default_value_t = 0)]
    pub number_from: u32,
    /// Frames per second; unlimited if absent.
    #[arg(long)]
    pub rate: Option<f64>,
    #[arg(long)]
    pub seconds: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Blasted {
    /// Frames passed to the kernel, including those that it dropped.
    pub offered: u64,
    pub seconds: f64,
}

pub fn run(args: &Blast) -> anyhow::Result<()> {
    super::report(&send(&open(&args.interface)?, &mut sequence(args), args)?)
}

/// Opens a packet socket that sends through an interface of the calling thread's namespace.
pub fn open(interface: &str) -> anyhow::Result<OwnedFd> {
    // Protocol 0: the socket receives nothing.
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)
        .context("cannot open a packet socket")?;
    bind(socket.as_raw_fd(), &link_address(interface)?)?;
    // Root in a user namespace cannot exceed the system's limit.
    setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER_BYTES)
        .or_else(|_| setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER_BYTES))?;
    Ok(socket)
}

/// Address of the interface for `bind`, taken from the kernel's address list.
fn link_address(interface: &str) -> anyhow::Result<LinkAddr> {
    let addresses = getifaddrs()?.filter(|entry| entry.interface_name == interface);
    let link =
        addresses.filter_map(|entry| entry.address).find_map(|address| address.as_link_addr().copied());
    link.with_context(|| format!("there is no interface {interface}"))
}

/// Builds one batch of frames, which is sent repeatedly.
///
/// Generated MAC addresses are written into the frames before each send. A separate frame for each address would fill the CPU
/// caches that the generator shares with the switch.
fn sequence(args: &Blast) -> Vec<Vec<u8>> {
    vec![packet::frame(args.destination, args.source, packet::ETHERTYPE, &[]); BATCH]
}

/// Generates the MAC address with the given index. It is unicast, locally administered, and not used by any switch under test.
fn numbered_mac(index: u32) -> [u8; 6] {
    let [a, b, c, d] = index.to_be_bytes();
    [0x06, 0x5b, a, b, c, d]
}

/// Writes the generated MAC addresses for the `index`-th frame into `frame`.
fn renumber(frame: &mut [u8], index: u64, args: &Blast) {
    let numbered = |count: u32| numbered_mac(args.number_from + (index % u64::from(count.max(1))) as u32);
    if let Some(count) = args.destinations {
        frame[..6].copy_from_slice(&numbered(count));
    }
    if let Some(count) = args.sources {
        frame[6..12].copy_from_slice(&numbered(count));
    }
}

fn send(socket: &OwnedFd, frames: &mut [Vec<u8>], args: &Blast) -> anyhow::Result<Blasted> {
    let batch = args.rate.map_or(BATCH, |rate| ((rate * BATCH_INTERVAL_S) as usize).clamp(1, BATCH));
    let mut headers: MultiHeaders<()> = MultiHeaders::preallocate(BATCH, None);

    let mut offered = 0_u64;
    let start = Instant::now();
    let duration = Duration::from_secs_f64(args.seconds);
    while start.elapsed() < duration {
        if let Some(rate) = args.rate {
            let due = start + Duration::from_secs_f64(offered as f64 / rate);
            while Instant::now() < due {
                thread::yield_now();
            }
        }

        let at = (offered % frames.len() as u64) as usize;
        let end = frames.len().min(at + batch);
        let window = &mut frames[at..end];
        (offered..).zip(window.iter_mut()).for_each(|(index, frame)| renumber(frame, index, args));

        let slices: Vec<[IoSlice<'_>; 1]> = window.iter().map(|frame| [IoSlice::new(frame)]).collect();
        let sent =
            match sendmmsg(socket.as_raw_fd(), &mut headers, &slices, [None; BATCH], [], MsgFlags::empty()) {
                Ok(results) => results.count(),
                // The first frame was dropped by the interface's queue or by the receiver.
                Err(Errno::ENOBUFS) => 1,
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot send on {}", args.interface));
                }
            };
        offered += sent as u64;
    }

    Ok(Blasted { offered, seconds: start.elapsed().as_secs_f64() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blast() -> Blast {
        Blast {
            interface: "eth0".into(),
            source: MacAddr([2; 6]),
            destination: MacAddr([4; 6]),
            destinations: None,
            sources: None,
            number_from: 0,
            rate: None,
            seconds: 1.0,
        }
    }

    #[test]
    fn numbered_addresses_come_in_turn() {
        let addresses = |args: &Blast, index| {
            let mut frame = sequence(args).swap_remove(0);
            renumber(&mut frame, index, args);
            (frame[..6].to_vec(), frame[6..12].to_vec())
        };
        let numbered = |index| numbered_mac(index).to_vec();
        let many = Blast { destinations: Some(1000), ..blast() };
        assert_eq!(addresses(&many, 999), (numbered(999), vec![2; 6]));
        assert_eq!(addresses(&many, 1001), (numbered(1), vec![2; 6]));
        let few = Blast { sources: Some(48), number_from: 5, ..blast() };
        assert_eq!(addresses(&few, 49), (vec![4; 6], numbered(6)));
        assert_eq!(addresses(&blast(), 7), (vec![4; 6], vec![2; 6]));
    }
}
