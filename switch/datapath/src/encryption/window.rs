//! The replay window of one lane, as a ring of bitmap words (RFC 6479).

/// Number of counters, up to and including the highest accepted one, that may arrive out of order.
pub(super) const WINDOW_PACKETS: u64 = 4096;

/// Number of words in the ring. The extra word lets the window advance by clearing whole words.
const WORDS: u64 = WINDOW_PACKETS / 64 + 1;

#[derive(Debug)]
pub(super) struct ReplayWindow {
    highest: u64,
    seen: [u64; WORDS as usize],
}

impl ReplayWindow {
    pub(super) const fn new() -> ReplayWindow {
        ReplayWindow { highest: 0, seen: [0; WORDS as usize] }
    }

    /// Records the counter of an authentic packet. Returns `false` if the counter was seen before, or is too old to tell.
    pub(super) fn accept(&mut self, counter: u64) -> bool {
        if counter > self.highest {
            for word in (self.highest / 64 + 1..=counter / 64).take(WORDS as usize) {
                self.seen[(word % WORDS) as usize] = 0;
            }
            self.highest = counter;
        } else if self.highest - counter >= WINDOW_PACKETS {
            return false;
        }
        let word = &mut self.seen[(counter / 64 % WORDS) as usize];
        let bit = 1 << (counter % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_window_agrees_with_a_set(steps in prop::collection::vec(
            prop_oneof![8 => -70..70_i64, 4 => -4200..-4000_i64, 2 => -4200..4300_i64, 1 => 4000..4300_i64, 1 => 0..1_i64 << 40],
            1..600,
        )) {
            let (mut window, mut seen) = (ReplayWindow::new(), BTreeSet::<u64>::new());
            for step in steps {
                let highest = seen.last().copied().unwrap_or(0);
                let counter = highest.saturating_add_signed(step);
                let expected = counter + WINDOW_PACKETS > highest && seen.insert(counter);
                prop_assert_eq!(window.accept(counter), expected, "{} after {}", counter, highest);
            }
        }
    }

    #[test]
    fn the_window_holds_exactly_4096_counters() {
        for highest in 5000..5130 {
            let mut window = ReplayWindow::new();
            assert!((0..900).chain([highest]).all(|counter| window.accept(counter)));
            assert!(!window.accept(highest - 4096));
            assert!((highest - 4095..highest).all(|counter| window.accept(counter)));
            assert!(!(0..=highest).any(|counter| window.accept(counter)));
        }
    }
}
