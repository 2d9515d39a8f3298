//! Adapter of a serde reader that keeps `serde_json::Value` from parsing a text as further JSON.
//!
//! If the first key of a map is [`RAW_VALUE_KEY`], a `Value` replaces the map by the JSON in its text, whatever format it is read
//! from. That changes the value. And since such texts can nest, no limit of depth holds for them.
//!
//! `Value` requests a first key as a `str`. The buffers of untagged enums and flattened structs, from which a `Value` may be read
//! later, request any value or an identifier. The adapter refuses the key for these three requests. A `String` is requested as
//! such, and is plain data, so a `BTreeMap<String, _>` can have any key.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// Key below which a `Value` parses a text, if any crate of the program enables the feature `raw_value`.
const RAW_VALUE_KEY: &str = "$serde_json::private::RawValue";

/// Seed, reader or visitor for the key of a map.
pub(super) struct CheckedKey<T>(pub(super) T);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for CheckedKey<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(CheckedKey(from))
    }
}

macro_rules! unchecked_requests {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.0.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for CheckedKey<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(CheckedKey(visitor))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_str(CheckedKey(visitor))
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_identifier(CheckedKey(visitor))
    }

    unchecked_requests! {
        deserialize_u8(); deserialize_u16(); deserialize_u32(); deserialize_u64(); deserialize_u128();
        deserialize_i8(); deserialize_i16(); deserialize_i32(); deserialize_i64(); deserialize_i128();
        deserialize_f32(); deserialize_f64(); deserialize_bool(); deserialize_char();
        deserialize_string(); deserialize_bytes(); deserialize_byte_buf();
        deserialize_option(); deserialize_unit(); deserialize_seq(); deserialize_map(); deserialize_ignored_any();
        deserialize_tuple(len: usize);
        deserialize_unit_struct(name: &'static str);
        deserialize_newtype_struct(name: &'static str);
        deserialize_tuple_struct(name: &'static str, len: usize);
        deserialize_struct(name: &'static str, fields: &'static [&'static str]);
        deserialize_enum(name: &'static str, variants: &'static [&'static str]);
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

/// Implements methods of a visitor that pass their value on to the visitor `V` in the first field.
macro_rules! forward_values {
    ($($method:ident($($value:ident: $type:ty)?);)*) => {$(
        fn $method<E: de::Error>(self $(, $value: $type)?) -> Result<V::Value, E> {
            self.0.$method($($value)?)
        }
    )*};
}
pub(super) use forward_values;

impl<'de, V: Visitor<'de>> Visitor<'de> for CheckedKey<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    // Bodies are read from a slice, so all texts and blobs are borrowed.
    fn visit_borrowed_str<E: de::Error>(self, key: &'de str) -> Result<V::Value, E> {
        if key == RAW_VALUE_KEY {
            return Err(E::custom(format_args!("the key {RAW_VALUE_KEY} is reserved")));
        }
        self.0.visit_borrowed_str(key)
    }

    forward_values! {
        visit_unit(); visit_bool(value: bool); visit_borrowed_bytes(value: &'de [u8]);
        visit_u64(value: u64); visit_i64(value: i64); visit_f64(value: f64);
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(from)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(elements)
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(entries)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};

    use super::RAW_VALUE_KEY;
    use crate::wire::{decode, encode, encode_readable};

    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Any(Value),
    }

    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Any(Value),
    }

    #[derive(Debug, Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        rest: Value,
    }

    #[test]
    fn reserved_key_is_refused_on_each_way_into_a_json_value() {
        let value = || json!({ RAW_VALUE_KEY: "[1]" });
        for stored in [
            encode_readable(&value()),
            encode_readable(&json!([{ "inner": value() }])),
            encode_readable(&Untagged::Any(value())),
            encode_readable(&Tagged::Any(value())),
            encode_readable(&Flattened { rest: value() }),
        ] {
            let error = stored.unwrap_err().to_string();
            assert!(error.ends_with("is reserved"), "{error}");
        }
    }

    #[test]
    fn reserved_key_stays_readable_where_it_is_plain_text() {
        let notes = BTreeMap::from([(RAW_VALUE_KEY.to_owned(), json!(RAW_VALUE_KEY))]);
        assert_eq!(decode(&encode(&notes).unwrap()), Ok(notes));
    }

    fn json_value() -> impl Strategy<Value = Value> {
        let text = || prop::sample::select(vec![RAW_VALUE_KEY, "!", "a", "[1]"]);
        let leaf = prop_oneof![text().prop_map(Value::from), any::<i64>().prop_map(Value::from)];
        leaf.prop_recursive(4, 16, 3, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                prop::collection::vec((text(), inner), 0..3).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn json_value_is_loaded_unchanged_or_is_not_stored(value in json_value()) {
            match encode_readable(&value) {
                Ok(stored) => prop_assert_eq!(decode(&stored), Ok(value)),
                Err(_) => prop_assert!(value.to_string().contains("RawValue\":")),
            }
        }
    }
}
