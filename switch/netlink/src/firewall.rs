//! Watches the nftables rules of the current network namespace, including the rules of iptables-nft.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Bit mask of the netlink multicast group that announces ruleset changes (`NFNLGRP_NFTABLES`,
/// include/uapi/linux/netfilter/nfnetlink.h).
const GROUP: u32 = 1 << (7 - 1);

/// Whether bridged frames go through the firewall (`bridge-nf-call-iptables` in ip-sysctl.rst). If so, NAT rules rewrite a frame
/// before the bridge's own interface receives it.
pub fn rules_apply_to_bridges() -> bool {
    let is_on = |name: &str| {
        let path = format!("/proc/sys/net/bridge/bridge-nf-call-{name}");
        // The file does not exist unless the br_netfilter module is loaded.
        std::fs::read_to_string(path).is_ok_and(|text| text.trim() != "0")
    };
    is_on("iptables") || is_on("ip6tables")
}

/// A subscription to firewall rule changes.
#[derive(Debug)]
pub struct RuleChanges(AsyncFd<OwnedFd>);

impl RuleChanges {
    /// Subscribes to rule changes. Must be called inside a tokio runtime, with root privileges in the namespace.
    #[expect(deprecated, reason = "the socket is owned, so it cannot be closed while it is watched")]
    pub fn open() -> io::Result<RuleChanges> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket =
            socket(AddressFamily::Netlink, SockType::Raw, flags, Some(SockProtocol::NetlinkNetFilter))?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, GROUP))?;
        Ok(RuleChanges(AsyncFd::with_interest(socket, Interest::READABLE)?))
    }

    /// Waits until rules have changed since the last call.
    pub async fn next(&self) -> io::Result<()> {
        let mut are_changed = false;
        while !are_changed {
            let mut guard = self.0.readable().await?;
            // Only the fact of a change matters, so the message contents and any lost messages are ignored.
            loop {
                match recv(self.0.as_raw_fd(), &mut [0; 64], MsgFlags::empty()) {
                    Ok(_) | Err(Errno::ENOBUFS) => are_changed = true,
                    Err(Errno::EINTR) => {}
                    Err(Errno::EAGAIN) => break,
                    Err(error) => return Err(error.into()),
                }
            }
            guard.clear_ready();
        }

        Ok(())
    }
}
