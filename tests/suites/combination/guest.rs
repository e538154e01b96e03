//! The network card of a guest on a stream socket.
//!
//! The guest is a network namespace, so it has a real TCP/IP stack and needs no time to boot. Its card is a TAP, whose frames a
//! thread copies to and from the socket. Like QEMU, the thread reconnects whenever the socket is closed.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use vswitch_sys::tun;
use vswitch_tests::netns::inside;

/// Interval in milliseconds at which the thread reconnects, and checks whether the card was removed.
const INTERVAL_MS: u16 = 100;

/// A network card. Dropping it removes its interface.
pub struct Card {
    is_removed: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Card {
    /// Creates the interface `name` in a namespace, and connects it to a socket.
    pub fn plug(netns: &Path, name: &str, socket: PathBuf) -> Card {
        let tap = inside(netns, || File::options().read(true).write(true).open("/dev/net/tun")).unwrap();
        let mut padded = [0; tun::NAME_BYTES];
        padded[..name.len()].copy_from_slice(name.as_bytes());
        tun::set_iff(&tap, &padded, libc::IFF_TAP | libc::IFF_NO_PI).unwrap();
        let is_removed = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_removed);
        let thread = thread::spawn(move || {
            while !flag.load(Ordering::Relaxed) {
                if UnixStream::connect(&socket).and_then(|stream| relay(&tap, &stream, &flag)).is_err() {
                    thread::sleep(Duration::from_millis(INTERVAL_MS.into()));
                }
            }
        });
        Card { is_removed, thread: Some(thread) }
    }
}

impl Drop for Card {
    fn drop(&mut self) {
        self.is_removed.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Copies frames in both directions. On the socket, each frame follows its length.
fn relay(mut tap: &File, mut stream: &UnixStream, is_removed: &AtomicBool) -> io::Result<()> {
    // A suspended daemon must not keep the card from being removed.
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.set_write_timeout(Some(Duration::from_secs(10)))?;
    let mut frame = vec![0; 65_536];
    while !is_removed.load(Ordering::Relaxed) {
        let mut polled = [tap.as_fd(), stream.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        poll(&mut polled, INTERVAL_MS)?;
        let [is_sending, is_receiving] = polled.map(|fd| fd.any() == Some(true));
        if is_sending {
            let bytes = tap.read(&mut frame)?;
            stream.write_all(&[&(bytes as u32).to_be_bytes(), &frame[..bytes]].concat())?;
        }
        if is_receiving {
            let mut length = [0; 4];
            stream.read_exact(&mut length)?;
            let frame = &mut frame[..u32::from_be_bytes(length) as usize];
            stream.read_exact(frame)?;
            // The interface refuses frames until the test has set it up.
            let _ = tap.write(frame);
        }
    }
    Ok(())
}
