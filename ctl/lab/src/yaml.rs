//! Parses YAML into a tree of strings, lists and maps, each with its position in the file.
//!
//! Scalars are kept exactly as written instead of being converted to YAML's types. For example, `1.10` is not a number and `no`
//! is not a boolean. The exception is the data of a template (`parse_typed`).

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::options::{DuplicateKeyPolicy, NonFiniteFloatPolicy};
use serde_saphyr::{Location, MessageFormatter, Spanned, UserMessageFormatter};
use vswitch_template::{Key, Value as Data};

use crate::limits::{ALIASES_MAX, DEPTH_MAX, FILE_BYTES_MAX, REPEATED_MAX, TEXT_BYTES_MAX, VALUES_MAX};
use crate::{Place, Problem};

/// A value with its position in the file. A value reached through an alias has the position of the alias.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Yaml {
    pub place: Place,
    pub value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Null,
    Text(String),
    List(Vec<Yaml>),
    /// A map's entries in file order, each with the position of its key.
    Map(Vec<Entry>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub place: Place,
    pub key: String,
    pub value: Yaml,
}

/// Parses a file that contains a single YAML document.
///
/// # Errors
/// When the text is not valid YAML, or exceeds a [limit](crate::limits).
pub fn parse(text: &str) -> Result<Yaml, Problem> {
    Ok(located(deserialize(text)?, text))
}

/// Parses a file into the data of a template. Values and the keys of nested maps have the types that Go's yaml.v2 gives them.
///
/// # Errors
/// As [`parse`], or when a key is a list or a map.
pub(crate) fn parse_typed(text: &str) -> Result<Data, Problem> {
    typed(deserialize::<Spanned<Tree<Tree<String>>>>(text)?, text, true)
}

/// Parses a YAML document into any type, within the same limits as [`parse`].
fn deserialize<T: for<'de> Deserialize<'de>>(text: &str) -> Result<T, Problem> {
    if text.len() > FILE_BYTES_MAX {
        return Err(Problem::of_file(format!("the file has more than {FILE_BYTES_MAX} bytes")));
    }
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_nodes: VALUES_MAX,
            max_events: 3 * VALUES_MAX,
            max_aliases: ALIASES_MAX,
            max_anchors: ALIASES_MAX,
            max_total_scalar_bytes: TEXT_BYTES_MAX,
            max_documents: 1,
            // It is common for all nodes to refer to a single anchor.
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: REPEATED_MAX },
        duplicate_keys: DuplicateKeyPolicy::Error,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        with_snippet: false,
    };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| problem(&error))
}

fn problem(error: &serde_saphyr::Error) -> Problem {
    let message = match exceeded_limit(error) {
        Some((limit, what)) => format!("the file has more than {limit} {what}"),
        None => format!("invalid YAML: {}", describe(error.original_error())),
    };
    Problem { place: error.location().map(place), ..Problem::of_file(message) }
}

/// Describes a parser error in one line, without its position.
fn describe(error: &serde_saphyr::Error) -> String {
    use serde_saphyr::Error;
    match error {
        Error::DuplicateMappingKey { key: Some(key), .. } => {
            format!("the key {key:?} appears twice; remove or rename one of them")
        }
        Error::MultipleDocuments { .. } | Error::Budget { breach: BudgetBreach::Documents { .. }, .. } => {
            "the file has several documents; keep only one".into()
        }
        _ => UserMessageFormatter.format_message(error).lines().next().unwrap_or_default().trim().into(),
    }
}

/// If a parser error is about an exceeded limit, returns the limit and a description of what it counts.
fn exceeded_limit(error: &serde_saphyr::Error) -> Option<(usize, &'static str)> {
    use serde_saphyr::Error;
    match error {
        Error::AliasError { error, .. } => exceeded_limit(error),
        Error::AliasReplayLimitExceeded { .. } => Some((REPEATED_MAX, "values repeated by YAML aliases")),
        Error::Budget { breach, .. } => match breach {
            BudgetBreach::Depth { .. } => Some((DEPTH_MAX, "levels of nested lists and maps")),
            BudgetBreach::Nodes { .. } | BudgetBreach::Events { .. } => {
                Some((VALUES_MAX, "values after YAML aliases are expanded"))
            }
            BudgetBreach::Aliases { .. } => Some((ALIASES_MAX, "aliases")),
            BudgetBreach::Anchors { .. } => Some((ALIASES_MAX, "anchors")),
            BudgetBreach::ScalarBytes { .. } => {
                Some((TEXT_BYTES_MAX, "bytes of text after YAML aliases are expanded"))
            }
            _ => None,
        },
        _ => None,
    }
}

