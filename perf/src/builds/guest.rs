//! The rows of vhost-user guests. testpmd polls, so it cannot share a CPU with the worker, and [light guests](crate::guests) take its place.

use std::time::Duration;

use super::traffic::{SAMPLE, Sampler};
use crate::guests::{Format, Guests};
use crate::peers::vswitch::Daemon;
use crate::vhost::switches;

const FLOWS: usize = 1000;

/// Adds guests to the daemon, and returns a sampler of the frames that all of them receive, in Mpps.
pub fn sampler(daemon: &Daemon, count: usize) -> anyhow::Result<Sampler<'static>> {
    let sockets = switches::add_guest_sockets(&vec![daemon; count], true)?;
    let mut guests = Guests::connect(&sockets, Format::Split)?;
    guests.set_flows(FLOWS);

    Ok(Box::new(move || {
        // The other build has displaced this one from the CPU's caches.
        guests.exchange()?;

        let mut frames = 0;
        let mut elapsed = Duration::ZERO;
        while elapsed < SAMPLE {
            let (more_frames, more_time) = guests.exchange()?;
            frames += more_frames;
            elapsed += more_time;
        }
        Ok(frames as f64 / 1e6 / elapsed.as_secs_f64())
    }))
}
