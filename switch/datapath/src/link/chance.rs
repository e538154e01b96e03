//! The random choices of an impaired link. They depend only on the seed and on the frame's number (SplitMix64; Steele, Lea and
//! Flood, 2014), so a seed affects the same frames regardless of the timing and of the other settings.

use std::time::Duration;

use vswitch_proto::command::Impairment;
use vswitch_proto::wire::{ethernet, vnet_hdr};

const MILLION: u64 = 1_000_000;

/// The random numbers of one frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Chance {
    seed: u64,
    /// Position of the frame's first number in the seed's sequence. Each frame takes four.
    position: u64,
}

impl Chance {
    pub(super) fn of_frame(seed: u64, number: u64) -> Chance {
        Chance { seed, position: number.wrapping_mul(4) }
    }

    /// Returns a random number below `limit`.
    fn draw(self, index: u64, limit: u64) -> u64 {
        ((u128::from(self.number(index)) * u128::from(limit)) >> 64) as u64
    }

    fn number(self, index: u64) -> u64 {
        let step = self.position.wrapping_add(index + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut number = self.seed.wrapping_add(step);
        number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        number ^ (number >> 31)
    }

    /// Returns further numbers for this frame. Taking more than four from its own sequence would change the effect of old seeds.
    fn further(self, number: u64) -> Chance {
        Chance::of_frame(self.number(3), number)
    }

    /// Decides whether the frame is lost. Bursts follow the Gilbert model: a burst ends after each of its frames with the same
    /// probability, and begins as often as the loss rate requires.
    pub(super) fn is_lost(self, settings: &Impairment, was_last_lost: bool) -> bool {
        let loss = u64::from(settings.loss_ppm);
        let burst = u64::from(settings.loss_burst_milliframes);
        if burst == 0 || loss == 0 || loss == MILLION {
            self.draw(0, MILLION) < loss
        } else if was_last_lost {
            self.draw(0, burst) >= 1_000
        } else {
            self.draw(0, burst * (MILLION - loss)) < loss * 1_000
        }
    }

    /// Returns the random numbers of the frame's duplicate, if it gets one.
    pub(super) fn duplicate(self, settings: &Impairment) -> Option<Chance> {
        (self.further(0).draw(0, MILLION) < settings.duplicate_ppm.into()).then(|| self.further(1))
    }

    pub(super) fn skips_delay(self, settings: &Impairment) -> bool {
        self.further(0).draw(1, MILLION) < settings.reorder_ppm.into()
    }

    /// Returns the frame's delay: the mean delay, plus or minus a random amount up to the jitter.
    pub(super) fn delay(self, settings: &Impairment) -> Duration {
        let least_us = settings.delay_us.saturating_sub(settings.jitter_us);
        Duration::from_nanos(least_us * 1_000 + self.draw(3, 2_000 * settings.jitter_us + 1))
    }

    /// May flip one bit after the Ethernet header, and returns whether it did. A frame is left unchanged if it has no payload, or
    /// if its checksum is still partial, because the receiver would not detect the error.
    pub(super) fn corrupt(self, settings: &Impairment, raw: &mut [u8]) -> bool {
        const PAYLOAD_AT: usize = vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES;
        let is_chosen = self.draw(1, MILLION) < settings.corruption_ppm.into();
        if !is_chosen || raw.len() <= PAYLOAD_AT || raw[0] & vnet_hdr::F_NEEDS_CSUM != 0 {
            return false;
        }
        // Clear the flags, so that the receiver verifies the checksum itself.
        raw[0] = 0;
        let bit = self.draw(2, 8 * (raw.len() - PAYLOAD_AT) as u64) as usize;
        raw[PAYLOAD_AT + bit / 8] ^= 1 << (bit % 8);
        true
    }
}
