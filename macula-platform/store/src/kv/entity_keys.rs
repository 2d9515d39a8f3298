//! Keys that are reserved for entities: their layout, their names in access rules, and their part of the quota.
//!
//! The entity crate writes these keys. Their rules are in this crate because each voter has to enforce them, also one that
//! runs no entities. Stored data and voters of earlier releases depend on the layout:
//!
//! | key | content |
//! |---|---|
//! | `macula/placement/store` | name of the store that has the rows |
//! | `macula/placement/kinds/KIND/…` | hosts and shards of a kind |
//! | `macula/entities/state/KIND/ID` | state of an entity |
//! | `macula/entities/inbox/KIND/SHARD/ID\t…` | message to an entity |
//! | `macula/entities/TABLE/KIND/…` | other rows of a kind, such as its fences |

use bytes::Bytes;
use macula_core::network::{Caller, GuardedData, PartPath};

use super::command::{Compare, KeyValue, Txn, TxnCondition, TxnOp};

/// Prefix of the keys that say which nodes own the shards of entities.
pub const PLACEMENT: &str = "macula/placement/";

/// Key that names the store of the entities.
pub const ENTITY_STORE: &str = "macula/placement/store";

/// Prefix of the data of entities in this store.
pub const ENTITIES: &str = "macula/entities/";

/// Key that never exists. A condition on it marks a transaction that deletes entities, and may use their reserve.
pub const ENTITY_DELETION: &str = "macula/entities/deletion";

/// Prefix of the keys whose revisions are the epochs of shards.
pub const ENTITY_FENCES: &str = "macula/entities/fence/";

/// Name of the [quota of the rows](quota) in errors.
pub(super) const QUOTA_NAME: &str =
    "bytes of keys and values (entities may fill seven eighths of consensus.quota_kib)";

/// Name of the entities in access rules.
const ENTITY_SERVICE: &str = "macula.entity";

/// Name of the keys of all entities in access rules.
const ENTITY_KEYS: &str = "macula.kv.macula.entities";

/// Use of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyUse {
    Read,
    Create,
    Change,
}

/// Value of [`ENTITY_STORE`], as far as a deletion needs it.
#[derive(serde::Deserialize)]
struct EntityStoreName {
    name: String,
}

/// Returns the name of an entity in access rules: dots replace its slashes, and `:` other characters with a meaning there.
#[doc(hidden)]
pub fn entity_access_name(kind: &str, id: &str) -> String {
    let is_special = |c: char| c.is_whitespace() || ".*".contains(c);
    format!("{kind}.{}", id.replace(is_special, ":").replace('/', "."))
}

/// Returns the pattern in access rules of all entities whose ids have a prefix. It has whole segments, so it may match more.
#[doc(hidden)]
pub fn entity_access_pattern(kind: &str, prefix: &str) -> String {
    prefix
        .rsplit_once('/')
        .map_or_else(|| kind.to_owned(), |(above, _)| entity_access_name(kind, above))
        + ".**"
}

/// Returns true if a key is a row of entities. The keys of their placement are not.
pub(super) fn is_row(key: &[u8]) -> bool {
    key.starts_with(ENTITIES.as_bytes())
}

/// Returns true if the keys from `from` on and before `to` may include rows.
pub(super) fn range_meets_rows(from: &Bytes, to: Option<&Bytes>) -> bool {
    let begins_after = from > ENTITIES && !is_row(from);
    let ends_before = to.is_some_and(|to| to <= ENTITIES);
    !begins_after && !ends_before
}

/// Returns true if hosts write a key before they have any data.
pub(super) fn precedes_data(key: &[u8]) -> bool {
    key == ENTITY_STORE.as_bytes() || key.starts_with(ENTITY_FENCES.as_bytes())
}

/// Returns true if a value of [`ENTITY_STORE`] names another store than this one.
pub(super) fn names_other_store(item: &KeyValue) -> bool {
    item.decode::<EntityStoreName>().is_ok_and(|store| store.name != "embedded")
}

