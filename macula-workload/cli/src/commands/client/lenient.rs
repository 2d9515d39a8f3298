//! Reader of the typed responses of nodes of any release.
//!
//! A field that the JSON lacks, or has with another type, is zero, false or empty. Unknown fields are skipped. So no
//! response needs `#[serde(default)]`, which would put defaults into the OpenAPI document.

use anyhow::Context as _;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Value};

/// Reads the fields of a response or of an event. The type has neither flattened fields nor aliases.
pub(in crate::commands) fn read<T: DeserializeOwned>(json: &Value) -> anyhow::Result<T> {
    T::deserialize(LenientJson(json)).context("invalid response from the node")
}

struct LenientJson<'a>(&'a Value);

impl<'de> IntoDeserializer<'de, Error> for LenientJson<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for LenientJson<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.0.as_bool().unwrap_or_default())
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_u64(visitor)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.0.as_u64().unwrap_or_default())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0.as_str().unwrap_or_default())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = self.0.as_array().into_iter().flatten();
        visitor.visit_seq(SeqDeserializer::new(items.map(Self)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let entries = self.0.as_object().into_iter().flatten();
        visitor.visit_map(MapDeserializer::new(
            entries.map(|(key, value)| (key.as_str(), Self(value))),
        ))
    }

    /// Passes the fields in their order, so the code that matches their names is not compiled.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let values = fields.iter().map(|name| Self(self.0.get(name).unwrap_or(&Value::Null)));
        visitor.visit_seq(SeqDeserializer::new(values))
    }

    /// An enum has no empty value, so its field is required.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u16 u32 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct
        identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use macula_workload::admin::op::entity::EntityKindList;
    use macula_workload::admin::op::mesh::PeerList;
    use macula_workload::admin::op::tree::DrainResult;
    use serde_json::json;

    use super::read;

    #[test]
    fn response_is_read_with_missing_unknown_and_mistyped_fields() {
        let peer = json!({ "life": 7, "node_name": "one", "addresses": ["[::1]:7"], "role": 1 });
        let list: PeerList = read(&json!({ "later": true, "peers": [peer] })).unwrap();
        assert_eq!((list.known, list.relayed_nodes, list.nat.as_str()), (None, 0, ""));
        let peer = &list.peers[0];
        assert_eq!((peer.incarnation, peer.node_name.as_deref()), (7, Some("one")));
        assert_eq!((peer.addresses[0].port(), peer.role.as_str()), (7, ""));
        let kinds: EntityKindList = read(&json!({ "moves": [{}] })).unwrap();
        assert_eq!(kinds.moves[0].shard, 0);
        let drained: DrainResult = read(&json!({ "holds": { "http": 2 } })).unwrap();
        assert_eq!(drained.holds, [("http".into(), 2)].into());
    }
}
