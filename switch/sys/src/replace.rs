//! Atomic replacement of a file's content, either by renaming or, if the file is bind-mounted elsewhere, in place.
//!
//! # In-place replacement
//!
//! A bind mount refers to an inode, so renaming a new file over the source does not affect the mount. Linux 6.1 cannot swap a
//! mount atomically either, because `MOVE_MOUNT_BENEATH` requires Linux 6.5. A plain write is not atomic for readers, because
//! ext4 and tmpfs do not lock reads against writes.
//!
//! A write lease makes the replacement atomic. The kernel grants the lease only while no one else has the file open, and blocks
//! every open until the lease is released. A reader that opens, reads and closes the file therefore sees either the old or the
//! new content in full, whatever its size. An open with `O_NONBLOCK` fails with `EWOULDBLOCK` instead of blocking for a few
//! microseconds.
//!
//! If a reader keeps the file open for longer than [`LEASE_WAIT_MAX`], or the file system does not support leases, the file is
//! written without a lease. The new content is padded with newlines to the old length and written in a single call, and then the
//! file is truncated. Readers never see an empty or short file. But a concurrent read, or a read that spans several pages, can
//! return a mix of old and new content. [`Written`] reports which method was used.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

mod lease;

/// Default time that a writer waits for readers to close the file. It is longer than the typical scheduling delay of a reader on
/// a busy machine.
pub const LEASE_WAIT_MAX: Duration = Duration::from_millis(100);

/// Minimum number of attempts to take the write lease, even if the timeout has already passed. If a reader keeps reopening the
/// file, an attempt can succeed only while the file is briefly closed.
const ATTEMPTS_MIN: usize = 20;

/// Maximum size, in bytes, to which new file content is padded with newlines. The padding lets a single write cover all of the
/// old content.
const PADDING_BYTES_MAX: u64 = 1 << 20;

/// Delay between attempts to take a write lease on a file (fcntl(2)).
const LEASE_RETRY: Duration = Duration::from_micros(100);

/// Result of an in-place replacement, which indicates whether readers may have seen mixed content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    /// Every reader saw either the old or the new content in full.
    Atomically,
    /// The file was open elsewhere, so a concurrent read may have returned a mix of old and new content.
    UnderReaders,
}

/// Replaces the content of an existing file without changing its inode. Waits about `lease_wait_max` (usually
/// [`LEASE_WAIT_MAX`]), but at least a few milliseconds, for readers to close the file.
///
/// # Errors
/// Fails immediately with `WouldBlock` if another process holds a lease on the file. Also returns the errors of open(2) and
/// write(2).
pub fn in_place(path: &Path, content: &[u8], lease_wait_max: Duration) -> io::Result<Written> {
    let file = File::options().write(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let leased = wait_for_lease(&file, lease_wait_max);
    let result = overwrite(&file, content);
    if leased {
        lease::release(&file)?;
    }
    result?;
    Ok(if leased { Written::Atomically } else { Written::UnderReaders })
}

fn wait_for_lease(file: &File, wait_max: Duration) -> bool {
    let deadline = Instant::now() + wait_max;
    for attempt in 1.. {
        match lease::take_write(file) {
            Ok(()) => return true,
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return false,
            Err(_) if attempt >= ATTEMPTS_MIN && Instant::now() >= deadline => return false,
            Err(_) => thread::sleep(LEASE_RETRY),
        }
    }
    false
}

fn overwrite(file: &File, content: &[u8]) -> io::Result<()> {
    // Limit the padding, in case another program has made the file very large.
    let old_length = file.metadata()?.len().min(PADDING_BYTES_MAX) as usize;
    let mut padded = content.to_vec();
    padded.resize(content.len().max(old_length), b'\n');
    file.write_all_at(&padded, 0)?;
    file.set_len(content.len() as u64)
}

/// Atomically creates or replaces a file with the permissions `mode`. After a crash, the file has either the old or the new
/// content in full.
pub fn by_rename(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let new = Path::new(&name);
    let mut file = File::options().write(true).create(true).truncate(true).mode(mode).open(new)?;
    // Set the permissions explicitly, so that the umask does not affect them.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(new, path)
}

/// Converts a `NotFound` error into success, for operations that remove or rename a file.
pub fn ignore_absent(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    #[test]
    fn readers_see_all_of_the_old_or_all_of_the_new() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        // The content spans several pages, and each line contains its generation, so any mix of two versions is detected.
        let content = |generation: usize| format!("{generation}\n").repeat(3000 + 500 * (generation % 7));
        fs::write(&path, content(0)).unwrap();
        let (reads, done) = (AtomicUsize::new(0), AtomicBool::new(false));
        let last = thread::scope(|scope| {
            let reader = scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let text = fs::read_to_string(&path).unwrap();
                    let generation: usize = text.lines().next().expect("never empty").parse().unwrap();
                    assert!(text == content(generation), "a mixture in generation {generation}");
                    reads.fetch_add(1, Ordering::Relaxed);
                    thread::yield_now();
                }
            });
            // On a busy machine, the reader may take a long time to close the file, or even to be scheduled.
            let patient = Duration::from_secs(60);
            let mut generation = 0;
            let mut outcome = Ok(Written::Atomically);
            let enough = |generation| generation >= 500 && reads.load(Ordering::Relaxed) >= 10;
            while matches!(outcome, Ok(Written::Atomically)) && !enough(generation) && !reader.is_finished() {
                generation += 1;
                outcome = in_place(&path, content(generation).as_bytes(), patient);
            }
            done.store(true, Ordering::Relaxed);
            assert!(matches!(outcome, Ok(Written::Atomically)), "{outcome:?}");
            generation
        });
        assert_eq!(fs::read_to_string(&path).unwrap(), content(last));
    }

    #[test]
    fn file_leased_by_another_process_fails_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        fs::write(&path, "old\n").unwrap();
        let holder = File::options().write(true).open(&path).unwrap();
        lease::take_write(&holder).unwrap();
        let refused = in_place(&path, b"new\n", LEASE_WAIT_MAX).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        drop(holder);
        assert_eq!(in_place(&path, b"new\n", LEASE_WAIT_MAX).unwrap(), Written::Atomically);
    }

    #[test]
    fn file_with_open_readers_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        fs::write(&path, "a long old content\n").unwrap();
        let kept = File::open(&path).unwrap();
        assert_eq!(in_place(&path, b"new\n", LEASE_WAIT_MAX).unwrap(), Written::UnderReaders);
        let mut seen = [0; 8];
        let length = kept.read_at(&mut seen, 0).unwrap();
        assert_eq!(&seen[..length], b"new\n");
        drop(kept);
        assert_eq!(in_place(&path, b"", LEASE_WAIT_MAX).unwrap(), Written::Atomically);
        assert_eq!(fs::read(&path).unwrap(), b"");
    }
}
