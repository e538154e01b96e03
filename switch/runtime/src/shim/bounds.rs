//! Limits on the number of clients and execs per container.

/// Limits on a shim's clients and execs, derived from its file descriptor limit. Each kind of client has its own limit, so
/// attached clients can never block a signal or wait request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bounds {
    /// Maximum number of attached clients and log followers combined.
    pub(super) streams: usize,
    /// Maximum number of execs whose clients are connected.
    pub(super) execs: usize,
    /// Maximum number of execs that keep running after their clients have disconnected.
    pub(super) left_execs: usize,
    pub(super) clients: usize,
}

impl Bounds {
    /// Derives the limits from a file descriptor limit. An attached client uses one descriptor. An exec uses up to five while its
    /// client is connected, and two afterward. The shim itself uses about 15.
    pub(super) fn of_descriptors(limit: u64) -> Bounds {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let at_most = |most: usize, share: usize| most.min(limit / share);
        let streams = at_most(224, 5);
        let execs = at_most(64, 16);
        Bounds { streams, execs, left_execs: at_most(256, 16), clients: streams + execs + at_most(64, 16) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descriptors_suffice_at_every_limit() {
        for limit in [64, 100, 256, 1024, 4096, 1 << 20, u64::MAX] {
            let bounds = Bounds::of_descriptors(limit);
            let used = 15 + bounds.clients + 4 * bounds.execs + 2 * bounds.left_execs;
            assert!(used as u64 <= limit, "{limit}: {bounds:?} take {used}");
            assert!(bounds.clients > bounds.streams + bounds.execs, "{limit}: {bounds:?} leave no reserve");
            assert!(bounds.execs > 0 && bounds.left_execs > 0 && bounds.streams > 0, "{limit}: {bounds:?}");
        }
    }
}
