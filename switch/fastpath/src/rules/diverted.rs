//! The counterpart of [`DivertedReplies`](crate::DivertedReplies) for the nftables rules.
//!
//! The rules recognize a reply by its network and its two port numbers, so one set serves both IP versions. Another connection of
//! the network that has the same port numbers takes the slow path too.
//!
//! A transaction would wait for other transactions, and Linux would record it in the host's audit log. A worker therefore changes the
//! set by writing a [`Request`] to a *control TAP* in the fabric. The kernel runs that TAP's chain during the write. Containers
//! cannot forge a request, because the chain sees only the frames that are written to this process's descriptor.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::libc::{IFF_NO_PI, IFF_TAP};
use vswitch_proto::id::Vni;
use vswitch_sys::nftables::Expression::{Equal, KeepInSet, Load};
use vswitch_sys::nftables::{Field, Header, Set, Socket, Transaction, Values};
use vswitch_sys::{lock, process, tun};

use crate::chains::{self, TABLE, ingress_chain};

/// The VNI, source port and destination port of the replies that must go to a worker.
pub(super) const SET: Set = Set { name: "diverted_ports", key_bytes: 8, values: Values::Expirations };

const CHAIN: &str = "control";

/// The kernel replaces `%d` with a free number, because the TAP of the previous daemon may not be gone yet.
const TAP_NAME: &[u8; tun::NAME_BYTES] = b"control%d\0\0\0\0\0\0\0";

/// The Ethernet header of a request, with an EtherType for local experiments. The two fields below follow it.
const HEADER: [u8; 14] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x88, 0xb5];
const KEY: Field = Field { header: Header::Network, offset: 0, bytes: SET.key_bytes };
const REQUEST: Field = Field { header: Header::Network, offset: SET.key_bytes, bytes: 1 };

#[derive(Debug, Clone, Copy)]
enum Request {
    Divert,
    Restore,
}

impl Request {
    /// Returns how long the key stays in the set after this request.
    fn timeout(self) -> Duration {
        match self {
            Request::Divert => Duration::from_secs(20 * 365 * 24 * 3600),
            // An expired key stays in the kernel's hash table for up to a second, and insertions fail if many copies of one key
            // pile up there. With this delay, a client that keeps reconnecting from the same port reuses its key instead.
            Request::Restore => Duration::from_millis(250),
        }
    }
}

/// The connections whose replies are diverted to workers. Any thread may update it.
#[derive(Debug, Clone)]
pub struct DivertedPorts {
    tap_name: String,
    connections: Arc<Mutex<Connections>>,
}

#[derive(Debug)]
struct Connections {
    tap: File,
    socket: Socket,
    /// The number of connections for each key.
    counts: HashMap<Vec<u8>, u32>,
}

impl DivertedPorts {
    /// Creates the control TAP. The calling thread must be in the fabric.
    pub(super) fn open() -> io::Result<DivertedPorts> {
        let socket = Socket::open()?;
        // The previous daemon's chain may still exist, bound to another TAP.
        chains::delete(&socket, &[CHAIN.into()], &[]).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })?;

        let tap = File::options().read(true).write(true).open("/dev/net/tun")?;
        tun::set_iff(&tap, TAP_NAME, IFF_TAP | IFF_NO_PI)?;
        let tap_name = tun::name(&tap)?;
        process::interface_up(&tap_name)?;

        let connections = Connections { tap, socket, counts: HashMap::new() };
        Ok(DivertedPorts { tap_name, connections: Arc::new(Mutex::new(connections)) })
    }

    /// Adds the set and the control TAP's chain to a transaction. An existing set keeps its keys.
    pub(super) fn create_rules(&self, transaction: &mut Transaction) {
        transaction.create_set(SET).create_chain(ingress_chain(CHAIN, &self.tap_name)).flush_chain(CHAIN);
        for request in [Request::Divert, Request::Restore] {
            let code = [request as u8];
            transaction.insert_rule(
                CHAIN,
                &[Load(REQUEST), Equal(&code), Load(KEY), KeepInSet(SET, request.timeout())],
            );
        }
    }

    /// See [`DivertedReplies::set`](crate::DivertedReplies::set). Replies return to the fast path with a short delay.
    pub fn set(
        &self,
        vni: Vni,
        container: SocketAddr,
        client: SocketAddr,
        is_diverted: bool,
    ) -> io::Result<()> {
        let ports = [container, client].map(|address| address.port().to_be_bytes());
        let key = [&vni.get().to_ne_bytes(), ports.as_flattened()].concat();

        let mut connections = lock(&self.connections);
        if is_diverted { connections.add(key) } else { connections.remove(&key) }
    }
}

impl Connections {
    fn add(&mut self, key: Vec<u8>) -> io::Result<()> {
        self.send(Request::Divert, &key)?;

        // A rule cannot report that the set is full. Unlike a transaction, this query takes no lock and is not audited.
        if !self.socket.has_element(TABLE, SET, &key) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }

        *self.counts.entry(key).or_default() += 1;
        Ok(())
    }

    fn remove(&mut self, key: &[u8]) -> io::Result<()> {
        if let Some(count @ 2..) = self.counts.get_mut(key) {
            *count -= 1;
        } else if self.counts.remove(key).is_some() {
            self.send(Request::Restore, key)?;
        }
        Ok(())
    }

    fn send(&mut self, request: Request, key: &[u8]) -> io::Result<()> {
        self.tap.write_all(&[&HEADER[..], key, &[request as u8]].concat())
    }
}
