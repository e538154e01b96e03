//! Packet sockets, which capture and send raw frames on an interface (packet(7)).
#![expect(unsafe_code, reason = "addresses and options of packet sockets are structures")]

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use nix::cmsg_space;
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, LinkAddr, MsgFlags, SockFlag, SockType, recvmsg, setsockopt, socket,
    sockopt,
};
use nix::sys::time::TimeSpec;

use crate::netns::NetNs;

/// Size of the virtio-net header that precedes each frame (`struct virtio_net_hdr`).
pub const VNET_BYTES: usize = 10;

/// Socket option that returns the frame and drop counters (PACKET_STATISTICS in include/uapi/linux/if_packet.h).
const STATISTICS: libc::c_int = 6;
/// Socket option that delivers metadata, such as the VLAN tag, with each frame (PACKET_AUXDATA).
const AUXILIARY_DATA: libc::c_int = 8;
/// Socket option that puts a virtio-net header before each frame (PACKET_VNET_HDR).
const VNET_HEADER: libc::c_int = 15;

/// Size of `struct tpacket_auxdata` (include/uapi/linux/if_packet.h).
const AUXILIARY_BYTES: usize = 20;

/// TP_STATUS_VLAN_VALID from include/uapi/linux/if_packet.h.
const HAS_VLAN_TAG: u32 = 1 << 4;

/// Packet socket that receives a copy of every frame that an interface sends or receives. It keeps its network namespace alive.
#[derive(Debug)]
pub struct PacketSocket(OwnedFd);

/// Metadata of a frame that a packet socket received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedFrame {
    /// Original length of the frame, including its virtio-net header. It exceeds the buffer size if the frame was truncated.
    pub bytes: usize,
    /// Time at which the frame was captured, since the Unix epoch.
    pub at: Duration,
    /// Whether the interface transmitted the frame, as opposed to receiving it.
    pub is_outgoing: bool,
    /// VLAN tag in wire format, if the kernel has stripped it from the frame. On the wire, the tag follows the MAC addresses.
    pub vlan_tag: Option<[u8; 4]>,
}

impl PacketSocket {
    /// Opens a non-blocking packet socket on the interface with this index in `ns`. The receive buffer size is `buffer_bytes`,
    /// capped at the system maximum unless this process is privileged.
    ///
    /// # Errors
    /// Returns EPERM without CAP_NET_RAW in the namespace, and ENODEV if the interface does not exist.
    pub fn open(ns: &NetNs, interface: u32, buffer_bytes: usize) -> io::Result<PacketSocket> {
        PacketSocket::open_for(ns, interface, libc::ETH_P_ALL as u16, buffer_bytes)
    }

    /// Opens a socket like [`PacketSocket::open`], but only for incoming frames with one EtherType. The socket sees the frames
    /// before the host's firewall does.
    ///
    /// # Errors
    /// Returns the same errors as [`PacketSocket::open`].
    pub fn open_for(
        ns: &NetNs,
        interface: u32,
        ethertype: u16,
        buffer_bytes: usize,
    ) -> io::Result<PacketSocket> {
        ns.run(|| {
            // With protocol 0, the socket receives nothing until it is bound.
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let fd = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
            setsockopt(&fd, sockopt::RcvBufForce, &buffer_bytes)
                .or_else(|_| setsockopt(&fd, sockopt::RcvBuf, &buffer_bytes))?;
            setsockopt(&fd, sockopt::ReceiveTimestampns, &true)?;
            set(&fd, libc::SOL_PACKET, VNET_HEADER, &1)?;
            set(&fd, libc::SOL_PACKET, AUXILIARY_DATA, &1)?;
            bind(&fd, interface, ethertype)?;
            Ok(PacketSocket(fd))
        })?
    }

