//! Values of programs as JSON from which the same value can be made again.
//!
//! A value that JSON does not have is an object with one field, whose name begins with `$`.

use std::fmt::{Formatter, Result as FmtResult};

use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use macula_core::identity::NodeId;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde::ser::{Error as _, Serializer};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value, json};

/// Value of any type that a program sends or stores, as JSON that loses nothing.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq)]
pub struct ExactValue(pub Value);

/// Names of the objects that stand for other values, with the content that each needs.
const FORMS: [(&str, &str); 6] = [
    ("$bytes", "a text with hexadecimal digits"),
    ("$node", "the text of a node id"),
    ("$int128", "a text with an integer of at most 128 bits"),
    ("$float", r#""NaN", "inf" or "-inf""#),
    ("$map", "a list of pairs of a key and a value"),
    ("$ext", "a type from -128 to 127 and a text with hexadecimal digits"),
];

/// Maximum number of digits that an error repeats.
const DIGITS_SHOWN_MAX: usize = 64;

/// Name of newtype structs that are extensions of MessagePack.
const EXTENSION: &str = "_ExtStruct";

impl ExactValue {
    /// Checks that a JSON text has no integer of more than 64 bits, which the parser would round to a float.
    ///
    /// # Errors
    ///
    /// The message for the user, with the exact form of the integer.
    pub fn check_integers(json: &[u8]) -> Result<(), String> {
        let (mut is_in_text, mut is_escaped) = (false, false);
        let is_separator = |byte: &u8| {
            let is_quote = *byte == b'"' && !is_escaped;
            is_escaped = is_in_text && *byte == b'\\' && !is_escaped;
            is_in_text ^= is_quote;
            is_in_text || !(byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
        };
        let is_large = |token: &&str| {
            let digits = token.strip_prefix('-').unwrap_or(token);
            let is_integer = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
            is_integer && token.parse::<u64>().is_err() && token.parse::<i64>().is_err()
        };
        let mut tokens =
            json.split(is_separator).filter_map(|token| std::str::from_utf8(token).ok());
        let Some(large) = tokens.find(is_large) else { return Ok(()) };
        let exact = parse_int128(large).map(|_bits| format!(r#"{{"$int128": "{large}"}}, or "#));
        let shown: String = large.chars().take(DIGITS_SHOWN_MAX).collect();
        Err(format!(
            "the integer {shown} does not fit into 64 bits: write {}{shown}.0 for a float",
            exact.unwrap_or_default()
        ))
    }
}

/// Returns the bits of a signed or unsigned integer.
fn parse_int128(text: &str) -> Option<u128> {
    text.parse().or_else(|_signed| text.parse().map(i128::cast_unsigned)).ok()
}

/// Returns a float as JSON, which has only finite numbers.
pub(super) fn float(number: f64) -> Value {
    Number::from_f64(number).map_or_else(|| json!({ "$float": number.to_string() }), Value::from)
}

/// Returns the name of the form that an object has, its content, and the description of valid content.
fn form_of(fields: &Map<String, Value>) -> Option<(&'static str, &Value, &'static str)> {
    let mut forms = FORMS.into_iter().filter(|_| fields.len() == 1);
    forms.find_map(|(name, needs)| Some((name, fields.get(name)?, needs)))
}

impl Serialize for ExactValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        JsonArgument(&self.0).serialize(serializer)
    }
}

/// JSON that is encoded for a program.
pub(super) struct JsonArgument<'a>(pub(super) &'a Value);

impl Serialize for JsonArgument<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(items) => serializer.collect_seq(items.iter().map(JsonArgument)),
            Value::Object(fields) => match form_of(fields) {
                Some((name, content, needs)) => serialize_form(name, content, serializer)
                    .unwrap_or_else(|| {
                        Err(S::Error::custom(format!("`{name}` needs {needs}, found {content}")))
                    }),
                None => {
                    serializer.collect_map(fields.iter().map(|(name, it)| (name, JsonArgument(it))))
                }
            },
            plain => plain.serialize(serializer),
        }
    }
}

/// Writes the value for which a form stands. Returns `None` if its content is invalid.
fn serialize_form<S: Serializer>(
    name: &str,
    content: &Value,
    serializer: S,
) -> Option<Result<S::Ok, S::Error>> {
    let bytes = |hex: &Value| HEXLOWER_PERMISSIVE.decode(hex.as_str()?.as_bytes()).ok();
    Some(match name {
        "$bytes" => serializer.serialize_bytes(&bytes(content)?),
        "$node" => serializer.serialize_bytes(content.as_str()?.parse::<NodeId>().ok()?.as_bytes()),
        "$int128" => serializer.serialize_u128(parse_int128(content.as_str()?)?),
        "$float" => serializer.serialize_f64(content.as_str()?.parse().ok()?),
        "$map" => {
            let entries = content.as_array()?.iter().map(pair);
            let entries = entries.collect::<Option<Vec<_>>>()?.into_iter();
            serializer.collect_map(entries.map(|(key, it)| (JsonArgument(key), JsonArgument(it))))
        }
        _ => {
            let (kind, hex) = pair(content)?;
            let (kind, bytes) = (i8::try_from(kind.as_i64()?).ok()?, bytes(hex)?);
            serializer.serialize_newtype_struct(EXTENSION, &(kind, Bytes::from(bytes)))
        }
    })
}

