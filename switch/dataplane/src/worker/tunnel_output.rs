//! Turns a frame for other hosts into tunnel packets that fit their paths.

use std::io::IoSlice;
use std::net::IpAddr;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::forward::gso::is_signed;
use vswitch_datapath::forward::send_queue::Way;
use vswitch_datapath::forward::vxlan::flow_hash;
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::ecn::Ecn;
use vswitch_datapath::frame::headers::Headers;
use vswitch_datapath::frame::packet::Packet;
use vswitch_datapath::gateway::fragments;
use vswitch_datapath::gateway::icmp::{self, Problem};
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::{PortId, Vni};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_proto::wire::ethernet::ETHERTYPE_IPV6;

use super::output::{Output, TxContext};
use crate::underlay::LANES;

/// A frame for other hosts.
#[derive(Clone, Copy)]
pub(super) struct Outbound<'a> {
    pub(super) vni: Vni,
    pub(super) encapsulation: Encapsulation,
    pub(super) frame: &'a Frame<'a>,
    /// The port that the frame came from, if any.
    pub(super) sender: Option<PortId>,
}

impl TxContext<'_> {
    /// Encapsulates a frame in its network's format and sends it to the given tunnel endpoints.
    pub(super) fn encapsulate(
        &self,
        outbound: Outbound<'_>,
        to: impl Iterator<Item = IpAddr> + Clone,
    ) -> Cost {
        if to.clone().next().is_none() {
            return Cost::default();
        }
        if self.output.underlay(outbound.encapsulation).is_none() {
            to.for_each(|vtep| self.output.not_tunneled(vtep, DropReason::UnderlayAbsent, outbound.frame));
            return Cost::default();
        }

        match outbound.encapsulation {
            Encapsulation::Vxlan => self.send_fitting(outbound, to),
            Encapsulation::Encrypted => {
                to.fold(Cost::default(), |cost, vtep| cost + self.fit_to_path(outbound, vtep))
            }
        }
    }

    /// Sends a frame of an encrypted network to another node, if there are keys and the frame fits the path.
    fn fit_to_path(&self, outbound: Outbound<'_>, vtep: IpAddr) -> Cost {
        let Outbound { frame, sender, .. } = outbound;
        let output = self.output;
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
            let Some(port) = sender else { return Cost::default() };
            return report_too_big(output, port, frame, mtu).unwrap_or_default();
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

        let mut id = self.output.fragment_id.get();
        let mut cost = Cost::default();
        fragments::split_udp(outbound.frame, mtu as usize, &mut id, |frame| {
            cost += self.send_fitting(Outbound { frame, ..outbound }, std::iter::once(vtep));
        })?;
        self.output.fragment_id.set(id);
        Some(cost)
    }

    /// Sends a frame whose packets fit the paths to the given tunnel endpoints.
    fn send_fitting(&self, outbound: Outbound<'_>, to: impl Iterator<Item = IpAddr> + Clone) -> Cost {
        let Outbound { vni, encapsulation, frame, .. } = outbound;
        let output = self.output;

        let flow = flow_hash(frame.bytes());
        let inner = Ecn::inside(frame.bytes());
        // Each worker has its own lanes, and so its own sockets. Encryption has enough lanes for four workers.
        let lane = (output.thread * LANES + flow as usize % LANES) as u32;
        // Only IP has flows that are known to be independent, so all other frames keep their order.
        let flow = if Headers::parse(frame.bytes()).is_some() { flow } else { 0 };

        let mut cost = Cost::default();
        let sent = output.segmenter.borrow_mut().encapsulate(vni, frame, |datagrams| {
            for vtep in to.clone() {
                let way = Way { vtep, encapsulation, lane, ecn: self.tables.outer_ecn(vtep, inner) };
                cost += output.send_or_queue(self.now, way, flow, datagrams);
            }
        });

        if let Err(reason) = sent {
            to.for_each(|vtep| output.not_tunneled(vtep, reason, frame));
        }
        cost
    }
}

/// Like [`Frame::fit_into`], but never splits a signed TCP segment, because the receiver would reject every piece.
pub(super) fn fit_into<'a>(frame: &Frame<'a>, mtu: u32) -> Option<Frame<'a>> {
    let fitted = frame.fit_into(mtu as usize)?;

    let is_split = fitted.vnet().is_gso() && !frame.vnet().is_gso();
    if is_split && is_signed(frame) {
        return None;
    }
    Some(fitted)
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
