//! Tests with pipes and sockets. The worker's tests cover TAPs.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixDatagram;

use nix::fcntl::OFlag;
use nix::unistd::pipe2;

use super::*;

const BUFFERS: u16 = 4;

fn ring() -> Option<Ring> {
    ring_of(BUFFERS, 64)
}

/// Creates a ring. If io_uring is unavailable, prints the reason and returns `None`.
fn ring_of(buffers: u16, buffer_bytes: u32) -> Option<Ring> {
    match Ring::new(buffers, buffer_bytes) {
        Ok(ring) => {
            ring.enable().unwrap();
            Some(ring)
        }
        Err(why) => {
            println!("{why}");
            vswitch_needs::Need::Missing("io_uring").check();
            None
        }
    }
}

/// Creates a pipe that the ring reads from.
fn pipe_in() -> (SharedFd, File) {
    let (read, write) = pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC).unwrap();
    (read.into(), write.into())
}

/// Creates a pipe that the ring writes to.
fn pipe_out() -> (File, SharedFd) {
    let (read, write) = pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC).unwrap();
    (read.into(), write.into())
}

/// Creates a socket pair. The ring reads from the first socket.
fn sockets() -> (SharedFd, UnixDatagram) {
    let (here, there) = UnixDatagram::pair().unwrap();
    here.set_nonblocking(true).unwrap();
    (Arc::new(here.into()), there)
}

fn next(ring: &Ring) -> Completion<'_> {
    loop {
        match ring.next() {
            Some(completion) => return completion,
            None => ring.enter(true).unwrap(),
        }
    }
}

#[test]
fn a_buffer_is_kept_until_the_last_write_from_it() {
    // Use more writes than fit in one submission.
    const WRITES: usize = 3 * ENTRIES as usize + 1;
    let Some(ring) = ring() else { return };
    let ((from, mut source), (mut sink, to)) = (pipe_in(), pipe_out());
    ring.read(&from, 7).unwrap();
    source.write_all(b"hello").unwrap();
    let Completion::Read { key: 7, result: Ok(filled), more: true } = next(&ring) else {
        panic!("it is a read");
    };
    assert_eq!((filled.bytes(), ring.provided_buffers()), (&b"hello"[..], BUFFERS as usize - 1));
    (0..WRITES).for_each(|_| assert_eq!(filled.write(&to, 8).unwrap(), None));
    drop(filled);
    let mut written = 0;
    while ring.has_unfinished_writes() {
        assert_eq!(ring.provided_buffers(), BUFFERS as usize - 1);
        ring.submit().unwrap();
        while let Some(completion) = ring.next() {
            assert!(matches!(completion, Completion::Written { key: 8, result: Ok(5) }), "{completion:?}");
            written += 1;
        }
    }
    assert_eq!((written, ring.provided_buffers()), (WRITES, BUFFERS.into()));
    drop(to);
    ring.release_descriptors().unwrap();
    let mut all = Vec::new();
    sink.read_to_end(&mut all).unwrap();
    assert!(all == b"hello".repeat(WRITES));
}

#[test]
fn a_descriptor_stays_open_until_its_requests_are_submitted() {
    let Some(ring) = ring() else { return };
    let ((from, mut source), (mut sink, to)) = (pipe_in(), pipe_out());
    let (number, watched) = (to.as_raw_fd(), Arc::downgrade(&to));
    ring.read(&from, 1).unwrap();
    drop(from);
    source.write_all(b"hello").unwrap();
    let Completion::Read { result: Ok(filled), .. } = next(&ring) else { panic!("it is a read") };
    filled.write(&to, 2).unwrap();
    drop(to);
    // This file would reuse the descriptor number if the number were free.
    let other = File::open("/dev/null").unwrap();
    assert_ne!(other.as_raw_fd(), number);
    ring.release_descriptors().unwrap();
    assert!(watched.upgrade().is_none());
    assert!(matches!(next(&ring), Completion::Written { key: 2, result: Ok(5) }));
    let mut all = Vec::new();
    sink.read_to_end(&mut all).unwrap();
    assert_eq!(all, b"hello");
    // The read continues after the descriptor is closed.
    source.write_all(b"again").unwrap();
    assert!(matches!(next(&ring), Completion::Read { result: Ok(filled), .. } if filled.bytes() == b"again"));
}

