//! Forwards the frames of wires in the kernel with nftables rules alone, which an unprivileged user may create in its own network
//! namespaces.
//!
//! A port has the same interfaces as with the eBPF programs, and a chain on each of them. The chain on the host end transmits every
//! frame on the host end of the wire's other end, or on the port's TAP if a worker must handle the frame. The chain on the TAP
//! transmits on the port's own host end.

use std::io;

use vswitch_proto::id::PortId;
use vswitch_proto::wire::ethernet;
use vswitch_sys::netns::NetNs;

use crate::chains::{Table, Target, Transaction};
use crate::{Counts, PortInterfaces};

/// The nftables rules of a fabric that has no eBPF programs.
#[derive(Debug)]
pub struct WireRules(Table);

/// The interfaces of a port, and where the frames from its container go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub interfaces: PortInterfaces,
    /// The receiving port and the index of its host end, or `None` if the frames go to a worker.
    pub receiver: Option<(PortId, u32)>,
}

impl WireRules {
    /// Opens the rules of a fabric, and keeps those that a previous daemon left.
    ///
    /// # Errors
    /// Fails if the kernel lacks a module that the rules need.
    pub fn open(fabric: &NetNs) -> io::Result<WireRules> {
        let table = Table::open(fabric)?;
        // The loopback interface is down, so this rule never runs.
        let counters = ["probe".to_owned()];
        table.commit(Transaction::default().chain("probe", "lo").rule(
            "probe",
            &counters,
            Target::Index(0),
        ))?;
        Ok(WireRules(table))
    }

    /// Replaces the rules of a port, without losing a frame. `names` holds the names of its host end and its TAP.
    pub fn set(&self, port: PortId, names: [&str; 2], route: Route) -> io::Result<()> {
        let [from_container, from_worker] = chains(port);
        let mut transaction = Transaction::default();
        transaction.chain(&from_container, names[0]).chain(&from_worker, names[1]);
        transaction.rule(&from_worker, &[], Target::Index(route.interfaces.host_end));
        match route.receiver {
            Some((receiver, host_end)) => {
                transaction.rule(&from_container, &[sent(port), received(receiver)], Target::Index(host_end))
            }
            None => transaction.rule(&from_container, &[], Target::Index(route.interfaces.tap)),
        };
        self.0.commit(&transaction)
    }

    /// Returns whether a port's rules are still present.
    pub fn has(&self, port: PortId) -> bool {
        chains(port).iter().all(|chain| self.0.has_rule(chain).unwrap_or(false))
    }

    /// Drops all frames from a port's container. Does nothing if the port has no rules.
    pub fn block(&self, port: PortId) -> io::Result<()> {
        let [from_container, _] = chains(port);
        if !self.0.has_chain(&from_container) {
            return Ok(());
        }
        self.0.commit(Transaction::default().flush(&from_container))
    }

    /// Removes the rules and counters of a port.
    ///
    /// # Errors
    /// EBUSY if the port is still the receiver of another port.
    pub fn remove(&self, port: PortId) -> io::Result<()> {
        self.0.delete(&chains(port), &[sent(port), received(port)])
    }

    /// Returns the counters for the frames that the rules forwarded from and to a port, without a worker.
    pub fn counts(&self, port: PortId) -> Counts {
        let read = |name: String| {
            let (frames, bytes) = self.0.read_counter(&name).unwrap_or_default();
            (frames, bytes + frames * ethernet::HEADER_BYTES as u64)
        };
        let ((sent_frames, sent_bytes), (received_frames, received_bytes)) =
            (read(sent(port)), read(received(port)));
        Counts { sent_frames, sent_bytes, received_frames, received_bytes }
    }
}

fn chains(port: PortId) -> [String; 2] {
    [format!("port{port}"), format!("worker{port}")]
}

fn sent(port: PortId) -> String {
    format!("sent{port}")
}

fn received(port: PortId) -> String {
    format!("received{port}")
}
