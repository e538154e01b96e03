//! The data plane's devices for virtual machines, driven by a simulated guest that can also break every rule.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::eventfd::EventFd;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::link::{Emulation, LinkSettings};
use vswitch_datapath::tables::{Network, Port, Role, Tables};
use vswitch_dataplane::vm::{Protocol, Socket, State, Status, VmDevice};
use vswitch_dataplane::worker::{Dataplane, EngineKind, PortImpairments};
use vswitch_proto::command::Impairment;
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::vhost::Notifier;
use vswitch_tests::engines::{config, engines};
use vswitch_tests::front_end::*;
use vswitch_tests::wait::{DEADLINE, wait_until};

/// The features that Linux uses.
const LINUX: u64 = VERSION_1 | CHECKSUMS | TSO | MERGED_BUFFERS | INDIRECT_DESCRIPTORS | EVENT_INDEX;

const PLAIN: [u8; 10] = [0; 10];

/// The offload fields of a TCP frame with segments of 1,000 bytes.
const SEGMENTED: [u8; 10] = [1, 1, 54, 0, 0xe8, 3, 34, 0, 16, 0];

/// A data plane with two workers and one network, whose ports are numbered from 1.
struct Switch {
    dataplane: Dataplane,
    directory: TempDir,
}

fn mac(port: u32) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, port as u8])
}

/// Builds a TCP segment whose payload depends on its sequence number.
fn segment(from: u32, to: u32, sequence: u32, bytes: u32) -> Vec<u8> {
    let payload: Vec<u8> = (sequence..sequence + bytes).map(|at| (at % 251) as u8).collect();
    let ip = PacketBuilder::ethernet2(mac(from).0, mac(to).0).ipv4(
        [10, 0, 0, from as u8],
        [10, 0, 0, to as u8],
        64,
    );
    let mut frame = Vec::new();
    ip.tcp(1, 2, sequence, 1000).write(&mut frame, &payload).unwrap();
    frame
}

impl Switch {
    fn new(engine: Option<EngineKind>) -> Switch {
        let dataplane = Dataplane::start(config(engine)).unwrap();
        let vni = Vni::new(1).unwrap();
        let (mut tables, mut network) = (Tables::default(), Network::default());
        for port in 1..=60 {
            network.ports.push(PortId(port));
            network.endpoints.insert(mac(port), PortId(port));
            network.neighbors.insert([10, 0, 0, port as u8].into(), mac(port));
            // Only ports with an address of their own take the shortest path through port security.
            let ipv4 = (port > 50).then_some([10, 0, 0, port as u8].into());
            let entry = Port { role: Role::Endpoint, vni, mac: mac(port), mtu: 1500, ipv4, ipv6: None };
            tables.ports.insert(PortId(port), entry);
        }
        tables.networks.insert(vni, network.into());
        dataplane.publish(tables);
        Switch { dataplane, directory: TempDir::new().unwrap() }
    }

    fn path(&self, port: u32) -> PathBuf {
        self.directory.path().join(port.to_string())
    }

    fn attach(&self, port: u32, protocol: Protocol, socket: Socket) {
        self.dataplane.attach(PortId(port), VmDevice::open(protocol, socket, mac(port)).unwrap()).unwrap();
    }

    /// Attaches a port that listens, and connects to it.
    fn plug(&self, port: u32, protocol: Protocol) -> UnixStream {
        self.attach(port, protocol, Socket::Listen(UnixListener::bind(self.path(port)).unwrap()));
        self.connect(port)
    }

    fn connect(&self, port: u32) -> UnixStream {
        let socket = UnixStream::connect(self.path(port)).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket
    }

    fn guest(&self, port: u32, features: u64) -> FrontEnd {
        let mut guest = FrontEnd::new(self.plug(port, Protocol::VhostUser), features);
        assert!(guest.start());
        guest.add_receive_buffers(RING_SIZE);
        guest
    }

