//! Values of programs, whose types the commands do not know.

use std::fmt::{Formatter, Result as FmtResult};

use data_encoding::HEXLOWER;
use macula_core::identity::NodeId;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde::ser::Serializer;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::exact_value::{JsonArgument, float};

/// Value of any type that a program sends or stores, as JSON.
///
/// A [`Value`] cannot be decoded from a message with bytes, such as a [`NodeId`]. This type can: node ids become their
/// text, 128-bit numbers that fit into 64 bits become numbers, and other bytes become hexadecimal digits.
///
/// In the other direction, the object `{"$bytes": "00ff"}` becomes bytes, and so on for the other forms
/// of `docs/changing-types.md`. A node id is written as its text.
#[derive(Debug, Clone, PartialEq)]
pub struct AnyValue(pub Value);

impl Serialize for AnyValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        JsonArgument(&self.0).serialize(serializer)
    }
}

/// Returns a 128-bit number as JSON, if it fits into 64 bits. MessagePack has no such numbers, so they are sent as 16
/// bytes, as UUIDs are.
fn number_of(bytes: &[u8]) -> Option<Value> {
    let number = i128::from_be_bytes(bytes.try_into().ok()?);
    let positive = u64::try_from(number).map(Value::from).ok();
    positive.or_else(|| i64::try_from(number).map(Value::from).ok())
}

impl<'de> Deserialize<'de> for AnyValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyVisitor).map(Self)
    }
}

struct AnyVisitor;

impl<'de> Visitor<'de> for AnyVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<Value, D::Error> {
        inner.deserialize_any(self)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(float(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    /// Bytes are a node id or a number, or are shown in hexadecimal.
    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<Value, E> {
        if let Some(number) = number_of(value) {
            return Ok(number);
        }
        let id = <[u8; 32]>::try_from(value).ok().and_then(|bytes| NodeId::from_bytes(bytes).ok());
        Ok(id.map_or_else(|| HEXLOWER.encode(value), |id| id.to_string()).into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(AnyValue(item)) = all.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut all: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((AnyValue(name), AnyValue(value))) = all.next_entry()? {
            // A key of JSON is text.
            let name = name.as_str().map_or_else(|| name.to_string(), str::to_owned);
            if fields.insert(name, value).is_some() {
                return Err(A::Error::custom("two keys are the same in JSON"));
            }
        }
        Ok(fields.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_value_is_null_or_its_content() {
        assert_eq!(AnyVisitor.visit_none::<serde_json::Error>().unwrap(), Value::Null);
        assert_eq!(AnyVisitor.visit_some(Value::from(7)).unwrap(), 7);
    }
}
