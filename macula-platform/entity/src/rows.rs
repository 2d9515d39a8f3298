//! Rows that entities have in a store. This file has their keys, and [`record`] their values. Both are a stored format.
//!
//! | key | value |
//! |---|---|
//! | `state/KIND/ID` | the record of the entity |
//! | `due/KIND/SHARD/TIME/ID` | the entity has work at that time. The value is empty, or the time at which a reminder was last set |
//! | `inbox/KIND/SHARD/ID<tab>STAMP-SENDER` | a message to the entity |
//! | `label/KIND/NAME/VALUE<tab>ID` | the entity has this [label](crate::key). The value is its summary, or empty |
//! | `reply/KIND/ID<tab>ENTRY` | stored replies that do not fit into the record |
//! | `due/KIND/rows/ID<tab>KEY` | a row of the entity's [own]. Earlier releases copy this table to another store, and read only the parts of shards |
//! | `due/KIND/unprojected/…`, `projected/KIND/…` | rows of a [projection] |
//! | `outbox/…`, `forwarded/…` | messages on their way [to another server](outbox) |

pub(crate) mod fenced_writer;
pub(crate) mod journal;
pub(crate) mod outbox;
pub(crate) mod own;
pub(crate) mod partition;
pub(crate) mod projection;
pub(crate) mod record;
pub(crate) mod reference;
pub(crate) mod upkeep;
pub(crate) mod usage;

use crate::address::{EntityAddress, ShardId};

pub(crate) use crate::store::keys::{after, end_of};

/// Prefixes of all rows that a copy takes. It empties the outbox first.
pub(crate) const TABLES: [&str; 6] = ["due/", "inbox/", "label/", "projected/", "reply/", "state/"];

pub(crate) fn fence(shard: &ShardId) -> String {
    // A commit has nearly one fence for each entity, and `format!` would allocate twice.
    let mut fence = String::with_capacity(shard.kind.len() + "/000".len());
    fence.extend([&*shard.kind, "/"]);
    fence.extend([100_u8, 10, 1].map(|unit| char::from(b'0' + shard.number / unit % 10)));
    fence
}

pub(crate) fn states(kind: &str) -> String {
    format!("state/{kind}/")
}

pub(crate) fn state(address: &EntityAddress) -> String {
    ["state/", address.kind(), "/", address.id()].concat()
}

pub(crate) fn labels(kind: &str) -> String {
    format!("label/{kind}/")
}

pub(crate) fn label(address: &EntityAddress, label: &str) -> String {
    ["label/", address.kind(), "/", label, "\t", address.id()].concat()
}

pub(crate) fn kind_replies(kind: &str) -> String {
    format!("reply/{kind}/")
}

pub(crate) fn replies(address: &EntityAddress) -> String {
    format!("reply/{address}\t")
}

pub(crate) fn kind_dues(kind: &str) -> String {
    format!("due/{kind}/")
}

/// Returns the prefix of the entities' own rows, which follow all due times of their kind.
pub(crate) fn kind_own_rows(kind: &str) -> String {
    kind_dues(kind) + "rows/"
}

/// Returns the prefix of the marks of all projections, which follow the own rows.
pub(crate) fn kind_marks(kind: &str) -> String {
    kind_dues(kind) + "unprojected/"
}

pub(crate) fn own_rows(address: &EntityAddress) -> String {
    kind_own_rows(address.kind()) + address.id() + "\t"
}

pub(crate) fn dues(shard: &ShardId) -> String {
    format!("due/{}/", fence(shard))
}

/// Returns the prefix of the entities of a shard that are due at a time.
pub(crate) fn dues_at(shard: &ShardId, due_ms: u64) -> String {
    format!("{}{due_ms:016x}/", dues(shard))
}

pub(crate) fn due(address: &EntityAddress, due_ms: u64) -> String {
    dues_at(address.shard(), due_ms) + address.id()
}

pub(crate) fn parse_due(key: &str) -> Option<(EntityAddress, u64)> {
    let mut parts = key.strip_prefix("due/")?.splitn(4, '/');
    let kind = parts.next()?;
    let _shard = parts.next()?;
    let due = parts.next()?;
    let id = parts.next()?;
    Some((EntityAddress::new(kind, id).ok()?, u64::from_str_radix(due, 16).ok()?))
}

pub(crate) fn kind_inboxes(kind: &str) -> String {
    format!("inbox/{kind}/")
}

pub(crate) fn shard_inboxes(shard: &ShardId) -> String {
    format!("inbox/{}/", fence(shard))
}

pub(crate) fn inbox(address: &EntityAddress) -> String {
    format!("{}{}\t", shard_inboxes(address.shard()), address.id())
}

pub(crate) fn message(to: &EntityAddress, stamp: u64, from: &EntityAddress) -> String {
    format!("{}{stamp:016x}-{from}", inbox(to))
}

/// Returns the receiver of the message with this key.
pub(crate) fn parse_message(key: &str) -> Option<EntityAddress> {
    let (inbox, _) = key.strip_prefix("inbox/")?.split_once('\t')?;
    let mut parts = inbox.splitn(3, '/');
    let kind = parts.next()?;
    let _shard = parts.next()?;
    let id = parts.next()?;
    EntityAddress::new(kind, id).ok()
}

/// Returns the stamp of the message with this key.
pub(crate) fn parse_stamp(key: &str) -> Option<u64> {
    let (_, id) = key.split_once('\t')?;
    let (stamp, _sender) = id.split_once('-')?;
    u64::from_str_radix(stamp, 16).ok()
}

/// Returns the part of a message's key that identifies it in its inbox.
pub(crate) fn message_id(key: &str) -> &str {
    key.split_once('\t').map_or(key, |(_, id)| id)
}

/// Returns the sender of the message with this key.
pub(crate) fn parse_sender(key: &str) -> Option<EntityAddress> {
    let (_stamp, sender) = message_id(key).split_once('-')?;
    sender.to_owned().try_into().ok()
}