    fn stream(&self, port: u32) -> UnixStream {
        let socket = self.plug(port, Protocol::Stream);
        self.status_when(port, |status| status.state == State::Running);
        socket
    }

    fn status_when(&self, port: u32, is_met: impl Fn(&Status) -> bool) -> Status {
        wait_until(&format!("status of {port}"), || self.dataplane.vm_status(PortId(port)).unwrap(), is_met)
    }

    fn closed_because(&self, port: u32, reason: &str) -> Status {
        self.status_when(port, |status| {
            status.state == State::Disconnected
                && status.last_close.as_ref().is_some_and(|why| why.contains(reason))
        })
    }

    fn wait_for_drops(&self, reason: DropReason, count: u64) {
        wait_until(reason.name(), || self.dataplane.totals().dropped(reason), |seen| *seen == count);
    }
}

fn with_length(frame: &[u8]) -> Vec<u8> {
    [&(frame.len() as u32).to_be_bytes()[..], frame].concat()
}

fn read_frame(mut stream: &UnixStream) -> Vec<u8> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).unwrap();
    frame
}

/// Checks that `next` returns the segments of a frame with 4,500 bytes of payload. Only their IP headers are not compared.
fn assert_segmented(from: u32, to: u32, mut next: impl FnMut() -> Vec<u8>) {
    for sequence in (0..4500).step_by(1000) {
        assert_eq!(next()[34..], segment(from, to, sequence, 1000.min(4500 - sequence))[34..]);
    }
}

/// Returns the scheduler's statistics of the data plane's threads, which change whenever one of them runs.
fn activity() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
    let own = tasks
        .filter(|task| fs::read_to_string(task.join("comm")).is_ok_and(|name| name.starts_with("vswitch-")));
    own.filter_map(|task| fs::read_to_string(task.join("schedstat")).ok()).collect()
}

#[test]
fn each_kind_of_guest_receives_what_it_can_handle_and_idle_guests_cost_nothing() {
    for engine in engines() {
        let switch = Switch::new(Some(engine));
        let features = [LINUX, LINUX, VERSION_1, CHECKSUMS];
        let mut guests: Vec<FrontEnd> =
            (1..).zip(features).map(|(port, bits)| switch.guest(port, bits)).collect();
        let mut stream = switch.stream(5);
        for (from, to) in (1..=4).flat_map(|from| (1..=4).map(move |to| (from, to))).filter(|(a, b)| a != b) {
            let frame = segment(from, to, 7, 100 * from);
            // A guest cannot vouch for a checksum, so its flag DATA_VALID is cleared.
            guests[from as usize - 1].send([2, 0, 0, 0, 0, 0, 0, 0, 0, 0], &frame);
            assert_eq!(guests[to as usize - 1].receive(), (PLAIN, frame));
        }
        (2..=5).for_each(|to| guests[0].send(SEGMENTED, &segment(1, to, 0, 4500)));
        assert_eq!(guests[1].receive(), (SEGMENTED, segment(1, 2, 0, 4500)));
        assert_segmented(1, 3, || guests[2].receive().1);
        assert_segmented(1, 4, || guests[3].receive().1);
        assert_segmented(1, 5, || read_frame(&stream));

        // A legacy guest's shorter header keeps its offload fields.
        let partial = [1, 0, 0, 0, 0, 0, 34, 0, 16, 0];
        guests[3].send(partial, &segment(4, 1, 0, 10));
        assert_eq!(guests[0].receive(), (partial, segment(4, 1, 0, 10)));

        // A checksum must not overwrite the source address, a port number or an ARP packet after they were checked.
        let arp = [&segment(1, 5, 0, 10)[..12], &[8, 6], &[0; 46]].concat();
        for (start, offset, frame) in
            [(14, 14, segment(1, 2, 0, 10)), (34, 2, segment(1, 5, 0, 10)), (14, 16, arp)]
        {
            guests[0].send([1, 0, 0, 0, 0, 0, start, 0, offset, 0], &frame);
        }
        switch.wait_for_drops(DropReason::BadVnetHdr, 3);

        // A stream may split frames anywhere, and short frames to it are padded.
        let frames = [segment(5, 3, 1, 1460), segment(5, 3, 2, 6)];
        for piece in [with_length(&frames[0]), with_length(&frames[1])].concat().chunks(759) {
            stream.write_all(piece).unwrap();
            thread::sleep(Duration::from_millis(2));
        }
        assert_eq!([guests[2].receive().1, guests[2].receive().1], frames);
        // Each frame of a burst is checked, even if it has the same MAC addresses as the one before.
        let forged = [&frames[1][..29], &[2], &frames[1][30..]].concat();
        let burst = [&frames[1], &forged, &frames[1], &segment(5, 3, 0, 1461), &frames[0]];
        stream.write_all(&burst.map(|frame| with_length(frame)).concat()).unwrap();
        [1, 1, 0].into_iter().for_each(|index| assert_eq!(guests[2].receive().1, frames[index]));
        [DropReason::GuardIp, DropReason::Oversized]
            .into_iter()
            .for_each(|reason| switch.wait_for_drops(reason, 1));
        guests[2].send(PLAIN, &segment(3, 5, 0, 0));
        assert_eq!(read_frame(&stream), [segment(3, 5, 0, 0), vec![0; 6]].concat());

        switch.dataplane.announce(PortId(2), [10, 0, 0, 9].into(), mac(9));
        assert_eq!(guests[1].receive().1[6..14], [2, 0, 0, 0, 0, 9, 8, 6]);

        let rest = || {
            let before = activity();
            thread::sleep(Duration::from_millis(200));
            (before, activity())
        };
        wait_until("all threads sleep", rest, |(before, after)| before.len() >= 7 && before == after);
    }
}

