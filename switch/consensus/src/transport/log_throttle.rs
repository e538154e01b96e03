//! Rate limit for repeated log lines. A rejected node retries every second, possibly for days.
#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::lock;

/// Minimum time between two identical log lines.
const QUIET: Duration = Duration::from_secs(600);

/// Maximum number of log lines to remember. The oldest line is evicted first.
const KEPT_MAX: usize = 64;

#[derive(Default)]
pub(super) struct LogThrottle(Mutex<VecDeque<(String, Instant)>>);

impl LogThrottle {
    pub(super) fn is_due(&self, text: &str) -> bool {
        let now = Instant::now();
        let mut said = lock(&self.0);
        said.retain(|(_, at)| now.duration_since(*at) < QUIET);
        if said.iter().any(|(before, _)| before == text) {
            return false;
        }
        if said.len() == KEPT_MAX {
            said.pop_front();
        }
        said.push_back((text.into(), now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_line_is_due_after_a_pause() {
        let log_throttle = LogThrottle::default();
        assert!(log_throttle.is_due("a") && log_throttle.is_due("b") && !log_throttle.is_due("a"));
        tokio::time::advance(QUIET).await;
        assert!(log_throttle.is_due("a") && !log_throttle.is_due("a"));
        for number in 0..KEPT_MAX {
            assert!(log_throttle.is_due(&number.to_string()));
        }
        assert!(log_throttle.is_due("a"), "it was pushed out");
    }
}
