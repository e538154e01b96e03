//! Simulates a container, the gateway's [`Machine`] for one connection, and a host socket, using virtual time.

#![allow(dead_code, reason = "each test file uses only a part")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use vswitch_datapath::forward::gso::Segmenter;
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::frame::packet::{Envelope, Packet};
use vswitch_datapath::gateway;
use vswitch_datapath::gateway::tcp::segment::{SYN, Segment, Seq, TcpAddresses, mss};
use vswitch_datapath::gateway::tcp::{Action, Machine, Taken};
use vswitch_datapath::tables::{Gateway, Network};
use vswitch_proto::id::{MacAddr, Vni};
use vswitch_proto::wire::{vnet_hdr, vxlan};

use container::{Container, Wire};
use host::Socket;

pub mod container;
pub mod host;

pub const MTU: u32 = 1500;
pub const CONTAINER_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
pub const CONTAINER_PORT: u16 = 49_152;
pub const GATEWAYS: (Ipv4Addr, Ipv6Addr) =
    (Ipv4Addr::new(172, 17, 0, 1), Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1));
const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

/// Longest simulated time that any test may take.
const LIMIT: Duration = Duration::from_secs(3 * 3600);

pub fn container_ip(is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2).into()
    } else {
        Ipv4Addr::new(172, 17, 0, 2).into()
    }
}

pub fn remote(is_ipv6: bool) -> SocketAddr {
    let ip = if is_ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7).into()
    } else {
        IpAddr::from(Ipv4Addr::new(192, 0, 2, 7))
    };
    (ip, 80).into()
}

/// Expected byte at a position of a stream.
pub fn pattern(seed: u64, position: usize) -> u8 {
    let mixed = (position as u64 ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 56) as u8
}

/// Random numbers that depend on the seed only (splitmix64).
pub struct Dice(pub u64);

impl Dice {
    pub fn below(&mut self, end: u32) -> u32 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed >> 33) as u32 % end
    }

    pub fn hits(&mut self, percent: u8) -> bool {
        self.below(100) < percent.into()
    }
}

/// The percentages of packets in one direction that are affected by each kind of fault.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    pub lost: u8,
    pub doubled: u8,
    /// Percentage of packets that are delayed by up to 20 ms, so that others overtake them.
    pub delayed: u8,
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub is_ipv6: bool,
    /// Whether the remote peer opens the connection, as a client of a published port.
    pub is_published: bool,
    pub up_bytes: usize,
    pub down_bytes: usize,
    /// Faults for packets to the container.
    pub faults: Faults,
    /// Faults for packets from the container.
    pub faults_up: Faults,
    /// Sizes of the container's receive and send buffers. The receive buffer determines its maximum window.
    pub receive_buffer: usize,
    pub send_buffer: usize,
    /// Number of bytes that the remote peer sends and receives per millisecond.
    pub speed: usize,
    /// Sizes of the queues of the host's socket.
    pub queue_bytes: usize,
    pub send_queue_bytes: usize,
    /// Whether the container closes its direction only after the remote end.
    pub container_waits: bool,
    /// Whether the remote end closes its direction only after the container.
    pub remote_waits: bool,
    /// Whether each side closes its direction after sending all of its data.
    pub closes: bool,
    /// Whether the container sends a probe every second while idle. Its stack has no other way to recover from a lost window
    /// update.
    pub probes: bool,
}

impl Default for Plan {
    fn default() -> Plan {
        Plan {
            seed: 7,
            is_ipv6: false,
            is_published: false,
            up_bytes: 300_000,
            down_bytes: 300_000,
            faults: Faults::default(),
            faults_up: Faults::default(),
            receive_buffer: 65_535,
            send_buffer: 65_535,
            speed: 100_000,
            queue_bytes: 200_000,
            send_queue_bytes: 200_000,
            container_waits: false,
            remote_waits: false,
            closes: true,
            probes: true,
        }
    }
}

pub struct World {
    pub plan: Plan,
    pub container: Container,
    pub socket: Socket,
    pub machine: Option<Machine>,
    /// Whether the flow ended with a reset to the remote end; `None` if it has not ended.
    pub end: Option<bool>,
    /// Number of connections that the container has opened.
    pub begun: usize,
    /// Whether the container's program reads.
    pub reads: bool,
    /// Whether the host's socket connects at once.
    pub connects: bool,
    /// Highest number of bytes that were buffered because the socket was full.
    pub held_bytes_max: usize,
    held: Vec<u8>,
    /// The gateway's last ARP reply or neighbor advertisement, and when to repeat it.
    advertisement: Option<(Vec<u8>, Duration)>,
    to_container: Wire,
    to_gateway: Wire,
    dice: Dice,
    t0: Instant,
    pub elapsed: Duration,
    segmenter: Segmenter,
}

