//! Chooses how frames enter containers, so that an XDP program on a container's interface sees all of them.
//!
//! No single BPF helper achieves this. `bpf_redirect_peer` skips the veth driver, and therefore native XDP. `bpf_redirect` to the
//! host end goes through the driver, but marks the frame as redirected, and generic XDP skips such frames. So there are two
//! paths:
//!
//! - *Direct delivery* uses `bpf_redirect_peer`. It applies to frames addressed to the port's own MAC address, as long as the
//!   container's interface is known to have no native XDP program. In a wire, it applies to frames from the same host, and to
//!   VLAN-tagged frames from other hosts.
//! - The *relay* handles all other frames. The frame is redirected to the fabric's loopback interface. An nftables rule there
//!   transmits it on the host end whose index is in the frame's mark, as an ordinary veth transmission. The ends
//!   of a wire have the same rule on their own host ends, which saves their frames a pass through the backlog queue.
//!
//! # Detecting native XDP without a delay
//! When a native XDP program is attached or detached, the veth driver changes the maximum MTU and the features of the host end.
//! The kernel then sends an rtnetlink notification in the fabric. A socket filter runs on that notification and updates the
//! port's flag before the attaching system call returns. No thread of this process is involved.
//!
//! The socket closes when this process exits, and the flags may then become stale. Direct delivery is therefore a tail call
//! through a program array, which the kernel empties when its last descriptor is closed. While no daemon runs, all frames take
//! the relay.
//!
//! # Following the ends of wires
//! The end of a wire may change its MAC address and MTU. The fabric is not notified of that, so a second filter runs on an
//! rtnetlink socket in the container, and records both before the system call returns. Without such a socket, the end's frames
//! take the relay.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use nix::net::if_::if_indextoname;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, send, socket,
};
use vswitch_proto::id::PortId;
use vswitch_sys::bpf::Program;
use vswitch_sys::netlink::{REQUEST, message};
use vswitch_sys::netns::NetNs;
use vswitch_sys::tcp::{cookie, set_filter};

use crate::chains::{Table, Transaction};
use crate::layout::{RELAY_FLAG, Settings, WireEndValue};
use crate::maps::Maps;
use crate::{LOOPBACK, Unsupported};

/// Message types (include/uapi/linux/rtnetlink.h).
const GET_LINK: u16 = 18;
const SET_LINK: u16 = 19;
/// RTMGRP_LINK, the rtnetlink multicast group for notifications about interfaces.
const LINK_GROUP: u32 = 1;

/// Name of the nftables chain on the loopback interface.
const CHAIN: &str = "relay";

/// Maintains the nftables rule that relays frames to containers, and the per-port flags that let frames bypass that rule.
#[derive(Debug)]
pub(crate) struct Delivery {
    maps: Arc<Maps>,
    /// The rtnetlink socket that the filter is attached to. The filter discards every message.
    notifications: OwnedFd,
    /// The nftables table, or the error that prevented setting up the relay.
    relay: io::Result<Table>,
    /// The ports whose host ends have their own relay rule.
    wire_ends: BTreeSet<PortId>,
    /// The filter for the ends of wires, or the reason why the kernel has rejected it. The fast path works without it.
    watch_wire_end: Result<Program, String>,
}

/// Allows direct delivery to the end of a wire until it is dropped, which must happen before its socket is closed.
#[derive(Debug)]
pub struct WatchedWireEnd {
    maps: Arc<Maps>,
    slot: u32,
    socket: u64,
}

impl Drop for WatchedWireEnd {
    fn drop(&mut self) {
        // The entry may belong to a newer socket or another port by now. Accessing an array entry cannot fail.
        if self.maps.read_wire_end(self.slot).is_ok_and(|end| end.socket == self.socket) {
            let _ = self.maps.write_wire_end(self.slot, WireEndValue::default());
        }
    }
}

impl Delivery {
    /// Sets up the relay, and enables direct delivery for ports that are [added](Delivery::add_port) later.
    pub(crate) fn start(fabric: &NetNs, maps: Arc<Maps>) -> Result<Delivery, Unsupported> {
        let filter = maps.load("watch_links", "vswitch_links", &Settings::default())?;
        let direct = maps.load("deliver_directly", "vswitch_direct", &Settings::default())?;
        let watch_wire_end = maps.load("watch_wire_end", "vswitch_end", &Settings::default());
        let watch_wire_end = watch_wire_end.map_err(|error| error.to_string());

        let notifications = fabric.run(open_rtnetlink)??;
        set_filter(&notifications, Some(&filter))?;
        bind(notifications.as_raw_fd(), &NetlinkAddr::new(0, LINK_GROUP)).map_err(io::Error::from)?;

        let relay = Table::open(fabric);
        let mut delivery =
            Delivery { maps, notifications, relay, wire_ends: BTreeSet::new(), watch_wire_end };
        if let Err(error) = delivery.restore_relay() {
            delivery.relay = Err(error);
        }

        delivery.maps.set_flag(RELAY_FLAG, delivery.relay.is_ok())?;
        delivery.maps.set_direct(Some(&direct))?;
        Ok(delivery)
    }

