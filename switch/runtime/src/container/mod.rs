//! Container setup: the code that runs in a process between the shim's `fork` and the `execve` of its program.

mod accounts;
mod etc;
mod host_resolver;
pub(crate) mod init;
mod mount_point;
mod mounts;
pub(crate) mod namespaces;
pub(crate) mod private_network;
pub(crate) mod privileges;
pub(crate) mod program;
mod reaper;
pub(crate) mod root;
mod root_check;
mod stand_in;
pub(crate) mod sysctls;
mod system_root;
pub(crate) mod user_changes;
pub(crate) mod visit;
pub(crate) mod volumes;
