//! String functions that behave like their Go and Docker counterparts. Those whose result can be much longer than their
//! argument write it in pieces, so that it can be [measured](crate::budget) first.

use std::fmt::{self, Write};
use std::io;

use crate::value::Value;

/// Capitalizes every word. Words consist of letters, digits and underscores.
pub(crate) fn title(text: &str) -> String {
    let mut before = ' ';
    let mut out = String::with_capacity(text.len());

    for c in text.chars() {
        let begins = if before.is_ascii() {
            !(before.is_ascii_alphanumeric() || before == '_')
        } else {
            before.is_whitespace()
        };
        if begins {
            out.extend(c.to_uppercase());
        } else {
            out.push(c);
        }
        before = c;
    }

    out
}

/// Truncates a string to at most `length` bytes, at a character boundary.
pub(crate) fn truncate(text: &str, length: usize) -> &str {
    let end = (0..=length.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
    &text[..end]
}

/// Writes an ASCII character `count` times.
pub(crate) fn repeat(out: &mut dyn Write, byte: u8, count: usize) -> fmt::Result {
    let bytes = [byte; 512];
    let piece = str::from_utf8(&bytes).map_err(|_| fmt::Error)?;
    (0..count / piece.len()).try_for_each(|_| out.write_str(piece))?;
    out.write_str(&piece[..count % piece.len()])
}

/// Pads a string with spaces on both sides, unless it is empty.
pub(crate) fn pad(out: &mut dyn Write, text: &str, prefix: usize, suffix: usize) -> fmt::Result {
    if text.is_empty() {
        return Ok(());
    }
    repeat(out, b' ', prefix)?;
    out.write_str(text)?;
    repeat(out, b' ', suffix)
}

pub(crate) fn html(out: &mut dyn Write, text: &str) -> fmt::Result {
    text.chars().try_for_each(|c| match c {
        '\0' => out.write_char('\u{fffd}'),
        '"' => out.write_str("&#34;"),
        '\'' => out.write_str("&#39;"),
        '&' => out.write_str("&amp;"),
        '<' => out.write_str("&lt;"),
        '>' => out.write_str("&gt;"),
        c => out.write_char(c),
    })
}

pub(crate) fn js(out: &mut dyn Write, text: &str) -> fmt::Result {
    text.chars().try_for_each(|c| match c {
        '\\' | '\'' | '"' => write!(out, "\\{c}"),
        c if matches!(c, '<' | '>' | '&' | '=') || c.is_control() => write!(out, "\\u{:04X}", u32::from(c)),
        c => out.write_char(c),
    })
}

/// Escapes a text for the query part of a URL.
pub(crate) fn urlquery(out: &mut dyn Write, text: &str) -> fmt::Result {
    text.bytes().try_for_each(|byte| match byte {
        b' ' => out.write_char('+'),
        b'-' | b'_' | b'.' | b'~' => out.write_char(byte.into()),
        byte if byte.is_ascii_alphanumeric() => out.write_char(byte.into()),
        byte => write!(out, "%{byte:02X}"),
    })
}

/// Writes a text as a Go string literal, or as a character literal if `mark` is a single quote.
pub(crate) fn quote(out: &mut dyn Write, text: &str, mark: char) -> fmt::Result {
    out.write_char(mark)?;
    text.chars().try_for_each(|c| match c {
        c if c == mark || c == '\\' => write!(out, "\\{c}"),
        '\u{7}' => out.write_str("\\a"),
        '\u{8}' => out.write_str("\\b"),
        '\u{c}' => out.write_str("\\f"),
        '\n' => out.write_str("\\n"),
        '\r' => out.write_str("\\r"),
        '\t' => out.write_str("\\t"),
        '\u{b}' => out.write_str("\\v"),
        c if c.is_ascii_control() => write!(out, "\\x{:02x}", u32::from(c)),
        c if c.is_control() => write!(out, "\\u{:04x}", u32::from(c)),
        c => out.write_char(c),
    })?;
    out.write_char(mark)
}

/// Writes a value as JSON. If `is_pretty`, each element has its own line, which is indented by two spaces for each level.
pub(crate) fn json(out: &mut dyn Write, value: &Value, is_pretty: bool) -> fmt::Result {
    struct Bytes<'a>(&'a mut dyn Write);
    impl io::Write for Bytes<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // serde_json writes whole characters.
            self.0.write_str(str::from_utf8(bytes).map_err(io::Error::other)?).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let write = if is_pretty { serde_json::to_writer_pretty } else { serde_json::to_writer };
    write(Bytes(out), value).map_err(|_| fmt::Error)
}
