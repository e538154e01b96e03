//! Tests of the encryption and decryption of packets.

use std::collections::HashSet;
use std::io::IoSlice;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use ring::rand::SecureRandom;
use vswitch_proto::id::{ClusterId, NodeId};
use vswitch_proto::key_exchange::KeyOffer;

use super::super::Rejected::{NoKey, NotAuthentic, Replayed};
use super::super::*;
use super::network::{Network, encrypt, local, member, origin, vtep};
use crate::frame::{Datagrams, SEND_BYTES_MAX};

/// The tables of nodes 1 and 2 after node 1 has called node 2, and the first echo request of node 1.
struct Pair {
    now: Instant,
    one: KeyTable,
    two: KeyTable,
    request: Vec<u8>,
}

#[derive(Debug, Default, PartialEq)]
struct Received {
    frames: Vec<Vec<u8>>,
    rejected: Vec<Rejected>,
    replies: Vec<Vec<u8>>,
}

fn receive(table: &KeyTable, now: Instant, message: &[u8], segment_bytes: Option<usize>) -> Received {
    let (mut message, mut received) = (message.to_vec(), Received::default());
    let reply = |_, packet: &[u8], _| received.replies.push(packet.to_vec());
    if let Some(text) = table.decrypt(
        now,
        super::network::ANYWHERE,
        &mut message,
        segment_bytes,
        |why| received.rejected.push(why),
        reply,
    ) {
        received.frames =
            message[..text.bytes].chunks(text.segment_bytes.unwrap_or(text.bytes)).map(Vec::from).collect();
        assert_eq!(text.segment_bytes.is_some(), received.frames.len() > 1);
    }
    received
}

fn rejected(reason: Rejected) -> Received {
    Received { rejected: vec![reason], ..Received::default() }
}

