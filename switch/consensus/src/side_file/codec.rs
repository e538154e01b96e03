//! The formats of side files.

use std::collections::BTreeSet;
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use vswitch_proto::id::EndpointId;

const POSTCARD_VERSION: u8 = 1;

/// Converts between a value and the bytes of its file.
pub struct Codec<T> {
    pub(super) encode: fn(&T) -> io::Result<Vec<u8>>,
    pub(super) decode: fn(&[u8]) -> Result<T, Undecodable>,
    /// Size above which a file counts as damaged without being read.
    pub(super) bytes_max: u64,
}

pub(super) enum Undecodable {
    Damaged,
    /// The file starts with this unknown version.
    Newer(u8),
}

impl<T: Serialize + DeserializeOwned> Codec<T> {
    /// A version byte, followed by postcard data.
    pub const POSTCARD: Self = Codec {
        encode: |value| {
            Ok([vec![POSTCARD_VERSION], postcard::to_vec(value).map_err(io::Error::other)?].concat())
        },
        decode: decode_postcard,
        bytes_max: 64 << 10,
    };

    /// JSON without a version.
    pub const JSON: Self = Codec {
        encode: |value| Ok(serde_json::to_vec(value)?),
        decode: |bytes| serde_json::from_slice(bytes).map_err(|_| Undecodable::Damaged),
        bytes_max: 256 << 20,
    };
}

impl Codec<BTreeSet<EndpointId>> {
    /// One or more IDs of 32 bytes each.
    pub const IDS: Self = Codec {
        encode: |ids| Ok(ids.iter().flat_map(|id| id.0).collect()),
        decode: decode_ids,
        bytes_max: 256 << 20,
    };
}

fn decode_postcard<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Undecodable> {
    match bytes.split_first() {
        Some((&POSTCARD_VERSION, body)) => match postcard::take_from_bytes(body) {
            Ok((value, [])) => Ok(value),
            _ => Err(Undecodable::Damaged),
        },
        Some((&found, _)) if found > POSTCARD_VERSION => Err(Undecodable::Newer(found)),
        _ => Err(Undecodable::Damaged),
    }
}

fn decode_ids(bytes: &[u8]) -> Result<BTreeSet<EndpointId>, Undecodable> {
    let (ids, rest) = bytes.as_chunks();
    if ids.is_empty() || !rest.is_empty() {
        return Err(Undecodable::Damaged);
    }
    Ok(ids.iter().copied().map(EndpointId).collect())
}
