//! Offload settings of a network interface (include/uapi/linux/ethtool.h).
#![expect(unsafe_code, reason = "ioctl(2) is variadic and takes pointers")]

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

const ETHTOOL_STXCSUM: u32 = 0x17;

/// `struct ethtool_value`
#[repr(C)]
struct Value {
    command: u32,
    data: u32,
}

/// Turns off transmit checksum offload for an interface in the calling thread's network namespace, like `ethtool -K NAME tx off`.
/// This also turns off segmentation offload, which depends on it.
pub fn disable_tx_checksum_offload(name: &str) -> io::Result<()> {
    let mut ifr_name = [0; libc::IFNAMSIZ];
    if name.len() >= ifr_name.len() {
        return Err(io::Error::from_raw_os_error(libc::ENODEV));
    }
    ifr_name.iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte as libc::c_char);
    let mut value = Value { command: ETHTOOL_STXCSUM, data: 0 };
    let ifr_ifru = libc::__c_anonymous_ifr_ifru { ifru_data: (&raw mut value).cast() };
    let mut request = libc::ifreq { ifr_name, ifr_ifru };
    let socket = UnixDatagram::unbound()?;
    // SAFETY: SIOCETHTOOL reads one `struct ifreq`, and for this command the `struct ethtool_value` that it points to. Both outlive
    // the call.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
