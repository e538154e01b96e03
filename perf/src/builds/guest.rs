//! Two vhost-user guests that exchange 64-byte frames and need almost no CPU time.
//!
//! testpmd polls, so it cannot share a CPU with the worker. These guests fill their rings once, and offer all entries again by
//! advancing an index.

use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_tests::front_end::{FrontEnd, MERGED_BUFFERS, RX, TX, VERSION_1, WRITE};

use super::traffic::{ARRIVAL_TIMEOUT, Sampler, repeating};
use crate::peers::vswitch::Daemon;
use crate::vhost::{Case, switches};

const FEATURES: u64 = VERSION_1 | MERGED_BUFFERS;
const HEADER_BYTES: usize = 12;
const RING_SIZE: u16 = 1024;

/// Size of a buffer. With small buffers, the speed depends less on which physical pages a guest gets.
const BUFFER_BYTES: u32 = 128;

// The memory of each ring begins with its descriptor table. These are the offsets of the other parts, and the total size.
const AVAILABLE: u64 = 0x4000;
const USED: u64 = 0x5000;
const BUFFERS: u64 = 0x8000;
const RING_BYTES: u64 = 0x4_0000;

// Offsets within the available and the used ring.
const INDEX: u64 = 2;
const ENTRIES: u64 = 4;

/// Flag at the start of the available ring.
const NO_INTERRUPT: u16 = 1;

// Requests of the vhost-user protocol.
const GET_FEATURES: u32 = 1;
const SET_FEATURES: u32 = 2;
const SET_MEM_TABLE: u32 = 5;
const SET_VRING_NUM: u32 = 8;
const SET_VRING_ADDR: u32 = 9;
const SET_VRING_BASE: u32 = 10;
const SET_VRING_KICK: u32 = 12;
const SET_VRING_CALL: u32 = 13;

/// Adds two guests to the daemon, and returns a sampler of the frames that both receive, in Mpps.
pub fn sampler(daemon: &Daemon) -> anyhow::Result<Sampler<'static>> {
    let mut guests = Vec::new();
    for (index, socket) in switches::add_guest_sockets([daemon; 2], true)?.iter().enumerate() {
        guests.push(Guest::connect(socket, &Case::SmallFlows.frames(index))?);
    }

    let mut offered: u16 = 0;
    Ok(repeating(2.0 * f64::from(RING_SIZE) / 1e6, move || {
        offered = offered.wrapping_add(RING_SIZE);
        for ring in [RX, TX] {
            for Guest(device) in &guests {
                device.write(table(ring) + AVAILABLE + INDEX, &offered.to_le_bytes());
            }
        }

        for Guest(device) in &guests {
            device.kick.write(1)?;
        }
        guests.iter().try_for_each(|guest| guest.wait_until_received(offered))
    }))
}

struct Guest(FrontEnd);

impl Guest {
    fn connect(socket: &Path, frames: &[Vec<u8>]) -> anyhow::Result<Guest> {
        let socket = UnixStream::connect(socket).context("cannot connect to the socket of a guest")?;
        socket.set_read_timeout(Some(ARRIVAL_TIMEOUT))?;

        let guest = Guest(FrontEnd::new(socket, FEATURES));
        guest.0.memory.set_len(2 * RING_BYTES)?;
        guest.fill_rings(frames);
        guest.start()?;
        Ok(guest)
    }

    fn fill_rings(&self, frames: &[Vec<u8>]) {
        let device = &self.0;

        for (index, frame) in (0..RING_SIZE).zip(frames.iter().cycle()) {
            let buffer = BUFFERS + u64::from(index) * u64::from(BUFFER_BYTES);
            let bytes = [&[0; HEADER_BYTES][..], frame].concat();
            device.write(table(TX) + buffer, &bytes);
            device.describe(table(TX), index, (table(TX) + buffer, bytes.len() as u32, 0, 0));
            device.describe(table(RX), index, (table(RX) + buffer, BUFFER_BYTES, WRITE, 0));
        }

        let entries: Vec<u8> = (0..RING_SIZE).flat_map(u16::to_le_bytes).collect();
        device.write(table(RX) + AVAILABLE + ENTRIES, &entries);
        device.write(table(TX) + AVAILABLE + ENTRIES, &entries);
        device.write(table(TX) + AVAILABLE, &NO_INTERRUPT.to_le_bytes());
    }

    /// Shares the memory and starts both rings. The layout of [`FrontEnd::start`] has no room for rings of this size.
    fn start(&self) -> anyhow::Result<()> {
        let device = &self.0;
        device.request(SET_FEATURES, &[FEATURES], &[]);
        // There is one region, whose guest address, user address and file offset are 0.
        device.request(SET_MEM_TABLE, &[1, 0, 2 * RING_BYTES, 0, 0], &[device.memory.as_fd()]);

        for ring in [RX, TX] {
            let index = ring as u64;
            let at = table(ring);
            device.request(SET_VRING_NUM, &[u64::from(RING_SIZE) << 32 | index], &[]);
            device.request(SET_VRING_BASE, &[index], &[]);
            device.request(SET_VRING_ADDR, &[index, at, at + USED, at + AVAILABLE, 0], &[]);
            device.request(SET_VRING_CALL, &[index], &[device.call.as_fd()]);
            device.request(SET_VRING_KICK, &[index], &[device.kick.as_fd()]);
        }

        ensure!(device.query(GET_FEATURES, &[]).is_some(), "vswitchd has disconnected a guest");
        Ok(())
    }

    /// Waits until the guest has received `count` frames in all, modulo 65,536.
    fn wait_until_received(&self, count: u16) -> anyhow::Result<()> {
        let device = &self.0;

        loop {
            let mut used = [0; 2];
            device.memory.read_exact_at(&mut used, table(RX) + USED + INDEX)?;
            if u16::from_le_bytes(used) == count {
                return Ok(());
            }

            let mut interrupt = [PollFd::new(device.call.as_fd(), PollFlags::POLLIN)];
            ensure!(
                poll(&mut interrupt, PollTimeout::try_from(ARRIVAL_TIMEOUT)?)? > 0,
                "a frame did not arrive"
            );
            nix::unistd::read(&device.call, &mut [0; 8])?;
        }
    }
}

/// Returns the address of a ring's descriptor table.
fn table(ring: usize) -> u64 {
    ring as u64 * RING_BYTES
}
