//! The expressions of which an nftables rule consists.

use super::{Family, NFT_OBJECT_COUNTER, nested, number, text};
use crate::netlink::encode;

const NFTA_LIST_ELEM: u16 = 1;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_PAYLOAD_SREG: u16 = 5;
const NFTA_PAYLOAD_CSUM_TYPE: u16 = 6;
const NFTA_PAYLOAD_CSUM_OFFSET: u16 = 7;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFTA_OBJREF_IMM_NAME: u16 = 2;
const NFTA_DUP_SREG_DEV: u16 = 2;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;

const NFT_REG_1: u32 = 1;
const NFT_META_MARK: u32 = 3;
const NFT_PAYLOAD_CSUM_INET: u32 = 1;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_NAT_DNAT: u32 = 1;

/// `enum nft_payload_bases`.
#[derive(Debug, Clone, Copy)]
pub enum Header {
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

/// One step of a rule. The steps run in order, and pass values to each other in a single register.
#[derive(Debug, Clone, Copy)]
pub enum Expression<'a> {
    /// Loads these bytes into the register.
    Immediate(&'a [u8]),
    /// Loads the packet's mark into the register.
    LoadMark,
    /// Loads a field into the register.
    Load(Field),
    /// Ends the rule unless the register holds these bytes.
    Equal(&'a [u8]),
    /// Ends the rule if the register holds these bytes.
    NotEqual(&'a [u8]),
    /// Writes the register to a field, and updates the Internet checksum at this offset in the same header.
    Store { field: Field, checksum_offset: u32 },
    /// Adds the packet to the counter with this name.
    Count(&'a str),
    /// Transmits a copy of the frame on the interface whose index is in the register.
    Duplicate,
    /// Translates the destination port of an IPv4 connection to the port in the register.
    DestinationNat,
}

impl Expression<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let register = |kind| number(kind, NFT_REG_1);
        let data = |kind, value| nested(kind, &[encode(NFTA_DATA_VALUE, value)]);
        let compare = |operator, value| {
            ("cmp", vec![register(NFTA_CMP_SREG), number(NFTA_CMP_OP, operator), data(NFTA_CMP_DATA, value)])
        };
        let (name, attributes) = match *self {
            Expression::Immediate(value) => {
                ("immediate", vec![register(NFTA_IMMEDIATE_DREG), data(NFTA_IMMEDIATE_DATA, value)])
            }
            Expression::LoadMark => {
                ("meta", vec![register(NFTA_META_DREG), number(NFTA_META_KEY, NFT_META_MARK)])
            }
            Expression::Load(field) => ("payload", vec![register(NFTA_PAYLOAD_DREG), field.encode()]),
            Expression::Equal(value) => compare(NFT_CMP_EQ, value),
            Expression::NotEqual(value) => compare(NFT_CMP_NEQ, value),
            Expression::Store { field, checksum_offset } => {
                let kind = number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
                let offset = number(NFTA_PAYLOAD_CSUM_OFFSET, checksum_offset);
                ("payload", vec![register(NFTA_PAYLOAD_SREG), field.encode(), kind, offset])
            }
            Expression::Count(name) => (
                "objref",
                vec![number(NFTA_OBJREF_IMM_TYPE, NFT_OBJECT_COUNTER), text(NFTA_OBJREF_IMM_NAME, name)],
            ),
            Expression::Duplicate => ("dup", vec![register(NFTA_DUP_SREG_DEV)]),
            Expression::DestinationNat => {
                let family = number(NFTA_NAT_FAMILY, Family::Ipv4 as u32);
                ("nat", vec![number(NFTA_NAT_TYPE, NFT_NAT_DNAT), family, register(NFTA_NAT_REG_PROTO_MIN)])
            }
        };
        nested(NFTA_LIST_ELEM, &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, &attributes)])
    }
}
