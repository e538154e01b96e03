//! The fast path without root: nftables rules, which an unprivileged user may create in its own network namespaces.
//!
//! A port has the same interfaces as with the eBPF programs, and a chain on each of them. The chain on the TAP transmits every frame
//! on the port's own host end. The chain on the host end is generated from the port's [`PortEntry`]:
//!
//! ```text
//! chain port7 {
//!     CONDITIONS  dup to VNI . ether daddr map @receivers  counter name VNI . ether daddr map @received  counter name sent7  drop
//!     ...
//!     dup to "t7"
//! }
//! ```
//!
//! The conditions recognize the frames for which `decide` would only look up the receiver. The rules refuse nothing: every
//! other frame, and every frame whose receiver is not in the map, goes to the TAP and so to a worker. The end of a wire has one rule
//! without conditions, whose key is the port's number instead of a MAC address.
//!
//! # Separation of networks
//! 1. A chain is bound to one host end, and the VNI in its keys is a constant, so the sender cannot choose its network.
//! 2. The map has each receiver under the key of its own network only.
//! 3. The map names a receiver by its interface index, which a later port can get. The caller must therefore remove a port with
//!    [`Rules::set_receivers`] before it creates another interface.

use std::collections::{BTreeMap, HashMap};
use std::io;

use vswitch_proto::id::PortId;
use vswitch_proto::wire::ethernet;
use vswitch_sys::netns::NetNs;
use vswitch_sys::nftables::{Expression, Set, Socket, Transaction, Value, Values};
use zerocopy::IntoBytes;

use crate::chains::{TABLE, ingress_chain};
use crate::layout::{EndpointKey, wire_key};
use crate::{Counts, PortEntry, PortInterfaces};

use conditions::Target;
pub use diverted::DivertedPorts;

mod conditions;
mod diverted;

/// The index of each receiver's host end, by [`EndpointKey`].
const RECEIVERS: Set = Set { name: "receivers", key_bytes: 12, values: Values::Interfaces };
/// The counter of each receiver. It has the same keys as [`RECEIVERS`].
const RECEIVED: Set = Set { name: "received", values: Values::Counters, ..RECEIVERS };

/// Maximum number of receivers to change in one transaction, which must fit into the default send buffer of a netlink socket.
const RECEIVERS_AT_ONCE: usize = 256;

/// The nftables rules of a fabric that has no eBPF programs.
#[derive(Debug)]
pub struct Rules {
    socket: Socket,
    /// Copy of the maps of receivers, or `None` if their content is unknown.
    receivers: Option<HashMap<EndpointKey, Receiver>>,
    diverted: DivertedPorts,
}

/// Everything that the rules of a port are generated from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RulePort {
    pub interfaces: PortInterfaces,
    /// `None` if the port is not in the forwarding tables.
    pub entry: Option<PortEntry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Receiver {
    port: PortId,
    host_end: u32,
}

impl RulePort {
    /// Returns the port's entry if the rules may forward its frames. They lack the checks for the host's own port and for a LAN.
    fn fast_entry(&self) -> Option<PortEntry> {
        self.entry.filter(|entry| !entry.is_slow && entry.host_guard == 0 && !entry.has_lan)
    }
}

impl Rules {
    /// Opens the rules of a fabric, and keeps those that a previous daemon left.
    ///
    /// # Errors
    /// Fails if the kernel lacks a module that the rules need.
    pub fn open(fabric: &NetNs) -> io::Result<Rules> {
        let socket = fabric.run(Socket::open)??;
        let diverted = fabric.run(DivertedPorts::open)??;
        let mut transaction = with_sets(&diverted);
        // The connections with diverted replies closed when the previous daemon exited.
        transaction.flush_set(diverted::SET).create_counter("probe");
        // The loopback interface is down, so this rule never runs.
        transaction.create_chain(ingress_chain("probe", "lo")).flush_chain("probe");
        transaction.insert_rule("probe", &[&[Expression::Key(&[0; 12])], &delivery("probe")[..]].concat());
        socket.commit(&transaction)?;
        Ok(Rules { socket, receivers: None, diverted })
    }

    /// Returns a handle for diverting replies to the workers.
    pub fn diverted(&self) -> DivertedPorts {
        self.diverted.clone()
    }

    /// Makes the fast ones among these ports the only receivers. The frames for all other ports then go to workers.
    pub fn set_receivers(&mut self, ports: &BTreeMap<PortId, RulePort>) -> io::Result<()> {
        let wanted = receivers_among(ports);
        // The second attempt starts from scratch, which helps if another program has changed the table.
        let result = self.change_receivers(&wanted).or_else(|_| self.change_receivers(&wanted));
        match result {
            Ok(()) => self.receivers = Some(wanted),
            // A receiver that stays might bypass an impairment.
            Err(_) => _ = self.change_receivers(&HashMap::new()),
        }
        result
    }

    fn change_receivers(&mut self, wanted: &HashMap<EndpointKey, Receiver>) -> io::Result<()> {
        let mut transaction = Transaction::new(TABLE);
        let known = self.receivers.take().unwrap_or_else(|| {
            transaction = with_sets(&self.diverted);
            transaction.flush_set(RECEIVERS).flush_set(RECEIVED);
            HashMap::new()
        });

        let removed =
            known.iter().filter(|(key, old)| wanted.get(*key) != Some(old)).map(|(key, _)| (key, None));
        let added = wanted
            .iter()
            .filter(|(key, new)| known.get(*key) != Some(new))
            .map(|(key, new)| (key, Some(new)));

        for (number, (key, receiver)) in (1..).zip(removed.chain(added)) {
            let key = key.as_bytes();
            match receiver {
                None => transaction.delete_element(RECEIVERS, key).delete_element(RECEIVED, key),
                Some(&Receiver { port, host_end }) => transaction
                    .create_counter(&received(port))
                    .add_element(RECEIVED, key, Value::Counter(&received(port)))
                    .add_element(RECEIVERS, key, Value::Interface(host_end)),
            };

            if number % RECEIVERS_AT_ONCE == 0 {
                self.socket.commit(&std::mem::replace(&mut transaction, Transaction::new(TABLE)))?;
            }
        }

        self.socket.commit(&transaction)
    }

