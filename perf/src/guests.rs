//! Light vhost-user guests, each of which sends 64-byte frames to all others in turn.
//!
//! One thread plays all guests. It writes and checks every frame, but needs less CPU time than testpmd, and can share a CPU with
//! the switch. A guest waits for its slowest receiver, so all pairs get the same rate, and a switch has no reason to drop a frame.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_tests::front_end::{FrontEnd, MERGED_BUFFERS, RX, TX, VERSION_1};
use vswitch_tests::shared_memory::SharedMemory;

use crate::builds::traffic::ARRIVAL_TIMEOUT;
use crate::stop;
use pairs::Pairs;
pub use ring::Format;
use ring::Ring;

mod pairs;
mod ring;

/// Maximum number of frames that are under way from one guest. They fit into one ring, and so do those to one guest.
const WINDOW: usize = 768;

/// A guest sends a multiple of this many frames to each other guest at a time.
const BURST: usize = 16;

// Feature bits.
const RING_PACKED: u64 = 1 << 34;
const IN_ORDER: u64 = 1 << 35;

// Requests of the vhost-user protocol.
const GET_FEATURES: u32 = 1;
const SET_FEATURES: u32 = 2;
const SET_MEM_TABLE: u32 = 5;
const SET_VRING_NUM: u32 = 8;
const SET_VRING_ADDR: u32 = 9;
const SET_VRING_BASE: u32 = 10;
const SET_VRING_KICK: u32 = 12;
const SET_VRING_CALL: u32 = 13;

/// The guests of one switch. No frames are under way between two calls.
pub struct Guests {
    guests: Vec<Guest>,
    pairs: Pairs,
}

/// The result of [`Guests::flood`].
pub struct Flood {
    pub frames_per_s: f64,
    /// Share of the frames that found their transmit ring empty. It is near 0 if the switch is the limit, and near 1 if the guests are.
    pub late_share: f64,
}

impl Guests {
    /// Connects a guest to each socket. They have the first addresses of [`crate::vhost::switches::GUESTS`].
    pub fn connect(sockets: &[PathBuf], format: Format) -> anyhow::Result<Guests> {
        let guests = sockets.iter().map(|socket| Guest::connect(socket, format));
        Ok(Guests { guests: guests.collect::<anyhow::Result<_>>()?, pairs: Pairs::new(sockets.len()) })
    }

    /// Sets the number of flows of all guests together. Each pair has at least one.
    pub fn set_flows(&mut self, flows: usize) {
        self.pairs.set_flows(flows);
    }

    /// Sends as fast as the switch forwards. The guests poll, so they need a CPU of their own, and get no more interrupts.
    pub fn flood(&mut self, duration: Duration) -> anyhow::Result<Flood> {
        self.guests.iter().for_each(|guest| guest.rx.disable_interrupts(&guest.memory));

        let received_before = self.pairs.received();
        let mut late = 0;
        let start = Instant::now();
        while start.elapsed() < duration {
            stop::check()?;

            for index in 0..self.guests.len() {
                self.receive(index)?;
                let added = self.fill(index);
                if self.guests[index].tx.outstanding() == added {
                    late += added;
                }
                self.guests[index].transmit()?;
            }
        }
        let frames_per_s = (self.pairs.received() - received_before) as f64 / start.elapsed().as_secs_f64();

        let deadline = Instant::now() + ARRIVAL_TIMEOUT;
        while self.pairs.check_complete().is_err() && Instant::now() < deadline {
            stop::check()?;
            self.receive_all()?;
        }
        self.pairs.check_complete()?;

        let late_share = late as f64 / (self.pairs.received() - received_before) as f64;
        Ok(Flood { frames_per_s, late_share })
    }

    /// Sends one window of frames from each guest, and sleeps until they have arrived. Returns their number, and the time that the
    /// switch took. That time omits the guests' work, because they may share the switch's CPU.
    pub fn exchange(&mut self) -> anyhow::Result<(usize, Duration)> {
        let frames = (0..self.guests.len()).map(|index| self.fill(index)).sum();

        let start = Instant::now();
        self.guests.iter_mut().try_for_each(Guest::transmit)?;
        for (index, guest) in self.guests.iter().enumerate() {
            if !guest.wait_until_received(self.pairs.sent_to(index))? {
                break;
            }
        }
        let elapsed = start.elapsed();

        self.receive_all()?;
        self.pairs.check_complete()?;
        Ok((frames, elapsed))
    }

