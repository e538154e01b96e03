//! `print`, `println` and `printf` of Go's `fmt`.

use std::fmt::{self, Write};

use crate::budget::{Source, measure};
use crate::text;
use crate::value::{Plain, Value, decimal_text, write_digits};

/// Maximum width and precision, as in Go.
const WIDTH_MAX: i64 = 1_000_000;

/// Maximum number of decimal places. No `f64` has more.
const DIGITS_MAX: usize = 1100;

/// Maximum distance from the bracket that opens an argument index to the one that closes it, in bytes.
const INDEX_BYTES_MAX: usize = 32;

/// Concatenates values like Go's `Sprint`, which adds a space between two values only if neither is a string.
pub(crate) fn print(out: &mut dyn Write, values: &[Value]) -> fmt::Result {
    let mut after_string = true;
    for value in values {
        let is_string = value.text().is_some();
        write!(out, "{}{}", if is_string || after_string { "" } else { " " }, Plain(value))?;
        after_string = is_string;
    }
    Ok(())
}

/// Joins all values with spaces, and ends the line.
pub(crate) fn println(out: &mut dyn Write, values: &[Value]) -> fmt::Result {
    joined(out, values, " ", |out, value| write!(out, "{}", Plain(value)))?;
    out.write_char('\n')
}

/// Writes each value with `write`, and `separator` between them.
pub(crate) fn joined(
    out: &mut dyn Write,
    values: &[Value],
    separator: &str,
    write: impl Fn(&mut dyn Write, &Value) -> fmt::Result,
) -> fmt::Result {
    values.iter().enumerate().try_for_each(|(position, value)| {
        out.write_str(if position == 0 { "" } else { separator })?;
        write(out, value)
    })
}

/// Formats values like Go's `Sprintf`.
pub(crate) fn printf(out: &mut dyn Write, format: &str, values: &[Value]) -> fmt::Result {
    let mut printer = Printer { rest: format, values, next: 0, reordered: false, out };
    while let Some((text, after)) = printer.rest.split_once('%') {
        printer.out.write_str(text)?;
        printer.rest = after;
        printer.directive()?;
    }
    printer.out.write_str(printer.rest)?;
    printer.extra()
}

#[derive(Default)]
struct Spec {
    minus: bool,
    plus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

struct Printer<'a> {
    rest: &'a str,
    values: &'a [Value],
    next: usize,
    reordered: bool,
    out: &'a mut dyn Write,
}

impl Printer<'_> {
    /// Handles the text after a percent sign.
    fn directive(&mut self) -> fmt::Result {
        let mut spec = Spec::default();
        loop {
            match self.rest.chars().next() {
                Some('-') => spec.minus = true,
                Some('+') => spec.plus = true,
                Some('#') => spec.sharp = true,
                Some(' ') => spec.space = true,
                Some('0') => spec.zero = true,
                _ => break,
            }
            self.rest = &self.rest[1..];
        }

        let mut good = self.argument_index();
        match self.number() {
            Ok(Some(width)) if width < 0 => {
                spec.minus = true;
                spec.width = usize::try_from(-width).ok();
            }
            Ok(width) => spec.width = width.and_then(|w| usize::try_from(w).ok()),
            Err(()) => self.out.write_str("%!(BADWIDTH)")?,
        }

        if let Some(after) = self.rest.strip_prefix('.') {
            self.rest = after;
            good &= self.argument_index();
            match self.number() {
                Ok(Some(precision)) if precision < 0 => self.out.write_str("%!(BADPREC)")?,
                Ok(precision) => spec.precision = usize::try_from(precision.unwrap_or(0)).ok(),
                Err(()) => self.out.write_str("%!(BADPREC)")?,
            }
        }

        good &= self.argument_index();
        let Some(verb) = self.rest.chars().next() else {
            return self.out.write_str("%!(NOVERB)");
        };
        self.rest = &self.rest[verb.len_utf8()..];

        if verb == '%' {
            return self.out.write_char('%');
        }
        match self.values.get(self.next) {
            _ if !good => write!(self.out, "%!{verb}(BADINDEX)"),
            None => write!(self.out, "%!{verb}(MISSING)"),
            Some(value) => {
                self.next += 1;
                formatted(self.out, value, verb, &spec)
            }
        }
    }

    /// Parses an argument index `[n]`, which selects the next value. Returns false if there is no such value.
    fn argument_index(&mut self) -> bool {
        let Some(after) = self.rest.strip_prefix('[') else { return true };
        self.reordered = true;
        let Some(end) = after.bytes().take(INDEX_BYTES_MAX).position(|byte| byte == b']') else {
            return false;
        };
        self.rest = &after[end + 1..];
        match after[..end].parse::<usize>() {
            Ok(number) if (1..=self.values.len()).contains(&number) => {
                self.next = number - 1;
                true
            }
            _ => false,
        }
    }

    /// Parses a width or a precision: digits, or `*` for the next value.
    fn number(&mut self) -> Result<Option<i64>, ()> {
        if let Some(after) = self.rest.strip_prefix('*') {
            self.rest = after;
            let number = self.values.get(self.next).and_then(Value::integer);
            self.next += 1;
            let number =
                number.and_then(|n| i64::try_from(n).ok()).filter(|n| (-WIDTH_MAX..=WIDTH_MAX).contains(n));
            return number.map(Some).ok_or(());
        }

        let end = self.rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(self.rest.len());
        let (digits, after) = self.rest.split_at(end);
        self.rest = after;
        match digits.parse() {
            _ if digits.is_empty() => Ok(None),
            Ok(number) if number <= WIDTH_MAX => Ok(Some(number)),
            _ => Err(()),
        }
    }

    /// Appends Go's `%!(EXTRA ...)` marker for values that no verb consumed.
    fn extra(&mut self) -> fmt::Result {
        let left = self.values.get(self.next..).unwrap_or_default();
        if self.reordered || left.is_empty() {
            return Ok(());
        }
        self.out.write_str("%!(EXTRA ")?;
        joined(self.out, left, ", ", named)?;
        self.out.write_char(')')
    }
}

