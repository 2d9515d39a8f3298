//! MessagePack writer that sorts the sets and maps without an order, so that equal values have equal bytes.
//!
//! Apart from the order, the bytes are those of [`encode`](super::encode).

use std::collections::{HashMap, HashSet};

use rmp_serde::encode::Error;
use serde::ser::{self, Serialize, Serializer};

/// Name of newtype structs that `rmp-serde` encodes as extensions.
pub(super) const EXTENSION: &str = "_ExtStruct";

type Encoded = Result<Vec<u8>, Error>;

/// Writer that always sorts hash maps and hash sets.
#[derive(Debug, Clone, Copy)]
pub(super) struct SortingSerializer {
    /// True if the bytes serve only for comparison, so that all other maps are sorted too. The fields of structs keep their order.
    pub(super) sorts_all_maps: bool,
    /// True if types with two forms, such as addresses, are written as text.
    pub(super) prefers_text: bool,
}

/// Appends the beginning of a map or an array with this number of entries.
pub(super) fn put_header(out: &mut Vec<u8>, is_map: bool, len: usize) {
    // MessagePack's markers for a length of 4, 16 and 32 bits.
    let [short, medium, long] = if is_map { [0x80, 0xde, 0xdf] } else { [0x90, 0xdc, 0xdd] };
    match u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes() {
        [0, 0, 0, low @ 0..16] => out.push(short | low),
        [0, 0, high, low] => out.extend([medium, high, low]),
        digits => out.extend([long].into_iter().chain(digits)),
    }
}

/// Returns the path of a type, without its parameters and without a reference.
fn path_of<T>() -> &'static str {
    std::any::type_name::<T>().split('<').next().unwrap_or_default().trim_start_matches('&')
}

/// Returns true if the order of a container has no meaning. To serde a hash set is a list, so only its type tells them apart.
///
/// A type of the program keeps its order, whatever its name is.
fn is_unordered<I>() -> bool {
    let path = path_of::<I>();
    path == path_of::<HashMap<(), ()>>()
        || path == path_of::<HashSet<()>>()
        || ["hashbrown::map::HashMap", "hashbrown::set::HashSet"].contains(&path)
}

impl SortingSerializer {
    fn compound(self, is_map: bool) -> EncodedCompound {
        EncodedCompound {
            serializer: self,
            is_map,
            is_sorted: false,
            out: Vec::new(),
            entries: Vec::new(),
        }
    }

    fn variant(self, name: &str, is_map: bool) -> Result<EncodedCompound, Error> {
        Ok(EncodedCompound { out: variant_header(name)?, ..self.compound(is_map) })
    }
}

/// Returns the beginning of a variant with data: a map with one entry.
fn variant_header(name: &str) -> Encoded {
    Ok([vec![0x81], rmp_serde::to_vec(name)?].concat())
}

macro_rules! scalars {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, value: $type) -> Encoded {
            rmp_serde::to_vec(&value)
        }
    )*};
}

impl Serializer for SortingSerializer {
    type Ok = Vec<u8>;
    type Error = Error;
    type SerializeSeq = EncodedCompound;
    type SerializeTuple = EncodedCompound;
    type SerializeTupleStruct = EncodedCompound;
    type SerializeTupleVariant = EncodedCompound;
    type SerializeMap = EncodedCompound;
    type SerializeStruct = EncodedCompound;
    type SerializeStructVariant = EncodedCompound;

    scalars! {
        serialize_bool: bool, serialize_char: char, serialize_str: &str,
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64,
        serialize_i128: i128, serialize_u128: u128, serialize_f32: f32, serialize_f64: f64
    }

    fn is_human_readable(&self) -> bool {
        self.prefers_text
    }

    fn serialize_bytes(self, value: &[u8]) -> Encoded {
        rmp_serde::to_vec(serde_bytes::Bytes::new(value))
    }

