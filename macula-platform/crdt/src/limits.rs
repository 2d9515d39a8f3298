//! Limits of replicated types, and the errors if they are exceeded.

use std::sync::Arc;

use macula_core::settings::{GIB, KIB, MIB, SettingSpec, SettingType as _, Settings as _};
use serde::{Deserialize, Serialize};

use super::kind::Kind;

/// Maximum length of a key that a reader accepts, in bytes. Writers have a lower, configured limit.
pub const KEY_LEN_CAP: usize = 4 << 10;

/// Maximum length of a set's element or a map's key that a reader accepts, in bytes.
pub const ELEMENT_LEN_CAP: usize = 64 << 10;

/// Maximum length of a register's value that a reader accepts, in bytes.
pub const VALUE_LEN_CAP: usize = 1 << 20;

/// Maximum nesting depth of maps.
pub const DEPTH_CAP: usize = 16;

macula_core::settings! {
    /// Limits for local writes.
    ///
    /// Remote updates are accepted up to the caps of this module, whatever these limits are. So two
    /// replicas with different limits converge all the same. For the same reason a set can have more
    /// than `elements_max` elements if disconnected replicas add to it.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Limits {
        /// Maximum length of a key, in bytes.
        pub key_len_max: usize = 512, 1..=KEY_LEN_CAP;
        /// Maximum number of keys in a bucket.
        pub keys_max: usize = 1 << 20, 1..=u32::MAX as usize;
        /// Maximum length of an element of a set and of a key of a map, in bytes.
        pub element_len_max: usize = 4 * KIB, 1..=ELEMENT_LEN_CAP;
        /// Maximum number of elements in a set or map. In a last-writer-wins set, removed ones count
        /// too.
        pub elements_max: usize = 100_000, 1..=u32::MAX as usize;
        /// Maximum length of the value of a register, in bytes.
        pub value_len_max: usize = 64 * KIB, 1..=VALUE_LEN_CAP;
        /// Approximate maximum size of the state of a key, in bytes. Members exchange the state as a
        /// whole, so this limit must be far below `message_len_max`.
        pub key_weight_max: usize = 16 * MIB, 1..=1_024 * GIB;
        /// Approximate maximum size of a bucket, in bytes. Updates from other nodes are accepted up to
        /// twice that size and then refused, so that replicas diverge from there on.
        pub weight_max: usize = GIB, 1..=1_024 * GIB;
        /// Maximum number of gaps in the causal context, which records the updates that a replica has
        /// seen. An update from another node that would exceed it is refused, and arrives later by
        /// anti-entropy.
        pub spans_max: usize = 1 << 20, 1..=u32::MAX as usize;
    }
}

impl Limits {
    /// Checks that data can be written under these limits, and that other nodes accept it.
    ///
    /// # Errors
    ///
    /// The first [`InvalidLimit`] found.
    pub fn check(&self) -> Result<(), InvalidLimit> {
        let invalid = |setting: &SettingSpec<Self>| {
            let bounds = setting.bounds.as_ref()?;
            let value = usize::from_value((bounds.get)(self))?;
            let (_, cap) = (bounds.range)();
            let cap = usize::from_value(cap)?;
            let is_valid = (1..=cap).contains(&value);
            (!is_valid).then_some(InvalidLimit { limit: setting.name, value, cap })
        };
        Self::SETTINGS.iter().find_map(invalid).map_or(Ok(()), Err)
    }

    /// Checks that a key is neither empty nor too long.
    pub(crate) const fn check_key(&self, key: &str) -> Result<(), UpdateRefused> {
        let len = key.len();
        let len_max = self.key_len_max;
        match len {
            0 => Err(UpdateRefused::KeyEmpty),
            _ if len > len_max => Err(UpdateRefused::KeyTooLong { len, len_max }),
            _ => Ok(()),
        }
    }

    pub(crate) const fn check_element(&self, element: &[u8]) -> Result<(), UpdateRefused> {
        let len = element.len();
        let len_max = self.element_len_max;
        if len > len_max {
            return Err(UpdateRefused::ElementTooLong { len, len_max });
        }
        Ok(())
    }

    pub(crate) const fn check_value(&self, value: &[u8]) -> Result<(), UpdateRefused> {
        let len = value.len();
        let len_max = self.value_len_max;
        if len > len_max {
            return Err(UpdateRefused::ValueTooLong { len, len_max });
        }
        Ok(())
    }