impl Pair {
    /// Runs the exchange. `second` describes node 2, and `tamper` changes the request on its way.
    fn exchange(
        [random_one, random_two]: [impl SecureRandom + Send + 'static; 2],
        limits: Limits,
        second: Local,
        tamper: fn(&mut KeyOffer),
    ) -> Pair {
        let (now, mut one, mut two) =
            (origin(), Keyring::new(random_one, limits), Keyring::new(random_two, limits));
        one.configure(now, Some(local(1)), [member(2)]);
        two.configure(now, Some(second), [Member { is_wanted: false, ..member(1) }]);
        let Some(Action::Call { node, request }) = one.poll(now).pop() else { panic!("no call") };
        let mut received = request;
        tamper(&mut received);
        one.finish_call(now, node, &request, Ok(two.answer(now, NodeId(1), &received).unwrap()));
        match (&one.poll(now)[..], &two.poll(now)[..]) {
            ([Action::Publish(one), Action::Send { packet, .. }], [Action::Publish(two)]) => {
                Pair { now, one: one.clone(), two: two.clone(), request: packet.clone() }
            }
            other => panic!("{other:?}"),
        }
    }

    fn unconfirmed(limits: Limits, has_aes: bool) -> Pair {
        Pair::exchange([(); 2].map(|()| SystemRandom::new()), limits, Local { has_aes, ..local(2) }, |_| ())
    }

    /// Delivers the first echo request and its reply, and returns the reply.
    fn confirm(&self) -> Vec<u8> {
        let reply = self.receive(&self.request).replies.remove(0);
        assert_eq!(receive(&self.one, self.now, &reply, None), Received::default());
        reply
    }

    fn new(limits: Limits, has_aes: bool) -> Pair {
        let pair = Pair::unconfirmed(limits, has_aes);
        pair.confirm();
        pair
    }

    fn send(&self, flow: u32, text: &[u8]) -> Vec<u8> {
        encrypt(&self.one, self.now, 2, flow, text).unwrap()
    }

    fn receive(&self, packet: &[u8]) -> Received {
        receive(&self.two, self.now, packet, None)
    }
}

#[expect(deprecated, reason = "ring has no other way to fix an ephemeral key")]
fn with_fixed_keys(has_aes: bool) -> Pair {
    let random = [0x11, 0x22].map(|byte| ring::test::rand::FixedByteRandom { byte });
    Pair::exchange(random, Limits::default(), Local { has_aes, ..local(2) }, |_| ())
}

/// The expected packets were computed with Python's `cryptography` package, from the description in ADR 42.
#[test]
fn packets_match_the_test_vectors() {
    let aes = [
        "0100000022222222200000000000000024bc9d953851ec3925eede93818299708efd5ad506de87d214c3f4",
        "010000001111111120000000000000000c84b305ecbdb24afe80b5658f41a922af3ab07840793d105a4591",
        "0100000022222222050000000000000147d85614976842db19b7984f572dd0767edf8056ac84",
    ];
    let chacha = [
        "01000000222222222000000000000000d1265f6a9d405e143a17f7ffea7698ace9d6638b3934ad607042fb",
        "01000000111111112000000000000000b8c28c966f48d617d745599a8aba8266d9db0e664470999a29628f",
        "01000000222222220500000000000001b3cffaaa5d667d0fcbb74034038c95887dbbaaf17628",
    ];
    for (has_aes, expected) in [(true, aes), (false, chacha)] {
        let pair = with_fixed_keys(has_aes);
        let reply = pair.confirm();
        pair.send(37, b"first");
        let packets = [pair.request.clone(), reply, pair.send(5, b"second")];
        let hex = |packet: Vec<u8>| packet.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!(packets.map(hex), expected);
    }
}

#[test]
fn debug_output_does_not_depend_on_the_keys() {
    let [aes, chacha] = [true, false].map(|has_aes| format!("{:?}", with_fixed_keys(has_aes).one));
    assert_eq!(aes, chacha);
}

#[test]
fn frames_are_sent_only_after_a_packet_was_received() {
    let pair = Pair::unconfirmed(Limits::default(), true);
    let can_send = || [pair.one.route(pair.now, vtep(2)).is_ok(), pair.two.route(pair.now, vtep(1)).is_ok()];
    let mut forged = pair.request.clone();
    forged[20] ^= 1;
    assert_eq!((pair.receive(&forged), can_send()), (rejected(NotAuthentic), [false, false]));
    let reply = pair.receive(&pair.request).replies.remove(0);
    assert_eq!(can_send(), [false, true]);
    receive(&pair.one, pair.now, &reply, None);
    assert_eq!(can_send(), [true, true]);
    assert_eq!(pair.receive(&pair.request), rejected(Replayed), "a replayed request gets no reply");
}

#[test]
fn every_flipped_bit_and_every_truncation_is_rejected_without_effect() {
    for has_aes in [true, false] {
        let pair = Pair::new(Limits::default(), has_aes);
        let packet = pair.send(0, b"a frame");
        for bit in 0..8 * packet.len() {
            let mut flipped = packet.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let is_index = (4..8).contains(&(bit / 8));
            assert_eq!(
                pair.receive(&flipped),
                rejected(if is_index { NoKey } else { NotAuthentic }),
                "bit {bit}"
            );
        }
        (0..packet.len())
            .for_each(|length| assert_eq!(pair.receive(&packet[..length]), rejected(NotAuthentic)));
        assert_eq!(pair.receive(&packet).frames, [b"a frame"]);
        assert_eq!(pair.receive(&packet), rejected(Replayed));
    }
}

#[test]
fn reflected_and_foreign_packets_are_rejected() {
    let [pair, other] = [(); 2].map(|()| Pair::new(Limits::default(), true));
    let genuine = encrypt(&pair.two, pair.now, 1, 0, b"frame").unwrap();
    for mut packet in [pair.send(0, b"frame"), encrypt(&other.two, other.now, 1, 0, b"frame").unwrap()] {
        assert_eq!(receive(&pair.one, pair.now, &packet, None), rejected(NoKey));
        packet[4..8].copy_from_slice(&genuine[4..8]);
        assert_eq!(receive(&pair.one, pair.now, &packet, None), rejected(NotAuthentic));
    }
}

#[test]
fn the_keys_depend_on_the_cluster_the_nodes_and_the_messages() {
    type Tamper = fn(&mut KeyOffer);
    let cases: [(Local, Tamper); 6] = [
        (Local { cluster: ClusterId([1; 16]), ..local(2) }, |_| ()),
        (Local { node: NodeId(3), ..local(2) }, |_| ()),
        (local(2), |request| request.index.0 ^= 1),
        (local(2), |request| request.address.set_port(1)),
        (local(2), |request| request.address.set_ip(vtep(9))),
        (Local { has_aes: false, ..local(2) }, |request| request.has_aes = false),
    ];
    for (second, tamper) in cases {
        let pair = Pair::exchange([(); 2].map(|()| SystemRandom::new()), Limits::default(), second, tamper);
        assert_eq!(pair.receive(&pair.request), rejected(NotAuthentic));
    }
}

#[test]
fn a_frame_is_never_taken_for_an_echo() {
    let pair = Pair::new(Limits::default(), true);
    for flow in 0..300 {
        assert_eq!(
            pair.receive(&pair.send(flow, &[0; 10])),
            Received { frames: vec![vec![0; 10]], ..Received::default() }
        );
    }
}

#[test]
fn keys_stop_at_their_limits_without_the_control_plane() {
    let pair = Pair::new(Limits { bytes_max: 43 + 3 * 100, ..Limits::default() }, true);
    let (packet, end) = (pair.send(0, &[8; 68]), pair.now + Duration::from_secs(24 * 3600));
    assert_eq!(encrypt(&pair.one, end, 2, 0, b"x"), Err(SendError::NoKey));
    assert_eq!(receive(&pair.two, end, &packet, None), rejected(NoKey));
    assert_eq!(receive(&pair.two, end - Duration::from_millis(1), &packet, None).frames.len(), 1);
    let sent =
        [1, 2, 3].map(|flow| encrypt(&pair.one, pair.now, 2, flow, &[8; 68]).map(|packet| packet.len()));
    assert_eq!(sent, [Ok(100), Ok(100), Err(SendError::NoKey)]);
}

#[test]
fn a_batch_that_outgrows_one_send_is_split() {
    for has_aes in [true, false] {
        let pair = Pair::new(Limits::default(), has_aes);
        let texts: Vec<Vec<u8>> = (0..45).map(|n| vec![n; if n == 44 { 100 } else { 1460 }]).collect();
        let slices: Vec<_> =
            texts.iter().flat_map(|text| [&text[..62], &text[62..]].map(IoSlice::new)).collect();
        let (mut counts, mut frames) = (Vec::new(), Vec::new());
        let send = |sent: &Datagrams<'_>| {
            let message: Vec<u8> = sent.slices().iter().flat_map(|slice| slice.iter().copied()).collect();
            counts.push(sent.count());
            frames.extend(receive(&pair.two, pair.now, &message, Some(sent.bytes_each())).frames);
        };
        let route = pair.one.route(pair.now, vtep(2)).unwrap();
        route.encrypt(0, &Datagrams::pairs(&slices), &mut SendBuffer::default(), send).unwrap();
        assert_eq!((counts, frames), (vec![43, 2], texts));
        assert_eq!(pair.send(0, &vec![8; SEND_BYTES_MAX - 32]).len(), SEND_BYTES_MAX);
        assert_eq!(encrypt(&pair.one, pair.now, 2, 0, &vec![8; SEND_BYTES_MAX - 31]), Err(SendError::TooBig));
    }
}

