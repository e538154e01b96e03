//! Checks whether the remote peer of a proxied TCP connection is still alive, on behalf of the container. See [`peer_liveness`].
//!
//! [`peer_liveness`]: vswitch_datapath::gateway::tcp::peer_liveness

use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use vswitch_datapath::gateway::tcp::peer_liveness::{Evidence, PeerCheck};
use vswitch_sys::tcp;

/// Tolerance for the limited precision of the kernel's TCP timestamps, including a safety margin.
const TOLERANCE: Duration = Duration::from_millis(20);

/// Whether the remote peer of a TCP socket has shown that it is alive. Depending on `check`, the peer must have acknowledged data
/// or sent any packet. In the latter case, a new check starts keepalive probes if the peer has been silent.
pub(crate) fn has_responded(socket: &TcpStream, check: &PeerCheck, now: Instant) -> io::Result<bool> {
    match check.evidence {
        Evidence::Acknowledgement => {
            if tcp::is_acknowledged(socket)? {
                return Ok(true);
            }

            // Any packet since the check began also counts, because the peer may have acknowledged only earlier data so far.
            let waited = now.saturating_duration_since(check.since);
            Ok(waited > TOLERANCE && tcp::silence(socket)? + TOLERANCE < waited)
        }
        Evidence::AnyPacket => {
            // A peer that has sent a packet this recently is alive.
            let is_there = tcp::silence(socket)? < tcp::PROBE_IDLE_MIN;
            match (is_there, check.is_new) {
                (false, true) => tcp::probe(socket)?,
                (true, _) => tcp::stop_probing(socket)?,
                (false, false) => {}
            }
            Ok(is_there)
        }
    }
}
