//! Creates and queries the objects of an nftables table through netlink: chains, rules, sets and counters.
//!
//! The constants have the names and values of include/uapi/linux/netfilter/nfnetlink.h and nf_tables.h.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

use crate::netlink::{self, REQUEST, attribute, encode, message};

pub use expression::{Expression, Field, Header};
pub use set::{Set, Value, Values};

mod expression;
mod set;

const NLM_F_CREATE: u16 = libc::NLM_F_CREATE as u16;
const NLM_F_EXCL: u16 = libc::NLM_F_EXCL as u16;
const NLA_F_NESTED: u16 = 1 << 15;

const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
/// Size of `struct nfgenmsg`, which precedes the attributes of a message.
const NFGENMSG_BYTES: usize = 4;

const NFTA_LIST_ELEM: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
/// Every type of message has the table's name in this attribute.
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_HOOK_DEV: u16 = 3;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_TYPE: u16 = 3;
const NFTA_OBJ_DATA: u16 = 4;
const NFTA_COUNTER_BYTES: u16 = 1;
const NFTA_COUNTER_PACKETS: u16 = 2;

const NFT_TABLE_F_OWNER: u32 = 2;
const NFT_OBJECT_COUNTER: u32 = 1;

/// `enum nf_tables_msg_types`.
#[derive(Debug, Clone, Copy)]
enum Message {
    NewTable = 0,
    DeleteTable = 2,
    NewChain = 3,
    GetChain = 4,
    DeleteChain = 5,
    NewRule = 6,
    GetRule = 7,
    DeleteRule = 8,
    NewSet = 9,
    NewElement = 12,
    GetElement = 13,
    DeleteElement = 14,
    NewObject = 18,
    GetObject = 19,
    DeleteObject = 20,
}

impl Message {
    fn netlink_type(self) -> u16 {
        u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, self as u8])
    }
}

/// The packets that a table's chains see (`NFPROTO_*`).
#[derive(Debug, Clone, Copy)]
pub enum Family {
    Ipv4 = 2,
    /// All frames of the interface to which a chain is bound.
    Netdev = 5,
}

#[derive(Debug, Clone, Copy)]
pub struct Table {
    pub family: Family,
    pub name: &'static str,
}

impl Table {
    fn body(self, attributes: &[Vec<u8>]) -> Vec<u8> {
        [vec![self.family as u8, 0, 0, 0], text(NFTA_TABLE_NAME, self.name), attributes.concat()].concat()
    }
}

/// The point on a packet's path at which a chain runs.
#[derive(Debug, Clone, Copy)]
pub enum Hook<'a> {
    /// Arrival on the interface with this name, in the family `Netdev`.
    Ingress(&'a str),
    Output,
}

/// The verdict for a packet that reaches the end of a chain (`NF_DROP`, `NF_ACCEPT`).
#[derive(Debug, Clone, Copy)]
pub enum Policy {
    Drop = 0,
    Accept = 1,
}

/// A base chain.
#[derive(Debug, Clone, Copy)]
pub struct Chain<'a> {
    pub name: &'a str,
    /// `filter` or `nat`.
    pub kind: &'a str,
    pub hook: Hook<'a>,
    pub priority: i32,
    pub policy: Policy,
}

/// A list of changes to a table that take effect together, so that no packet sees only some of them.
#[derive(Debug)]
pub struct Transaction {
    table: Table,
    messages: Vec<u8>,
}

impl Transaction {
    pub fn new(table: Table) -> Transaction {
        Transaction { table, messages: Vec::new() }
    }

    /// Creates the table unless it exists.
    pub fn create_table(&mut self) -> &mut Transaction {
        self.push(Message::NewTable, NLM_F_CREATE, &[])
    }

    /// Creates a table that only the committing socket can change, and that is deleted with that socket. The table must not exist.
    /// Needs Linux 5.12.
    pub fn create_owned_table(&mut self) -> &mut Transaction {
        self.push(
            Message::NewTable,
            NLM_F_CREATE | NLM_F_EXCL,
            &[number(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER)],
        )
    }

    /// Deletes the table and its content, if it exists.
    pub fn delete_table(&mut self) -> &mut Transaction {
        self.create_table().push(Message::DeleteTable, 0, &[])
    }

    /// Creates a chain unless it exists.
    pub fn create_chain(&mut self, chain: Chain<'_>) -> &mut Transaction {
        let (hook, device) = match chain.hook {
            Hook::Ingress(interface) => (libc::NF_NETDEV_INGRESS, text(NFTA_HOOK_DEV, interface)),
            Hook::Output => (libc::NF_INET_LOCAL_OUT, Vec::new()),
        };
        let hook = [
            number(NFTA_HOOK_HOOKNUM, hook as u32),
            number(NFTA_HOOK_PRIORITY, chain.priority as u32),
            device,
        ];

        let attributes = [
            text(NFTA_CHAIN_NAME, chain.name),
            nested(NFTA_CHAIN_HOOK, &hook),
            number(NFTA_CHAIN_POLICY, chain.policy as u32),
            text(NFTA_CHAIN_TYPE, chain.kind),
        ];
        self.push(Message::NewChain, NLM_F_CREATE, &attributes)
    }

