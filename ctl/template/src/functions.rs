//! The functions that templates can call: Go's built-in functions, and the additions of Docker and containerlab.

use std::cmp::Ordering;

use crate::problem::{OUTPUT_BYTES_MAX, Problem, STEPS_MAX};
use crate::value::Value;
use crate::{printf, text};

/// Maximum number of arguments in a function call.
pub(crate) const ARGUMENTS_MAX: usize = 32;

macro_rules! functions {
    ($($function:ident $name:literal $arguments:expr,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Function {
            $($function,)*
        }

        /// Names of all functions, for error messages.
        pub(crate) const NAMES: &[&str] = &[$($name,)*];

        impl Function {
            pub(crate) fn named(name: &str) -> Option<Function> {
                match name {
                    $($name => Some(Function::$function),)*
                    _ => None,
                }
            }

            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Function::$function => $name,)*
                }
            }

            /// Whether the function accepts this number of arguments.
            pub(crate) fn takes(self, count: usize) -> bool {
                match self {
                    $(Function::$function => $arguments.contains(&count),)*
                }
            }
        }
    };
}

functions! {
    Json "json" (1..=1),
    Join "join" (2..=2),
    Split "split" (2..=2),
    Lower "lower" (1..=1),
    Upper "upper" (1..=1),
    Title "title" (1..=1),
    Pad "pad" (3..=3),
    Truncate "truncate" (2..=2),
    Print "print" (0..=ARGUMENTS_MAX),
    Printf "printf" (1..=ARGUMENTS_MAX),
    Println "println" (0..=ARGUMENTS_MAX),
    Len "len" (1..=1),
    Index "index" (1..=ARGUMENTS_MAX),
    Slice "slice" (1..=4),
    Eq "eq" (2..=ARGUMENTS_MAX),
    Ne "ne" (2..=2),
    Lt "lt" (2..=2),
    Le "le" (2..=2),
    Gt "gt" (2..=2),
    Ge "ge" (2..=2),
    And "and" (1..=ARGUMENTS_MAX),
    Or "or" (1..=ARGUMENTS_MAX),
    Not "not" (1..=1),
    Html "html" (0..=ARGUMENTS_MAX),
    Js "js" (0..=ARGUMENTS_MAX),
    Urlquery "urlquery" (0..=ARGUMENTS_MAX),
    Add "add" (2..=2),
    Subtract "subtract" (2..=2),
    Mul "mul" (2..=2),
    Div "div" (2..=2),
    Idiv "idiv" (2..=2),
    Rem "rem" (2..=2),
    Seq "seq" (1..=3),
    ToJson "ToJSON" (1..=1),
}

impl Function {
    /// Whether the function returns its argument unchanged when a table's headings are rendered.
    pub(crate) fn keeps_headings(self) -> bool {
        matches!(
            self,
            Function::Json | Function::Title | Function::Lower | Function::Upper | Function::Truncate
        )
    }
}

/// Calls a template function. `and` and `or` short-circuit, so the evaluator handles them itself.
pub(crate) fn call(function: Function, arguments: &[Value]) -> Result<Value, Problem> {
    let wrong = |value: &Value| Problem::WrongKind { function: function.name(), of: value.kind() };
    match (function, arguments) {
        (Function::Json | Function::ToJson, [value]) => {
            serde_json::to_string(value).map(Value::from).map_err(|_| wrong(value))
        }
        (Function::Len, [value]) => value.len().map(|n| Value::from(to_i64(n))).ok_or_else(|| wrong(value)),
        (Function::Join, [list, separator]) => join(list, separator),
        (Function::Print, values) => Ok(Value::from(printf::print(values))),
        (Function::Println, values) => Ok(Value::from(printf::println(values))),
        (Function::Printf, [format, values @ ..]) => {
            let format = format.text().ok_or_else(|| wrong(format))?;
            printf::printf(format, values).map(Value::from).ok_or(Problem::TooExpensive)
        }
        (Function::Index, [value, keys @ ..]) => index(value, keys),
        (Function::Slice, [value, bounds @ ..]) => slice(value, bounds),
        (Function::Eq, [first, others @ ..]) => {
            let equal =
                others.iter().map(|other| equal(function, first, other)).collect::<Result<Vec<bool>, _>>()?;
            Ok(Value::Bool(equal.contains(&true)))
        }
        (Function::Ne, [a, b]) => Ok(Value::Bool(!equal(function, a, b)?)),
        (Function::Lt, [a, b]) => Ok(Value::Bool(order(function, a, b)? == Some(Ordering::Less))),
        (Function::Ge, [a, b]) => {
            Ok(Value::Bool(matches!(order(function, a, b)?, Some(Ordering::Greater | Ordering::Equal))))
        }
        (Function::Gt, [a, b]) => Ok(Value::Bool(order(function, a, b)? == Some(Ordering::Greater))),
        (Function::Le, [a, b]) => {
            Ok(Value::Bool(matches!(order(function, a, b)?, Some(Ordering::Less | Ordering::Equal))))
        }
        (Function::Not, [value]) => Ok(Value::Bool(!value.is_truthy())),
        (Function::Html, values) => Ok(Value::from(text::html(&printf::print(values)))),
        (Function::Js, values) => Ok(Value::from(text::js(&printf::print(values)))),
        (Function::Urlquery, values) => Ok(Value::from(text::urlquery(&printf::print(values)))),
        (
            Function::Add
            | Function::Subtract
            | Function::Mul
            | Function::Div
            | Function::Idiv
            | Function::Rem,
            [a, b],
        ) => arithmetic(function, a, b),
        (Function::Seq, bounds) => sequence(bounds),
        (_, [value, rest @ ..]) => {
            let of = value.text().ok_or_else(|| wrong(value))?;
            of_text(function, of, rest)
        }
        (_, []) => Err(Problem::Arguments(function.name())),
    }
}

