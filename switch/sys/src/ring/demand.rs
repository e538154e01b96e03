//! Estimation of how many read buffers an io_uring should provide to the kernel. The estimate depends on how many reads complete
//! at once, and on the size or forwarding cost of recent reads.

/// Maximum amount of CPU cache, in bytes, that the read buffers provided to the kernel should occupy. A ring always provides its
/// minimum number of buffers, even if they exceed this limit.
const CACHE_BYTES: usize = 1 << 20;

/// Number of reads after which the ring reevaluates how many read buffers to provide to the kernel.
pub(super) const WINDOW_READS: usize = 256;

/// Statistics of the io_uring reads in the current measurement window.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) reads: usize,
    bytes: usize,
    /// Number of reads completed by the current [`Ring::enter`](super::Ring::enter) call.
    at_once: usize,
    /// Highest number of reads completed by a single [`Ring::enter`](super::Ring::enter) call.
    pub(super) peak: usize,
}

impl Demand {
    pub(super) const UNKNOWN: Demand = Demand { reads: 0, bytes: 0, at_once: 0, peak: 0 };

    pub(super) fn with_read(self, bytes: usize) -> Demand {
        let at_once = self.at_once + 1;
        let peak = self.peak.max(at_once);
        Demand { reads: self.reads + 1, bytes: self.bytes + bytes, at_once, peak }
    }

    /// Adds `bytes` to the total size of the recorded reads, to account for a frame that is expensive to forward.
    pub(super) fn with_cost(self, bytes: usize) -> Demand {
        Demand { bytes: self.bytes + bytes, ..self }
    }

    pub(super) fn next_enter(self) -> Demand {
        Demand { at_once: 0, ..self }
    }

    /// Starts a new measurement window, carrying over the average read size.
    pub(super) fn next_window(self) -> Demand {
        Demand { reads: self.reads / 2, bytes: self.bytes / 2, at_once: self.at_once, peak: 0 }
    }

    /// Returns whether `buffers` reads of average size would exceed [`CACHE_BYTES`].
    pub(super) fn exceeds_cache(self, buffers: usize) -> bool {
        self.bytes * buffers > CACHE_BYTES * self.reads
    }
}
