//! The built-in container runtime. It runs processes in their own namespaces and manages their terminals, logs and exit codes.
//!
//! # Theory of operation
//!
//! Each container is supervised by a small process called the *shim* (`vswitch-shim DIR`). The shim is a session leader and is
//! not a child of the daemon, so containers keep running when the daemon restarts or crashes. The shim owns the container's
//! terminal or pipes, writes its log and reaps its processes. It also listens on a socket in the container's directory, through
//! which the daemon controls the container. Because the shim forks, it has a single thread, which runs a `poll` loop.
//!
//! ```text
//! daemon --create--> shim --fork--> init: new net, mount, UTS, IPC and PID namespaces; mounts; hostname
//!        <-------------- "ready" <-------- waits
//!        sets up TAPs and the hosts file
//!        --start-------------------> init: executes the command as PID 1
//!        --exec-----> shim --fork--> joins the namespaces of init, executes the command
//!                     shim <-------- init exits; the shim writes the log and exit.json, notifies clients, exits
//! ```
//!
//! # Source layout
//!
//! | Topic | File |
//! | --- | --- |
//! | Creating a container | `client/create.rs`, then `shim/mod.rs` |
//! | Locating `vswitch-shim` | `client/executable.rs` |
//! | Reconnecting to containers when the daemon starts | `client/reconnect.rs` |
//! | Handling the exit of a container's process | `shim/exit.rs` |
//! | Output delivery and backpressure | `shim/output.rs` |
//! | Requests to a shim | `shim/requests.rs` |
//! | Namespaces, and which containers get a user namespace | `container/namespaces.rs` |
//! | Mounts, and the order in which they are locked | `container/mounts.rs` |
//! | The default view of the host's files | `container/system_root.rs`, `container/etc.rs` |
//! | Users, capabilities and resource limits | `container/privileges.rs` |
//! | Running a program of the host in a container's network, for `vswitchctl lab run` | `container/visit.rs` |
//! | The same for `vswitchctl impair run`, and ending that program's processes | `container/private_network.rs` |
//!
//! `client` runs in the daemon, `shim` runs in the shim, and `container` runs in the processes that the shim forks. The only
//! dependency among these modules is from `shim` to `container`.
//!
//! # Files
//!
//! Each container has a directory, `DATA/containers/ID`, with mode 0700:
//!
//! | File | Content | Mode |
//! | --- | --- | --- |
//! | `config.json` | the [`Launch`] configuration | 0600 |
//! | `hosts`, `hostname`, `resolv.conf` | bind-mounted into the container's /etc; `hosts` is usually a link to a tmpfs | 0644 |
//! | `log`, `log.1`, ... | the container's output; see `log` | 0600 |
//! | `shim.sock` | the shim's socket; see `protocol` | protected by the directory |
//! | `shim.json` | PIDs and start times of the shim and init | 0600 |
//! | `shim.err` | empty unless the shim itself failed | 0600 |
//! | `exit.json` | exit code and error, as an [`Exit`] | 0600 |
//! | `exit.json.new` | blank; reserves the space for `exit.json` while the container runs | 0600 |
//!
//! # Invariants
//!
//! 1. A container never outlives its shim. When the shim dies, `PR_SET_PDEATHSIG` kills init, and the kernel then kills every
//!    process in the PID namespace. Namespaces and mounts disappear with their last process. If PID 1 changes its user ID, the
//!    kernel clears the parent-death signal. In that case, [`Shim::wait`] and [`reconnect`] kill it.
//! 2. `exit.json` is fully written before any client is notified of the exit, if the disk allows it; see [`files`].
//! 3. Only a container's foreground client and an exec's own client can block a process by not reading its output. Every client's
//!    input and output queues are bounded, and any other client that does not read is disconnected; see `shim`.
//! 4. A container is considered exited only if its shim has reported the exit, or if the shim is dead and nothing is listening on
//!    its socket. A failed request is not sufficient evidence.
//!
//! # What a container sees of the host
//!
//! By default, a container sees the host's system directories and the public files in /etc, all read-only. [`Root`] lists the
//! alternatives. Unless the root is a directory, /tmp and /run start empty, which hides the sockets of the host's services.
//!
//! Every container has its own /proc, /sys, /dev, /etc/hosts, /etc/hostname and /etc/resolv.conf. If the kernel refuses to mount
//! a new /proc or /sys, as it does in some nested containers, the container sees the daemon's instead.
//!
//! A container's capabilities apply only within its own user namespace, or else are limited to Docker's. There is no seccomp filter,
//! so this isolation is not meant for hostile code.
//!
//! # Running under systemd
//!
//! A shim starts in the daemon's cgroup, and the daemon then moves it to its own scope unit. The daemon's unit still needs
//! `KillMode=process`. Otherwise, restarting the unit would kill any containers that have no scope.
#![forbid(unsafe_code)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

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
pub use client::reconnect::{Found, ran_before_boot, reconnect, running_shims, was_stopped_at_shutdown};
pub use client::rpc::ShimError;
pub use container::private_network::{
    HOST_NAME, PRIVATE_DAEMON, PRIVATE_SOCKET, PrivateNetwork, SpawnError, die_of,
};
pub use container::privileges::{can_grant, capability_name, is_resource};
pub use container::root::Root;
pub use container::sysctls::check as check_sysctl;
pub use container::user_changes::{has_single_user, user_changes_warning};
pub use container::visit::visit_network;
pub use container::volumes::{path_in, tmpfs_options};
pub use launch::{Launch, NetworkOwner, stop_settings};
