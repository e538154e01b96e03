//! Executes the forwarding decisions of the [`Forwarder`]. Frames from ports and frames from tunnels are handled the same way.

use std::io::IoSlice;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::burst::{Sorter, Unsorted};
use vswitch_datapath::forward::flood::Partition;
use vswitch_datapath::forward::{
    ClientRewrite, Decision, DropReason, EntryPoint, Forwarder, Ingress, Verdict, flood, neighbor,
};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::gateway;
use vswitch_gateway::Gateway;
use vswitch_proto::api::{PortCounter, TrafficCounter};
use vswitch_proto::command::ImpairmentRule;
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::vnet_hdr::{self, VnetHdr};

use super::handoff::{Pushed, Stage};
use super::output::TxContext;
use super::port_link::PortLink;
use super::raw_frame::{RawFrame, gather};
use super::tunnel_output::{Outbound, fit_into};
use crate::counters::PortCell;
use crate::drop_samples::DropPlace;

/// A frame that the switch has received.
#[derive(Clone, Copy)]
pub(super) struct Inbound<'a> {
    pub(super) frame: &'a Frame<'a>,
    pub(super) ingress: Ingress,
    /// Counters of the ingress port, or `None` if the frame came from a tunnel.
    pub(super) cell: Option<&'a PortCell>,
    pub(super) form: Form<'a>,
}

/// How a frame gets its virtio-net header when it is written to a port.
#[derive(Clone, Copy)]
pub(super) enum Form<'a> {
    /// The frame is written exactly as it was read, with its original virtio-net header.
    Raw(RawFrame<'a>),
    /// The frame came from a tunnel and has no virtio-net header. The function builds one for the destination port's MTU.
    Bare(&'a dyn Fn(usize) -> VnetHdr),
}

/// The state that a worker needs to forward one burst of frames.
pub(super) struct Delivery<'a> {
    pub(super) tx: TxContext<'a>,
    pub(super) forwarder: &'a mut Forwarder,
    /// Buffer for a reply from the gateway.
    pub(super) reply: &'a mut [u8],
    pub(super) gateway: &'a mut Gateway,
}

impl<'a> Delivery<'a> {
    /// Forwards a frame from a port and returns its processing cost.
    pub(super) fn forward_raw(&mut self, port: PortId, cell: &PortCell, raw: RawFrame<'_>) -> Cost {
        let cost = match Frame::parse(raw.bytes()) {
            Ok(frame) => {
                let ingress = Ingress::Port(port);
                let cell = Some(cell);
                self.forward(&Inbound { frame: &frame, ingress, cell, form: Form::Raw(raw) })
            }
            Err(e) => {
                self.refuse(port, cell, e.into(), raw);
                Cost::default()
            }
        };
        cell.add(PortCounter::RxOutputs, cost.outputs);
        cost
    }

    /// Executes the verdict that another worker has reached for a frame from a port.
    pub(super) fn resume(
        &mut self,
        port: PortId,
        cell: &PortCell,
        raw: RawFrame<'_>,
        verdict: Verdict,
    ) -> Cost {
        let Ok(frame) = Frame::parse(raw.bytes()) else { return Cost::default() };

        let ingress = Ingress::Port(port);
        let entry = EntryPoint::find(self.tx.tables, ingress).ok();
        let decision =
            Decision { entry, verdict, learn: None, charge: None, is_carried: false, rewrite: None };
        let inbound = Inbound { frame: &frame, ingress, cell: Some(cell), form: Form::Raw(raw) };

        let cost = self.execute(&decision, &inbound);
        cell.add(PortCounter::RxOutputs, cost.outputs);
        cost
    }

