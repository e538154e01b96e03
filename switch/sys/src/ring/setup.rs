//! Checks the kernel's support for io_uring and creates the queues.

use std::io;

use io_uring::{IoUring, Probe, opcode};

/// Number of entries in the submission queue. Larger batches are submitted in several steps.
pub(super) const ENTRIES: u32 = 256;

/// Number of entries in the completion queue. On overflow, the kernel allocates memory for additional completions.
pub(super) const COMPLETIONS: u32 = 4096;

/// Reason why a [`Ring`](super::Ring) cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("this kernel has no io_uring")]
    Absent,
    #[error("io_uring is forbidden by kernel.io_uring_disabled or a seccomp filter")]
    Forbidden,
    #[error("this kernel's io_uring is too old; Linux 6.8 or later is required")]
    TooOld,
    #[error("io_uring cannot be set up: {0}")]
    Setup(io::Error),
}

impl From<io::Error> for Unavailable {
    fn from(error: io::Error) -> Unavailable {
        match error.raw_os_error() {
            Some(libc::ENOSYS) => Unavailable::Absent,
            Some(libc::EPERM | libc::EACCES) => Unavailable::Forbidden,
            // EINVAL means that the kernel does not recognize a flag.
            Some(libc::EINVAL) => Unavailable::TooOld,
            _ => Unavailable::Setup(error),
        }
    }
}

/// Creates the queues in the disabled state (IORING_SETUP_R_DISABLED), and checks that the kernel supports all required opcodes.
pub(super) fn queues() -> Result<IoUring, Unavailable> {
    let uring = IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_submit_all()
        .setup_r_disabled()
        .setup_cqsize(COMPLETIONS)
        .build(ENTRIES)?;
    let mut probe = Probe::new();
    uring.submitter().register_probe(&mut probe)?;
    // `FixedFdInstall` serves only as a test for Linux 6.8. On older kernels, multishot reads can stall.
    let needed =
        [opcode::ReadMulti::CODE, opcode::Write::CODE, opcode::PollAdd::CODE, opcode::FixedFdInstall::CODE];
    let has_all = needed.iter().all(|&code| probe.is_supported(code));
    if has_all { Ok(uring) } else { Err(Unavailable::TooOld) }
}
