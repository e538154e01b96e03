//! Sends pseudorandom data through a stream, so that the receiver can detect loss, duplicates, corruption and reordering.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::thread;

/// Bytes per read and write.
pub const BLOCK: usize = 1 << 16;

/// A non-repeating byte stream that is determined by its seed. Sender and receiver must use the same chunk sizes.
#[derive(Debug, Clone)]
pub struct Pattern(pub u64);

impl Pattern {
    pub fn fill(&mut self, buffer: &mut [u8]) {
        let (words, rest) = buffer.as_chunks_mut();
        for word in words {
            *word = self.next_word();
        }
        if !rest.is_empty() {
            rest.copy_from_slice(&self.next_word()[..rest.len()]);
        }
    }

    fn next_word(&mut self) -> [u8; 8] {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 ^ self.0 >> 29).to_le_bytes()
    }

    /// Writes the next `bytes` of the pattern.
    pub fn send(&mut self, stream: &mut impl Write, bytes: usize) -> io::Result<()> {
        let mut buffer = vec![0; BLOCK];
        for at in (0..bytes).step_by(BLOCK) {
            let block = &mut buffer[..BLOCK.min(bytes - at)];
            self.fill(block);
            stream.write_all(block)?;
        }
        Ok(())
    }

    /// Writes whole blocks while `is_running` returns true, and returns the number of bytes written.
    pub fn send_while(
        &mut self,
        stream: &mut impl Write,
        mut is_running: impl FnMut() -> bool,
    ) -> io::Result<usize> {
        let mut sent = 0;
        while is_running() {
            self.send(stream, BLOCK)?;
            sent += BLOCK;
        }
        Ok(sent)
    }

    /// Reads whole blocks until the end of the stream, and returns the number of bytes read.
    ///
    /// # Panics
    /// If the data does not match the pattern.
    pub fn receive_to_end(&mut self, stream: &mut impl Read) -> io::Result<usize> {
        let mut received = 0;
        loop {
            let mut first = [0];
            if stream.read(&mut first)? == 0 {
                return Ok(received);
            }
            self.receive(&mut first.chain(&mut *stream), BLOCK)?;
            received += BLOCK;
        }
    }

    /// Reads `bytes` bytes and compares them with the pattern.
    ///
    /// # Panics
    /// If the data does not match the pattern.
    pub fn receive(&mut self, stream: &mut impl Read, bytes: usize) -> io::Result<()> {
        let (mut buffer, mut expected) = (vec![0; BLOCK], vec![0; BLOCK]);
        for at in (0..bytes).step_by(BLOCK) {
            let length = BLOCK.min(bytes - at);
            stream.read_exact(&mut buffer[..length])?;
            self.fill(&mut expected[..length]);
            assert!(buffer[..length] == expected[..length], "the block at {at} is not what was sent");
        }
        Ok(())
    }
}

/// Sends `bytes` from one end of a connection to the other, and checks that they arrive and that nothing follows.
///
/// # Panics
/// If something else arrives.
pub fn transfer(mut sender: TcpStream, mut receiver: TcpStream, bytes: usize) {
    thread::scope(|scope| {
        scope.spawn(move || Pattern(1).send(&mut sender, bytes).expect("the other side accepts it"));
        Pattern(1).receive(&mut receiver, bytes).unwrap_or_else(|e| panic!("some of {bytes} bytes: {e}"));
        assert_eq!(receiver.read(&mut [0]).expect("the end follows"), 0);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sent_pattern_is_received() {
        let mut sent = Vec::new();
        Pattern(5).send(&mut sent, 100_001).unwrap();
        assert_eq!(sent.len(), 100_001);
        Pattern(5).receive(&mut &sent[..], 100_001).unwrap();
        let short = Pattern(5).receive(&mut &sent[..100_000], 100_001);
        assert!(short.is_err_and(|e| e.kind() == io::ErrorKind::UnexpectedEof));
        let (mut sent, mut blocks) = (Vec::new(), 0..3);
        assert_eq!(Pattern(5).send_while(&mut sent, || blocks.next().is_some()).unwrap(), 3 * BLOCK);
        assert_eq!(Pattern(5).receive_to_end(&mut &sent[..]).unwrap(), 3 * BLOCK);
    }

    #[test]
    #[should_panic(expected = "is not what was sent")]
    fn a_lost_byte_is_seen() {
        let mut sent = Vec::new();
        Pattern(5).send(&mut sent, 100_001).unwrap();
        sent.remove(70_000);
        let _ = Pattern(5).receive(&mut &sent[..], 100_000);
    }
}
