//! Encodings that serde cannot derive: structs without the names of their fields, and values whose parts are already encoded.

use bytes::Bytes;
use rmp::encode::{ByteBuf, write_array_len, write_map_len, write_str};

/// Upper bound of the names and headers in a report, in bytes.
const REPORT_OVERHEAD: usize = 32;

/// Encodes a struct as the tuple of these fields. Their number and order are part of the format.
macro_rules! encoded_as_tuple {
    ($name:ident: $($field:ident),+) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&($(&self.$field,)+), serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let ($($field,)+) = serde::Deserialize::deserialize(deserializer)?;
                Ok(Self { $($field),+ })
            }
        }
    };
}
pub(crate) use encoded_as_tuple;

/// Encodes a `Finished` from the encodings of the job and of its output, because the owner knows neither type.
pub(crate) fn encode_report(id: &str, job: &[u8], result: Result<&[u8], &str>) -> Bytes {
    let result_len = result.map_or_else(str::len, <[u8]>::len);
    let mut report = ByteBuf::with_capacity(REPORT_OVERHEAD + id.len() + job.len() + result_len);
    let Ok(_) = write_map_len(&mut report, 3);

    let Ok(()) = write_str(&mut report, "id");
    let Ok(()) = write_str(&mut report, id);

    let Ok(()) = write_str(&mut report, "job");
    report.as_mut_vec().extend_from_slice(job);

    // A variant of an enum is a map with one entry.
    let Ok(()) = write_str(&mut report, "result");
    let Ok(_) = write_map_len(&mut report, 1);
    match result {
        Ok(output) => {
            let Ok(()) = write_str(&mut report, "Ok");
            report.as_mut_vec().extend_from_slice(output);
        }
        Err(error) => {
            let Ok(()) = write_str(&mut report, "Err");
            let Ok(()) = write_str(&mut report, error);
        }
    }
    report.into_vec().into()
}

/// Encodes a list from the encodings of its items.
pub(crate) fn encode_list(items: impl ExactSizeIterator<Item = Bytes>) -> Bytes {
    let mut list = ByteBuf::new();
    let Ok(_) = write_array_len(&mut list, u32::try_from(items.len()).unwrap_or(u32::MAX));
    for item in items {
        list.as_mut_vec().extend_from_slice(&item);
    }
    list.into_vec().into()
}