/// Calls a function whose first argument is a string.
fn of_text(function: Function, of: &str, rest: &[Value]) -> Result<Value, Problem> {
    let wrong = |value: &Value| Problem::WrongKind { function: function.name(), of: value.kind() };
    let count = |value: &Value| match value.integer() {
        Some(number) => usize::try_from(number).map_err(|_| Problem::NoElement(number.to_string())),
        None => Err(wrong(value)),
    };
    match (function, rest) {
        (Function::Lower, []) => Ok(Value::from(of.to_lowercase())),
        (Function::Upper, []) => Ok(Value::from(of.to_uppercase())),
        (Function::Title, []) => Ok(Value::from(text::title(of))),
        (Function::Truncate, [length]) => Ok(Value::from(text::truncate(of, count(length)?))),
        (Function::Pad, [prefix, suffix]) => {
            let prefix = count(prefix)?;
            let suffix = count(suffix)?;
            if prefix.saturating_add(suffix) > OUTPUT_BYTES_MAX {
                return Err(Problem::TooExpensive);
            }
            Ok(Value::from(text::pad(of, prefix, suffix)))
        }
        (Function::Split, [separator]) => {
            let separator = separator.text().ok_or_else(|| wrong(separator))?;
            Ok(text::split(of, separator).into_iter().map(Value::from).collect())
        }
        _ => Err(Problem::Arguments(function.name())),
    }
}

/// Returns the integer that a value is, or that it spells as a string.
fn whole_number(value: &Value) -> Option<i64> {
    value.integer().and_then(|number| number.try_into().ok()).or_else(|| value.text()?.parse().ok())
}

/// Calculates with integers if both operands are integers, and otherwise with floating-point numbers, as `div` always does.
fn arithmetic(function: Function, a: &Value, b: &Value) -> Result<Value, Problem> {
    let result = match (whole_number(a), whole_number(b)) {
        (Some(a), Some(b)) if function != Function::Div => match function {
            Function::Add => a.checked_add(b),
            Function::Subtract => a.checked_sub(b),
            Function::Mul => a.checked_mul(b),
            Function::Idiv => a.checked_div(b),
            _ => a.checked_rem(b),
        }
        .map(Value::from),
        _ => {
            let number = |value: &Value| {
                let number = value.decimal_value().or_else(|| value.text()?.parse().ok());
                number.ok_or(Problem::WrongKind { function: function.name(), of: value.kind() })
            };
            let (a, b) = (number(a)?, number(b)?);
            Value::decimal(match function {
                Function::Add => a + b,
                Function::Subtract => a - b,
                Function::Mul => a * b,
                Function::Div => a / b,
                Function::Idiv => (a.trunc() / b.trunc()).trunc(),
                _ => a.trunc() % b.trunc(),
            })
        }
    };
    result.ok_or(Problem::NoResult(function.name()))
}

/// Evaluates `seq LAST`, `seq FIRST LAST` and `seq FIRST LAST STEP`. The sequence counts down if `LAST` is below `FIRST`.
fn sequence(bounds: &[Value]) -> Result<Value, Problem> {
    let number =
        |value: &Value| whole_number(value).ok_or(Problem::WrongKind { function: "seq", of: value.kind() });
    let (first, last, step) = match bounds.iter().map(number).collect::<Result<Vec<i64>, _>>()?[..] {
        [last] => (1, last, 1),
        [first, last] => (first, last, 1),
        [first, last, step] => (first, last, step.unsigned_abs()),
        _ => return Err(Problem::Arguments("seq")),
    };
    let count = first.abs_diff(last).checked_div(step).map_or(0, |steps| steps.saturating_add(1));
    if count > STEPS_MAX as u64 {
        return Err(Problem::TooExpensive);
    }
    let advance = if last < first { i64::wrapping_sub_unsigned } else { i64::wrapping_add_unsigned };
    Ok((0..count).map(|n| Value::from(advance(first, n * step))).collect())
}