/// Returns the address of the frame in a transmit buffer. Its virtio-net header comes first.
fn frame_address(index: u16) -> u64 {
    TX_BUFFERS + 0x800 * u64::from(index) + 12
}

/// Puts a frame into a transmit buffer of its own, without sending it.
fn prepare(guest: &FrontEnd, index: u16, frame: &[u8]) {
    guest.write(frame_address(index), frame);
    guest.describe(table(TX), index, (frame_address(index) - 12, 12 + frame.len() as u32, 0, 0));
}

#[test]
fn each_guest_gets_its_frames_of_a_mixed_burst_in_order() {
    let switch = Switch::new(None);
    let mut sender = switch.guest(51, LINUX);
    let mut receivers = [(52, LINUX), (53, VERSION_1), (54, 0)].map(|(port, bits)| switch.guest(port, bits));

    let mut random = StdRng::seed_from_u64(1);
    let mut forged = 0;
    for _ in 0..20 {
        let mut expected = [Vec::new(), Vec::new(), Vec::new()];
        for index in 0..RING_SIZE {
            let to = random.random_range(0..3);
            let bytes = *[0, 6, 10, 11, 300].choose(&mut random).unwrap();
            let mut frame = segment(51, 52 + to as u32, index.into(), bytes);
            match random.random_range(0..20) {
                0 => {
                    frame[..6].fill(0xff);
                    expected.iter_mut().for_each(|frames| frames.push(frame.clone()));
                }
                1 => {
                    frame[29] = 55;
                    forged += 1;
                }
                _ => expected[to].push(frame.clone()),
            }
            prepare(&sender, index, &frame);
            if random.random_ratio(1, 60) {
                // The same buffer behind an indirect descriptor ends the batch.
                let indirect = frame_address(index) + 0x400;
                sender.describe(indirect, 0, (frame_address(index) - 12, 12 + frame.len() as u32, 0, 0));
                sender.describe(table(TX), index, (indirect, 16, INDIRECT, 0));
            }
        }
        sender.send_whole_ring();

        for (receiver, frames) in receivers.iter_mut().zip(expected) {
            for frame in frames {
                assert_eq!(receiver.receive(), (PLAIN, frame));
                receiver.add_receive_buffers(1);
            }
        }
    }
    switch.wait_for_drops(DropReason::GuardIp, forged);
}

