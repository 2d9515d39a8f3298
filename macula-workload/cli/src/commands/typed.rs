//! Values that programs store with a type: MessagePack, which the commands show as JSON.
//!
//! A node reports bytes that are not text in hexadecimal, in a field such as `value_hex`. If these bytes are exactly
//! one MessagePack value, the commands add the field `value_json`.

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use macula_core::escape;
use macula_core::wire::{self, Limits, from_body};
use macula_workload::admin::{AnyValue, ExactValue};
use serde_json::Value;

use super::{CommandFailure, argument};

/// Field with a value in hexadecimal.
const HEX: &str = "value_hex";

/// Field that [`add_json`] adds.
pub(super) const JSON: &str = "value_json";

/// Decodes the MessagePack value of a program for people. Returns `None` if the bytes are something else.
fn decode(bytes: &[u8]) -> Option<Value> {
    from_body::<AnyValue>(bytes, &Limits::for_body(bytes.len())).ok().map(|any| any.0)
}

/// Decodes the MessagePack value of a program, so that [`encode`] gives the same value again.
pub(super) fn decode_exactly(bytes: &[u8]) -> Option<Value> {
    from_body::<ExactValue>(bytes, &Limits::for_body(bytes.len())).ok().map(|exact| exact.0)
}

/// Encodes an argument that is JSON as MessagePack, as programs store and send their values.
pub(super) fn encode(json: &str) -> Result<Vec<u8>, CommandFailure> {
    let value = argument::json(json)?;
    let bytes = wire::encode(&ExactValue(value));
    Ok(bytes.map_err(|error| CommandFailure::Usage(error.into()))?.into())
}

/// Returns the fields `value` and `value_hex` of a request.
pub(super) fn value_fields(value: Vec<u8>) -> (String, Option<String>) {
    match String::from_utf8(value) {
        Ok(text) => (text, None),
        Err(binary) => (String::new(), Some(HEXLOWER.encode(binary.as_bytes()))),
    }
}

/// Returns the bytes of the value of a key or a message.
pub(super) fn bytes_of(item: &Value) -> Vec<u8> {
    let of = |name: &str| item.get(name).and_then(Value::as_str);
    match (of("value"), of(HEX)) {
        (None, Some(hex)) => HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).unwrap_or_default(),
        (value, _) => value.unwrap_or_default().into(),
    }
}

/// Returns JSON as one line, which stays valid when it is printed.
pub(super) fn line(value: &Value) -> String {
    escape::json(&value.to_string()).into_owned()
}

/// Adds the JSON of all typed values to a response.
pub(super) fn add_json(response: &mut Value) {
    match response {
        Value::Array(all) => all.iter_mut().for_each(add_json),
        Value::Object(fields) => {
            let is_text = fields.get("value").is_some_and(Value::is_string);
            let hex = if is_text { None } else { fields.get(HEX).and_then(Value::as_str) };
            let bytes = hex.and_then(|hex| HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok());
            if let Some(value) = bytes.and_then(|bytes| decode(&bytes)) {
                fields.entry(JSON).or_insert(value);
            }

            let own = fields.iter_mut().filter(|(name, _)| *name != JSON);
            own.for_each(|(_, value)| add_json(value));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::Keypair;
    use macula_core::wire::{Limits, from_body};
    use macula_workload::NodeId;
    use serde::Serialize;
    use serde_json::json;

    use super::{CommandFailure, add_json, argument, decode, encode};

    #[derive(Serialize)]
    enum State {
        Queued,
        On(NodeId),
    }

    #[derive(Serialize)]
    struct Job {
        work: String,
        states: Vec<State>,
        code: Option<i32>,
    }

    fn stored(value: &impl Serialize) -> Vec<u8> {
        rmp_serde::to_vec_named(value).unwrap()
    }

    #[test]
    fn json_argument_without_quotes_gets_hint() {
        assert_eq!(argument::json("[1, true]").unwrap(), json!([1, true]));
        let hint = |text| match argument::json(text) {
            Err(CommandFailure::Usage(error)) => error.to_string().contains("needs quotes"),
            _ => panic!("{text} was accepted"),
        };
        assert!(hint("dark") && !hint("{"));
    }

    #[test]
    fn integer_above_64_bits_needs_its_exact_form() {
        assert!(matches!(argument::json("[18446744073709551616]"), Err(CommandFailure::Usage(_))));
        assert!(matches!(encode("18446744073709551616"), Err(CommandFailure::Usage(_))));
        for exact in [
            r#"{"$bytes": "00000000000000010000000000000000"}"#,
            r#"{"$int128": "18446744073709551616"}"#,
        ] {
            assert_eq!(encode(exact).unwrap(), stored(&(1_u128 << 64)));
        }
    }

    #[test]
    fn typed_value_is_decoded_to_json_with_node_ids() {
        let node = Keypair::from_seed([7; 32]).node_id();
        let states = vec![State::Queued, State::On(node)];
        let job = stored(&Job { work: "resize".to_owned(), states, code: Some(-1) });
        let expected = json!({
            "work": "resize", "states": ["Queued", { "On": node.to_string() }], "code": -1,
        });
        assert_eq!(decode(&job), Some(expected));
        assert_eq!(decode(&stored(&(1, true, 0.5))), Some(json!([1, true, 0.5])));
        let numbers = (7_u128, -7_i128, u128::from(u64::MAX), 1_u128 << 64);
        let expected = json!([7, -7, u64::MAX, "00000000000000010000000000000000"]);
        assert_eq!(decode(&stored(&numbers)), Some(expected));
    }

    #[test]
    fn json_is_stored_as_program_reads_it() {
        let read = |json: &str| encode(json).unwrap();
        let limits = Limits::for_body(8);
        assert_eq!(from_body::<f64>(&read("22"), &limits).unwrap(), 22.0);
        assert_eq!(from_body::<u32>(&read("9"), &limits).unwrap(), 9);
        assert_eq!(read("\"north\""), stored(&"north"));
        let node = Keypair::from_seed([7; 32]).node_id();
        let id = read(&format!("\"{node}\""));
        assert_eq!(from_body::<NodeId>(&id, &Limits::for_body(id.len())).unwrap(), node);
        assert_eq!(decode(&read(r#"{ "code": -1 }"#)), Some(json!({ "code": -1 })));
        assert!(encode("north").is_err());
    }

    #[test]
    fn bytes_that_are_no_typed_value_stay_in_hexadecimal() {
        assert_eq!(decode(b""), None);
        assert_eq!(decode(b"two words"), None);
        assert_eq!(decode(&[0xff, 0xd8, 0xff, 0xe0]), None);
        let mut response =
            json!({ "items": [{ "value_hex": "82a161" }, { "value_hex": "93010203" }] });
        add_json(&mut response);
        let expected = json!({ "items": [
            { "value_hex": "82a161" }, { "value_hex": "93010203", "value_json": [1, 2, 3] },
        ] });
        assert_eq!(response, expected);
    }
}
