//! Batches of UDP datagrams that are sent to one tunnel endpoint in a single call.

use std::io::IoSlice;

/// Maximum number of UDP datagrams per send (UDP_MAX_SEGMENTS in include/linux/udp.h before Linux 6.9, which doubled it).
pub const DATAGRAMS_MAX: usize = 64;

/// Maximum number of payload bytes per send, which is the largest UDP payload of an IPv4 packet without options.
pub const SEND_BYTES_MAX: usize = 65_507;

/// A batch of UDP datagrams, stored as slices for a gathering write. All have the same length, except that the last may be
/// shorter.
#[derive(Debug, Clone, Copy)]
pub struct Datagrams<'a> {
    slices: &'a [IoSlice<'a>],
    slices_each: usize,
    bytes_each: usize,
    bytes: usize,
}

impl<'a> Datagrams<'a> {
    #[inline]
    pub fn one(slices: &'a [IoSlice<'a>]) -> Datagrams<'a> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        Datagrams { slices, slices_each: slices.len().max(1), bytes_each: bytes, bytes }
    }

    /// Creates a batch in which each datagram is one slice.
    #[inline]
    pub fn singles(slices: &'a [IoSlice<'a>]) -> Datagrams<'a> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        Datagrams { slices, slices_each: 1, bytes_each: slices.first().map_or(0, |slice| slice.len()), bytes }
    }

    /// Creates a batch in which each datagram consists of two slices.
    #[inline]
    pub fn pairs(slices: &'a [IoSlice<'a>]) -> Datagrams<'a> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        let bytes_each = slices.iter().take(2).map(|slice| slice.len()).sum();
        Datagrams { slices, slices_each: 2, bytes_each, bytes }
    }

    pub fn count(&self) -> usize {
        self.slices.len().div_ceil(self.slices_each)
    }

    /// Returns the total length of all datagrams.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the length of each datagram except the last.
    pub fn bytes_each(&self) -> usize {
        self.bytes_each
    }

    pub fn slices(&self) -> &'a [IoSlice<'a>] {
        self.slices
    }

    #[inline]
    pub fn each(&self) -> impl ExactSizeIterator<Item = &'a [IoSlice<'a>]> + use<'a> {
        self.slices.chunks(self.slices_each)
    }
}
