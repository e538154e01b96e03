//! The data that templates are evaluated on: JSON in which structs and maps remain distinct. An unknown field of a
//! struct is an error; a missing key of a map is `<no value>`, as in Go.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::{Display, Formatter, Result as Formatted, Write};
use std::sync::Arc;

use serde::{Serialize, Serializer};
use serde_json::Number;

type Entries = Arc<[(Arc<str>, Value)]>;

/// Data for a template. Cheap to clone.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Null,
    /// An empty field that is omitted from the JSON, or a missing map entry. It prints as nothing and has no elements.
    Unset,
    /// An empty map that is omitted from the JSON.
    UnsetMap,
    Bool(bool),
    Number(Number),
    String(Arc<str>),
    List(Arc<[Value]>),
    /// A struct's fields, in declaration order.
    Struct(Entries),
    /// A map's entries. Lookups rely on the order in which [`Value::map`] sorts them.
    Map(Arc<[(Value, Value)]>),
    /// A map key that is not a string. All other keys are [`Value::String`].
    Key(Arc<Key>),
    /// The entries of a [`Lookup`], which templates call as a method, as in `.Label "key"`. JSON output omits it.
    Lookup(Entries),
}

/// A number, boolean or null that is a key in a YAML map. It also works as a string wherever its own type would be an error.
#[derive(Debug, Clone, PartialEq)]
pub struct Key {
    pub value: Value,
    /// The key as it is written in the file.
    pub text: Arc<str>,
}

/// A method with one argument, such as Docker's `.Label "key"`. Templates see it as a field; JSON output omits it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Lookup(pub BTreeMap<String, String>);

/// Aliases for field names. For example, `.Name` resolves to `.Names` in an object that has no `.Name`.
const OTHER_NAMES: &[(&str, &str)] = &[
    // Go field names that differ from their JSON keys.
    ("ID", "Id"),
    ("AuxAddress", "AuxiliaryAddresses"),
    ("NanoCPUs", "NanoCpus"),
    ("CPUShares", "CpuShares"),
    ("CPUPeriod", "CpuPeriod"),
    ("CPUQuota", "CpuQuota"),
    ("DNS", "Dns"),
    ("DNSOptions", "DnsOptions"),
    ("DNSSearch", "DnsSearch"),
    // Fields that have different names in list output and in inspect output.
    ("Name", "Names"),
    ("Names", "Name"),
    ("CreatedAt", "Created"),
    ("Created", "CreatedAt"),
    ("Owner", "Kind"),
    ("Type", "kind"),
    ("IPv4", "EnableIPv4"),
    ("IPv6", "EnableIPv6"),
    ("EnableIPv4", "IPv4"),
    ("EnableIPv6", "IPv6"),
    ("MacAddress", "mac"),
    ("IPAddress", "ipv4"),
    ("IPv4Address", "ipv4"),
    ("GlobalIPv6Address", "ipv6"),
    ("IPv6Address", "ipv6"),
    ("InterfaceName", "interface"),
    ("Endpoints", "leases"),
    ("EngineVersion", "version"),
    ("Self", "is_self"),
];

impl Value {
    /// Converts a floating-point number. Returns `None` if it is not finite.
    pub(crate) fn decimal(number: f64) -> Option<Value> {
        Number::from_f64(number).map(Value::Number)
    }