    /// Removes all rules of an existing chain.
    pub fn flush_chain(&mut self, chain: &str) -> &mut Transaction {
        self.push(Message::DeleteRule, 0, &[text(NFTA_RULE_CHAIN, chain)])
    }

    pub fn delete_chain(&mut self, chain: &str) -> &mut Transaction {
        self.push(Message::DeleteChain, 0, &[text(NFTA_CHAIN_NAME, chain)])
    }

    /// Inserts a rule at the start of a chain.
    pub fn insert_rule(&mut self, chain: &str, rule: &[Expression<'_>]) -> &mut Transaction {
        let expressions: Vec<Vec<u8>> = rule.iter().map(Expression::encode).collect();
        let attributes = [text(NFTA_RULE_CHAIN, chain), nested(NFTA_RULE_EXPRESSIONS, &expressions)];
        self.push(Message::NewRule, NLM_F_CREATE, &attributes)
    }

    /// Creates a counter unless it exists.
    pub fn create_counter(&mut self, name: &str) -> &mut Transaction {
        self.push(Message::NewObject, NLM_F_CREATE, &[counter(name), nested(NFTA_OBJ_DATA, &[])])
    }

    pub fn delete_counter(&mut self, name: &str) -> &mut Transaction {
        self.push(Message::DeleteObject, 0, &[counter(name)])
    }

    fn push(&mut self, kind: Message, flags: u16, attributes: &[Vec<u8>]) -> &mut Transaction {
        self.messages.extend(message([kind.netlink_type(), REQUEST | flags], &self.table.body(attributes)));
        self
    }
}

/// A connection to the nftables of one network namespace.
#[derive(Debug)]
pub struct Socket(OwnedFd);

impl Socket {
    /// Opens a socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Socket> {
        let protocol = Some(rustix::net::netlink::NETFILTER);
        Ok(Socket(socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?))
    }

    /// Applies either all changes of a transaction or none.
    ///
    /// # Errors
    /// Returns the first error that the kernel reports, which is ENOENT for a missing interface or kernel module.
    pub fn commit(&self, transaction: &Transaction) -> io::Result<()> {
        if transaction.messages.is_empty() {
            return Ok(());
        }

        let [begin, end] = [NFNL_MSG_BATCH_BEGIN, NFNL_MSG_BATCH_END]
            .map(|kind| message([kind, REQUEST], &[0, 0, 0, NFNL_SUBSYS_NFTABLES]));
        send(&self.0, &[&begin[..], &transaction.messages, &end].concat(), SendFlags::empty())?;

        // The kernel runs the batch during `send`, and replies once for each change that failed.
        let mut reply = [0; 64];
        let mut result = Ok(());
        loop {
            match recv(&self.0, &mut reply, RecvFlags::DONTWAIT) {
                Ok((length, _)) => result = result.and(netlink::payload(&reply[..length]).map(drop)),
                // So many changes failed that some replies were lost. The others must still be read.
                Err(Errno::NOBUFS) => result = result.and(Err(Errno::NOBUFS.into())),
                Err(_) => return result,
            }
        }
    }

    pub fn has_chain(&self, table: Table, chain: &str) -> bool {
        self.get(Message::GetChain, &table.body(&[text(NFTA_CHAIN_NAME, chain)])).is_ok()
    }

    pub fn has_rule(&self, table: Table, chain: &str) -> io::Result<bool> {
        let request = table.body(&[text(NFTA_RULE_CHAIN, chain)]);
        Ok(!netlink::dump(&self.0, Message::GetRule.netlink_type(), &request)?.is_empty())
    }

    /// Returns the packets and bytes of a counter. The bytes exclude the Ethernet headers.
    pub fn read_counter(&self, table: Table, name: &str) -> Option<(u64, u64)> {
        let object = self.get(Message::GetObject, &table.body(&[counter(name)])).ok()?;
        let values = attribute(object.get(NFGENMSG_BYTES..)?, NFTA_OBJ_DATA)?;
        let value = |kind| Some(u64::from_be_bytes(*attribute(values, kind)?.first_chunk()?));
        Some((value(NFTA_COUNTER_PACKETS)?, value(NFTA_COUNTER_BYTES)?))
    }

    fn get(&self, kind: Message, request: &[u8]) -> io::Result<Vec<u8>> {
        netlink::ask(&self.0, [kind.netlink_type(), REQUEST], request)
    }
}

/// Returns the attributes that identify a counter.
fn counter(name: &str) -> Vec<u8> {
    [text(NFTA_OBJ_NAME, name), number(NFTA_OBJ_TYPE, NFT_OBJECT_COUNTER)].concat()
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    encode(kind, &[value.as_bytes(), &[0]].concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    encode(kind, &value.to_be_bytes())
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    encode(kind | NLA_F_NESTED, &attributes.concat())
}