    /// Forwards a burst from a port with the help of a [`Sorter`], and returns its processing cost.
    pub(super) fn forward_sorted(&mut self, port: PortId, cell: &PortCell, mut frames: &[&[u8]]) -> Cost {
        let tx = self.tx;
        let ingress = Ingress::Port(port);
        let mut sorter = Sorter::default();
        let mut cost = Cost::default();

        while !frames.is_empty() {
            let decide = |frame: &Frame<'_>| self.forwarder.forward(tx.tables, frame, ingress, tx.now);
            let (count, unsorted) = sorter.sort(frames, decide, self.gateway.hairpin_filter());
            sorter.for_each_receiver(&frames[..count], |to, frames| cost += tx.output.emit_all(to, frames));

            let Some(unsorted) = unsorted else { break };
            let raw = RawFrame::Scratch(frames[count]);
            frames = &frames[count + 1..];
            match unsorted {
                Unsorted::Decided(frame, mut decision) => {
                    self.divert_hairpinned_reply(&mut decision, &frame);
                    let inbound = Inbound { frame: &frame, ingress, cell: Some(cell), form: Form::Raw(raw) };
                    cost += self.execute(&decision, &inbound);
                }
                Unsorted::Invalid(error) => self.refuse(port, cell, error.into(), raw),
            }
        }

        cell.add(PortCounter::RxOutputs, cost.outputs);
        cost
    }

    /// Drops a frame from a port before any forwarding decision was made.
    pub(super) fn refuse(&self, port: PortId, cell: &PortCell, reason: DropReason, raw: RawFrame<'_>) {
        self.tx.output.cells().dropped(Some(cell), reason);
        self.tx.output.sample_drop(reason, DropPlace::From(port), raw.frame());
    }

    /// Forwards a frame and returns its processing cost.
    pub(super) fn forward(&mut self, inbound: &Inbound<'_>) -> Cost {
        let decision = self.decide(inbound.frame, inbound.ingress);
        self.execute(&decision, inbound)
    }

