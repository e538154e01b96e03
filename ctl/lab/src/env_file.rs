//! Parses the files in a node's `env-files`. The syntax is that of godotenv, which containerlab uses.
//!
//! Where godotenv would drop a part of a name or value, such as the backslash in `"\d+"` or the end of `pa$SWORD`, that part is
//! kept, and the line gets a warning.

use std::collections::BTreeMap;

use crate::limits::FILE_BYTES_MAX;
use crate::{Place, Problem};

const LINE_ENDS: [char; 2] = ['\n', '\r'];

/// The contents of a file.
#[derive(Debug, Default)]
pub struct EnvFile {
    pub variables: BTreeMap<String, String>,
    /// The lines that containerlab reads differently. They do not quote the file, which may hold passwords.
    pub warnings: Vec<Problem>,
    /// Total length of the values, including those that were overridden.
    pub value_bytes: usize,
    /// Position of the variable that is being read.
    place: Place,
}

/// Parses a file of environment variables.
///
/// # Errors
/// When a line has no valid name, a quote is not closed, or the values are too large.
pub fn parse(text: &str) -> Result<EnvFile, Problem> {
    let text = text.replace("\r\n", "\n");
    let mut file = EnvFile { place: Place { line: 1, column: 1 }, ..EnvFile::default() };
    let mut rest = text.as_str();
    let mut counted = 0;

    loop {
        rest = rest.trim_start();
        let start = text.len() - rest.len();
        file.place.line += text[counted..start].matches(LINE_ENDS).count() as u64;
        counted = start;

        rest = match rest.chars().next() {
            None => return Ok(file),
            Some('#') => split_line(rest).1,
            Some(_) => file.assign(rest)?,
        };
    }
}

impl EnvFile {
    /// Reads the variable at the start of `text`, and returns the text after it.
    fn assign<'a>(&mut self, text: &'a str) -> Result<&'a str, Problem> {
        let (name, rest) = split_name(text).ok_or_else(|| Problem::at(self.place, "expected NAME=VALUE"))?;
        // The character may be invisible, and the variable would then seem to be missing.
        if let Some(c) = name.chars().find(|c| !c.is_ascii() && !c.is_alphanumeric()) {
            return Err(Problem::at(self.place, format!("remove U+{:04X} from the name", u32::from(c))));
        }
        if name.contains(':') {
            self.warn("the colon is part of the name; to end the name there, put a space after it");
        }

        let (value, rest) = match rest.chars().next() {
            Some(quote @ ('"' | '\'')) => self.quoted(rest, quote)?,
            _ => self.unquoted(rest)?,
        };
        if name.contains('\0') || value.contains('\0') {
            return Err(Problem::at(
                self.place,
                "a variable contains a NUL character; save the file as UTF-8",
            ));
        }

        self.value_bytes += value.len();
        self.variables.insert(name.into(), value);
        Ok(rest)
    }

    fn unquoted<'a>(&mut self, text: &'a str) -> Result<(String, &'a str), Problem> {
        let (line, rest) = split_line(text);
        let mut comments =
            line.match_indices('#').map(|(at, _)| at).filter(|at| line[..*at].ends_with(is_blank));
        let value = line[..comments.next().unwrap_or(line.len())].trim_end();
        if comments.next().is_some() {
            self.warn("the comment starts at the first '#', not at the last; put the value in quotes");
        }
        Ok((self.expand(value, false)?, rest))
    }

    fn quoted<'a>(&mut self, text: &'a str, quote: char) -> Result<(String, &'a str), Problem> {
        let inside = &text[1..];
        let mut end = closing_quote(inside, quote, &LINE_ENDS);
        if end.is_none() {
            // Accept the quoting of a shell too, as in `'it'\''s'`.
            let (line, rest) = split_line(text);
            if let Some(words) = shlex::split(line) {
                self.warn("the quotes are read as in a shell; put the whole value in one pair of quotes");
                return Ok((words.join(" "), rest));
            }
            end = closing_quote(inside, quote, &[]);
        }

        let unclosed =
            || Problem::at(self.place, format!("the value starts with {quote}, but does not end with it"));
        let end = end.ok_or_else(unclosed)?;
        let value = if quote == '"' { self.expand(&inside[..end], true)? } else { inside[..end].into() };
        Ok((value, &inside[end + 1..]))
    }

    /// Replaces the escapes and the variables in a value. Outside quotes, `\$` is the only escape.
    fn expand(&mut self, mut text: &str, is_quoted: bool) -> Result<String, Problem> {
        let mut value = String::new();
        while let Some(at) = text.find(['\\', '$']) {
            value.push_str(&text[..at]);

            let is_escape = text[at..].starts_with('\\');
            let after = &text[at + 1..];
            let (replacement, length) = match after.chars().next() {
                _ if !is_escape => self.variable(after),
                Some('$') => ("$", 1),
                _ if !is_quoted => ("\\", 0),
                Some('n') => ("\n", 1),
                Some('r') => ("\r", 1),
                Some('\\' | '"' | '\'' | '`' | '\n') => (&after[..1], 1),
                _ => {
                    self.warn("the backslash is kept; write it as \\\\, or put the value in single quotes");
                    ("\\", 0)
                }
            };

            value.push_str(replacement);
            text = &after[length..];

            if self.value_bytes + value.len() > FILE_BYTES_MAX {
                let message =
                    format!("after expanding variables, the values have more than {FILE_BYTES_MAX} bytes");
                return Err(Problem::at(self.place, message));
            }
        }
        Ok(value + text)
    }

    /// Returns the replacement for a dollar sign, and how many bytes of the text after the sign it replaces too.
    fn variable(&mut self, after: &str) -> (&str, usize) {
        let name = after.trim_start_matches(['{', '(']);
        let is_part = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
        let (name, rest) = name.split_at(name.find(|c| !is_part(c)).unwrap_or(name.len()));

        let length = match &after[..after.len() - name.len() - rest.len()] {
            _ if name.is_empty() => return ("$", 0),
            "" => Some(name.len()),
            "{" if rest.starts_with('}') => Some(name.len() + 2),
            _ => None,
        };

        match length.filter(|_| self.variables.contains_key(name)) {
            Some(length) => (&self.variables[name], length),
            None => {
                self.warn("the '$' is kept, because it names no earlier variable of this file; put the value in single quotes");
                ("$", 0)
            }
        }
    }

    /// Adds a warning, unless the line already has one.
    fn warn(&mut self, difference: &str) {
        if self.warnings.last().is_none_or(|last| last.place != Some(self.place)) {
            self.warnings.push(Problem::at(self.place, format!("unlike in containerlab, {difference}")));
        }
    }
}

