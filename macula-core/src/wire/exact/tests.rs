//! The adapter changes no result of `rmp-serde` that is exact.

use std::collections::BTreeMap;
use std::fmt::Debug;

use proptest::prelude::*;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::Exact;
use crate::wire::{BodyError, decode};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Shape {
    Unit,
    Newtype(Option<u16>),
    Tuple(i8, String),
    Struct { side: f32, rest: Vec<Self> },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Marker;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "_ExtStruct")]
struct Extension((i8, ByteBuf));

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Fields {
    shapes: Vec<Shape>,
    digest: [u8; 4],
    bytes: Vec<u8>,
    blob: ByteBuf,
    marker: Marker,
    letter: char,
    wide: (u128, i128),
    by_name: BTreeMap<String, Option<bool>>,
}

#[expect(clippy::disallowed_methods, reason = "the reference")]
fn agree<T: DeserializeOwned + Debug>(bytes: &[u8]) {
    let ours = T::deserialize(Exact(&mut rmp_serde::Deserializer::from_read_ref(bytes)));
    let theirs: Result<T, _> = rmp_serde::from_slice(bytes);
    let refusals = ["without a change", "elements too many", "invalid type: byte array"];
    if ours.as_ref().is_err_and(|error| refusals.iter().any(|why| error.to_string().contains(why)))
    {
        // The test `number_is_not_read_as_another_one` has these cases.
        return;
    }
    // As text, because a NaN does not equal itself.
    let [a, b] = [ours.as_ref().ok(), theirs.as_ref().ok()].map(|value| format!("{value:?}"));
    assert_eq!(a, b, "{bytes:x?}: {ours:?}, {theirs:?}");
}

fn agree_on_each_type(bytes: &[u8]) {
    agree::<Fields>(bytes);
    agree::<Shape>(bytes);
    agree::<Vec<Shape>>(bytes);
    agree::<Option<Extension>>(bytes);
    agree::<Vec<Option<u8>>>(bytes);
    agree::<[u8; 4]>(bytes);
    agree::<(Marker, i64, f64)>(bytes);
    agree::<BTreeMap<u8, IgnoredAny>>(bytes);
    agree::<ByteBuf>(bytes);
    agree::<String>(bytes);
    agree::<i128>(bytes);
    agree::<u128>(bytes);
    agree::<Option<()>>(bytes);
    agree::<f32>(bytes);
}

fn fields() -> Fields {
    Fields {
        shapes: vec![
            Shape::Unit,
            Shape::Newtype(None),
            Shape::Newtype(Some(300)),
            Shape::Tuple(-5, "text".to_owned()),
            Shape::Struct { side: 0.5, rest: vec![Shape::Unit] },
        ],
        digest: [1, 2, 3, 200],
        bytes: vec![7; 20],
        blob: ByteBuf::from(vec![0xff; 300]),
        marker: Marker,
        letter: 'é',
        wide: (u128::MAX, -1),
        by_name: [("a".to_owned(), Some(true)), ("b".repeat(40), None)].into(),
    }
}

#[test]
fn keys_of_flattened_map_can_be_any_scalar() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Flattened<K: Ord> {
        #[serde(flatten)]
        rest: BTreeMap<K, u8>,
    }
    fn round_trip<K: Ord + Debug + Serialize + DeserializeOwned>(key: K) {
        let rest = BTreeMap::from([(key, 7)]);
        let bytes = rmp_serde::to_vec(&rest).unwrap();
        assert_eq!(decode::<Flattened<K>>(&bytes).unwrap(), Flattened { rest });
    }

    round_trip("text".to_owned());
    round_trip(ByteBuf::from([0xff]));
    round_trip(300_u64);
    round_trip(-5_i64);
    round_trip(true);
    round_trip(());
}

#[test]
fn deserializer_reads_what_rmp_serde_writes() {
    for bytes in
        [rmp_serde::to_vec_named(&fields()).unwrap(), rmp_serde::to_vec(&fields()).unwrap()]
    {
        assert_eq!(decode::<Fields>(&bytes).unwrap(), fields());
        agree::<IgnoredAny>(&bytes);
    }
    for len in [0, 1, 3, 16, 300, 70_000] {
        let extension = Extension((-3, ByteBuf::from(vec![9; len])));
        let bytes = rmp_serde::to_vec(&(&extension, "next")).unwrap();
        agree::<(Extension, String)>(&bytes);
        agree::<(IgnoredAny, String)>(&bytes);
        let (read, next): (Extension, String) = decode(&bytes).unwrap();
        assert_eq!((read, next.as_str()), (extension, "next"));
    }
}

