//! Expands environment variables anywhere in a topology file, as containerlab does.
//!
//! | Syntax | Result |
//! | --- | --- |
//! | `$NAME`, `${NAME}` | the value. An unset variable is left unexpanded, which preserves passwords such as `P4s$w0rd` |
//! | `${NAME-TEXT}`, `${NAME=TEXT}` | the value, or `TEXT` if the variable is unset |
//! | `${NAME:-TEXT}`, `${NAME:=TEXT}` | the value, or `TEXT` if the variable is unset or empty |
//! | `${NAME+TEXT}`, `${NAME:+TEXT}` | `TEXT` if the variable is set, otherwise nothing |
//! | `$$` | `$` |

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::Problem;
use crate::limits::{DEFAULTS_MAX, FILE_BYTES_MAX};

/// The result of expanding the variables in a text.
#[derive(Debug, PartialEq, Eq)]
pub struct Expanded {
    pub text: String,
    /// Variables written as `${NAME}` that are unset and have no default, without duplicates.
    pub unset: Vec<String>,
}

/// Expands the variables in `text`, using `value` to look them up.
///
/// # Errors
/// When the result is too large, or defaults are nested too deeply.
pub fn expand(text: &str, value: &dyn Fn(&str) -> Option<String>) -> Result<Expanded, Problem> {
    let mut expansion =
        Expansion { value, values: BTreeMap::new(), unset: Vec::new(), reported: BTreeSet::new() };
    let text = expansion.expand(text, 0)?;
    Ok(Expanded { text, unset: expansion.unset })
}

struct Expansion<'a> {
    value: &'a dyn Fn(&str) -> Option<String>,
    /// Cache of variable lookups. A long value is copied only once, no matter how often the file tests it.
    values: BTreeMap<String, Option<Rc<str>>>,
    unset: Vec<String>,
    /// The names in `unset`, as a set for fast lookup.
    reported: BTreeSet<String>,
}

impl Expansion<'_> {
    fn lookup(&mut self, name: &str) -> Option<Rc<str>> {
        self.values.entry(name.into()).or_insert_with(|| (self.value)(name).map(Rc::from)).clone()
    }

    fn expand(&mut self, whole: &str, depth: usize) -> Result<String, Problem> {
        if depth > DEFAULTS_MAX {
            let message = format!("a variable has more than {DEFAULTS_MAX} nested defaults");
            return Err(Problem::of_file(message));
        }

        let braces = matching_braces(whole);
        let mut text = whole;
        let mut out = String::with_capacity(text.len());
        let mut line = LastLine::default();

        while let Some((before, after)) = text.split_once('$') {
            out.push_str(before);
            let start = whole.len() - after.len();
            text = match (after.chars().next(), braces.get(&start).map(|end| end - start)) {
                (Some('$'), _) => {
                    out.push('$');
                    &after[1..]
                }
                (Some('{'), Some(end)) => {
                    let value = self.braced(&after[1..end], depth, line.is_comment(&out))?;
                    out.push_str(&value.unwrap_or_else(|| format!("${}", &after[..=end])));
                    &after[end + 1..]
                }
                _ => {
                    let name = name(after);
                    let value = if name.is_empty() { None } else { self.lookup(name) };
                    out.push_str(&value.unwrap_or_else(|| format!("${name}").into()));
                    &after[name.len()..]
                }
            };

            if out.len() > FILE_BYTES_MAX {
                let message =
                    format!("after expanding variables, the file has more than {FILE_BYTES_MAX} bytes");
                return Err(Problem::of_file(message));
            }
        }

        out.push_str(text);
        Ok(out)
    }

    /// Expands the contents of `${...}`. Returns `None` if the expression should be left unexpanded.
    fn braced(&mut self, inside: &str, depth: usize, is_comment: bool) -> Result<Option<String>, Problem> {
        let name = name(inside);
        if name.is_empty() {
            return Ok(None);
        }

        let value = self.lookup(name);
        let operator = &inside[name.len()..];
        let (counts_empty, operator) =
            operator.strip_prefix(':').map_or((true, operator), |operator| (false, operator));
        let set = value.filter(|value| counts_empty || !value.is_empty());

        match operator.chars().next() {
            None if counts_empty => {
                let is_new = set.is_none() && !is_comment && self.reported.insert(name.into());
                self.unset.extend(is_new.then(|| name.to_owned()));
                Ok(set.as_deref().map(String::from))
            }
            Some('-' | '=') => match set {
                Some(value) => Ok(Some(value.as_ref().into())),
                None => self.expand(&operator[1..], depth + 1).map(Some),
            },
            Some('+') if set.is_some() => self.expand(&operator[1..], depth + 1).map(Some),
            Some('+') => Ok(Some(String::new())),
            _ => Ok(None),
        }
    }
}

