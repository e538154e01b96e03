//! Chooses how frames enter containers, so that an XDP program on a container's interface sees all of them.
//!
//! No single BPF helper achieves this. `bpf_redirect_peer` skips the veth driver, and therefore native XDP. `bpf_redirect` to the
//! host end goes through the driver, but marks the frame as redirected, and generic XDP skips such frames. So there are two
//! paths:
//!
//! - *Direct delivery* uses `bpf_redirect_peer`. It applies to frames addressed to the port's own MAC address, except in wires,
//!   as long as the container's interface is known to have no native XDP program.
//! - The *relay* handles all other frames. The frame is redirected to the fabric's loopback interface. An nftables rule there
//!   transmits it on the host end whose index is in the frame's mark, as an ordinary veth transmission.
//!
//! # Detecting native XDP without a delay
//! When a native XDP program is attached or detached, the veth driver changes the maximum MTU and the features of the host end.
//! The kernel then sends an rtnetlink notification in the fabric. A socket filter runs on that notification and updates the
//! port's flag before the attaching system call returns. No thread of this process is involved.
//!
//! The socket closes when this process exits, and the flags may then become stale. Direct delivery is therefore a tail call
//! through a program array, which the kernel empties when its last descriptor is closed. While no daemon runs, all frames take
//! the relay.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send, socket,
};
use vswitch_sys::netlink::encode;
use vswitch_sys::netns::NetNs;
use vswitch_sys::tcp::set_filter;

use crate::layout::{RELAY_FLAG, Settings};
use crate::maps::Maps;
use crate::{LOOPBACK, Unsupported};

/// Message types and flags (include/uapi/linux/netlink.h, rtnetlink.h).
const ERROR: u16 = 2;
const GET_LINK: u16 = 18;
const SET_LINK: u16 = 19;
const REQUEST: u16 = 0x01;
const ACKNOWLEDGE: u16 = 0x04;
const DUMP: u16 = 0x300;
const CREATE: u16 = 0x400;
/// RTMGRP_LINK, the rtnetlink multicast group for notifications about interfaces.
const LINK_GROUP: u32 = 1;
const HEADER_BYTES: usize = 16;

/// Message types of nftables (include/uapi/linux/netfilter/nfnetlink.h, nf_tables.h).
const NFTABLES: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = NFTABLES << 8;
const DELETE_TABLE: u16 = NFTABLES << 8 | 2;
const NEW_CHAIN: u16 = NFTABLES << 8 | 3;
const NEW_RULE: u16 = NFTABLES << 8 | 6;
const GET_RULE: u16 = NFTABLES << 8 | 7;
/// NFPROTO_NETDEV, the nftables family for chains that are bound to an interface.
const NETDEV: u8 = 5;

const TABLE: &[u8] = b"vswitch\0";
const CHAIN: &[u8] = b"relay\0";

/// Maintains the nftables rule that relays frames to containers, and the per-port flags that let frames bypass that rule.
#[derive(Debug)]
pub(crate) struct Delivery {
    maps: Arc<Maps>,
    /// The rtnetlink socket that the filter is attached to. The filter discards every message.
    notifications: OwnedFd,
    /// The netlink socket for nftables, or the error that prevented setting up the relay.
    relay: io::Result<OwnedFd>,
}

impl Delivery {
    /// Sets up the relay, and enables direct delivery for ports that are [added](Delivery::add_port) later.
    pub(crate) fn start(fabric: &NetNs, maps: Arc<Maps>) -> Result<Delivery, Unsupported> {
        let filter = maps.load("watch_links", "vswitch_links", &Settings::default())?;
        let direct = maps.load("deliver_directly", "vswitch_direct", &Settings::default())?;
        let notifications = fabric.run(|| open(SockProtocol::NetlinkRoute))??;
        set_filter(&notifications, Some(&filter))?;
        bind(notifications.as_raw_fd(), &NetlinkAddr::new(0, LINK_GROUP)).map_err(io::Error::from)?;
        let relay = fabric.run(|| open(SockProtocol::NetlinkNetFilter))?;
        let mut delivery = Delivery { maps, notifications, relay };
        match delivery.restore_relay() {
            Ok(()) => delivery.maps.set_flag(RELAY_FLAG, delivery.relay.is_ok())?,
            Err(error) => delivery.relay = Err(error),
        }
        delivery.maps.set_direct(Some(&direct))?;
        Ok(delivery)
    }

    /// Initializes the flag that allows direct delivery to a port, which must already be in the maps. This queries the port's
    /// host end over rtnetlink, and the socket filter sets the flag from the reply.
    pub(crate) fn add_port(&self, slot: u32, host_end: u32) -> io::Result<()> {
        self.maps.set_flag(slot, false)?;
        self.send(&message(GET_LINK, REQUEST, &link_header(host_end, 0)))
    }