#[test]
fn a_guest_that_rewrites_its_ring_during_a_burst_gets_nothing_past_port_security() {
    let switch = Switch::new(None);
    let mut sender = switch.guest(51, LINUX);
    let mut receiver = switch.guest(52, LINUX);
    let frame = segment(51, 52, 0, 10);
    (0..RING_SIZE).for_each(|index| prepare(&sender, index, &frame));

    // Each frame switches between the guest's own source address and another guest's, and between two lengths.
    let memory = sender.memory.try_clone().unwrap();
    let is_done = AtomicBool::new(false);
    let rewrite = || {
        let mut random = StdRng::seed_from_u64(1);
        while !is_done.load(Relaxed) {
            let index = random.random_range(0..RING_SIZE);
            let source = *[51, 53].choose(&mut random).unwrap();
            memory.write_all_at(&[source], frame_address(index) + 29).unwrap();

            // Byte 9 of a descriptor is the second byte of its length, so 8 adds 2,048 bytes.
            let length = *[0, 0, 0, 8].choose(&mut random).unwrap();
            memory.write_all_at(&[length], table(TX) + 16 * u64::from(index) + 9).unwrap();
        }
    };

    let dropped = |reason| switch.dataplane.totals().dropped(reason);
    let mut delivered = 0;
    let mut send = || {
        let started = Instant::now();
        let mut sent = 0;
        while delivered < 2000 || dropped(DropReason::GuardIp) < 2000 || dropped(DropReason::Oversized) == 0 {
            assert!(started.elapsed() < 4 * DEADLINE, "only {delivered} of {sent} frames were delivered");
            sender.send_whole_ring();
            sent += u64::from(RING_SIZE);

            let written = || switch.dataplane.port_counters(PortId(52)).unwrap().tx_frames;
            let refused = || dropped(DropReason::GuardIp) + dropped(DropReason::Oversized);
            wait_until("all frames are counted", || written() + refused(), |count| *count == sent);
            while delivered < written() {
                assert_eq!(receiver.receive().1, frame);
                receiver.add_receive_buffers(1);
                delivered += 1;
            }
        }
    };

    thread::scope(|scope| {
        scope.spawn(rewrite);
        let result = scope.spawn(&mut send).join();
        is_done.store(true, Relaxed);
        result.unwrap();
    });
}

#[test]
fn a_slow_guest_loses_only_whole_frames_and_the_losses_are_counted() {
    let switch = Switch::new(None);
    let (mut sender, stream, mut ring) = (switch.stream(1), switch.stream(2), switch.guest(3, VERSION_1));
    let capture = switch.dataplane.capture_vm(PortId(3)).unwrap().unwrap();
    let mut send = |to, count, bytes| {
        (0..count).for_each(|number| sender.write_all(&with_length(&segment(1, to, number, bytes))).unwrap());
    };
    send(3, 70, 10);
    switch.wait_for_drops(DropReason::VmFull, 6);
    (0..64).for_each(|number| assert_eq!(ring.receive().1, segment(1, 3, number, 10)));
    // The source address belongs to no endpoint.
    ring.send(PLAIN, &segment(99, 1, 0, 10));
    switch.status_when(3, |status| status.wrong_mac == Some(mac(99)));
    ring.send(PLAIN, &segment(3, 1, 0, 10));
    switch.status_when(3, |status| status.wrong_mac.is_none());
    let mut buffer = [0; 74];
    let expected =
        (0..64).map(|number| (false, segment(1, 3, number, 10))).chain([(true, segment(99, 1, 0, 10))]);
    for (is_outgoing, frame) in expected {
        let captured = capture.receive(&mut buffer).unwrap();
        assert_eq!((captured.bytes, captured.is_outgoing, &buffer[10..]), (74, is_outgoing, &frame[..]));
    }

    send(2, 1000, 1400);
    let counters = || switch.dataplane.port_counters(PortId(2)).unwrap();
    let counters = wait_until("all are counted", counters, |seen| seen.tx_frames + seen.tx_dropped == 1000);
    assert!(counters.tx_frames > 170 && counters.tx_dropped > 0, "{counters:?}");
    // The worker writes the rest of its queue as the socket drains.
    for _ in 0..counters.tx_frames {
        let frame = read_frame(&stream);
        assert_eq!(frame, segment(1, 2, u32::from_be_bytes(frame[38..42].try_into().unwrap()), 1400));
    }
}