/// Returns the variable name at the start of `text`, or an empty string if there is none.
fn name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    if text.starts_with(|c: char| c.is_ascii_digit()) { "" } else { &text[..end] }
}

/// Maps the index of each opening brace to that of its closing brace, if both are in the same line.
fn matching_braces(text: &str) -> BTreeMap<usize, usize> {
    let mut open = Vec::new();
    let mut pairs = BTreeMap::new();
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => open.push(at),
            b'}' => pairs.extend(open.pop().map(|start| (start, at))),
            b'\n' => open.clear(),
            _ => {}
        }
    }
    pairs
}

/// Tracks the last line of the output as text is appended, without rescanning earlier characters.
#[derive(Default)]
struct LastLine {
    bytes_read: usize,
    /// First character of the line that is not white space.
    first: Option<char>,
}

impl LastLine {
    fn is_comment(&mut self, text: &str) -> bool {
        for c in text[self.bytes_read..].chars() {
            if c == '\n' {
                self.first = None;
            } else if !c.is_whitespace() {
                self.first.get_or_insert(c);
            }
        }
        self.bytes_read = text.len();
        self.first == Some('#')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> Expanded {
        let value = |name: &str| match name {
            "TAG" => Some("3.20".to_owned()),
            "EMPTY" => Some(String::new()),
            "LONG" => Some("x".repeat(1000)),
            _ => None,
        };
        expand(text, &value).unwrap()
    }

    #[test]
    fn variables_have_values_and_defaults() {
        for (text, expected) in [
            ("image: alpine:${TAG}", "image: alpine:3.20"),
            ("$TAG/$TAG.x", "3.20/3.20.x"),
            ("${NONE:=3}${NONE-4}${NONE:-}", "34"),
            ("[${EMPTY}][${EMPTY-1}][${EMPTY:-1}]", "[][][1]"),
            ("${TAG+set}${NONE+set}${EMPTY:+set}", "set"),
            ("${NONE:-${TAG}}${NONE:-a${NONE:=b}c}", "3.20abc"),
            ("ash -c 'echo $$FOO $${FOO}'", "ash -c 'echo $FOO ${FOO}'"),
            ("P4s$w0rd$1 costs 5$", "P4s$w0rd$1 costs 5$"),
            ("${NONE} ${} ${1} ${TAG%x} ${open", "${NONE} ${} ${1} ${TAG%x} ${open"),
            ("é$TAG", "é3.20"),
            ("${${TAG} } ${TAG\n}${TAG}", "${${TAG} } ${TAG\n}3.20"),
            ("${ ${ ${TAG}", "${ ${ 3.20"),
        ] {
            assert_eq!(expanded(text).text, expected, "{text}");
        }
    }

    #[test]
    fn unset_names_are_told_once_and_not_from_comments() {
        assert_eq!(expanded("# ${A}\n${B}${B} $C ${D:-1} # ${E}").unset, ["B", "E"]);
    }

    #[test]
    fn a_variable_is_looked_up_once() {
        let lookups = std::cell::Cell::new(0);
        let value = |_: &str| {
            lookups.set(lookups.get() + 1);
            Some("x".repeat(100_000))
        };
        assert_eq!(expand(&"${LONG:+}".repeat(1000), &value).unwrap().text, "");
        assert_eq!(lookups.get(), 1);
    }

    #[test]
    fn a_text_does_not_grow_without_bounds() {
        let value = |_: &str| Some("x".repeat(1000));
        assert!(expand(&"$LONG ".repeat(2000), &value).unwrap_err().message.contains("bytes"));
        let deep = format!("{}x{}", "${N:-".repeat(20), "}".repeat(20));
        assert!(expand(&deep, &|_| None).unwrap_err().message.contains("nested defaults"));
    }
}