    /// Makes the next [`Rules::set_receivers`] write all receivers, as is necessary after another program has removed the table.
    pub fn forget_receivers(&mut self) {
        self.receivers = None;
    }

    /// Replaces the rules of a port, without losing a frame. `names` holds the names of its host end and its TAP.
    pub fn set(&self, id: PortId, names: [&str; 2], port: RulePort) -> io::Result<()> {
        let mut transaction = Transaction::new(TABLE);
        let targets = [port.interfaces.tap, port.interfaces.host_end].map(u32::to_ne_bytes);
        let chains = chains(id);
        for ((chain, interface), target) in chains.iter().zip(names).zip(&targets) {
            transaction.create_chain(ingress_chain(chain, interface)).flush_chain(chain);
            transaction.insert_rule(chain, &[Expression::Immediate(target), Expression::Duplicate]);
        }

        if let Some(entry) = port.fast_entry() {
            let sent = sent(id);
            transaction.create_counter(&sent);
            let to_receiver = delivery(&sent);
            let to_worker = [Expression::Immediate(&targets[0]), Expression::Duplicate, Expression::Drop];

            let mut insert = |start: &[Expression<'_>], target| {
                let end: &[Expression<'_>] = match target {
                    Target::Receiver => &to_receiver,
                    Target::Worker => &to_worker,
                };
                transaction.insert_rule(&chains[0], &[start, end].concat());
            };

            match entry.other_end {
                Some(_) => insert(
                    &[Expression::Key(wire_key(entry.port.vni.get(), id).as_bytes())],
                    Target::Receiver,
                ),
                None => conditions::for_each(&entry.port, insert),
            }
        }

        self.socket.commit(&transaction)
    }

    /// Returns whether a port's rules, and its place among the receivers, are still present.
    pub fn has(&self, port: PortId) -> bool {
        let mut keys = self.receivers.iter().flatten().filter(|(_, receiver)| receiver.port == port);
        let is_listed = |key: &EndpointKey| {
            [RECEIVERS, RECEIVED].iter().all(|map| self.socket.has_element(TABLE, *map, key.as_bytes()))
        };
        chains(port).iter().all(|chain| self.socket.has_rule(TABLE, chain).unwrap_or(false))
            && keys.all(|(key, _)| is_listed(key))
    }

    /// Drops all frames from a port's container. Does nothing if the port has no rules.
    pub fn block(&self, port: PortId) -> io::Result<()> {
        let [from_container, _] = chains(port);
        if !self.socket.has_chain(TABLE, &from_container) {
            return Ok(());
        }
        self.socket.commit(Transaction::new(TABLE).flush_chain(&from_container))
    }

    /// Removes the rules and counters of a port.
    ///
    /// # Errors
    /// EBUSY if the port is still a receiver.
    pub fn remove(&self, port: PortId) -> io::Result<()> {
        crate::chains::delete(&self.socket, &chains(port), &[sent(port), received(port)])
    }

    /// Returns the counters for the frames that the rules forwarded from and to a port, without a worker.
    pub fn counts(&self, port: PortId) -> Counts {
        let read = |name: String| {
            let (frames, bytes) = self.socket.read_counter(TABLE, &name).unwrap_or_default();
            (frames, bytes + frames * ethernet::HEADER_BYTES as u64)
        };
        let (sent_frames, sent_bytes) = read(sent(port));
        let (received_frames, received_bytes) = read(received(port));
        Counts { sent_frames, sent_bytes, received_frames, received_bytes }
    }
}

/// Returns the ports that may receive frames without a worker. As in the eBPF maps, a key that several ports share has no receiver.
fn receivers_among(ports: &BTreeMap<PortId, RulePort>) -> HashMap<EndpointKey, Receiver> {
    let mut found = HashMap::new();
    for (&id, port) in ports {
        let Some(entry) = port.entry else { continue };
        let receiver = port.fast_entry().map(|_| Receiver { port: id, host_end: port.interfaces.host_end });
        found.entry(entry.key()).and_modify(|shared| *shared = None).or_insert(receiver);
    }
    found.into_iter().filter_map(|(key, receiver)| Some((key, receiver?))).collect()
}

/// Starts a transaction that creates the table and its sets, unless they exist.
fn with_sets(diverted: &DivertedPorts) -> Transaction {
    let mut transaction = Transaction::new(TABLE);
    transaction.create_table().create_set(RECEIVERS).create_set(RECEIVED);
    diverted.create_rules(&mut transaction);
    transaction
}

/// Returns the end of a rule that has built a key. Either lookup can miss while the maps change, so the frame is
/// counted as sent and transmitted only after both have succeeded.
fn delivery(sent: &str) -> [Expression<'_>; 5] {
    use Expression::{Count, CountInMap, Drop, Duplicate, LookUp};
    [LookUp(RECEIVERS), CountInMap(RECEIVED), Count(sent), Duplicate, Drop]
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
