//! Tests of what a forked process inherits from its parent. Only a single-threaded process may fork, so these tests do not use
//! the libtest harness.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

// `fork` calls unshare(2), which containers forbid.
vswitch_needs::needs!(Namespaces);

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, getpid, pause, pipe};
use vswitch_sys::peer::inner_namespaces;
use vswitch_sys::process::{exit_now, fork, fork_supervised, only_these, reset_signals, send_signal};

const TESTS: [(&str, fn()); 6] = [
    ("a_process_holds_only_the_files_that_it_is_given", a_process_holds_only_the_files_that_it_is_given),
    ("a_supervisor_ends_as_its_child_ends", a_supervisor_ends_as_its_child_ends),
    ("a_supervisor_forwards_signals", a_supervisor_forwards_signals),
    ("a_supervisor_needs_few_descriptors", a_supervisor_needs_few_descriptors),
    ("a_descriptor_beyond_the_limit_is_closed", a_descriptor_beyond_the_limit_is_closed),
    (
        "a_peer_in_nested_pid_namespaces_is_told_until_it_ends",
        a_peer_in_nested_pid_namespaces_is_told_until_it_ends,
    ),
];

/// Runs the tests. It supports the subset of libtest's arguments that `cargo test` and `cargo nextest` use.
fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has = |flag: &str| arguments.iter().any(|argument| argument == flag);
    let filter = arguments.iter().find(|argument| !argument.starts_with('-') && *argument != "terse");
    for (name, test) in TESTS {
        if has("--ignored") || filter.is_some_and(|filter| !name.contains(filter.as_str())) {
            continue;
        }
        if has("--list") {
            println!("{name}: test");
        } else {
            test();
            println!("test {name} ... ok");
        }
    }
}

/// Runs `child` in a forked process. The process exits with the return value of `child`, or with 101 if it panics.
fn in_child(child: impl FnOnce() -> i32) -> Pid {
    match fork().unwrap() {
        Some(pid) => pid,
        None => {
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(child));
            exit_now(result.unwrap_or(101))
        }
    }
}

fn exit_code(pid: Pid) -> i32 {
    match waitpid(pid, None).unwrap() {
        WaitStatus::Exited(_, code) => code,
        other => panic!("{other:?}"),
    }
}

fn null() -> OwnedFd {
    File::options().read(true).write(true).open("/dev/null").unwrap().into()
}

fn a_process_holds_only_the_files_that_it_is_given() {
    let (held, kept) = (pipe().unwrap(), pipe().unwrap());
    let (mut held_read, held_write) = (File::from(held.0), File::from(held.1));
    let (mut kept_read, kept_write) = (File::from(kept.0), kept.1);
    let child = in_child(|| {
        let mut held_read = held_read.try_clone().unwrap();
        let number = held_write.as_raw_fd();
        let mut kept =
            File::from(only_these([null(), null(), null()], kept_write.try_clone().unwrap()).unwrap());
        kept.write_all(b"kept").unwrap();
        // Using any other inherited descriptor fails with an error and never accesses a different file.
        assert_eq!(held_read.read(&mut [0; 8]).unwrap_err().raw_os_error(), Some(libc::EBADF));
        assert_eq!((&held_write).write(b"lost").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        assert_ne!(null().as_raw_fd(), number);
        let mut word = [0; 1];
        assert_eq!(io::stdin().read(&mut word).unwrap(), 0, "it is /dev/null");
        0
    });
    drop((held_write, kept_write));
    // This read finishes only when the child has exited or released its copies of the pipe.
    let mut all = Vec::new();
    held_read.read_to_end(&mut all).unwrap();
    assert_eq!(all, b"");
    kept_read.read_to_end(&mut all).unwrap();
    assert_eq!(all, b"kept");
    assert_eq!(exit_code(child), 0);
}

fn a_supervisor_ends_as_its_child_ends() {
    let code = |child: fn() -> i32| {
        exit_code(in_child(|| {
            fork_supervised().unwrap();
            child()
        }))
    };
    assert_eq!(code(|| 7), 7);
    let killed = code(|| {
        send_signal(getpid(), Signal::SIGKILL as i32).unwrap();
        0
    });
    assert_eq!(killed, 128 + Signal::SIGKILL as i32);
}

fn a_supervisor_forwards_signals() {
    let (ready, child_is_ready) = pipe().unwrap();
    let supervisor = in_child(|| {
        fork_supervised().unwrap();
        reset_signals();
        File::from(child_is_ready.try_clone().unwrap()).write_all(b"!").unwrap();
        loop {
            pause();
        }
    });
    File::from(ready).read_exact(&mut [0]).unwrap();
    send_signal(supervisor, Signal::SIGTERM as i32).unwrap();
    assert_eq!(exit_code(supervisor), 128 + Signal::SIGTERM as i32);
}

fn a_supervisor_needs_few_descriptors() {
    let supervisor = in_child(|| {
        let _held: Vec<OwnedFd> = (0..20).map(|_| null()).collect();
        only_these([null(), null(), null()], null()).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 4, 4).unwrap();
        fork_supervised().unwrap();
        9
    });
    assert_eq!(exit_code(supervisor), 9);
}

/// Tests a descriptor above the limit, which a shell can leave open when it lowers the limit.
fn a_descriptor_beyond_the_limit_is_closed() {
    let (read, write) = pipe().unwrap();
    let child = in_child(|| {
        let far = fcntl(&write, FcntlArg::F_DUPFD_CLOEXEC(200)).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 64, 64).unwrap();
        only_these([null(), null(), null()], null()).unwrap();
        assert!(!Path::new(&format!("/proc/self/fd/{far}")).exists());
        0
    });
    drop(write);
    assert_eq!(File::from(read).read(&mut [0]).unwrap(), 0);
    assert_eq!(exit_code(child), 0);
}

fn a_peer_in_nested_pid_namespaces_is_told_until_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let (goes_on, end) = pipe().unwrap();
    let in_namespace = |child: &dyn Fn() -> i32| {
        unshare(CloneFlags::CLONE_NEWPID).unwrap();
        exit_code(in_child(child))
    };
    let connect = || {
        let _connection = UnixStream::connect(&path).unwrap();
        File::from(goes_on.try_clone().unwrap()).read(&mut [0]).unwrap() as i32
    };
    let child = in_child(|| in_namespace(&|| in_namespace(&connect)));
    let (stream, _) = listener.accept().unwrap();
    assert_eq!(inner_namespaces(&stream).unwrap().len(), 2);
    File::from(end).write_all(b"!").unwrap();
    assert_eq!(exit_code(child), 1);
    inner_namespaces(&stream).unwrap_err();
}
