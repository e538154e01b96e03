//! Reads a fuzzer's input as a sequence of steps and their arguments.

use std::sync::LazyLock;

pub(super) struct Script<'a>(pub(super) &'a [u8]);

impl<'a> Script<'a> {
    pub(super) fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// Reads a little-endian number.
    pub(super) fn u16(&mut self) -> Option<u16> {
        Some(u16::from_le_bytes([self.byte()?, self.byte()?]))
    }

    /// Reads `length` bytes, or the rest if it is shorter.
    pub(super) fn bytes(&mut self, length: usize) -> &'a [u8] {
        let (bytes, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        bytes
    }
}

/// Returns bytes that depend on `start` and on their position, so that misplaced bytes are noticed. The result for `start + 1` is the
/// same sequence without its first byte.
pub(super) fn pattern(start: usize, length: usize) -> Vec<u8> {
    const PERIOD: usize = 251;
    static CYCLE: LazyLock<Vec<u8>> = LazyLock::new(|| (0..PERIOD as u8).collect());

    let mut bytes = CYCLE.repeat(length / PERIOD + 2);
    bytes.drain(..start % PERIOD);
    bytes.truncate(length);
    bytes
}
