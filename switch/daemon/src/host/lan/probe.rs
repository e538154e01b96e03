//! ARP probes, which find out whether a machine on a LAN has an address (RFC 5227 section 2.1).

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, Ethernet};
use vswitch_sys::netns::NetNs;
use vswitch_sys::packet::{PacketSocket, VNET_BYTES};

const PROBES: usize = 3;

/// Time to wait for the reply to one probe. RFC 5227 waits for seconds, which would delay the start of every container.
const REPLY_TIMEOUT: Duration = Duration::from_millis(100);

/// Size of the socket's receive buffer. The socket also gets a copy of the containers' traffic.
const BUFFER_BYTES: usize = 4 << 20;

/// Minimum length of an Ethernet frame without its checksum.
const FRAME_BYTES: usize = 60;

/// Start of an ARP request for an IPv4 address on Ethernet (RFC 826).
const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];

/// Probes for `address` from the MAC address `mac`, through an interface of a namespace. Returns the MAC address of the machine that
/// claims the address, or `None` if there is none.
pub(super) fn find_owner(
    namespace: &NetNs,
    interface: u32,
    mac: MacAddr,
    address: Ipv4Addr,
) -> io::Result<Option<MacAddr>> {
    let socket = PacketSocket::open(namespace, interface, BUFFER_BYTES)?;
    let ethernet = [&MacAddr::BROADCAST.0[..], &mac.0, &ETHERTYPE_ARP.to_be_bytes()].concat();
    // The sender's IP address and the target's MAC address are zero.
    let mut probe = [&[0; VNET_BYTES][..], &ethernet, &REQUEST, &mac.0, &[0; 10], &address.octets()].concat();
    probe.resize(VNET_BYTES + FRAME_BYTES, 0);
    let mut buffer = [0; VNET_BYTES + FRAME_BYTES];
    for _ in 0..PROBES {
        socket.send(&probe)?;
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let timeout = PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::ZERO);
            // An interruption only shortens this wait.
            _ = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], timeout);
            // Frames that the kernel cannot describe, such as some GSO frames, cause errors, and are not replies.
            let is_incoming = socket.receive(&mut buffer).is_ok_and(|frame| !frame.is_outgoing);
            if let Some(owner) =
                claimant(&buffer[VNET_BYTES..], address).filter(|owner| is_incoming && *owner != mac)
            {
                return Ok(Some(owner));
            }
        }
    }
    Ok(None)
}

/// Returns the sender of a frame if it is an ARP packet from `address`.
fn claimant(frame: &[u8], address: Ipv4Addr) -> Option<MacAddr> {
    const SENDER_IP: std::ops::Range<usize> = 14..18;
    let frame = Ethernet::new(frame)?;
    let is_claim = frame.ethertype() == ETHERTYPE_ARP && frame.payload().get(SENDER_IP)? == address.octets();
    is_claim.then(|| frame.source())
}