#[test]
fn links_can_be_impaired_and_taken_down_and_guests_come_back() {
    let switch = Switch::new(None);
    let (mut a, mut b) = (switch.guest(1, LINUX), switch.guest(2, LINUX));
    let rate = Impairment { bits_per_s: 100_000_000, ..Impairment::default() };
    let impairments = PortImpairments {
        outbound: Some(Emulation::constant(rate, Instant::now())),
        ..PortImpairments::default()
    };
    switch.dataplane.set_link(PortId(1), &LinkSettings::default(), impairments).unwrap();
    a.send(SEGMENTED, &segment(1, 2, 0, 4500));
    assert_segmented(1, 2, || b.receive().1);

    switch.dataplane.set_carrier(PortId(2), false).unwrap();
    switch.closed_because(2, "link");
    a.send(PLAIN, &segment(1, 2, 0, 10));
    switch.wait_for_drops(DropReason::VmDisconnected, 1);
    let client = socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_NONBLOCK, None).unwrap();
    let connected = connect(client.as_raw_fd(), &UnixAddr::new(&switch.path(2)).unwrap());
    assert_eq!(connected, Err(nix::Error::EAGAIN), "a client must wait while it has no carrier");
    switch.dataplane.set_carrier(PortId(2), true).unwrap();
    b.socket = switch.connect(2);
    assert!(b.start());
    a.send(PLAIN, &segment(1, 2, 1, 10));
    assert_eq!(b.receive().1, segment(1, 2, 1, 10));

    // A new device dials the guest, and finds a frame that was sent while there was none.
    switch.dataplane.detach(PortId(1)).unwrap().unwrap().delete().unwrap();
    assert_eq!(a.query(1, &[]), None);
    a.send(PLAIN, &segment(1, 2, 2, 10));
    let (path, other) = (switch.path(100), switch.path(101));
    let listener = UnixListener::bind(&other).unwrap();
    std::os::unix::fs::symlink(&other, &path).unwrap();
    switch.attach(1, Protocol::VhostUser, Socket::Dial { path: path.clone(), owner: None });
    switch.attach(3, Protocol::Stream, Socket::Dial { path: other.clone(), owner: Some(u32::MAX - 1) });
    assert_eq!([1, 3].map(|port| switch.closed_because(port, "not a socket").connections), [0, 0]);
    fs::rename(&other, &path).unwrap();
    a.socket = listener.accept().unwrap().0;
    assert!(a.start());
    assert_eq!(b.receive().1, segment(1, 2, 2, 10));
    assert_eq!(a.query(11, &[1]), Some(4 << 32 | 1), "the ring stops after its four frames");
    switch.status_when(1, |status| status.state == State::Connected && status.violations == 0);

    // QEMU sends these requests if it has two queues and private memory.
    let qemu = FrontEnd::new(switch.plug(4, Protocol::VhostUser), LINUX);
    (0..4).for_each(|ring| qemu.request(13, &[ring], &[qemu.call.as_fd()]));
    qemu.request(2, &[LINUX], &[]);
    switch.status_when(4, |status| status.has_several_queues && status.lacks_shared_memory);
}

/// Sends invalid input through a front end that has not been started yet.
type BadInput = fn(&mut FrontEnd);

