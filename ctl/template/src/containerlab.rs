//! The functions that containerlab adds to Go's templates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::budget::{Budget, PIECE_BYTES};
use crate::problem::{BYTES_MAX, DEPTH_MAX, Problem};
use crate::text;
use crate::value::Value;

/// Maximum length of a string that spells a number or an IP prefix, in bytes.
const SPELLING_BYTES_MAX: usize = 1024;

/// Converts a boolean, a number or a string that spells a number to a number.
fn to_number(value: &Value) -> Option<Value> {
    match value {
        Value::Bool(truth) => Some(Value::from(i64::from(*truth))),
        Value::Number(_) => Some(value.clone()),
        Value::String(text) if text.len() <= SPELLING_BYTES_MAX => {
            let number = Value::parse_number(&text.replace(',', ""))?;
            // `08` is no octal number, but it is an integer.
            Some(text.parse::<i64>().ok().filter(|_| number.integer().is_none()).map_or(number, Value::from))
        }
        _ => None,
    }
}

/// Converts a value like [`to_number`], and discards its fraction.
pub(crate) fn to_integer(value: &Value) -> Option<i64> {
    let number = to_number(value)?;
    number.integer().or_else(|| Some(number.decimal_value()? as i128))?.try_into().ok()
}

/// Calculates with integers if both operands are integers, and otherwise with floating-point numbers. `div` always uses
/// floating-point numbers, and `idiv` and `rem` always use integers.
pub(crate) fn arithmetic(function: &'static str, a: &Value, b: &Value) -> Result<Value, Problem> {
    let number = |value: &Value| to_number(value).ok_or(Problem::WrongKind { function, of: value.kind() });
    let a = number(a)?;
    let b = number(b)?;

    let are_integers = a.integer().is_some() && b.integer().is_some();
    let integers = to_integer(&a).zip(to_integer(&b));
    let result = match (function, integers.filter(|_| are_integers)) {
        ("idiv", _) => integers.and_then(|(a, b)| a.checked_div(b)).map(Value::from),
        ("rem", _) => integers.and_then(|(a, b)| a.checked_rem(b)).map(Value::from),
        ("add", Some((a, b))) => a.checked_add(b).map(Value::from),
        ("subtract", Some((a, b))) => a.checked_sub(b).map(Value::from),
        ("mul", Some((a, b))) => a.checked_mul(b).map(Value::from),
        _ => a.decimal_value().zip(b.decimal_value()).and_then(|(a, b)| {
            Value::decimal(match function {
                "add" => a + b,
                "subtract" => a - b,
                "mul" => a * b,
                _ => a / b,
            })
        }),
    };
    result.ok_or(Problem::NoResult(function))
}

/// Evaluates `seq LAST`, `seq FIRST LAST` and `seq FIRST LAST STEP`. The sequence counts down if `LAST` is below `FIRST`.
pub(crate) fn sequence(bounds: &[Value], budget: &mut Budget) -> Result<Value, Problem> {
    let number =
        |value: &Value| to_integer(value).ok_or(Problem::WrongKind { function: "seq", of: value.kind() });
    let (first, last, step) = match bounds.iter().map(number).collect::<Result<Vec<i64>, _>>()?[..] {
        [last] => (1, last, 1),
        [first, last] => (first, last, 1),
        [first, last, step] => (first, last, step.unsigned_abs()),
        _ => return Err(Problem::Arguments("seq")),
    };
    let count = first.abs_diff(last).checked_div(step).map_or(0, |steps| steps.saturating_add(1));
    budget.spend_on_list(count.try_into().unwrap_or(usize::MAX))?;
    let advance = if last < first { i64::wrapping_sub_unsigned } else { i64::wrapping_add_unsigned };
    Ok((0..count).map(|n| Value::from(advance(first, n * step))).collect())
}

