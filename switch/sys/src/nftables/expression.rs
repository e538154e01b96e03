//! The expressions of which an nftables rule consists.

use std::net::SocketAddrV4;
use std::time::Duration;

use super::{Family, NFT_OBJECT_COUNTER, NFTA_DATA_VALUE, NFTA_LIST_ELEM, Policy, Set, nested, number, text};
use crate::netlink::encode;

const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFTA_OBJREF_IMM_NAME: u16 = 2;
const NFTA_OBJREF_SET_SREG: u16 = 3;
const NFTA_OBJREF_SET_NAME: u16 = 4;
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_LOOKUP_SREG: u16 = 2;
const NFTA_LOOKUP_DREG: u16 = 3;
const NFTA_LOOKUP_FLAGS: u16 = 5;
const NFTA_DYNSET_SET_NAME: u16 = 1;
const NFTA_DYNSET_OP: u16 = 3;
const NFTA_DYNSET_SREG_KEY: u16 = 4;
const NFTA_DYNSET_TIMEOUT: u16 = 6;
const NFTA_BYTEORDER_SREG: u16 = 1;
const NFTA_BYTEORDER_DREG: u16 = 2;
const NFTA_BYTEORDER_OP: u16 = 3;
const NFTA_BYTEORDER_LEN: u16 = 4;
const NFTA_BYTEORDER_SIZE: u16 = 5;
const NFTA_DUP_SREG_DEV: u16 = 2;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_DIRECTION: u16 = 3;
const NFTA_CT_SREG: u16 = 4;

const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
/// The register for keys, and the part of it that starts after four bytes.
const NFT_REG_2: u32 = 2;
const NFT_REG32_05: u32 = 13;
const NFT_META_LEN: u32 = 0;
const NFT_META_MARK: u32 = 3;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_CMP_GT: u32 = 4;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFT_BYTEORDER_HTON: u32 = 1;
const NFT_DYNSET_OP_UPDATE: u32 = 1;
const NFT_NAT_DNAT: u32 = 1;
const NFT_CT_ZONE: u32 = 17;
const IP_CT_DIR_ORIGINAL: u8 = 0;

/// `enum nft_payload_bases`.
#[derive(Debug, Clone, Copy)]
pub enum Header {
    Link = 0,
    Network = 1,
    Transport = 2,
}

/// The location of a field in a packet.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub header: Header,
    pub offset: u32,
    pub bytes: u32,
}

impl Field {
    fn encode(self) -> Vec<u8> {
        let base = number(NFTA_PAYLOAD_BASE, self.header as u32);
        [base, number(NFTA_PAYLOAD_OFFSET, self.offset), number(NFTA_PAYLOAD_LEN, self.bytes)].concat()
    }
}