    /// Limits the socket to ARP packets, and to IPv4 datagrams for one UDP port.
    ///
    /// # Errors
    /// Returns the errors of setsockopt(2).
    pub fn keep_arp_and_udp(&self, port: u16) -> io::Result<()> {
        use libc::{BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET};
        // The two offsets of a comparison are the numbers of instructions to skip if it is true or false.
        let mut filter = [
            (BPF_LD | BPF_H | BPF_ABS, 12, 0, 0), // the EtherType
            (BPF_JMP | BPF_JEQ, libc::ETH_P_ARP as u32, 6, 0),
            (BPF_JMP | BPF_JEQ, libc::ETH_P_IP as u32, 0, 6),
            (BPF_LD | BPF_B | BPF_ABS, 23, 0, 0), // the IP protocol
            (BPF_JMP | BPF_JEQ, libc::IPPROTO_UDP as u32, 0, 4),
            (BPF_LDX | BPF_B | BPF_MSH, 14, 0, 0), // the length of the IP header
            (BPF_LD | BPF_H | BPF_IND, 16, 0, 0),  // the destination port
            (BPF_JMP | BPF_JEQ, port.into(), 0, 1),
            (BPF_RET, u32::MAX, 0, 0),
            (BPF_RET, 0, 0, 0),
        ]
        .map(|(code, k, jt, jf)| libc::sock_filter { code: code as u16, jt, jf, k });

        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        set(&self.0, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
    }

    /// Stops queuing new frames. The frames that are already queued can still be received.
    ///
    /// # Errors
    /// Returns the errors of setsockopt(2).
    pub fn stop(&self) -> io::Result<()> {
        crate::tcp::drop_all_packets(self)
    }

    /// Keeps an interface in promiscuous mode while the socket is open. This also disables the card's VLAN filter.
    ///
    /// # Errors
    /// Returns ENODEV if the interface does not exist.
    pub fn set_promiscuous(&self, interface: u32) -> io::Result<()> {
        let mr_type = libc::PACKET_MR_PROMISC as u16;
        let request =
            libc::packet_mreq { mr_ifindex: interface as i32, mr_type, mr_alen: 0, mr_address: [0; 8] };
        set(&self.0, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &request)
    }

    /// Receives the next frame into `buffer`, preceded by its virtio-net header.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if no frame is available, and ENETDOWN if the interface went down or was removed.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<ReceivedFrame> {
        let mut room = [IoSliceMut::new(buffer)];
        let mut control = cmsg_space!(TimeSpec, [u8; AUXILIARY_BYTES]);
        let received =
            recvmsg::<LinkAddr>(self.0.as_raw_fd(), &mut room, Some(&mut control), MsgFlags::MSG_TRUNC)?;

        let mut at = Duration::ZERO;
        let mut vlan_tag = None;
        for message in received.cmsgs().ok().into_iter().flatten() {
            match message {
                ControlMessageOwned::ScmTimestampns(time) => at = time.into(),
                ControlMessageOwned::Unknown(other) if other.cmsg_header.cmsg_type == AUXILIARY_DATA => {
                    vlan_tag = vlan_tag_of(&other.data_bytes);
                }
                _ => {}
            }
        }

        let is_outgoing = received.address.is_some_and(|from| from.pkttype() == libc::PACKET_OUTGOING);
        Ok(ReceivedFrame { bytes: received.bytes, at, is_outgoing, vlan_tag })
    }

    /// Sends a frame. `raw` must begin with a virtio-net header.
    ///
    /// # Errors
    /// Returns ENETDOWN if the interface is down.
    pub fn send(&self, raw: &[u8]) -> io::Result<()> {
        nix::sys::socket::send(self.0.as_raw_fd(), raw, MsgFlags::empty())?;
        Ok(())
    }

