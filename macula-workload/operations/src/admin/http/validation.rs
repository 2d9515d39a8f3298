//! Check of a request against its schema, with errors that name the field. The handlers check the patterns.

use serde_json::{Map, Value};

use super::constraints::SOFT;
use super::integers;
use crate::admin::failure::shortened;
use crate::admin::json_value::ExactValue;

/// Checks the field at a path such as `txn.then[0].key`, and converts the other notations of its integers.
pub(super) fn check(path: &str, schema: &Value, value: &mut Value) -> Result<(), String> {
    let must = |rule: String| Err(format!("{path} must {rule}"));
    if let Some(variants) = schema["oneOf"].as_array() {
        let is_named = |(name, tag): (&str, &Value)| {
            value.get(name).is_some_and(|found| tag.is_null() || found == tag)
        };
        if let Some(variant) = variants.iter().find(|variant| is_named(tag_of(variant))) {
            return check(path, variant, value);
        }

        let tags = variants.iter().map(tag_of);
        let tags = tags.map(|(name, tag)| {
            tag.as_str().map_or_else(|| name.to_owned(), |tag| format!("{name}={tag}"))
        });
        return must(format!("be an object with one of: {}", Vec::from_iter(tags).join(", ")));
    }

    let Some(expected) = json_type(schema) else {
        return ExactValue::check_forms(value).map_err(|reason| format!("{path}: {reason}"));
    };
    let has_soft_limits = schema.get(SOFT).is_some();
    let limit = |keyword| if has_soft_limits { None } else { schema.get(keyword)?.as_u64() };
    let check_len = |len: usize, min, max, unit| match (limit(min), limit(max)) {
        (Some(1), _) if len == 0 => must("not be empty".to_owned()),
        (_, Some(max)) if len as u64 > max => {
            must(format!("have at most {max} {unit}, and has {len}"))
        }
        _ => Ok(()),
    };

    match (expected, value) {
        (_, Value::Null) if schema["type"].is_array() => Ok(()),
        ("boolean", Value::Bool(_)) => Ok(()),
        ("boolean", _) => must("be `true` or `false`".to_owned()),
        ("integer", value) => {
            let (min, max) = integers::range(schema);
            let min = limit("minimum").map_or(min, i128::from);
            let max = limit("maximum").map_or(max, i128::from);
            let Some(number) = integers::parse(value, min..=max) else {
                let found = shortened(&value.to_string());
                return must(format!("be a whole number from {min} to {max}, and is {found}"));
            };
            *value = number.into();
            Ok(())
        }
        ("string", Value::String(text)) => match schema["enum"].as_array() {
            Some(all) if !all.iter().any(|one| one == text) => {
                must(format!("be one of {}", schema["enum"]))
            }
            _ => check_len(text.len(), "minLength", "maxLength", "bytes"),
        },
        ("array", Value::Array(items)) => {
            check_len(items.len(), "minItems", "maxItems", "items")?;
            let mut items = items.iter_mut().enumerate();
            items.try_for_each(|(at, item)| check(&format!("{path}[{at}]"), &schema["items"], item))
        }
        ("object", Value::Object(fields)) => check_fields(path, schema, fields),
        (_, value) => {
            must(format!("be a JSON {expected}, and is {}", shortened(&value.to_string())))
        }
    }
}

/// Returns the type of a schema. An optional field has `null` as its second one.
pub(super) fn json_type(schema: &Value) -> Option<&str> {
    let types = schema.get("type")?;
    types.get(0).unwrap_or(types).as_str()
}

fn check_fields(path: &str, schema: &Value, fields: &mut Map<String, Value>) -> Result<(), String> {
    let Some(known) = schema["properties"].as_object() else { return Ok(()) };
    for (name, value) in fields.iter_mut() {
        let Some(schema) = known.get(name) else {
            let names = Vec::from_iter(known.keys().cloned()).join(", ");
            return Err(format!("{path} has {:?}, and may have only: {names}", shortened(name)));
        };
        check(&format!("{path}.{name}"), schema, value)?;
    }

    let required = schema["required"].as_array().into_iter().flatten();
    let missing = required.filter_map(Value::as_str).find(|name| !fields.contains_key(*name));
    missing.map_or(Ok(()), |name| Err(format!("{path}.{name} is missing")))
}

/// Returns the field that selects a variant, and its value; `null` if any value selects the variant.
pub(super) fn tag_of(variant: &Value) -> (&str, &Value) {
    let name = variant["required"].get(0).and_then(Value::as_str).unwrap_or_default();
    (name, variant["properties"].get(name).map_or(&Value::Null, |field| &field["const"]))
}
