//! Container volumes: bind mounts from the host, and tmpfs mounts.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use nix::mount::MsFlags;
use vswitch_proto::command::{Bind, Settings, TmpfsMount};
use vswitch_proto::text::to_bytes;

use super::mount_point::make_point;
use super::root_check;
use super::stand_in::StandIns;
use vswitch_sys::mount::{self, Tree};

/// Mount options that map to mount flags. Each entry has the option name, the flag, and whether the option sets or clears it.
const FLAGS: [(&str, MsFlags, bool); 12] = [
    ("ro", MsFlags::MS_RDONLY, true),
    ("rw", MsFlags::MS_RDONLY, false),
    ("nosuid", MsFlags::MS_NOSUID, true),
    ("suid", MsFlags::MS_NOSUID, false),
    ("nodev", MsFlags::MS_NODEV, true),
    ("dev", MsFlags::MS_NODEV, false),
    ("noexec", MsFlags::MS_NOEXEC, true),
    ("exec", MsFlags::MS_NOEXEC, false),
    ("noatime", MsFlags::MS_NOATIME, true),
    ("atime", MsFlags::MS_NOATIME, false),
    ("nodiratime", MsFlags::MS_NODIRATIME, true),
    ("diratime", MsFlags::MS_NODIRATIME, false),
];

/// Options that are specific to tmpfs. Each requires a value.
const TMPFS_OPTIONS: [&str; 7] = ["size", "mode", "uid", "gid", "nr_inodes", "nr_blocks", "mpol"];

/// Parses tmpfs options into the flags and data arguments of `mount(2)`. On error, returns the unrecognized option.
pub fn tmpfs_options(options: &str) -> Result<(MsFlags, String), String> {
    let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let mut data: Vec<&str> = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        if let Some((_, flag, on)) = FLAGS.iter().find(|(name, ..)| *name == option) {
            flags.set(*flag, *on);
        } else if option
            .split_once('=')
            .is_some_and(|(name, value)| TMPFS_OPTIONS.contains(&name) && !value.is_empty())
        {
            data.push(option);
        } else {
            return Err(option.into());
        }
    }

    Ok((flags, data.join(",")))
}

#[derive(Debug, thiserror::Error)]
pub(super) enum VolumeError {
    #[error("cannot bind-mount {path} from the host: {source}")]
    Take { path: String, source: io::Error },
    #[error("the directory {0} cannot be a volume: it would expose vswitchd's data")]
    ShowsData(String),
    #[error("cannot create the mount point {target}: {source}; choose another path in the container")]
    Point { target: String, source: io::Error },
    #[error("cannot mount {target}: {source}")]
    Mount { target: String, source: io::Error },
}

/// A volume that is prepared but not yet mounted in the container.
enum Pending {
    Bind { bind: Bind, tree: Tree, is_dir: bool },
    Tmpfs(TmpfsMount),
}

impl Pending {
    fn target(&self) -> &str {
        match self {
            Pending::Bind { bind, .. } => &bind.target,
            Pending::Tmpfs(tmpfs) => &tmpfs.target,
        }
    }

    fn is_dir(&self) -> bool {
        !matches!(self, Pending::Bind { is_dir: false, .. })
    }
}

/// A container's volumes in mount order, with parent directories first.
pub(super) struct Volumes(Vec<Pending>);