    /// Returns the number of frames dropped since the last call because the receive buffer was full.
    pub fn take_losses(&self) -> u32 {
        // `struct tpacket_stats` holds the total number of frames and the number of dropped frames.
        let mut statistics = [0u32; 2];
        let mut length = size_of_val(&statistics) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes, which is the size of the array. Both variables outlive the call.
        let result = unsafe {
            libc::getsockopt(
                self.0.as_raw_fd(),
                libc::SOL_PACKET,
                STATISTICS,
                statistics.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        if result == 0 { statistics[1] } else { 0 }
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Extracts the VLAN tag from a `struct tpacket_auxdata`.
fn vlan_tag_of(data: &[u8]) -> Option<[u8; 4]> {
    let (status, rest) = data.split_first_chunk()?;
    // The tag fields are in native byte order and follow 12 bytes of lengths and offsets.
    let [control @ .., protocol_1, protocol_2] = *rest.get(12..)?.first_chunk::<4>()?;
    let in_wire_order = |bytes| u16::from_ne_bytes(bytes).to_be_bytes();
    let [[a, b], [c, d]] = [[protocol_1, protocol_2], control].map(in_wire_order);
    (u32::from_ne_bytes(*status) & HAS_VLAN_TAG != 0).then_some([a, b, c, d])
}

fn set<T>(fd: &OwnedFd, level: libc::c_int, option: libc::c_int, value: &T) -> io::Result<()> {
    let length = size_of::<T>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes from `value`, which has that size and outlives the call.
    let result =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, option, (&raw const *value).cast(), length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Binds the socket to an interface, for either all frames or the frames with one EtherType.
fn bind(fd: &OwnedFd, interface: u32, ethertype: u16) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ethertype.to_be(),
        sll_ifindex: interface as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address) as libc::socklen_t;
    // SAFETY: the pointer refers to a `sockaddr_ll` of this length, which outlives the call.
    let result = unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn frames_of_the_loopback_interface_are_seen_both_ways() {
        vswitch_needs::Need::Namespaces.require();
        let ns = NetNs::create().expect("needs root");
        ns.run(crate::process::loopback_up).unwrap().unwrap();
        let sniffer = PacketSocket::open(&ns, 1, 1 << 20).unwrap();
        let mut buffer = [0; 200];
        assert_eq!(sniffer.receive(&mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        let sender = ns.run(|| UdpSocket::bind("127.0.0.1:0")).unwrap().unwrap();
        sender.send_to(&[b'x'; 1000], sender.local_addr().unwrap()).unwrap();
        let received = [(); 2].map(|()| sniffer.receive(&mut buffer).unwrap());
        assert_eq!(
            received.map(|frame| frame.bytes),
            [VNET_BYTES + 14 + 28 + 1000; 2],
            "also what was cut off"
        );
        assert_eq!(received.map(|frame| frame.is_outgoing), [true, false]);
        assert!(received[0].at > Duration::from_secs(1 << 30) && buffer[199] == b'x');
        for _ in 0..5000 {
            sender.send_to(&[0; 1000], sender.local_addr().unwrap()).unwrap();
        }
        assert!(sniffer.take_losses() > 0);
        assert_eq!(sniffer.take_losses(), 0);
        assert!(PacketSocket::open(&ns, 99, 1).is_err());
    }

    #[test]
    fn a_vlan_tag_beside_a_frame_is_read() {
        let data = |status: u32| {
            let (tag, protocol) = (0x2064u16.to_ne_bytes(), 0x8100u16.to_ne_bytes());
            [&status.to_ne_bytes()[..], &[0; 12], &tag, &protocol].concat()
        };
        assert_eq!(vlan_tag_of(&data(HAS_VLAN_TAG | 1)), Some([0x81, 0, 0x20, 0x64]));
        assert_eq!(vlan_tag_of(&data(1)), None);
        assert_eq!(vlan_tag_of(&data(HAS_VLAN_TAG)[..19]), None);
    }

    #[test]
    fn frames_of_one_type_are_received_only() {
        vswitch_needs::Need::Namespaces.require();
        const EXPERIMENT: u16 = 0x88b5;
        let ns = NetNs::create().expect("needs root");
        ns.run(crate::process::loopback_up).unwrap().unwrap();
        let socket = PacketSocket::open_for(&ns, 1, EXPERIMENT, 1 << 16).unwrap();
        let frame = |ethertype: u16| [&[0; VNET_BYTES + 12][..], &ethertype.to_be_bytes(), &[7; 46]].concat();
        for ethertype in [EXPERIMENT + 1, EXPERIMENT] {
            socket.send(&frame(ethertype)).unwrap();
        }
        let mut buffer = [0; 200];
        assert_eq!(socket.receive(&mut buffer).unwrap().bytes, VNET_BYTES + 60);
        assert_eq!(buffer[VNET_BYTES + 12..][..2], EXPERIMENT.to_be_bytes());
        assert_eq!(socket.receive(&mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
