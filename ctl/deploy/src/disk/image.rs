//! Inspects and copies the image from which a disk is created.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use vswitch_cli::failure::complain;
use vswitch_lab::image::{Firmware, HEAD_BYTES, mistaken_file};
use vswitch_lab::vm::{DISK_BYTES, OVERLAY, may_boot_elsewhere};

use super::error::{DiskError, at};
use super::qmp::Qmp;

/// Name of the copy of the image in a disk's directory.
pub const COPY: &str = "image";

/// Size of each read. A chunk of zeros becomes a hole in the copy. Stored digests depend on this size.
const CHUNK_BYTES: usize = 256 << 10;

/// Suffix of a digest that leaves out the chunks of zeros. The digests of version 0.4.0 cover every byte, and have no suffix.
const SPARSE: &str = "-sparse";

/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Identifies the image from which a disk was created.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Origin {
    pub path: String,
    /// SHA-256 digest of the image's files, usually of the [`SPARSE`] kind.
    pub digest: String,
    /// Digest of the files' metadata. While it stays the same, they do not have to be read again.
    pub stamp: String,
    /// QEMU's name for the format of the copy.
    pub format: String,
    pub firmware: Firmware,
}

pub struct Image {
    pub origin: Origin,
    /// Size as a guest sees it.
    pub bytes: u64,
    /// The image itself, its backing files, and data files such as VMDK extents.
    files: Vec<String>,
    is_single_file: bool,
    qmp: Qmp,
}

impl Image {
    /// Opens an image for a guest that has these additional QEMU `options`. Unless a disk was already created from it, the caller
    /// must first [check the files that it names](super::check_references).
    pub async fn open(qemu: &str, path: &str, options: &[String]) -> Result<Image, DiskError> {
        check_file_type(path)?;

        let failed = |reason| DiskError::Image(path.into(), reason);
        let mut qmp = Qmp::start(qemu, path.as_ref(), "readonly=on").await.map_err(failed)?;
        let nodes = qmp.call("query-named-block-nodes", json!({})).await.map_err(failed)?;
        let nodes = || nodes.as_array().into_iter().flatten();
        let top = nodes().find(|node| node["node-name"] == "disk").unwrap_or(&Value::Null);

        let mut head = Vec::new();
        File::open(path).and_then(|file| file.take(512).read_to_end(&mut head)).map_err(at(path))?;
        if let Some((kind, remedy)) =
            mistaken_file(&head).filter(|_| top["drv"] == "raw" && !may_boot_elsewhere(options))
        {
            return Err(DiskError::NotAnImage(path.into(), kind, remedy));
        }

        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let is_local = |node: &&Value| ["file", "host_device", "host_cdrom"].contains(&&*text(&node["drv"]));
        let files: Vec<String> = nodes().filter(is_local).map(|node| text(&node["file"])).collect();
        let is_single_file = nodes().count() == 2;
        let format = if is_single_file { text(&top["drv"]) } else { "qcow2".into() };
        let mut origin = Origin { path: path.into(), stamp: stamp(&files)?, format, ..Origin::default() };
        if nodes().any(|node| text(&node["file"]).contains("://")) {
            // The local files do not identify what a server holds, so this copy is never shared.
            origin.digest = hex::encode(Sha256::digest(format!("{:?}", SystemTime::now())));
        }

        let bytes = top["image"]["virtual-size"].as_u64().unwrap_or_default();
        // QEMU visits every cluster when it merges several files, even if they are empty.
        if !is_single_file && bytes > *DISK_BYTES.end() {
            return Err(DiskError::TooLarge(path.into()));
        }

        Ok(Image { origin, bytes, files, is_single_file, qmp })
    }

    /// Sets the digest of the image. `known` are the origins of the existing disks.
    pub(super) async fn identify(&mut self, known: &[Origin]) -> Result<(), DiskError> {
        if !self.origin.digest.is_empty() {
            return Ok(());
        }
        // The metadata of a block device says nothing about its content.
        let has_stamp = self.files.iter().all(|file| Path::new(file).is_file());
        if let Some(same) = known.iter().find(|known| has_stamp && known.stamp == self.origin.stamp) {
            self.origin.digest.clone_from(&same.digest);
            return Ok(());
        }
        self.origin.digest = self.digest(true).await?;
        Ok(())
    }

    /// Switches to the other kind of digest if one of the `known` digests identifies the image in that way.
    pub async fn match_digest(&mut self, known: &[String]) -> Result<(), DiskError> {
        let is_sparse = self.origin.digest.ends_with(SPARSE);
        if !known.contains(&self.origin.digest)
            && known.iter().any(|other| other.ends_with(SPARSE) != is_sparse)
        {
            let other = self.digest(!is_sparse).await?;
            if known.contains(&other) {
                self.origin.digest = other;
            }
        }
        Ok(())
    }