    /// Parses a number as Go does: `-12`, `0x1f`, `0o17`, `017`, `0b11`, `1_000`, `1.5` or `1e3`.
    pub fn parse_number(text: &str) -> Option<Value> {
        let text = text.replace('_', "").to_ascii_lowercase();
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(&text);
        let prefixed = |(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, radix));
        let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
        let integer = prefixes.into_iter().filter_map(prefixed).find(|(digits, _)| !digits.is_empty());
        let integer =
            integer.filter(|(digits, _)| !digits.starts_with(['-', '+'])).and_then(|(digits, radix)| {
                let size = i128::from_str_radix(digits, radix).ok()?;
                Number::from_i128(if text.starts_with('-') { -size } else { size })
            });
        integer.map(Value::Number).or_else(|| Value::decimal(text.parse().ok()?))
    }

    /// Builds a map in the order in which Go visits it. Keys of the same type are sorted by their values.
    pub fn map(mut entries: Vec<(Value, Value)>) -> Value {
        entries.sort_by(|(a, _), (b, _)| key_order(a, b));
        Value::Map(entries.into())
    }

    /// Returns the number, boolean or null that a [`Key`] stands for, and any other value as it is.
    pub(crate) fn typed(&self) -> &Value {
        match self {
            Value::Key(key) => &key.value,
            other => other,
        }
    }

    /// Whether Go treats this value as true. Zero, nil and empty values are false.
    pub fn is_truthy(&self) -> bool {
        match self.typed() {
            Value::Null | Value::Unset | Value::UnsetMap => false,
            Value::Bool(b) => *b,
            Value::Number(n) => n.as_f64() != Some(0.0),
            Value::Struct(_) => true,
            other => other.len() != Some(0),
        }
    }

    /// Returns the length of a string in bytes, or the number of elements in a list or map.
    pub(crate) fn len(&self) -> Option<usize> {
        match self {
            Value::String(text) => Some(text.len()),
            Value::List(items) => Some(items.len()),
            Value::Map(entries) => Some(entries.len()),
            Value::Lookup(entries) => Some(entries.len()),
            Value::Unset | Value::UnsetMap => Some(0),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::Struct(_) | Value::Key(_) => None,
        }
    }

    /// Describes the type of this value, for error messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Value::Null => "<no value>",
            Value::Unset => "an empty value",
            Value::Bool(_) => "a boolean",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::List(_) => "a list",
            Value::Struct(_) => "an object",
            Value::Map(_) | Value::UnsetMap => "a map",
            Value::Lookup(_) => "a method",
            Value::Key(key) => key.value.kind(),
        }
    }

    /// Looks up a struct field or a map entry. A field can be named by its own name or by Docker's name for it, in either Go or
    /// JSON spelling: `.NetworkID` matches `.network_id`.
    pub fn entry(&self, key: &str) -> Option<&Value> {
        match self {
            Value::Struct(fields) => {
                let mut others = OTHER_NAMES.iter().filter(|(name, _)| *name == key);
                let named = find(fields, key).or_else(|| others.find_map(|(_, name)| find(fields, name)));
                let spelled = || fields.iter().find(|(name, _)| letters(name).eq(letters(key)));
                named.or_else(|| spelled().map(|(_, value)| value))
            }
            Value::Map(entries) => {
                let [before, strings, after] = split_at_strings(entries);
                let candidate = strings.get(strings.partition_point(|(name, _)| name.text() < Some(key)));
                let mut candidates = candidate.into_iter().chain(before).chain(after);
                candidates.find(|(name, _)| name.text() == Some(key)).map(|(_, value)| value)
            }
            _ => None,
        }
    }

    /// Returns the number of entries that [`Value::entry`] may have to compare one by one.
    pub(crate) fn unsorted_len(&self) -> usize {
        match self {
            Value::Struct(fields) => fields.len(),
            Value::Map(entries) => entries.len() - split_at_strings(entries)[1].len(),
            _ => 0,
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Value::String(text) => Some(text),
            Value::Key(key) => Some(&key.text),
            Value::Unset => Some(""),
            _ => None,
        }
    }

    pub(crate) fn integer(&self) -> Option<i128> {
        match self.typed() {
            Value::Number(number) => {
                number.as_i64().map(i128::from).or_else(|| number.as_u64().map(i128::from))
            }
            _ => None,
        }
    }

    pub(crate) fn decimal_value(&self) -> Option<f64> {
        match self.typed() {
            Value::Number(number) => number.as_f64(),
            _ => None,
        }
    }
}

fn key_order(a: &Value, b: &Value) -> Ordering {
    let rank = |key: &Value| match key {
        Value::Null => 0,
        Value::String(_) => 1,
        Value::Number(number) if !number.is_f64() => 2,
        Value::Number(_) => 3,
        _ => 4,
    };
    let a = a.typed();
    let b = b.typed();
    let decimal = |key: &Value| key.decimal_value().unwrap_or(f64::from(key.is_truthy()));
    let order = (rank(a), a.text(), a.integer()).cmp(&(rank(b), b.text(), b.integer()));
    order.then_with(|| decimal(a).partial_cmp(&decimal(b)).unwrap_or(Ordering::Equal))
}

/// Splits a map's entries into those before the string keys, those with string keys, and the rest.
fn split_at_strings(entries: &[(Value, Value)]) -> [&[(Value, Value)]; 3] {
    let (before, rest) =
        entries.split_at(entries.partition_point(|(key, _)| matches!(key.typed(), Value::Null)));
    let (strings, after) = rest.split_at(rest.partition_point(|(key, _)| matches!(key, Value::String(_))));
    [before, strings, after]
}

/// Looks up a number, a boolean or null in a map. The keys `1` and `1.0` match each other.
pub(crate) fn find_typed<'a>(entries: &'a [(Value, Value)], key: &Value) -> Option<&'a Value> {
    let decimal = key.decimal_value();
    let whole = decimal.filter(|number| key.integer().is_none() && number.fract() == 0.0);
    let whole = whole.and_then(|number| Number::from_i128(number as i128)).map(Value::Number);
    decimal.and_then(Value::decimal).iter().chain([whole.as_ref().unwrap_or(key)]).find_map(|key| {
        let end = entries.partition_point(|(other, _)| key_order(other, key).is_le());
        entries[..end].last().filter(|(other, _)| key_order(other, key).is_eq()).map(|(_, value)| value)
    })
}