#[test]
fn a_message_has_one_sender() {
    let mut network = Network::new(3, Limits::default(), 0);
    network.run_ms(100);
    let [two, three] =
        [2, 3].map(|node| encrypt(&network.nodes[&node].table, network.now, 1, 0, &[node]).unwrap());
    let table = &network.nodes[&1].table;
    let mixed = receive(table, network.now, &[&two[..], &three].concat(), Some(33));
    assert_eq!(mixed, Received { frames: vec![vec![2]], ..rejected(NotAuthentic) });
    let after_replay = receive(table, network.now, &[two, three].concat(), Some(33));
    assert_eq!(after_replay, Received { frames: vec![vec![3]], ..rejected(Replayed) });
}

#[test]
fn threads_share_counters_and_windows() {
    use std::thread::scope;

    let pair = Pair::new(Limits::default(), true);
    let on_four_threads = |work: &(dyn Fn() -> Vec<Vec<u8>> + Sync)| -> Vec<Vec<u8>> {
        scope(|scope| {
            [(); 4]
                .map(|()| scope.spawn(work))
                .into_iter()
                .flat_map(|thread| thread.join().unwrap())
                .collect()
        })
    };
    let packets = on_four_threads(&|| (0..1000).map(|_| pair.send(0, b"frame")).collect());
    assert_eq!(packets.iter().map(|packet| &packet[..16]).collect::<HashSet<_>>().len(), 4000);
    let frames = on_four_threads(&|| packets.iter().flat_map(|packet| pair.receive(packet).frames).collect());
    assert_eq!(frames.len(), 4000);
}

proptest! {
    #[test]
    fn a_coalesced_message_gives_the_same_frames_as_its_packets(
        has_aes: bool,
        kinds in prop::collection::vec(prop_oneof![40 => Just(0), 3 => 1..6_u8], 1..200),
        bytes in 1..300_usize,
        last_bytes in 1..600_usize,
    ) {
        let pair = Pair::new(Limits::default(), has_aes);
        let (mut packets, mut expected) = (Vec::<Vec<u8>>::new(), Received::default());
        for (at, kind) in kinds.iter().enumerate() {
            let text = vec![at as u8; if at + 1 == kinds.len() { last_bytes.min(bytes) } else { bytes }];
            let mut packet = pair.send(u32::from(*kind == 1), &text);
            match kind {
                2 => { packet[16] ^= 1; expected.rejected.push(NotAuthentic) }
                3 => { packet[4] ^= 1; expected.rejected.push(NoKey) }
                4 => { pair.receive(&packet); expected.rejected.push(Replayed) }
                5 if text.len() == bytes => {
                    packets.push(packet.clone());
                    expected.frames.push(text);
                    expected.rejected.push(Replayed);
                }
                _ => expected.frames.push(text),
            }
            packets.push(packet);
        }
        let mut received = receive(&pair.two, pair.now, &packets.concat(), Some(bytes + 32));
        for each in [&mut received, &mut expected] {
            each.rejected.sort_by_key(|reason| *reason as u8);
        }
        prop_assert_eq!(received, expected);
    }
}
