//! Reads size-limited input from container runtimes and from other plugins.

use std::io::{self, Read};

/// Maximum input size, in bytes. This is enough for a container that publishes every port.
pub const BYTES_MAX: u64 = 4 << 20;

/// Reads all of the input, up to the size limit.
///
/// # Errors
/// When there is more than [`BYTES_MAX`], or reading fails.
pub fn read(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        let message = format!("the data has more than {} MiB, which is the limit", BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_past_the_limit_is_refused_by_name() {
        let whole = read(io::repeat(b' ').take(BYTES_MAX)).unwrap();
        assert_eq!(whole.len() as u64, BYTES_MAX);
        // This input is infinite.
        let refused = read(io::repeat(b' ')).unwrap_err();
        assert!(refused.to_string().contains("more than 4 MiB"), "{refused}");
    }
}
