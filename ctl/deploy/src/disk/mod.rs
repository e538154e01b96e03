//! The disks of virtual machines. This module knows nothing about labs or vswitchd.
//!
//! | File in a virtual machine's directory | Content |
//! | --- | --- |
//! | `disk/vm.json` | The [`Description`] |
//! | `disk/overlay.qcow2` | The guest's changes to `image` |
//! | `disk/image` | A copy of the image. Disks share it through hard links, so it is freed with the last of them. |
//! | `disk/uefi-*.fd` | The firmware and its variables, if the guest boots with UEFI |
//! | `disk/meta-data`, `disk/known_hosts` | The identity that cloud-init last gave the guest, and the host keys that belong to it |
//! | `origin.json` | The [`Origin`] of the copy, where QEMU cannot change it. Without this file, the copy is not shared. |
//! | `owner.json` | The lab that the disk belongs to, if any. It moves with the disk. |
//! | `key`, `key.pub` | The SSH key. It is outside `disk`, which QEMU's container mounts. |
//!
//! # Invariants
//! - `disk` is complete and synced before it gets that name. `draft` never holds the only copy of data that must be kept.
//! - A command changes a directory only while it holds the lock of that directory or of its lab.

mod error;
mod image;
pub mod legacy;
mod qmp;
mod references;

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use vswitch_cli::failure::complain;
use vswitch_cli::private_file;
use vswitch_lab::image::Firmware;
use vswitch_lab::seed::META_DATA;
use vswitch_lab::vm::{OVERLAY, Vm, has_own_firmware};
use vswitch_proto::qemu::DISK;

pub use error::DiskError;
use error::at;
pub use image::{COPY, Image, Origin};
use qmp::Qmp;
pub use references::check_references;

/// Version of the directory's format. Raise it for any change that this version could not safely ignore.
const FORMAT: u64 = 1;

const DESCRIPTION: &str = "vm.json";
const ORIGIN: &str = "origin.json";
pub const OWNER: &str = "owner.json";
const DRAFT: &str = "draft";
pub const KNOWN_HOSTS: &str = "known_hosts";
pub const UEFI_CODE: &str = "uefi-code.fd";
pub const UEFI_VARIABLES: &str = "uefi-variables.fd";

/// Paths of OVMF's code in the distributions, below `/usr/share`. The template of its variables is next to it.
const OVMF: [&str; 5] = [
    "OVMF/OVMF_CODE_4M.fd",
    "OVMF/OVMF_CODE.fd",
    "edk2/ovmf/OVMF_CODE.fd",
    "edk2/x64/OVMF_CODE.4m.fd",
    "qemu/ovmf-x86_64-4m-code.bin",
];

/// Interval between attempts to lock a directory, and the number of attempts after which the user is told about waiting.
const LOCK_PAUSE: Duration = Duration::from_millis(50);
const LOCK_NOTICE_ATTEMPTS: u64 = 200;

/// Everything that QEMU's command line and the seed are built from, except for the networks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Settings {
    pub name: String,
    pub hostname: String,
    pub vm: Vm,
    /// Additional options for QEMU.
    pub options: Vec<String>,
    /// The public SSH keys that may log in.
    pub keys: Vec<String>,
    /// Path of the QEMU that was last found in the user's PATH.
    pub qemu: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Description {
    format: u64,
    pub image: Origin,
    pub settings: Settings,
    /// Whether the seed may give the guest static addresses. That would change the instance ID, and so the host keys, of a guest that
    /// version 1.0.0-rc.1 or earlier created.
    #[serde(default)]
    pub takes_static_addresses: bool,
}

impl Description {
    /// Returns the firmware that vswitch must provide.
    pub fn firmware(&self) -> Firmware {
        if has_own_firmware(&self.settings.options) { Firmware::Bios } else { self.image.firmware }
    }

    fn write(&self, directory: &Path) -> Result<(), DiskError> {
        if self.firmware() == Firmware::Uefi && !directory.join(UEFI_VARIABLES).exists() {
            let code =
                OVMF.iter().map(|path| format!("/usr/share/{path}")).find(|path| Path::new(path).exists());
            let code = code.ok_or_else(|| DiskError::NoFirmware(self.image.path.clone()))?;
            let variables = code.replace("CODE", "VARS").replace("code", "vars");
            for (source, name) in [(code, UEFI_CODE), (variables, UEFI_VARIABLES)] {
                write(&directory.join(name), &fs::read(&source).map_err(at(&source))?)?;
            }
        }
        write(&directory.join(DESCRIPTION), format!("{:#}\n", json!(self)).as_bytes())
    }
}

