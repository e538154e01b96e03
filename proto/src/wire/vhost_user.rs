//! Messages of the vhost-user protocol (docs/interop/vhost-user.rst in QEMU), as far as a network device needs them.
//!
//! The *front end*, such as QEMU, sends requests over a Unix socket. Each has a 12-byte header and a body, both in the host's byte
//! order, and may carry file descriptors.
//!
//! ```text
//! | request (32 bits) | flags (32 bits) | length of the body (32 bits) | body |
//! ```

use alloc::vec::Vec;

/// Size of the header in bytes.
pub const HEADER_BYTES: usize = 12;

/// Maximum number of regions in a memory table, and therefore of file descriptors in a message.
pub const REGIONS_MAX: usize = 8;

/// Maximum size of a body in bytes, which is the size of a full memory table.
pub const BODY_BYTES_MAX: usize = 8 + 32 * REGIONS_MAX;

const VERSION_MASK: u32 = 3;
const VERSION: u32 = 1;
const FLAG_REPLY: u32 = 1 << 2;
const FLAG_NEED_REPLY: u32 = 1 << 3;

/// Set in a request that would otherwise carry an eventfd.
const NO_DESCRIPTOR: u64 = 1 << 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    #[error("the peer does not speak version 1 of vhost-user; a stream socket may have been intended")]
    Version,
    #[error("vhost-user request {0} is not supported")]
    Unsupported(u32),
    #[error("vhost-user request {0} has the wrong length")]
    Length(u32),
}

/// The validated header of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    code: u32,
    /// Whether the front end waits for an acknowledgment, even if the request has no reply of its own.
    pub needs_reply: bool,
    /// Length of the body, at most [`BODY_BYTES_MAX`].
    pub body_bytes: usize,
}

impl Header {
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Header, MessageError> {
        let [code, flags, body_bytes] = [0, 1, 2].map(|at| u32::from_ne_bytes(bytes.as_chunks().0[at]));
        if flags & VERSION_MASK != VERSION {
            return Err(MessageError::Version);
        }
        if body_bytes as usize > BODY_BYTES_MAX {
            return Err(MessageError::Length(code));
        }
        Ok(Header { code, needs_reply: flags & FLAG_NEED_REPLY != 0, body_bytes: body_bytes as usize })
    }

    /// Returns the reply to this request. Every reply of a network device has a body of 8 bytes.
    pub fn reply(&self, body: [u8; 8]) -> Vec<u8> {
        [[self.code, VERSION | FLAG_REPLY, 8].map(u32::to_ne_bytes).as_flattened(), &body].concat()
    }
}

/// A part of the guest's memory. The message carries one file descriptor for each region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Region {
    /// The guest's physical address, which descriptors use.
    pub guest_address: u64,
    pub bytes: u64,
    /// The address in the front end's process, which [`Request::SetVringAddr`] uses.
    pub user_address: u64,
    pub file_offset: u64,
}

/// The addresses of the three parts of a split virtqueue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RingAddresses {
    pub descriptors: u64,
    pub used: u64,
    pub available: u64,
}

/// A request from the front end. The variants have the names that the specification uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    GetFeatures,
    SetFeatures(u64),
    SetOwner,
    ResetOwner,
    SetMemTable(Vec<Region>),
    SetVringNum { ring: u32, size: u32 },
    SetVringAddr { ring: u32, addresses: RingAddresses },
    SetVringBase { ring: u32, position: u32 },
    GetVringBase { ring: u32 },
    SetVringKick { ring: u32, has_descriptor: bool },
    SetVringCall { ring: u32, has_descriptor: bool },
    SetVringErr { ring: u32, has_descriptor: bool },
    GetProtocolFeatures,
    SetProtocolFeatures(u64),
    GetQueueNum,
    SetVringEnable { ring: u32, is_enabled: bool },
}