impl World {
    pub fn new(plan: Plan) -> World {
        let mut container = Container::new(&plan);
        if plan.is_published {
            container.listen();
        } else {
            container.connect(remote(plan.is_ipv6).ip());
        }
        let mut world = World {
            container,
            socket: Socket::default(),
            machine: None,
            end: None,
            begun: 0,
            reads: true,
            connects: true,
            held_bytes_max: 0,
            held: vec![],
            advertisement: None,
            to_container: Wire::default(),
            to_gateway: Wire::default(),
            dice: Dice(plan.seed),
            t0: Instant::now(),
            elapsed: Duration::ZERO,
            segmenter: Segmenter::default(),
            plan,
        };
        if world.plan.is_published {
            let mss = mss(MTU, world.plan.is_ipv6);
            world.machine = Some(Machine::to_container(world.first(), mss, world.t0));
            world.serve();
        }
        world
    }

    pub fn now(&self) -> Instant {
        self.t0 + self.elapsed
    }

    fn container_now(&self) -> smoltcp::time::Instant {
        smoltcp::time::Instant::from_millis(self.elapsed.as_millis() as i64)
    }

    /// Returns an initial sequence number shortly before the wraparound.
    fn first(&mut self) -> Seq {
        Seq(u32::MAX - self.dice.below(100_000))
    }

