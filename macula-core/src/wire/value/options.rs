//! Search for a `Some` that is read back as `None`.
//!
//! MessagePack has one nil, and a `Some` is written as its content. So `Some(None)`, `Some(())` and the `Some` of a JSON null all
//! have the bytes of `None`. Only the value shows the difference, so the search visits that. It writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::ser::{self, Serialize, Serializer};

use crate::wire::body::decode;
use crate::wire::error::SerializeError;

/// MessagePack marker of nil.
const NIL: u8 = 0xc0;

/// Types and fields of which this process has warned.
static WARNED: Mutex<BTreeSet<(&str, &str)>> = Mutex::new(BTreeSet::new());

/// Checks that each `Some` of a value is read back from its encoding.
///
/// Earlier releases have stored such values. So a build without debug assertions only warns, once for each field.
///
/// # Errors
///
/// [`SerializeError`] for a `Some` that would be lost, in a build with debug assertions.
#[doc(hidden)]
pub fn check_options<T: Serialize + DeserializeOwned>(
    value: &T,
    encoded: &[u8],
) -> Result<(), SerializeError> {
    match lost_option(value, encoded) {
        Some(field) => report(std::any::type_name::<T>(), field, cfg!(debug_assertions)),
        None => Ok(()),
    }
}

pub(super) fn report(
    type_name: &'static str,
    field: &'static str,
    refuses: bool,
) -> Result<(), SerializeError> {
    if refuses {
        return Err(SerializeError(format!(
            "the field {field:?} has `Some(None)`, `Some(())` or the `Some` of a null, which would be read back as `None`. \
             Nothing was stored. Use an enum for these cases, or store `None`"
        )));
    }

    if WARNED.lock().insert((type_name, field)) {
        tracing::warn!(
            type_name,
            field,
            "stored `Some(None)`, `Some(())` or the `Some` of a null, which is read back as `None`: use an enum for these cases"
        );
    }
    Ok(())
}

/// Returns the name of a field with a lost `Some`.
fn lost_option<T: Serialize + DeserializeOwned>(value: &T, encoded: &[u8]) -> Option<&'static str> {
    if !encoded.contains(&NIL) {
        return None;
    }
    let written = OptionScan::counts_of(value);
    if written.is_empty() {
        return None;
    }

    // A type can keep the cases apart by itself, for example by skipping the field for `None`.
    let read = OptionScan::counts_of(&decode::<T>(encoded).ok()?);
    let lost = written.into_iter().find(|(field, count)| read.get(field) < Some(count));
    lost.map(|(field, _)| field)
}

/// Serializer whose result is true for a value that is written as nil.
#[derive(Default)]
struct OptionScan {
    /// Name of the innermost field of a struct.
    field: &'static str,
    /// Number of the `Some`s that are written as nil, by their fields.
    counts: BTreeMap<&'static str, usize>,
}

type IsNil = Result<bool, fmt::Error>;

impl OptionScan {
    fn counts_of<T: Serialize>(value: &T) -> BTreeMap<&'static str, usize> {
        let mut scan = Self::default();
        match value.serialize(&mut scan) {
            Ok(_) => scan.counts,
            // The encoding reports such an error.
            Err(fmt::Error) => BTreeMap::new(),
        }
    }
}

macro_rules! leaves {
    ($($method:ident($($type:ty),*) => $is_nil:literal;)*) => {$(
        #[inline]
        fn $method(self, $(_: $type),*) -> IsNil {
            Ok($is_nil)
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($type:ty),*);)*) => {$(
        #[inline]
        fn $method(self, $(_: $type),*) -> Result<Self, fmt::Error> {
            Ok(self)
        }
    )*};
}

impl Serializer for &mut OptionScan {
    type Ok = bool;
    type Error = fmt::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_none() => true; serialize_unit() => true;
        serialize_bool(bool) => false; serialize_char(char) => false;
        serialize_str(&str) => false; serialize_bytes(&[u8]) => false;
        serialize_i8(i8) => false; serialize_i16(i16) => false; serialize_i32(i32) => false;
        serialize_u8(u8) => false; serialize_u16(u16) => false; serialize_u32(u32) => false;
        serialize_i64(i64) => false; serialize_i128(i128) => false; serialize_f32(f32) => false;
        serialize_u64(u64) => false; serialize_u128(u128) => false; serialize_f64(f64) => false;
        serialize_unit_struct(&'static str) => false;
        serialize_unit_variant(&'static str, u32, &'static str) => false;
    }

    containers! {
        serialize_seq(Option<usize>);
        serialize_map(Option<usize>);
        serialize_tuple(usize);
        serialize_struct(&'static str, usize);
        serialize_tuple_struct(&'static str, usize);
        serialize_tuple_variant(&'static str, u32, &'static str, usize);
        serialize_struct_variant(&'static str, u32, &'static str, usize);
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn collect_str<T: fmt::Display + ?Sized>(self, _value: &T) -> IsNil {
        Ok(false)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> IsNil {
        let is_nil = value.serialize(&mut *self)?;
        if is_nil {
            *self.counts.entry(self.field).or_default() += 1;
        }
        Ok(is_nil)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _name: &str, value: &T) -> IsNil {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &str,
        _index: u32,
        _variant: &str,
        value: &T,
    ) -> IsNil {
        value.serialize(self)?;
        Ok(false)
    }
}

/// Implements traits of serde for containers. Each has methods for its parts, and a part of a struct has a name.
macro_rules! parts {
    ($($container:ident: $($method:ident $(($name:ident))?),*;)*) => {$(
        impl ser::$container for &mut OptionScan {
            type Ok = bool;
            type Error = fmt::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> fmt::Result {
                let outer = self.field;
                $(self.field = $name;)?
                value.serialize(&mut **self)?;
                self.field = outer;
                Ok(())
            })*

            #[inline]
            fn end(self) -> IsNil {
                Ok(false)
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_key, serialize_value;
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
}