/// A virtual machine's directory, which need not exist yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk(pub PathBuf);

impl Disk {
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(DISK).join(name)
    }

    /// Returns whether the directory may have a disk in the current format.
    pub fn exists(&self) -> bool {
        self.0.join(DISK).try_exists().unwrap_or(true)
    }

    /// Returns whether it is certain that the directory has only the remains of an interrupted creation or removal.
    pub fn is_empty(&self) -> bool {
        let is_remnant = |entry: fs::DirEntry| {
            [DRAFT, ORIGIN, "key", "key.pub"].iter().any(|name| entry.file_name() == *name)
        };
        fs::read_dir(&self.0).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_remnant)))
    }

    pub fn read(&self) -> Result<Description, DiskError> {
        let path = &self.file(DESCRIPTION);
        let json: Value = serde_json::from_slice(&fs::read(path).map_err(at(path))?).map_err(at(path))?;
        match json["format"].as_u64() {
            Some(format) if format != FORMAT => Err(DiskError::Format(self.0.clone(), format)),
            _ => serde_json::from_value(json).map_err(at(path)),
        }
    }

    fn origin(&self) -> Option<Origin> {
        serde_json::from_slice(&fs::read(self.0.join(ORIGIN)).ok()?).ok()
    }

    pub fn configure(&self, settings: Settings) -> Result<(), DiskError> {
        Description { settings, ..self.read()? }.write(&self.0.join(DISK))
    }

    /// Copies the UEFI variables to a directory, with the code whose layout they match. Returns `None` if the disk has none.
    fn copy_firmware(&self, directory: &Path) -> Result<Option<Firmware>, DiskError> {
        if !self.file(UEFI_VARIABLES).exists() {
            return Ok(None);
        }
        for name in [UEFI_CODE, UEFI_VARIABLES] {
            let source = &self.file(name);
            // QEMU could have replaced it with a link to any file of the user.
            if !source.symlink_metadata().map_err(at(source))?.is_file() {
                return Err(at(source)(io::Error::other(
                    "it is not a regular file; restore it from a backup",
                )));
            }
            write(&directory.join(name), &fs::read(source).map_err(at(source))?)?;
        }
        Ok(Some(Firmware::Uefi))
    }

    /// Checks that the disk is not larger than a size that the user has asked for.
    pub fn check_size(&self, wanted: Option<u64>) -> Result<(), DiskError> {
        check_size(wanted, Header::read(&self.file(OVERLAY))?.bytes)
    }

    /// Returns the overlays in the current format and in the old one.
    pub fn overlays(&self) -> Vec<PathBuf> {
        self.exists().then(|| self.file(OVERLAY)).into_iter().chain(legacy::overlays(self)).collect()
    }

    /// Returns whether a QEMU may be using the disk. QEMU locks the files that it has open.
    pub fn is_in_use(&self) -> bool {
        let has_lock = |file: File| {
            let mut lock =
                libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
            fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_err() || i32::from(lock.l_type) != libc::F_UNLCK
        };
        self.overlays()
            .iter()
            .any(|path| File::open(path).map_or_else(|error| error.kind() != ErrorKind::NotFound, has_lock))
    }

    /// Grows the overlay to its configured size, and points an overlay of the old format to the copy of its image. The guest must
    /// not be running.
    pub async fn update_overlay(&self, qemu: &str) -> Result<(), DiskError> {
        let Description { image, settings, .. } = self.read()?;
        let overlay = self.file(OVERLAY);
        let header = Header::read(&overlay)?;
        let size = settings.vm.disk_bytes.unwrap_or_default().next_multiple_of(512).max(header.bytes);
        if size == header.bytes && header.backing == COPY {
            return Ok(());
        }

        if self.is_in_use() {
            return Err(DiskError::InUse(self.0.clone()));
        }

        if header.backing != COPY {
            legacy::point_to_copy(&overlay, &image.format).map_err(at(&overlay))?;
        }

        let updated = async {
            let mut qmp = Qmp::start(qemu, &overlay, "format=qcow2").await?;
            qmp.call("block_resize", json!({"node-name": "disk", "size": size})).await?;
            qmp.quit().await;
            Ok::<(), String>(())
        };
        updated.await.map_err(io::Error::other).map_err(at(&overlay))
    }

    /// Moves the disk, without the SSH key, to a directory that has none.
    pub fn move_to(&self, other: &Disk) -> Result<(), DiskError> {
        create_directory(&other.0)?;
        let _ = [ORIGIN, OWNER].map(|name| fs::remove_file(other.0.join(name)));
        fs::rename(self.0.join(DISK), other.0.join(DISK)).map_err(at(&other.0))?;
        let _ = [ORIGIN, OWNER].map(|name| fs::rename(self.0.join(name), other.0.join(name)));
        // This fails, as intended, if the directory is not empty.
        let _ = fs::remove_dir(&self.0);
        Ok(())
    }

    /// Deletes the directory unless the disk is in use.
    pub fn remove(&self) -> Result<(), DiskError> {
        if self.is_in_use() {
            return Err(DiskError::InUse(self.0.clone()));
        }
        self.force_remove()
    }

    /// Deletes the directory, and its parent if that becomes empty.
    pub fn force_remove(&self) -> Result<(), DiskError> {
        // A crash must not leave half a disk under its name. There may be no disk to rename.
        let _ = fs::rename(self.0.join(DISK), self.0.join(DRAFT));
        fs::remove_dir_all(&self.0).map_err(at(&self.0))?;
        let _ = self.0.parent().map(fs::remove_dir);
        Ok(())
    }
}

