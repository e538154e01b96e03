//! Handles segments of kernel NAT connections that went through the host's network stack and reached the reservation socket.
//! These are fragmented segments, which the host reassembles, and all segments of a connection that is not
//! [offloaded](super::bypass).

use std::io::IoSlice;

use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::frame::packet::{HOPS, pseudo_header};
use vswitch_datapath::gateway::tcp::segment::{ACK, FIN, RST, SYN, Segment, mss};
use vswitch_fastpath::nat::{Connection, Sent};

use super::bypass::Direction;
use crate::offload::KernelNat;
use crate::offload::tcp::OffloadedConnection;
use crate::{Context, Io};

impl OffloadedConnection {
    /// Validates a segment from the remote peer and forwards it to the container.
    pub fn handle_slow_path(
        &mut self,
        transport: &[u8],
        io: &mut Io,
        kernel: &mut KernelNat,
        cx: &Context<'_>,
    ) {
        let Connection { host, remote, mtu, .. } = *self.translation.connection();
        let Some((segment, payload)) = Segment::parse(transport) else { return };

        // No socket has verified the checksum. After GRO, or from a virtual interface, the checksum covers only the
        // pseudo-header.
        let sum = pseudo_header(remote.ip(), host.ip(), PROTOCOL_TCP, transport.len());
        let is_intact = transport[16..18] == sum.folded().to_be_bytes() || sum.bytes(transport).is_intact();
        // The segment may belong to a previous connection that used this socket.
        let has_ports = transport[..4] == *[remote, host].map(|end| end.port().to_be_bytes()).as_flattened();

        let Ok([container, before]) = self.translation.sent() else { return };
        let is_first = segment.flags & (SYN | ACK | RST) == SYN;
        let fits = self.addresses.envelope.transport_at() + transport.len() <= io.buffer.len();
        if !is_intact
            || !has_ports
            || is_first
            || !fits
            || before.packets == 0 && self.may_be_natted_by_host()
        {
            return;
        }

        // If this fails, the connection is closed at its next check.
        let after = add(before, &segment, payload.len(), container.finished_at);
        let _ = self.translation.update_received(before, after);
        self.record_passed(Direction::Inbound, kernel, cx.now);

        if payload.is_empty() {
            return self.send_to_container(transport, HOPS, io, cx);
        }

        let port_mtu = cx.tables.ports.get(&self.tuple.port).map_or(mtu, |port| port.mtu);
        let segment_bytes = mss(port_mtu, remote.is_ipv6());
        let length = self.addresses.write_forwarded(transport, segment_bytes, &mut io.buffer);
        io.cost += cx.write(self.tuple.port, &[IoSlice::new(&io.buffer[..length])]);
    }

    /// Whether the host's NAT may have rewritten the addresses of the reply to the container's SYN.
    pub fn may_be_natted_by_host(&self) -> bool {
        !self.is_published() && !self.translation.was_seen_on_uplink()
    }
}

/// Adds a segment to the record of the remote peer's traffic, in the same way as the eBPF programs. `container_fin`
/// is the acknowledgment number for the container's FIN, if the container has sent one.
fn add(before: Sent, segment: &Segment, payload_bytes: usize, container_fin: Option<u32>) -> Sent {
    let counted = Sent { packets: before.packets + 1, bytes: before.bytes + payload_bytes as u64, ..before };
    if segment.has(RST) {
        return Sent { reset_at: Some(segment.seq.0), ..counted };
    }
    let finished_at = segment.has(FIN).then(|| (segment.seq + segment.units(payload_bytes)).0);
    // The last ACK can pass through the kernel while older segments still wait for the worker. They must not reopen the connection.
    let acknowledged = container_fin.filter(|fin| *fin == before.acknowledged).unwrap_or(segment.ack.0);
    Sent { acknowledged, finished_at: finished_at.or(before.finished_at), ..counted }
}

#[cfg(test)]
mod tests {
    use vswitch_datapath::gateway::tcp::segment::Seq;

    use super::*;

    #[test]
    fn the_end_of_a_connection_is_noted() {
        let before = Sent { packets: 5, bytes: 100, acknowledged: 2, ..Sent::default() };
        let segment = |flags| Segment { seq: Seq(10), ack: Seq(3), flags, ..Segment::default() };
        let finished = add(before, &segment(ACK | FIN), 50, None);
        assert_eq!(
            finished,
            Sent { packets: 6, bytes: 150, acknowledged: 3, finished_at: Some(61), ..before }
        );
        assert_eq!(add(finished, &segment(ACK), 0, None), Sent { packets: 7, ..finished });
        assert_eq!(add(before, &segment(RST), 0, None), Sent { packets: 6, reset_at: Some(10), ..before });
    }

    #[test]
    fn a_delayed_segment_does_not_undo_the_acknowledgment_of_the_fin() {
        let acknowledged_after = |acknowledged, ack| {
            let segment = Segment { ack: Seq(ack), flags: ACK, ..Segment::default() };
            add(Sent { acknowledged, ..Sent::default() }, &segment, 0, Some(100)).acknowledged
        };
        assert_eq!([acknowledged_after(100, 40), acknowledged_after(40, 100)], [100, 100]);
    }
}
