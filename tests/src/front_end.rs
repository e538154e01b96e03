//! A vhost-user front end and virtio-net driver whose every descriptor a test can control.

use std::fs::File;
use std::io::{IoSlice, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{Ordering, fence};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::EventFd;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

use crate::wait::{DEADLINE, wait_until};

// Feature bits.
pub const CHECKSUMS: u64 = 3;
pub const TSO: u64 = 1 << 7 | 1 << 11;
pub const MERGED_BUFFERS: u64 = 1 << 15;
pub const INDIRECT_DESCRIPTORS: u64 = 1 << 28;
pub const EVENT_INDEX: u64 = 1 << 29;
pub const VERSION_1: u64 = 1 << 32;

// Flags of a descriptor.
pub const NEXT: u16 = 1;
pub const WRITE: u16 = 2;
pub const INDIRECT: u16 = 4;

// The rings, named from the guest's point of view.
pub const RX: usize = 0;
pub const TX: usize = 1;

pub const MEMORY_BYTES: u64 = 1 << 20;
pub const RING_SIZE: u16 = 64;

/// Address of the receive buffers. The first one spans the two regions of the memory.
pub const BUFFERS: u64 = 0x10000;
const SECOND_REGION: u64 = BUFFERS + 16;
const RX_BUFFER_BYTES: u64 = 2048;
pub const TX_BUFFERS: u64 = 0x40000;
const TX_BUFFER_BYTES: u64 = 0x3000;

/// The address in the front end's process that corresponds to guest address 0.
const USER_ADDRESS: u64 = 0x7000_0000_0000;

// Offsets of the parts of a ring from its descriptor table.
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;

/// The address, length, flags and next index of a descriptor.
pub type Descriptor = (u64, u32, u16, u16);

/// A guest's network device. Tests may change the public fields before they call [`FrontEnd::start`].
pub struct FrontEnd {
    pub socket: UnixStream,
    pub memory: File,
    /// The size of the memory that the front end announces.
    pub memory_bytes: u64,
    pub ring_size: u16,
    /// Number of bytes by which the used rings are moved.
    pub misalignment: u64,
    pub call: OwnedFd,
    pub kick: EventFd,
    features: u64,
    offered: [u16; 2],
    received: u16,
}

/// Returns the address of a ring's descriptor table.
pub fn table(ring: usize) -> u64 {
    ring as u64 * 0x4000
}

impl FrontEnd {
    pub fn new(socket: UnixStream, features: u64) -> FrontEnd {
        FrontEnd {
            socket,
            memory: memfd_create("guest", MFdFlags::MFD_CLOEXEC).expect("a memfd").into(),
            memory_bytes: MEMORY_BYTES,
            ring_size: RING_SIZE,
            misalignment: 0,
            call: EventFd::new().expect("an eventfd").into(),
            kick: EventFd::new().expect("an eventfd"),
            features,
            offered: [0; 2],
            received: 0,
        }
    }

    /// Sends a request. Errors are ignored, because the device may already have closed the connection.
    pub fn request(&self, code: u32, words: &[u64], descriptors: &[BorrowedFd<'_>]) {
        let header = [code, 1, 8 * words.len() as u32].map(u32::to_le_bytes).concat();
        let body: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let descriptors: Vec<_> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&descriptors)];
        let pieces = [IoSlice::new(&header), IoSlice::new(&body)];
        let _ = sendmsg::<()>(self.socket.as_raw_fd(), &pieces, &rights, MsgFlags::MSG_NOSIGNAL, None);
    }

    /// Sends a request and returns its reply, or `None` if the device has closed the connection.
    pub fn query(&self, code: u32, words: &[u64]) -> Option<u64> {
        self.request(code, words, &[]);
        let mut reply = [0; 20];
        (&self.socket).read_exact(&mut reply).ok()?;
        reply.last_chunk().copied().map(u64::from_le_bytes)
    }

    /// Shares the memory and starts both rings. Like DPDK, it always claims that the rings start at position 0. Returns whether
    /// the device has kept the connection.
    pub fn start(&self) -> bool {
        self.memory.set_len(MEMORY_BYTES).expect("the memory can be resized");
        self.request(2, &[self.features], &[]);
        let region = |start, end| [start, end - start, USER_ADDRESS + start, start];
        let regions =
            [&[2][..], &region(0, SECOND_REGION), &region(SECOND_REGION, self.memory_bytes)].concat();
        self.request(5, &regions, &[self.memory.as_fd(); 2]);
        for ring in [RX, TX] {
            let (index, at) = (ring as u64, USER_ADDRESS + table(ring));
            self.request(8, &[u64::from(self.ring_size) << 32 | index], &[]);
            self.request(10, &[index], &[]);
            self.request(9, &[index, at, at + USED + self.misalignment, at + AVAILABLE, 0], &[]);
            self.request(13, &[index], &[self.call.as_fd()]);
            self.request(12, &[index], &[self.kick.as_fd()]);
        }
        self.query(1, &[]).is_some()
    }

    pub fn write(&self, address: u64, bytes: &[u8]) {
        self.memory.write_all_at(bytes, address).expect("the memory can be written");
        fence(Ordering::SeqCst);
    }

    fn read(&self, address: u64, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.memory.read_exact_at(&mut bytes, address).expect("the memory can be read");
        bytes
    }

    fn read_u16(&self, address: u64) -> u16 {
        let bytes = self.read(address, 2);
        u16::from_le_bytes([bytes[0], bytes[1]])
    }

    /// Writes a descriptor into the table at `table`.
    pub fn describe(&self, table: u64, index: u16, (address, bytes, flags, next): Descriptor) {
        let fields =
            [&address.to_le_bytes()[..], &bytes.to_le_bytes(), &flags.to_le_bytes(), &next.to_le_bytes()];
        self.write(table + 16 * u64::from(index), &fields.concat());
    }

    /// Makes a chain available, advances the ring's index by `step`, and kicks the device if it has asked for that.
    pub fn offer(&mut self, ring: usize, head: u16, step: u16) {
        let (at, before) = (table(ring), self.offered[ring]);
        self.write(at + AVAILABLE + 4 + 2 * u64::from(before % RING_SIZE), &head.to_le_bytes());
        self.offered[ring] = before.wrapping_add(step);
        self.write(at + AVAILABLE + 2, &self.offered[ring].to_le_bytes());
        let wants_kick = match self.features & EVENT_INDEX {
            0 => self.read_u16(at + USED) == 0,
            _ => self.read_u16(at + USED + 4 + 8 * u64::from(RING_SIZE)) == before,
        };
        if ring == TX && wants_kick {
            self.kick.write(1).expect("the eventfd has room");
        }
    }

    fn header_bytes(&self) -> usize {
        if self.features & (VERSION_1 | MERGED_BUFFERS) == 0 { 10 } else { 12 }
    }

    pub fn add_receive_buffers(&mut self, count: u16) {
        for _ in 0..count {
            let index = self.offered[RX] % RING_SIZE;
            let address = BUFFERS + u64::from(index) * RX_BUFFER_BYTES;
            self.describe(table(RX), index, (address, RX_BUFFER_BYTES as u32, WRITE, 0));
            self.offer(RX, index, 1);
        }
    }

    /// Sends a frame with these offload fields. If indirect descriptors were negotiated, the header gets its own descriptor.
    pub fn send(&mut self, offloads: [u8; 10], frame: &[u8]) {
        let index = self.offered[TX] % RING_SIZE;
        let indirect = TX_BUFFERS + u64::from(index) * TX_BUFFER_BYTES;
        let (at, header_bytes, bytes) = (indirect + 32, self.header_bytes() as u32, frame.len() as u32);
        self.write(at, &[&offloads[..], &[0; 2][..self.header_bytes() - 10], frame].concat());
        self.describe(indirect, 0, (at, header_bytes, NEXT, 1));
        self.describe(indirect, 1, (at + u64::from(header_bytes), bytes, 0, 0));
        let is_indirect = self.features & INDIRECT_DESCRIPTORS != 0;
        let descriptor =
            if is_indirect { (indirect, 32, INDIRECT, 0) } else { (at, header_bytes + bytes, 0, 0) };
        self.describe(table(TX), index, descriptor);
        self.offer(TX, index, 1);
    }

    /// Makes all transmit descriptors available at once, in order, and waits until the device has used them.
    pub fn send_whole_ring(&mut self) {
        let heads: Vec<u8> = (0..RING_SIZE).flat_map(u16::to_le_bytes).collect();
        self.write(table(TX) + AVAILABLE + 4, &heads);
        self.offer(TX, 0, RING_SIZE);

        let used = || self.read_u16(table(TX) + USED + 2);
        wait_until("the device has read the ring", used, |used| *used == self.offered[TX]);
    }

    /// Returns the offload fields and the bytes of the next frame. If there is none yet, it waits for an interrupt.
    pub fn receive(&mut self) -> ([u8; 10], Vec<u8>) {
        self.write(table(RX) + AVAILABLE + 4 + 2 * u64::from(RING_SIZE), &self.received.to_le_bytes());
        while self.read_u16(table(RX) + USED + 2) == self.received {
            let timeout = PollTimeout::try_from(DEADLINE).expect("the deadline is short enough");
            assert_ne!(
                poll(&mut [PollFd::new(self.call.as_fd(), PollFlags::POLLIN)], timeout),
                Ok(0),
                "no interrupt"
            );
            nix::unistd::read(&self.call, &mut [0; 8]).expect("the eventfd is readable");
        }
        let mut raw = self.take_buffer();
        if self.features & MERGED_BUFFERS != 0 {
            for _ in 1..u16::from_le_bytes([raw[10], raw[11]]) {
                raw.extend(self.take_buffer());
            }
        }
        (*raw.first_chunk().expect("a buffer holds a header"), raw.split_off(self.header_bytes()))
    }

    fn take_buffer(&mut self) -> Vec<u8> {
        let entry = table(RX) + USED + 4 + 8 * u64::from(self.received % RING_SIZE);
        self.received += 1;
        self.read(
            BUFFERS + u64::from(self.read_u16(entry)) * RX_BUFFER_BYTES,
            self.read_u16(entry + 4).into(),
        )
    }
}
