//! Detection of file systems that should be mounted at boot (fstab(5)) but are not mounted yet.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::{mounted, unescape};

/// Returns the mount point of a file system that should contain `path` but is not mounted yet. Only file systems that
/// `/etc/fstab` mounts at boot are considered.
pub fn awaited_mount(path: &Path) -> Option<PathBuf> {
    let expected = parse(&fs::read("/etc/fstab").ok()?);
    let mut around = expected.into_iter().filter(|point| path.starts_with(point)).peekable();
    // Most paths are on the root file system, so avoid reading the mount table for them.
    around.peek()?;
    let present = mounted().ok()?;
    around.find(|point| !present.iter().any(|mount| mount.point == *point))
}

/// Parses the mount points from an fstab, excluding `noauto` entries.
fn parse(table: &[u8]) -> Vec<PathBuf> {
    let lines = table.split(|byte| *byte == b'\n');
    let point = |line: &[u8]| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let _device = fields.next().filter(|device| !device.starts_with(b"#"))?;
        let point = fields.next()?;
        let _filesystem = fields.next()?;
        let options = fields.next().unwrap_or_default();
        let is_on_demand = options.split(|byte| *byte == b',').any(|option| option == b"noauto");
        // Swap entries have no mount point.
        let is_mounted = point.starts_with(b"/") && !is_on_demand;
        is_mounted.then(|| PathBuf::from(std::ffi::OsStr::from_bytes(&unescape(point))))
    };
    lines.filter_map(point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_names_what_is_mounted_at_every_boot() {
        let table = b"# device point type options\n\
            UUID=1 / ext4 defaults 0 1\n\
            \tLABEL=disk\t/mnt/my\\040disk  ext4 nofail,noatime\n\
            /dev/sr0 /media/cdrom iso9660 ro,noauto 0 0\n\
            /dev/sdb2 none swap sw 0 0\n\
            nas:/srv /srv/nas nfs\n\
            \n#/dev/sdc /old ext4 defaults\nbroken";
        assert_eq!(parse(table), ["/", "/mnt/my disk", "/srv/nas"].map(PathBuf::from));
    }

    #[test]
    fn the_root_is_not_awaited() {
        assert_eq!(awaited_mount(Path::new("/")), None);
    }
}
