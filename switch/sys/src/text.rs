//! Reading of text files that other programs write.

use std::fs;
use std::io;
use std::path::Path;

/// Reads a text file that may not be valid UTF-8, such as a file in `/proc` or `/etc`. Invalid sequences are replaced with
/// U+FFFD.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}
