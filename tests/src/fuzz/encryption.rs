//! Fuzzing of the packets that arrive on the UDP port of encrypted networks.

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;
use std::time::Instant;

use vswitch_datapath::encryption::{
    Action, KeyTable, Keyring, Limits, Local, Member, SendBuffer, SystemRandom,
};
use vswitch_datapath::frame::Datagrams;
use vswitch_proto::id::{ClusterId, NodeId};
use vswitch_proto::wire::encrypted::OVERHEAD_BYTES;

fn vtep(node: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, node])
}

/// The tables of nodes 1 and 2 with a confirmed association.
struct Pair {
    now: Instant,
    sender: KeyTable,
    receiver: KeyTable,
}

/// One pair for each cipher. All inputs share them, because a key exchange takes much longer than the code under test.
static PAIRS: LazyLock<[Pair; 2]> = LazyLock::new(|| [true, false].map(Pair::new));

impl Pair {
    fn new(has_aes: bool) -> Pair {
        let now = Instant::now();
        let [mut one, mut two] = [1, 2].map(|node: u8| {
            let address = SocketAddr::new(vtep(node), 7946);
            let local = Local {
                cluster: ClusterId([1; 16]),
                node: NodeId(node.into()),
                address,
                has_aes,
                underlay_mtu: 1500,
                is_behind_nat: false,
            };
            let peer = Member {
                node: NodeId((3 - node).into()),
                vtep: vtep(3 - node),
                is_wanted: node == 2,
                is_behind_nat: false,
            };
            let mut keyring = Keyring::new(SystemRandom::new(), Limits::default());
            keyring.configure(now, Some(local), [peer]);
            keyring
        });
        let Some(Action::Call { node, request }) = two.poll(now).pop() else { panic!("node 2 calls") };
        two.finish_call(
            now,
            node,
            &request,
            one.answer(now, NodeId(2), &request).map_err(|error| error.to_string()),
        );
        let ([Action::Publish(sender)], [Action::Publish(receiver), Action::Send { packet, .. }]) =
            (&one.poll(now)[..], &mut two.poll(now)[..])
        else {
            panic!("both nodes publish, and node 2 sends an echo request")
        };
        sender.decrypt(now, (vtep(2), 9).into(), packet, None, |reason| panic!("{reason}"), |_, _, _| ());
        Pair { now, sender: sender.clone(), receiver: receiver.clone() }
    }

    /// Encrypts frames of equal length, which fit into one packet.
    fn encrypt(&self, flow: u8, frames: &[Vec<u8>], buffer: &mut SendBuffer) -> Vec<u8> {
        let mut packet = Vec::new();
        let collect =
            |sent: &Datagrams<'_>| sent.slices().iter().for_each(|slice| packet.extend_from_slice(slice));
        let slices: Vec<IoSlice<'_>> = frames.iter().map(|frame| IoSlice::new(frame)).collect();
        let route = self.sender.route(self.now, vtep(2)).expect("the association is confirmed");
        route.encrypt(flow.into(), &Datagrams::singles(&slices), buffer, collect).expect("the text is short");
        packet
    }
}

/// Builds a message from genuine, damaged, repeated and arbitrary packets, and decrypts it. Some packets are packed. Exactly the
/// frames of the intact genuine packets must come out, once each and in order, and every other packet must be rejected.
///
/// The input starts with the cipher, the length of a plaintext and the segment size. Each further three bytes are one edit.
pub fn encrypted(data: &[u8]) {
    let [cipher, length, segment, edits @ ..] = data else { return };
    let pair = &PAIRS[usize::from(cipher & 1)];
    let text_bytes = usize::from(*length) + 1;
    let (mut message, mut genuine, mut buffer) = (Vec::new(), Vec::new(), SendBuffer::default());
    for (number, &[kind, a, b]) in edits.as_chunks().0.iter().take(200).enumerate() {
        let at = usize::from(u16::from_be_bytes([a, b])) % message.len().max(1);
        match kind % 8 {
            0..=2 => {
                let bytes = if kind % 8 == 2 { usize::from(b) % text_bytes + 1 } else { text_bytes };
                let count = (1..=usize::from(kind >> 3) + 1).rfind(|count| bytes % count == 0).unwrap_or(1);
                let frames: Vec<_> =
                    (number..).take(count).map(|fill| vec![fill as u8; bytes / count]).collect();
                let packet = pair.encrypt(a, &frames, &mut buffer);
                message.extend_from_slice(&packet);
                genuine.push((packet, frames));
            }
            3 => message
                .extend(genuine.get(usize::from(a) % genuine.len().max(1)).iter().flat_map(|sent| &sent.0)),
            4 => message.get_mut(at).into_iter().for_each(|byte| *byte ^= 1 << (kind >> 5)),
            5 => message.truncate(at),
            6 => message.extend(edits.iter().skip(a.into()).take(b.into())),
            _ => message.extend_from_within(at..message.len().min(at + text_bytes + OVERHEAD_BYTES)),
        }
    }
    let segment_bytes = match segment {
        0 => Some(text_bytes + OVERHEAD_BYTES),
        1 => None,
        other => Some(usize::from(other - 2)),
    };
    let packets = message.chunks(segment_bytes.filter(|&bytes| bytes > 0).unwrap_or(usize::MAX));
    let count = packets.len().max(1);
    let mut seen = BTreeSet::new();
    let intact = packets.filter_map(|packet| genuine.iter().position(|(sent, _)| sent == packet));
    let accepted: Vec<usize> = intact.filter(|&at| seen.insert(at)).collect();

    let (mut rest, mut frames, mut rejected) = (&mut message[..], Vec::new(), 0);
    let (source, reply) = ((vtep(1), 9).into(), |_, _: &[u8], _| panic!("no packet is an echo request"));
    while let Some(text) =
        pair.receiver.decrypt(pair.now, source, rest, segment_bytes, |_| rejected += 1, reply)
    {
        assert_eq!(text.vtep, vtep(1));
        frames.extend(rest[..text.bytes].chunks(text.segment_bytes.unwrap_or(text.bytes)).map(Vec::from));
        rest = &mut rest[text.rest..];
        if rest.is_empty() {
            break;
        }
    }
    assert_eq!(frames, accepted.iter().flat_map(|&at| genuine[at].1.clone()).collect::<Vec<_>>());
    assert_eq!(accepted.len() + rejected, count);
}
