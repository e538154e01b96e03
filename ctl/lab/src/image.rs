//! Recognizes a disk image by its first sectors.

use serde::{Deserialize, Serialize};

/// Number of bytes at the start of a disk that hold the boot sector and the usual GUID partition table (GPT).
pub const HEAD_BYTES: u64 = 34 * 512;

/// The GPT types of an EFI system partition and of a BIOS boot partition, as they are stored.
const EFI_SYSTEM: &[u8] = b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b";
const BIOS_BOOT: &[u8] = b"Hah!IdontNeedEFI";

/// The start of the placeholder that GNU Parted writes into an empty boot sector.
const PARTED_CODE: &[u8] = b"\xfa\xb8\x00\x10\x8e\xd0";

/// The firmware that boots an image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Firmware {
    #[default]
    Bios,
    Uefi,
    /// The image may not boot at all, so the BIOS prints its messages on the console.
    Unknown,
}

fn has_boot_sector(head: &[u8]) -> bool {
    head.get(510..512) == Some(&[0x55, 0xaa])
}

impl Firmware {
    pub fn of(head: &[u8]) -> Firmware {
        if !has_boot_sector(head) {
            return Firmware::Unknown;
        }
        let has_partition = |kind| head.chunks(128).skip(8).any(|entry| entry.starts_with(kind));
        let has_efi = has_partition(EFI_SYSTEM) || head[446..510].chunks(16).any(|entry| entry[4] == 0xef);
        let has_code = head[..440] != [0; 440] && !head.starts_with(PARTED_CODE);
        match (has_efi, has_code) {
            (true, false) => Firmware::Uefi,
            (_, true) if !has_efi || has_partition(BIOS_BOOT) => Firmware::Bios,
            _ => Firmware::Unknown,
        }
    }
}

/// Describes a file that QEMU would accept as a raw image although it is none, and says what to do about it.
pub fn mistaken_file(head: &[u8]) -> Option<(&'static str, &'static str)> {
    let packed: [(usize, &[u8], &str); 7] = [
        (0, b"\xfd7zXZ\0", "an xz file"),
        (0, b"\x1f\x8b\x08", "a gzip file"),
        (0, b"BZh", "a bzip2 file"),
        (0, b"\x28\xb5\x2f\xfd", "a zstd file"),
        (0, b"PK\x03\x04", "a zip archive"),
        (0, b"7z\xbc\xaf", "a 7z archive"),
        (257, b"ustar", "a tar archive"),
    ];
    if let Some((.., kind)) =
        packed.iter().find(|(at, magic, _)| head.get(*at..at + magic.len()) == Some(magic))
    {
        return Some((kind, "unpack it first"));
    }

    let is_text = head.iter().all(|byte| (b' '..0xff).contains(byte) || byte.is_ascii_whitespace());
    let kind = match head.trim_ascii_start().first() {
        _ if !is_text || has_boot_sector(head) => return None,
        None => "an empty file",
        Some(b'<') => "an HTML or XML page",
        Some(_) => "a text file",
    };
    Some((kind, "check its download"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_image_without_boot_code_gets_uefi() {
        for (code, partitions, expected) in [
            (&b""[..], &[EFI_SYSTEM][..], Firmware::Uefi),
            (PARTED_CODE, &[EFI_SYSTEM], Firmware::Uefi),
            (b"\xeb", &[EFI_SYSTEM, BIOS_BOOT], Firmware::Bios),
            (b"\xeb", &[], Firmware::Bios),
            (b"\xeb", &[EFI_SYSTEM], Firmware::Unknown),
            (b"", &[], Firmware::Unknown),
        ] {
            let mut head = code.to_vec();
            head.resize(1024, 0);
            head[510..512].copy_from_slice(&[0x55, 0xaa]);
            head.extend(partitions.iter().flat_map(|kind| [kind, &[0; 112][..]].concat()));
            assert_eq!((Firmware::of(&head), mistaken_file(&head)), (expected, None));
        }
    }
}