/// Returns the address with this number in a prefix. A negative number counts from the end, so -1 is the last address.
pub(crate) fn host_address(number: i64, prefix: &str) -> Result<Value, Problem> {
    let parse = || {
        let (address, length) = prefix.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let bits: u32 = if address.is_ipv4() { 32 } else { 128 };
        Some((address, bits.checked_sub(length.parse().ok()?)?))
    };
    let (address, host_bits) =
        parse().ok_or_else(|| Problem::NotAPrefix(text::truncate(prefix, SPELLING_BYTES_MAX).into()))?;

    let last = u128::MAX.checked_shr(128 - host_bits).unwrap_or(0);
    let distance = u128::from(number.unsigned_abs());
    let host = if number < 0 { last.checked_sub(distance - 1) } else { Some(distance) };
    let host = host.filter(|host| *host <= last).ok_or_else(|| Problem::NoElement(number.to_string()))?;

    Ok(Value::from(match address {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & !(last as u32) | host as u32).to_string(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !last | host).to_string(),
    }))
}

/// Replaces each occurrence of `old` in `text`. An empty `old` occurs nowhere.
pub(crate) fn replace_all(text: &str, old: &str, new: &str, budget: &mut Budget) -> Result<Value, Problem> {
    let count = if old.is_empty() { 0 } else { text.matches(old).count() };
    budget.spend(count.saturating_mul(PIECE_BYTES))?;
    budget.spend_on_text(count.saturating_mul(new.len()).saturating_add(text.len() - count * old.len()))?;
    Ok(Value::from(text.replacen(old, new, count)))
}

/// Replaces floating-point numbers that have no fraction with integers, because Go's JSON has `2` where serde's has `2.0`.
pub(crate) fn for_json(value: &Value) -> Value {
    match value {
        Value::Number(number) if number.is_f64() => {
            let whole =
                to_integer(value).filter(|_| number.as_f64().is_some_and(|number| number.fract() == 0.0));
            whole.map_or_else(|| value.clone(), Value::from)
        }
        Value::List(items) => items.iter().map(for_json).collect(),
        Value::Map(entries) => {
            Value::Map(entries.iter().map(|(key, value)| (key.clone(), for_json(value))).collect())
        }
        _ => value.clone(),
    }
}

/// Formats a value as JSON with one element on each line. Each line after the first begins with `prefix`, followed by one
/// `indent` for each level of nesting.
pub(crate) fn indented_json(
    value: &Value,
    prefix: &str,
    indent: &str,
    budget: &mut Budget,
) -> Result<String, Problem> {
    let value = for_json(value);
    let json = budget.build(|out| text::json(out, &value, true))?;
    budget.build(|out| {
        json.lines().enumerate().try_for_each(|(position, line)| {
            let content = line.trim_start();
            if position > 0 {
                write!(out, "\n{prefix}")?;
            }
            (0..(line.len() - content.len()) / 2).try_for_each(|_| out.write_str(indent))?;
            out.write_str(content)
        })
    })
}

/// Builds a list. Lists share their elements, so a loop could otherwise build one that is too deep or too large to print.
pub(crate) fn list(values: &[Value], budget: &mut Budget) -> Result<Value, Problem> {
    fn fits(value: &Value, depth: usize, room: &mut usize) -> bool {
        let Some(left) = room.checked_sub(1 + value.text().map_or(0, str::len)) else { return false };
        *room = left;
        match value {
            Value::List(items) => depth > 0 && items.iter().all(|item| fits(item, depth - 1, room)),
            Value::Map(entries) => {
                depth > 0
                    && entries.iter().all(|(key, item)| fits(key, 0, room) && fits(item, depth - 1, room))
            }
            _ => true,
        }
    }

    let list = values.iter().cloned().collect();
    let mut room = BYTES_MAX;
    if !fits(&list, DEPTH_MAX, &mut room) {
        return Err(Problem::ListTooLarge);
    }
    budget.spend(BYTES_MAX - room).map(|()| list)
}
