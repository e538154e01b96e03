//! Receives the packets of encrypted networks. The keys and ciphers are in [`vswitch_datapath::encryption`].

use std::io::IoSlice;
use std::time::Instant;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::{DATAGRAMS_MAX, Datagrams};

use super::output::Output;
use crate::drop_samples::{DropPlace, FramePrefix};
use crate::underlay::{Batch, Underlay};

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
            for (slice, packet) in slices.iter_mut().zip(packets.chunks(bytes_each)) {
                *slice = IoSlice::new(packet);
            }
            let packets = Datagrams::singles(&slices[..packets.len().div_ceil(bytes_each)]);
            underlay.send_to(to, output.thread as u32, ecn, &packets);
        };

        keys.decrypt(now, source, message, segment_bytes, reject, send)
    });
    cost
}