fn to_i64(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn join(list: &Value, separator: &Value) -> Result<Value, Problem> {
    let wrong = |value: &Value| Problem::WrongKind { function: "join", of: value.kind() };
    let separator = separator.text().ok_or_else(|| wrong(separator))?;
    match list {
        Value::List(items) => {
            let texts: Vec<String> = items.iter().map(Value::to_string).collect();
            let length = texts.iter().map(|text| text.len() + separator.len()).sum::<usize>();
            if length > OUTPUT_BYTES_MAX {
                return Err(Problem::TooExpensive);
            }
            Ok(Value::from(texts.join(separator)))
        }
        Value::Unset => Ok(Value::from("")),
        other => Err(wrong(other)),
    }
}

/// Implements the `index` function, which looks up each key in turn. A missing map key gives an empty value, as in a Go map of
/// strings.
fn index(value: &Value, keys: &[Value]) -> Result<Value, Problem> {
    let mut value = value.clone();
    for key in keys {
        value = match (&value, key) {
            (Value::Map(_), Value::String(name)) => value.entry(name).cloned().unwrap_or(Value::Unset),
            (Value::Unset | Value::UnsetMap, Value::String(_)) => Value::Unset,
            (Value::List(items), Value::Number(number)) => element(items, number)?.clone(),
            (Value::String(text), Value::Number(number)) => {
                Value::from(i64::from(*element(text.as_bytes(), number)?))
            }
            (other, _) => return Err(Problem::WrongKind { function: "index", of: other.kind() }),
        };
    }
    Ok(value)
}

fn element<'a, T>(items: &'a [T], number: &serde_json::Number) -> Result<&'a T, Problem> {
    let position = number.as_u64().and_then(|n| usize::try_from(n).ok());
    position.and_then(|p| items.get(p)).ok_or_else(|| Problem::NoElement(number.to_string()))
}

/// Evaluates `slice X`, `slice X 1`, `slice X 1 2`, and for lists `slice X 1 2 3`.
fn slice(value: &Value, bounds: &[Value]) -> Result<Value, Problem> {
    let length = match value {
        Value::String(text) if bounds.len() < 3 => text.len(),
        Value::List(items) => items.len(),
        other => return Err(Problem::WrongKind { function: "slice", of: other.kind() }),
    };
    let mut positions = [0, length, length];
    for (position, bound) in positions.iter_mut().zip(bounds) {
        let number = bound.integer().ok_or(Problem::WrongKind { function: "slice", of: bound.kind() })?;
        let inside = usize::try_from(number).ok().filter(|n| *n <= length);
        *position = inside.ok_or_else(|| Problem::NoElement(number.to_string()))?;
    }
    let [start, end, capacity] = positions;
    if start > end || end > capacity {
        return Err(Problem::NoElement(start.max(end).to_string()));
    }
    match value {
        Value::List(items) => Ok(items[start..end].iter().cloned().collect()),
        Value::String(text) => Ok(Value::from(&*String::from_utf8_lossy(&text.as_bytes()[start..end]))),
        other => Err(Problem::WrongKind { function: "slice", of: other.kind() }),
    }
}

fn equal(function: Function, a: &Value, b: &Value) -> Result<bool, Problem> {
    let wrong = |value: &Value| Err(Problem::WrongKind { function: function.name(), of: value.kind() });
    match (a, b) {
        (Value::Null, Value::Null) => Ok(true),
        (Value::Null, _) | (_, Value::Null) => Ok(false),
        (Value::Bool(a), Value::Bool(b)) => Ok(a == b),
        (Value::Number(_), Value::Number(_)) => Ok(order(function, a, b)? == Some(Ordering::Equal)),
        (Value::Bool(_) | Value::Number(_), _) => wrong(b),
        _ => match (a.text(), b.text()) {
            (Some(a), Some(b)) => Ok(a == b),
            (None, _) => wrong(a),
            (_, None) => wrong(b),
        },
    }
}

/// Compares two numbers or two strings; `None` for NaN.
fn order(function: Function, a: &Value, b: &Value) -> Result<Option<Ordering>, Problem> {
    let wrong = |value: &Value| Err(Problem::WrongKind { function: function.name(), of: value.kind() });
    match (a, b) {
        (Value::Number(x), Value::Number(y)) => match (a.integer(), b.integer()) {
            (Some(a), Some(b)) => Ok(Some(a.cmp(&b))),
            _ => Ok(x.as_f64().partial_cmp(&y.as_f64())),
        },
        (Value::Number(_), _) => wrong(b),
        _ => match (a.text(), b.text()) {
            (Some(a), Some(b)) => Ok(Some(a.cmp(b))),
            (None, _) => wrong(a),
            (_, None) => wrong(b),
        },
    }
}
