//! A packet socket for ARP and DHCP on a LAN, with ARP probes and a query for the LAN's settings.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_datapath::dhcp_client::{self, Client, Lease, PROBE_TIMEOUT, PROBES, Received};
use vswitch_datapath::frame::Frame;
use vswitch_fastpath::lan::ParentLink;
use vswitch_proto::id::{MacAddr, Vni};
use vswitch_proto::wire::vnet_hdr;
use vswitch_sys::netns::NetNs;
use vswitch_sys::packet::{PacketSocket, VNET_BYTES};

use crate::shared::Daemon;

const DHCP_CLIENT_PORT: u16 = 68;
const BUFFER_BYTES: usize = 1 << 20;
/// Maximum length of a frame that is read. Replies are much shorter.
const FRAME_BYTES_MAX: usize = 2048;

pub struct LanSocket {
    socket: PacketSocket,
    /// A socket that only sends.
    sender: PacketSocket,
    /// The VLAN whose tags the socket adds and expects.
    vlan: Option<u16>,
}

impl LanSocket {
    /// Opens a socket at a network's LAN port, if this host has that port. This blocks briefly, and so does closing it.
    pub fn at_port(daemon: &Daemon, network: Vni) -> Option<LanSocket> {
        let (namespace, interfaces) = daemon.fabrics.ebpf.as_ref().ok()?.lan_interfaces(network)?;
        let socket = LanSocket::open(namespace, interfaces.tap, interfaces.host_end);
        socket.inspect_err(|error| tracing::warn!(%error, "cannot open a socket for ARP and DHCP")).ok()
    }

    fn open(namespace: &NetNs, receives_on: u32, sends_on: u32) -> io::Result<LanSocket> {
        let socket = PacketSocket::open(namespace, receives_on, BUFFER_BYTES)?;
        socket.keep_arp_and_udp(DHCP_CLIENT_PORT)?;
        Ok(LanSocket { socket, sender: PacketSocket::open_for(namespace, sends_on, 0, 0)?, vlan: None })
    }

    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        let tag = self.vlan.map(|vlan| [[0x81, 0], vlan.to_be_bytes()].concat()).unwrap_or_default();
        let (addresses, rest) = frame.split_at(12);
        self.sender.send(&[&[0; VNET_BYTES], addresses, &tag, rest].concat())
    }

    /// Reads one frame without blocking. Returns `None` if it means nothing to a DHCP client.
    pub fn receive(&self) -> io::Result<Option<Received>> {
        // The socket's virtio-net header lacks the last field of the header that `Frame` expects.
        const MISSING: usize = vnet_hdr::HEADER_BYTES - VNET_BYTES;
        let mut raw = [0; FRAME_BYTES_MAX];
        let received = self.socket.receive(&mut raw[MISSING..])?;
        raw.copy_within(MISSING..vnet_hdr::HEADER_BYTES, 0);
        let vlan = received.vlan_tag.map_or(0, |[.., high, low]| u16::from_be_bytes([high, low]) & 0xfff);
        let raw = raw.get(..MISSING + received.bytes).filter(|_| vlan == self.vlan.unwrap_or(0));
        Ok(raw.and_then(|raw| Received::parse(&Frame::parse(raw).ok()?)))
    }

    /// Reads frames until `select` accepts one, or until the deadline.
    fn wait_for<T>(&self, deadline: Instant, mut select: impl FnMut(&Received) -> Option<T>) -> Option<T> {
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let timeout = PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::ZERO);
            // An interruption only shortens this wait.
            _ = poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], timeout);
            // Frames that the kernel cannot describe, such as some GSO frames, cause errors, and are not replies.
            if let Some(found) = self.receive().ok().flatten().as_ref().and_then(&mut select) {
                return Some(found);
            }
        }
        None
    }

    /// Probes for `address` from the MAC address `mac`. Returns the MAC address of the machine that claims the address, if any.
    pub fn find_owner(&self, mac: MacAddr, address: Ipv4Addr) -> io::Result<Option<MacAddr>> {
        let claimant = |received: &Received| match *received {
            Received::Claim { address: claimed, owner } if claimed == address && owner != mac => Some(owner),
            _ => None,
        };
        for _ in 0..PROBES {
            self.send(&dhcp_client::probe(mac, address))?;
            if let Some(owner) = self.wait_for(Instant::now() + PROBE_TIMEOUT, claimant) {
                return Ok(Some(owner));
            }
        }
        Ok(None)
    }

    /// Probes for the addresses of `clients` from the MAC address `mac`. Returns the clients whose addresses are not in use.
    pub fn unclaimed(&self, mac: MacAddr, mut clients: Vec<Client>) -> io::Result<Vec<Client>> {
        for _ in 0..PROBES {
            for address in clients.iter().filter_map(Client::address) {
                self.send(&dhcp_client::probe(mac, address))?;
            }
            self.wait_for(Instant::now() + PROBE_TIMEOUT, |received| {
                let Received::Claim { address, .. } = received else { return None };
                clients.retain(|client| client.address() != Some(*address));
                clients.is_empty().then_some(())
            });
        }
        Ok(clients)
    }
}

impl AsRawFd for LanSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

/// Asks the DHCP servers behind an interface of the host for an offer, which describes the LAN. The offer is not accepted.
/// If there are `expected` subnets, an offer outside of them is returned only if no other arrives in time.
pub fn ask_for_offer(parent: ParentLink, expected: &[IpNet], limit: Duration) -> io::Result<Option<Lease>> {
    let socket = LanSocket {
        vlan: parent.vlan,
        ..LanSocket::open(&NetNs::current().map_err(io::Error::other)?, parent.index, parent.index)?
    };
    socket.socket.set_promiscuous(parent.index)?;

    // The host's own MAC address would disturb the host's lease. A fixed substitute makes the server reserve only one address.
    let mut mac = parent.mac;
    mac.0[0] = (mac.0[0] ^ 0x40) | 0x02;
    let start = Instant::now();
    let mut client = Client::new(mac, None, rand::random(), start);

    let is_expected = |offer: &Lease| {
        expected.is_empty() || expected.iter().any(|subnet| subnet.contains(&IpAddr::V4(offer.address)))
    };

    let mut first = None;
    while start.elapsed() < limit {
        client.poll(Instant::now()).iter().try_for_each(|frame| socket.send(frame))?;
        let offer = socket
            .wait_for(client.deadline().min(start + limit), |received| client.offer_in(received).cloned());
        if offer.as_ref().is_some_and(is_expected) {
            return Ok(offer);
        }
        first = first.or(offer);
    }

    Ok(first)
}