/// Formats a value with its type: `string=abc`.
fn named(out: &mut dyn Write, value: &Value) -> fmt::Result {
    match value.typed() {
        Value::Null => out.write_str("<nil>"),
        value => write!(out, "{}={value}", go_type(value)),
    }
}

/// Writes Go's error marker for a verb that does not match the type of its value.
fn bad(out: &mut dyn Write, value: &Value, verb: char, spec: &Spec) -> fmt::Result {
    write!(out, "%!{verb}({}=", go_type(value))?;
    padded(out, spec, b' ', |out| write!(out, "{value}"))?;
    out.write_char(')')
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(_) if value.integer().is_some() => "int",
        Value::Number(_) => "float64",
        Value::String(_) | Value::Unset => "string",
        Value::Key(key) => go_type(&key.value),
        Value::List(_) => "[]interface {}",
        Value::Struct(_) | Value::Map(_) | Value::UnsetMap | Value::Lookup(_) => "map[string]interface {}",
    }
}

fn formatted(out: &mut dyn Write, value: &Value, verb: char, spec: &Spec) -> fmt::Result {
    match (value, verb) {
        (Value::Key(key), 's') => string(out, &key.text, verb, spec),
        (Value::Key(key), _) => formatted(out, &key.value, verb, spec),
        (_, 'T') => padded(out, spec, b' ', |out| out.write_str(go_type(value))),
        (Value::Null, 'v')
        | (Value::Bool(_), 't' | 'v')
        | (Value::Struct(_) | Value::Map(_) | Value::UnsetMap | Value::Lookup(_), 'v' | 's') => {
            padded(out, spec, b' ', |out| write!(out, "{}", Plain(value)))
        }
        (Value::Null, _) => write!(out, "%!{verb}(<nil>)"),
        (Value::Number(_), _) => number(out, value, verb, spec),
        (Value::List(items), _) => {
            out.write_char('[')?;
            joined(out, items, " ", |out, item| formatted(out, item, verb, spec))?;
            out.write_char(']')
        }
        _ => match value.text() {
            Some(text) if matches!(verb, 'v' | 's' | 'q' | 'x' | 'X') => string(out, text, verb, spec),
            _ => bad(out, value, verb, spec),
        },
    }
}

