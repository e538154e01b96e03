//! Batched UDP I/O: vectored and segmented (GSO) sends, and batched and coalesced (GRO) receives. See udp(7), sendmmsg(2),
//! recvmmsg(2) and cmsg(3). No function in this module allocates memory.
#![expect(unsafe_code, reason = "safe wrappers allocate a control buffer for each message")]

use std::io::{self, IoSlice};
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr;

use control::{Controls, FOR_DATAGRAM};

mod control;
mod exchange;

pub use exchange::{
    Failure, IcmpReport, disable_flow_labels, keep_failures, next_failure, report_local_addresses,
    report_traffic_classes, reset_hops, set_hops, set_may_fragment,
};

pub const MESSAGES_MAX: usize = 64;

pub const RECEIVED_MAX: usize = 16;

/// Metadata of a received UDP message. The payload is stored separately, at the start of the message's slot in the receive
/// buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    pub source: SocketAddr,
    /// Local address that the message was sent to, if [`report_local_addresses`] is enabled.
    pub local: Option<IpAddr>,
    /// Length of the message, in bytes.
    pub bytes: usize,
    /// Size in bytes of each datagram except the last, if the kernel coalesced several datagrams (UDP_GRO).
    pub segment_bytes: Option<usize>,
    /// IPv4 type of service or IPv6 traffic class. It is 0 unless [`report_traffic_classes`] is enabled.
    pub traffic_class: u8,
}

impl Received {
    pub const NOTHING: Received = Received {
        source: SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)),
        local: None,
        bytes: 0,
        segment_bytes: None,
        traffic_class: 0,
    };
}

/// A socket address in the kernel's layout (`struct sockaddr`).
#[derive(Clone, Copy)]
#[repr(C)]
union SocketName {
    family: libc::sa_family_t,
    v4: libc::sockaddr_in,
    v6: libc::sockaddr_in6,
}

impl SocketName {
    fn zeroed() -> SocketName {
        // SAFETY: all fields are integers, so all zeros is a valid value.
        unsafe { mem::zeroed() }
    }

    fn new(address: SocketAddr) -> (SocketName, libc::socklen_t) {
        let mut name = SocketName::zeroed();
        let port = address.port().to_be();

        let bytes = match address {
            SocketAddr::V4(address) => {
                name.v4 = libc::sockaddr_in {
                    sin_family: libc::AF_INET as libc::sa_family_t,
                    sin_port: port,
                    sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(address.ip().octets()) },
                    sin_zero: [0; 8],
                };
                size_of::<libc::sockaddr_in>()
            }
            SocketAddr::V6(address) => {
                name.v6 = libc::sockaddr_in6 {
                    sin6_family: libc::AF_INET6 as libc::sa_family_t,
                    sin6_port: port,
                    sin6_flowinfo: 0,
                    sin6_addr: libc::in6_addr { s6_addr: address.ip().octets() },
                    sin6_scope_id: address.scope_id(),
                };
                size_of::<libc::sockaddr_in6>()
            }
        };

        (name, bytes as libc::socklen_t)
    }

    /// Returns the address that the kernel wrote, or 0.0.0.0 if it wrote none. An IPv4-mapped IPv6 address is converted to IPv4.
    fn address(&self) -> SocketAddr {
        // SAFETY: every field consists of integers, and all bytes were initialized, either with zeros or by the kernel.
        unsafe {
            if i32::from(self.family) != libc::AF_INET6 {
                let ip = Ipv4Addr::from(self.v4.sin_addr.s_addr.to_ne_bytes());
                return SocketAddrV4::new(ip, u16::from_be(self.v4.sin_port)).into();
            }
            let ip = Ipv6Addr::from(self.v6.sin6_addr.s6_addr);
            let port = u16::from_be(self.v6.sin6_port);
            match ip.to_ipv4_mapped() {
                Some(ip) => SocketAddrV4::new(ip, port).into(),
                None => SocketAddrV6::new(ip, port, 0, self.v6.sin6_scope_id).into(),
            }
        }
    }
}

