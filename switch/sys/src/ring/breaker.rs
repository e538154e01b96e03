//! Fault injection that lets tests make a ring fail. It does nothing without the `testing` feature.

use std::io;

#[cfg(feature = "testing")]
#[derive(Clone, Default)]
pub(super) struct Breaker(std::sync::Arc<std::sync::atomic::AtomicBool>);

#[cfg(feature = "testing")]
impl Breaker {
    pub(super) fn new() -> Breaker {
        Breaker::default()
    }

    /// Makes every later call of `check` fail, which simulates a broken io_uring.
    pub(super) fn trip(&self) {
        self.0.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Returns EBADF if [`Breaker::trip`] was called.
    pub(super) fn check(&self) -> io::Result<()> {
        let has_tripped = self.0.load(std::sync::atomic::Ordering::Relaxed);
        if has_tripped { Err(io::Error::from_raw_os_error(libc::EBADF)) } else { Ok(()) }
    }
}

#[cfg(not(feature = "testing"))]
pub(super) struct Breaker;

#[cfg(not(feature = "testing"))]
impl Breaker {
    pub(super) fn new() -> Breaker {
        Breaker
    }

    pub(super) fn check(&self) -> io::Result<()> {
        Ok(())
    }
}
