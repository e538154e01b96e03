//! Schedules another attempt to save a side file, so that it catches up once a full or read-only disk is writable again.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::FileError;

const PAUSE: Duration = Duration::from_secs(5);

/// The time of the next attempt to save a file, if the last attempt has failed.
#[derive(Debug, Default)]
pub struct Retry(Option<Instant>);

impl Retry {
    /// Records the result of saving the file that holds `what`. Only the first of consecutive failures is logged.
    pub fn note(&mut self, what: &str, saved: Result<(), FileError>) {
        let Err(error) = saved else {
            self.0 = None;
            return;
        };

        if self.0.is_none() {
            tracing::warn!("cannot store {what}; will retry: {error}");
        }
        self.0 = Some(Instant::now() + PAUSE);
    }

    pub fn is_due(&self) -> bool {
        self.0.is_some_and(|at| at <= Instant::now())
    }

    /// Waits until the next attempt is due. Never returns if the file is up to date.
    pub async fn due(&self) {
        match self.0 {
            Some(at) => sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn a_failed_save_is_retried_until_one_succeeds() {
        let mut retry = Retry::default();
        assert!(!retry.is_due());

        let full = FileError::Io { path: "file".into(), source: ErrorKind::StorageFull.into() };
        retry.note("a fact", Err(full));
        retry.0 = Some(retry.0.expect("an attempt is scheduled") - PAUSE);
        assert!(retry.is_due());

        retry.note("a fact", Ok(()));
        assert!(!retry.is_due());
    }
}
