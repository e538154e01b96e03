//! A simulated host TCP socket, whose remote peer sends and receives at a given rate.

use std::collections::VecDeque;

use vswitch_datapath::gateway::tcp::Drained;

use super::{Plan, pattern};

/// A simulated kernel socket with a receive queue and a send queue.
#[derive(Default)]
pub struct Socket {
    /// Received data that was not removed yet.
    queue: VecDeque<u8>,
    /// Number of bytes that the remote end has sent.
    sent_bytes: usize,
    unsent_bytes: usize,
    pub taken_bytes: usize,
    /// Whether the remote end has closed its direction.
    pub has_ended: bool,
    /// Whether the socket was shut down for writing.
    pub is_shut: bool,
    pub is_broken: bool,
    /// Number of liveness probes sent to the remote peer.
    pub asked: usize,
    /// Whether the remote peer has stopped responding.
    pub is_silent: bool,
    /// Number of unread bytes when the socket was closed. A real kernel sends a reset if there are any.
    pub left_bytes: Option<usize>,
}

impl Socket {
    /// Simulates the remote peer for one millisecond. Returns whether the socket has an event.
    pub fn tick(&mut self, plan: &Plan) -> bool {
        self.unsent_bytes = self.unsent_bytes.saturating_sub(plan.speed);
        let room = plan.queue_bytes.saturating_sub(self.queue.len());
        let bytes = (plan.down_bytes - self.sent_bytes).min(plan.speed).min(room);
        self.queue.extend((self.sent_bytes..self.sent_bytes + bytes).map(|at| pattern(!plan.seed, at)));
        self.sent_bytes += bytes;
        let may_end = self.sent_bytes == plan.down_bytes && (!plan.remote_waits || self.is_shut);
        let ends = may_end && !self.has_ended && plan.closes;
        self.has_ended |= ends;
        bytes > 0 || ends
    }

    pub fn peek(&self, offset: usize, bytes: usize) -> Result<Vec<u8>, Drained> {
        match self.queue.len().saturating_sub(offset) {
            0 if self.is_broken => Err(Drained::Error),
            0 if self.has_ended => Err(Drained::End),
            0 => Err(Drained::Empty),
            _ => Ok(self.queue.iter().skip(offset).take(bytes).copied().collect()),
        }
    }

    pub fn discard(&mut self, bytes: usize) {
        assert!(bytes <= self.queue.len(), "{bytes} of {} bytes are removed", self.queue.len());
        self.queue.drain(..bytes);
    }

    /// Accepts as many bytes as fit in the send queue.
    pub fn send(&mut self, plan: &Plan, data: &[u8]) -> usize {
        assert!(!self.is_shut, "data after the end");
        let bytes = data.len().min(plan.send_queue_bytes.saturating_sub(self.unsent_bytes));
        for byte in &data[..bytes] {
            assert_eq!(*byte, pattern(plan.seed, self.taken_bytes), "byte {} to the host", self.taken_bytes);
            self.taken_bytes += 1;
        }
        self.unsent_bytes += bytes;
        bytes
    }

    pub fn close(&mut self) {
        self.left_bytes.get_or_insert(self.queue.len());
    }
}