/// One step of a rule. The steps run in order, and pass values to each other in a single register. A second register holds
/// the *key* for lookups in sets.
#[derive(Debug, Clone, Copy)]
pub enum Expression<'a> {
    /// Loads these bytes into the register.
    Immediate(&'a [u8]),
    /// Loads the packet's mark into the register.
    LoadMark,
    /// Loads the packet's length without its link header into the register, in the host's byte order.
    LoadLength,
    /// Converts the four bytes in the register to network byte order.
    ToBigEndian,
    /// Loads a field into the register.
    Load(Field),
    /// Ends the rule unless the register holds these bytes.
    Equal(&'a [u8]),
    /// Ends the rule if the register holds these bytes.
    NotEqual(&'a [u8]),
    /// Ends the rule unless the register holds a greater number than these bytes, which are in network byte order.
    Greater(&'a [u8]),
    /// Starts the key with these bytes.
    Key(&'a [u8]),
    /// Continues a key of four bytes with a field, which is padded with zeros to a multiple of four bytes.
    KeyField(Field),
    /// Ends the rule if the set has the key.
    NotIn(Set),
    /// Loads the key's value into the register, or ends the rule if the map lacks the key.
    LookUp(Set),
    /// Adds the packet to the key's counter, or ends the rule if the map lacks the key.
    CountInMap(Set),
    /// Adds the value in the register to the set if it is missing, and makes it expire after this time.
    KeepInSet(Set, Duration),
    /// Discards the packet, so that no later rule sees it.
    Drop,
    /// Adds the packet to the counter with this name.
    Count(&'a str),
    /// Transmits a copy of the frame on the interface whose index is in the register.
    Duplicate,
    /// Translates the destination of an IPv4 connection to this address and port.
    DestinationNatTo(SocketAddrV4),
    /// Puts the original direction of the packet's connection into the conntrack zone in the register.
    SetOriginalZone,
}

impl Expression<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let register = |kind| number(kind, NFT_REG_1);
        let data = |kind, value: &[u8]| nested(kind, &[encode(NFTA_DATA_VALUE, value)]);
        let compare = |operator, value| {
            ("cmp", vec![register(NFTA_CMP_SREG), number(NFTA_CMP_OP, operator), data(NFTA_CMP_DATA, value)])
        };
        let lookup = |set: Set, last| {
            ("lookup", vec![text(NFTA_LOOKUP_SET, set.name), number(NFTA_LOOKUP_SREG, NFT_REG_2), last])
        };

        let (name, attributes) = match *self {
            Expression::Immediate(value) => {
                ("immediate", vec![register(NFTA_IMMEDIATE_DREG), data(NFTA_IMMEDIATE_DATA, value)])
            }
            Expression::LoadMark => {
                ("meta", vec![register(NFTA_META_DREG), number(NFTA_META_KEY, NFT_META_MARK)])
            }
            Expression::LoadLength => {
                ("meta", vec![register(NFTA_META_DREG), number(NFTA_META_KEY, NFT_META_LEN)])
            }
            Expression::ToBigEndian => ("byteorder", to_big_endian()),
            Expression::Load(field) => ("payload", vec![register(NFTA_PAYLOAD_DREG), field.encode()]),
            Expression::Equal(value) => compare(NFT_CMP_EQ, value),
            Expression::NotEqual(value) => compare(NFT_CMP_NEQ, value),
            Expression::Greater(value) => compare(NFT_CMP_GT, value),
            Expression::Key(value) => {
                ("immediate", vec![number(NFTA_IMMEDIATE_DREG, NFT_REG_2), data(NFTA_IMMEDIATE_DATA, value)])
            }
            Expression::KeyField(field) => {
                ("payload", vec![number(NFTA_PAYLOAD_DREG, NFT_REG32_05), field.encode()])
            }
            Expression::NotIn(set) => lookup(set, number(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV)),
            Expression::LookUp(map) => lookup(map, register(NFTA_LOOKUP_DREG)),
            Expression::CountInMap(map) => (
                "objref",
                vec![number(NFTA_OBJREF_SET_SREG, NFT_REG_2), text(NFTA_OBJREF_SET_NAME, map.name)],
            ),
            Expression::KeepInSet(set, timeout) => ("dynset", keep_in_set(set, timeout)),
            Expression::Drop => {
                let verdict = nested(NFTA_DATA_VERDICT, &[number(NFTA_VERDICT_CODE, Policy::Drop as u32)]);
                let register = number(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
                ("immediate", vec![register, nested(NFTA_IMMEDIATE_DATA, &[verdict])])
            }
            Expression::Count(name) => (
                "objref",
                vec![number(NFTA_OBJREF_IMM_TYPE, NFT_OBJECT_COUNTER), text(NFTA_OBJREF_IMM_NAME, name)],
            ),
            Expression::Duplicate => ("dup", vec![register(NFTA_DUP_SREG_DEV)]),
            Expression::DestinationNatTo(target) => {
                let address = target.ip().octets();
                let port = target.port().to_be_bytes();
                let load_port = [number(NFTA_IMMEDIATE_DREG, NFT_REG_2), data(NFTA_IMMEDIATE_DATA, &port)];
                let nat = [
                    number(NFTA_NAT_TYPE, NFT_NAT_DNAT),
                    number(NFTA_NAT_FAMILY, Family::Ipv4 as u32),
                    register(NFTA_NAT_REG_ADDR_MIN),
                    number(NFTA_NAT_REG_PROTO_MIN, NFT_REG_2),
                ];
                return [
                    Expression::Immediate(&address).encode(),
                    element("immediate", &load_port),
                    element("nat", &nat),
                ]
                .concat();
            }
            Expression::SetOriginalZone => {
                let direction = encode(NFTA_CT_DIRECTION, &[IP_CT_DIR_ORIGINAL]);
                ("ct", vec![number(NFTA_CT_KEY, NFT_CT_ZONE), direction, register(NFTA_CT_SREG)])
            }
        };

        element(name, &attributes)
    }
}

fn keep_in_set(set: Set, timeout: Duration) -> Vec<Vec<u8>> {
    vec![
        text(NFTA_DYNSET_SET_NAME, set.name),
        number(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE),
        number(NFTA_DYNSET_SREG_KEY, NFT_REG_1),
        encode(NFTA_DYNSET_TIMEOUT, &(timeout.as_millis() as u64).to_be_bytes()),
    ]
}

fn element(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(NFTA_LIST_ELEM, &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, attributes)])
}

fn to_big_endian() -> Vec<Vec<u8>> {
    let registers = [NFTA_BYTEORDER_SREG, NFTA_BYTEORDER_DREG].map(|kind| number(kind, NFT_REG_1)).concat();
    let sizes = [NFTA_BYTEORDER_LEN, NFTA_BYTEORDER_SIZE].map(|kind| number(kind, 4)).concat();
    vec![registers, number(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON), sizes]
}
