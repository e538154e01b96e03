//! Pretends that changes of user, group and file owner succeed, in a user namespace that has only one user.
//!
//! Without subordinate IDs, the kernel refuses every other user, and programs such as tcpdump and FRR exit when they cannot drop
//! root. A seccomp filter (seccomp(2)) skips these system calls and returns success. The process stays root, with its capabilities.

use std::env::consts::ARCH;

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, apply_filter};
use vswitch_proto::command::LabSpec;
use vswitch_sys::text;

const SKIPPED_CALLS: &[libc::c_long] = &[
    libc::SYS_setuid,
    libc::SYS_setgid,
    libc::SYS_setreuid,
    libc::SYS_setregid,
    libc::SYS_setresuid,
    libc::SYS_setresgid,
    libc::SYS_setgroups,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    // arm64 has only `fchownat` for paths.
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
];

/// Returns whether the calling process's user namespace has only one user.
pub fn has_single_user() -> bool {
    let map = text::read("/proc/self/uid_map").unwrap_or_default();
    matches!(map.split_whitespace().collect::<Vec<_>>()[..], [_, _, "1"])
}

/// Returns a warning if the user changes of a container's command are pretended. Virtual machines are not affected.
pub fn user_changes_warning(spec: &LabSpec) -> Option<String> {
    if !has_single_user() || spec.settings.user.is_some() || spec.sockets.is_some() {
        return None;
    }

    let warning = "user changes are only pretended without subordinate IDs, so an entry point that restarts itself as another user \
                   will loop; with --user root, every user change fails instead";
    Some(warning.into())
}

/// Installs the filter for the calling process and its future children. If the kernel lacks seccomp, user changes fail as usual.
pub(super) fn pretend() {
    if let Ok(filter) = filter() {
        let _ = apply_filter(&filter);
    }
}

fn filter() -> Result<BpfProgram, seccompiler::BackendError> {
    let calls = SKIPPED_CALLS.iter().map(|call| (*call, Vec::new())).collect();
    let filter = SeccompFilter::new(calls, SeccompAction::Allow, SeccompAction::Errno(0), ARCH.try_into()?)?;
    let mut program = BpfProgram::try_from(filter)?;
    // seccompiler kills programs of other architectures, such as 32-bit programs. Let them run unfiltered instead.
    for instruction in program.iter_mut().filter(|found| found.k == libc::SECCOMP_RET_KILL_PROCESS) {
        instruction.k = libc::SECCOMP_RET_ALLOW;
    }
    Ok(program)
}
