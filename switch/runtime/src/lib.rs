//! The lab runner: processes in namespaces of their own, with terminals, logs and exit codes.
//!
//! # Theory of operation
//!
//! Each container has a small process of its own, the *shim* (`vswitch-shim DIR`). It leads its own session and is not a
//! child of the daemon, so that the daemon may restart or crash while containers run. It holds the container's terminal
//! or pipes, writes its log, reaps its processes, and serves a socket in the container's directory, which is how the
//! daemon controls a running container. The shim has one thread and one `poll` loop: a process that forks must not have
//! more.
//!
//! ```text
//! daemon --create--> shim --fork--> init: new net, mount, uts, ipc and pid namespace, mounts, hostname
//!        <-------------- "ready" <-------- waits
//!        TAPs, hosts file
//!        --start-------------------> init: execs the command as pid 1
//!        --exec-----> shim --fork--> joins the namespaces of init, execs
//!                     shim <-------- exits: log, exit.json, answers to waiting clients; then the shim ends
//! ```
//!
//! # Where things are
//!
//! | question | file |
//! | --- | --- |
//! | How is a container created? | `client/create.rs`, then `shim/mod.rs` |
//! | Which `vswitch-shim` is run? | `client/executable.rs` |
//! | What is left of a container when a daemon starts? | `client/reconnect.rs` |
//! | What happens when a container's process ends? | `shim/exit.rs` |
//! | Who receives output, and who can hold it up? | `shim/output.rs` |
//! | What does a request to a shim do? | `shim/requests.rs` |
//! | What does a process see of the host? | `container/mounts.rs` |
//! | What may a process do? | `container/privileges.rs` |
//!
//! `client` runs in the daemon, `shim` in the shim, `container` in the processes that the shim forks. Only `shim`
//! imports another of the three, `container`.
//!
//! # Files
//!
//! The directory of a container, `DATA/containers/ID`, mode 0700:
//!
//! | file | content | mode |
//! | --- | --- | --- |
//! | `config.json` | the [`Launch`] | 0600 |
//! | `hosts`, `hostname`, `resolv.conf` | bind-mounted into the container's /etc | 0644 |
//! | `log`, `log.1`, ... | its output, see `log` | 0600 |
//! | `shim.sock` | requests, see `protocol` | in a 0700 directory |
//! | `shim.json` | pids and start times of the shim and of init | 0600 |
//! | `shim.err` | empty, unless the shim itself failed | 0600 |
//! | `exit.json` | exit code and error: an [`Exit`] | 0600 |
//!
//! # Invariants
//!
//! 1. Nothing of a container survives its shim: init dies with it (`PR_SET_PDEATHSIG`), and with init the kernel ends
//!    every process of the pid namespace; namespaces and mounts go with their last process. A container whose own pid 1
//!    changes its user id loses that signal; [`Shim::wait`] and [`reconnect`] end it.
//! 2. `exit.json` is complete before any client learns of the end.
//! 3. Only the foreground client of a container, and an exec's own client, block a process by not reading. Input and
//!    output of each are bounded, and a further client that does not read is dropped, see `shim`.
//! 4. A container counts as ended only when its shim has reported it, or when the kernel reports the shim dead and
//!    nothing listens on its socket. A failed request proves nothing.
//!
//! # A container's view of its host
//!
//! Without a root file system of its own: the files of the host, all read-only, with its own /proc, /sys, /dev, and
//! empty /tmp and /run (the sockets of the host's services are in /run). With one: that directory, writable unless it
//! is read-only, with its own /proc, /sys and /dev. In both: its own /etc/hosts, /etc/hostname and /etc/resolv.conf.
//! Where the kernel refuses a fresh /proc or /sys, as in some nested containers, it sees those of the daemon.
//!
//! This keeps experiments from harming the host by accident. It is not a sandbox: root in a container without a user
//! namespace can undo it.
//!
//! # Running under systemd
//!
//! A shim starts in the control group of the daemon, which then moves it to a scope unit of its own. The daemon's unit still needs
//! `KillMode=process`, for containers that have no scope: without that setting a restart of the unit would end them.
#![forbid(unsafe_code)]

pub mod cgroup;
mod client;
mod container;
pub mod files;
mod launch;
mod log;
pub mod processes;
mod protocol;
pub mod shim;

pub use vswitch_proto::api::{Exec, Exit};

pub use client::create::{LaunchError, create, create_with};
pub use client::executable::{ShimExecutable, ShimMissing, find_shim};
pub use client::handle::Shim;
pub use client::log_stream::{LogOptions, logs};
pub use client::reconnect::{Found, find_running, ran_before_boot, reconnect, was_stopped_at_shutdown};
pub use client::rpc::ShimError;
pub use container::privileges::{can_grant, capability_name, is_resource};
pub use container::sysctls::check as check_sysctl;
pub use container::volumes::{path_in, tmpfs_options};
pub use launch::{Launch, NetworkOwner, stop_settings};
