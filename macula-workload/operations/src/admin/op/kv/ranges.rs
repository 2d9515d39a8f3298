//! Operations on all keys with a prefix.

use bytes::Bytes;
use macula_platform::kv::limits::{KEY_LEN_MAX, PAGE_MAX};
use macula_platform::kv::state::{KeyPage, after_prefix};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{KeyFields, client, linearizable, parse_consistency};
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::op::fields::{ValueText, count, parse_hex};
use crate::admin::operation::Handler;
use crate::admin::scope::{AdminScope, DataResource};

/// Keys and values that are within all given bounds. A page has at least one key after `from`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvRange {
    /// The prefix of the keys.
    #[serde(default)]
    pub prefix: String,
    /// Least key of the page; by default the prefix.
    pub from: Option<String>,
    /// Last key of the previous page; by default the first page is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// As `after`, in hexadecimal; by default none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_hex: Option<String>,
    /// Leave out the values; by default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keys_only: bool,
    /// Maximum number of keys.
    #[serde(default = "count::<100>")]
    pub max: usize,
    /// Read consistency: `linearizable`, `lease` or `stale`.
    #[serde(default = "linearizable")]
    pub level: String,
    /// Timeout in milliseconds, at most 50000; by default the setting `consensus.kv.within`.
    pub within_ms: Option<u64>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct KvRangePage {
    items: Vec<KeyFields>,
    has_more: bool,
    revision: u64,
    /// Value of `after` for the next page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_after: Option<String>,
    /// Value of `after_hex` for the next page, if the last key is no text.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_after_hex: Option<String>,
}

impl Handler for KvRange {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let Self { prefix, from, after, after_hex, keys_only, max, level, within_ms } = self;
        let kv = client(call.node, within_ms)?;
        let level = parse_consistency(&level)?;
        let prefix = Bytes::from(prefix);

        let to = after_prefix(&prefix);
        let after_hex = after_hex.map(|hex| parse_hex("after_hex", &hex)).transpose()?;
        let after = after.map(Bytes::from).max(after_hex);
        // The greatest lower bound applies. A missing bound is empty, and so less than any key.
        let past_cursor = after.as_deref().map(next_key).unwrap_or_default();
        let from = from.map(Bytes::from).unwrap_or_default();
        let first = past_cursor.max(from).max(prefix);

        let mut page = kv.range(first.clone(), to.clone(), max, level).await?;
        while let Some(next) = continuation_key(&page, max, keys_only, &first) {
            let more = kv.range(next, to.clone(), max - page.items.len(), level).await?;
            page.has_more = more.has_more;
            page.items.extend(more.items);
            if keys_only {
                page.items.iter_mut().for_each(|(_, item)| item.value = Bytes::new());
            }
        }

        let items =
            page.items.iter().map(|(key, item)| KeyFields::new(key, (!keys_only).then_some(item)));
        // After an empty page, the cursor stays where it was. No key is empty.
        let last = page.items.last().map(|(key, _)| key.clone()).or(after).unwrap_or_default();
        let next = if page.has_more { ValueText::of(&last) } else { ValueText::default() };
        Ok(KvRangePage {
            items: items.collect(),
            has_more: page.has_more,
            revision: page.revision,
            next_after: next.value,
            next_after_hex: next.value_hex,
        })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Prefix(&self.prefix)]
    }
}

/// Returns the least key after another one. A key of the maximum length is the prefix of no other key.
fn next_key(key: &[u8]) -> Bytes {
    let next = if key.len() == KEY_LEN_MAX { after_prefix(key) } else { None };
    next.unwrap_or_else(|| [key, &[0]].concat().into())
}

/// Returns the key to continue from if a page has too few keys. Keys alone take few bytes, and a
/// page that ends with its first key would repeat itself.
fn continuation_key(page: &KeyPage, max: usize, keys_only: bool, first: &Bytes) -> Option<Bytes> {
    if !page.has_more || page.items.len() >= max {
        return None;
    }

    let (last, _) = page.items.last()?;
    let is_short = page.items.len() == 1 && last == first;
    let has_capacity = keys_only && page.items.len() < max.min(100 * PAGE_MAX);
    (is_short || has_capacity).then(|| next_key(last))
}

/// Delete all keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvDeletePrefix {
    /// The prefix of the keys. With `force`, it may be empty.
    pub prefix: String,
    /// Allow the empty prefix, which all keys have, and a prefix of the data of entities.
    #[serde(default)]
    pub force: bool,
    /// Timeout in milliseconds, at most 50000; by default the setting `consensus.kv.within`.
    pub within_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct KvDeletePrefixResult {
    pub prefix: String,
    /// Number of deleted keys.
    pub deleted: u64,
}

impl Handler for KvDeletePrefix {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        if self.prefix.is_empty() && !self.force {
            return Err(RequestFailure::invalid(
                "the prefix is empty, and nothing was deleted: force the deletion (--force) to delete all keys",
            ));
        }

        let operator = client(call.node, self.within_ms)?.operator();
        let operator = if self.force { operator.force() } else { operator };
        let deleted = operator.delete_prefix(self.prefix.clone()).await?;
        Ok(KvDeletePrefixResult { prefix: self.prefix, deleted })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Prefix(&self.prefix)]
    }

    fn is_audited(&self, _scope: AdminScope) -> bool {
        true
    }
}