fn sends(guest: &mut FrontEnd, descriptor: Descriptor, head: u16, step: u16) {
    guest.start();
    guest.describe(table(TX), 0, descriptor);
    guest.offer(TX, head, step);
}

fn receives(guest: &mut FrontEnd, descriptor: Descriptor) {
    guest.start();
    guest.describe(table(RX), 0, descriptor);
    guest.offer(RX, 0, 1);
}

fn starts(guest: &mut FrontEnd, change: impl FnOnce(&mut FrontEnd)) {
    change(guest);
    assert!(!guest.start());
}

fn shrinks(guest: &mut FrontEnd) {
    guest.start();
    guest.memory.set_len(0).unwrap();
    guest.kick.write(1).unwrap();
}

fn blocks(guest: &mut FrontEnd) {
    guest.start();
    guest.add_receive_buffers(1);
    nix::unistd::read(&guest.call, &mut [0; 8]).unwrap();
    nix::unistd::write(&guest.call, &(u64::MAX - 1).to_ne_bytes()).unwrap();
    fcntl(&guest.call, FcntlArg::F_SETFL(OFlag::empty())).unwrap();
}

fn shares_a_file_that_is_not_memory(guest: &mut FrontEnd) {
    let file = File::open("/proc/self/stat").unwrap();
    guest.request(5, &[1, 0, 4096, 0, 0], &[file.as_fd()]);
}

/// Each entry has a part of the reason that must be reported, and the input.
const BAD_INPUTS: &[(&str, BadInput)] = &[
    ("a buffer is outside", |guest| sends(guest, (MEMORY_BYTES - 8, 64, 0, 0), 0, 1)),
    ("a buffer is outside", |guest| sends(guest, (u64::MAX - 7, 64, 0, 0), 0, 1)),
    ("form a loop", |guest| sends(guest, (BUFFERS, 8, NEXT, 0), 0, 1)),
    ("outside its table", |guest| sends(guest, (BUFFERS, 8, 0, 0), RING_SIZE, 1)),
    ("outside its table", |guest| sends(guest, (BUFFERS, 8, NEXT, RING_SIZE), 0, 1)),
    ("more buffers than", |guest| sends(guest, (BUFFERS, 64, 0, 0), 0, 100)),
    ("refers to another", |guest| sends(guest, (table(TX), 16, INDIRECT, 0), 0, 1)),
    ("read-only", |guest| receives(guest, (BUFFERS, 2048, 0, 0))),
    ("shorter than", |guest| receives(guest, (BUFFERS, 0, WRITE, 0))),
    ("a buffer is outside", |guest| receives(guest, (MEMORY_BYTES - 8, 2048, WRITE, 0))),
    ("power of two", |guest| starts(guest, |guest| guest.ring_size = 63)),
    ("misaligned", |guest| starts(guest, |guest| guest.misalignment = 1)),
    ("beyond its file", |guest| starts(guest, |guest| guest.memory_bytes *= 2)),
    ("larger than", |guest| starts(guest, |guest| guest.memory_bytes = 1 << 46)),
    ("not an eventfd", |guest| starts(guest, |guest| guest.call = nix::unistd::pipe().unwrap().1)),
    ("tmpfs", shares_a_file_that_is_not_memory),
    ("truncated", shrinks),
    ("blocks", blocks),
    ("not supported", |guest| guest.request(99, &[], &[])),
    ("file descriptors", |guest| guest.request(12, &[1], &[])),
    ("does not read", |guest| (0..10_000).for_each(|_| guest.request(1, &[], &[]))),
];

