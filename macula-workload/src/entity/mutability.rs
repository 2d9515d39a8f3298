//! Search for stored parts of a state that a handler can change through `&self`, such as a `Mutex`.
//!
//! No trait tells whether a type has such parts. But serde shows a serializer the type of each field, so this one reads the
//! names of those types. It writes nothing, and visits only the first elements of each list or map.

use std::any::type_name;
use std::fmt::Display;

use serde::ser::{self, Serialize, Serializer};

/// Parts of the names of types with interior mutability. A wrong match only makes reads as slow as other requests.
const MUTABLE_TYPES: [&str; 6] =
    ["Mutex<", "Lock<", "Cell<", "::Atomic", "dashmap::", "arc_swap::"];

/// Name of the type in which serde wraps a field with `with` or `serialize_with`.
const FIELD_WRAPPER: &str = "__SerializeWith";

/// Number of elements that are visited in each list or map.
const ELEMENTS_MAX: usize = 2;

/// Returns true if a shared reference may be enough to change the encoding of a value.
pub(super) fn has_interior_mutability<T: Serialize>(value: &T) -> bool {
    visit(value).is_err()
}

fn visit<T: Serialize + ?Sized>(value: &T) -> ProbeResult {
    if is_mutable(type_name::<T>()) {
        return Err(MayBeMutable);
    }
    value.serialize(MutabilityProbe { is_type_hidden: type_name::<T>().contains(FIELD_WRAPPER) })
}

fn is_mutable(name: &str) -> bool {
    MUTABLE_TYPES.iter().any(|part| name.contains(part))
}

type ProbeResult<T = ()> = Result<T, MayBeMutable>;

/// End of a search: at a mutable type, or at a value that cannot be serialized.
#[derive(Debug, thiserror::Error)]
#[error("the value may have interior mutability")]
struct MayBeMutable;

impl ser::Error for MayBeMutable {
    fn custom<T: Display>(_: T) -> Self {
        Self
    }
}

struct MutabilityProbe {
    /// True if a function serializes the value. Such a value counts as mutable, unless it is plain bytes.
    is_type_hidden: bool,
}

impl MutabilityProbe {
    const fn check_type(&self) -> ProbeResult {
        if self.is_type_hidden { Err(MayBeMutable) } else { Ok(()) }
    }
}

/// Writes the methods for values without parts.
macro_rules! scalars {
    ($($method:ident($($parameter:ty),*))*) => {$(
        fn $method(self $(, _: $parameter)*) -> ProbeResult {
            self.check_type()
        }
    )*};
}

/// Writes the methods for values with one part.
macro_rules! wrappers {
    ($($method:ident($($parameter:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $(_: $parameter,)* value: &T) -> ProbeResult {
            self.check_type()?;
            visit(value)
        }
    )*};
}

/// Writes the methods that begin a value with several parts.
macro_rules! compounds {
    ($($name:ident: $method:ident($($parameter:ty),*))*) => {$(
        type $name = Self;

        fn $method(self $(, _: $parameter)*) -> ProbeResult<Self> {
            self.check_type()?;
            Ok(self)
        }
    )*};
}

impl Serializer for MutabilityProbe {
    type Ok = ();
    type Error = MayBeMutable;

    scalars! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_bool(bool)
        serialize_char(char) serialize_str(&str)
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    wrappers! {
        serialize_some()
        serialize_newtype_struct(&'static str)
        serialize_newtype_variant(&'static str, u32, &'static str)
    }

    compounds! {
        SerializeSeq: serialize_seq(Option<usize>)
        SerializeMap: serialize_map(Option<usize>)
        SerializeTuple: serialize_tuple(usize)
        SerializeTupleStruct: serialize_tuple_struct(&'static str, usize)
        SerializeTupleVariant: serialize_tuple_variant(&'static str, u32, &'static str, usize)
        SerializeStruct: serialize_struct(&'static str, usize)
        SerializeStructVariant: serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    fn serialize_bytes(self, _: &[u8]) -> ProbeResult {
        Ok(())
    }

    fn collect_seq<I>(self, elements: I) -> ProbeResult
    where
        I: IntoIterator,
        I::Item: Serialize,
    {
        self.check_type()?;
        elements.into_iter().take(ELEMENTS_MAX).try_for_each(|element| visit(&element))
    }

    fn collect_map<K, V, I>(self, entries: I) -> ProbeResult
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        self.collect_seq(entries)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the trait that receives the parts of a value.
macro_rules! parts {
    ($name:ident: $($method:ident($($parameter:ty)?))*) => {
        impl ser::$name for MutabilityProbe {
            type Ok = ();
            type Error = MayBeMutable;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $parameter,)? value: &T) -> ProbeResult {
                visit(value)
            })*

            fn end(self) -> ProbeResult {
                Ok(())
            }
        }
    };
}

parts! { SerializeSeq: serialize_element() }
parts! { SerializeMap: serialize_key() serialize_value() }
parts! { SerializeTuple: serialize_element() }
parts! { SerializeTupleStruct: serialize_field() }
parts! { SerializeTupleVariant: serialize_field() }
parts! { SerializeStruct: serialize_field(&'static str) }
parts! { SerializeStructVariant: serialize_field(&'static str) }
