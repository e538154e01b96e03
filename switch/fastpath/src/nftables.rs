//! The nftables table in the fabric, whose chains transmit frames as if an ordinary network stack had sent them.
//!
//! Each chain takes all frames that arrive on one interface:
//!
//! ```text
//! table netdev vswitch {
//!     chain port7 { type filter hook ingress device "v7" priority 0; policy drop; dup to "v8" }
//! }
//! ```
//!
//! The rules use `dup`, because `fwd` and the redirects of tc mark the frame as redirected, and generic XDP skips such frames.
//!
//! The numbers are from include/uapi/linux/netfilter/nfnetlink.h and nf_tables.h.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use vswitch_sys::netlink::{self, REQUEST, attribute, encode, message};
use vswitch_sys::netns::NetNs;

const CREATE: u16 = 0x400;
const ERROR: u16 = 2;
const HEADER_BYTES: usize = 16;

const SUBSYSTEM: u8 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u8 = 0;
const DELETE_TABLE: u8 = 2;
const NEW_CHAIN: u8 = 3;
const GET_CHAIN: u8 = 4;
const DELETE_CHAIN: u8 = 5;
const NEW_RULE: u8 = 6;
const GET_RULE: u8 = 7;
const DELETE_RULE: u8 = 8;
const NEW_OBJECT: u8 = 18;
const GET_OBJECT: u8 = 19;
const DELETE_OBJECT: u8 = 20;

/// NFPROTO_NETDEV, the family for chains that are bound to an interface.
const NETDEV: u8 = 5;
/// NFT_OBJECT_COUNTER.
const COUNTER: u32 = 1;
const REGISTER: u32 = 1;

const TABLE: &str = "vswitch";

/// The interface on which a chain transmits its frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// The interface whose index is in the frame's mark.
    Mark,
    Index(u32),
}

/// A list of changes that take effect together, so that no frame sees only some of them.
#[derive(Debug, Default)]
pub(crate) struct Transaction(Vec<u8>);

impl Transaction {
    /// Removes all chains and counters.
    pub(crate) fn clear(&mut self) -> &mut Transaction {
        // Create the table first, because deleting a table that does not exist is an error.
        self.push(NEW_TABLE, CREATE, &[]).push(DELETE_TABLE, 0, &[])
    }

    /// Creates a chain on an interface unless it exists, and removes its rule. The chain then drops all frames.
    pub(crate) fn chain(&mut self, chain: &str, interface: &str) -> &mut Transaction {
        // NFTA_CHAIN_HOOK with NF_NETDEV_INGRESS, the priority and the device.
        let hook = nest(4, &[number(1, 0), number(2, 0), text(3, interface)]);
        // NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY with NF_DROP, and NFTA_CHAIN_TYPE.
        let attributes = [text(3, chain), hook, number(5, 0), text(7, "filter")];
        self.push(NEW_TABLE, CREATE, &[]).push(NEW_CHAIN, CREATE, &attributes).flush(chain)
    }

    /// Removes the rule of an existing chain.
    pub(crate) fn flush(&mut self, chain: &str) -> &mut Transaction {
        self.push(DELETE_RULE, 0, &[text(2, chain)])
    }

    /// Adds the rule that counts each frame and transmits it. The counters are created unless they exist.
    pub(crate) fn rule(&mut self, chain: &str, counters: &[String], target: Target) -> &mut Transaction {
        const META_MARK: u32 = 3;
        let expression = |name, parts: &[Vec<u8>]| nest(1, &[text(1, name), nest(2, parts)]);
        let mut expressions = Vec::new();
        for name in counters {
            self.push(NEW_OBJECT, CREATE, &[counter(name), nest(4, &[])]);
            expressions.push(expression("objref", &[number(1, COUNTER), text(2, name)]));
        }
        expressions.push(match target {
            Target::Mark => expression("meta", &[number(1, REGISTER), number(2, META_MARK)]),
            Target::Index(index) => {
                expression("immediate", &[number(1, REGISTER), nest(2, &[encode(1, &index.to_ne_bytes())])])
            }
        });
        expressions.push(expression("dup", &[number(2, REGISTER)]));
        // NFTA_RULE_CHAIN and NFTA_RULE_EXPRESSIONS.
        self.push(NEW_RULE, CREATE, &[text(2, chain), nest(4, &expressions)])
    }