    /// Checks that one more element is allowed besides `elements`.
    pub(crate) const fn check_capacity(&self, elements: usize) -> Result<(), UpdateRefused> {
        let elements_max = self.elements_max;
        if elements >= elements_max {
            return Err(UpdateRefused::ElementsMax { elements, elements_max });
        }
        Ok(())
    }
}

/// Limit that is out of its range. Nothing was built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{limit}` must be 1 to {cap}, and is {value}")]
pub struct InvalidLimit {
    /// Name of the limit.
    pub limit: &'static str,
    /// Configured value.
    pub value: usize,
    /// Maximum value.
    pub cap: usize,
}

/// Refused update. The bucket, its clock and its counter of dots are unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateRefused {
    /// The key is empty.
    #[error("the key is empty")]
    KeyEmpty,
    /// The key is too long.
    #[error("the key has {len} bytes, and at most {len_max} are allowed")]
    KeyTooLong {
        /// Length in bytes.
        len: usize,
        /// The limit.
        len_max: usize,
    },
    /// Too many keys: the key is new, and the limit is reached.
    #[error("the bucket has {keys} keys, and at most {keys_max} are allowed")]
    KeysMax {
        /// Number of keys.
        keys: usize,
        /// The limit.
        keys_max: usize,
    },
    /// The element of a set, or the key of a map, is too long.
    #[error("the element has {len} bytes, and at most {len_max} are allowed")]
    ElementTooLong {
        /// Length in bytes.
        len: usize,
        /// The limit.
        len_max: usize,
    },
    /// Too many elements: the element is new, and the limit is reached.
    #[error("there are {elements} elements, and at most {elements_max} are allowed")]
    ElementsMax {
        /// Number of elements.
        elements: usize,
        /// The limit.
        elements_max: usize,
    },
    /// The value is too long.
    #[error("the value has {len} bytes, and at most {len_max} are allowed")]
    ValueTooLong {
        /// Length in bytes.
        len: usize,
        /// The limit.
        len_max: usize,
    },
    /// The key is full.
    #[error(
        "the state of the key would have {weight} bytes, and `crdt.limits.key_weight_max` is {key_weight_max}"
    )]
    KeyWeightMax {
        /// Size in bytes.
        weight: usize,
        /// The limit.
        key_weight_max: usize,
    },
    /// The bucket is full.
    #[error("the bucket would have {weight} bytes, and `crdt.limits.weight_max` is {weight_max}")]
    WeightMax {
        /// Size in bytes.
        weight: usize,
        /// The limit.
        weight_max: usize,
    },
    /// Counter overflow: the total of this replica would exceed 64 bits.
    #[error("the counter of this replica is {counted}, and {more} more would exceed 64 bits")]
    CounterFull {
        /// Total of this replica.
        counted: u64,
        /// Amount that was to be added.
        more: u64,
    },
    /// All dots that were reserved are used.
    #[error("all reserved dots, up to {counter_max}, are used")]
    DotsSpent {
        /// Last reserved counter.
        counter_max: u64,
    },
    /// The key has another type.
    #[error("{key:?} is of type {there}, not of the requested type {asked}")]
    OtherKind {
        /// The key.
        key: Arc<str>,
        /// Existing kind.
        there: Kind,
        /// Requested kind.
        asked: Kind,
    },
    /// The kind is not among those that the bucket knows.
    #[error("the type {0} is not registered on this node")]
    UnknownKind(Kind),
    /// Too many updates are missing between those that were seen.
    #[error(
        "the causal context would have {spans} gaps, and `crdt.limits.spans_max` is {spans_max}"
    )]
    SpansMax {
        /// Number of spans that the context would have.
        spans: usize,
        /// The limit.
        spans_max: usize,
    },
}

#[cfg(test)]
mod tests {
    use super::{Limits, VALUE_LEN_CAP};

    #[test]
    fn limits_accept_defaults_and_name_invalid_values() {
        assert_eq!(Limits::default().check(), Ok(()));
        let error = Limits { keys_max: 0, ..Limits::default() }.check().unwrap_err();
        assert_eq!(error.limit, "keys_max");
        let long = Limits { value_len_max: VALUE_LEN_CAP + 1, ..Limits::default() };
        let error = long.check().unwrap_err();
        assert_eq!(error.to_string(), "`value_len_max` must be 1 to 1048576, and is 1048577");
    }
}
