//! The format of DHCP messages (RFC 2131, with the options of RFC 2132), shared by the gateway's server and the LAN client.

use std::iter;
use std::ops::Range;

pub const SERVER_PORT: u16 = 67;
pub const CLIENT_PORT: u16 = 68;

/// Length of the fixed fields and the magic cookie, which precede the options.
pub const HEADER_BYTES: usize = 240;
/// The fields `file` and `sname`, in which options may continue, each with its bit in the option [`OVERLOAD`].
pub const OVERLOAD_FIELDS: [(u8, Range<usize>); 2] = [(1, 108..236), (2, 44..108)];
pub const MAGIC_COOKIE: [u8; 4] = [99, 130, 83, 99];
/// The `op`, `htype` and `hlen` fields of a request on Ethernet.
pub const BOOT_REQUEST: [u8; 3] = [1, 1, 6];
pub const BOOT_REPLY: [u8; 3] = [2, 1, 6];
pub const FLAG_BROADCAST: u8 = 0x80;
/// Minimum length of a message (RFC 1542 section 2.1).
pub const MESSAGE_BYTES_MIN: usize = 300;

pub const DISCOVER: u8 = 1;
pub const OFFER: u8 = 2;
pub const REQUEST: u8 = 3;
pub const DECLINE: u8 = 4;
pub const ACK: u8 = 5;
pub const NAK: u8 = 6;
pub const RELEASE: u8 = 7;
pub const INFORM: u8 = 8;

const PAD: u8 = 0;
pub const SUBNET_MASK: u8 = 1;
pub const ROUTER: u8 = 3;
pub const DNS_SERVER: u8 = 6;
pub const HOST_NAME: u8 = 12;
pub const DOMAIN_NAME: u8 = 15;
pub const INTERFACE_MTU: u8 = 26;
pub const REQUESTED_ADDRESS: u8 = 50;
pub const LEASE_TIME: u8 = 51;
pub const OVERLOAD: u8 = 52;
pub const MESSAGE_TYPE: u8 = 53;
pub const SERVER_ID: u8 = 54;
pub const PARAMETER_LIST: u8 = 55;
pub const MAXIMUM_SIZE: u8 = 57;
pub const RENEWAL_TIME: u8 = 58;
pub const REBINDING_TIME: u8 = 59;
pub const CLIENT_ID: u8 = 61;
pub const DOMAIN_SEARCH: u8 = 119;
pub const CLASSLESS_ROUTES: u8 = 121;
pub const END: u8 = 255;

/// Iterates over the codes and values of options. It stops at a truncated option.
pub fn options(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    iter::from_fn(move || {
        let start = bytes.iter().position(|code| *code != PAD)?;
        let &[code, length, ref rest @ ..] = &bytes[start..] else { return None };
        let value;
        (value, bytes) = rest.split_at_checked(length.into()).filter(|_| code != END)?;
        Some((code, value))
    })
}

/// Returns the value of the first option with this code.
pub fn find(bytes: &[u8], wanted: u8) -> Option<&[u8]> {
    options(bytes).find(|(code, _)| *code == wanted).map(|(_, value)| value)
}
