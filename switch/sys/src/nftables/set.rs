//! The sets and maps of an nftables table.

use super::{Message, NFT_OBJECT_COUNTER, NFTA_DATA_VALUE, NFTA_LIST_ELEM, NLM_F_CREATE};
use super::{Socket, Table, Transaction, nested, number, text};
use crate::netlink::encode;

/// Both a set and a list of elements have the set's name in this attribute.
const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_KEY_TYPE: u16 = 4;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_DATA_TYPE: u16 = 6;
const NFTA_SET_DATA_LEN: u16 = 7;
const NFTA_SET_ID: u16 = 10;
const NFTA_SET_OBJ_TYPE: u16 = 15;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_SET_ELEM_OBJREF: u16 = 9;

const NFT_SET_MAP: u32 = 0x8;
const NFT_SET_TIMEOUT: u32 = 0x10;
const NFT_SET_OBJECT: u32 = 0x40;

/// Data types of nft(8), which the kernel only stores.
const TYPE_INTEGER: u32 = 4;
const TYPE_IFINDEX: u32 = 20;

/// A set of keys, or a map from keys to values.
#[derive(Debug, Clone, Copy)]
pub struct Set {
    pub name: &'static str,
    pub key_bytes: u32,
    pub values: Values,
}

/// The kind of value that a [`Set`] has for each key.
#[derive(Debug, Clone, Copy)]
pub enum Values {
    /// Keys have no value, and expire unless [a rule](super::Expression::KeepInSet) refreshes them. There can be 65,535 of them.
    Expirations,
    Interfaces,
    Counters,
}

#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    None,
    /// An interface index.
    Interface(u32),
    /// The name of a counter.
    Counter(&'a str),
}

impl Transaction {
    /// Creates a set unless it exists.
    pub fn create_set(&mut self, set: Set) -> &mut Transaction {
        let values = match set.values {
            Values::Expirations => vec![(NFTA_SET_FLAGS, NFT_SET_TIMEOUT)],
            Values::Interfaces => {
                vec![
                    (NFTA_SET_FLAGS, NFT_SET_MAP),
                    (NFTA_SET_DATA_TYPE, TYPE_IFINDEX),
                    (NFTA_SET_DATA_LEN, 4),
                ]
            }
            Values::Counters => {
                vec![(NFTA_SET_FLAGS, NFT_SET_OBJECT), (NFTA_SET_OBJ_TYPE, NFT_OBJECT_COUNTER)]
            }
        };

        // The kernel requires an ID, but rules can use the name instead.
        let keys = [(NFTA_SET_ID, 0), (NFTA_SET_KEY_TYPE, TYPE_INTEGER), (NFTA_SET_KEY_LEN, set.key_bytes)];
        let numbers = keys.into_iter().chain(values).flat_map(|(kind, value)| number(kind, value)).collect();
        self.push(Message::NewSet, NLM_F_CREATE, &[text(NFTA_SET_NAME, set.name), numbers])
    }

    /// Removes all elements of an existing set.
    pub fn flush_set(&mut self, set: Set) -> &mut Transaction {
        self.push(Message::DeleteElement, 0, &[text(NFTA_SET_NAME, set.name)])
    }

    /// Adds an element unless it exists. Its key must not have another value.
    pub fn add_element(&mut self, set: Set, key: &[u8], value: Value<'_>) -> &mut Transaction {
        self.push(Message::NewElement, NLM_F_CREATE, &element(set, key, value))
    }

    pub fn delete_element(&mut self, set: Set, key: &[u8]) -> &mut Transaction {
        self.push(Message::DeleteElement, 0, &element(set, key, Value::None))
    }
}

impl Socket {
    pub fn has_element(&self, table: Table, set: Set, key: &[u8]) -> bool {
        self.get(Message::GetElement, &table.body(&element(set, key, Value::None))).is_ok()
    }
}

/// Returns the attributes of a list with one element.
fn element(set: Set, key: &[u8], value: Value<'_>) -> [Vec<u8>; 2] {
    let data = |kind, bytes: &[u8]| nested(kind, &[encode(NFTA_DATA_VALUE, bytes)]);
    let value = match value {
        Value::None => Vec::new(),
        Value::Interface(index) => data(NFTA_SET_ELEM_DATA, &index.to_ne_bytes()),
        Value::Counter(name) => text(NFTA_SET_ELEM_OBJREF, name),
    };
    let element = nested(NFTA_LIST_ELEM, &[data(NFTA_SET_ELEM_KEY, key), value]);
    [text(NFTA_SET_NAME, set.name), nested(NFTA_SET_ELEM_LIST_ELEMENTS, &[element])]
}
