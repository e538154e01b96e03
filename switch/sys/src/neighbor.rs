//! Permanent entries in the ARP table (arp(7)).
#![expect(unsafe_code, reason = "ioctl(2) is variadic and takes a pointer")]

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

/// Adds an ARP entry that never expires to the calling thread's network namespace. The kernel finds the interface by its routes.
pub fn add_permanent(ip: Ipv4Addr, mac: [u8; 6]) -> io::Result<()> {
    // In a `sockaddr_in`, the port comes before the address.
    let [a, b, c, d] = ip.octets();
    let request = libc::arpreq {
        arp_pa: address(libc::AF_INET as libc::sa_family_t, [0, 0, a, b, c, d]),
        arp_ha: address(libc::ARPHRD_ETHER, mac),
        arp_flags: libc::ATF_PERM | libc::ATF_COM,
        arp_netmask: address(0, [0; 6]),
        arp_dev: [0; libc::IFNAMSIZ],
    };

    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // The cast is needed because musl uses a different type for ioctl requests.
    // SAFETY: SIOCSARP reads an `arpreq`, which outlives the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSARP as _, &raw const request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn address(family: libc::sa_family_t, bytes: [u8; 6]) -> libc::sockaddr {
    let mut data = [0; 14];
    data[..bytes.len()].copy_from_slice(&bytes.map(|byte| byte as libc::c_char));
    libc::sockaddr { sa_family: family, sa_data: data }
}
