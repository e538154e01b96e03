//! Diverts certain replies from the fast path to a worker. This is needed when a client reaches a container in its own network
//! through a published port of the host, because the container's replies must return through the worker.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use vswitch_proto::id::Vni;
use vswitch_sys::lock;

use crate::layout::FlowKey;
use crate::maps::Maps;

/// The set of connections whose replies are diverted to workers. Any thread may update it, and updates do not wait for an RCU
/// grace period.
#[derive(Debug, Clone)]
pub struct DivertedReplies {
    maps: Arc<Maps>,
    count: Arc<Mutex<u32>>,
}

impl DivertedReplies {
    pub(crate) fn new(maps: Arc<Maps>) -> DivertedReplies {
        DivertedReplies { maps, count: Arc::default() }
    }

    /// Diverts the TCP packets from `container` to `client` to a worker, or returns them to the fast path. The change applies to
    /// packets sent after the call returns.
    ///
    /// # Errors
    /// Fails with `E2BIG` if too many connections are diverted already.
    pub fn set(
        &self,
        vni: Vni,
        container: SocketAddr,
        client: SocketAddr,
        is_diverted: bool,
    ) -> io::Result<()> {
        let key = FlowKey::new(vni.get(), container, client);
        let mut count = lock(&self.count);
        if is_diverted {
            self.maps.divert_replies(key)?;
            *count += 1;
        } else {
            self.maps.restore_replies(key)?;
            *count = count.saturating_sub(1);
        }
        self.maps.set_diverted(*count)
    }
}