#[test]
fn deserializer_refuses_deep_nesting() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Nested(Vec<Self>);
    let nested = |depth: usize| {
        let bytes = [vec![0x91; depth - 1], vec![0x90]].concat();
        decode::<Nested>(&bytes).map(drop)
    };
    nested(1_000).unwrap();
    nested(100_000).unwrap_err();

    #[derive(Debug, Deserialize)]
    enum Formula {
        Not(Box<Self>),
        True,
    }
    let nested = |depth: usize| {
        let bytes = [b"\x81\xa3Not".repeat(depth), b"\xa4True".to_vec()].concat();
        let mut read = decode::<Formula>(&bytes)?;
        // Without recursion.
        while let Formula::Not(inner) = read {
            read = *inner;
        }
        Ok::<_, BodyError>(())
    };
    nested(1_000).unwrap();
    nested(100_000).unwrap_err();
}

proptest! {
    #[test]
    fn deserializer_agrees_with_rmp_serde(
        noise in proptest::collection::vec(any::<u8>(), 0..24),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        len in any::<prop::sample::Index>(),
    ) {
        agree_on_each_type(&noise);
        let mut bytes = rmp_serde::to_vec_named(&fields()).unwrap();
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        agree_on_each_type(&bytes);
        bytes.truncate(len.index(bytes.len()));
        agree_on_each_type(&bytes);
    }
}

#[test]
fn visitor_gets_number_in_requested_width() {
    use serde::Deserializer as _;

    /// Visitor that accepts one width of each kind of number.
    struct Narrow;

    impl serde::de::Visitor<'_> for Narrow {
        type Value = f64;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a narrow number")
        }

        fn visit_u8<E>(self, number: u8) -> Result<f64, E> {
            Ok(number.into())
        }

        fn visit_i16<E>(self, number: i16) -> Result<f64, E> {
            Ok(number.into())
        }

        fn visit_unit<E>(self) -> Result<f64, E> {
            Ok(0.0)
        }

        fn visit_f32<E>(self, number: f32) -> Result<f64, E> {
            Ok(number.into())
        }
    }

    let bytes = rmp_serde::to_vec(&(200_u8, -300_i16, 1.5_f32, (), 256_u16)).unwrap();
    #[expect(clippy::disallowed_methods, reason = "the test reads several values")]
    let mut from = rmp_serde::Deserializer::from_read_ref(&bytes[1..]);
    let read = [
        Exact(&mut from).deserialize_u8(Narrow),
        Exact(&mut from).deserialize_i16(Narrow),
        Exact(&mut from).deserialize_f32(Narrow),
        Exact(&mut from).deserialize_f64(Narrow),
    ];
    assert_eq!(read.map(Result::unwrap), [200.0, -300.0, 1.5, 0.0]);
    assert!(Exact(&mut from).deserialize_u8(Narrow).is_err());
}

#[test]
fn checks_reach_nested_values() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Nested<T> {
        Newtype(Option<T>),
        Tuple(u8, Vec<T>),
        Struct { by_name: BTreeMap<u8, T> },
    }
    for (number, is_read) in [(1, true), (-1, false)] {
        let by_name = [(0, number)].into();
        for value in [
            Nested::Newtype(Some(number)),
            Nested::Tuple(0, vec![number]),
            Nested::Struct { by_name },
        ] {
            let bytes = rmp_serde::to_vec_named(&value).unwrap();
            assert_eq!(decode::<Nested<u128>>(&bytes).is_ok(), is_read, "{value:?}");
        }
    }
}

#[test]
fn blob_is_not_read_as_struct_variant() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Changed {
        Point { x: u8, y: u8 },
    }
    // A map from the name of the variant to a blob of two bytes.
    assert!(decode::<Changed>(b"\x81\xa5Point\xc4\x02\x01\x02").is_err());
    let point = Changed::Point { x: 1, y: 2 };
    for bytes in [rmp_serde::to_vec(&point), rmp_serde::to_vec_named(&point)] {
        assert_eq!(decode::<Changed>(&bytes.unwrap()).unwrap(), point);
    }
}

#[test]
fn adapter_names_expectation_of_its_visitor() {
    let expected = |visitor: &dyn serde::de::Expected| visitor.to_string();
    assert_eq!(expected(&Exact(IgnoredAny)), expected(&IgnoredAny));
}