    fn serialize_none(self) -> Encoded {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Encoded {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Encoded {
        rmp_serde::to_vec(&())
    }

    fn serialize_unit_struct(self, _name: &str) -> Encoded {
        Ok(self.compound(false).finish())
    }

    fn serialize_unit_variant(self, _name: &str, _index: u32, variant: &str) -> Encoded {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Encoded {
        if name != EXTENSION {
            return value.serialize(self);
        }
        let mut out = Vec::new();
        rmp_serde::Serializer::new(&mut out).serialize_newtype_struct(EXTENSION, value)?;
        Ok(out)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        value: &T,
    ) -> Encoded {
        Ok([variant_header(variant)?, value.serialize(self)?].concat())
    }

    fn serialize_seq(self, _len: Option<usize>) -> Result<EncodedCompound, Error> {
        Ok(self.compound(false))
    }

    fn serialize_tuple(self, _len: usize) -> Result<EncodedCompound, Error> {
        Ok(self.compound(false))
    }

    fn serialize_tuple_struct(self, _name: &str, _len: usize) -> Result<EncodedCompound, Error> {
        Ok(self.compound(false))
    }

    fn serialize_tuple_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        _len: usize,
    ) -> Result<EncodedCompound, Error> {
        self.variant(variant, false)
    }

    fn serialize_map(self, _len: Option<usize>) -> Result<EncodedCompound, Error> {
        Ok(EncodedCompound { is_sorted: self.sorts_all_maps, ..self.compound(true) })
    }

    fn serialize_struct(self, _name: &str, _len: usize) -> Result<EncodedCompound, Error> {
        Ok(self.compound(true))
    }

    fn serialize_struct_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        _len: usize,
    ) -> Result<EncodedCompound, Error> {
        self.variant(variant, true)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Encoded {
        let mut all = EncodedCompound { is_sorted: is_unordered::<I>(), ..self.compound(false) };
        for element in elements {
            all.push(&element)?;
        }
        Ok(all.finish())
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Encoded {
        let is_sorted = self.sorts_all_maps || is_unordered::<I>();
        let mut all = EncodedCompound { is_sorted, ..self.compound(true) };
        for (key, value) in entries {
            all.push(&key)?;
            all.push_value(&value)?;
        }
        Ok(all.finish())
    }
}

/// Array or map that is being written.
pub(super) struct EncodedCompound {
    serializer: SortingSerializer,
    is_map: bool,
    is_sorted: bool,
    /// Bytes before the value.
    out: Vec<u8>,
    /// Elements, or keys with their values.
    entries: Vec<Vec<u8>>,
}

impl EncodedCompound {
    fn push<T: Serialize + ?Sized>(&mut self, element: &T) -> Result<(), Error> {
        self.entries.push(element.serialize(self.serializer)?);
        Ok(())
    }

    /// Adds the value of the last key.
    fn push_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let entry =
            self.entries.last_mut().ok_or_else(|| Error::Syntax("a value has no key".into()))?;
        entry.extend(value.serialize(self.serializer)?);
        Ok(())
    }

    fn finish(mut self) -> Vec<u8> {
        if self.is_sorted {
            self.entries.sort_unstable();
        }
        put_header(&mut self.out, self.is_map, self.entries.len());
        for entry in &self.entries {
            self.out.extend_from_slice(entry);
        }
        self.out
    }
}

/// Implements traits of serde for compound values. Each has a method for an element, or for a field with its name.
macro_rules! compounds {
    ($($compound:ident: $method:ident $(($name:ident))?),*) => {$(
        impl ser::$compound for EncodedCompound {
            type Ok = Vec<u8>;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &str,)? value: &T) -> Result<(), Error> {
                $(self.push($name)?;)?
                if self.is_map { self.push_value(value) } else { self.push(value) }
            }

            fn end(self) -> Encoded {
                Ok(self.finish())
            }
        }
    )*};
}

compounds! {
    SerializeSeq: serialize_element,
    SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field,
    SerializeStruct: serialize_field(name),
    SerializeStructVariant: serialize_field(name)
}

impl ser::SerializeMap for EncodedCompound {
    type Ok = Vec<u8>;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.push(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.push_value(value)
    }

    fn end(self) -> Encoded {
        Ok(self.finish())
    }
}