/// Returns the condition that marks a deletion of rows, as the last one of a transaction.
pub(super) fn deletion_mark() -> TxnCondition {
    TxnCondition { key: ENTITY_DELETION.into(), holds: Compare::Absent }
}

/// Returns true if a transaction has the [mark](deletion_mark) of a deletion.
pub(super) fn is_deletion(txn: &Txn) -> bool {
    txn.conditions.last().is_some_and(|last| last.key == ENTITY_DELETION)
}

/// Returns true if a transaction names a fence, as those of hosts do, or has any other condition on the rows.
pub(super) fn is_guarded(txn: &Txn) -> bool {
    txn.conditions.iter().any(|condition| is_row(&condition.key))
}

/// Returns the size up to which rows may fill the store, in bytes. They leave an eighth to other keys.
pub(super) const fn quota(store_quota: u64) -> u64 {
    store_quota - store_quota / 8
}

/// Returns the [`quota`] for one transaction. A deletion may use half of the last eighth.
pub(super) fn quota_for(txn: &Txn, store_quota: u64) -> u64 {
    if is_deletion(txn) { store_quota - store_quota / 16 } else { quota(store_quota) }
}

/// Checks keys against the rules for the entities to which they belong. A caller that `votes` has all data anyway.
pub(super) fn check_access(
    caller: &Caller,
    path: PartPath<'_>,
    usage: KeyUse,
    votes: &dyn Fn() -> bool,
) -> Result<(), String> {
    let Some(rights) = caller.rights() else { return Ok(()) };
    if !rights.has_rules_for(ENTITY_SERVICE) || votes() {
        return Ok(());
    }

    let part = entities_of(path, usage);
    rights
        .check_guarded(GuardedData { service: ENTITY_SERVICE, part: &part, name: ENTITY_KEYS })
        .map_err(|denial| format!("{denial}; the rules for entities also protect their keys"))
}

/// Returns the key whose rules decide about a write.
///
/// [`ENTITY_STORE`] belongs to all kinds, but the first host of any kind has to create it. That host names a key of its
/// kind in the last condition, and needs only the right to that key.
pub(super) fn checked_key<'a>(txn: &'a Txn, op: &'a TxnOp) -> &'a Bytes {
    let absent = TxnCondition { key: ENTITY_STORE.into(), holds: Compare::Absent };
    let chooses_store = matches!(op, TxnOp::Put { key, lease: None, .. } if key == ENTITY_STORE)
        && txn.conditions.contains(&absent)
        && !txn.otherwise.contains(op);

    match txn.conditions.last() {
        Some(last) if chooses_store && last.key.starts_with(PLACEMENT.as_bytes()) => &last.key,
        _ => op.key(),
    }
}

/// Returns the name or the pattern, in access rules, of the entities to which keys belong.
///
/// A node that may call an entity reads its state and its messages, and adds messages. All else is for the hosts of its kind.
fn entities_of(path: PartPath<'_>, usage: KeyUse) -> String {
    let text = String::from_utf8_lossy(path.bytes());
    let below = text.strip_prefix(ENTITIES).or_else(|| text.strip_prefix(PLACEMENT));
    let mut parts = below.unwrap_or_default().splitn(3, '/');
    let table = parts.next();
    let kind = parts.next().filter(|kind| !kind.contains(['.', '*']));
    let (Some(table), Some(kind), Some(rest)) = (table, kind, parts.next()) else {
        // The path names no single kind, so it needs the right to all entities.
        return "**".to_owned();
    };

    let receiver = rest.split_once('/').and_then(|(_shard, message)| message.split_once('\t'));
    match (table, path, receiver) {
        ("state", PartPath::One(_), _) if usage == KeyUse::Read && !rest.is_empty() => {
            entity_access_name(kind, rest)
        }
        ("state", PartPath::Prefix(_), _) => entity_access_pattern(kind, rest),
        ("inbox", _, Some((id, _))) if usage != KeyUse::Change => entity_access_name(kind, id),
        _ => entity_access_pattern(kind, ""),
    }
}
