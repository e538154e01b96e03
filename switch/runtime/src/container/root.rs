//! The kinds of root file system that a container can have.

use std::path::{Path, PathBuf};

use vswitch_proto::command::LabSpec;

use super::volumes::path_in;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Root {
    /// The host's system directories, read-only. This is the default.
    System,
    /// All of the host's files, read-only.
    Host,
    /// A directory of the host, writable.
    Directory(PathBuf),
}

impl Root {
    pub fn of(spec: &LabSpec) -> Root {
        match spec.rootfs.as_deref().map(path_in) {
            Some(path) if path == Path::new("/") => Root::Host,
            Some(path) => Root::Directory(path),
            // QEMU may need files anywhere on the host, and its guest sees none of them.
            None if spec.sockets.is_some() => Root::Host,
            None => Root::System,
        }
    }
}