    pub(super) fn decide(&mut self, frame: &Frame<'_>, ingress: Ingress) -> Decision<'a> {
        let mut decision = self.forwarder.forward(self.tx.tables, frame, ingress, self.tx.now);
        self.divert_hairpinned_reply(&mut decision, frame);
        decision
    }

    /// Sends a frame between two containers to the NAT gateway instead, if it is a reply in a hairpin connection.
    #[inline]
    fn divert_hairpinned_reply(&self, decision: &mut Decision<'_>, frame: &Frame<'_>) {
        if let Verdict::Port(_) = decision.verdict
            && let Some(is_hairpinned_reply) = self.gateway.hairpin_filter()
            && decision.entry.is_some_and(|entry| is_hairpinned_reply(&entry, frame))
        {
            decision.verdict = Verdict::Nat;
        }
    }

    /// Executes the forwarding decision for a frame and returns its processing cost.
    pub(super) fn execute(&mut self, decision: &Decision<'_>, inbound: &Inbound<'_>) -> Cost {
        let &Decision { entry, verdict, rewrite, .. } = decision;
        if let Some(rewrite) = rewrite {
            return self.execute_rewritten(decision, inbound, rewrite);
        }

        let frame = inbound.frame;
        let tx = self.tx;
        match verdict {
            Verdict::Port(to) => self.write(inbound, to),
            Verdict::Tunnel(vtep) => self.encapsulate(frame, entry, std::iter::once(vtep)),
            Verdict::Flood => {
                tx.output.cells().traffic.add(TrafficCounter::FloodedFrames, 1);
                if let Some(partition) = self.partition(inbound, entry) {
                    return self.flood_around(inbound, entry, &partition);
                }

                let mut cost = Cost::default();
                flood::ports(tx.tables, frame, entry).for_each(|to| cost += self.write(inbound, to));
                cost + self.encapsulate(frame, entry, flood::vteps(tx.tables, frame, entry))
            }
            Verdict::Neighbor(mac) => {
                let mut reply = [0; neighbor::REPLY_BYTES_MAX];
                let length = neighbor::answer(frame, mac, &mut reply);
                let answer = length.map(|length| &reply[..length]);
                self.answer(entry, answer).unwrap_or_else(|| self.drop(inbound, DropReason::BadNeighbor))
            }
            Verdict::Gateway => Cost::REQUEST + self.pass_to_gateway(inbound, entry),
            Verdict::Nat => self.pass_to_nat(inbound, entry),
            Verdict::Drop(DropReason::Oversized) => self.handle_oversized(inbound),
            Verdict::Drop(reason) => self.drop(inbound, reason),
        }
    }

    /// Handles a request to the gateway. One that cannot be answered at once goes to the NAT gateway of the port's owner.
    #[inline]
    fn pass_to_gateway(&mut self, inbound: &Inbound<'_>, entry: Option<EntryPoint<'_>>) -> Cost {
        let frame = inbound.frame;
        let tx = self.tx;

        let length = entry.and_then(|entry| gateway::answer_port(tx.tables, &entry, frame, self.reply));
        let answer = length.map(|length| &self.reply[..length]);
        if let Some(cost) = self.answer(entry, answer) {
            return cost;
        }

        if let Some(cost) = self.hand_to_owner(inbound, Verdict::Gateway) {
            return cost;
        }

        let handled = entry.map(|entry| self.gateway.handle_query(&tx.for_gateway(), &entry, frame));
        self.gateway_cost(inbound, handled)
    }

    /// Passes a packet to the NAT gateway. If it came from a port, that is the NAT gateway of the port's owner.
    #[inline]
    fn pass_to_nat(&mut self, inbound: &Inbound<'_>, entry: Option<EntryPoint<'_>>) -> Cost {
        if let Some(cost) = self.hand_to_owner(inbound, Verdict::Nat) {
            return cost;
        }

        let tx = self.tx;
        let handled = entry.map(|entry| self.gateway.handle_packet(&tx.for_gateway(), &entry, inbound.frame));
        self.gateway_cost(inbound, handled)
    }

    /// Drops an oversized frame, unless it is oversized only because its interface keeps the minimum MTU for IPv6. In that case, TCP and
    /// UDP are split to fit the port's MTU.
    #[cold]
    fn handle_oversized(&mut self, inbound: &Inbound<'_>) -> Cost {
        let frame = inbound.frame;
        let Ingress::Port(id) = inbound.ingress else { return self.drop(inbound, DropReason::Oversized) };
        let mtu = match self.tx.tables.ports.get(&id) {
            Some(port) if port.ipv6.is_some() && frame.packet_bytes() <= IPV6_MTU_MIN as usize => port.mtu,
            _ => return self.drop(inbound, DropReason::Oversized),
        };

        let Some(pieces) = self.segment_tcp(frame, mtu).or_else(|| self.fragment_udp(frame, mtu)) else {
            return self.drop(inbound, DropReason::TunnelTooBig);
        };

        // The pieces are written at once, and must not overtake the sender's earlier frames.
        if let Form::Raw(RawFrame::RingBuffer(filled)) = inbound.form {
            filled.submit_writes();
        }

        let mut cost = Cost::default();
        for raw in &pieces {
            let piece = match Frame::parse(raw) {
                Ok(piece) if piece.packet_bytes() <= mtu as usize => piece,
                _ => return cost + self.drop(inbound, DropReason::TunnelTooBig),
            };
            cost +=
                self.forward(&Inbound { frame: &piece, form: Form::Raw(RawFrame::Scratch(raw)), ..*inbound });
        }
        cost
    }

    /// Splits a TCP frame into segments that fit `mtu`. They are collected, because forwarding them needs the segmenter too.
    fn segment_tcp(&self, frame: &Frame<'_>, mtu: u32) -> Option<Vec<Vec<u8>>> {
        let fitted = fit_into(frame, mtu)?;

        let mut segments = Vec::new();
        let completed = self.tx.output.complete(&fitted, |pieces| {
            let mut segment = Vec::new();
            gather(pieces, &mut segment);
            segments.push(segment);
        });
        completed.ok()?;
        Some(segments)
    }

    /// Splits a UDP frame into fragments that fit `mtu`. An ICMP error would not do, because some senders never go below 1280 bytes.
    fn fragment_udp(&self, frame: &Frame<'_>, mtu: u32) -> Option<Vec<Vec<u8>>> {
        let mut fragments = Vec::new();
        let mut id = self.tx.output.fragment_id.get();
        gateway::fragments::split_udp(frame, mtu as usize, &mut id, |fragment| {
            fragments.push([&fragment.vnet().to_bytes()[..], fragment.bytes()].concat());
        })?;

        self.tx.output.fragment_id.set(id);
        Some(fragments)
    }

    /// Returns the effect that the sender's partitions have on a frame now, if they can have any.
    #[inline]
    pub(super) fn partition<'t>(
        &self,
        inbound: &Inbound<'_>,
        entry: Option<EntryPoint<'t>>,
    ) -> Option<Partition<'t, impl Fn(&ImpairmentRule) -> bool + use<'a, 't>>>
    where
        'a: 't,
    {
        let tx = self.tx;
        let has_cut = move |rule: &ImpairmentRule| {
            let sender = entry.and_then(|entry| tx.output.get(entry.port()?));
            sender.is_some_and(|sender| sender.loses_all(rule, tx.now))
        };
        flood::cut_off(tx.tables, inbound.frame, entry, has_cut)
    }

