//! CPU scheduling settings for the threads of this process.
#![expect(unsafe_code, reason = "no library has sched_setattr(2) with the slice of an ordinary thread")]

use std::io;
use std::time::Duration;

/// Sets the calling thread's scheduler time slice. The kernel accepts 0.1 to 100 ms. A short slice does not change the thread's
/// CPU share, but lets it run sooner after a wakeup. Custom slices require Linux 6.12, and older kernels ignore the setting.
///
/// # Errors
/// Returns EPERM in a sandbox that forbids the system call.
pub fn set_slice(slice: Duration) -> io::Result<()> {
    // SAFETY: the structure consists of integers, so any bit pattern is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>() as u32;
    // SAFETY: the kernel writes at most `size` bytes, which is the size of the structure. PID 0 means the calling thread.
    let read = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    if read < 0 {
        return Err(io::Error::last_os_error());
    }
    attributes.sched_runtime = slice.as_nanos() as u64;
    // SAFETY: the kernel reads `size` bytes of the structure, which outlives the call.
    let set = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if set < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Adds `steps` to the calling thread's nice value (nice(2)). Each step changes its CPU share by about 10%, and negative steps
/// increase the share.
///
/// # Errors
/// Returns EPERM if the thread lacks permission to lower its nice value.
pub fn add_niceness(steps: i32) -> io::Result<()> {
    // On Linux, this affects only the calling thread.
    Ok(rustix::process::nice(steps).map(drop)?)
}

/// Switches the calling thread to SCHED_IDLE (sched(7)). Any other thread preempts it immediately, and the scheduler treats its
/// CPU as idle.
///
/// # Errors
/// Returns EPERM in a sandbox that forbids the system call.
pub fn use_idle_time() -> io::Result<()> {
    set_policy(0, libc::SCHED_IDLE)
}

/// Switches all SCHED_IDLE threads of this process back to the normal policy. A process has not exited until each of its threads
/// has run once more, which can take seconds for such a thread on a busy host. Without CAP_SYS_NICE, this may have no effect.
pub fn stop_using_idle_time() {
    for entry in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let Some(thread) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        if policy(thread) == libc::SCHED_IDLE {
            // After a failure, the exit only takes longer.
            let _ = set_policy(thread, libc::SCHED_OTHER);
        }
    }
}

/// Returns the policy of a thread, or -1 if it has exited. ID 0 means the calling thread.
fn policy(thread: libc::pid_t) -> libc::c_int {
    // SAFETY: the call takes no pointers.
    unsafe { libc::syscall(libc::SYS_sched_getscheduler, thread) as libc::c_int }
}

/// Sets the policy of a thread. ID 0 means the calling thread.
fn set_policy(thread: libc::pid_t, policy: libc::c_int) -> io::Result<()> {
    // This int is the kernel's `struct sched_param`. The raw system call is needed because musl's wrapper is a stub.
    let priority: libc::c_int = 0;
    // SAFETY: the kernel reads one C int, which outlives the call.
    let set = unsafe { libc::syscall(libc::SYS_sched_setscheduler, thread, policy, &raw const priority) };
    if set < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
