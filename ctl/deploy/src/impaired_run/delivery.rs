//! Keeps the link up until it has delivered what the program sent before it exited, as a real host would.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use vswitch_cli::failure::{Failure, complain, warn};
use vswitch_runtime::PrivateNetwork;

use super::children::Children;
use super::link::Link;

const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Time after which the user is told why the command has not exited yet.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The states ESTABLISHED and CLOSE_WAIT in /proc/net/tcp, in which a socket has not ended its stream yet.
const SENDING: [&str; 2] = ["01", "08"];

/// Waits until nothing is left to deliver, or the link stalls. Returns the signal that has interrupted the wait, if any.
pub async fn wait(
    link: &Link,
    network: &PrivateNetwork,
    children: &Children,
) -> Result<Option<i32>, Failure> {
    let offered = link.uplink_frames().await?.offered;
    let mut notice_at = Some(Instant::now() + NOTICE_DELAY);
    let mut before = None;
    let mut progress_at = Instant::now();

    loop {
        // Data passes these places in this order, so none can slip through between two checks.
        let in_program: u64 = tcp_sockets(&network.tables()).iter().map(|socket| socket.unacknowledged).sum();
        let frames = offered.saturating_sub(link.uplink_frames().await?.finished);
        let pending = [in_program, frames, ahead_of_gateway(link).await?];
        if pending == [0; 3] {
            return Ok(None);
        }

        let now = Instant::now();
        if before.replace(pending) != Some(pending) {
            progress_at = now;
        }
        if now > progress_at + link.stall_timeout() {
            warn("the link or a server is stalled, so the program's last data may be lost");
            return Ok(None);
        }

        if notice_at.take_if(|notice_at| now > *notice_at).is_some() {
            complain(
                "the program has exited, and the link is delivering its last data; press Ctrl-C to discard it",
            );
        }
        if let Some(signal) = children.wait_for_interrupt(CHECK_INTERVAL) {
            return Ok(Some(signal));
        }
    }
}

/// Returns the bytes in those host sockets to which the gateway has not passed the end of their stream yet. It holds more data for them,
/// which may not fit into the socket when the daemon stops.
async fn ahead_of_gateway(link: &Link) -> Result<u64, Failure> {
    let connections = link.host_connections().await?;
    if connections.is_empty() {
        return Ok(0);
    }

    let mut sockets = tcp_sockets(Path::new("/proc/self/net"));
    sockets.retain(|socket| socket.is_sending && connections.contains(&socket.ports));
    Ok(sockets.iter().map(|socket| socket.unacknowledged).sum())
}

struct TcpSocket {
    /// The local and the remote port.
    ports: (u16, u16),
    is_sending: bool,
    /// Number of bytes that the peer has not acknowledged. A FIN counts as one.
    unacknowledged: u64,
}

/// Lists the sockets of the network namespace whose tables are in `directory`.
fn tcp_sockets(directory: &Path) -> Vec<TcpSocket> {
    // The second table is missing without IPv6.
    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(directory.join(name)).unwrap_or_default());
    tables.iter().flat_map(|table| table.lines()).filter_map(parse_socket).collect()
}

fn parse_socket(line: &str) -> Option<TcpSocket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, remote, state, queues, ..] = fields[..] else { return None };
    let port = |address: &str| u16::from_str_radix(address.split_once(':')?.1, 16).ok();

    Some(TcpSocket {
        ports: (port(local)?, port(remote)?),
        is_sending: SENDING.contains(&state),
        unacknowledged: u64::from_str_radix(queues.split_once(':')?.0, 16).ok()?,
    })
}
