//! Lookup of the `vswitch-shim` executable that was installed with the daemon.
//!
//! The file is opened once and kept open. The daemon therefore keeps starting shims of its own version, even after an upgrade has
//! replaced both executables.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const NAME: &str = "vswitch-shim";

/// The executable that was [selected](ShimExecutable::select) first.
static FOUND: OnceLock<ShimExecutable> = OnceLock::new();

#[derive(Debug)]
pub struct ShimExecutable {
    /// Path of the executable at the time it was opened.
    path: PathBuf,
    file: File,
}

impl ShimExecutable {
    pub fn open(path: &Path) -> io::Result<ShimExecutable> {
        Ok(ShimExecutable { path: path.into(), file: File::open(path)? })
    }

    /// Opens the shim next to the running executable or in `../libexec/vswitch`. Call this before changing the mount namespace. The
    /// kernel reports a wrong path for the running executable once the namespace in which it was started is gone.
    pub fn locate() -> Result<ShimExecutable, ShimMissing> {
        open_first(places(&std::env::current_exe().map_err(ShimMissing::OwnPath)?))
    }

    /// Makes this the shim of all containers that the process creates. The file is reopened if the current mount namespace has it,
    /// so that the shims' executable has a valid path.
    pub fn select(self) -> &'static ShimExecutable {
        FOUND.get_or_init(|| ShimExecutable::open(&self.path).unwrap_or(self))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a path through which a child process can execute the open file, even if the file was replaced or deleted.
    pub(super) fn path_for_child(&self) -> String {
        format!("/proc/self/fd/{}", self.file.as_raw_fd())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ShimMissing {
    #[error("cannot locate {NAME} because the path of vswitchd is unknown: {0}")]
    OwnPath(io::Error),
    #[error(
        "{NAME} was not found at {} or {}: install it together with vswitchd",
        .0[0].display(), .0[1].display()
    )]
    Nowhere([PathBuf; 2]),
    #[error("cannot open {}: {source}", path.display())]
    Open { path: PathBuf, source: io::Error },
}

/// Returns the selected shim executable, and locates one if there is none yet.
pub fn find_shim() -> Result<&'static ShimExecutable, ShimMissing> {
    FOUND.get().map_or_else(|| ShimExecutable::locate().map(ShimExecutable::select), Ok)
}

/// Returns the candidate paths of the shim. Only the directory of `own` is used, because the kernel appends " (deleted)" to the
/// name of a replaced executable.
fn places(own: &Path) -> [PathBuf; 2] {
    let directory = own.parent().unwrap_or(Path::new("/"));
    let prefix = directory.parent().unwrap_or(Path::new("/"));
    [directory.join(NAME), prefix.join("libexec/vswitch").join(NAME)]
}

fn open_first(places: [PathBuf; 2]) -> Result<ShimExecutable, ShimMissing> {
    for path in &places {
        match ShimExecutable::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => {
                return opened.map_err(|source| ShimMissing::Open { path: path.clone(), source });
            }
        }
    }
    Err(ShimMissing::Nowhere(places))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_one_beside_the_daemon_comes_before_the_installed_one() {
        let prefix = tempfile::tempdir().unwrap();
        let path = |name: &str| prefix.path().join(name);
        let find = || open_first(places(&path("bin/vswitchd (deleted)")));
        let missing = find().unwrap_err().to_string();
        let both = [path("bin/vswitch-shim"), path("libexec/vswitch/vswitch-shim")];
        assert!(both.iter().all(|path| missing.contains(path.to_str().unwrap())), "{missing}");
        for path in both.iter().rev() {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
            assert_eq!(find().unwrap().path(), path);
        }
    }

    #[test]
    fn a_replaced_executable_is_still_the_opened_one() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join(NAME);
        fs::write(&path, "old").unwrap();
        let shim = ShimExecutable::open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        fs::write(&path, "new").unwrap();
        assert_eq!(fs::read_to_string(shim.path_for_child()).unwrap(), "old");
    }
}