impl Request {
    pub fn parse(header: &Header, body: &[u8]) -> Result<Request, MessageError> {
        let short = MessageError::Length(header.code);
        let u32_at = |at: usize| body.as_chunks().0.get(at).copied().map(u32::from_ne_bytes).ok_or(short);
        let u64_at = |at: usize| body.as_chunks().0.get(at).copied().map(u64::from_ne_bytes).ok_or(short);
        let eventfd = || u64_at(0).map(|value| (u32::from(value as u8), value & NO_DESCRIPTOR == 0));
        let region = |index: usize| {
            Ok(Region {
                guest_address: u64_at(4 * index + 1)?,
                bytes: u64_at(4 * index + 2)?,
                user_address: u64_at(4 * index + 3)?,
                file_offset: u64_at(4 * index + 4)?,
            })
        };

        Ok(match header.code {
            1 => Request::GetFeatures,
            2 => Request::SetFeatures(u64_at(0)?),
            3 => Request::SetOwner,
            4 => Request::ResetOwner,
            5 => Request::SetMemTable((0..u32_at(0)? as usize).map(region).collect::<Result<_, _>>()?),
            8 => Request::SetVringNum { ring: u32_at(0)?, size: u32_at(1)? },
            9 => Request::SetVringAddr {
                ring: u32_at(0)?,
                addresses: RingAddresses { descriptors: u64_at(1)?, used: u64_at(2)?, available: u64_at(3)? },
            },
            10 => Request::SetVringBase { ring: u32_at(0)?, position: u32_at(1)? },
            11 => Request::GetVringBase { ring: u32_at(0)? },
            12 => eventfd().map(|(ring, has_descriptor)| Request::SetVringKick { ring, has_descriptor })?,
            13 => eventfd().map(|(ring, has_descriptor)| Request::SetVringCall { ring, has_descriptor })?,
            14 => eventfd().map(|(ring, has_descriptor)| Request::SetVringErr { ring, has_descriptor })?,
            15 => Request::GetProtocolFeatures,
            16 => Request::SetProtocolFeatures(u64_at(0)?),
            17 => Request::GetQueueNum,
            18 => Request::SetVringEnable { ring: u32_at(0)?, is_enabled: u32_at(1)? != 0 },
            other => return Err(MessageError::Unsupported(other)),
        })
    }

    /// Returns the number of file descriptors that must accompany the request.
    pub fn descriptors(&self) -> usize {
        match *self {
            Request::SetMemTable(ref regions) => regions.len(),
            Request::SetVringKick { has_descriptor, .. }
            | Request::SetVringCall { has_descriptor, .. }
            | Request::SetVringErr { has_descriptor, .. } => has_descriptor.into(),
            _ => 0,
        }
    }
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    fn parse(code: u8, words: &[u64]) -> Result<Request, MessageError> {
        let body: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        Request::parse(&Header::parse(&[code, 0, 0, 0, 1, 0, 0, 0, body.len() as u8, 0, 0, 0])?, &body)
    }

    #[test]
    fn requests_are_read_and_answered() {
        let header = Header::parse(&[11, 0, 0, 0, 9, 0, 0, 0, 8, 0, 0, 0]).unwrap();
        assert!(header.needs_reply && header.body_bytes == 8);
        assert_eq!(header.reply([7; 8]), [11, 0, 0, 0, 5, 0, 0, 0, 8, 0, 0, 0, 7, 7, 7, 7, 7, 7, 7, 7]);
        let region = Region { guest_address: 2, bytes: 3, user_address: 4, file_offset: 5 };
        assert_eq!(parse(5, &[1, 2, 3, 4, 5]), Ok(Request::SetMemTable([region].into())));
        assert_eq!(parse(8, &[256 << 32 | 1]), Ok(Request::SetVringNum { ring: 1, size: 256 }));
        assert_eq!(parse(13, &[0x101]), Ok(Request::SetVringCall { ring: 1, has_descriptor: false }));
    }

    #[test]
    fn malformed_requests_are_refused() {
        assert_eq!(Header::parse(&[0, 0, 0, 60, 255, 255, 255, 255, 0, 0, 0, 0]), Err(MessageError::Version));
        assert_eq!(Header::parse(&[5, 0, 0, 0, 1, 0, 0, 0, 9, 1, 0, 0]), Err(MessageError::Length(5)));
        assert_eq!(parse(5, &[u32::MAX.into(), 2, 3, 4, 5]), Err(MessageError::Length(5)));
        assert_eq!(parse(2, &[]), Err(MessageError::Length(2)));
        assert_eq!(parse(6, &[0]), Err(MessageError::Unsupported(6)));
    }
}
