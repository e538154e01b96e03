//! Histogram of commit latency, which is the time from a proposal to its commit.
#![forbid(unsafe_code)]

use std::time::Duration;

/// Upper bounds of the buckets, in seconds. An additional bucket counts all longer durations.
const BOUNDS_S: [f64; 8] = [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0];

/// Histogram of the commit latency of proposals that this node handled as the leader.
#[derive(Debug, Clone, Copy, Default)]
pub struct CommitTimes {
    /// Number of commits in each bucket.
    buckets: [u64; BOUNDS_S.len() + 1],
    sum: Duration,
}

impl CommitTimes {
    pub(super) fn add(&mut self, took: Duration) {
        let bucket = BOUNDS_S.partition_point(|bound_s| *bound_s < took.as_secs_f64());
        self.buckets[bucket] += 1;
        self.sum += took;
    }

    /// Returns the cumulative buckets: each upper bound in seconds, with the number of commits that took at most that long.
    pub fn up_to(&self) -> impl Iterator<Item = (f64, u64)> {
        BOUNDS_S
            .into_iter()
            .enumerate()
            .map(move |(at, bound_s)| (bound_s, self.buckets[..=at].iter().sum::<u64>()))
    }

    /// Returns the total number of commits.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns the sum of all commit latencies.
    pub fn sum(&self) -> Duration {
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_count_for_each_bound_that_they_keep() {
        let mut times = CommitTimes::default();
        for took_ms in [1, 2, 20, 10_000] {
            times.add(Duration::from_millis(took_ms));
        }
        let commits: Vec<u64> = times.up_to().map(|(_, commits)| commits).collect();
        assert_eq!(commits, [1, 2, 2, 3, 3, 3, 3, 3]);
        assert_eq!((times.count(), times.sum()), (4, Duration::from_millis(10_023)));
    }
}