#[test]
fn a_lone_write_needs_no_request() {
    let Some(ring) = ring() else { return };
    let ((from, mut source), (mut sink, to)) = (pipe_in(), pipe_out());
    ring.read(&from, 1).unwrap();
    source.write_all(b"hello").unwrap();
    let Completion::Read { result: Ok(filled), .. } = next(&ring) else { panic!("it is a read") };
    filled.write(&to, 2).unwrap();
    assert!(matches!(ring.write_single(), Some((2, Ok(5)))));
    assert!(ring.write_single().is_none() && !ring.has_unfinished_writes());
    filled.write(&to, 2).unwrap();
    filled.write(&to, 2).unwrap();
    assert!(ring.write_single().is_none(), "there are two");
    drop(filled);
    for _ in 0..2 {
        assert!(matches!(next(&ring), Completion::Written { key: 2, result: Ok(5) }));
    }
    let mut all = [0; 16];
    assert_eq!(sink.read(&mut all).unwrap(), 15);
}

#[test]
fn a_read_without_a_buffer_ends_and_can_be_started_again() {
    let Some(ring) = ring() else { return };
    let (here, there) = sockets();
    ring.read(&here, 1).unwrap();
    ring.enter(false).unwrap();
    let mut kept = Vec::new();
    for n in 0..=BUFFERS {
        there.send(&n.to_ne_bytes()).unwrap();
    }
    let error = loop {
        match next(&ring) {
            Completion::Read { result: Ok(filled), more: true, .. } => kept.push(filled),
            Completion::Read { result: Err(error), more: false, .. } => break error,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(error.raw_os_error(), Some(libc::ENOBUFS));
    assert_eq!((kept.len(), ring.provided_buffers()), (BUFFERS.into(), 0));
    assert!(kept.iter().zip(0u16..).all(|(filled, n)| filled.bytes() == n.to_ne_bytes()));
    kept.clear();
    ring.read(&here, 1).unwrap();
    let Completion::Read { result: Ok(filled), .. } = next(&ring) else { panic!("it is a read") };
    assert_eq!(filled.bytes(), BUFFERS.to_ne_bytes());
}

#[test]
fn requests_can_be_cancelled() {
    let Some(ring) = ring() else { return };
    let (from, _source) = pipe_in();
    ring.read(&from, 1).unwrap();
    ring.poll(&from, 2).unwrap();
    ring.enter(false).unwrap();
    ring.cancel_read(1).unwrap();
    ring.cancel_poll(2).unwrap();
    let (mut read, mut polled, mut cancelled) = (0, 0, 0);
    while (read, polled, cancelled) != (1, 1, 2) {
        match next(&ring) {
            Completion::Read { key: 1, result: Err(e), more: false } => {
                assert_eq!(e.raw_os_error(), Some(libc::ECANCELED));
                read += 1;
            }
            Completion::Polled { key: 2, more: false } => polled += 1,
            Completion::Cancelled => cancelled += 1,
            other => panic!("{other:?}"),
        }
    }
    // A ring can be dropped while it has active requests.
    ring.read(&from, 1).unwrap();
    ring.enter(false).unwrap();
}

#[test]
fn a_write_can_be_submitted_behind_any_number_of_writes_to_others() {
    let Some(ring) = ring() else { return };
    let (from, mut source) = pipe_in();
    let (mut sink, to) = pipe_out();
    let (_other_sink, other) = pipe_out();
    ring.read(&from, 1).unwrap();
    source.write_all(b"a").unwrap();
    let Completion::Read { result: Ok(filled), .. } = next(&ring) else { panic!("it is a read") };

    for later_writes in [0, ENTRIES - 1, ENTRIES, 2 * ENTRIES] {
        filled.write(&to, 2).unwrap();
        for _ in 0..later_writes {
            filled.write(&other, 3).unwrap();
        }

        filled.submit_writes_to(&to);
        assert_eq!(sink.read(&mut [0; 2]).ok(), Some(1), "with {later_writes} later writes");
        ring.submit().unwrap();
    }
}

#[test]
fn writes_stay_in_order_whatever_their_number() {
    let Some(ring) = ring() else { return };
    let (here, there) = sockets();
    let (mut sink, to) = pipe_out();
    ring.read(&here, 1).unwrap();
    let mut expected = Vec::new();
    // These counts leave a single write pending while earlier writes are unsubmitted, or exceed the limit on writes in flight.
    for count in [1, 2, ENTRIES as usize + 1, 2 * ENTRIES as usize + 1, UNFINISHED_WRITES_MAX + 3] {
        there.send(b"a").unwrap();
        there.send(b"z").unwrap();
        let first = next(&ring);
        let second = next(&ring);
        let (Completion::Read { result: Ok(first), .. }, Completion::Read { result: Ok(second), .. }) =
            (first, second)
        else {
            panic!("they are reads");
        };
        (1..count).for_each(|_| assert!(first.write(&to, 2).is_ok()));
        assert!(second.write(&to, 2).is_ok());
        drop((first, second));
        let _ = ring.write_single();
        while ring.has_unfinished_writes() {
            ring.submit().unwrap();
            while let Some(completion) = ring.next() {
                assert!(matches!(completion, Completion::Written { result: Ok(1), .. }), "{completion:?}");
            }
        }
        expected.extend(std::iter::repeat_n(b'a', count - 1).chain(*b"z"));
    }
    drop(to);
    ring.release_descriptors().unwrap();
    let mut all = Vec::new();
    sink.read_to_end(&mut all).unwrap();
    assert!(all == expected);
}

/// Sends `count` messages, and reads until all have arrived or a read finds no buffer. The returned flag is true in the second
/// case.
fn read_all<'a>(ring: &'a Ring, count: usize, message: &[u8]) -> (Vec<Filled<'a>>, bool) {
    let (here, there) = sockets();
    there.set_nonblocking(true).unwrap();
    ring.read(&here, 1).unwrap();
    let (mut filled, mut has_run_out, mut sent) = (Vec::new(), false, 0);
    while filled.len() < count && !has_run_out {
        // Send as many messages as fit in the socket buffer.
        while sent < count && there.send(message).is_ok() {
            sent += 1;
        }
        match next(ring) {
            Completion::Read { result: Ok(one), .. } => filled.push(one),
            Completion::Read { result: Err(error), more: false, .. } => {
                assert_eq!(error.raw_os_error(), Some(libc::ENOBUFS));
                has_run_out = true;
            }
            other => panic!("{other:?}"),
        }
    }
    if !has_run_out {
        drop(there);
        ring.cancel_read(1).unwrap();
        while !matches!(next(ring), Completion::Read { more: false, .. }) {}
    }
    (filled, has_run_out)
}

/// Checks that each buffer is either provided or spare, and is listed exactly once. The ring must have no filled buffers.
fn assert_whole(ring: &Ring) {
    let spare = ring.spare.borrow();
    assert_eq!(ring.provided_buffers() + spare.len(), ring.uses.len());
    let mut indices = spare.clone();
    indices.sort_unstable();
    indices.dedup();
    assert_eq!(indices.len(), spare.len());
    assert!(ring.uses.iter().all(|uses| uses.get() == 0));
}

#[test]
fn the_kernel_has_as_many_buffers_as_are_needed() {
    const ALL: usize = 16;
    let Some(ring) = ring_of(ALL as u16, 64) else { return };
    assert_eq!(ring.provided_buffers(), TARGET_MIN);
    for wanted in [TARGET_MIN, 8, ALL] {
        let (filled, has_run_out) = read_all(&ring, ALL + 1, b"short");
        assert_eq!((filled.len(), has_run_out), (wanted, true));
        assert_eq!(ring.raise_target(), wanted < ALL, "when they are all there, that is a shortage");
        drop(filled);
        assert_whole(&ring);
    }
    assert_eq!(ring.provided_buffers(), ALL);
    // Read one message at a time.
    for _ in 0..WINDOW_READS * 3 {
        assert_eq!(read_all(&ring, 1, b"short").0.len(), 1);
    }
    assert_eq!(ring.provided_buffers(), TARGET_MIN);
    assert_whole(&ring);
    // Provide enough buffers for nine requests.
    ring.provide_at_least(9);
    assert_eq!(ring.provided_buffers(), 9);
    ring.provide_at_least(ALL * 2);
    assert_eq!(ring.provided_buffers(), ALL);
    assert_whole(&ring);
}

#[test]
fn long_reads_stay_in_the_cache() {
    let after = |bytes| (0..WINDOW_READS).fold(Demand::UNKNOWN, |demand, _| demand.with_read(bytes));
    let long = after(1 << 16);
    assert!(!long.exceeds_cache(16) && long.exceeds_cache(32));
    let next = long.next_window();
    assert!(next.exceeds_cache(32), "how long they are stays known");
    assert_eq!((long.peak, next.peak), (WINDOW_READS, 0));
    assert!(!after(1500).exceeds_cache(128) && !Demand::UNKNOWN.exceeds_cache(128));
}
