//! CRDT values as JSON.

use data_encoding::HEXLOWER;
use macula_core::wire::decode;
use macula_platform::crdt::kind::Kind;
use macula_platform::crdt::limits::UpdateRefused;
use macula_platform::crdt::types::{
    DwFlag, EwFlag, GCounter, GSet, LwwElementSet, LwwRegister, MvRegister, OrMap, OrSet, PnCounter,
};
use macula_platform::crdt::{Crdt, Crdts, Error, UpdateFailure};
use serde_json::{Map, Value, json};

use crate::admin::json_value::ExactValue;

/// Conversion of a CRDT to JSON.
trait ToJson: Crdt {
    fn to_json(&self) -> Value;
}

/// Converts a value or element to JSON: decoded from `MessagePack`, else as text, else in
/// hexadecimal.
fn decode_element(bytes: &[u8]) -> Value {
    match (decode(bytes), std::str::from_utf8(bytes)) {
        (Ok(ExactValue(value)), _) => value,
        (_, Ok(text)) => text.into(),
        (_, Err(_no_text)) => json!({ "hex": HEXLOWER.encode(bytes) }),
    }
}

fn list<'a>(all: impl Iterator<Item = &'a std::sync::Arc<[u8]>>) -> Value {
    all.map(|bytes| decode_element(bytes)).collect()
}

/// A number, or its digits if it is too large for readers of JSON.
fn number(value: impl TryInto<i64> + ToString + Copy) -> Value {
    value.try_into().map_or_else(|_large| value.to_string().into(), Value::from)
}

macro_rules! to_json {
    ($($($kind:ty),+ => |$state:ident| $json:expr;)*) => {$($(
        impl ToJson for $kind {
            fn to_json(&self) -> Value {
                let $state = self;
                $json
            }
        }
    )+)*};
}

to_json! {
    LwwRegister => |register| register.get().map_or(Value::Null, |bytes| decode_element(bytes));
    MvRegister => |register| list(register.values());
    GCounter, PnCounter => |counter| number(counter.value());
    GSet, OrSet, LwwElementSet => |set| list(set.iter());
    EwFlag, DwFlag => |flag| flag.is_enabled().into();
}

impl<V: ToJson> ToJson for OrMap<V> {
    fn to_json(&self) -> Value {
        let entry = |(key, value): (&std::sync::Arc<[u8]>, &V)| {
            let name = match decode_element(key) {
                Value::String(name) => name,
                other => other.to_string(),
            };
            (name, value.to_json())
        };
        Value::Object(self.iter().map(entry).collect::<Map<_, _>>())
    }
}

async fn read<C: ToJson>(crdts: &Crdts, key: &str) -> Result<Option<Value>, Error> {
    let to_json = |state: &C| (!state.is_bottom()).then(|| state.to_json());
    match crdts.key::<C, ()>(key).read(to_json).await {
        // The type of the key has changed since.
        Err(Error::Failed(UpdateFailure::Refused(UpdateRefused::OtherKind { .. }))) => Ok(None),
        read => read,
    }
}

/// Returns the local value of a key of a type, or `None` if the key is gone or the type is not a
/// built-in one.
pub(super) async fn value_of(
    crdts: &Crdts,
    key: &str,
    kind: &Kind,
) -> Result<Option<Value>, Error> {
    macro_rules! read_as {
        ($($kind:ty),*) => {
            match kind {
                $(
                    kind if *kind == <$kind>::kind() => read::<$kind>(crdts, key).await,
                    kind if *kind == OrMap::<$kind>::kind() => read::<OrMap<$kind>>(crdts, key).await,
                )*
                _ => Ok(None),
            }
        };
    }
    read_as!(
        LwwRegister,
        MvRegister,
        GCounter,
        PnCounter,
        GSet,
        OrSet,
        LwwElementSet,
        EwFlag,
        DwFlag
    )
}

#[cfg(test)]
mod tests {
    use super::decode_element;
    use serde_json::json;

    #[test]
    fn crdt_value_is_shown_for_any_encoding() {
        let packed = |value: serde_json::Value| rmp_serde::to_vec_named(&value).unwrap();
        for value in [json!("ada"), json!(7), json!({ "name": "ada", "age": [1, null] })] {
            assert_eq!(decode_element(&packed(value.clone())), value);
        }
        assert_eq!(decode_element(b"raw text"), json!("raw text"));
        assert_eq!(decode_element(&[0xff, 0xfe, 0xc1]), json!({ "hex": "fffec1" }));
    }
}
