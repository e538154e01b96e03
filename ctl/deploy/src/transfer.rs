//! Copies bind-mounted files to the other hosts of a lab. The first host, where `lab up` runs, reads the files, and the node's
//! host writes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{Mode, SFlag, fstatat, mkdirat};
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};
use serde::{Deserialize, Serialize};
use vswitch_cli::failure::{FAILED, Failure, warn};
use vswitch_cli::private_file;
use vswitch_lab::digest;
use vswitch_lab::hosts::normalize;
use vswitch_lab::limits::{COPIED_BYTES_MAX, COPIED_MAX};
use vswitch_proto::text::{from_bytes, to_bytes};

/// A file to copy to another host of a lab, identified by its path on the host where `lab up` runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    path: String,
    kind: Kind,
    mode: u32,
}

impl Entry {
    /// Returns the digest of the file, whose contents are `data`.
    fn sum(&self, data: &[u8]) -> String {
        match &self.kind {
            Kind::Link(target) => link_sum(&to_bytes(target)),
            Kind::Directory | Kind::File(_) => sum(self.mode, data),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Directory,
    /// A regular file, with its size in bytes.
    File(usize),
    /// A symbolic link, with its target.
    Link(String),
}

/// A set of files to copy. `bytes` holds their contents, concatenated in the order of `entries`.
#[derive(Debug, Default)]
pub struct Archive {
    pub entries: Vec<Entry>,
    pub bytes: Vec<u8>,
}

/// Reads the files and directories that nodes bind-mount.
///
/// # Errors
/// When there are too many files, they are too large, or one is a special file.
pub fn read(sources: &BTreeSet<&str>) -> Result<Archive, Failure> {
    let mut copied = Archive::default();
    for source in sources {
        let target = normalize(source);
        copied.add(Path::new(source), target.as_bytes(), true).map_err(|problem| {
            let message = format!("{source} cannot be copied to another host: {problem}");
            Failure::usage(format_args!(
                "{message}; copy it yourself, and bind it from a path outside the topology file's directory"
            ))
        })?;
    }
    Ok(copied)
}

impl Archive {
    /// Adds a file, or a directory and its contents. A symbolic link is followed only if it is itself the source of a bind mount.
    fn add(&mut self, source: &Path, target: &[u8], is_bound: bool) -> Result<(), String> {
        let problem = |error: io::Error| format!("{}: {error}", source.display());
        let found = if is_bound { fs::metadata(source) } else { fs::symlink_metadata(source) };
        let found = found.map_err(problem)?;
        if self.entries.len() == COPIED_MAX {
            return Err(format!("there are more than {COPIED_MAX} files"));
        }

        let mut entry = |kind| {
            let mode = found.permissions().mode() & 0o7777;
            self.entries.push(Entry { path: from_bytes(target), kind, mode });
        };
        if found.is_dir() {
            entry(Kind::Directory);
            for name in names_in(source).map_err(problem)? {
                self.add(&source.join(&name), &[target, b"/", name.as_bytes()].concat(), false)?;
            }
        } else if found.is_symlink() {
            let link = fs::read_link(source).map_err(problem)?;
            entry(Kind::Link(from_bytes(link.as_os_str().as_bytes())));
        } else if found.is_file() {
            let room = COPIED_BYTES_MAX - self.bytes.len();
            let start = self.bytes.len();
            let file = File::open(source).map_err(problem)?;
            file.take(room as u64 + 1).read_to_end(&mut self.bytes).map_err(problem)?;
            let size = self.bytes.len() - start;
            if size > room {
                return Err(format!("the files total more than {} MiB", COPIED_BYTES_MAX >> 20));
            }
            entry(Kind::File(size));
        } else {
            return Err(format!("{} is neither a file nor a directory", source.display()));
        }
        Ok(())
    }
}

/// Returns the total size of the files, in bytes.
pub fn size(entries: &[Entry]) -> usize {
    let size = |entry: &Entry| if let Kind::File(size) = entry.kind { size } else { 0 };
    entries.iter().fold(0, |sum, entry| sum.saturating_add(size(entry)))
}

/// Takes the place of the digest of a file that could not be written. The next copy replaces such a file.
const UNFINISHED: &str = "unfinished";

/// Maps each path to the digest of the file as it was last received.
#[derive(Default, Serialize, Deserialize)]
pub struct Received(BTreeMap<String, String>);

impl Received {
    /// Reads the digests. If they are missing or damaged, every file counts as changed.
    pub fn load(record: &Path) -> Received {
        fs::read(record).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    /// Returns the sources of bind mounts whose copies below `root` have something that was not received. The paths are relative.
    pub fn changed_sources(&self, root: &Path) -> Vec<PathBuf> {
        let mut changed = Vec::new();
        let mut pending = vec![PathBuf::new()];
        while let Some(path) = pending.pop() {
            let key = key_of(&path);
            let below = format!("{}/", key.trim_end_matches('/'));
            let is_above_source =
                !self.0.contains_key(&key) && self.0.keys().any(|source| source.starts_with(&below));

            if (is_above_source || key == "/")
                && let Ok(names) = names_in(&root.join(&path))
            {
                pending.extend(names.iter().map(|name| path.join(name)));
            } else if self.has_changed(root, &path) {
                changed.push(path);
            }
        }
        changed.sort();
        changed
    }

    /// Returns whether deleting a copy could lose data. That includes anything that cannot be read.
    fn has_changed(&self, root: &Path, path: &Path) -> bool {
        let copy = root.join(path);
        let found = match copy.symlink_metadata() {
            Ok(found) => found,
            Err(error) => return error.kind() != io::ErrorKind::NotFound,
        };

        if found.is_dir() {
            let Ok(names) = names_in(&copy) else { return true };
            return names.iter().any(|name| self.has_changed(root, &path.join(name)));
        }

        let now = if found.is_file() {
            File::open(&copy).and_then(|file| sum_of(&file))
        } else if found.is_symlink() {
            fs::read_link(&copy).map(|target| link_sum(target.as_os_str().as_bytes()))
        } else {
            // A socket or a FIFO holds no data.
            return false;
        };
        is_modified(self.0.get(&key_of(path)), now.ok().as_ref())
    }
}

/// Returns whether a node has written a file. `before` is its digest when it was received, and `now` is `None` if it is unreadable.
fn is_modified(before: Option<&String>, now: Option<&String>) -> bool {
    before.is_none_or(|before| before != UNFINISHED && now != Some(before))
}

/// Returns the key in [`Received`] for a path that is relative to the root of the copies.
fn key_of(path: &Path) -> String {
    format!("/{}", from_bytes(path.as_os_str().as_bytes()))
}

fn names_in(directory: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Writes the files below `root`, and their digests to `record`. Existing files are updated in place, because running nodes have
/// them mounted. Files that a node has created or modified are left unchanged.
pub fn write(root: &Path, record: &Path, Archive { entries, bytes }: &Archive) -> Result<(), Failure> {
    let failed = |path: &Path, error: &dyn std::fmt::Display| {
        Failure::new(FAILED, format_args!("cannot write {}: {error}", path.display()))
    };

    fs::create_dir_all(root).map_err(|error| failed(root, &error))?;
    let top: OwnedFd = File::open(root).map_err(|error| failed(root, &error))?.into();

    let Received(mut known) = Received::load(record);

    let mut rest = &bytes[..];
    let mut put_all = || {
        for entry in entries {
            let path = path_of(entry);
            let data = match entry.kind {
                Kind::File(size) => rest.split_off(..size),
                _ => Some(&[][..]),
            };
            let data = data.ok_or_else(|| failed(&path, &"the received data is truncated"))?;

            let before = known.remove(&entry.path);
            let is_written = put(&top, &path, entry, data, before.as_ref()).map_err(|error| {
                known.insert(entry.path.clone(), UNFINISHED.into());
                failed(&path, &error)
            })?;

            if is_written {
                known.insert(entry.path.clone(), entry.sum(data));
            } else {
                warn(format_args!(
                    "{} has changed, but was not copied because a node modified its copy; run 'vswitchctl lab down' to \
                     set the modified copy aside",
                    path.display()
                ));
                known.extend(before.map(|before| (entry.path.clone(), before)));
            }
        }

        // Set the mode of read-only directories last, after their contents have been written.
        for entry in entries.iter().rev().filter(|entry| is_closed(entry)) {
            let path = path_of(entry);
            let closed = find(&top, &path).and_then(|(parent, name)| set_mode(&parent, name, entry.mode));
            closed.map_err(|error| failed(&path, &error))?;
        }
        Ok(())
    };

    let done = put_all();
    let json = serde_json::to_vec(&known).expect("it is plain data");
    done.and(private_file::write(record, &json))
}

fn path_of(entry: &Entry) -> PathBuf {
    OsString::from_vec(to_bytes(&entry.path)).into()
}

/// Whether an entry is a directory that its owner cannot write to.
fn is_closed(entry: &Entry) -> bool {
    entry.kind == Kind::Directory && entry.mode & 0o700 != 0o700
}

/// Returns a digest of a file's contents and mode.
fn sum(mode: u32, data: &[u8]) -> String {
    format!("{:o} {}", mode & 0o777, digest(data))
}

fn link_sum(target: &[u8]) -> String {
    format!("link {}", digest(target))
}

/// Opens the parent directory of a file, creating it if necessary. Also returns the file name.
fn find<'a>(top: &OwnedFd, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
    let names: Vec<&OsStr> = path.iter().filter(|name| *name != "/").collect();
    let (Some((name, parents)), false) = (names.split_last(), names.iter().any(|name| *name == "..")) else {
        return Err(io::Error::other("it is not the absolute path of a file"));
    };
    let mut parent = top.try_clone()?;
    for name in parents {
        parent = enter(&parent, name)?;
    }
    Ok((parent, name))
}

fn set_mode(parent: &OwnedFd, directory: &OsStr, mode: u32) -> io::Result<()> {
    File::from(enter(parent, directory)?).set_permissions(Permissions::from_mode(mode))
}

/// Writes one copied file, unless its digest equals `before`, the digest of the previous copy. Returns false, without writing, if
/// a lab node has modified the file. Symbolic links are never followed, because containers can write to these directories.
fn put(top: &OwnedFd, path: &Path, entry: &Entry, data: &[u8], before: Option<&String>) -> io::Result<bool> {
    let Entry { kind, mode, .. } = entry;
    let (parent, name) = find(top, path)?;
    let came = entry.sum(data);

    let there = fstatat(&parent, name, AtFlags::AT_SYMLINK_NOFOLLOW);
    let is_file = there.is_ok_and(|there| there.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFREG.bits());
    if is_file && *kind != Kind::Directory {
        if before == Some(&came) {
            return Ok(true);
        }

        let now = open(&parent, name, OFlag::O_RDONLY).and_then(|file| sum_of(&file)).ok();
        if now.as_ref() == Some(&came) {
            return Ok(true);
        }
        if is_modified(before, now.as_ref()) {
            return Ok(false);
        }
    }

    match kind {
        Kind::Directory => {
            let is_same = before == Some(&came) && mode & 0o700 == 0o700;
            // Ignore a failure to set the mode of a previously copied directory, because a lab node may have changed its owner.
            let set = if is_same { Ok(()) } else { set_mode(&parent, name, mode | 0o700) };
            if before.is_none_or(|before| before == UNFINISHED) { set.map(|()| true) } else { Ok(true) }
        }
        Kind::Link(target) => {
            let target = OsString::from_vec(to_bytes(target));
            if readlinkat(&parent, name).ok().as_ref() != Some(&target) {
                remove(&parent, name)?;
                symlinkat(target.as_os_str(), &parent, name)?;
            }
            Ok(true)
        }
        Kind::File(_) => {
            let file = if is_file { open(&parent, name, OFlag::O_WRONLY).ok() } else { None };
            let mut file = match file {
                Some(file) => file,
                None => {
                    remove(&parent, name)?;
                    open(&parent, name, OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL)?
                }
            };

            file.set_len(0)?;
            file.write_all(data)?;
            file.set_permissions(Permissions::from_mode(*mode))?;
            Ok(true)
        }
    }
}

/// Opens a file without following symbolic links. It uses nonblocking mode, because opening would hang if the file had been
/// replaced with a FIFO.
fn open(parent: &OwnedFd, name: &OsStr, flags: OFlag) -> io::Result<File> {
    let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    Ok(openat(parent, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())
}

/// Returns a digest of an open file's contents and mode.
fn sum_of(file: &File) -> io::Result<String> {
    let mut data = Vec::new();
    file.take(COPIED_BYTES_MAX as u64 + 1).read_to_end(&mut data)?;
    Ok(sum(file.metadata()?.permissions().mode(), &data))
}

/// Opens a directory, creating it if necessary.
fn enter(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    match mkdirat(parent, name, Mode::S_IRWXU) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    Ok(openat(parent, name, flags, Mode::empty())?)
}

fn remove(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match unlinkat(parent, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_arrive_with_their_modes_and_links() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let inside = |path: &str| from.path().join(path);
        fs::create_dir_all(inside("cfg/empty")).unwrap();
        fs::write(inside("cfg/run"), "#!/bin/sh\n").unwrap();
        fs::set_permissions(inside("cfg/run"), Permissions::from_mode(0o750)).unwrap();
        symlink("run", inside("cfg/start")).unwrap();
        fs::write(inside("one"), "1").unwrap();
        let (cfg, one) = (inside("cfg"), inside("./one"));
        let copy = || {
            let copied = read(&[cfg.to_str().unwrap(), one.to_str().unwrap()].into()).unwrap();
            write(&to.path().join("files"), &to.path().join("copied"), &copied)
        };
        copy().unwrap();
        let there = |path: &str| to.path().join("files").join(inside(path).strip_prefix("/").unwrap());
        assert_eq!(fs::read_to_string(there("cfg/start")).unwrap(), "#!/bin/sh\n");
        assert_eq!(fs::metadata(there("cfg/run")).unwrap().permissions().mode() & 0o7777, 0o750);
        assert!(there("cfg/empty").is_dir());

        // A file that a node has open is updated in place, and a symbolic link that a node planted is not followed.
        let mut open = File::open(there("one")).unwrap();
        fs::write(inside("one"), "2").unwrap();
        let outside = to.path().join("outside");
        fs::write(&outside, "mine").unwrap();
        fs::remove_file(there("cfg/run")).unwrap();
        symlink(&outside, there("cfg/run")).unwrap();
        copy().unwrap();
        let mut text = String::new();
        open.read_to_string(&mut text).unwrap();
        assert_eq!((text.as_str(), fs::read_to_string(&outside).unwrap().as_str()), ("2", "mine"));
        assert_eq!(fs::read_to_string(there("cfg/run")).unwrap(), "#!/bin/sh\n");
        fs::remove_dir_all(there("cfg")).unwrap();
        symlink("/", there("cfg")).unwrap();
        assert!(copy().is_err());
    }

    #[test]
    fn files_that_cannot_be_written_are_copied_again_and_changed_ones_are_kept() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let cfg = from.path().join("cfg");
        let set = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        let change = |name: &str, text: &str| {
            let path = cfg.join(name);
            set(&cfg, 0o755);
            let _ = fs::remove_file(&path);
            fs::write(&path, text).unwrap();
            set(&path, 0o400);
            set(&cfg, 0o555);
        };
        fs::create_dir(&cfg).unwrap();
        change("key", "1");
        change("saved", "1");
        let files = to.path().join("files");
        let there = files.join(cfg.strip_prefix("/").unwrap());
        let copy = || {
            let copied = read(&[cfg.to_str().unwrap()].into()).unwrap();
            write(&files, &to.path().join("copied"), &copied).unwrap();
            assert_eq!(fs::metadata(&there).unwrap().permissions().mode() & 0o777, 0o555);
            ["key", "saved"].map(|name| fs::read_to_string(there.join(name)).unwrap())
        };
        assert_eq!(copy(), ["1", "1"]);
        assert_eq!(copy(), ["1", "1"]);
        // A file that a node has modified is kept, whether or not the first host changes the original.
        set(&there.join("saved"), 0o600);
        fs::write(there.join("saved"), "node").unwrap();
        change("key", "2");
        assert_eq!(copy(), ["2", "node"]);
        change("saved", "2");
        assert_eq!(copy(), ["2", "node"]);
        set(&cfg, 0o755);
        set(&there, 0o755);
    }

    #[test]
    fn anything_that_a_node_wrote_counts_as_a_change() {
        type Change = fn(&Path) -> io::Result<()>;
        let changes: [(Change, bool); 8] = [
            (|_| Ok(()), false),
            (|copy| fs::remove_file(copy.join("sub/file")), false),
            (|copy| fs::create_dir(copy.join("empty")), false),
            (|copy| Ok(nix::unistd::mkfifo(&copy.join("pipe"), Mode::S_IRWXU)?), false),
            (|copy| fs::write(copy.join("sub/file"), "2"), true),
            (|copy| fs::write(copy.join("sub").join(OsStr::from_bytes(b"\xff")), ""), true),
            (|copy| symlink("/", copy.join("new")), true),
            (|copy| fs::remove_file(copy.join("link")).and_then(|()| symlink("x", copy.join("link"))), true),
        ];

        let from = tempfile::tempdir().unwrap();
        let sources = ["results", "other"].map(|name| from.path().join(name));
        for source in &sources {
            fs::create_dir_all(source.join("sub")).unwrap();
            fs::write(source.join("sub/file"), "1").unwrap();
            symlink("sub/file", source.join("link")).unwrap();
        }
        let archive = read(&sources.iter().map(|source| source.to_str().unwrap()).collect()).unwrap();
        let results = sources[0].strip_prefix("/").unwrap();

        for (number, (change, is_data)) in changes.into_iter().enumerate() {
            let to = tempfile::tempdir().unwrap();
            let files = to.path().join("files");
            let record = to.path().join("copied");
            write(&files, &record, &archive).unwrap();
            change(&files.join(results)).unwrap();

            let changed = Received::load(&record).changed_sources(&files);
            assert_eq!(changed, Vec::from_iter(is_data.then_some(results)), "{number}");
            assert!(!Received::default().changed_sources(&files).is_empty());
        }
    }

    #[test]
    fn a_file_that_a_node_created_is_not_overwritten() {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        let files = to.path().join("files");
        let there = files.join(from.path().strip_prefix("/").unwrap());
        let copy = || {
            let archive = read(&[from.path().to_str().unwrap()].into()).unwrap();
            write(&files, &to.path().join("copied"), &archive).unwrap();
        };
        copy();

        fs::write(from.path().join("log"), "fetched earlier").unwrap();
        symlink("log", from.path().join("latest")).unwrap();
        for name in ["log", "latest"] {
            fs::write(there.join(name), "node").unwrap();
        }
        copy();
        for name in ["log", "latest"] {
            assert_eq!(fs::read_to_string(there.join(name)).unwrap(), "node");
        }
    }

    #[test]
    fn a_file_that_is_too_large_is_refused_by_name() {
        let from = tempfile::tempdir().unwrap();
        let path = from.path().join("image");
        File::create(&path).unwrap().set_len(COPIED_BYTES_MAX as u64 + 1).unwrap();
        let path = path.to_str().unwrap();
        let refused = read(&[path].into()).unwrap_err().to_string();
        assert!(refused.starts_with(path) && refused.contains("more than 64 MiB"), "{refused}");
        assert!(
            read(&["/dev/null"].into()).unwrap_err().to_string().contains("neither a file nor a directory")
        );
    }
}
