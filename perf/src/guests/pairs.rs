//! Numbers the frames from each guest to each other guest, and checks every byte of those that arrive.

use anyhow::{bail, ensure};

use crate::vhost::switches::GUESTS;
use crate::vhost::{FIRST_PORT, udp_frame};

/// A UDP frame of 64 bytes, as little-endian words. The last word is its number.
pub type Frame = [u64; 8];

/// The frames from one guest to another.
#[derive(Debug)]
struct Pair {
    /// The frame without its source port and number.
    template: Frame,
    sent: usize,
    received: usize,
}

impl Pair {
    fn new(from: usize, to: usize) -> Pair {
        let mut bytes = udp_frame(from, to, size_of::<Frame>(), 0, 0);
        // Without a UDP checksum, the port and the number can change at no cost.
        bytes[40..42].fill(0);

        let (words, _) = bytes.as_chunks();
        Pair { template: std::array::from_fn(|at| u64::from_le_bytes(words[at])), sent: 0, received: 0 }
    }

    #[inline(always)]
    fn frame(&self, number: usize, flows: u32) -> Frame {
        let source_port = FIRST_PORT + (number as u32 % flows) as u16;

        let mut frame = self.template;
        frame[4] |= u64::from(source_port.swap_bytes()) << 16;
        frame[7] = number as u64;
        frame
    }
}

/// The traffic among all guests.
#[derive(Debug)]
pub struct Pairs {
    /// The pairs, by sender and receiver. A guest sends nothing to itself.
    pairs: Vec<Vec<Pair>>,
    flows_per_pair: u32,
}

impl Pairs {
    pub fn new(guests: usize) -> Pairs {
        let pairs_of = |from| Vec::from_iter((0..guests).map(|to| Pair::new(from, to)));
        Pairs { pairs: Vec::from_iter((0..guests).map(pairs_of)), flows_per_pair: 1 }
    }

    /// Divides a number of flows among the pairs, rounding up. No frames may be under way.
    pub fn set_flows(&mut self, flows: usize) {
        let guests = self.pairs.len();
        self.flows_per_pair = flows.div_ceil(guests * (guests - 1)) as u32;
    }

    /// Returns the next frame of a pair, and counts it as sent.
    #[inline(always)]
    pub fn send(&mut self, from: usize, to: usize) -> Frame {
        let pair = &mut self.pairs[from][to];
        pair.sent += 1;
        pair.frame(pair.sent - 1, self.flows_per_pair)
    }

    /// Counts a frame that a guest has received. Fails unless it is exactly the next one that its sender has sent to that guest.
    #[inline(always)]
    pub fn receive(&mut self, to: usize, frame: &Frame) -> anyhow::Result<()> {
        let from = guest_of(frame[1].to_le_bytes()[3]);
        let Some(pairs) = self.pairs.get_mut(from) else {
            bail!("guest {to} has received a frame that no guest has sent");
        };

        let pair = &mut pairs[to];
        let expected = pair.frame(pair.received, self.flows_per_pair);
        // Unlike `==`, this keeps both frames in registers.
        let difference = (0..frame.len()).fold(0, |bits, at| bits | (frame[at] ^ expected[at]));
        if difference == 0 && pair.received < pair.sent {
            pair.received += 1;
            return Ok(());
        }

        let addressee = guest_of(frame[0].to_le_bytes()[5]);
        ensure!(addressee == to, "a frame from guest {from} to guest {addressee} has reached guest {to}");
        bail!("a frame from guest {from} to guest {to} was lost, duplicated, damaged or reordered")
    }

    /// Returns the largest number of frames that are under way from a guest to any single other guest.
    pub fn longest_backlog(&self, from: usize) -> usize {
        self.pairs[from].iter().map(|pair| pair.sent - pair.received).max().unwrap_or(0)
    }

    /// Returns the number of frames that were sent to a guest.
    pub fn sent_to(&self, to: usize) -> usize {
        self.pairs.iter().map(|pairs| pairs[to].sent).sum()
    }

    pub fn received(&self) -> usize {
        self.pairs.iter().flatten().map(|pair| pair.received).sum()
    }

    /// Fails if any frame is still under way.
    pub fn check_complete(&self) -> anyhow::Result<()> {
        for (from, pairs) in self.pairs.iter().enumerate() {
            for (to, pair) in pairs.iter().enumerate() {
                let missing = pair.sent - pair.received;
                ensure!(
                    missing == 0,
                    "frames from guest {from} to guest {to} did not arrive ({missing} missing)"
                );
            }
        }
        Ok(())
    }
}

/// Returns the index of the guest whose MAC address ends with this byte. The addresses are consecutive.
fn guest_of(last_byte: u8) -> usize {
    last_byte.wrapping_sub(GUESTS[0].0.0[5]).into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_the_next_frame_of_a_pair_is_accepted() {
        let mut pairs = Pairs::new(4);
        let [first, second] = [(); 2].map(|()| pairs.send(3, 1));
        let mut error = |to, frame| pairs.receive(to, &frame).unwrap_err().to_string();

        assert_eq!(error(2, first), "a frame from guest 3 to guest 1 has reached guest 2");
        assert_eq!(error(3, first), "a frame from guest 3 to guest 1 has reached guest 3");
        assert!(error(1, second).ends_with("reordered"));
        for byte in 0..64 {
            let mut damaged = first;
            damaged[byte / 8] ^= 1 << (byte % 8 * 8);
            error(1, damaged);
        }

        pairs.receive(1, &first).unwrap();
        assert!(pairs.receive(1, &first).is_err());
    }

    #[test]
    fn a_pair_whose_frames_are_missing_is_named() {
        let mut pairs = Pairs::new(4);
        let [arriving, missing] = [1, 3].map(|to| pairs.send(2, to));
        pairs.receive(1, &arriving).unwrap();

        let error = pairs.check_complete().unwrap_err().to_string();
        assert_eq!(error, "frames from guest 2 to guest 3 did not arrive (1 missing)");
        assert_eq!(pairs.longest_backlog(2), 1);

        pairs.receive(3, &missing).unwrap();
        pairs.check_complete().unwrap();
    }

    #[test]
    fn the_flows_are_divided_among_the_pairs() {
        for (guests, flows, expected) in [(2, 1000, 500), (4, 1000, 84), (4, 1, 1)] {
            let mut pairs = Pairs::new(guests);
            pairs.set_flows(flows);

            let source_port = |frame: Frame| ((frame[4] >> 16) as u16).swap_bytes();
            let ports = BTreeSet::from_iter((0..2000).map(|_| source_port(pairs.send(0, 1))));
            assert_eq!(ports, BTreeSet::from_iter(FIRST_PORT..FIRST_PORT + expected));
        }
    }
}