    /// Floods a frame to the receivers that are not cut off from its sender, and counts a drop for each of the others.
    #[cold]
    fn flood_around(
        &mut self,
        inbound: &Inbound<'_>,
        entry: Option<EntryPoint<'_>>,
        partition: &Partition<'_, impl Fn(&ImpairmentRule) -> bool>,
    ) -> Cost {
        let frame = inbound.frame;
        let tables = self.tx.tables;

        let mut cost = Cost::default();
        for to in flood::ports(tables, frame, entry) {
            if partition.excludes_port(to) {
                cost += self.drop(inbound, DropReason::ImpairLoss);
            } else {
                cost += self.write(inbound, to);
            }
        }

        for vtep in flood::vteps(tables, frame, entry) {
            if !partition.excludes_host(vtep) {
                cost += self.encapsulate(frame, entry, std::iter::once(vtep));
                continue;
            }

            for mac in partition.endpoints_at(vtep) {
                if partition.excludes_remote(mac) {
                    cost += self.drop(inbound, DropReason::ImpairLoss);
                } else {
                    cost += self.send_copy(inbound, entry, mac, vtep);
                }
            }
        }
        cost
    }

    /// Sends another host a copy of a frame that is addressed to one of its endpoints.
    fn send_copy(
        &mut self,
        inbound: &Inbound<'_>,
        entry: Option<EntryPoint<'_>>,
        to: MacAddr,
        vtep: IpAddr,
    ) -> Cost {
        let buffer = std::mem::take(&mut self.reply);
        let raw = copy_frame(inbound.frame.vnet(), inbound.frame, buffer);
        raw[vnet_hdr::HEADER_BYTES..][..to.0.len()].copy_from_slice(&to.0);

        let cost = match Frame::parse(raw) {
            Ok(copy) => self.encapsulate(&copy, entry, std::iter::once(vtep)),
            Err(error) => self.drop(inbound, error.into()),
        };

        self.reply = buffer;
        cost
    }

    /// Forwards a copy of the frame in which the address or port of a published port's client is changed as `rewrite` specifies.
    #[cold]
    fn execute_rewritten(
        &mut self,
        decision: &Decision<'_>,
        inbound: &Inbound<'_>,
        rewrite: ClientRewrite,
    ) -> Cost {
        let vnet = match (inbound.form, decision.verdict) {
            (Form::Bare(vnet), Verdict::Port(to)) => vnet(self.mtu_of(to)),
            _ => *inbound.frame.vnet(),
        };

        let buffer = std::mem::take(&mut self.reply);
        let raw = copy_frame(&vnet, inbound.frame, buffer);
        rewrite.apply(&mut raw[vnet_hdr::HEADER_BYTES..], vnet.needs_csum());

        let cost = match Frame::parse(raw) {
            Ok(frame) => {
                let copy = Inbound { frame: &frame, form: Form::Raw(RawFrame::Scratch(raw)), ..*inbound };
                self.execute(&Decision { rewrite: None, ..*decision }, &copy)
            }
            Err(error) => self.drop(inbound, error.into()),
        };

        self.reply = buffer;
        cost
    }

    /// Passes a frame for the NAT gateway to the worker that owns its port. Returns `None` if that is this worker.
    fn hand_to_owner(&self, inbound: &Inbound<'_>, verdict: Verdict) -> Option<Cost> {
        let (Ingress::Port(port), Form::Raw(raw)) = (inbound.ingress, inbound.form) else { return None };
        self.hand_off(port, self.tx.output.get(port)?, raw, Stage::Decided(verdict))
    }

