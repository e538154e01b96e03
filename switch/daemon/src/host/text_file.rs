//! Decodes the host's configuration files, which may have been saved on Windows.

use vswitch_proto::text;

/// Decodes UTF-8, or UTF-16 with a byte-order mark. Invalid UTF-8 is replaced, since it can occur only in comments. Byte-order marks
/// are removed everywhere, because a file may have been appended to another.
pub fn decode(bytes: &[u8]) -> String {
    let text = text::decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned());
    text.replace('\u{feff}', "").replace("\r\n", "\n")
}
