//! The functions that templates can call: Go's built-in functions, and the additions of Docker and containerlab.

use std::cmp::Ordering;

use crate::budget::Budget;
use crate::containerlab::{
    arithmetic, for_json, host_address, indented_json, list, replace_all, sequence, to_integer,
};
use crate::problem::{Problem, STEPS_MAX};
use crate::value::{Value, find_typed};
use crate::{printf, text};

/// Maximum number of arguments in a function call.
pub(crate) const ARGUMENTS_MAX: usize = 32;

/// The program whose templates are imitated. Both add their own functions to Go's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Docker,
    Containerlab,
}

macro_rules! functions {
    ($($dialects:pat => { $($function:ident $name:literal $arguments:expr,)* })*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Function {
            $($($function,)*)*
        }

        impl Dialect {
            pub(crate) fn functions(self) -> impl Iterator<Item = Function> {
                let groups: [&[Function]; _] =
                    [$(if matches!(self, $dialects) { &[$(Function::$function),*] } else { &[] }),*];
                groups.into_iter().flatten().copied()
            }
        }

        impl Function {
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $($(Function::$function => $name,)*)*
                }
            }

            /// Whether the function accepts this number of arguments.
            pub(crate) fn takes(self, count: usize) -> bool {
                match self {
                    $($(Function::$function => $arguments.contains(&count),)*)*
                }
            }
        }
    };
}

