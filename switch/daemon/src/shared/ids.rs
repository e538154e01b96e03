//! Random IDs.

use vswitch_proto::id::RequestId;

pub fn random_bytes<const N: usize>() -> [u8; N] {
    rand::random()
}

/// Returns a fresh ID for a request that is sent only once.
pub fn random_request_id() -> RequestId {
    RequestId(random_bytes())
}
