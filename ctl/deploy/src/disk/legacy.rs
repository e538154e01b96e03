//! Disks from before format 1. Such a directory has `DIGEST.qcow2`, whose backing file is the user's own image, and
//! `DIGEST.version` with the size and modification time of that image. The settings are only in the container's command.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde_json::Value;
use vswitch_lab::hosts::normalize;
use vswitch_lab::seed::META_DATA;
use vswitch_lab::vm::{VIRTIO_NO_RX_OFFLOAD, Vm};
use vswitch_proto::qemu::{SEED_IN_CONTAINER, VIRTIO};

use super::error::{DiskError, at};
use super::{COPY, Disk, Header, Settings, children};

pub fn overlays(disk: &Disk) -> impl Iterator<Item = PathBuf> {
    children(&disk.0).filter(|path| path.extension().is_some_and(|end| end == "qcow2"))
}

/// Finds the overlay for an image, which may have been renamed. Fails if the image has changed in place.
pub fn overlay_for(disk: &Disk, image: &str) -> Result<Option<PathBuf>, DiskError> {
    let mut renamed = Vec::new();
    for overlay in overlays(disk) {
        let backing = Header::read(&overlay)?.backing;
        let record = overlay.with_extension("version");
        let version = fs::read_to_string(&record).map_err(at(&record))?;

        let checked = check_image(image, &version);
        if backing == normalize(image) {
            return checked.map(|()| Some(overlay));
        }
        if checked.is_ok() && version != "device" && backing.starts_with('/') && !Path::new(&backing).exists()
        {
            renamed.push(overlay);
        }
    }

    Ok(renamed.pop().filter(|_| renamed.is_empty()))
}

/// Makes the copy of the image the backing file of an overlay, by rewriting a single sector. QMP's `change-backing-file` would record
/// the overlay's own format as that of the backing file.
pub(super) fn point_to_copy(overlay: &Path, format: &str) -> io::Result<()> {
    const FORMAT_EXTENSION: u32 = 0xe279_2aca;

    let file = File::options().read(true).write(true).open(overlay)?;
    let mut header = vec![0; 512];
    file.read_exact_at(&mut header, 0)?;
    let (b"QFI\xfb\0\0\0\x03", &[0, 0, 0, length @ 104..=255]) = (&header[..8], &header[100..104]) else {
        return Err(io::Error::other("it is not a qcow2 file of version 3"));
    };

    // The other extensions are optional once their autoclear bits are zero.
    header.truncate(length.into());
    header[88..96].fill(0);
    header.extend([FORMAT_EXTENSION, format.len() as u32].map(u32::to_be_bytes).concat());
    header.extend(format.bytes());

    // An extension is padded to eight bytes, and eight more zeros end the list.
    let name_at = header.len().next_multiple_of(8) + 8;
    header.resize(name_at, 0);
    header.extend(COPY.bytes());
    header[8..20].copy_from_slice(&[0, name_at as u32, COPY.len() as u32].map(u32::to_be_bytes).concat());

    file.write_all_at(&header, 0).and_then(|()| file.sync_all())
}

/// Deletes the old name of an overlay that was taken over. No container may mount it any longer.
pub fn unlink(disk: &Disk) -> Result<(), DiskError> {
    let inode = |path: &Path| path.metadata().ok().map(|found| found.ino());
    let current = inode(&disk.file(vswitch_lab::vm::OVERLAY));
    overlays(disk)
        .filter(|old| current.is_some() && inode(old) == current)
        .try_for_each(|old| fs::remove_file(&old).map_err(at(&old)))
}

/// Checks that an image is still the one that its overlay was created for. With any other, the guest's disk would be corrupt.
pub fn check_image(image: &str, version: &str) -> Result<(), DiskError> {
    let found = fs::metadata(image).map_err(at(image))?;
    let current =
        if found.is_file() { format!("{}-{}", found.len(), found.mtime()) } else { "device".into() };
    let (_, time) = version.split_once('-').unwrap_or_default();
    if current == version { Ok(()) } else { Err(DiskError::Changed(image.into(), time.into())) }
}

/// Recovers the settings from the seed, and from the command `vswitchctl vm supervise IMAGE VERSION -- OPTIONS`.
pub fn settings(disk: &Disk, command: &[String]) -> Option<Settings> {
    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    let value = |option: &str| words.iter().skip_while(|word| **word != option).nth(1);

    // The network devices come next, and then the user's options, the seed and the accelerators.
    let start = words.iter().position(|word| *word == "memory-backend=vswitch-memory")? + 1;
    let card = words.iter().rposition(|word| word.contains(",netdev=vswitch"));
    let rest = words[card.map_or(start, |card| card + 1)..].strip_suffix(&["-accel", "tcg"])?;
    let without_kvm = rest.strip_suffix(&["-accel", "kvm"]);
    let (options, has_seed) = match without_kvm.unwrap_or(rest) {
        [options @ .., "-drive", seed] if seed.contains(SEED_IN_CONTAINER) => (options, true),
        options => (options, false),
    };

    let nic = match card.map(|card| words[card]) {
        Some(card) if card.contains("guest_csum=off") => VIRTIO_NO_RX_OFFLOAD,
        Some(card) => card.split(',').next()?,
        None if value("-drive")?.contains("if=ide") => "e1000",
        None => VIRTIO,
    };

    let seed = |name| fs::read_to_string(disk.0.join("seed").join(name)).ok().filter(|_| has_seed);
    let meta: Value = serde_json::from_str(&seed(META_DATA).unwrap_or_default()).unwrap_or_default();
    let vm = Vm {
        disk: command.get(3)?.clone(),
        memory_bytes: value("-m")?.strip_suffix('M')?.parse::<u64>().ok()? << 20,
        cpus: value("-smp")?.parse().ok()?,
        nic: nic.into(),
        is_emulated: without_kvm.is_none(),
        user_data: seed("user-data"),
        ..Vm::default()
    };

    let keys = serde_json::from_value(meta["public-keys"].clone()).unwrap_or_default();
    Some(Settings {
        vm,
        keys,
        options: options.iter().copied().map(String::from).collect(),
        ..Settings::default()
    })
}
