//! Raw Ethernet frames, sent and received with AF_PACKET sockets inside a namespace.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, ensure};
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, send, setsockopt, socket, sockopt};
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::vnet_hdr::{F_NEEDS_CSUM, GSO_TCPV4, GSO_TCPV6, GSO_UDP_L4};

use crate::Host;
use crate::netns::inside;
use crate::wait::eventually;

/// EtherType reserved for local experiments (IEEE 802). No host responds to it.
pub const ETHERTYPE: u16 = 0x88b5;

/// Position of a frame's VLAN tag.
const TAG_AT: usize = 12;

/// Maximum frame length in bytes.
const FRAME_BYTES_MAX: usize = 65_600;

const RECEIVE_BUFFER_BYTES: usize = 8 << 20;

/// An AF_PACKET socket on one interface. It receives all frames that arrive at the interface after its
/// creation, and those that processes in the namespace send through it.
pub struct Packet(OwnedFd);

impl Packet {
    pub fn open(netns: &Path, interface: &str) -> Packet {
        inside(netns, || open(interface)).unwrap_or_else(|e| panic!("{interface}: {e}"))
    }

    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        send(self.0.as_raw_fd(), frame, MsgFlags::empty())?;
        Ok(())
    }

    /// Returns all frames that have arrived and were not read yet.
    pub fn drain(&self) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            match options::receive(&self.0, &mut buffer) {
                Ok((bytes, None)) => frames.push(buffer[..bytes].into()),
                Ok((bytes, Some(tag))) => {
                    let (addresses, rest) = buffer[..bytes].split_at(TAG_AT);
                    frames.push([addresses, &tag, rest].concat());
                }
                Err(Errno::EAGAIN) => return frames,
                // The interface went down; frames that it had received can still be read.
                Err(Errno::ENETDOWN) => {}
                Err(error) => panic!("an AF_PACKET socket can be read: {error}"),
            }
        }
    }

    /// Waits for a frame that contains `marker`, and returns all frames up to and including it.
    pub fn drain_until(&self, marker: &[u8]) -> Vec<Vec<u8>> {
        let mut seen = Vec::new();
        eventually(&format!("`{}` arrives", marker.escape_ascii()), || {
            seen.extend(self.drain());
            ensure!(seen.iter().any(|frame| holds(frame, marker)), "{} other frames arrived", seen.len());
            Ok(())
        });
        seen
    }

    /// Enables PACKET_VNET_HDR. Every frame that is sent afterward must begin with a `struct virtio_net_hdr`.
    pub fn expect_vnet_headers(&self) {
        options::enable(&self.0, libc::PACKET_VNET_HDR).expect("the kernel has PACKET_VNET_HDR");
    }

    /// Keeps the VLAN tags in frames that are received afterward. By default the kernel strips them.
    pub fn keep_tags(&self) {
        options::enable(&self.0, libc::PACKET_AUXDATA).expect("the kernel has PACKET_AUXDATA");
    }
}

/// Sets the size of a socket's receive buffer. Without root on the real machine, the size is capped at `net.core.rmem_max`.
pub(crate) fn set_receive_buffer(socket: &OwnedFd, bytes: usize) -> nix::Result<()> {
    setsockopt(socket, sockopt::RcvBufForce, &bytes).or_else(|_| setsockopt(socket, sockopt::RcvBuf, &bytes))
}

fn open(interface: &str) -> nix::Result<Packet> {
    // With protocol 0, the socket receives nothing until it is bound. Otherwise it would receive from every interface.
    let fd = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
    set_receive_buffer(&fd, RECEIVE_BUFFER_BYTES)?;
    options::bind_for_all_protocols(&fd, if_nametoindex(interface)?)?;
    Ok(Packet(fd))
}

/// Whether the frame contains these bytes.
pub fn holds(frame: &[u8], marker: &[u8]) -> bool {
    frame.windows(marker.len()).any(|window| window == marker)
}

/// Builds a frame, padded to the minimum length of Ethernet.
pub fn frame(destination: MacAddr, source: MacAddr, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut bytes = [&destination.0[..], &source.0[..], &ethertype.to_be_bytes(), payload].concat();
    bytes.resize(bytes.len().max(60), 0);
    bytes
}

/// Prepends a virtio-net header that asks for the checksum of the bytes from `start` to be stored at `start + offset`.
pub fn with_partial_checksum(start: u8, offset: u8, frame: &[u8]) -> Vec<u8> {
    [&[1, 0, 0, 0, 0, 0, start, 0, offset, 0], frame].concat()
}

/// Returns whether the kernel moves a misplaced partial checksum to the UDP checksum field when a frame enters another network
/// namespace. If so, UDP frames from a container's veth reach vswitch with the correct offset. The probe does not involve vswitch.
pub fn kernel_corrects_checksum_offsets() -> bool {
    const CSUM_OFFSET_AT: usize = 8;

    let host = Host::new();
    host.sh(
        "ip netns add far; ip link add near up type veth peer name far netns far; ip -n far link set far up",
    );
    let sender = Packet::open(&host.path("/run/netns/far"), "far");
    let receiver = Packet::open(&host.path("/proc/1/ns/net"), "near");
    sender.expect_vnet_headers();
    receiver.expect_vnet_headers();

    let ip = [0x45, 0, 0, 35, 0, 0, 0, 0, 64, 17, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2];
    let udp = [0, 9, 0, 9, 0, 15, 0, 0];
    let probe = frame(MacAddr([2; 6]), MacAddr([6; 6]), 0x0800, &[&ip[..], &udp, b"<probe>"].concat());

    // The pair drops frames until the kernel has activated it.
    let arrived = eventually("the probe arrives", || {
        sender.send(&with_partial_checksum(34, 0, &probe))?;
        receiver.drain().into_iter().find(|frame| holds(frame, b"<probe>")).context("it has not arrived")
    });
    arrived[CSUM_OFFSET_AT] == 6
}

