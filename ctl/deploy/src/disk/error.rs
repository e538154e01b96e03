//! The errors of disks and images.

use std::io;
use std::path::{Path, PathBuf};

use vswitch_cli::failure::{CONFLICT, FAILED, Failure, USAGE};
use vswitch_lab::vm::DISK_BYTES;

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
    #[error("cannot copy the image {0} to {1}: {2}; check the free space there")]
    Copy(String, PathBuf, io::Error),
    #[error("cannot create a disk from the image {0}: {1}")]
    Image(String, String),
    #[error("{0} is {1}, not a disk image; {2}")]
    NotAnImage(String, &'static str, &'static str),
    #[error(
        "the image {0} would give its guest the contents of {1:?}, which is not a visible file in the image's folder; if you trust \
         the image, merge it into one file with 'qemu-img convert -O qcow2 IMAGE NEW'"
    )]
    ForeignFile(String, String),
    #[error("the image {0} changed while it was being read; try again when it is complete")]
    Changing(String),
    #[error(
        "the image {0} has changed since the guest's disk was created from it; restore it, and then its modification time with \
         'touch -d @{1}'"
    )]
    Changed(String, String),
    #[error("the disk in {0} has format {1}, which this version cannot read; upgrade vswitch")]
    Format(PathBuf, u64),
    #[error("the disk in {0} is in use; stop its virtual machine first")]
    InUse(PathBuf),
    #[error("a disk cannot shrink; specify a size of at least {} MiB", .0.div_ceil(1 << 20))]
    Shrink(u64),
    #[error(
        "the image {0} and its backing files form a disk above the limit of {limit} TiB; use a smaller image",
        limit = DISK_BYTES.end() >> 40
    )]
    TooLarge(String),
    #[error("the image {0} needs UEFI firmware; install the package ovmf or edk2-ovmf")]
    NoFirmware(String),
}

impl From<DiskError> for Failure {
    fn from(error: DiskError) -> Failure {
        let code = match error {
            DiskError::NotAnImage(..)
            | DiskError::ForeignFile(..)
            | DiskError::Shrink(_)
            | DiskError::TooLarge(_) => USAGE,
            DiskError::Changed(..) | DiskError::InUse(_) => CONFLICT,
            _ => FAILED,
        };
        Failure::new(code, error)
    }
}

/// Returns a function that adds a path to an error.
pub fn at<E: Into<io::Error>>(path: impl AsRef<Path>) -> impl Fn(E) -> DiskError {
    move |error| DiskError::Io(path.as_ref().into(), error.into())
}