functions! {
    Dialect::Docker => {
        Json "json" (1..=1),
        Join "join" (2..=2),
        Split "split" (2..=2),
        Lower "lower" (1..=1),
        Upper "upper" (1..=1),
        Title "title" (1..=1),
        Pad "pad" (3..=3),
        Truncate "truncate" (2..=2),
        Slice "slice" (1..=4),
    }
    Dialect::Docker | Dialect::Containerlab => {
        Print "print" (0..=ARGUMENTS_MAX),
        Printf "printf" (1..=ARGUMENTS_MAX),
        Println "println" (0..=ARGUMENTS_MAX),
        Len "len" (1..=1),
        Index "index" (1..=ARGUMENTS_MAX),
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
    }
    Dialect::Containerlab => {
        Add "add" (2..=2),
        Subtract "subtract" (2..=2),
        Mul "mul" (2..=2),
        Div "div" (2..=2),
        Idiv "idiv" (2..=2),
        Rem "rem" (2..=2),
        Seq "seq" (1..=3),
        ToJson "ToJSON" (1..=1),
        ToJsonPretty "ToJSONPretty" (3..=3),
        List "slice" (0..=ARGUMENTS_MAX),
        SplitString "strings.Split" (2..=2),
        ReplaceAll "strings.ReplaceAll" (3..=3),
        JoinList "conv.Join" (2..=2),
        ToInt "conv.ToInt" (1..=1),
        CidrHost "net.CIDRHost" (2..=2),
    }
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
pub(crate) fn call(
    dialect: Dialect,
    function: Function,
    arguments: &[Value],
    budget: &mut Budget,
) -> Result<Value, Problem> {
    for argument in arguments {
        budget.spend(match argument {
            Value::String(text) => text.len(),
            Value::Key(key) => key.text.len(),
            Value::List(items) => size_of_val(&**items),
            _ => 0,
        })?;
    }

    if let (Function::Index, [value, keys @ ..]) = (function, arguments) {
        return index(dialect, value, keys, budget);
    }

    let has_key = arguments.iter().any(|argument| matches!(argument, Value::Key(_)));
    if !has_key || function == Function::Printf {
        return apply(function, arguments, budget);
    }

    let typed: Vec<Value> = arguments.iter().map(Value::typed).cloned().collect();
    let written = |argument: &Value| match argument {
        Value::Key(key) => Value::String(key.text.clone()),
        other => other.clone(),
    };
    match apply(function, &typed, budget) {
        Err(Problem::WrongKind { .. }) => {
            apply(function, &arguments.iter().map(written).collect::<Vec<_>>(), budget)
        }
        result => result,
    }
}

fn apply(function: Function, arguments: &[Value], budget: &mut Budget) -> Result<Value, Problem> {
    let wrong = |value: &Value| Problem::WrongKind { function: function.name(), of: value.kind() };
    match (function, arguments) {
        (Function::Len, [value]) => value.len().map(|n| Value::from(to_i64(n))).ok_or_else(|| wrong(value)),
        (Function::Slice, [value, bounds @ ..]) => slice(value, bounds, budget),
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
        (
            Function::Add
            | Function::Subtract
            | Function::Mul
            | Function::Div
            | Function::Idiv
            | Function::Rem,
            [a, b],
        ) => arithmetic(function.name(), a, b),
        (Function::Seq, bounds) => sequence(bounds, budget),
        (Function::List, values) => list(values, budget),
        (Function::ToInt, [value]) => to_integer(value).map(Value::from).ok_or_else(|| wrong(value)),
        (Function::CidrHost, [number, prefix]) => {
            host_address(to_integer(number).ok_or_else(|| wrong(number))?, &budget.text_of(prefix)?)
        }
        _ => format(function, arguments, budget),
    }
}

/// Calls a function that formats values of any type as text. Passes all other functions to [`of_text`].
fn format(function: Function, arguments: &[Value], budget: &mut Budget) -> Result<Value, Problem> {
    let wrong = |value: &Value| Problem::WrongKind { function: function.name(), of: value.kind() };
    let text = match (function, arguments) {
        (Function::Json, [value]) => budget.build(|out| text::json(out, value, false)),
        (Function::ToJson, [value]) => {
            let value = for_json(value);
            budget.build(|out| text::json(out, &value, false))
        }
        (Function::ToJsonPretty, [value, prefix, indent]) => {
            indented_json(value, &budget.text_of(prefix)?, &budget.text_of(indent)?, budget)
        }
        (Function::Join | Function::JoinList, [list, separator]) => join(list, separator, budget),
        (Function::Print, values) => budget.build(|out| printf::print(out, values)),
        (Function::Println, values) => budget.build(|out| printf::println(out, values)),
        (Function::Printf, [format, values @ ..]) => {
            let format = format.text().ok_or_else(|| wrong(format))?;
            budget.build(|out| printf::printf(out, format, values))
        }
        (Function::Html | Function::Js | Function::Urlquery, values) => {
            let plain = budget.build(|out| printf::print(out, values))?;
            budget.build(|out| match function {
                Function::Html => text::html(out, &plain),
                Function::Js => text::js(out, &plain),
                _ => text::urlquery(out, &plain),
            })
        }
        (_, [value, rest @ ..]) => {
            return of_text(function, value.text().ok_or_else(|| wrong(value))?, rest, budget);
        }
        (_, []) => Err(Problem::Arguments(function.name())),
    };
    text.map(Value::from)
}

/// Calls a function whose first argument is a string.
fn of_text(function: Function, of: &str, rest: &[Value], budget: &mut Budget) -> Result<Value, Problem> {
    let wrong = |value: &Value| Problem::WrongKind { function: function.name(), of: value.kind() };
    let count = |value: &Value| match value.integer() {
        Some(number) => usize::try_from(number).map_err(|_| Problem::NoElement(number.to_string())),
        None => Err(wrong(value)),
    };

    match (function, rest) {
        (Function::Lower | Function::Upper | Function::Title, []) => {
            // In the other case, a character outside ASCII can be up to three times as long.
            budget.spend_on_text(if of.is_ascii() { of.len() } else { 3 * of.len() })?;
            Ok(Value::from(match function {
                Function::Lower => of.to_lowercase(),
                Function::Upper => of.to_uppercase(),
                _ => text::title(of),
            }))
        }
        (Function::Truncate, [length]) => {
            let kept = text::truncate(of, count(length)?);
            budget.spend(kept.len()).map(|()| Value::from(kept))
        }
        (Function::Pad, [prefix, suffix]) => {
            let prefix = count(prefix)?;
            let suffix = count(suffix)?;
            budget.build(|out| text::pad(out, of, prefix, suffix)).map(Value::from)
        }
        (Function::Split, [separator]) => {
            split(of, separator.text().ok_or_else(|| wrong(separator))?, budget)
        }
        (Function::SplitString, [value]) => split(&budget.text_of(value)?, of, budget),
        (Function::ReplaceAll, [replacement, value]) => {
            let replacement = replacement.text().ok_or_else(|| wrong(replacement))?;
            replace_all(&budget.text_of(value)?, of, replacement, budget)
        }
        _ => Err(Problem::Arguments(function.name())),
    }
}

/// Splits a string at each separator. An empty separator splits it into characters.
fn split(text: &str, separator: &str, budget: &mut Budget) -> Result<Value, Problem> {
    /// Memory that the allocation of a string takes in addition to its text.
    const OVERHEAD_BYTES: usize = 32;
    let pieces = || text.split(separator).filter(|piece| !(separator.is_empty() && piece.is_empty()));
    let count = pieces().take(STEPS_MAX + 1).count();
    budget.spend_on_list(count)?;
    budget.spend(text.len() + count * OVERHEAD_BYTES)?;
    Ok(pieces().map(Value::from).collect())
}

fn to_i64(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn join(list: &Value, separator: &Value, budget: &mut Budget) -> Result<String, Problem> {
    let wrong = |value: &Value| Problem::WrongKind { function: "join", of: value.kind() };
    let separator = separator.text().ok_or_else(|| wrong(separator))?;
    match list {
        Value::List(items) => {
            budget.build(|out| printf::joined(out, items, separator, |out, item| write!(out, "{item}")))
        }
        Value::Unset => Ok(String::new()),
        other => Err(wrong(other)),
    }
}

/// Implements the `index` function, which looks up each key in turn. A missing string key gives an empty value, as in a Go map of
/// strings. containerlab's maps also have keys of other types, and a missing one gives `<no value>`.
fn index(dialect: Dialect, value: &Value, keys: &[Value], budget: &mut Budget) -> Result<Value, Problem> {
    let mut value = value.clone();
    for key in keys {
        value = match (&value, key.typed()) {
            (Value::Map(_), Value::String(name)) => {
                budget.entry(&value, name)?.cloned().unwrap_or(Value::Unset)
            }
            (Value::Map(entries), typed @ (Value::Null | Value::Bool(_) | Value::Number(_)))
                if dialect == Dialect::Containerlab =>
            {
                match (find_typed(entries, typed), key.text()) {
                    (Some(found), _) => found.clone(),
                    (None, Some(name)) => budget.entry(&value, name)?.cloned().unwrap_or(Value::Unset),
                    (None, None) => Value::Null,
                }
            }
            (Value::Unset | Value::UnsetMap, _) if key.text().is_some() => Value::Unset,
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
fn slice(value: &Value, bounds: &[Value], budget: &mut Budget) -> Result<Value, Problem> {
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
        Value::List(items) => {
            budget.spend_on_list(end - start).map(|()| items[start..end].iter().cloned().collect())
        }
        Value::String(text) => budget
            .spend(end - start)
            .map(|()| Value::from(&*String::from_utf8_lossy(&text.as_bytes()[start..end]))),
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