fn place(location: Location) -> Place {
    Place { line: location.line(), column: location.column() }
}

/// A value as returned by the YAML parser. `K` is the type of the keys in maps.
enum Tree<K = String> {
    Null,
    /// A scalar that YAML treats as a number or a boolean. Its original text must be taken from the file.
    Plain,
    Text(String),
    List(Vec<Spanned<Tree<K>>>),
    Map(Vec<(Spanned<K>, Spanned<Tree<K>>)>),
}

impl<'de, K: Deserialize<'de>> Deserialize<'de> for Tree<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Tree<K>, D::Error> {
        deserializer.deserialize_any(TreeVisitor(PhantomData))
    }
}

struct TreeVisitor<K>(PhantomData<K>);

impl<'de, K: Deserialize<'de>> Visitor<'de> for TreeVisitor<K> {
    type Value = Tree<K>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a list or a map")
    }

    fn visit_unit<E>(self) -> Result<Tree<K>, E> {
        Ok(Tree::Null)
    }

    fn visit_none<E>(self) -> Result<Tree<K>, E> {
        Ok(Tree::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Tree<K>, D::Error> {
        Tree::deserialize(deserializer)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Tree<K>, E> {
        Ok(Tree::Plain)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Tree<K>, E> {
        Ok(Tree::Plain)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Tree<K>, E> {
        Ok(Tree::Plain)
    }

    fn visit_i128<E>(self, _: i128) -> Result<Tree<K>, E> {
        Ok(Tree::Plain)
    }

    fn visit_u128<E>(self, _: u128) -> Result<Tree<K>, E> {
        Ok(Tree::Plain)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Tree<K>, E> {
        Ok(Tree::Plain)
    }

    fn visit_str<E>(self, text: &str) -> Result<Tree<K>, E> {
        Ok(Tree::Text(text.into()))
    }

    fn visit_string<E>(self, text: String) -> Result<Tree<K>, E> {
        Ok(Tree::Text(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Tree<K>, A::Error> {
        let mut values = Vec::new();
        while let Some(value) = list.next_element()? {
            values.push(value);
        }
        Ok(Tree::List(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Tree<K>, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(Tree::Map(entries))
    }
}

fn located(tree: Spanned<Tree>, text: &str) -> Yaml {
    let Spanned { value, referenced, defined } = tree;
    let value = match value {
        Tree::Null => Value::Null,
        Tree::Plain => Value::Text(written(defined, text).into()),
        Tree::Text(text) => Value::Text(text),
        Tree::List(values) => Value::List(values.into_iter().map(|value| located(value, text)).collect()),
        Tree::Map(entries) => {
            let entry = |(key, value): (Spanned<String>, Spanned<Tree>)| Entry {
                place: place(key.referenced),
                key: key.value,
                value: located(value, text),
            };
            Value::Map(entries.into_iter().map(entry).collect())
        }
    };
    Yaml { place: place(referenced), value }
}

fn typed(tree: Spanned<Tree<Tree>>, text: &str, is_root: bool) -> Result<Data, Problem> {
    match tree.value {
        Tree::List(values) => values.into_iter().map(|value| typed(value, text, false)).collect(),
        Tree::Map(entries) => {
            let entry = |(key, value): (Spanned<Tree>, _)| {
                let (typed_key, spelling) = scalar(&key, text)?;
                let key = match typed_key {
                    Data::String(_) => typed_key,
                    _ if is_root => Data::from(spelling),
                    value => Data::Key(Arc::new(Key { value, text: spelling.into() })),
                };
                Ok((key, typed(value, text, false)?))
            };
            entries.into_iter().map(entry).collect::<Result<_, _>>().map(Data::map)
        }
        _ => Ok(scalar(&tree, text)?.0),
    }
}

/// Returns the value of a scalar, and the scalar's text.
fn scalar<'a, K>(tree: &'a Spanned<Tree<K>>, text: &'a str) -> Result<(Data, &'a str), Problem> {
    let source = written(tree.defined, text);
    // The parser follows YAML 1.2, in which some of the numbers and booleans of YAML 1.1 are strings.
    let is_marked_as_text = || {
        let start = tree.defined.span().byte_offset().and_then(|offset| usize::try_from(offset).ok());
        let before = text.get(..start.unwrap_or(0)).unwrap_or_default().trim_end();
        ["!!str", "|-", ">-"].iter().any(|mark| before.ends_with(mark))
    };

    match &tree.value {
        Tree::Null => Ok((Data::Null, source)),
        Tree::Text(value) if value != source || is_marked_as_text() => {
            Ok((Data::from(value.as_str()), value))
        }
        Tree::Text(_) => Ok((resolve(source), source)),
        // A scalar with a tag such as `!!int` may have quotes.
        Tree::Plain => Ok((resolve(source.trim_matches(['"', '\''])), source)),
        Tree::List(_) | Tree::Map(_) => {
            Err(Problem::at(place(tree.referenced), "a key must not be a list or a map"))
        }
    }
}

/// Returns the value that yaml.v2 gives to a scalar without quotes.
fn resolve(scalar: &str) -> Data {
    match scalar {
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Data::Bool(true),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Data::Bool(false)
        }
        // Templates have only finite numbers, so these are the strings that Go prints.
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Data::from("+Inf"),
        "-.inf" | "-.Inf" | "-.INF" => Data::from("-Inf"),
        ".nan" | ".NaN" | ".NAN" => Data::from("NaN"),
        _ if scalar.starts_with('_') => Data::from(scalar),
        _ => Data::parse_number(scalar).unwrap_or_else(|| Data::from(scalar)),
    }
}

/// Returns a scalar exactly as it is written in the file.
fn written(location: Location, text: &str) -> &str {
    let span = location.span();
    let at = |offset: Option<u64>| offset.and_then(|offset| usize::try_from(offset).ok()).unwrap_or(0);
    let start = at(span.byte_offset());
    text.get(start..start + at(span.byte_len())).unwrap_or_default().trim()
}

impl Value {
    /// Describes the type of this value, for error messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Value::Null => "nothing",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Map(_) => "a map",
        }
    }
}

impl Yaml {
    /// Converts the value to map entries. Null counts as an empty map.
    ///
    /// # Errors
    /// When the value has another type. `what` names the value in the message.
    pub fn into_map(self, what: &str) -> Result<Vec<Entry>, Problem> {
        match self.value {
            Value::Map(entries) => Ok(entries),
            Value::Null => Ok(Vec::new()),
            other => Err(wrong_type(self.place, what, "a map", &other)),
        }
    }

    /// Converts the value to a list. Null counts as an empty list.
    ///
    /// # Errors
    /// As [`Yaml::into_map`].
    pub fn into_list(self, what: &str) -> Result<Vec<Yaml>, Problem> {
        match self.value {
            Value::List(values) => Ok(values),
            Value::Null => Ok(Vec::new()),
            other => Err(wrong_type(self.place, what, "a list", &other)),
        }
    }

    /// Converts the value to a string. Null counts as an empty string.
    ///
    /// # Errors
    /// As [`Yaml::into_map`].
    pub fn into_text(self, what: &str) -> Result<String, Problem> {
        match self.value {
            Value::Text(text) => Ok(text),
            Value::Null => Ok(String::new()),
            other => Err(wrong_type(self.place, what, "a string", &other)),
        }
    }
}

fn wrong_type(place: Place, what: &str, wanted: &str, found: &Value) -> Problem {
    Problem::at(place, format!("{what} is {}, but must be {wanted}", found.kind()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a value compactly, for comparisons.
    fn short(yaml: &Yaml) -> String {
        match &yaml.value {
            Value::Null => "~".into(),
            Value::Text(text) => format!("{text:?}"),
            Value::List(values) => format!("[{}]", values.iter().map(short).collect::<Vec<_>>().join(" ")),
            Value::Map(entries) => {
                let entry = |entry: &Entry| format!("{}:{}", entry.key, short(&entry.value));
                format!("{{{}}}", entries.iter().map(entry).collect::<Vec<_>>().join(" "))
            }
        }
    }

    fn parsed(text: &str) -> String {
        short(&parse(text).unwrap_or_else(|problem| panic!("{text}: {problem}")))
    }

    #[test]
    fn scalars_are_texts_as_they_are_written() {
        let text = "a: 1.10\nb: no\nc: 'x: y'\nd: 0x1f  # 31\ne: 1e3\nf: 007\ng:\nh: ~\ni: \"\"\n80: -1\nj: é\nk: 2.50\n";
        assert_eq!(
            parsed(text),
            r#"{a:"1.10" b:"no" c:"x: y" d:"0x1f" e:"1e3" f:"007" g:~ h:~ i:"" 80:"-1" j:"é" k:"2.50"}"#
        );
    }

    #[test]
    fn aliases_and_merges_are_what_they_stand_for() {
        let text = "x: &a {kind: linux, cpu: 1.50}\ny:\n  <<: *a\n  kind: host\nz: [*a, 1]\n";
        assert_eq!(
            parsed(text),
            r#"{x:{kind:"linux" cpu:"1.50"} y:{kind:"host" cpu:"1.50"} z:[{kind:"linux" cpu:"1.50"} "1"]}"#
        );
    }

    #[test]
    fn values_know_their_place() {
        let tree = parse("name: x\ntopology:\n  nodes:\n    r1: {kind: linux}\n").unwrap();
        let entries = tree.into_map("").unwrap();
        assert_eq!(entries[1].place, Place { line: 2, column: 1 });
        let nodes = entries[1].value.clone().into_map("").unwrap();
        assert_eq!(nodes[0].place, Place { line: 3, column: 3 });
        let node = nodes[0].value.clone().into_map("").unwrap().remove(0);
        assert_eq!(
            (node.place, node.value.place),
            (Place { line: 4, column: 5 }, Place { line: 4, column: 9 })
        );
    }

    #[test]
    fn invalid_yaml_is_refused_with_its_place() {
        let problem = parse("a: b\n  c: [1\n").unwrap_err();
        assert!(problem.place.is_some_and(|place| place.line >= 2), "{problem}");
        let problem = parse("a: 1\na: 2\n").unwrap_err();
        assert_eq!(problem.place.map(|place| place.line), Some(2), "{problem}");
        assert!(!problem.to_string().contains('\n'), "{problem}");
    }

    #[test]
    fn errors_have_one_position_and_no_advice_for_programmers() {
        for (text, expected) in [
            ("a: 1\na: 2\n", "the key \"a\" appears twice"),
            ("a: &x {b: 1}\nc: {<<: *x, d: 1, d: 2}\n", "the key \"d\" appears twice"),
            ("a: 1\n---\nb: 2\n", "several documents"),
            ("a: b\n  c: 1\n", "invalid YAML"),
            ("a: [1\n", "invalid YAML"),
            ("a: 'b\n", "invalid YAML"),
            ("a:\n\tb: 1\n", "invalid YAML"),
            ("a: *b\n", "invalid YAML"),
            ("a: &a [*a]\n", "invalid YAML"),
            ("a: {<<: 1}\n", "invalid YAML"),
            ("~: 1\n", "invalid YAML"),
            ("[a]: 1\n", "invalid YAML"),
        ] {
            let Problem { place, message, .. } = parse(text).unwrap_err();
            println!("{text:?}: {message}");
            assert!(place.is_some() && message.contains(expected), "{text:?}: {message}");
            assert!(["line ", "column", "Option"].iter().all(|word| !message.contains(word)), "{message}");
        }
    }

    #[test]
    fn a_file_beyond_a_limit_is_refused() {
        assert!(parse(&"#".repeat(FILE_BYTES_MAX + 1)).unwrap_err().message.contains("bytes"));
        assert!(parse(&format!("{}{}", "[".repeat(100), "]".repeat(100))).is_err());
        let mut bomb = String::from("a: &a [x, x, x, x, x, x, x, x, x, x]\n");
        for (name, before) in "bcdefgh".chars().zip("abcdefg".chars()) {
            let many = format!("*{before}, ").repeat(10);
            bomb.push_str(&format!("{name}: &{name} [{many}x]\n"));
        }
        assert!(parse(&bomb).is_err());
        // Long comments, and many aliases of one anchor, are accepted.
        assert!(parse(&format!("{}a: b\n", "# x\n".repeat(500))).is_ok());
        let many: String = (0..500).map(|number| format!("n{number}: *a\n")).collect();
        assert!(parse(&format!("a: &a {{kind: linux}}\n{many}")).is_ok());
    }
}
