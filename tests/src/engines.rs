//! The I/O engines that work on this machine, including those that the daemon does not select by default.

use std::num::NonZeroUsize;
use std::sync::Arc;

use vswitch_dataplane::worker::{Dataplane, DataplaneConfig, EngineError, EngineKind};
use vswitch_needs::Need;

/// Configures a data plane with two workers and all offloads. `None` selects the default engine.
pub fn config(engine: Option<EngineKind>) -> DataplaneConfig {
    DataplaneConfig {
        workers: NonZeroUsize::new(2).expect("it is not 0"),
        engine,
        on_port_death: Arc::new(|port| panic!("port {port} died")),
        ..DataplaneConfig::default()
    }
}

/// Returns the I/O engines that work on this machine, which is at least one. Prints the reason for each engine that it skips.
///
/// # Panics
/// If an engine fails even though the kernel supports and allows it.
pub fn engines() -> Vec<EngineKind> {
    [EngineKind::Epoll, EngineKind::Uring].into_iter().filter(|&engine| works(engine)).collect()
}

fn works(engine: EngineKind) -> bool {
    match Dataplane::start(config(Some(engine))) {
        Ok(_) => true,
        Err(EngineError::Unavailable(why)) => {
            eprintln!("{engine}: {why}");
            Need::Missing("io_uring").check()
        }
        Err(why) => panic!("{engine}: {why}"),
    }
}
