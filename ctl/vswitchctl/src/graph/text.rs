//! Escapes, measures and truncates user-supplied text for diagrams.

use std::fmt::{self, Display};

use unicode_width::UnicodeWidthChar;

/// Wrapper that displays a string by passing each character through an escape function.
pub struct Escaped<'a>(pub &'a str, pub fn(char, &mut fmt::Formatter<'_>) -> fmt::Result);

impl Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // XML does not allow these characters, and the other formats have no use for them.
        let is_text = |c: &char| !c.is_control() && !matches!(c, '\u{fffe}' | '\u{ffff}');
        self.0.chars().filter(is_text).try_for_each(|c| (self.1)(c, f))
    }
}

/// Appends a formatted line to a `String`.
macro_rules! add_line {
    ($out:expr, $($line:tt)+) => {
        writeln!($out, $($line)+).expect("a String takes what it is given")
    };
}
pub(super) use add_line;

/// Returns the width of text in monospace columns. East Asian characters and emoji take two columns.
pub fn columns(text: &str) -> i32 {
    text.chars().map(columns_of).sum()
}

fn columns_of(c: char) -> i32 {
    c.width().unwrap_or(0) as i32
}

/// Truncates text to `columns_max` columns, ending it with an ellipsis if it was too long.
pub fn cut(text: &str, columns_max: i32) -> String {
    if columns(text) <= columns_max {
        return text.into();
    }
    let mut left = columns_max - 1;
    let fits = |c: &char| {
        left -= columns_of(*c);
        left >= 0
    };
    text.chars().take_while(fits).chain(['…']).collect()
}