    /// Returns the error that prevented setting up the relay, if any.
    pub(crate) fn relay_error(&self) -> Option<&io::Error> {
        self.relay.as_ref().err()
    }

    /// Recreates any missing parts of the relay. Does nothing if the kernel does not support the relay.
    pub(crate) fn restore_relay(&self) -> io::Result<()> {
        let Ok(socket) = &self.relay else { return Ok(()) };
        self.send(&message(SET_LINK, REQUEST, &link_header(LOOPBACK, nix::libc::IFF_UP as u32)))?;
        let names = [encode(1, TABLE), encode(2, CHAIN)].concat();
        let rules = exchange(socket, &nft_message(GET_RULE, DUMP, &names))?;
        if !rules.contains(&NEW_RULE) {
            exchange(socket, &relay_batch())?;
        }
        Ok(())
    }

    fn send(&self, message: &[u8]) -> io::Result<()> {
        send(self.notifications.as_raw_fd(), message, MsgFlags::empty())?;
        Ok(())
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        // Empty the program array explicitly, because other handles may keep it open. If this fails, the kernel empties the array
        // when the last handle is closed.
        let _ = self.maps.set_direct(None);
    }
}

/// Builds the nftables transaction that replaces the relay's table with the following:
///
/// ```text
/// table netdev vswitch {
///     chain relay { type filter hook ingress device "lo" priority 0; policy drop; dup to meta mark }
/// }
/// ```
///
/// The rule uses `dup` because `fwd` would mark the frame as redirected.
fn relay_batch() -> Vec<u8> {
    const NESTED: u16 = 0x8000;
    const REGISTER: u32 = 1;
    const META_MARK: u32 = 3;
    let number = |kind, value: u32| encode(kind, &value.to_be_bytes());
    let nest = |kind: u16, parts: &[Vec<u8>]| encode(kind | NESTED, &parts.concat());
    let expression = |name: &[u8], parts: &[Vec<u8>]| nest(1, &[encode(1, name), nest(2, parts)]);

    let table = encode(1, TABLE);
    // NFTA_CHAIN_HOOK with NF_NETDEV_INGRESS, the priority and the device.
    let hook = nest(4, &[number(1, 0), number(2, 0), encode(3, b"lo\0")]);
    // NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY with NF_DROP, and NFTA_CHAIN_TYPE.
    let chain = [table.clone(), encode(3, CHAIN), hook, number(5, 0), encode(7, b"filter\0")];
    let mark = expression(b"meta\0", &[number(1, REGISTER), number(2, META_MARK)]);
    let dup = expression(b"dup\0", &[number(2, REGISTER)]);
    // NFTA_RULE_CHAIN and NFTA_RULE_EXPRESSIONS.
    let rule = [table.clone(), encode(2, CHAIN), nest(4, &[mark, dup])];

    let [high, low] = NFTABLES.to_be_bytes();
    let bracket = |kind| message(kind, REQUEST, &[0, 0, high, low]);
    [
        bracket(BATCH_BEGIN),
        // Create the table first, because deleting a table that does not exist is an error.
        nft_message(NEW_TABLE, CREATE, &table),
        nft_message(DELETE_TABLE, 0, &table),
        nft_message(NEW_TABLE, CREATE, &table),
        nft_message(NEW_CHAIN, CREATE, &chain.concat()),
        nft_message(NEW_RULE, CREATE | ACKNOWLEDGE, &rule.concat()),
        bracket(BATCH_END),
    ]
    .concat()
}

fn open(protocol: SockProtocol) -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?)
}

/// Sends netlink messages and reads all replies, which the kernel queues during the send. Returns the type of the first message
/// in each reply.
///
/// # Errors
/// Returns the first error that the kernel reports.
fn exchange(socket: &OwnedFd, messages: &[u8]) -> io::Result<Vec<u16>> {
    send(socket.as_raw_fd(), messages, MsgFlags::empty())?;
    let mut reply = vec![0; 8192];
    let mut kinds = Vec::new();
    let mut failure = None;
    while recv(socket.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT).is_ok() {
        let kind = u16::from_ne_bytes([reply[4], reply[5]]);
        let code = reply[HEADER_BYTES..].first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
        if kind == ERROR && code != 0 {
            failure.get_or_insert(io::Error::from_raw_os_error(-code));
        }
        kinds.push(kind);
    }
    failure.map_or(Ok(kinds), Err)
}

fn message(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + payload.len()) as u32;
    // The sequence number and the sender stay zero.
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], payload].concat()
}

fn nft_message(kind: u16, flags: u16, attributes: &[u8]) -> Vec<u8> {
    message(kind, REQUEST | flags, &[&[NETDEV, 0, 0, 0], attributes].concat())
}

/// Builds a `struct ifinfomsg` that selects an interface and sets the given flags.
fn link_header(interface: u32, flags: u32) -> Vec<u8> {
    [0, interface, flags, flags].map(u32::to_ne_bytes).concat()
}