/// The directory below which a user's disks are stored. It is locked while this value exists, so that an image is copied only once.
pub struct Store {
    _lock: File,
    disks: Vec<Disk>,
    origins: Vec<Origin>,
}

impl Store {
    /// Locks the store, and sets the digest of an image that may be added to it.
    pub async fn for_image(root: &Path, image: &mut Image) -> Result<Store, DiskError> {
        let _lock = lock(root).await?;
        let upper: Vec<PathBuf> = children(root).flat_map(children).collect();
        let all = upper.iter().flat_map(children).chain(upper.clone()).map(Disk);
        // The other directories have files that the nodes of a lab can write.
        let is_own = |disk: &Disk| {
            disk.0.iter().nth_back(1).is_some_and(|name| name.to_string_lossy().contains("vms-"))
        };
        let (disks, origins): (Vec<_>, Vec<_>) =
            all.filter(is_own).filter_map(|disk| Some((disk.clone(), disk.origin()?))).unzip();
        image.identify(&origins).await?;
        Ok(Store { _lock, disks, origins })
    }

    /// Prepares a disk.
    pub async fn draft(
        self,
        disk: &Disk,
        mut image: Image,
        settings: Settings,
        base: Base<'_>,
    ) -> Result<Draft, DiskError> {
        let draft = Draft { path: disk.0.join(DRAFT), store: self };
        let path = &draft.path;
        let copy = draft.path.join(COPY);

        // A command that was killed may have left one.
        let _ = fs::remove_dir_all(path);
        create_directory(path)?;

        let source = image.origin.path.clone();
        let failed = |error| DiskError::Copy(source.clone(), disk.0.clone(), error);
        let mut others = draft.store.disks.iter().zip(&draft.store.origins);
        if !others.any(|(other, origin)| {
            origin.digest == image.origin.digest && fs::hard_link(other.file(COPY), &copy).is_ok()
        }) {
            image
                .copy(&copy)
                .await
                .and_then(|()| fs::set_permissions(&copy, Permissions::from_mode(0o400)))
                .map_err(failed)?;
        }

        if let Base::Overlay(old) = base {
            // With a link, the guest can keep running.
            fs::hard_link(old, path.join(OVERLAY)).map_err(at(old))?;
            image.origin.path = Header::read(old)?.backing;
            // The guest may have had no seed and no login.
            let _ = fs::hard_link(disk.0.join("seed").join(META_DATA), path.join(META_DATA));
            let _ = fs::hard_link(disk.0.join(KNOWN_HOSTS), path.join(KNOWN_HOSTS));
        } else {
            let bytes = settings.vm.disk_bytes.unwrap_or_default().max(image.bytes);
            image.create_overlay(path, bytes).await.map_err(failed)?;
        }

        if let Base::CopyOf(other) = base {
            image.origin.firmware = other.copy_firmware(path)?.unwrap_or(image.origin.firmware);
        }
        File::options().append(true).create(true).open(path.join(KNOWN_HOSTS)).map_err(failed)?;

        let image = image.close().await?;
        write(&path.join(ORIGIN), json!(image).to_string().as_bytes())?;
        let takes_static_addresses = !matches!(base, Base::Overlay(_));
        Description { format: FORMAT, image, settings, takes_static_addresses }.write(path)?;

        for file in [copy, path.join(OVERLAY), path.clone()] {
            tokio::fs::File::open(file).await.map_err(failed)?.sync_all().await.map_err(failed)?;
        }
        Ok(draft)
    }
}