/// Normalizes a field name for comparison, so that its Go and JSON spellings are equal.
fn letters(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
}

pub(crate) fn find<'a>(entries: &'a [(Arc<str>, Value)], key: &str) -> Option<&'a Value> {
    entries.iter().find(|(name, _)| **name == *key).map(|(_, value)| value)
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::String(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Value {
        Value::String(text.into())
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Value {
        Value::Number(number.into())
    }
}

impl FromIterator<Value> for Value {
    fn from_iter<I: IntoIterator<Item = Value>>(items: I) -> Value {
        Value::List(items.into_iter().collect())
    }
}

/// Formats a value as Go formats `{{.}}`: `map[a:1 b:2]`, `[a b]`, `{a b}`. A map of objects is the exception: Go prints memory
/// addresses, but this prints only the keys. For example, `.NetworkSettings.Networks` prints `[bridge isolated_nw]`.
impl Display for Value {
    fn fmt(&self, f: &mut Formatter<'_>) -> Formatted {
        match self {
            Value::Null => f.write_str("<no value>"),
            Value::Unset | Value::Lookup(_) => Ok(()),
            Value::UnsetMap => f.write_str("map[]"),
            Value::Bool(b) => b.fmt(f),
            Value::Number(n) => match (self.integer(), n.as_f64()) {
                (None, Some(decimal)) => write_digits(f, &decimal_text(decimal)),
                _ => n.fmt(f),
            },
            Value::String(s) => f.write_str(s),
            Value::Key(key) => key.value.fmt(f),
            Value::List(items) => row(f, "[", items.iter().map(Plain), "]"),
            Value::Struct(fields) => row(f, "{", fields.iter().map(|(_, value)| value), "}"),
            Value::Map(entries) if entries.iter().any(|(_, value)| matches!(value, Value::Struct(_))) => {
                row(f, "[", entries.iter().map(|(key, _)| key), "]")
            }
            Value::Map(entries) => {
                f.write_str("map")?;
                row(f, "[", entries.iter().map(|(key, value)| Entry(key, value)), "]")
            }
        }
    }
}

/// Formats a value as `%v` does, which differs from `{{.}}` only for null.
pub(crate) struct Plain<'a>(pub &'a Value);

impl Display for Plain<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Formatted {
        match self.0.typed() {
            Value::Null => f.write_str("<nil>"),
            other => other.fmt(f),
        }
    }
}

struct Entry<'a>(&'a Value, &'a Value);

impl Display for Entry<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Formatted {
        write!(f, "{}:{}", Plain(self.0), Plain(self.1))
    }
}

fn row<T: Display>(
    f: &mut Formatter<'_>,
    open: &str,
    items: impl Iterator<Item = T>,
    close: &str,
) -> Formatted {
    f.write_str(open)?;
    for (position, item) in items.enumerate() {
        let space = if position == 0 { "" } else { " " };
        write!(f, "{space}{item}")?;
    }
    f.write_str(close)
}

/// Writes a floating-point number's text one character at a time. Its digits are slow to compute, and the budget counts the pieces.
pub(crate) fn write_digits(out: &mut dyn Write, text: &str) -> Formatted {
    text.chars().try_for_each(|digit| out.write_char(digit))
}

/// Formats a floating-point number as Go does: `1.5`, `1`, `1e+21`.
pub(crate) fn decimal_text(number: f64) -> String {
    let plain = format!("{number}");
    let text = format!("{number:e}");
    let Some((digits, exponent)) = text.split_once('e') else { return plain };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..21).contains(&exponent) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{digits}e{sign}{:02}", exponent.unsigned_abs())
        }
        _ => plain,
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let is_shown =
            |(_, value): &(&str, &Value)| !matches!(value, Value::Unset | Value::UnsetMap | Value::Lookup(_));
        match self {
            Value::Null | Value::UnsetMap | Value::Lookup(_) => s.serialize_unit(),
            Value::Unset => s.serialize_str(""),
            Value::Bool(b) => s.serialize_bool(*b),
            Value::Number(n) => n.serialize(s),
            Value::String(text) => s.serialize_str(text),
            Value::List(items) => s.collect_seq(items.iter()),
            Value::Key(key) => key.value.serialize(s),
            Value::Struct(fields) => {
                s.collect_map(fields.iter().map(|(name, value)| (&**name, value)).filter(is_shown))
            }
            Value::Map(entries) => s.collect_map(
                entries.iter().map(|(key, value)| (key.text().unwrap_or_default(), value)).filter(is_shown),
            ),
        }
    }
}