/// Returns a message header with no address, data or control messages.
fn no_header() -> libc::msghdr {
    // SAFETY: the structure consists of integers and pointers, so all zeros is a valid value.
    unsafe { mem::zeroed() }
}

/// Sets the Don't Fragment bit on all packets from an IPv4 socket (IP_MTU_DISCOVER, ip(7)). Sending a datagram that exceeds the
/// path MTU then fails with EMSGSIZE.
pub fn forbid_fragments_v4(socket: impl AsFd) -> io::Result<()> {
    set_option(socket, libc::SOL_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DO)
}

/// Disables fragmentation on an IPv6 socket (IPV6_MTU_DISCOVER and IPV6_DONTFRAG, ipv6(7)). Sending a datagram that exceeds the
/// path MTU then fails with EMSGSIZE.
pub fn forbid_fragments_v6(socket: impl AsFd) -> io::Result<()> {
    set_option(&socket, libc::SOL_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_DO)?;
    set_option(&socket, libc::SOL_IPV6, libc::IPV6_DONTFRAG, 1)
}

/// Configures an IPv6 socket to accept datagrams with a zero UDP checksum (UDP_NO_CHECK6_RX, RFC 6935).
pub fn accept_zero_checksums_v6(socket: impl AsFd) -> io::Result<()> {
    set_option(socket, libc::SOL_UDP, libc::UDP_NO_CHECK6_RX, 1)
}

/// Lets the kernel coalesce received datagrams of the same flow into one message (UDP_GRO, udp(7)). Requires Linux 5.0.
pub fn coalesce_received(socket: impl AsFd) -> io::Result<()> {
    set_option(socket, libc::SOL_UDP, libc::UDP_GRO, 1)
}

/// Returns whether [`send`] can segment a message into several datagrams (UDP_SEGMENT, udp(7)). This requires Linux 4.18.
pub fn can_segment(socket: impl AsFd) -> bool {
    // A segment size of 0 is the default, so this probe does not change the socket.
    set_option(socket, libc::SOL_UDP, libc::UDP_SEGMENT, 0).is_ok()
}

fn set_option(
    socket: impl AsFd,
    level: libc::c_int,
    name: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    let fd = socket.as_fd().as_raw_fd();
    let bytes = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the kernel reads `bytes` bytes from `value`, which is a C int that outlives the call.
    let result = unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), bytes) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Usage statistics of a socket's receive buffer (SO_MEMINFO, available since Linux 4.12).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SocketMemory {
    /// Memory used by received packets that have not been read yet, in bytes.
    pub received_bytes: u32,
    /// Size of the receive buffer, which is the limit for `received_bytes`.
    pub buffer_bytes: u32,
    /// Number of packets dropped because the buffer was full, since the socket was opened. The counter wraps around.
    pub dropped: u32,
}

pub fn memory(socket: impl AsFd) -> io::Result<SocketMemory> {
    // SK_MEMINFO_RMEM_ALLOC, SK_MEMINFO_RCVBUF and SK_MEMINFO_DROPS from include/uapi/linux/sock_diag.h.
    const RECEIVED: usize = 0;
    const BUFFER: usize = 1;
    const DROPS: usize = 8;

    let mut values = [0u32; DROPS + 1];
    let mut bytes = size_of_val(&values) as libc::socklen_t;
    // SAFETY: the kernel writes at most `bytes` bytes to the array, which has that size and outlives the call.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut bytes,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }

    Ok(SocketMemory {
        received_bytes: values[RECEIVED],
        buffer_bytes: values[BUFFER],
        dropped: values[DROPS],
    })
}

