//! Checks for processes in the network namespaces of adopted containers.

use std::fs;

use super::{Host, blocking};
use vswitch_state::Container;
use vswitch_sys::netns::NetNs;

pub mod adoption;
pub mod sandbox;

impl Host {
    /// Returns whether any process is running in an adopted container's network namespace.
    pub async fn is_occupied(&self, container: &Container) -> bool {
        let source = self.namespace_of(container);
        blocking(move || source.open().is_ok_and(|namespace| has_process(&namespace))).await
    }
}

fn has_process(namespace: &NetNs) -> bool {
    let mut entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.any(|entry| {
        let pid = entry.file_name().to_str().and_then(|name| name.parse().ok());
        // A process that has exited in the meantime has no namespace.
        pid.is_some_and(|pid| NetNs::of_pid(pid).is_ok_and(|other| other == *namespace))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_are_found_in_their_namespace_only() {
        assert!(has_process(&NetNs::current().unwrap()));
        // Creating a namespace requires root.
        if let Ok(empty) = NetNs::create() {
            assert!(!has_process(&empty));
        }
    }
}