    /// Adds frames to a guest's transmit ring until its window is full, and returns their number. Each frame has another
    /// destination than the one before it, unless there are only two guests.
    fn fill(&mut self, from: usize) -> usize {
        let count = self.guests.len();
        let Guest { memory, tx, .. } = &mut self.guests[from];
        while tx.take(memory).is_some() {}

        let in_window = WINDOW / (count - 1) - self.pairs.longest_backlog(from);
        let in_ring = (ring::SIZE - tx.outstanding()) / (count - 1);
        let per_receiver = in_window.min(in_ring) / BURST * BURST;

        for _ in 0..per_receiver {
            for to in (0..count).filter(|to| *to != from) {
                tx.add_frame(memory, &self.pairs.send(from, to));
            }
        }
        per_receiver * (count - 1)
    }

    /// Checks the frames that a guest has received, and offers their buffers again.
    fn receive(&mut self, to: usize) -> anyhow::Result<()> {
        let Guest { memory, rx, .. } = &mut self.guests[to];

        // The buffers are offered last, so that this does not write to descriptors that it has yet to read.
        while let Some((bytes, frame)) = rx.take_frame(memory) {
            ensure!(bytes == ring::PACKET_BYTES, "guest {to} has received a frame of the wrong length");
            self.pairs.receive(to, &frame)?;
        }

        self.guests[to].offer_buffers();
        Ok(())
    }

    fn receive_all(&mut self) -> anyhow::Result<()> {
        (0..self.guests.len()).try_for_each(|index| self.receive(index))
    }
}

struct Guest {
    device: FrontEnd,
    memory: SharedMemory,
    rx: Ring,
    tx: Ring,
}

impl Guest {
    fn connect(socket: &Path, format: Format) -> anyhow::Result<Guest> {
        let socket = UnixStream::connect(socket).context("cannot connect to the socket of a guest")?;
        socket.set_read_timeout(Some(ARRIVAL_TIMEOUT))?;

        let device = FrontEnd::new(socket, 0);
        let memory = SharedMemory::map(&device.memory, 2 * ring::BYTES)?;
        let mut guest = Guest { device, memory, rx: Ring::new(RX, format), tx: Ring::new(TX, format) };

        guest.tx.disable_interrupts(&guest.memory);
        guest.offer_buffers();
        guest.start(format)?;
        Ok(guest)
    }

    /// Shares the memory and starts both rings. The layout of [`FrontEnd::start`] has no room for rings of this size.
    fn start(&self, format: Format) -> anyhow::Result<()> {
        // The first position of a packed ring includes its wrap counter.
        let (ring_features, first_position) = match format {
            Format::Split => (0, 0),
            Format::Packed => (RING_PACKED | IN_ORDER, 1 << 15),
        };

        let device = &self.device;
        device.request(SET_FEATURES, &[VERSION_1 | MERGED_BUFFERS | ring_features], &[]);
        // There is one region, whose guest address, user address and file offset are 0.
        device.request(SET_MEM_TABLE, &[1, 0, 2 * ring::BYTES as u64, 0, 0], &[device.memory.as_fd()]);

        for (index, ring) in [(RX as u64, &self.rx), (TX as u64, &self.tx)] {
            device.request(SET_VRING_NUM, &[(ring::SIZE as u64) << 32 | index], &[]);
            device.request(SET_VRING_BASE, &[first_position << 32 | index], &[]);
            device.request(SET_VRING_ADDR, &[&[index][..], &ring.addresses(), &[0]].concat(), &[]);
            device.request(SET_VRING_CALL, &[index], &[device.call.as_fd()]);
            device.request(SET_VRING_KICK, &[index], &[device.kick.as_fd()]);
        }

        ensure!(device.query(GET_FEATURES, &[]).is_some(), "the switch has disconnected a guest");
        Ok(())
    }

    /// Fills the receive ring with buffers.
    fn offer_buffers(&mut self) {
        while self.rx.outstanding() < ring::SIZE {
            self.rx.add(&self.memory);
        }
        self.rx.publish(&self.memory);
    }

    fn transmit(&mut self) -> anyhow::Result<()> {
        if self.tx.publish(&self.memory) && self.tx.needs_kick(&self.memory) {
            self.device.kick.write(1)?;
        }
        Ok(())
    }

    /// Sleeps until the guest has received `count` frames in all. Returns false after a timeout.
    fn wait_until_received(&self, count: usize) -> anyhow::Result<bool> {
        while !self.rx.is_used(&self.memory, count - 1) {
            let mut interrupt = [PollFd::new(self.device.call.as_fd(), PollFlags::POLLIN)];
            if poll(&mut interrupt, PollTimeout::try_from(ARRIVAL_TIMEOUT)?)? == 0 {
                return Ok(false);
            }
            nix::unistd::read(&self.device.call, &mut [0; 8])?;
        }
        Ok(true)
    }
}
