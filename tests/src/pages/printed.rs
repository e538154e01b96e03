//! Compares the output of commands with the output shown on a page.
//!
//! IDs, tokens, times, ages, sizes, fractions and ports above 30000 on a page are example values, which match any value of the
//! same kind. `...` matches any text, including several lines. If a later command contains an example value, the value that was
//! really printed is substituted.

use std::sync::LazyLock;

use regex_lite::{Regex, escape};

/// Kinds of example values, each with one pattern that finds it on the page and one that matches the real output. The first
/// entries have no output pattern. They match text that must be compared literally, even though part of it looks like an example
/// value.
const KINDS: [(&str, &str); 16] = [
    (r"(?:[0-9a-f]{2}:){5}[0-9a-f]{2}", ""),
    (r"\d+(?:\.\d+){2,}", ""),
    // A port that the kernel has chosen.
    (r":[3-6]\d{4}\b", r":[3-6]\d{4}\b"),
    // A token or an ID that is abbreviated.
    (r"[A-Za-z0-9-]*[0-9a-f]{4}(?:\.\.\.-?[0-9a-f]*)+", r"(\S+)"),
    // A line with only `...` matches any number of lines, including none.
    (r"^\.\.\.\n", r"(?s:(?:.*?\n)?)"),
    (r"\n[ \t]*\.\.\.[ \t]*", r"(?s:(?:\n.*?)?)"),
    (r"\.\.\.", r"(?s:.*?)"),
    (r"\b[0-9a-f]{64}\b", r"([0-9a-f]{64})"),
    (r"\b[0-9a-f]{12}\b", r"([0-9a-f]{12})"),
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[0-9.]*", r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[0-9.]*"),
    (r"\b\d\d:\d\d:\d\d\b", r"\d\d:\d\d:\d\d"),
    (AGE, AGE),
    (SIZE, SIZE),
    (r"\d+\.\d+", r"\d+\.\d+"),
    (r"[ \t]*\n", r"[ \t]*\n"),
    (r"[ \t]+", r"[ \t]+"),
];

const AGE: &str = r"(?:Less than a second|About an? \w+|\d+ (?:second|minute|hour|day|week|month|year)s?)";
const SIZE: &str = r"\d+(?:\.\d+)? ?(?:ms|us|s|B|bytes|[kKMG]i?B)\b";

/// All kinds in one pattern, with a group for each.
static EXAMPLES: LazyLock<Regex> = LazyLock::new(|| {
    let groups = KINDS.map(|(on_page, _)| format!("({on_page})"));
    Regex::new(&groups.join("|")).expect("the patterns are valid")
});

/// Example values from a page, each with the real value that was printed in its place.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Values(Vec<(String, String)>);

impl Values {
    /// Whether a command's output matches the page. If it does, records the real value of each example value.
    pub fn learn(&mut self, page: &str, printed: &str) -> bool {
        let (pattern, examples) = pattern(page.trim_end());
        let Some(found) = pattern.captures(printed.trim_end()) else { return false };
        let values = found.iter().skip(1).flatten().map(|value| value.as_str().to_owned());
        self.0.extend(examples.into_iter().zip(values));
        true
    }

    /// Replaces the example values in a command with the real values.
    pub fn fill(&self, command: &str) -> String {
        let mut filled = command.to_owned();
        // The most recent value takes precedence.
        for (example, value) in self.0.iter().rev() {
            filled = filled.replace(example, value);
            if let (64, Some(short), Some(value)) = (example.len(), example.get(..12), value.get(..12)) {
                filled = filled.replace(short, value);
            }
        }
        filled
    }
}

/// Builds the regular expression that the output must match, and returns it with the example value of each capture group.
fn pattern(page: &str) -> (Regex, Vec<String>) {
    let (mut pattern, mut examples, mut end) = (String::from("^"), Vec::new(), 0);
    for found in EXAMPLES.captures_iter(page) {
        let whole = found.get(0).expect("the whole is always there");
        let kind = (0..KINDS.len()).find(|kind| found.get(kind + 1).is_some()).expect("one kind was found");
        pattern.push_str(&escape(&page[end..whole.start()]));
        end = whole.end();
        match KINDS[kind].1 {
            "" => pattern.push_str(&escape(whole.as_str())),
            printed => pattern.push_str(printed),
        }
        if KINDS[kind].1.starts_with("([") || KINDS[kind].1.starts_with(r"(\") {
            examples.push(whole.as_str().to_owned());
        }
    }
    pattern.push_str(&escape(&page[end..]));
    pattern.push('$');
    (Regex::new(&pattern).expect("the parts are valid"), examples)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_same(page: &str, printed: &str) -> bool {
        Values::default().learn(page, printed)
    }

    #[test]
    fn examples_match_others_of_their_kind() {
        for (page, printed) in [
            ("ID\n7fca4eb8c647   bridge\n", "ID\ncf03ee007fb4 bridge\n"),
            ("10.0.0.2:34984", "10.0.0.2:61738"),
            ("Up 12 seconds", "Up Less than a second"),
            ("64 bytes from 10.0.0.2: time=0.111 ms", "64 bytes from 10.0.0.2: time=12.5 ms"),
            ("since 2026-01-31T12:00:00.5Z", "since 2027-11-01T02:10:59.123456Z"),
            ("a\n...\nc", "a\nb\nb\nc"),
            ("a\n...\nc", "a\nc"),
            ("...\nc", "a\nb\nc"),
            ("...\nc", "c"),
            ("[...]", "[\n  {}\n]"),
            ("a ... c", "a b b c"),
        ] {
            assert!(is_same(page, printed), "{page:?} {printed:?}");
        }
    }

    #[test]
    fn all_else_has_to_be_the_same() {
        for (page, printed) in [
            ("", "a"),
            ("a", ""),
            ("a", "a\nb"),
            ("ping 10.0.0.2", "ping 10.0.0.3"),
            ("10.0.0.2:8080", "10.0.0.2:8081"),
            ("3 packets received, 0% loss", "2 packets received, 33% loss"),
            ("02:42:ac:11:00:02", "02:42:ac:11:00:03"),
            ("0.1.0", "0.2.0"),
            ("7fca4eb8c647", "7fca4eb8c6"),
            ("...\nc", "bc"),
            ("a.c", "abc"),
            ("a\nb", "a b"),
        ] {
            assert!(!is_same(page, printed), "{page:?} {printed:?}");
        }
    }

    #[test]
    fn printed_values_replace_those_of_the_page() {
        let mut values = Values::default();
        let (page, real) = ("7fca4eb8c647".repeat(6), "cf03ee007fb4".repeat(6));
        assert!(values.learn(&page[..64], &real[..64]));
        assert!(
            values.learn("join --token v-1-voter-0b3c...-5d1e... now", "join --token v-1-voter-ab-cd now")
        );
        assert_eq!(values.fill("rm 7fca4eb8c647"), "rm cf03ee007fb4");
        assert_eq!(values.fill("join v-1-voter-0b3c...-5d1e..."), "join v-1-voter-ab-cd");
    }
}
