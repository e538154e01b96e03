//! Checks what a container needs before it can start: the container whose network it shares, its host directories, and disk space.
//!
//! The checks run before anything changes, so failed restart attempts leave no trace. A manual start creates a missing directory,
//! as Docker does, but an automatic restart does not. A directory that existed earlier is probably on a disk that is not mounted
//! yet, typically after a reboot, and an empty directory in its place would be mistaken for the data.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{ContainerKind, LabSpec};
use vswitch_proto::id::ContainerId;

use super::launch::NOT_LAUNCHED;
use super::supervisor::with_current_paths;
use crate::control::Control;
use crate::shared::{blocking, error};
use vswitch_runtime::{Shim, path_in};
use vswitch_state::{Container, Phase};
use vswitch_sys::mount::awaited_mount;

/// Timeout for checking the directories, whose file systems may be unresponsive.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn check(control: &Control, container: &Container, is_automatic: bool) -> Result<(), Error> {
    let ContainerKind::Lab(spec) = &container.kind else { return Ok(()) };
    if let Some(owner) = spec.network_of {
        network_owner(control, &owner)?;
    }
    if !is_automatic {
        return Ok(());
    }

    let spec = spec.clone();
    let checking =
        tokio::time::timeout(CHECK_TIMEOUT, blocking(move || missing_directory(&with_current_paths(spec))));
    match checking.await {
        Ok(None) => Ok(()),
        Ok(Some(missing)) => Err(error(ErrorKind::Failed, missing)),
        Err(_) => {
            Err(error(ErrorKind::Failed, "the container's root file system or a volume is not responding"))
        }
    }
}

/// Fails if an automatic restart must wait for the disk. Call this before leasing addresses, because each lease uses up some of the
/// preallocated space of the cluster's journal.
pub async fn check_disk(control: &Control, id: &ContainerId) -> Result<(), String> {
    if let Some(fault) = control.daemon.disk.store_fault() {
        return Err(fault);
    }
    if !control.state().container(id).is_some_and(needs_writable_disk) {
        return Ok(());
    }
    control.daemon.blocking(|daemon| daemon.disk.try_write()).await
}

/// Returns whether an automatic restart must wait while the disk is full. A restart usually needs no new space, so it is tried
/// once. But every failed attempt uses up some of the journal's preallocated space, and counts against the limit of `on-failure`.
fn needs_writable_disk(container: &Container) -> bool {
    let Some(spec) = container.lab() else { return false };
    let has_failed =
        matches!(&container.phase, Phase::Exited { code: NOT_LAUNCHED, error } if !error.is_empty());
    let is_last_attempt =
        !spec.settings.restart.wants(NOT_LAUNCHED, container.restarts.saturating_add(1), false);
    has_failed || is_last_attempt
}

/// Looks up the container `owner`, whose network another container will share, and returns it with its shim. Fails if that
/// container is not running.
pub fn network_owner(control: &Control, owner: &ContainerId) -> Result<(Container, Arc<Shim>), Error> {
    let state = control.state();
    let Some(owner) = state.container(owner) else {
        let message = format!(
            "no such container: {}; this container shares the network of that container, so remove this container \
             and recreate it",
            owner.short()
        );
        return Err(error(ErrorKind::NotFound, message));
    };

    if owner.phase == Phase::Running
        && let Some(shim) = control.daemon.shim(&owner.id)
    {
        return Ok((owner.clone(), shim));
    }

    let message =
        format!("cannot join the network of {0}, which is not running: start {0} first", owner.name);
    Err(error(ErrorKind::Conflict, message))
}

/// Returns a message if the container's root directory or one of its volumes is missing.
fn missing_directory(spec: &LabSpec) -> Option<String> {
    let binds = spec.settings.binds.iter().map(|bind| (&bind.source, bind.create_source));
    let all = spec.rootfs.iter().map(|root| (root, false)).chain(binds);

    for (path, may_be_made) in all {
        let resolved = &path_in(path);
        if let Some(point) = awaited_mount(resolved) {
            return Some(format!("{path} is on {}, which is not mounted yet", point.display()));
        }

        // An unreadable directory is reported by the start itself.
        let is_missing =
            matches!(resolved.try_exists(), Ok(false)) && !(may_be_made && is_volatile(resolved));
        if is_missing {
            return Some(format!(
                "{path} does not exist: mount its disk, or start the container manually to create the directory"
            ));
        }
    }
    None
}

/// Returns whether a missing directory was on a tmpfs, which a reboot clears.
fn is_volatile(missing: &Path) -> bool {
    let existing = missing.ancestors().find(|path| path.exists());
    existing.is_some_and(|path| statfs(path).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC))
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Bind, Settings};

    use super::*;

    fn with_volume(source: &Path, create_source: bool) -> LabSpec {
        let source = source.to_str().unwrap().into();
        let bind = Bind { source, target: "/data".into(), create_source, ..Bind::default() };
        LabSpec { settings: Settings { binds: vec![bind], ..Settings::default() }, ..LabSpec::default() }
    }

    #[test]
    fn a_volume_whose_disk_is_not_there_yet_is_waited_for() {
        let disk = tempfile::tempdir_in("/var/tmp").unwrap();
        let data = disk.path().join("data");
        for create_source in [false, true] {
            let missing = missing_directory(&with_volume(&data, create_source));
            assert!(missing.as_ref().is_some_and(|text| text.contains("mount its disk")), "{missing:?}");
        }
        std::fs::create_dir(&data).unwrap();
        assert_eq!(missing_directory(&with_volume(&data, true)), None);
        let root = LabSpec { rootfs: Some("/no/such/root".into()), ..LabSpec::default() };
        assert!(missing_directory(&root).is_some());
    }

    #[test]
    fn a_directory_in_memory_is_made_after_a_boot() {
        let shared = Path::new("/dev/shm");
        assert!(is_volatile(&shared.join("no/such/directory")), "{shared:?} is in memory");
        assert_eq!(missing_directory(&with_volume(&shared.join("no/such/directory"), true)), None);
        assert!(missing_directory(&with_volume(&shared.join("no/such/directory"), false)).is_some());
    }
}