impl Volumes {
    /// Opens the volume sources while the host's files are still visible. Fails if a source is inside a `hidden` directory.
    /// `command` is an additional volume for the container's command.
    pub(super) fn take(
        settings: &Settings,
        command: Option<&Bind>,
        hidden: &[PathBuf],
    ) -> Result<Volumes, VolumeError> {
        let mut pending = Vec::new();
        for bind in settings.binds.iter().chain(command) {
            let cannot = |source| VolumeError::Take { path: bind.source.clone(), source };
            let source = &path_in(&bind.source);

            // Check the nearest existing ancestor before creating any directory in it.
            let existing = source.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
            if root_check::lies_in(existing, hidden).map_err(cannot)? {
                return Err(VolumeError::ShowsData(bind.source.clone()));
            }

            if bind.create_source && !source.exists() {
                fs::create_dir_all(source).map_err(cannot)?;
            }
            let is_dir = fs::metadata(source).map_err(cannot)?.is_dir();
            let tree = Tree::of_all(source).map_err(cannot)?;
            pending.push(Pending::Bind { bind: bind.clone(), tree, is_dir });
        }

        pending.extend(settings.tmpfs.iter().cloned().map(Pending::Tmpfs));
        pending.sort_by_key(|volume| depth(volume.target()));
        Ok(Volumes(pending))
    }

    /// Creates the mount points that the host's read-only files lack. Returns the stand-ins that hold them.
    pub(super) fn make_missing_points(&self, warn: &mut dyn FnMut(String)) -> Result<StandIns, VolumeError> {
        let mut stand_ins = StandIns::default();
        for (index, volume) in self.0.iter().enumerate() {
            let path = path_in(volume.target());
            if !self.0[..index].iter().any(|outer| path.starts_with(path_in(outer.target()))) {
                let made = stand_ins.make_point(&path, volume.is_dir(), warn);
                made.map_err(|source| VolumeError::Point { target: volume.target().into(), source })?;
            }
        }
        Ok(stand_ins)
    }

    /// Removes the volume at `target`, so that it can be mounted before the others.
    pub(super) fn split_off(&mut self, target: &str) -> Volumes {
        Volumes(self.0.extract_if(.., |volume| volume.target() == target).collect())
    }

    /// Mounts the volumes. The process must already have switched to the container's root.
    pub(super) fn attach(self) -> Result<(), VolumeError> {
        for volume in self.0 {
            let target = volume.target().to_owned();
            let path = &path_in(&target);
            make_point(path, volume.is_dir())
                .map_err(|source| VolumeError::Point { target: target.clone(), source })?;
            let mounted = match volume {
                Pending::Bind { bind, tree, .. } if bind.read_only => tree.attach_read_only(path),
                Pending::Bind { tree, .. } => tree.attach(path),
                Pending::Tmpfs(tmpfs) => mount_tmpfs(path, &tmpfs.options),
            };
            mounted.map_err(|source| VolumeError::Mount { target, source })?;
        }
        Ok(())
    }
}

/// Decodes a path from the string form that is used in requests and in the stored state.
pub fn path_in(text: &str) -> PathBuf {
    OsString::from_vec(to_bytes(text)).into()
}

fn depth(target: &str) -> usize {
    Path::new(target).components().filter(|part| matches!(part, Component::Normal(_))).count()
}

fn mount_tmpfs(target: &Path, options: &str) -> io::Result<()> {
    let (flags, data) = tmpfs_options(options).map_err(|_| io::ErrorKind::InvalidInput)?;
    let target = fs::canonicalize(target)?;
    mount::mount_new("tmpfs", &target, flags, &data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_a_tmpfs_become_flags_and_data() {
        let default = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        assert_eq!(tmpfs_options(""), Ok((default, String::new())));
        assert_eq!(
            tmpfs_options("rw,exec,size=64k,ro,mode=1777"),
            Ok((MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_RDONLY, "size=64k,mode=1777".into()))
        );
        for bad in ["huge", "size", "size=", "rw,bind", "source=x"] {
            assert!(tmpfs_options(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn outer_directories_come_first() {
        let tmpfs = |target: &str| TmpfsMount { target: target.into(), options: String::new() };
        let settings =
            Settings { tmpfs: vec![tmpfs("/a/b/c"), tmpfs("/a//b/"), tmpfs("/")], ..Settings::default() };
        let volumes = Volumes::take(&settings, None, &[]).unwrap_or_else(|error| panic!("{error}"));
        let order: Vec<&str> = volumes.0.iter().map(Pending::target).collect();
        assert_eq!(order, ["/", "/a//b/", "/a/b/c"]);
    }
}