fn pair(value: &Value) -> Option<(&Value, &Value)> {
    let [first, second] = value.as_array()?.as_slice() else { return None };
    Some((first, second))
}

impl<'de> Deserialize<'de> for ExactValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ExactVisitor).map(Self)
    }
}

struct ExactVisitor;

impl<'de> Visitor<'de> for ExactVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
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

    /// Bytes have no type. So each form is only a guess that is easier to read, and stands for the same bytes.
    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<Value, E> {
        let number = value.try_into().ok().map(i128::from_be_bytes);
        if let Some(number) = number.filter(|number| number.unsigned_abs() >> 96 == 0) {
            return Ok(json!({ "$int128": number.to_string() }));
        }
        Ok(match value.try_into().ok().and_then(|bytes| NodeId::from_bytes(bytes).ok()) {
            Some(node) => json!({ "$node": node.to_string() }),
            None => json!({ "$bytes": HEXLOWER.encode(value) }),
        })
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, extension: D) -> Result<Value, D::Error> {
        let (kind, bytes) = <(i8, Bytes)>::deserialize(extension)?;
        Ok(json!({ "$ext": [kind, HEXLOWER.encode(&bytes)] }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(ExactValue(item)) = all.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut all: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some((ExactValue(key), ExactValue(value))) = all.next_entry()? {
            entries.push((key, value));
        }
        let names = entries.iter().filter_map(|(key, _)| Some((key.as_str()?.into(), Value::Null)));
        let mut fields: Map<String, Value> = names.collect();
        if fields.len() < entries.len() || form_of(&fields).is_some() {
            let pairs = entries.into_iter().map(|(key, value)| Value::Array(vec![key, value]));
            return Ok(json!({ "$map": pairs.collect::<Value>() }));
        }
        let named = |(key, value): (Value, _)| Some((key.as_str()?.to_owned(), value));
        fields.extend(entries.into_iter().filter_map(named));
        Ok(fields.into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    use bytes::Bytes;
    use macula_core::identity::Keypair;
    use macula_core::wire::{decode, encode};
    use serde_json::json;

    use super::ExactValue;

    fn put_back(stored: &[u8]) -> Bytes {
        let text = decode::<ExactValue>(stored).unwrap().0.to_string();
        ExactValue::check_integers(text.as_bytes()).unwrap();
        encode(&ExactValue(serde_json::from_str(&text).unwrap())).unwrap()
    }

    #[test]
    fn printed_value_is_put_back_unchanged() {
        let bytes = (Bytes::from_static(&[1, 2, 0xff]), Keypair::from_seed([7; 32]).node_id());
        let numbers = (7_u128, -7_i128, u128::MAX, 1_u128 << 100, u64::MAX, i64::MIN);
        let floats = (1.0, -0.0, f64::NAN, f64::NEG_INFINITY, 1e300, 0.1 + 0.2);
        let maps = (BTreeMap::from([(1, 2)]), BTreeMap::from([("$bytes", "00")]));
        let stored = encode(&(bytes, numbers, floats, maps, IpAddr::from([10, 0, 0, 1]))).unwrap();
        assert_eq!(put_back(&stored), stored);
        let extension = [0xd5, 0xff, 1, 2];
        assert_eq!(put_back(&extension), extension[..]);
    }

    #[test]
    fn invalid_form_is_refused_with_what_it_needs() {
        let refused = encode(&ExactValue(json!({ "$int128": 7 }))).unwrap_err().to_string();
        assert!(refused.contains("`$int128` needs a text"), "{refused}");
    }

    #[test]
    fn integer_above_64_bits_is_refused_with_its_exact_form() {
        let error = ExactValue::check_integers(br#"{"a\\": [18446744073709551616]}"#).unwrap_err();
        assert!(error.contains(r#"{"$int128": "18446744073709551616"}"#), "{error}");
        assert!(ExactValue::check_integers(b"-9223372036854775809").is_err());
        for fits in [
            "[18446744073709551615, -9223372036854775808]",
            "[18446744073709551616.0, 0.18446744073709551616, 18446744073709551616e-3]",
            r#""a \" 18446744073709551616""#,
        ] {
            assert_eq!(ExactValue::check_integers(fits.as_bytes()), Ok(()), "{fits}");
        }
    }
}