    /// Initializes the flag that allows direct delivery to a port, which must already be in the maps. This queries the port's
    /// host end over rtnetlink, and the socket filter sets the flag from the reply.
    pub(crate) fn add_port(&self, slot: u32, host_end: u32) -> io::Result<()> {
        self.maps.set_flag(slot, false)?;
        query(self.notifications.as_fd(), host_end)
    }

    /// See [`FastPath::watch_wire_end`](crate::FastPath::watch_wire_end).
    pub(crate) fn watch_wire_end(
        &self,
        slot: u32,
        socket: BorrowedFd<'_>,
        index: u32,
    ) -> io::Result<WatchedWireEnd> {
        let filter = self.watch_wire_end.as_ref().map_err(|error| io::Error::other(error.as_str()))?;
        let watched = WatchedWireEnd { maps: Arc::clone(&self.maps), slot, socket: cookie(socket)? };
        self.maps.write_wire_end(
            slot,
            WireEndValue { socket: watched.socket, index, ..WireEndValue::default() },
        )?;
        set_filter(socket, Some(filter))?;
        query(socket, index).map(|()| watched)
    }

    /// Returns the error that prevented setting up the relay, if any.
    pub(crate) fn relay_error(&self) -> Option<&io::Error> {
        self.relay.as_ref().err()
    }

    /// Gives the host end of a wire's end its own relay rule, which `from_container` relies on. Idempotent.
    pub(crate) fn add_wire_end(&mut self, fabric: &NetNs, port: PortId, host_end: u32) -> io::Result<()> {
        let Some(table) = self.relay.as_ref().ok().filter(|_| !self.wire_ends.contains(&port)) else {
            return Ok(());
        };

        let name = || {
            fabric.run(|| if_indextoname(host_end).ok()?.into_string().ok().filter(|name| !name.is_empty()))
        };
        // A deleted interface needs no rule. It is recreated together with its port.
        if let Some(interface) = name()?
            && let Err(error) = table.commit(Transaction::default().relay(&chain_of(port), &interface))
            && name()?.is_some()
        {
            return Err(error);
        }

        self.wire_ends.insert(port);
        Ok(())
    }

    /// Removes a port's own relay rule if it has one, and forgets its container's interface.
    pub(crate) fn remove_port(&mut self, port: PortId, slot: u32) -> io::Result<()> {
        self.wire_ends.remove(&port);
        if let Ok(table) = &self.relay {
            // A rule that stays is harmless, because it sees only the frames that `from_container` passes to it.
            let _ = table.delete(chain_of(port));
        }
        self.maps.write_wire_end(slot, WireEndValue::default())
    }

    /// Recreates the relay if it is missing, after which the ends of wires must be [added](Delivery::add_wire_end) again. Does
    /// nothing if the kernel does not support the relay.
    pub(crate) fn restore_relay(&mut self) -> io::Result<()> {
        let Ok(table) = &self.relay else { return Ok(()) };
        let set_up = message([SET_LINK, REQUEST], &link_header(LOOPBACK, nix::libc::IFF_UP as u32));
        send(self.notifications.as_raw_fd(), &set_up, MsgFlags::empty())?;
        if !table.has_rule(CHAIN)? {
            table.commit(Transaction::default().clear().relay(CHAIN, "lo"))?;
            self.wire_ends.clear();
        }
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

fn chain_of(port: PortId) -> String {
    format!("port{port}")
}

/// Requests the state of an interface. The reply passes through the socket's filter before this returns.
fn query(socket: BorrowedFd<'_>, interface: u32) -> io::Result<()> {
    send(socket.as_raw_fd(), &message([GET_LINK, REQUEST], &link_header(interface, 0)), MsgFlags::empty())?;
    Ok(())
}

pub(crate) fn open_rtnetlink() -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?)
}

/// Builds a `struct ifinfomsg` that selects an interface and sets the given flags.
fn link_header(interface: u32, flags: u32) -> Vec<u8> {
    [0, interface, flags, flags].map(u32::to_ne_bytes).concat()
}
