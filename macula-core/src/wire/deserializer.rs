//! MessagePack reader for serde.
//!
//! `rmp-serde` compiles its whole reader again for each type that a program decodes: an eighth of the
//! code of `macula-infra`. Here only the calls of the visitor are generic. The result is the same, as
//! the test `deserializer_agrees_with_rmp_serde` checks, with three exceptions. A visitor gets a number
//! in the width that it requests or in 64 bits, and not in the encoded width. Enums count as a level. And
//! a value that would be read as another one is an error, such as -1 as a `u128`, or a blob as a struct.

use std::fmt::Display;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess, Unexpected,
    VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

use super::canonical::EXTENSION;

/// Maximum nesting of a value. Each level takes space on the stack.
const DEPTH_MAX: usize = 1024;

/// Error of decoding, as text.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct DecodeError(String);

impl serde::de::Error for DecodeError {
    #[cold]
    fn custom<T: Display>(message: T) -> Self {
        Self(message.to_string())
    }
}

/// A value, or the beginning of one with elements.
#[derive(Clone, Copy)]
enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    /// A text that is not UTF-8, which only types for bytes accept.
    InvalidText(&'de [u8]),
    Bytes(&'de [u8]),
    Array(usize),
    Map(usize),
    Extension,
}

/// Reader of one value after another.
pub(super) struct BodyDeserializer<'de> {
    rest: &'de [u8],
    /// Number of further levels that a value may have.
    depth: usize,
    /// Bytes of a blob that is read as an array.
    elements: &'de [u8],
    /// Parts of an extension, last first.
    extension: Vec<Token<'de>>,
}

impl<'de> BodyDeserializer<'de> {
    pub(super) const fn new(bytes: &'de [u8]) -> Self {
        Self { rest: bytes, depth: DEPTH_MAX, elements: &[], extension: Vec::new() }
    }

