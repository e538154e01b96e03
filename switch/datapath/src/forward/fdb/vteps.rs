//! Assigns numbers to IPv6 tunnel endpoints, because their addresses do not fit in a database entry.
//!
//! A number is never reused, because a reader may still hold it. The numbers therefore run out after [`VTEPS_MAX`] distinct
//! addresses in the lifetime of the process. Only the tunnel endpoints in the tables (cluster nodes and static remotes) get a
//! number, and at most half that many exist at a time.

use std::collections::HashMap;
use std::net::Ipv6Addr;
use std::sync::{Mutex, OnceLock, PoisonError};

pub(super) const VTEPS_MAX: usize = CHUNKS * CHUNK;

const CHUNKS: usize = 512;
const CHUNK: usize = 256;

#[derive(Debug)]
pub(super) struct Vteps {
    /// The IPv6 tunnel endpoint for each number. The list is allocated in chunks, and can be read without a lock.
    addresses: [OnceLock<Box<[OnceLock<Ipv6Addr>; CHUNK]>>; CHUNKS],
    numbers: Mutex<HashMap<Ipv6Addr, u32>>,
}

impl Default for Vteps {
    fn default() -> Vteps {
        Vteps { addresses: [const { OnceLock::new() }; CHUNKS], numbers: Mutex::default() }
    }
}

impl Vteps {
    /// Returns the number of an address, assigning a new one if necessary. Returns `None` if all numbers are used up.
    pub(super) fn number(&self, vtep: Ipv6Addr) -> Option<u32> {
        let mut numbers = self.numbers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(&number) = numbers.get(&vtep) {
            return Some(number);
        }

        let at = numbers.len();
        if at == VTEPS_MAX {
            return None;
        }

        let chunk = self.addresses[at / CHUNK].get_or_init(|| Box::new([const { OnceLock::new() }; CHUNK]));
        chunk[at % CHUNK].get_or_init(|| vtep);
        numbers.insert(vtep, at as u32);
        Some(at as u32)
    }

    /// Returns the address that has the given number.
    ///
    /// # Panics
    /// Panics if the number was not returned by [`Vteps::number`].
    pub(super) fn get(&self, number: u32) -> Ipv6Addr {
        let at = number as usize;
        let address = self.addresses[at / CHUNK].get().and_then(|chunk| chunk[at % CHUNK].get());
        *address.expect("a number stands for an address")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_its_number_until_there_are_none_left() {
        let vteps = Vteps::default();
        let address = |at: usize| Ipv6Addr::from_bits(0xfd00 << 112 | at as u128);
        for at in 0..VTEPS_MAX {
            assert_eq!(vteps.number(address(at)), Some(at as u32));
        }
        assert_eq!(vteps.number(address(VTEPS_MAX)), None);
        for at in (0..VTEPS_MAX).step_by(97) {
            assert_eq!((vteps.number(address(at)), vteps.get(at as u32)), (Some(at as u32), address(at)));
        }
    }
}
