//! Limits the memory and time that functions use. A result is measured and paid for before it is allocated.

use std::borrow::Cow;
use std::fmt::{self, Write};

use crate::problem::{OUTPUT_BYTES_MAX, Problem, STEPS_MAX, WORK_BYTES_MAX};
use crate::value::Value;

/// A function that writes a text in pieces. It writes the same text on every call, and stops at the first error.
pub(crate) trait Source: Fn(&mut dyn Write) -> fmt::Result {}

impl<F: Fn(&mut dyn Write) -> fmt::Result> Source for F {}

/// The number of bytes that functions may still read and produce.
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

    /// Pays for the text that `source` writes, and then builds it.
    pub(crate) fn build(&mut self, source: impl Source) -> Result<String, Problem> {
        let limit = self.bytes_left.min(OUTPUT_BYTES_MAX);
        let bytes = measure(&source, str::len, limit).ok_or(Problem::TooExpensive)?;
        self.spend(bytes)?;
        let mut text = String::with_capacity(bytes);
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
pub(crate) fn measure(source: &impl Source, size: fn(&str) -> usize, limit: usize) -> Option<usize> {
    struct Meter {
        size: fn(&str) -> usize,
        left: usize,
    }
    impl Write for Meter {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.left = self.left.checked_sub((self.size)(text)).ok_or(fmt::Error)?;
            Ok(())
        }
    }
    let mut meter = Meter { size, left: limit };
    source(&mut meter).ok().map(|()| limit - meter.left)
}
