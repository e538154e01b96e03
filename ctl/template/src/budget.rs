//! Limits the memory and time that a template uses. A result is measured and paid for before it is allocated.

use std::borrow::Cow;
use std::fmt::{self, Write};

use crate::problem::{OUTPUT_BYTES_MAX, Problem, STEPS_MAX, WORK_BYTES_MAX};
use crate::value::Value;

/// A function that writes a text in pieces. It writes the same text on every call, and stops at the first error.
pub(crate) trait Source: Fn(&mut dyn Write) -> fmt::Result {}

impl<F: Fn(&mut dyn Write) -> fmt::Result> Source for F {}

/// Cost of formatting one piece of a text, such as a number or an escape, in addition to its length.
pub(crate) const PIECE_BYTES: usize = 32;

/// Cost of comparing two names, in addition to their length.
const COMPARISON_BYTES: usize = 8;

/// The number of bytes that functions, lookups and printing may still read and produce.
pub(crate) struct Budget {
    bytes_left: usize,
}

impl Budget {
    pub(crate) fn new() -> Budget {
        Budget { bytes_left: WORK_BYTES_MAX }
    }

    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), Problem> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(Problem::TooExpensive)?;
        Ok(())
    }

    /// Pays for a string of this length.
    pub(crate) fn spend_on_text(&mut self, bytes: usize) -> Result<(), Problem> {
        if bytes > OUTPUT_BYTES_MAX { Err(Problem::TooExpensive) } else { self.spend(bytes) }
    }

    /// Pays for a list of this length, without the contents of its elements.
    pub(crate) fn spend_on_list(&mut self, length: usize) -> Result<(), Problem> {
        if length > STEPS_MAX { Err(Problem::TooExpensive) } else { self.spend(length * size_of::<Value>()) }
    }

    /// Pays for comparing a name with `count` others.
    pub(crate) fn spend_on_search(&mut self, name: &str, count: usize) -> Result<(), Problem> {
        self.spend(count.saturating_mul(COMPARISON_BYTES + name.len()))
    }

    /// Pays for [`Value::entry`], and returns its result.
    pub(crate) fn entry<'a>(&mut self, value: &'a Value, key: &str) -> Result<Option<&'a Value>, Problem> {
        self.spend_on_search(key, 1 + value.unsorted_len()).map(|()| value.entry(key))
    }

    /// Pays for the text that `source` writes, which may have up to `limit` bytes. Returns its length.
    pub(crate) fn spend_on_source(&mut self, source: &impl Source, limit: usize) -> Result<usize, Problem> {
        let size = |piece: &str| self.spend(PIECE_BYTES + piece.len()).map_or(usize::MAX, |()| piece.len());
        measure(source, size, limit).ok_or(Problem::TooExpensive)
    }

    /// Pays for the text that `source` writes, and then builds it.
    pub(crate) fn build(&mut self, source: impl Source) -> Result<String, Problem> {
        let mut text = String::with_capacity(self.spend_on_source(&source, OUTPUT_BYTES_MAX)?);
        source(&mut text).map_err(|_| Problem::TooExpensive)?;
        Ok(text)
    }

    /// Returns the text that a template prints for a value.
    pub(crate) fn text_of<'a>(&mut self, value: &'a Value) -> Result<Cow<'a, str>, Problem> {
        match value {
            Value::String(text) => Ok(Cow::Borrowed(text)),
            _ => self.build(|out| write!(out, "{value}")).map(Cow::Owned),
        }
    }
}

/// Adds up the `size` of the pieces that `source` writes. Returns `None` as soon as the sum exceeds `limit`.
pub(crate) fn measure(source: &impl Source, size: impl FnMut(&str) -> usize, limit: usize) -> Option<usize> {
    struct Meter<F> {
        size: F,
        left: usize,
    }
    impl<F: FnMut(&str) -> usize> Write for Meter<F> {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.left = self.left.checked_sub((self.size)(text)).ok_or(fmt::Error)?;
            Ok(())
        }
    }
    let mut meter = Meter { size, left: limit };
    source(&mut meter).ok().map(|()| limit - meter.left)
}
