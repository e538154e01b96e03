//! Client that the daemon uses to start and control shims.

pub(crate) mod create;
pub(crate) mod executable;
pub(crate) mod handle;
mod identity;
pub(crate) mod log_stream;
pub(crate) mod reconnect;
pub(crate) mod rpc;