/// Description of a TCP or UDP GSO frame, which the kernel has not segmented yet.
#[derive(Debug, Clone, Copy)]
pub struct Uncut<'a> {
    /// VLAN tags, in front of the frame's own EtherType.
    pub tags: &'a [u8],
    pub is_ipv6: bool,
    pub is_udp: bool,
    /// Payload size of each segment.
    pub segment_bytes: u16,
}

impl Uncut<'_> {
    /// Builds the frame, preceded by the virtio-net header that a packet socket expects.
    pub fn frame(&self, destination: MacAddr, source: MacAddr, payload: &[u8]) -> Vec<u8> {
        let (protocol, header_bytes, checksum_at) = if self.is_udp { (17, 8, 6) } else { (6, 20, 16) };
        let bytes = header_bytes + payload.len();
        let [high, low] = (bytes as u16).to_be_bytes();
        let (ethertype, ip, addresses_at) = if self.is_ipv6 {
            let start = [0x60, 0, 0, 0, high, low, protocol, 64];
            ([0x86, 0xdd], [&start[..], &[0xfd; 16], &[0xfe; 16]].concat(), 8)
        } else {
            let [high, low] = (20 + bytes as u16).to_be_bytes();
            let start = [0x45, 0, high, low, 0, 0, 0x40, 0, 64, protocol];
            let addresses = [10, 55, 0, 1, 10, 55, 0, 2];
            let checksum = Sum::default().bytes(&start).bytes(&addresses).checksum().to_be_bytes();
            ([8, 0], [&start[..], &checksum, &addresses].concat(), 12)
        };
        let partial = Sum::pseudo_header(&ip[addresses_at..], protocol, bytes).folded().to_be_bytes();
        let ports = [0x9c, 0x40, 0, 9];
        let rest: &[u8] =
            if self.is_udp { &[high, low] } else { &[0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0] };
        let urgent: &[u8] = if self.is_udp { &[] } else { &[0, 0] };
        let ethernet = [&destination.0[..], &source.0, self.tags, &ethertype].concat();
        let headers = [&ethernet[..], &ip, &ports, rest, &partial, urgent].concat();
        let gso_type = match (self.is_udp, self.is_ipv6) {
            (true, _) => GSO_UDP_L4,
            (false, true) => GSO_TCPV6,
            (false, false) => GSO_TCPV4,
        };
        let [size_low, size_high] = self.segment_bytes.to_le_bytes();
        let checksum_start = (headers.len() - header_bytes) as u8;
        let vnet = [
            F_NEEDS_CSUM,
            gso_type,
            headers.len() as u8,
            0,
            size_low,
            size_high,
            checksum_start,
            0,
            checksum_at,
            0,
        ];
        [&vnet[..], &headers, payload].concat()
    }
}

#[expect(unsafe_code, reason = "no crate has these socket options")]
mod options {
    use super::{AsRawFd, Errno, OwnedFd, io};

    pub(super) fn bind_for_all_protocols(fd: &OwnedFd, interface: u32) -> Result<(), Errno> {
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: interface as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = size_of_val(&address) as libc::socklen_t;
        // SAFETY: the pointer refers to a `sockaddr_ll` of this length, which outlives the call.
        Errno::result(unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), length) }).map(drop)
    }

    pub(super) fn enable(fd: &OwnedFd, option: libc::c_int) -> io::Result<()> {
        let on: libc::c_int = 1;
        // SAFETY: the option's value is a C int that outlives the call.
        let result = unsafe {
            libc::setsockopt(
                fd.as_raw_fd(),
                libc::SOL_PACKET,
                option,
                (&raw const on).cast(),
                size_of::<libc::c_int>() as libc::socklen_t,
            )
        };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Receives a frame without blocking, along with the VLAN tag that the kernel passes as auxiliary data.
    pub(super) fn receive(fd: &OwnedFd, buffer: &mut [u8]) -> Result<(usize, Option<[u8; 4]>), Errno> {
        let mut room = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        let mut control = [0u64; 16];
        // SAFETY: an all-zero message header is valid. The kernel is given the lengths of the buffer and the control data, and
        // both outlive the call. Control message headers are only read from the part that the kernel has written, and a message
        // of this type is as long as the structure that is read from it.
        unsafe {
            let mut message: libc::msghdr = std::mem::zeroed();
            message.msg_iov = &raw mut room;
            message.msg_iovlen = 1;
            message.msg_control = control.as_mut_ptr().cast();
            message.msg_controllen = size_of_val(&control);
            let bytes = Errno::result(libc::recvmsg(fd.as_raw_fd(), &raw mut message, libc::MSG_DONTWAIT))?;
            let first = libc::CMSG_FIRSTHDR(&raw const message);
            let is_beside = !first.is_null() && (*first).cmsg_type == libc::PACKET_AUXDATA;
            let beside =
                is_beside.then(|| libc::CMSG_DATA(first).cast::<libc::tpacket_auxdata>().read_unaligned());
            let tagged = beside.filter(|beside| beside.tp_status & libc::TP_STATUS_VLAN_VALID != 0);
            let tag = tagged.map(|beside| {
                let ([a, b], [c, d]) = (beside.tp_vlan_tpid.to_be_bytes(), beside.tp_vlan_tci.to_be_bytes());
                [a, b, c, d]
            });
            Ok((bytes as usize, tag))
        }
    }
}
