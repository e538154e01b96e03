//! Waits for the work that a command leaves to the background, so that it slows down no other sample.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::lab::process::SHORT;
use crate::machine::{CpuTime, process_cpu_s};
use crate::stop;

/// Time for which the daemons must be idle. Work that they postpone for longer goes unnoticed.
const QUIET: Duration = Duration::from_millis(100);

/// Share of one CPU below which a daemon is idle. It has periodic work for each port.
const DAEMON_SHARE_MAX: f64 = 0.15;

/// Load below which the whole machine is idle.
const BUSY_PERCENT_MAX: f64 = 25.0;

/// Time to wait for the whole machine after a command. It is limited, because other programs may keep the machine busy.
const KERNEL_WAIT_MAX: Duration = Duration::from_millis(300);

/// Waits until the daemons with these PIDs are idle, and the kernel has removed what they released.
pub fn settle(daemons: &[u32]) -> anyhow::Result<()> {
    settle_within(daemons, KERNEL_WAIT_MAX)
}

/// Like [`settle`], but waits up to `kernel_wait_max` for the rest of the machine.
pub fn settle_within(daemons: &[u32], kernel_wait_max: Duration) -> anyhow::Result<()> {
    let start = Instant::now();
    let mut last_work = start;

    loop {
        let machine_before = CpuTime::now()?;
        let before_s = Vec::from_iter(daemons.iter().map(|pid| process_cpu_s(*pid)));
        // With a fixed time, every sample would begin at the same point between two of the kernel's ticks.
        stop::sleep(QUIET + Duration::from_micros(rand::random_range(0..10_000)))?;

        let mut are_idle = true;
        for (pid, before_s) in daemons.iter().zip(before_s) {
            let share = (process_cpu_s(*pid)? - before_s?) / QUIET.as_secs_f64();
            are_idle &= share < DAEMON_SHARE_MAX && !has_active_thread(*pid)?;
        }
        if !are_idle {
            ensure!(start.elapsed() < SHORT, "a daemon is still busy {} s after a command", SHORT.as_secs());
            last_work = Instant::now();
            continue;
        }

        let busy_percent = CpuTime::now()?.since(&machine_before).busy_percent();
        if busy_percent < BUSY_PERCENT_MAX || last_work.elapsed() >= kernel_wait_max {
            return Ok(());
        }
    }
}

/// Whether a thread waits for a CPU or for the kernel. For example, deleting an interface takes long but needs little CPU time.
fn has_active_thread(pid: u32) -> anyhow::Result<bool> {
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited.
        let stat = fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
        if stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with(['R', 'D'])) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::lab::process::Process;

    #[test]
    fn settling_waits_for_a_busy_process() {
        let dir = tempfile::tempdir().unwrap();
        let script =
            "echo started; i=0; while [ $i -lt 200000 ]; do i=$((i + 1)); done; : >finished; read line";
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(&dir);
        let mut process = Process::start("sh", command, dir.path()).unwrap();
        process.wait_for_line("started", SHORT).unwrap();

        settle(&[process.pid()]).unwrap();
        assert!(dir.path().join("finished").exists());
    }
}