    fn push(&mut self, kind: u8, flags: u16, attributes: &[Vec<u8>]) -> &mut Transaction {
        self.0.extend(message([message_type(kind), REQUEST | flags], &body(attributes)));
        self
    }
}

/// A connection to the table of one network namespace.
#[derive(Debug)]
pub(crate) struct Table(OwnedFd);

impl Table {
    pub(crate) fn open(fabric: &NetNs) -> io::Result<Table> {
        let protocol = SockProtocol::NetlinkNetFilter;
        let open = || socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol);
        Ok(Table(fabric.run(open)??))
    }

    /// Applies either all changes of a transaction or none.
    ///
    /// # Errors
    /// Returns the first error that the kernel reports, which is ENOENT for a missing interface or kernel module.
    pub(crate) fn commit(&self, transaction: &Transaction) -> io::Result<()> {
        let bracket = |kind| message([kind, REQUEST], &[0, 0, 0, SUBSYSTEM]);
        let batch = [&bracket(BATCH_BEGIN)[..], &transaction.0, &bracket(BATCH_END)].concat();
        send(self.0.as_raw_fd(), &batch, MsgFlags::empty())?;
        // The kernel runs the batch during `send`, and replies once for each change that failed.
        let (mut reply, mut failure) = ([0; 64], None);
        while recv(self.0.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT).is_ok() {
            let code = reply[HEADER_BYTES..].first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
            if reply[4..6] == ERROR.to_ne_bytes() && code != 0 {
                failure.get_or_insert(io::Error::from_raw_os_error(-code));
            }
        }
        failure.map_or(Ok(()), Err)
    }

    pub(crate) fn has_rule(&self, chain: &str) -> io::Result<bool> {
        Ok(!netlink::dump(&self.0, message_type(GET_RULE), &body(&[text(2, chain)]))?.is_empty())
    }

    pub(crate) fn has_chain(&self, chain: &str) -> bool {
        self.get(GET_CHAIN, text(3, chain)).is_ok()
    }

    /// Returns the frames and bytes of a counter. The bytes exclude the Ethernet headers.
    pub(crate) fn read_counter(&self, name: &str) -> Option<(u64, u64)> {
        let object = self.get(GET_OBJECT, counter(name)).ok()?;
        let values = attribute(object.get(4..)?, 4)?;
        let value = |kind| Some(u64::from_be_bytes(*attribute(values, kind)?.first_chunk()?));
        Some((value(2)?, value(1)?))
    }

    /// Deletes those of the chains and counters that exist. Older kernels delete a chain together with its interface.
    pub(crate) fn delete(&self, chains: &[String], counters: &[String]) -> io::Result<()> {
        // Check first, because a transaction that fails waits for an RCU grace period.
        let mut transaction = Transaction::default();
        for chain in chains.iter().filter(|chain| self.has_chain(chain)) {
            transaction.push(DELETE_CHAIN, 0, &[text(3, chain)]);
        }
        for name in counters.iter().filter(|name| self.read_counter(name).is_some()) {
            transaction.push(DELETE_OBJECT, 0, &[counter(name)]);
        }
        if transaction.0.is_empty() { Ok(()) } else { self.commit(&transaction) }
    }

    fn get(&self, kind: u8, name: Vec<u8>) -> io::Result<Vec<u8>> {
        netlink::ask(&self.0, [message_type(kind), REQUEST], &body(&[name]))
    }
}

fn message_type(kind: u8) -> u16 {
    u16::from_be_bytes([SUBSYSTEM, kind])
}

/// Builds the body of a message. Attribute 1 is the table's name in every type of message.
fn body(attributes: &[Vec<u8>]) -> Vec<u8> {
    [vec![NETDEV, 0, 0, 0], text(1, TABLE), attributes.concat()].concat()
}

/// Returns the attributes NFTA_OBJ_NAME and NFTA_OBJ_TYPE of a counter.
fn counter(name: &str) -> Vec<u8> {
    [text(2, name), number(3, COUNTER)].concat()
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    encode(kind, &[value.as_bytes(), &[0]].concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    encode(kind, &value.to_be_bytes())
}

fn nest(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    const NESTED: u16 = 0x8000;
    encode(kind | NESTED, &parts.concat())
}
