//! Finds containers that lose frames because the MTU of their veth interface is too large. The kernel drops these frames, so
//! there are no samples of them.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::host::Host;
use crate::shared::Daemon;

/// Time limit for reading the interfaces of all affected containers.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Describes each interface that has lost oversized frames, and whose MTU still exceeds that of its port.
pub async fn too_large(daemon: &Daemon, host: &Host) -> Vec<String> {
    let seen = daemon.snapshot();
    let deadline = Instant::now() + TIMEOUT;
    let mut lines = Vec::new();
    for endpoint in seen.local.endpoints() {
        let Some(port) = endpoint.interface.as_ref().map(|interface| interface.port) else { continue };
        let reading = daemon.switch_ports.readings.of(port);
        let container = seen.local.container(&endpoint.container).filter(|_| reading.oversized_frames > 0);
        let Some(container) = container else { continue };

        let Some(host_end) = daemon.pairs().and_then(|pairs| pairs.host_end(port)) else {
            continue;
        };
        let Ok(Ok(present)) = timeout_at(deadline, host.namespaces.of(container).interfaces()).await else {
            continue;
        };

        let links = present.into_iter().map(|present| present.link);
        lines.extend(links.filter(|link| link.peer == Some(host_end) && link.mtu > reading.mtu).map(|link| {
            format!(
                "container {} has an MTU of {} on port {port}, but packets larger than {} bytes are dropped as oversized: lower \
                 the interface's MTU, or create the network with -o com.docker.network.driver.mtu={}",
                container.name, link.mtu, reading.mtu, link.mtu
            )
        }));
    }

    lines
}