    /// Passes a frame from a port to the port's owner, and returns the cost. Returns `None` if this worker must handle the frame.
    pub(super) fn hand_off(
        &self,
        port: PortId,
        link: &PortLink,
        raw: RawFrame<'_>,
        stage: Stage,
    ) -> Option<Cost> {
        if link.worker == self.tx.output.thread {
            return None;
        }

        match link.handoff.push(raw.bytes(), stage) {
            Pushed::First => link.inbox.announce(port),
            Pushed::Behind => {}
            Pushed::Full => {
                link.handoff_drops.fetch_add(1, Ordering::Relaxed);
                self.refuse(port, self.tx.output.cell_of(link), DropReason::QueueFull, raw);
                return Some(Cost::default());
            }
            Pushed::NotNeeded => return None,
        }
        Some(Cost { outputs: 0, ..Cost::written(raw.bytes().len()) })
    }

    pub(super) fn mtu_of(&self, port: PortId) -> usize {
        self.tx.tables.ports.get(&port).map_or(usize::MAX, |port| port.mtu as usize)
    }

    /// Returns the cost of handing a packet to the NAT gateway, and counts the drop if the gateway rejected it. `handled` is
    /// `None` if the packet's network is unknown.
    fn gateway_cost(&self, inbound: &Inbound<'_>, handled: Option<Result<(), DropReason>>) -> Cost {
        match handled {
            Some(Ok(())) => self.gateway.last_cost(),
            // The NAT gateway may have replied with an ICMP error or a TCP reset. Charge that work to the sender too.
            Some(Err(reason)) => self.drop(inbound, reason) + self.gateway.last_cost(),
            None => self.drop(inbound, DropReason::UnknownPort),
        }
    }

    fn write(&self, inbound: &Inbound<'_>, to: PortId) -> Cost {
        match inbound.form {
            Form::Raw(raw) => self.tx.output.emit_raw(to, raw),
            Form::Bare(vnet) => {
                let header = vnet(self.mtu_of(to)).to_bytes();
                self.tx.output.emit(to, &[IoSlice::new(&header), IoSlice::new(inbound.frame.bytes())])
            }
        }
    }

    /// Writes the gateway's reply to the switch port that the request came from. Returns `None` if there is no reply or the
    /// request came from a tunnel.
    fn answer(&self, entry: Option<EntryPoint<'_>>, answer: Option<&[u8]>) -> Option<Cost> {
        let answer = answer?;
        let port = entry?.port()?;
        Some(self.tx.output.emit_raw(port, RawFrame::Scratch(answer)))
    }

    fn encapsulate(
        &self,
        frame: &Frame<'_>,
        entry: Option<EntryPoint<'_>>,
        to: impl Iterator<Item = IpAddr> + Clone,
    ) -> Cost {
        let Some(entry) = entry else { return Cost::default() };

        let outbound = Outbound {
            vni: entry.vni,
            encapsulation: entry.network.encapsulation,
            frame,
            sender: entry.port(),
        };
        self.tx.encapsulate(outbound, to)
    }

    fn drop(&self, inbound: &Inbound<'_>, reason: DropReason) -> Cost {
        self.tx.output.cells().dropped(inbound.cell, reason);
        let place = match inbound.ingress {
            Ingress::Port(port) => DropPlace::From(port),
            Ingress::Tunnel(tunnel) => DropPlace::FromHost(tunnel.vtep),
        };
        self.tx.output.sample_drop(reason, place, inbound.frame.bytes());
        Cost::default()
    }
}

/// Writes a virtio-net header and a frame to the start of a buffer, and returns that part.
fn copy_frame<'b>(vnet: &VnetHdr, frame: &Frame<'_>, buffer: &'b mut [u8]) -> &'b mut [u8] {
    let raw = &mut buffer[..vnet_hdr::HEADER_BYTES + frame.bytes().len()];
    let (header, bytes) = raw.split_at_mut(vnet_hdr::HEADER_BYTES);
    header.copy_from_slice(&vnet.to_bytes());
    bytes.copy_from_slice(frame.bytes());
    raw
}