fn is_blank(c: char) -> bool {
    c.is_whitespace() && !LINE_ENDS.contains(&c)
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_at(text.find(LINE_ENDS).unwrap_or(text.len()))
}

/// Splits `NAME=VALUE` or `NAME: VALUE`, with an optional `export`, into the name and the text from the value onward.
fn split_name(text: &str) -> Option<(&str, &str)> {
    let exported = text.strip_prefix("export").filter(|rest| rest.starts_with(is_blank));
    exported
        .and_then(|rest| split_plain_name(rest.trim_start_matches(is_blank)))
        .or_else(|| split_plain_name(text))
}

fn split_plain_name(text: &str) -> Option<(&str, &str)> {
    let (word, rest) =
        text.split_at(text.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(text.len()));
    let rest = rest.trim_start_matches(is_blank);
    let (name, value) = match word.split_once(':') {
        Some((name, _)) if !rest.starts_with('=') || word.ends_with(':') => (name, &text[name.len() + 1..]),
        _ => (word, rest.strip_prefix(['=', ':'])?),
    };
    (!name.is_empty()).then(|| (name, value.trim_start_matches(is_blank)))
}

/// Finds the quote that ends a value, before any of the characters in `limits`. Only a comment or another variable may follow it.
fn closing_quote(inside: &str, quote: char, limits: &[char]) -> Option<usize> {
    let mut is_escaped = false;
    let is_end = |c: char| {
        let is_end = limits.contains(&c) || c == quote && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end
    };
    let end = inside.find(is_end)?;
    let after = inside[end..].strip_prefix(quote)?;
    let next = after.trim_start_matches(is_blank);
    let is_last = next.is_empty() || next.starts_with(['#', '\n', '\r']);
    (is_last || after.starts_with(is_blank) && split_name(next).is_some()).then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the variables as `NAME=VALUE|NAME=VALUE`, and the lines that have warnings.
    fn parsed(text: &str) -> (String, Vec<u64>) {
        let file = parse(text).unwrap_or_else(|problem| panic!("{text:?}: {problem}"));
        let variables: Vec<String> =
            file.variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        (variables.join("|"), file.warnings.iter().map(|warning| warning.place.unwrap().line).collect())
    }

    /// The expected results come from godotenv 1.5.1.
    #[test]
    fn files_are_read_as_in_godotenv() {
        for (text, expected) in [
            ("A=b\t# comment\nB=c#d\nC=#e\nD= # f", "A=b|B=c#d|C=#e|D=# f"),
            ("A=\"b\\nc\\rd\\\\n\\\"e\\$F\"\nB='b\\nc'\nC=b\\nc", "A=b\nc\rd\\n\"e$F|B=b\\nc|C=b\\nc"),
            ("A=\"b\n# c\n\nD=e\" # f\nG='h\n i'\n", "A=b\n# c\n\nD=e|G=h\n i"),
            ("A: b\nC:d\nE : 'f'\nURL: http://h/?i=j\nK=l: m", "A=b|C=d|E=f|K=l: m|URL=http://h/?i=j"),
            ("A=b\rC=d\rE='f'\r", "A=b|C=d|E=f"),
            ("# x\r\nA=b \r\nC=\"d\r\ne\"\r\n", "A=b|C=d\ne"),
            ("export A=b\n  export\tC = d e \nexport=f\nexported.g=", "A=b|C=d e|export=f|exported.g="),
            ("A=\"b\"#c\nD='e' F=\"g\"\nH=\"\"", "A=b|D=e|F=g|H="),
            ("A=1\nB=$A.${A}0\nC=\"$B\"\nD='$A'\nE=\\$A\nA=$A$A", "A=11|B=1.10|C=1.10|D=$A|E=$A"),
            ("A=$a costs 5$\nB=it's \"é\"\nC='it\\'s'", "A=$a costs 5$|B=it's \"é\"|C=it\\'s"),
        ] {
            assert_eq!(parsed(text), (expected.into(), Vec::new()), "{text:?}");
        }
    }

    #[test]
    fn text_that_godotenv_would_drop_is_kept_with_a_warning() {
        for (line, expected) in [
            ("A=pa$SWORD${B}", "A=pa$SWORD${B}"),
            ("A=${B:-c}", "A=${B:-c}"),
            (r#"A="\d+""#, r"A=\d+"),
            ("A=b # c # d", "A=b"),
            ("Logging:Level=debug", "Logging:Level=debug"),
            (r"A='it'\''s'", "A=it's"),
            (r"A='C:\'", r"A=C:\"),
            (r#"A="b" 'c'"#, "A=b c"),
        ] {
            assert_eq!(parsed(&format!("\n{line}\nZ='z'")), (format!("{expected}|Z=z"), vec![2]), "{line}");
        }
    }

    #[test]
    fn files_that_godotenv_misreads_are_read_as_they_are_meant() {
        for (text, expected) in [
            ("# comment\rA=\rB=c", "A=|B=c"),
            ("my-name=é", "my-name=é"),
            ("A=\"say \\\"b\\\"\"\nC=\"d\\\\\"", "A=say \"b\"|C=d\\"),
        ] {
            assert_eq!(parsed(text), (expected.into(), Vec::new()), "{text:?}");
        }
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(64));
        for (text, expected) in [
            ("A='b\nc'\rD\n", "line 3, column 1: expected NAME=VALUE"),
            ("A=b\n\u{feff}C=d", "line 2, column 1: remove U+FEFF from the name"),
            ("=b", "line 1, column 1: expected NAME=VALUE"),
            ("A B=c", "line 1, column 1: expected NAME=VALUE"),
            ("A=b\r\nC=\"d\nE=\"f\"", "line 2, column 1: the value starts with \", but does not end with it"),
            ("A\0=\0b\0", "line 1, column 1: a variable contains a NUL character"),
            (&doubling, "line 21, column 1: after expanding variables, the values have more than"),
        ] {
            let message = parse(text).unwrap_err().to_string();
            assert!(message.starts_with(expected), "{text:?}: {message}");
        }
    }
}
