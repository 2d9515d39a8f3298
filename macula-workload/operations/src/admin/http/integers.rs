//! Integers for clients whose numbers are floats, as in JavaScript.

use std::ops::RangeInclusive;

use serde_json::{Number, Value};

/// Largest integer that a float of 64 bits tells apart from its neighbours.
pub(super) const SAFE_MAX: u64 = (1 << 53) - 1;

/// Returns the least and the greatest value of the Rust type of a field in a request.
pub(super) fn range(schema: &Value) -> (i128, i128) {
    match schema["format"].as_str() {
        Some("int64") => (i64::MIN.into(), i64::MAX.into()),
        Some("uint32") => (0, u32::MAX.into()),
        _ => (0, u64::MAX.into()),
    }
}

/// Reads `7`, `"7"` or `7.0`. A float that may have been rounded is no integer.
pub(super) fn parse(value: &Value, range: RangeInclusive<i128>) -> Option<Number> {
    let number = match value {
        Value::String(digits) => digits.parse().ok()?,
        _ if value.is_f64() => value.as_f64()?.to_string().parse().ok().filter(is_safe)?,
        _ => value.as_number()?.as_i128()?,
    };
    if range.contains(&number) { Number::from_i128(number) } else { None }
}

/// Replaces each integer that a float would round by a text with its digits.
pub(super) fn quote_large(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(quote_large),
        Value::Object(fields) => fields.values_mut().for_each(quote_large),
        Value::Number(number) if number.as_i128().is_some_and(|integer| !is_safe(&integer)) => {
            *value = number.to_string().into();
        }
        _ => {}
    }
}

fn is_safe(number: &i128) -> bool {
    number.unsigned_abs() <= u128::from(SAFE_MAX)
}
