//! Internet checksum (RFC 1071), with the pseudo-headers of RFC 9293 section 3.1 and RFC 8200 section 8.1.
//!
//! The sum does not depend on the order of the words nor, except for a final swap, on their byte order (RFC
//! 1071 section 2). It is therefore computed over little-endian 32-bit words in a loop that compilers
//! vectorize, and is folded and swapped once at the end.

/// Running one's complement sum, not yet folded to 16 bits. It can hold the sum of up to 2^30 bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sum(u64);

const WORD_BYTES: usize = 4;

/// Maximum number of words whose 16-bit halves can be summed in 32 bits without overflow.
const BLOCK_WORDS: usize = 1 << 16;

impl Sum {
    /// Adds a slice to the sum. The slice must start at an even offset in the checksummed data, so only the last slice may have
    /// an odd length.
    #[must_use]
    #[inline]
    pub fn bytes(self, bytes: &[u8]) -> Sum {
        let (words, tail) = bytes.as_chunks::<WORD_BYTES>();
        let last = tail.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte));
        Sum(self.0 + words.chunks(BLOCK_WORDS).map(sum_halves).sum::<u64>() + last)
    }

    /// Adds a 16-bit number as it would appear in a header, in network byte order.
    #[must_use]
    pub fn number(self, value: u16) -> Sum {
        Sum(self.0 + u64::from(value.swap_bytes()))
    }

    /// Returns the sum of the pseudo-header. `addresses` holds the source and destination addresses, which are adjacent in the IP
    /// header. `bytes` is the length of the transport header and payload.
    #[inline]
    pub fn pseudo_header(addresses: &[u8], protocol: u8, bytes: usize) -> Sum {
        // The upper half of IPv6's 32-bit length is non-zero only for data larger than a packet.
        let high = (bytes >> 16) as u16;
        let low = bytes as u16;
        Sum::default().bytes(addresses).number(protocol.into()).number(high).number(low)
    }

    /// Returns the sum folded to 16 bits, which is also the value of a partial checksum.
    pub fn folded(self) -> u16 {
        let mut sum = self.0;
        while sum > 0xffff {
            sum = (sum >> 16) + (sum & 0xffff);
        }
        (sum as u16).swap_bytes()
    }

    /// Returns the value for the checksum field. The field must have been zero or excluded when the data was summed.
    pub fn checksum(self) -> u16 {
        !self.folded()
    }

    /// Returns the checksum with 0 replaced by 0xffff, because 0 means "no checksum" in UDP (RFC 768).
    pub fn checksum_not_zero(self) -> u16 {
        match self.checksum() {
            0 => 0xffff,
            checksum => checksum,
        }
    }

    /// Whether the summed data, including its checksum, is intact.
    pub fn is_intact(self) -> bool {
        self.folded() == 0xffff
    }
}

/// Sums the 16-bit halves of at most [`BLOCK_WORDS`] words.
///
/// The sum of the whole words may wrap, but subtracting the upper halves from it leaves the exact sum of the lower halves. Nothing
/// is widened to 64 bits inside the loop, so each vector of words costs only one shift and two additions.
fn sum_halves(words: &[[u8; WORD_BYTES]]) -> u64 {
    let mut whole = 0u32;
    let mut upper = 0u32;
    for word in words {
        let word = u32::from_le_bytes(*word);
        whole = whole.wrapping_add(word);
        upper = upper.wrapping_add(word >> 16);
    }
    u64::from(whole.wrapping_sub(upper << 16)) + u64::from(upper)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;
    use proptest::prelude::*;

    /// Reference implementation, word by word (RFC 1071 section 4.1).
    fn naive(bytes: &[u8]) -> u16 {
        let mut sum = 0u32;
        for pair in bytes.chunks(2) {
            sum += u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum as u16
    }

    #[test]
    fn the_example_of_the_rfc_has_its_checksum() {
        // Example of RFC 1071 section 3.
        let sum = Sum::default().bytes(&[0, 1, 0xf2, 3, 0xf4, 0xf5, 0xf6, 0xf7]);
        assert_eq!(sum.folded(), 0xddf2);
        assert_eq!(sum.checksum(), 0x220d);
        assert!(sum.number(0x220d).is_intact());
    }

    #[test]
    fn a_udp_datagram_is_summed_with_its_pseudo_header() {
        let addresses = [10, 0, 0, 1, 10, 0, 0, 2];
        let datagram = [0x30, 0x39, 0, 53, 0, 10, 0, 0, b'h', b'i'];
        let sum = Sum::pseudo_header(&addresses, 17, datagram.len()).bytes(&datagram);
        // 0a00 + 0001 + 0a00 + 0002 + 0011 + 000a + 3039 + 0035 + 000a + 6869
        assert_eq!(sum.checksum(), !0xacff);
    }

    #[test]
    fn zero_is_spelled_differently_where_it_means_something_else() {
        let sum = Sum::default().number(0xffff);
        assert_eq!((sum.checksum(), sum.checksum_not_zero()), (0, 0xffff));
        assert_eq!(Sum::default().checksum_not_zero(), 0xffff);
    }

    #[test]
    fn long_slices_of_large_words_lose_no_carry() {
        let block = BLOCK_WORDS * WORD_BYTES;
        for byte in [0xfe, 0xff] {
            for length in [block - 1, block, block + 5, 3 * block + 2] {
                let bytes = alloc::vec![byte; length];
                assert_eq!(Sum::default().bytes(&bytes).folded(), naive(&bytes), "{length} times {byte}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_sum_matches_the_reference(bytes in prop::collection::vec(any::<u8>(), 0..300), cut in 0usize..150) {
            prop_assert_eq!(Sum::default().bytes(&bytes).folded(), naive(&bytes));
            let (head, tail) = bytes.split_at((2 * cut).min(bytes.len()));
            prop_assert_eq!(Sum::default().bytes(head).bytes(tail).folded(), naive(&bytes));
            let checksum = Sum::default().bytes(&bytes).checksum();
            let mut whole: Vec<u8> = bytes.clone();
            whole.resize(bytes.len().next_multiple_of(2), 0);
            whole.extend(checksum.to_be_bytes());
            prop_assert!(Sum::default().bytes(&whole).is_intact());
        }
    }
}
