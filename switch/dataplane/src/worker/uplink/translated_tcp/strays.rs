//! Segments of translated connections that have come to the socket which keeps their ends. The kernel's programs leave fragments to this
//! host, which puts them together.

use std::io;

use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::packet::{HOPS, pseudo_header};
use vswitch_datapath::gateway::tcp::segment::{FIN, Segment, Seq};
use vswitch_fastpath::nat::{Connection, Sent};

use super::super::{Io, TxContext};
use super::TranslatedFlow;

impl TranslatedFlow {
    /// Gives a segment of the remote end to the container.
    pub(super) fn take_stray(&mut self, transport: &[u8], io: &mut Io, tx: &TxContext<'_>) {
        let Connection { host, remote, .. } = *self.translation.connection();
        let sum = pseudo_header(remote.ip(), host.ip(), PROTOCOL_TCP, transport.len());
        // No socket has checked it.
        let parsed = Segment::parse(transport).filter(|_| sum.bytes(transport).is_intact());
        let Some((segment, payload)) = parsed else { return };
        // It may be of the connection that the socket has served before.
        if transport[..4] != *[remote, host].map(|end| end.port().to_be_bytes()).as_flattened() {
            return;
        }
        let finished_at = segment.has(FIN).then(|| (segment.seq + segment.units(payload.len())).0);
        let bytes = payload.len() as u64;
        let acknowledged = segment.ack.0;
        let sent = Sent { packets: 1, bytes, acknowledged, finished_at, ..Sent::default() };
        self.strayed = join(self.strayed, sent);
        self.give(transport, HOPS, io, tx);
    }

    /// Reads what container and remote end have sent.
    pub(super) fn read_sent(&self) -> io::Result<[Sent; 2]> {
        let [container, remote] = self.translation.sent()?;
        Ok([container, join(remote, self.strayed)])
    }
}

/// Joins what the remote end has sent by two ways. The number of packets is that of the first one.
fn join(one: Sent, other: Sent) -> Sent {
    match (one.packets, other.packets) {
        (_, 0) => one,
        (0, _) => other,
        _ => Sent {
            bytes: one.bytes + other.bytes,
            acknowledged: Seq(one.acknowledged).or_later(Seq(other.acknowledged)).0,
            finished_at: other.finished_at.or(one.finished_at),
            ..one
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_that_came_in_fragments_is_known() {
        let whole = Sent { packets: 5, bytes: 100, acknowledged: u32::MAX, ..Sent::default() };
        let cut = Sent { packets: 1, bytes: 50, acknowledged: 3, finished_at: Some(9), ..Sent::default() };
        let both = Sent { packets: 5, bytes: 150, ..cut };
        assert_eq!(join(whole, cut), both);
        // A later acknowledgement has come whole.
        assert_eq!(join(Sent { acknowledged: 4, ..whole }, cut), Sent { acknowledged: 4, ..both });
        assert_eq!(join(whole, Sent::default()), whole);
    }
}