    pub fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&mut World) -> bool) {
        while !is_done(self) {
            assert!(self.elapsed < LIMIT, "{what}: {:?} {:?}", self.plan, self.machine);
            self.step();
        }
    }

    pub fn pass(&mut self, time: Duration) {
        let end = self.elapsed + time;
        self.run_until("time passes", |world| world.elapsed >= end);
    }

    /// Advances to the next millisecond in which something happens, and processes its events.
    fn step(&mut self) {
        let now = self.container_now();
        self.advertise();
        while let Some(frame) = self.to_container.take(now) {
            self.container.link.received.push_back(frame);
        }
        self.container.poll(&self.plan, self.reads, now);
        while let Some(frame) = self.container.link.sent.pop_front() {
            self.to_gateway.put(frame, &self.plan.faults_up, &mut self.dice, now);
        }
        while let Some(frame) = self.to_gateway.take(now) {
            self.take(&frame);
        }
        let has_event = self.socket.tick(&self.plan);
        self.flush();
        if let Some(machine) = &mut self.machine {
            if has_event || self.socket.is_broken {
                machine.note_readable(self.socket.has_ended, self.socket.is_broken);
            }
            machine.expire(self.t0 + self.elapsed);
        }
        self.serve();
        let pause = self.pause(has_event);
        self.elapsed += pause;
    }

    /// Keeps the gateway in the container's neighbor cache, whose entries expire after a minute. If smoltcp 0.14 finds no entry for
    /// a fast retransmission, it drops the segment and stops its retransmission timer, so the connection hangs.
    fn advertise(&mut self) {
        if let Some((frame, due)) = &mut self.advertisement
            && *due <= self.elapsed
        {
            self.container.link.received.push_back(frame.clone());
            *due = self.elapsed + Duration::from_secs(30);
        }
    }

    /// Returns the time until the next event, at least one millisecond.
    fn pause(&mut self, is_busy: bool) -> Duration {
        let now = self.container_now();
        let tick = Duration::from_millis(1);
        let is_quiet = self.to_container.is_empty() && self.to_gateway.is_empty() && self.held.is_empty();
        if is_busy || !is_quiet {
            return tick;
        }
        let container = self.container.poll_at(now).map_or(Duration::from_secs(1), |at| (at - now).into());
        let deadline = self.machine.as_ref().and_then(Machine::deadline);
        let gateway = deadline.map_or(container, |at| at.saturating_duration_since(self.now()));
        container.min(gateway).clamp(tick, Duration::from_secs(1))
    }

    fn take(&mut self, frame: &[u8]) {
        let frame = Frame::complete(frame).unwrap();
        let (ipv4, ipv6) = (Some(GATEWAYS.0), Some(GATEWAYS.1));
        let network =
            Network { gateway: Some(Gateway { mac: GATEWAY_MAC, ipv4, ipv6 }), ..Network::default() };
        let packet = Packet::parse(&frame).filter(|packet| packet.protocol == PROTOCOL_TCP);
        let Some(packet) = packet else {
            let mut reply = [0; 2000];
            if let Some(length) = gateway::answer(&network, &frame, &mut reply) {
                let reply = reply[vnet_hdr::HEADER_BYTES..length].to_vec();
                self.advertisement = Some((reply, self.elapsed));
            }
            return;
        };
        assert!(packet.is_intact());
        let (segment, payload) = Segment::parse(packet.transport).unwrap();
        self.take_segment(&segment, payload);
    }

    pub fn take_segment(&mut self, segment: &Segment, payload: &[u8]) {
        let now = self.now();
        let Some(machine) = &mut self.machine else {
            if segment.flags == SYN {
                self.begin(segment);
            } else if let Some(refusal) = segment.refusal(payload.len()) {
                self.write(&refusal, &[]);
            }
            return;
        };
        match machine.take(segment, payload.len(), 1, now) {
            Taken::Payload(range) if range.is_empty() => {}
            Taken::Payload(range) => {
                let payload = &payload[range];
                let taken = if self.held.is_empty() { self.socket.send(&self.plan, payload) } else { 0 };
                self.held.extend_from_slice(&payload[taken..]);
                self.held_bytes_max = self.held_bytes_max.max(self.held.len());
                machine.accept(payload.len(), !self.held.is_empty());
            }
            Taken::Refused(refusal) => self.write(&refusal, &[]),
            Taken::Renewed => {
                self.socket.close();
                self.begin(segment);
            }
        }
        if self.machine.as_ref().is_some_and(Machine::is_urgent) {
            self.serve();
        }
    }

    fn begin(&mut self, syn: &Segment) {
        let (first, mss) = (self.first(), mss(MTU, self.plan.is_ipv6));
        let mut machine = Machine::from_container(syn, first, mss, self.now());
        if self.connects {
            machine.connected();
        }
        self.machine = Some(machine);
        (self.socket, self.end) = (Socket::default(), None);
        self.begun += 1;
    }

    /// Writes buffered data to the socket.
    fn flush(&mut self) {
        if self.held.is_empty() {
            return;
        }
        let taken = self.socket.send(&self.plan, &self.held);
        self.held.drain(..taken);
        if let (true, Some(machine)) = (self.held.is_empty(), &mut self.machine) {
            machine.release(self.t0 + self.elapsed);
        }
    }

    pub fn serve(&mut self) {
        let now = self.now();
        while let Some(machine) = &mut self.machine {
            match machine.next(now) {
                Action::Wait => break,
                Action::Write(segment) => self.write(&segment, &[]),
                Action::Copy { mut segment, offset, bytes } => {
                    match self.socket.peek(offset as usize, bytes as usize) {
                        Ok(data) => {
                            machine.copied(&mut segment, data.len(), data.len() < bytes as usize, now);
                            self.write(&segment, &data);
                        }
                        Err(drained) => machine.drain(drained),
                    }
                }
                Action::Discard(bytes) => self.socket.discard(bytes as usize),
                Action::Shut => self.socket.is_shut = true,
                Action::CheckPeer(check) => {
                    self.socket.asked += usize::from(check.is_new);
                    if !self.socket.is_silent {
                        machine.peer_responded();
                    }
                }
                Action::Close => self.socket.close(),
                Action::End { aborts } => {
                    self.socket.close();
                    (self.machine, self.end) = (None, Some(aborts));
                }
            }
        }
    }

    /// Builds a frame for the container, and delivers its segments one by one.
    fn write(&mut self, segment: &Segment, payload: &[u8]) {
        // smoltcp 0.12 panics with an overflow when it builds a SACK block near the wraparound of sequence numbers.
        let segment = &Segment { permits_sack: false, ..*segment };
        let remote = remote(self.plan.is_ipv6);
        let envelope = Envelope {
            gateway: GATEWAY_MAC,
            container: CONTAINER_MAC,
            source: remote.ip(),
            destination: container_ip(self.plan.is_ipv6),
        };
        let addresses =
            TcpAddresses { envelope, source_port: remote.port(), destination_port: CONTAINER_PORT };
        let mut raw = vec![0; addresses.payload_at(segment)];
        let mss = self.machine.as_ref().map_or(mss(MTU, self.plan.is_ipv6), Machine::mss);
        addresses.write(segment, payload.len(), mss, &mut raw);
        raw.extend_from_slice(payload);
        let frame = Frame::parse(&raw).expect("a TAP would refuse it");
        assert!(frame.packet_bytes() <= MTU as usize);
        let mut frames: Vec<Vec<u8>> = vec![];
        let cut = self.segmenter.encapsulate(Vni::new(1).unwrap(), &frame, |datagrams| {
            frames.extend(datagrams.each().map(|slices| slices.iter().flat_map(|s| s.to_vec()).collect()));
        });
        cut.unwrap();
        let now = self.container_now();
        for frame in frames {
            let frame = frame[vxlan::HEADER_BYTES..].to_vec();
            self.to_container.put(frame, &self.plan.faults, &mut self.dice, now);
        }
    }

    /// Runs until the flow has ended, and checks that all data has arrived at both ends.
    pub fn run_to_the_end(&mut self) {
        self.run_until("the flow ends", |world| world.end.is_some());
        let sent = (self.container.received_bytes, self.socket.taken_bytes);
        assert_eq!(sent, (self.plan.down_bytes, self.plan.up_bytes), "{:?}", self.plan);
        // The container's stack drops its state after a few seconds, and all of its final ACKs may be lost during that time.
        let may_be_reset = self.plan.faults_up.lost > 0;
        assert!(self.end == Some(false) || may_be_reset, "the remote end got a reset: {:?}", self.plan);
        assert!(self.socket.is_shut && self.socket.has_ended);
        assert!(self.socket.left_bytes == Some(0) || may_be_reset, "the kernel would reset the connection");
    }
}