    /// Returns the bytes after the last value.
    pub(super) const fn rest(&self) -> &'de [u8] {
        self.rest
    }

    fn take(&mut self, len: usize) -> Result<&'de [u8], DecodeError> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or_else(truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    fn number<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (digits, rest) = self.rest.split_first_chunk().ok_or_else(truncated)?;
        self.rest = rest;
        Ok(*digits)
    }

    /// Reads a length of 1, 2 or 4 bytes.
    fn len<const N: usize>(&mut self) -> Result<usize, DecodeError> {
        let digits = self.number::<N>()?;
        Ok(digits.iter().fold(0, |len, digit| (len << 8) | usize::from(*digit)))
    }

    fn text(&mut self, len: usize) -> Result<Token<'de>, DecodeError> {
        let bytes = self.take(len)?;
        Ok(std::str::from_utf8(bytes).map_or(Token::InvalidText(bytes), Token::Text))
    }

    fn bytes(&mut self, len: usize) -> Result<Token<'de>, DecodeError> {
        self.take(len).map(Token::Bytes)
    }

    /// Reads an extension, whose type and bytes follow as an array.
    fn extension(&mut self, len: usize) -> Result<Token<'de>, DecodeError> {
        let kind = i8::from_be_bytes(self.number()?);
        let bytes = self.bytes(len)?;
        self.extension = vec![bytes, Token::Signed(kind.into()), Token::Array(2)];
        Ok(Token::Extension)
    }

    /// Reads the next value, without its elements.
    fn token(&mut self) -> Result<Token<'de>, DecodeError> {
        if let Some((first, rest)) = self.elements.split_first() {
            self.elements = rest;
            return Ok(Token::Unsigned((*first).into()));
        }
        if let Some(part) = self.extension.pop() {
            return Ok(part);
        }
        let [first] = self.number()?;
        Ok(match first {
            0x00..=0x7f => Token::Unsigned(first.into()),
            0x80..=0x8f => Token::Map((first & 0x0f).into()),
            0x90..=0x9f => Token::Array((first & 0x0f).into()),
            0xa0..=0xbf => self.text((first & 0x1f).into())?,
            0xc0 => Token::Nil,
            0xc1 => return Err(DecodeError::custom("reserved byte 0xc1")),
            0xc2 | 0xc3 => Token::Bool(first == 0xc3),
            0xc4..=0xc6 | 0xd9..=0xdf => self.long(first)?,
            0xc7..=0xc9 | 0xd4..=0xd8 => {
                let len = match first {
                    0xc7 => self.len::<1>()?,
                    0xc8 => self.len::<2>()?,
                    0xc9 => self.len::<4>()?,
                    fixed => 1 << (fixed - 0xd4),
                };
                self.extension(len)?
            }
            0xca => Token::Float(f32::from_be_bytes(self.number()?).into()),
            0xcb => Token::Float(f64::from_be_bytes(self.number()?)),
            0xcc => Token::Unsigned(u8::from_be_bytes(self.number()?).into()),
            0xcd => Token::Unsigned(u16::from_be_bytes(self.number()?).into()),
            0xce => Token::Unsigned(u32::from_be_bytes(self.number()?).into()),
            0xcf => Token::Unsigned(u64::from_be_bytes(self.number()?)),
            0xd0 => Token::Signed(i8::from_be_bytes(self.number()?).into()),
            0xd1 => Token::Signed(i16::from_be_bytes(self.number()?).into()),
            0xd2 => Token::Signed(i32::from_be_bytes(self.number()?).into()),
            0xd3 => Token::Signed(i64::from_be_bytes(self.number()?)),
            0xe0..=0xff => Token::Signed(i8::from_be_bytes([first]).into()),
        })
    }

    /// Reads the length of a value, and its bytes if it has no elements.
    fn long(&mut self, first: u8) -> Result<Token<'de>, DecodeError> {
        let len = match first {
            0xc4 | 0xd9 => self.len::<1>()?,
            0xc5 | 0xda | 0xdc | 0xde => self.len::<2>()?,
            _ => self.len::<4>()?,
        };
        match first {
            0xc4..=0xc6 => self.bytes(len),
            0xd9..=0xdb => self.text(len),
            0xdc | 0xdd => Ok(Token::Array(len)),
            _ => Ok(Token::Map(len)),
        }
    }

    /// Returns true if the next value has this as its first byte.
    fn is_next(&self, is_first: impl Fn(u8) -> bool) -> bool {
        let is_encoded = self.elements.is_empty() && self.extension.is_empty();
        is_encoded && self.rest.first().copied().is_some_and(is_first)
    }

    fn visit<V: Visitor<'de>>(
        &mut self,
        token: Token<'de>,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match token {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Signed(number) => visitor.visit_i64(number),
            Token::Float(number) => visitor.visit_f64(number),
            Token::Text(text) => visitor.visit_borrowed_str(text),
            Token::InvalidText(bytes) | Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::Extension => visitor.visit_newtype_struct(self),
            Token::Array(len) => {
                let mut elements = Elements::new(self, len)?;
                let value = visitor.visit_seq(&mut elements)?;
                elements.end(value)
            }
            Token::Map(len) => {
                let mut elements = Elements::new(self, len)?;
                let value = visitor.visit_map(&mut elements)?;
                elements.end(value)
            }
        }
    }

    /// Checks that a value may have another level.
    fn begin_level(&mut self) -> Result<(), DecodeError> {
        let depth = self.depth.checked_sub(1);
        self.depth = depth.ok_or_else(|| DecodeError::custom("nested too deep"))?;
        Ok(())
    }

    /// Checks that the next value is no byte of a blob.
    fn check_no_byte(&self, expected: &str) -> Result<(), DecodeError> {
        match self.elements.first() {
            None => Ok(()),
            Some(byte) => {
                let found = Unexpected::Unsigned((*byte).into());
                Err(DecodeError::invalid_type(found, &expected))
            }
        }
    }

    /// Reads an array, or a blob as an array of bytes.
    fn array<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, DecodeError> {
        let token = match self.token()? {
            Token::Bytes(bytes) => {
                self.elements = bytes;
                Token::Array(bytes.len())
            }
            token => token,
        };
        self.visit(token, visitor)
    }

    /// Reads the fields of a struct. A blob, such as a number of 128 bits, has none.
    fn fields<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.token()? {
            Token::Bytes(_) => Err(misread("bytes", "a struct")),
            token => self.visit(token, visitor),
        }
    }

    /// Reads a value for a float with this number of binary digits, and this maximum.
    fn float(&mut self, digits: u32, max: f64) -> Result<Token<'de>, DecodeError> {
        let fits = |number: u64| number.leading_zeros() + number.trailing_zeros() + digits >= 64;
        match self.token()? {
            Token::Unsigned(number) if !fits(number) => Err(misread(number, "this float")),
            Token::Signed(number) if !fits(number.unsigned_abs()) => {
                Err(misread(number, "this float"))
            }
            Token::Float(number) if number.is_finite() && number.abs() > max => {
                Err(misread(format_args!("{number:e}"), "this float"))
            }
            token => Ok(token),
        }
    }

    /// Reads a number of 128 bits, which is encoded as a blob.
    fn wide(&mut self, is_signed: bool) -> Result<i128, DecodeError> {
        match self.token()? {
            Token::Signed(number @ ..0) if !is_signed => Err(misread(number, "a u128")),
            Token::Unsigned(number) => Ok(number.into()),
            Token::Signed(number) => Ok(number.into()),
            Token::Bytes(bytes) => {
                let digits = bytes.try_into().map_err(|_slice| incorrect(16))?;
                Ok(i128::from_be_bytes(digits))
            }
            _ => Err(DecodeError::custom("expected a number of 128 bits")),
        }
    }
}

#[cold]
fn truncated() -> DecodeError {
    DecodeError::custom("the value is incomplete")
}