/// Sends the concatenated slices as one datagram, or as several datagrams of `segment_bytes` bytes each (GSO).
///
/// # Errors
/// Returns the errors of sendmsg(2), including EAGAIN if the call would block. Returns EIO or EINVAL if the kernel or the device
/// does not support segmentation.
pub fn send(
    socket: impl AsFd,
    to: SocketAddr,
    slices: &[IoSlice<'_>],
    segment_bytes: Option<u16>,
) -> io::Result<()> {
    send_as(socket, 0, to, slices, segment_bytes)
}

/// Sends like [`send`], but with the given IPv4 type of service or IPv6 traffic class. A value of 0 uses the socket's setting.
pub fn send_as(
    socket: impl AsFd,
    traffic_class: u8,
    to: SocketAddr,
    slices: &[IoSlice<'_>],
    segment_bytes: Option<u16>,
) -> io::Result<()> {
    let mut controls = Controls::new();
    if let Some(bytes) = segment_bytes {
        controls.segment(bytes);
    }
    if traffic_class != 0 {
        controls.traffic_class(traffic_class, to.is_ipv6());
    }
    send_with(socket, Some(to), slices, &mut controls)
}

/// Sends like [`send`], but with `from` as the source address. `from` must be an address of this host.
pub fn send_from(
    socket: impl AsFd,
    from: IpAddr,
    to: SocketAddr,
    slices: &[IoSlice<'_>],
    segment_bytes: Option<u16>,
) -> io::Result<()> {
    let mut controls = Controls::new();
    if let Some(bytes) = segment_bytes {
        controls.segment(bytes);
    }
    controls.source(from, to.is_ipv6());
    send_with(socket, Some(to), slices, &mut controls)
}

/// Sends the concatenated slices as one datagram on a connected socket. Fails with EAGAIN if the call would block.
pub fn send_connected(socket: impl AsFd, slices: &[IoSlice<'_>]) -> io::Result<()> {
    send_with(socket, None, slices, &mut Controls::new())
}

fn send_with(
    socket: impl AsFd,
    to: Option<SocketAddr>,
    slices: &[IoSlice<'_>],
    controls: &mut Controls<FOR_DATAGRAM>,
) -> io::Result<()> {
    let mut name = to.map(SocketName::new);
    let mut header = no_header();
    if let Some((name, bytes)) = &mut name {
        header.msg_name = ptr::from_mut(name).cast();
        header.msg_namelen = *bytes;
    }

    // `IoSlice` is documented to be ABI-compatible with `iovec` on Unix.
    header.msg_iov = slices.as_ptr().cast_mut().cast();
    header.msg_iovlen = slices.len() as _;
    if controls.used() > 0 {
        header.msg_control = controls.room().0;
        header.msg_controllen = controls.used() as _;
    }

    // SAFETY: the header points to an address, to iovecs over borrowed bytes and to control messages, each with its correct
    // length. All of them outlive the call, which only reads them.
    let result = unsafe { libc::sendmsg(socket.as_fd().as_raw_fd(), &raw const header, SEND_FLAGS) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

const SEND_FLAGS: libc::c_int = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;

/// Sends up to [`MESSAGES_MAX`] items, each as one datagram. Returns the number of datagrams sent, which is lower than requested
/// if an error occurred partway. For `traffic_class`, see [`send_as`].
///
/// # Errors
/// Returns the errors of sendmsg(2) if no datagram was sent, including EAGAIN if the call would block.
pub fn send_each<'a>(
    socket: impl AsFd,
    traffic_class: u8,
    to: SocketAddr,
    datagrams: impl Iterator<Item = &'a [IoSlice<'a>]>,
) -> io::Result<usize> {
    let (mut name, name_bytes) = SocketName::new(to);
    let mut messages = [libc::mmsghdr { msg_hdr: no_header(), msg_len: 0 }; MESSAGES_MAX];

    let mut controls = Controls::<FOR_DATAGRAM>::new();
    if traffic_class != 0 {
        controls.traffic_class(traffic_class, to.is_ipv6());
    }
    let room = controls.room().0;
    let room_bytes = controls.used();

    let mut count = 0;
    for (message, slices) in messages.iter_mut().zip(datagrams) {
        if room_bytes > 0 {
            (message.msg_hdr.msg_control, message.msg_hdr.msg_controllen) = (room, room_bytes as _);
        }
        message.msg_hdr.msg_name = (&raw mut name).cast();
        message.msg_hdr.msg_namelen = name_bytes;
        message.msg_hdr.msg_iov = slices.as_ptr().cast_mut().cast();
        message.msg_hdr.msg_iovlen = slices.len() as _;
        count += 1;
    }

    // SAFETY: the first `count` headers point to a shared address, to iovecs over borrowed bytes and to a shared control buffer,
    // each with its correct length. All of them outlive the call, which writes only `msg_len`.
    let sent =
        unsafe { libc::sendmmsg(socket.as_fd().as_raw_fd(), messages.as_mut_ptr(), count, SEND_FLAGS as _) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(sent as usize) }
}

/// Receives a batch of messages, each into its own slot of `slot_bytes` bytes in `buffer`. Stores their metadata in `received`
/// and returns the number of messages. The batch size is limited by [`RECEIVED_MAX`] and by the length of `received`. A message
/// that is longer than its slot is truncated. Fails with EAGAIN if no message is available.
pub fn receive(
    socket: impl AsFd,
    buffer: &mut [u8],
    slot_bytes: usize,
    received: &mut [Received],
) -> io::Result<usize> {
    let mut names = [SocketName::zeroed(); RECEIVED_MAX];
    let mut controls = [Controls::<FOR_DATAGRAM>::new(); RECEIVED_MAX];
    let mut slices = [libc::iovec { iov_base: ptr::null_mut(), iov_len: 0 }; RECEIVED_MAX];
    let mut messages = [libc::mmsghdr { msg_hdr: no_header(), msg_len: 0 }; RECEIVED_MAX];

    let slots = buffer.chunks_exact_mut(slot_bytes.max(1)).take(received.len());
    let mut count = 0;
    for (((slot, slice), (name, control)), message) in
        slots.zip(&mut slices).zip(names.iter_mut().zip(&mut controls)).zip(&mut messages)
    {
        *slice = libc::iovec { iov_base: slot.as_mut_ptr().cast(), iov_len: slot.len() };
        message.msg_hdr.msg_name = ptr::from_mut(name).cast();
        message.msg_hdr.msg_namelen = size_of::<SocketName>() as libc::socklen_t;
        message.msg_hdr.msg_iov = slice;
        message.msg_hdr.msg_iovlen = 1;
        let (room, room_bytes) = control.room();
        (message.msg_hdr.msg_control, message.msg_hdr.msg_controllen) = (room, room_bytes as _);
        count += 1;
    }

    let flags = libc::MSG_DONTWAIT as _;
    // SAFETY: each of the first `count` headers points to its own address, buffer slot and control buffer, each with its correct
    // length. All of them outlive the call, and nothing else borrows them.
    let got = unsafe {
        libc::recvmmsg(socket.as_fd().as_raw_fd(), messages.as_mut_ptr(), count, flags, ptr::null_mut())
    };
    if got < 0 {
        return Err(io::Error::last_os_error());
    }

    let got = got as usize;
    for (i, place) in received.iter_mut().enumerate().take(got) {
        let bytes = (messages[i].msg_len as usize).min(slot_bytes);
        *place = Received { source: names[i].address(), bytes, ..Received::NOTHING };
        for (level, kind, data) in controls[i].read(messages[i].msg_hdr.msg_controllen) {
            match (level, kind, data.first_chunk()) {
                (libc::SOL_UDP, libc::UDP_GRO, Some(size)) => {
                    let size = libc::c_int::from_ne_bytes(*size);
                    place.segment_bytes = usize::try_from(size).ok().filter(|size| *size > 0);
                }
                (libc::SOL_IP, libc::IP_TOS, _) => place.traffic_class = data.first().copied().unwrap_or(0),
                (libc::SOL_IPV6, libc::IPV6_TCLASS, Some(class)) => {
                    place.traffic_class = libc::c_int::from_ne_bytes(*class) as u8;
                }
                _ => place.local = place.local.or(control::local_address(level, kind, data)),
            }
        }
    }

    Ok(got)
}
