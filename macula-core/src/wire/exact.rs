//! Adapter of a serde reader that refuses to read a value as another one.
//!
//! `rmp-serde` reads -1 as the greatest `u128`, the first bytes of a blob as a struct, and rounds integers to floats. After
//! the change of a stored type, a program would continue with such values.

use std::fmt::{self, Display};

use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, Expected, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};
use serde::forward_to_deserialize_any;

use super::map_key::{CheckedKey, forward_values};
use super::stack;

/// Reader, visitor, seed or access that passes the checks on to all nested values.
pub(super) struct Exact<T>(pub(super) T);

macro_rules! forward_requests {
    ($($method:ident($($argument:ident: $type:ty),*) => $inner:ident($($passed:ident),*);)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.0.$inner($($passed,)* Exact(visitor))
        }
    )*};
}

macro_rules! request_numbers {
    ($($($method:ident)* => $width:ident;)*) => {$($(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.0.deserialize_any(NumberVisitor(visitor, NumberWidth::$width))
        }
    )*)*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Exact<D> {
    type Error = D::Error;

    forward_requests! {
        deserialize_any() => deserialize_any();
        deserialize_option() => deserialize_option();
        deserialize_seq() => deserialize_seq();
        deserialize_tuple(len: usize) => deserialize_tuple(len);
        deserialize_unit_struct(name: &'static str) => deserialize_unit_struct(name);
        deserialize_newtype_struct(name: &'static str) => deserialize_newtype_struct(name);
        deserialize_tuple_struct(name: &'static str, len: usize) => deserialize_tuple_struct(name, len);
        deserialize_enum(name: &'static str, all: &'static [&'static str]) => deserialize_enum(name, all);
    }

    request_numbers! {
        deserialize_u8 deserialize_i8 => Integer8;
        deserialize_u16 deserialize_i16 => Integer16;
        deserialize_u32 deserialize_i32 => Integer32;
        deserialize_f32 => Float32;
        deserialize_f64 => Float64;
    }

    // So a struct gets a blob as a blob, and not as a sequence of fields.
    forward_to_deserialize_any! {
        bool u64 i64 char str string bytes byte_buf unit map struct ignored_any
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        match self.0.deserialize_any(NameVisitor(&visitor))? {
            Name::Text(text) => visitor.visit_borrowed_str(text),
            Name::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Name::Index(index) => visitor.visit_u64(index),
            Name::Signed(number) => visitor.visit_i64(number),
            Name::Float(number) => visitor.visit_f64(number),
            Name::Bool(value) => visitor.visit_bool(value),
            Name::Nil => visitor.visit_unit(),
        }
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        visitor.visit_i128(self.0.deserialize_any(WideInteger { is_signed: true })?)
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let bits = self.0.deserialize_any(WideInteger { is_signed: false })?.to_be_bytes();
        visitor.visit_u128(u128::from_be_bytes(bits))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Exact<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    // The defaults of the other methods call these.
    forward_values! {
        visit_unit(); visit_none(); visit_bool(value: bool);
        visit_u64(value: u64); visit_i64(value: i64); visit_f64(value: f64);
        visit_str(value: &str); visit_borrowed_str(value: &'de str);
        visit_bytes(value: &[u8]); visit_borrowed_bytes(value: &'de [u8]);
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Exact(from))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(Exact(from))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<V::Value, A::Error> {
        stack::check()?;
        let value = self.0.visit_seq(Exact(&mut elements))?;
        match elements.size_hint() {
            Some(left @ 1..) => Err(de::Error::custom(format_args!("{left} elements too many"))),
            _ => Ok(value),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        stack::check()?;
        self.0.visit_map(Exact(entries))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        stack::check()?;
        self.0.visit_enum(Exact(variant))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Exact<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Exact(from))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Exact<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(Exact(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Exact<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(Exact(CheckedKey(seed)))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Exact(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for Exact<A> {
    type Error = A::Error;
    type Variant = Exact<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        self.0.variant_seed(Exact(seed)).map(|(name, variant)| (name, Exact(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Exact<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(Exact(seed))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        self.0.tuple_variant(len, Exact(visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.0.newtype_variant_seed(StructSeed(visitor))
    }
}

/// Seed for the fields of a struct variant, which gets a blob as a blob.
struct StructSeed<V>(V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for StructSeed<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<V::Value, D::Error> {
        from.deserialize_any(Exact(self.0))
    }
}

/// Name of a field or a variant. The keys of a flattened map can be any scalar.
enum Name<'de> {
    Text(&'de str),
    Bytes(&'de [u8]),
    Index(u64),
    Signed(i64),
    Float(f64),
    Bool(bool),
    Nil,
}

/// Visitor for all names. The reader is compiled again for each type of visitor, and each struct and enum has its own.
struct NameVisitor<'a>(&'a dyn Expected);

macro_rules! visit_names {
    ($($method:ident($($value:ident: $type:ty)?) => $variant:ident;)*) => {$(
        fn $method<E>(self $(, $value: $type)?) -> Result<Name<'de>, E> {
            Ok(Name::$variant $(($value))?)
        }
    )*};
}

impl<'de> Visitor<'de> for NameVisitor<'_> {
    type Value = Name<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Expected::fmt(self.0, f)
    }

    // Bodies are read from a slice, so all strings and blobs are borrowed.
    visit_names! {
        visit_borrowed_str(text: &'de str) => Text;
        visit_borrowed_bytes(bytes: &'de [u8]) => Bytes;
        visit_u64(index: u64) => Index;
        visit_i64(number: i64) => Signed;
        visit_f64(number: f64) => Float;
        visit_bool(value: bool) => Bool;
        visit_unit() => Nil;
    }
}

/// Kind of number that a visitor has requested.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NumberWidth {
    Integer8,
    Integer16,
    Integer32,
    Float32,
    Float64,
}

impl NumberWidth {
    /// Returns true if this is a float that cannot hold an integer of this magnitude.
    const fn rounds(self, magnitude: u64) -> bool {
        let digits = match self {
            Self::Float32 => f32::MANTISSA_DIGITS,
            Self::Float64 => f64::MANTISSA_DIGITS,
            Self::Integer8 | Self::Integer16 | Self::Integer32 => return false,
        };

        // The mantissa has to hold all bits from the highest set one to the lowest set one.
        magnitude.leading_zeros() + magnitude.trailing_zeros() + digits < u64::BITS
    }
}

/// Passes a number on in the requested width, since a handwritten visitor may accept no other one. Other values pass
/// unchanged.
struct NumberVisitor<V>(V, NumberWidth);

macro_rules! narrow_integers {
    ($($method:ident($type:ty, $magnitude:expr) => $bits8:ident $bits16:ident $bits32:ident;)*) => {$(
        fn $method<E: de::Error>(self, number: $type) -> Result<V::Value, E> {
            match self.1 {
                NumberWidth::Integer8 if let Ok(narrow) = number.try_into() => self.0.$bits8(narrow),
                NumberWidth::Integer16 if let Ok(narrow) = number.try_into() => self.0.$bits16(narrow),
                NumberWidth::Integer32 if let Ok(narrow) = number.try_into() => self.0.$bits32(narrow),
                width if width.rounds($magnitude(number)) => Err(misread(number, "this float")),
                _ => self.0.$method(number),
            }
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for NumberVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    narrow_integers! {
        visit_u64(u64, std::convert::identity) => visit_u8 visit_u16 visit_u32;
        visit_i64(i64, i64::unsigned_abs) => visit_i8 visit_i16 visit_i32;
    }

    forward_values! {
        visit_unit(); visit_bool(value: bool); visit_f32(value: f32);
        visit_str(value: &str); visit_borrowed_str(value: &'de str);
        visit_bytes(value: &[u8]); visit_borrowed_bytes(value: &'de [u8]);
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<V::Value, E> {
        if self.1 == NumberWidth::Float32 && number.is_finite() && number.abs() > f32::MAX.into() {
            return Err(misread(format_args!("{number:e}"), "this float"));
        }
        self.0.visit_f64(number)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        Exact(self.0).visit_seq(elements)
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        Exact(self.0).visit_map(entries)
    }
}

/// Visitor for the bits of an integer of 128 bits, which is encoded as a blob.
struct WideInteger {
    is_signed: bool,
}

impl Visitor<'_> for WideInteger {
    type Value = i128;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of 128 bits")
    }

    fn visit_u64<E>(self, number: u64) -> Result<i128, E> {
        Ok(number.into())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<i128, E> {
        let fits = self.is_signed || number >= 0;
        if fits { Ok(number.into()) } else { Err(misread(number, "a u128")) }
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<i128, E> {
        let bits = bytes.try_into().map_err(|_slice| E::invalid_length(bytes.len(), &self))?;
        Ok(i128::from_be_bytes(bits))
    }
}

#[cold]
fn misread<E: de::Error>(found: impl Display, expected: &str) -> E {
    E::custom(format_args!("cannot read {found} as {expected} without a change"))
}

#[cfg(test)]
mod tests;