#[cold]
fn misread(found: impl Display, expected: &str) -> DecodeError {
    DecodeError::custom(format_args!("cannot read {found} as {expected} without a change"))
}

#[cold]
fn incorrect(expected: usize) -> DecodeError {
    DecodeError::custom(format_args!("array had incorrect length, expected {expected}"))
}

/// Defines methods that pass a number in the requested width, if it fits. A handwritten visitor may accept no other.
macro_rules! narrow_numbers {
    ($($method:ident: $unsigned:ident, $signed:ident;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            match self.token()? {
                Token::Unsigned(number) if let Ok(narrow) = number.try_into() => visitor.$unsigned(narrow),
                Token::Signed(number) if let Ok(narrow) = number.try_into() => visitor.$signed(narrow),
                token => self.visit(token, visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut BodyDeserializer<'de> {
    type Error = DecodeError;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let token = self.token()?;
        self.visit(token, visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.is_next(|first| first == 0xc0) {
            self.take(1)?;
            return visitor.visit_none();
        }
        self.check_no_byte("option")?;
        visitor.visit_some(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.check_no_byte("enum")?;
        // A variant with data is a map with one entry, and another one is only its name.
        let has_data = self.is_next(|first| matches!(first, 0x80..=0x8f | 0xde | 0xdf));
        if has_data
            && let Token::Map(len) = self.token()?
            && len != 1
        {
            return Err(incorrect(len));
        }
        self.begin_level()?;
        let value = visitor.visit_enum(Variant { deserializer: &mut *self, has_data })?;
        self.depth += 1;
        Ok(value)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        if name == EXTENSION && !matches!(self.token()?, Token::Extension) {
            return Err(DecodeError::custom("expected an extension"));
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match self.token()? {
            Token::Array(0) => visitor.visit_unit(),
            token => self.visit(token, visitor),
        }
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_i128(self.wide(true)?)
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_u128(self.wide(false)?.cast_unsigned())
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.array(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _len: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.array(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _len: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.array(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.fields(visitor)
    }

    narrow_numbers! {
        deserialize_u8: visit_u8, visit_i8;
        deserialize_i8: visit_u8, visit_i8;
        deserialize_u16: visit_u16, visit_i16;
        deserialize_i16: visit_u16, visit_i16;
        deserialize_u32: visit_u32, visit_i32;
        deserialize_i32: visit_u32, visit_i32;
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if !self.is_next(|first| first == 0xca) {
            let token = self.float(f32::MANTISSA_DIGITS, f32::MAX.into())?;
            return self.visit(token, visitor);
        }
        self.take(1)?;
        visitor.visit_f32(f32::from_be_bytes(self.number()?))
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let token = self.float(f64::MANTISSA_DIGITS, f64::MAX)?;
        self.visit(token, visitor)
    }

    forward_to_deserialize_any! {
        bool i64 u64 char str string bytes byte_buf unit map identifier ignored_any
    }
}

/// Elements of an array, or entries of a map.
struct Elements<'a, 'de> {
    deserializer: &'a mut BodyDeserializer<'de>,
    len: usize,
    left: usize,
}

impl<'a, 'de> Elements<'a, 'de> {
    fn new(deserializer: &'a mut BodyDeserializer<'de>, len: usize) -> Result<Self, DecodeError> {
        deserializer.begin_level()?;
        Ok(Self { deserializer, len, left: len })
    }

    /// Returns the decoded value, if all elements were read.
    fn end<T>(self, value: T) -> Result<T, DecodeError> {
        self.deserializer.depth += 1;
        if !std::mem::take(&mut self.deserializer.elements).is_empty() {
            return Err(misread(format_args!("{} bytes", self.len), "a shorter array"));
        }
        if self.left == 0 { Ok(value) } else { Err(incorrect(self.len - self.left)) }
    }
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.deserializer).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, DecodeError> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, DecodeError> {
        seed.deserialize(&mut *self.deserializer)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

/// Variant of an enum.
struct Variant<'a, 'de> {
    deserializer: &'a mut BodyDeserializer<'de>,
    has_data: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    /// Returns the reader of the data.
    fn data(self, expected: &str) -> Result<&'a mut BodyDeserializer<'de>, DecodeError> {
        if self.has_data {
            Ok(self.deserializer)
        } else {
            Err(DecodeError::invalid_type(Unexpected::UnitVariant, &expected))
        }
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = DecodeError;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Self), DecodeError> {
        Ok((seed.deserialize(&mut *self.deserializer)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = DecodeError;

    fn unit_variant(self) -> Result<(), DecodeError> {
        if !self.has_data || matches!(self.deserializer.token()?, Token::Nil) {
            return Ok(());
        }
        Err(DecodeError::custom("the variant has no data"))
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<T::Value, DecodeError> {
        seed.deserialize(self.data("newtype variant")?)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        _len: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.data("tuple variant")?.array(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.data("struct variant")?.fields(visitor)
    }
}

#[cfg(test)]
mod tests;
