//! The functions that containerlab adds to Go's templates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::problem::{BYTES_MAX, DEPTH_MAX, OUTPUT_BYTES_MAX, Problem, STEPS_MAX};
use crate::value::Value;

/// Returns the integer that a value is, or that it spells as a string.
fn whole_number(value: &Value) -> Option<i64> {
    value.integer().and_then(|number| number.try_into().ok()).or_else(|| value.text()?.parse().ok())
}

/// Calculates with integers if both operands are integers, and otherwise with floating-point numbers, as `div` always does.
pub(crate) fn arithmetic(function: &'static str, a: &Value, b: &Value) -> Result<Value, Problem> {
    let result = match (whole_number(a), whole_number(b)) {
        (Some(a), Some(b)) if function != "div" => match function {
            "add" => a.checked_add(b),
            "subtract" => a.checked_sub(b),
            "mul" => a.checked_mul(b),
            "idiv" => a.checked_div(b),
            _ => a.checked_rem(b),
        }
        .map(Value::from),
        _ => {
            let number = |value: &Value| {
                let number = value.decimal_value().or_else(|| value.text()?.parse().ok());
                number.ok_or(Problem::WrongKind { function, of: value.kind() })
            };
            let (a, b) = (number(a)?, number(b)?);
            Value::decimal(match function {
                "add" => a + b,
                "subtract" => a - b,
                "mul" => a * b,
                "div" => a / b,
                "idiv" => (a.trunc() / b.trunc()).trunc(),
                _ => a.trunc() % b.trunc(),
            })
        }
    };
    result.ok_or(Problem::NoResult(function))
}

/// Evaluates `seq LAST`, `seq FIRST LAST` and `seq FIRST LAST STEP`. The sequence counts down if `LAST` is below `FIRST`.
pub(crate) fn sequence(bounds: &[Value]) -> Result<Value, Problem> {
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

/// Converts a boolean, a number or a string that spells a number to an integer. A fraction is discarded.
pub(crate) fn to_integer(value: &Value) -> Option<i64> {
    if let Value::Bool(truth) = value {
        return Some(i64::from(*truth));
    }
    let text = value.to_string().replace(',', "");
    let (radix, digits) = match (text.strip_prefix("0x"), text.strip_prefix('0')) {
        (Some(digits), _) => (16, digits),
        (None, Some(digits)) => (8, digits),
        (None, None) => (10, text.as_str()),
    };
    let truncated = || text.parse::<f64>().ok()?.trunc().to_string().parse().ok();
    i64::from_str_radix(digits, radix).ok().or_else(truncated)
}

/// Returns the address with this number in a prefix. A negative number counts from the end, so -1 is the last address.
pub(crate) fn host_address(number: i64, prefix: &str) -> Result<Value, Problem> {
    let parse = || {
        let (address, length) = prefix.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let bits: u32 = if address.is_ipv4() { 32 } else { 128 };
        Some((address, bits.checked_sub(length.parse().ok()?)?))
    };
    let (address, host_bits) = parse().ok_or_else(|| Problem::NotAPrefix(prefix.into()))?;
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
pub(crate) fn replace_all(text: &str, old: &str, new: &str) -> Result<Value, Problem> {
    if old.is_empty() {
        return Ok(Value::from(text));
    }
    if text.matches(old).count().saturating_mul(new.len()) > OUTPUT_BYTES_MAX {
        return Err(Problem::TooExpensive);
    }
    Ok(Value::from(text.replace(old, new)))
}

/// Formats a value as JSON with one element on each line. Each line after the first begins with `prefix`, followed by one
/// `indent` for each level of nesting.
pub(crate) fn indented_json(value: &Value, prefix: &str, indent: &str) -> Result<Value, Problem> {
    let wrong = |_| Problem::WrongKind { function: "ToJSONPretty", of: value.kind() };
    let mut json = String::new();
    for line in serde_json::to_string_pretty(value).map_err(wrong)?.lines() {
        let content = line.trim_start();
        let depth = (line.len() - content.len()) / 2;
        if json.len() + prefix.len() + depth.saturating_mul(indent.len()) > OUTPUT_BYTES_MAX {
            return Err(Problem::TooExpensive);
        }
        if !json.is_empty() {
            json.extend(["\n", prefix, &indent.repeat(depth)]);
        }
        json.push_str(content);
    }
    Ok(Value::from(json))
}

/// Builds a list. Lists share their elements, so a loop could otherwise build one that is too deep or too large to print.
pub(crate) fn list(values: &[Value]) -> Result<Value, Problem> {
    fn fits(value: &Value, depth: usize, room: &mut usize) -> bool {
        let Some(left) = room.checked_sub(1 + value.text().map_or(0, str::len)) else { return false };
        *room = left;
        match value {
            Value::List(items) => depth > 0 && items.iter().all(|item| fits(item, depth - 1, room)),
            Value::Map(entries) => {
                let Some(left) = room.checked_sub(entries.iter().map(|(key, _)| key.len()).sum()) else {
                    return false;
                };
                *room = left;
                depth > 0 && entries.iter().all(|(_, item)| fits(item, depth - 1, room))
            }
            _ => true,
        }
    }
    let (list, mut room) = (values.iter().cloned().collect(), BYTES_MAX);
    if fits(&list, DEPTH_MAX, &mut room) { Ok(list) } else { Err(Problem::ListTooLarge) }
}