/// The state that a new disk starts with, in addition to its image.
#[derive(Clone, Copy)]
pub enum Base<'a> {
    Blank,
    /// The disk takes over an overlay of the [`legacy`] format.
    Overlay(&'a Path),
    /// The image is the overlay of this disk, whose firmware is copied too.
    CopyOf(&'a Disk),
}

/// A disk that is deleted unless it is committed.
pub struct Draft {
    path: PathBuf,
    store: Store,
}

impl Draft {
    pub fn commit(self) -> Result<(), DiskError> {
        fs::rename(self.path.join(ORIGIN), self.path.with_file_name(ORIGIN)).map_err(at(&self.path))?;
        fs::rename(&self.path, self.path.with_file_name(DISK)).map_err(at(&self.path))?;
        let mut parents = self.path.ancestors().skip(1).take(3);
        parents.try_for_each(|path| File::open(path).and_then(|file| file.sync_all()).map_err(at(path)))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // A committed draft has another name.
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// The virtual size and the backing file of a qcow2 image.
pub struct Header {
    pub bytes: u64,
    pub backing: String,
}

impl Header {
    pub fn read(path: &Path) -> Result<Header, DiskError> {
        let file = File::open(path).map_err(at(path))?;
        let read = |offset, length: u64| {
            let mut bytes = vec![0; length.min(1024) as usize];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes).map_err(at(path))
        };
        let number = |offset, length| {
            read(offset, length).map(|bytes| bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
        };
        let backing = String::from_utf8_lossy(&read(number(8, 8)?, number(16, 4)?)?).into();
        Ok(Header { bytes: number(24, 8)?, backing })
    }
}

pub fn check_size(wanted: Option<u64>, bytes: u64) -> Result<(), DiskError> {
    if wanted.is_some_and(|wanted| wanted.next_multiple_of(512) < bytes) {
        Err(DiskError::Shrink(bytes))
    } else {
        Ok(())
    }
}

pub fn children(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Locks a directory. Returns `None` if another command has locked or removed it.
pub fn try_lock(directory: &Path) -> Result<Option<File>, DiskError> {
    let locked = File::open(directory).and_then(|file| {
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok((file.metadata()?.ino() == directory.metadata()?.ino()).then_some(file))
    });
    match locked {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotFound) => Ok(None),
        locked => locked.map_err(at(directory)),
    }
}

/// Creates a directory if necessary, and waits for its lock. There is no time limit, because the holder may be copying an image.
pub async fn lock(directory: &Path) -> Result<File, DiskError> {
    let mut attempts = 0;
    loop {
        // Another command may remove an empty parent at the same moment.
        create_directory(directory).or_else(|_| create_directory(directory))?;
        if let Some(lock) = try_lock(directory)? {
            return Ok(lock);
        }
        attempts += 1;
        if attempts == LOCK_NOTICE_ATTEMPTS {
            complain(format_args!("waiting for other work on the disks in {}", directory.display()));
        }
        tokio::time::sleep(LOCK_PAUSE).await;
    }
}

fn create_directory(path: &Path) -> Result<(), DiskError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at(path))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), DiskError> {
    private_file::put(path, bytes, 0o600, None).map_err(at(path))
}
