//! Handles interrupt signals for commands that must finish or clean up before they exit.

use std::fs;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::failure::{FAILED, Failure};

/// Exit code of an interrupted command: 128 plus the number of SIGINT.
const INTERRUPTED: u8 = 130;

/// A flag that becomes true when the user interrupts the command.
pub type Stop = watch::Receiver<bool>;

/// Catches the signals that would otherwise kill this process in the middle of a step. A second signal exits immediately.
pub fn catch_signals() -> Result<Stop, Failure> {
    let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
    if !is_ignored(SignalKind::hangup()) {
        kinds.push(SignalKind::hangup());
    }
    catch(&kinds)
}

/// Like [`catch_signals`], but catches only Ctrl-C, and only if the caller does not ignore it.
pub fn catch_interrupt() -> Result<Stop, Failure> {
    if is_ignored(SignalKind::interrupt()) {
        return Ok(never());
    }
    catch(&[SignalKind::interrupt()])
}

fn catch(kinds: &[SignalKind]) -> Result<Stop, Failure> {
    let (sender, stop) = watch::channel(false);
    for &kind in kinds {
        let mut caught = signal(kind)
            .map_err(|error| Failure::new(FAILED, format_args!("cannot catch signals: {error}")))?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while caught.recv().await.is_some() {
                if sender.send_replace(true) {
                    std::process::exit(INTERRUPTED.into());
                }
            }
        });
    }
    Ok(stop)
}

/// Whether this process ignores a signal, such as SIGHUP under nohup(1).
fn is_ignored(kind: SignalKind) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let signals = ignored.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    // The lowest bit of the mask is signal 1.
    signals.is_some_and(|signals| (signals >> (kind.as_raw_value() - 1)) & 1 == 1)
}

/// Waits until the user interrupts.
pub async fn stopped(mut stop: Stop) {
    let is_stopped = stop.wait_for(|stop| *stop).await.is_ok();
    if !is_stopped {
        // The sender was dropped, so no interrupt can arrive.
        std::future::pending::<()>().await;
    }
}

/// Returns a stop flag that never becomes true, for work that must not be interrupted.
pub fn never() -> Stop {
    watch::channel(false).1
}

pub fn interrupted() -> Failure {
    Failure::new(INTERRUPTED, "interrupted")
}
