//! Text handling: decoding of text files, and encoding of arbitrary bytes (arguments, environment variables and paths) as
//! strings.
//!
//! # Bytes in strings
//! Requests and stored types hold arguments and paths as strings. A byte that is not valid UTF-8 is mapped to a character in the
//! Unicode private use area; for example, 0xE9 becomes U+EFE9. [`from_bytes`] encodes such a string, [`to_bytes`] decodes it, and
//! [`shown`] converts it for display. All other characters are unchanged.

use alloc::string::String;
use alloc::vec::Vec;

/// Base code point for escaped bytes. A byte from 0x80 to 0xFF is encoded as this value plus the byte.
const BYTE_ZERO: u32 = 0xef00;

/// Encodes arbitrary bytes as a string, escaping bytes that are not valid UTF-8.
pub fn from_bytes(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let raw = |text: &mut String, bytes: &[u8]| {
        text.extend(bytes.iter().filter_map(|byte| char::from_u32(BYTE_ZERO + u32::from(*byte))));
    };

    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match byte_of(c) {
                // This character is in the escape range, so escape its own UTF-8 bytes to keep decoding unambiguous.
                Some(_) => raw(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                None => text.push(c),
            }
        }
        raw(&mut text, chunk.invalid());
    }

    text
}

/// Decodes a string created by `from_bytes` back to the original bytes.
pub fn to_bytes(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for c in text.chars() {
        match byte_of(c) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

/// Converts an encoded string for display, replacing bytes that are not valid UTF-8 with U+FFFD.
pub fn shown(text: &str) -> String {
    String::from_utf8_lossy(&to_bytes(text)).into_owned()
}

/// Returns the byte that `c` encodes, or `None` if `c` is an ordinary character.
fn byte_of(c: char) -> Option<u8> {
    u32::from(c).checked_sub(BYTE_ZERO).and_then(|byte| u8::try_from(byte).ok()).filter(|byte| *byte >= 0x80)
}

/// Returns a key for natural sort order, which compares runs of digits as numbers, so that `net-2` comes before `net-10`.
pub fn natural_key(text: &str) -> (Vec<u8>, String) {
    let mut key = Vec::with_capacity(text.len());
    for run in text.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            let digits = &run[run.iter().take_while(|digit| **digit == b'0').count()..];
            // As in Docker, a number comes before any other character. A longer number is larger.
            key.extend([0, u8::try_from(digits.len()).unwrap_or(u8::MAX)]);
            key.extend(digits);
        } else {
            key.extend(run);
        }
    }
    (key, text.into())
}

/// The error of [`decode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8; save the file as UTF-8")]
pub struct NotText {
    line: usize,
}

/// Decodes a text file. Accepts UTF-8 with or without a byte-order mark, and UTF-16 with a byte-order mark, which Windows
/// PowerShell and Notepad write.
///
/// # Errors
/// Fails if the file is not valid in either encoding.
pub fn decode(file: &[u8]) -> Result<String, NotText> {
    let (text, _, is_invalid) = encoding_rs::UTF_8.decode(file);
    if is_invalid {
        let valid = text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        return Err(NotText { line: 1 + valid.filter(|c| *c == '\n').count() });
    }

    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bytes_that_are_no_text_are_kept_in_it() {
        assert_eq!(from_bytes("café".as_bytes()), "café");
        assert_eq!(from_bytes(b"caf\xe9.txt"), "caf\u{efe9}.txt");
        assert_eq!(to_bytes("caf\u{efe9}.txt"), b"caf\xe9.txt");
        assert_eq!(to_bytes(&from_bytes("\u{efe9}".as_bytes())), "\u{efe9}".as_bytes());
        assert_eq!(shown("caf\u{efe9}.txt is no café"), "caf\u{fffd}.txt is no café");
    }

    proptest! {
        #[test]
        fn all_bytes_come_back(bytes: Vec<u8>, text: String) {
            prop_assert_eq!(to_bytes(&from_bytes(&bytes)), bytes);
            prop_assert_eq!(to_bytes(&from_bytes(text.as_bytes())), text.as_bytes());
        }
    }

    #[test]
    fn numbers_in_names_are_compared_as_numbers() {
        let sorted =
            ["", "2", "10", "net", "net3", "net-2", "net-2a", "net-009", "net-10", "net-10-1", "net-a"];
        assert!(sorted.is_sorted_by_key(|name| natural_key(name)));
    }

    #[test]
    fn files_are_read_as_windows_saves_them() {
        for file in [
            &b"t\xc3\xb6k\r\n"[..],
            b"\xef\xbb\xbft\xc3\xb6k\r\n",
            b"\xff\xfet\0\xf6\0k\0\r\0\n\0",
            b"\xfe\xff\0t\0\xf6\0k\0\r\0\n",
        ] {
            assert_eq!(decode(file).as_deref(), Ok("tök\r\n"), "{file:?}");
        }
        assert_eq!(decode(b""), Ok(String::new()));
        assert_eq!(decode(b"a\nb\xe9\n"), Err(NotText { line: 2 }));
        for file in [&b"\xff\xfet"[..], b"\xff\xfe\0\xd8"] {
            assert_eq!(decode(file), Err(NotText { line: 1 }));
        }
    }
}