#[test]
fn a_bad_guest_harms_only_itself() {
    for engine in engines() {
        let switch = Switch::new(Some(engine));
        let (mut a, mut b) = (switch.guest(1, LINUX), switch.guest(2, VERSION_1));
        let mut check_others = |port| {
            // The bad guest also gets a frame, so that its receive buffers are used.
            a.send(PLAIN, &segment(1, port, 0, 10));
            a.send(PLAIN, &segment(1, 2, port, 10));
            assert_eq!(b.receive().1, segment(1, 2, port, 10));
            b.send(PLAIN, &segment(2, 1, port, 10));
            assert_eq!(a.receive().1, segment(2, 1, port, 10));
        };
        let bad = |port| FrontEnd::new(switch.plug(port, Protocol::VhostUser), VERSION_1 | MERGED_BUFFERS);
        for (port, (reason, input)) in (10..).zip(BAD_INPUTS) {
            let mut guest = bad(port);
            input(&mut guest);
            check_others(port);
            assert_eq!(switch.closed_because(port, reason).violations, 1, "{reason}");
        }
        let mut stream = switch.stream(3);
        stream.write_all(&[0xff; 4]).unwrap();
        assert_eq!(switch.closed_because(3, "4294967295 bytes").violations, 1);

        let passes_descriptor = FrontEnd::new(switch.stream(5), 0);
        passes_descriptor.request(0, &[], &[passes_descriptor.call.as_fd()]);
        switch.closed_because(5, "file descriptors");

        // Frames of an impossible length are only dropped.
        let mut guest = bad(4);
        sends(&mut guest, (BUFFERS, 900_000, 0, 0), 0, 1);
        guest.describe(table(TX), 1, (BUFFERS, 3, 0, 0));
        guest.offer(TX, 1, 1);
        switch.wait_for_drops(DropReason::Oversized, 1);
        switch.wait_for_drops(DropReason::Runt, 1);
        switch.status_when(4, |status| status.state == State::Running);

        // Port 99 is in no network, so the other guests do not receive its random frames.
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..300 {
            let mut guest = bad(99);
            guest.start();
            fill_randomly(&mut guest, &mut random);
            switch.dataplane.announce(PortId(99), [10, 0, 0, 9].into(), mac(9));
            switch.dataplane.detach(PortId(99)).unwrap();
            fs::remove_file(switch.path(99)).unwrap();
        }
        check_others(4);
        let mapped = fs::read_to_string("/proc/self/maps").unwrap().matches("memfd:guest").count();
        assert!(mapped < 50, "{mapped} regions are still mapped");
    }
}

#[test]
fn an_interrupt_that_blocks_only_briefly_is_noticed() {
    let event = EventFd::new().unwrap();
    let notifier = Notifier::new(event.as_fd().try_clone_to_owned().unwrap()).unwrap();
    notifier.notify().unwrap();
    fcntl(&event, FcntlArg::F_SETFL(OFlag::empty())).unwrap();
    let block_briefly = || {
        // The timer stops meanwhile, so a first signal at a fixed time would always come too late.
        thread::sleep(Duration::from_millis(25));
        event.write(1).unwrap();
        event.read().unwrap();
        event.write(u64::MAX - 1).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(Duration::from_millis(2));
                event.read().unwrap();
            });
            notifier.notify().err().map(|error| error.kind())
        })
    };
    wait_until("a write is interrupted", block_briefly, |error| *error == Some(ErrorKind::Interrupted));
}

/// Fills both rings with descriptors that are often valid, and may point into the rings themselves.
fn fill_randomly(guest: &mut FrontEnd, random: &mut StdRng) {
    for (ring, direction) in [(RX, WRITE), (TX, 0)] {
        for index in 0..8 {
            let addresses =
                [random.random_range(0..MEMORY_BYTES), 16 * random.random_range(0..0x800), MEMORY_BYTES - 8];
            let bytes = *[0, 1, 12, 16, 64, 70_000].choose(random).unwrap();
            let flags = *[0, 0, 0, NEXT, NEXT, INDIRECT].choose(random).unwrap() | direction;
            let descriptor = (*addresses.choose(random).unwrap(), bytes, flags, random.random_range(0..9));
            guest.describe(table(ring), index, descriptor);
        }
        (0..8).for_each(|_| guest.offer(ring, random.random_range(0..8), 1));
    }
}
