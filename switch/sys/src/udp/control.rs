//! Control messages (ancillary data) for datagram sockets (cmsg(3)).

use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Size in bytes of a control message (cmsg) buffer that can hold both a datagram's segment size and its local address.
pub(super) const FOR_DATAGRAM: usize = 64;

/// Size in bytes of a control message (cmsg) buffer that can hold both a local address and an error from the socket's error
/// queue.
pub(super) const FOR_FAILURE: usize = 128;

/// Buffer of control messages, in the kernel's layout.
#[derive(Clone, Copy)]
#[repr(C, align(8))]
pub(super) struct Controls<const ROOM_BYTES: usize> {
    bytes: [u8; ROOM_BYTES],
    used: usize,
}

impl<const ROOM_BYTES: usize> Controls<ROOM_BYTES> {
    pub(super) const fn new() -> Controls<ROOM_BYTES> {
        Controls { bytes: [0; ROOM_BYTES], used: 0 }
    }

    /// Adds a UDP_SEGMENT message, which segments the payload into datagrams of this size.
    pub(super) fn segment(&mut self, bytes: u16) {
        self.push(libc::SOL_UDP, libc::UDP_SEGMENT, &bytes.to_ne_bytes());
    }

    /// Adds an IP_TOS or IPV6_TCLASS message, which sets the type of service or traffic class.
    pub(super) fn traffic_class(&mut self, class: u8, is_ipv6: bool) {
        let (level, kind) =
            if is_ipv6 { (libc::SOL_IPV6, libc::IPV6_TCLASS) } else { (libc::SOL_IP, libc::IP_TOS) };
        self.push(level, kind, &libc::c_int::from(class).to_ne_bytes());
    }

    /// Adds an IP_PKTINFO or IPV6_PKTINFO message, which sets the source address.
    pub(super) fn source(&mut self, source: IpAddr, is_ipv6_socket: bool) {
        match source {
            IpAddr::V4(ip) if !is_ipv6_socket => {
                // `in_pktinfo` holds the interface index, the source address, and an address that is used only on receive.
                let mut data = [0; size_of::<libc::in_pktinfo>()];
                data[4..8].copy_from_slice(&ip.octets());
                self.push(libc::SOL_IP, libc::IP_PKTINFO, &data);
            }
            source => {
                let mut data = [0; size_of::<libc::in6_pktinfo>()];
                data[..16].copy_from_slice(&mapped(source).octets());
                self.push(libc::SOL_IPV6, libc::IPV6_PKTINFO, &data);
            }
        }
    }

    /// Appends a control message. The caller must ensure that it fits in the buffer.
    fn push(&mut self, level: libc::c_int, kind: libc::c_int, data: &[u8]) {
        // SAFETY: both functions only compute a size.
        let (length, space) =
            unsafe { (libc::CMSG_LEN(data.len() as u32), libc::CMSG_SPACE(data.len() as u32)) };
        let room = &mut self.bytes[self.used..][..space as usize];
        // SAFETY: all fields are integers, so all zeros is a valid value.
        let mut header: libc::cmsghdr = unsafe { mem::zeroed() };
        header.cmsg_len = length as _;
        (header.cmsg_level, header.cmsg_type) = (level, kind);
        // SAFETY: `room` is larger than the header, which consists of integers, and the write does not require alignment.
        unsafe { room.as_mut_ptr().cast::<libc::cmsghdr>().write_unaligned(header) };
        room[length as usize - data.len()..length as usize].copy_from_slice(data);
        self.used += space as usize;
    }

    /// Returns the total size of the control messages in the buffer.
    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Returns the buffer's address and capacity, for passing to the kernel.
    pub(super) fn room(&mut self) -> (*mut libc::c_void, usize) {
        (self.bytes.as_mut_ptr().cast(), ROOM_BYTES)
    }

    /// Iterates over the control messages that the kernel wrote to the first `length` bytes. Yields the level, type and data of
    /// each.
    pub(super) fn read(
        &self,
        length: impl TryInto<usize>,
    ) -> impl Iterator<Item = (libc::c_int, libc::c_int, &[u8])> {
        let mut rest = &self.bytes[..size(length).min(ROOM_BYTES)];
        std::iter::from_fn(move || {
            if rest.len() < size_of::<libc::cmsghdr>() {
                return None;
            }
            // SAFETY: enough bytes remain, any bit pattern is a valid header, and the read does not require alignment.
            let header = unsafe { rest.as_ptr().cast::<libc::cmsghdr>().read_unaligned() };
            let length = size(header.cmsg_len);
            // SAFETY: `CMSG_LEN` only computes a size.
            let data = rest.get(unsafe { libc::CMSG_LEN(0) } as usize..length)?;
            rest = rest.get(length.next_multiple_of(size_of::<usize>())..).unwrap_or_default();
            Some((header.cmsg_level, header.cmsg_type, data))
        })
    }
}

/// Converts a C library length to `usize`. musl and glibc use different types for these lengths.
fn size(length: impl TryInto<usize>) -> usize {
    length.try_into().unwrap_or(usize::MAX)
}

/// Extracts the local address from an IP_PKTINFO or IPV6_PKTINFO control message.
pub(super) fn local_address(level: libc::c_int, kind: libc::c_int, data: &[u8]) -> Option<IpAddr> {
    match (level, kind) {
        (libc::SOL_IP, libc::IP_PKTINFO) => Some(Ipv4Addr::from(*data.get(4..)?.first_chunk::<4>()?).into()),
        (libc::SOL_IPV6, libc::IPV6_PKTINFO) => {
            Some(IpAddr::V6(Ipv6Addr::from(*data.first_chunk::<16>()?)).to_canonical())
        }
        _ => None,
    }
}

/// Converts an address to the form that IPv6 sockets accept, mapping IPv4 addresses into IPv6.
pub(super) fn mapped(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}
