//! Waits for the program and the daemon, and passes signals on to the program.
//!
//! The program stays in this process's group. The terminal's signals therefore reach it directly, and Ctrl-Z stops both processes.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use nix::libc::SI_KERNEL;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use nix::unistd::{Pid, getpgid, getpgrp};
use rustix::process::WaitOptions;
use tokio::signal::unix::{SignalKind, signal};

/// The signals that ask a command to end.
const INTERRUPTS: [Signal; 4] = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];

/// The other signals that are passed on.
const NOTIFICATIONS: [Signal; 4] = [Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGALRM, Signal::SIGWINCH];

/// The signals that a terminal sends to its whole foreground process group.
const OF_TERMINAL: [Signal; 3] = [Signal::SIGINT, Signal::SIGQUIT, Signal::SIGWINCH];

pub enum Event {
    ProgramExited(ExitStatus),
    DaemonExited,
}

pub struct Children {
    signals: SignalFd,
    /// The signal mask with which this process was started.
    inherited_mask: SigSet,
}

impl Children {
    /// Call this before starting any child.
    pub fn new() -> io::Result<Children> {
        // If the caller ignores SIGCHLD, the kernel discards exit statuses. A handler undoes that, and stays installed.
        drop(signal(SignalKind::child())?);
        // In a container, PID 1 may not reap the program's orphans.
        prctl::set_child_subreaper(true)?;

        let signals = SignalFd::with_flags(&caught(), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        Ok(Children { signals, inherited_mask: SigSet::thread_get_mask()? })
    }

    /// Keeps signals from killing this process, so that [`Children::wait`] can pass them on.
    pub fn catch_signals(&self) -> io::Result<()> {
        Ok(caught().thread_block()?)
    }

    /// Undoes [`Children::catch_signals`] in a forked child.
    pub fn restore_signals(&self) -> io::Result<()> {
        Ok(self.inherited_mask.thread_set_mask()?)
    }

    /// Passes signals on to the program until it or the daemon exits.
    pub fn wait(&self, program: Pid, daemon: Pid) -> io::Result<Event> {
        loop {
            while let Some((pid, status)) = reap_one() {
                if pid == daemon {
                    return Ok(Event::DaemonExited);
                }
                if pid == program {
                    // The signals so far were meant for the program.
                    while self.signals.read_signal()?.is_some() {}
                    return Ok(Event::ProgramExited(status));
                }
            }

            if let Some((signal, info)) = self.next_signal(PollTimeout::NONE)
                && is_passed_on(signal, &info, program)
            {
                // This fails only if the program has just exited.
                let _ = kill(program, signal);
            }
        }
    }

    /// Waits for at most `timeout`. Returns the number of a signal that asks the command to end, if one arrives.
    pub fn wait_for_interrupt(&self, timeout: Duration) -> Option<i32> {
        let (signal, _) = self.next_signal(timeout.try_into().unwrap_or(PollTimeout::MAX))?;
        INTERRUPTS.contains(&signal).then_some(signal as i32)
    }

    /// Reaps the children that have exited.
    pub fn reap(&self) {
        while reap_one().is_some() {}
    }

    fn next_signal(&self, timeout: PollTimeout) -> Option<(Signal, siginfo)> {
        poll(&mut [PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)], timeout).ok()?;
        let info = self.signals.read_signal().ok()??;
        Some((Signal::try_from(info.ssi_signo.cast_signed()).ok()?, info))
    }
}

fn caught() -> SigSet {
    INTERRUPTS.into_iter().chain(NOTIFICATIONS).chain([Signal::SIGCHLD]).collect()
}

fn is_passed_on(signal: Signal, info: &siginfo, program: Pid) -> bool {
    if signal == Signal::SIGCHLD || info.ssi_pid.cast_signed() == program.as_raw() {
        return false;
    }

    // Many programs skip their cleanup at a second Ctrl-C.
    let is_from_terminal = info.ssi_code == SI_KERNEL && OF_TERMINAL.contains(&signal);
    !is_from_terminal || getpgid(Some(program)) != Ok(getpgrp())
}

fn reap_one() -> Option<(Pid, ExitStatus)> {
    let (pid, status) = rustix::process::wait(WaitOptions::NOHANG).ok()??;
    Some((Pid::from_raw(pid.as_raw_nonzero().get()), ExitStatus::from_raw(status.as_raw())))
}