    async fn digest(&self, is_sparse: bool) -> Result<String, DiskError> {
        let mut digest = Sha256::new();
        for file in &self.files {
            let add = |chunk: &[u8], offset: u64| {
                if is_sparse {
                    digest.update(offset.to_le_bytes());
                }
                digest.update(chunk);
                Ok(())
            };
            let bytes = read_chunks("reading", file, is_sparse, add).await.map_err(at(file))?;
            digest.update(bytes.to_le_bytes());
        }
        Ok(format!("{}{}", hex::encode(digest.finalize()), if is_sparse { SPARSE } else { "" }))
    }

    /// Copies the image to a single new file.
    pub(super) async fn copy(&mut self, target: &Path) -> io::Result<()> {
        let path = &self.origin.path;
        let copy = File::create_new(target)?;
        if !self.is_single_file {
            self.qmp
                .export("disk", target, "qcow2", progress("copying", path))
                .await
                .map_err(io::Error::other)?;
        } else if rustix::fs::ioctl_ficlone(&copy, File::open(path)?).is_err() {
            copy.set_len(
                read_chunks("copying", path, true, |chunk, at| copy.write_all_at(chunk, at)).await?,
            )?;
        }
        Ok(())
    }

    /// Creates an empty overlay for the copy in a directory, and finds out which firmware boots it.
    pub(super) async fn create_overlay(&mut self, directory: &Path, bytes: u64) -> io::Result<()> {
        let overlay = directory.join(OVERLAY);
        let head = directory.join("head");
        File::create_new(&overlay)?;

        let file = json!({"driver": "file", "filename": overlay.display().to_string()});
        let size = bytes.next_multiple_of(512);
        let format = &self.origin.format;
        let options = json!({"driver": "qcow2", "file": file, "size": size, "backing-file": COPY, "backing-fmt": format});
        self.qmp
            .job("blockdev-create", json!({"options": options}), |_, _| {})
            .await
            .map_err(io::Error::other)?;

        let size = HEAD_BYTES.min(self.bytes);
        if size > 0 {
            let node = json!({"driver": "raw", "node-name": "head", "file": "disk", "size": size, "read-only": true});
            self.qmp.call("blockdev-add", node).await.map_err(io::Error::other)?;
            self.qmp.export("head", &head, "raw", |_, _| {}).await.map_err(io::Error::other)?;
            self.origin.firmware = Firmware::of(&fs::read(&head)?);
            fs::remove_file(head)?;
        }
        Ok(())
    }

    /// Checks that the image has not changed since it was opened.
    pub(super) async fn close(self) -> Result<Origin, DiskError> {
        self.qmp.quit().await;
        if stamp(&self.files)? == self.origin.stamp {
            Ok(self.origin)
        } else {
            Err(DiskError::Changing(self.origin.path))
        }
    }
}

pub(super) fn check_file_type(path: &str) -> Result<(), DiskError> {
    let kind = fs::metadata(path).map_err(at(path))?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(DiskError::NotAnImage(
            path.into(),
            "a directory or special file",
            "specify a regular file",
        ));
    }
    Ok(())
}

fn stamp(files: &[String]) -> Result<String, DiskError> {
    let mut text = String::new();
    for file in files {
        let found = fs::metadata(file).map_err(at(file))?;
        // Each new link to a disk's own copy of an image changes its ctime.
        let is_copy = Path::new(file).ends_with(Path::new(vswitch_proto::qemu::DISK).join(COPY))
            && found.permissions().readonly();
        let changed = (!is_copy).then(|| (found.ctime(), found.ctime_nsec()));
        text += &format!("{:?}", (found.dev(), found.ino(), found.len(), found.modified().ok(), changed));
    }
    Ok(vswitch_lab::digest(text.as_bytes()))
}

/// Passes each chunk of a file with its offset to `consume`, and returns the file's size. The caller can cancel between chunks.
/// With `skips_zeros`, chunks of zeros are left out, and holes are not even read.
async fn read_chunks(
    verb: &str,
    path: &str,
    skips_zeros: bool,
    mut consume: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<u64> {
    let mut file = File::open(path)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut progress = progress(verb, path);
    let total = file.seek(SeekFrom::End(0))?;
    let zeros = vec![0; CHUNK_BYTES];

    let mut offset = 0;
    while offset < total {
        if skips_zeros {
            match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(offset)) {
                Ok(data) if data < total => offset = offset.max(data - data % CHUNK_BYTES as u64),
                Ok(_) | Err(Errno::NXIO) => break,
                // A block device cannot report holes.
                Err(_) => {}
            }
        }

        let chunk = &mut chunk[..(total - offset).min(CHUNK_BYTES as u64) as usize];
        file.read_exact_at(chunk, offset)?;
        if !skips_zeros || !zeros.starts_with(chunk) {
            consume(chunk, offset)?;
        }

        progress(offset, total);
        offset += CHUNK_BYTES as u64;
        tokio::task::yield_now().await;
    }
    Ok(total)
}

fn progress(verb: &str, path: &str) -> impl FnMut(u64, u64) {
    let mut shown = Instant::now();
    move |done, total| {
        if shown.elapsed() >= PROGRESS_INTERVAL {
            complain(format_args!("{verb} {path}: {}%", done / (total / 100 + 1)));
            shown = Instant::now();
        }
    }
}
