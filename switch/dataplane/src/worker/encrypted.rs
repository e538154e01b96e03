//! Sends and receives the frames of encrypted networks. The keys and ciphers are in [`vswitch_datapath::encryption`].

use std::io::IoSlice;
use std::net::IpAddr;
use std::time::Instant;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::forward::gso::is_signed;
use vswitch_datapath::forward::send_queue::Way;
use vswitch_datapath::frame::packet::Packet;
use vswitch_datapath::frame::{DATAGRAMS_MAX, Datagrams, Frame};
use vswitch_datapath::gateway::fragments;
use vswitch_datapath::gateway::icmp::{self, Problem};
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::ethernet::ETHERTYPE_IPV6;

use super::output::{Output, TxContext};
use super::tunnel_output::Outbound;
use crate::drop_samples::{DropPlace, FramePrefix};
use crate::underlay::{Batch, Underlay};

impl TxContext<'_> {
    /// Sends a frame of an encrypted network to another node, if there are keys and the frame fits the path.
    pub(super) fn send_encrypted(&self, outbound: Outbound<'_>, vtep: IpAddr) -> Cost {
        let (Outbound { frame, sender, .. }, output) = (outbound, self.output);
        let mtu = match output.keys.load().route(self.now, vtep) {
            Ok(route) => route.inner_mtu().unwrap_or(u32::MAX),
            Err(error) => {
                output.not_tunneled(vtep, error.into(), frame);
                return Cost::default();
            }
        };
        let fitted = fit_into(frame, mtu);
        if fitted.is_none()
            && let Some(cost) = self.send_fragments(outbound, vtep, mtu)
        {
            return cost;
        }
        let Some(fitted) = fitted.or_else(|| fit_into(frame, mtu_min(frame))) else {
            output.not_tunneled(vtep, DropReason::TunnelTooBig, frame);
            return sender.and_then(|port| report_too_big(output, port, frame, mtu)).unwrap_or_default();
        };
        self.send_fitting(Outbound { frame: &fitted, ..outbound }, std::iter::once(vtep))
    }

    /// Sends UDP between a gateway and a container in fragments that fit the path. Returns `None` for all other frames.
    ///
    /// An ICMP error would not help here. The client of a published port never sees it, and QUIC cannot send smaller datagrams.
    fn send_fragments(&self, outbound: Outbound<'_>, vtep: IpAddr, mtu: u32) -> Option<Cost> {
        let gateway = self.tables.networks.get(&outbound.vni)?.gateway?;
        let ethernet = outbound.frame.ethernet();
        if ethernet.source() != gateway.mac && ethernet.destination() != gateway.mac {
            return None;
        }
        let (mut id, mut cost) = (self.output.fragment_id.get(), Cost::default());
        fragments::split_udp(outbound.frame, mtu as usize, &mut id, |frame| {
            cost += self.send_fitting(Outbound { frame, ..outbound }, std::iter::once(vtep));
        })?;
        self.output.fragment_id.set(id);
        Some(cost)
    }
}

impl Output {
    /// Encrypts VXLAN packets and sends them.
    pub(super) fn encrypt(&self, now: Instant, underlay: &Underlay, way: Way, datagrams: &Datagrams<'_>) {
        let (keys, mut left) = (self.keys.load(), datagrams.count());
        let encrypted = keys.route(now, way.vtep).and_then(|route| {
            let packed = route.packed(datagrams);
            route.encrypt(way.lane, datagrams, &mut self.send_buffer.borrow_mut(), |packets| {
                let sent = underlay.send_to(route.target(), way.lane, way.ecn, packets);
                let frames = left.min(packets.count() * packed);
                let lost = frames.saturating_sub(sent.datagrams * packed);
                self.count_sent(way.vtep, sent, packets, lost);
                left -= frames;
            })
        });
        if let Err(error) = encrypted {
            self.count_lost(way.vtep, error.into(), left);
        }
    }
}

/// Like [`Frame::fit_into`], but never splits a signed TCP segment, because the receiver would reject every piece.
pub(super) fn fit_into<'a>(frame: &Frame<'a>, mtu: u32) -> Option<Frame<'a>> {
    let is_split = |fitted: &Frame<'_>| fitted.vnet().is_gso() && !frame.vnet().is_gso();
    frame.fit_into(mtu as usize).filter(|fitted| !(is_split(fitted) && is_signed(frame)))
}

/// Returns the smallest path MTU that the sender of a frame accepts. Packets up to this size are sent whatever the measured MTU is,
/// because the sender would not make them smaller.
fn mtu_min(frame: &Frame<'_>) -> u32 {
    /// Linux's default for `net.ipv4.route.min_pmtu`.
    const IPV4_MTU_MIN: u32 = 552;
    if frame.ethernet().ethertype() == ETHERTYPE_IPV6 { IPV6_MTU_MIN } else { IPV4_MTU_MIN }
}

/// Tells a container that its packet exceeds the path MTU. As with the kernel's tunnels, the ICMP error appears to come from the
/// packet's destination, because a network need not have a gateway.
#[cold]
fn report_too_big(output: &Output, port: PortId, frame: &Frame<'_>, mtu: u32) -> Option<Cost> {
    let packet = Packet::parse(frame)?;
    let mut raw = [0; icmp::ROOM_BYTES];
    let mac = frame.ethernet().destination();
    let length = icmp::error(
        &packet,
        mac,
        packet.destination,
        Problem::TooBig { mtu: mtu.max(mtu_min(frame)) },
        &mut raw,
    )?;
    Some(Cost::REQUEST + output.emit(port, &[IoSlice::new(&raw[..length])]))
}

/// Turns a batch of encrypted packets into a batch of VXLAN packets, answers the echo requests in it, and relays the packets
/// for other nodes. Returns the cost, which includes that of the rejected packets.
pub(super) fn decrypt(batch: &mut Batch, output: &Output, underlay: &Underlay) -> Cost {
    // The keys are loaded after the packets were received, so they include every key that a peer has begun to use.
    let keys = output.keys.load();
    let now = Instant::now();
    let mut cost = Cost::default();
    batch.decrypt(|source, ecn, message, segment_bytes| {
        cost += Cost::READ + Cost::cipher(message.len());
        let reject = |rejected| {
            let reason = DropReason::from(rejected);
            cost += Cost::READ;
            output.cells().dropped(None, reason);
            output.sample_drop(reason, DropPlace::FromHost(source.ip()), FramePrefix::default());
        };
        // Errors are ignored: a peer repeats its echo request, and a relayed packet may be lost like any other.
        let send = |to, packets: &[u8], bytes_each| {
            let mut slices = [IoSlice::new(&[]); DATAGRAMS_MAX];
            slices
                .iter_mut()
                .zip(packets.chunks(bytes_each))
                .for_each(|(slice, packet)| *slice = IoSlice::new(packet));
            let packets = Datagrams::singles(&slices[..packets.len().div_ceil(bytes_each)]);
            underlay.send_to(to, output.thread as u32, ecn, &packets);
        };
        keys.decrypt(now, source, message, segment_bytes, reject, send)
    });
    cost
}