fn string(out: &mut dyn Write, text: &str, verb: char, spec: &Spec) -> fmt::Result {
    let end = spec.precision.and_then(|characters| text.char_indices().nth(characters));
    let text = end.map_or(text, |(end, _)| &text[..end]);
    let fill = if spec.zero && !spec.minus { b'0' } else { b' ' };
    padded(out, spec, fill, |out| match verb {
        'q' if spec.sharp && !text.contains('`') && !text.contains(char::is_control) => {
            write!(out, "`{text}`")
        }
        'q' => text::quote(out, text, '"'),
        'v' if spec.sharp => text::quote(out, text, '"'),
        'x' => text.bytes().try_for_each(|byte| write!(out, "{byte:02x}")),
        'X' => text.bytes().try_for_each(|byte| write!(out, "{byte:02X}")),
        _ => out.write_str(text),
    })
}

fn number(out: &mut dyn Write, value: &Value, verb: char, spec: &Spec) -> fmt::Result {
    let text = match (value.integer(), value.decimal_value()) {
        (Some(number), _) => integer(number, verb, spec),
        (None, Some(number)) => decimal(number, verb, spec),
        (None, None) => None,
    };
    let Some(text) = text else { return bad(out, value, verb, spec) };

    let write = |out: &mut dyn Write, text: &str| {
        if value.integer().is_some() { out.write_str(text) } else { write_digits(out, text) }
    };

    // The precision of an integer is its number of digits, and replaces the padding with zeros.
    let has_digit_count = spec.precision.is_some() && value.integer().is_some();
    if spec.zero && !spec.minus && !has_digit_count && verb != 'c' && verb != 'q' {
        let (sign, digits) = text.split_at(usize::from(text.starts_with(['-', '+', ' '])));
        out.write_str(sign)?;
        text::repeat(out, b'0', spec.width.unwrap_or(0).saturating_sub(text.len()))?;
        return write(out, digits);
    }

    padded(out, spec, b' ', |out| write(out, &text))
}

fn integer(number: i128, verb: char, spec: &Spec) -> Option<String> {
    let size = number.unsigned_abs();
    let character = || u32::try_from(number).ok().and_then(char::from_u32).unwrap_or('\u{fffd}');
    let (prefix, digits) = match verb {
        'v' | 'd' => ("", size.to_string()),
        'b' => (if spec.sharp { "0b" } else { "" }, format!("{size:b}")),
        'o' => (if spec.sharp { "0" } else { "" }, format!("{size:o}")),
        'O' => ("0o", format!("{size:o}")),
        'x' => (if spec.sharp { "0x" } else { "" }, format!("{size:x}")),
        'X' => (if spec.sharp { "0X" } else { "" }, format!("{size:X}")),
        'c' => return Some(character().into()),
        'q' => {
            let mut quoted = String::new();
            return text::quote(&mut quoted, &character().to_string(), '\'').ok().map(|()| quoted);
        }
        'U' => return Some(format!("U+{size:04X}")),
        _ => return None,
    };

    let zeros = spec.precision.unwrap_or(0).saturating_sub(digits.len());
    Some(format!("{}{prefix}{}{digits}", sign(number < 0, spec), "0".repeat(zeros)))
}

fn decimal(number: f64, verb: char, spec: &Spec) -> Option<String> {
    let size = number.abs();
    let precision = spec.precision.unwrap_or(6).min(DIGITS_MAX);
    let digits = match verb {
        'f' | 'F' => format!("{size:.precision$}"),
        'e' | 'E' => exponent(&format!("{size:.precision$e}"), verb),
        'v' | 'g' | 'G' => decimal_text(size),
        _ => return None,
    };
    Some(format!("{}{digits}", sign(number < 0.0, spec)))
}

/// Converts `1.5e3` to Go's `1.5e+03`.
fn exponent(text: &str, verb: char) -> String {
    let (digits, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (sign, size) = match exponent.strip_prefix('-') {
        Some(size) => ('-', size),
        None => ('+', exponent),
    };
    format!("{digits}{verb}{sign}{size:0>2}")
}

fn sign(negative: bool, spec: &Spec) -> &'static str {
    match (negative, spec.plus, spec.space) {
        (true, _, _) => "-",
        (_, true, _) => "+",
        (_, _, true) => " ",
        _ => "",
    }
}

fn padded(out: &mut dyn Write, spec: &Spec, fill: u8, source: impl Source) -> fmt::Result {
    let Some(width) = spec.width else { return source(out) };
    let missing =
        measure(&source, |text| text.chars().count(), width).map_or(0, |characters| width - characters);
    text::repeat(out, fill, if spec.minus { 0 } else { missing })?;
    source(out)?;
    text::repeat(out, fill, if spec.minus { missing } else { 0 })
}
