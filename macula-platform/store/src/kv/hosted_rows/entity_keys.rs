//! Names that releases have fixed for hosted rows, whose only user is the entity crate.
//!
//! The entity crate cannot own these names, or pass them in:
//!
//! - Each voter has to enforce the same rights and the same quota, also one that runs no entities. A voter that was not
//!   given the rules would let one tenant read the entities of another one as keys.
//! - Each client has to spare the rows when it deletes a prefix, so it has to read which store has them. Its refusal is
//!   the released variant [`HasEntities`](crate::kv::Error::HasEntities).
//! - Requests have no field that marks a row. Stored data, backups and nodes of earlier releases know rows only by the
//!   keys below, and the access rules of operators have the names that follow from them.
//!
//! | key | content |
//! |---|---|
//! | `macula/placement/store` | name of the store that has the rows |
//! | `macula/placement/kinds/KIND/…` | hosts and shards of a kind |
//! | `macula/entities/state/KIND/ID` | state of an entity |
//! | `macula/entities/inbox/KIND/SHARD/ID\tSTAMP-SENDER` | message to an entity |
//! | `macula/entities/TABLE/KIND/…` | other rows of a kind, such as its fences |

use macula_core::network::{Caller, GuardedData, PartPath};

use crate::kv::command::KeyValue;

/// Prefix of the keys that say which nodes own the shards of entities.
pub const PLACEMENT: &str = "macula/placement/";

/// Key that names the store of the entities.
pub const ROW_STORE: &str = "macula/placement/store";

/// Prefix of the data of entities in this store.
pub const HOSTED_ROWS: &str = "macula/entities/";

/// Key that never exists. A condition on it marks a transaction that deletes entities, and may use their reserve.
pub const ROW_DELETION: &str = "macula/entities/deletion";

/// Prefix of the keys whose revisions are the epochs of shards.
pub const ROW_FENCES: &str = "macula/entities/fence/";

/// Name of the [quota of the rows](super::quota) in errors.
pub(in crate::kv) const QUOTA_NAME: &str =
    "bytes of keys and values (entities may fill seven eighths of consensus.quota_kib)";

/// Name of the entities in access rules.
const ENTITY_SERVICE: &str = "macula.entity";

/// Name of the keys of all entities in access rules.
const ENTITY_KEYS: &str = "macula.kv.macula.entities";

/// Use of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::kv) enum KeyUse {
    Read,
    Create,
    Change,
}

/// Value of [`ROW_STORE`], as far as a deletion needs it.
#[derive(serde::Deserialize)]
struct EntityStoreName {
    name: String,
}

/// Returns the name of an entity in access rules: dots replace its slashes, and `:` other characters with a meaning there.
#[doc(hidden)]
pub fn row_access_name(kind: &str, id: &str) -> String {
    let is_special = |c: char| c.is_whitespace() || ".*".contains(c);
    format!("{kind}.{}", id.replace(is_special, ":").replace('/', "."))
}

/// Returns the pattern in access rules of all entities whose ids have a prefix. It has whole segments, so it may match more.
#[doc(hidden)]
pub fn row_access_pattern(kind: &str, prefix: &str) -> String {
    prefix
        .rsplit_once('/')
        .map_or_else(|| kind.to_owned(), |(above, _)| row_access_name(kind, above))
        + ".**"
}

/// Returns true if a value of [`ROW_STORE`] names another store than this one.
pub(in crate::kv) fn names_other_store(item: &KeyValue) -> bool {
    item.decode::<EntityStoreName>().is_ok_and(|store| store.name != "embedded")
}

/// Returns true if a key is the record of a queue of jobs, its reminder, or one of its own rows.
pub(in crate::kv) fn is_queue_row(key: &[u8]) -> bool {
    key.strip_prefix(HOSTED_ROWS.as_bytes()).is_some_and(|row| {
        row.starts_with(b"state/macula-jobs/") || row.starts_with(b"due/macula-jobs/")
    })
}

/// Returns true if access rules name entities. Otherwise [`check_access`] allows everything.
pub(in crate::kv) fn has_access_rules(caller: &Caller) -> bool {
    caller.rights().is_some_and(|rights| rights.has_rules_for(ENTITY_SERVICE))
}

/// Checks keys against the rules for the entities to which they belong. A caller that `votes` has all data anyway.
pub(in crate::kv) fn check_access(
    caller: &Caller,
    path: PartPath<'_>,
    usage: KeyUse,
    votes: &dyn Fn() -> bool,
) -> Result<(), String> {
    let Some(rights) = caller.rights() else { return Ok(()) };
    if !rights.has_rules_for(ENTITY_SERVICE) || votes() {
        return Ok(());
    }

    let check = |part: &str| {
        rights
            .check_guarded(GuardedData { service: ENTITY_SERVICE, part, name: ENTITY_KEYS })
            .map_err(|denial| format!("{denial}; the rules for entities also protect their keys"))
    };
    check(&entities_of(path, usage))?;

    // A message can be a private request, and its receiver trusts the sender in its key.
    if usage == KeyUse::Create
        && let Some(senders) = senders_of(path)
    {
        check(&senders)?;
    }
    Ok(())
}

/// Returns the pattern, in access rules, of the kind that has sent a message; `None` for another key.
fn senders_of(path: PartPath<'_>) -> Option<String> {
    let message = path.bytes().strip_prefix(HOSTED_ROWS.as_bytes())?.strip_prefix(b"inbox/")?;
    let message = String::from_utf8_lossy(message);
    let (_receiver, id) = message.split_once('\t')?;

    let sender = id.split_once('-').and_then(|(_stamp, sender)| sender.split_once('/'));
    Some(match sender {
        Some((kind, _id)) if !kind.contains(['.', '*']) => row_access_pattern(kind, ""),
        _ => "**".to_owned(),
    })
}

/// Returns the name or the pattern, in access rules, of the entities to which keys belong.
///
/// A node that may call an entity reads its state and its messages, and adds those of the kinds that it may host. All else
/// is for the hosts of its kind.
fn entities_of(path: PartPath<'_>, usage: KeyUse) -> String {
    let text = String::from_utf8_lossy(path.bytes());
    let below = text.strip_prefix(HOSTED_ROWS).or_else(|| text.strip_prefix(PLACEMENT));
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
            row_access_name(kind, rest)
        }
        ("state", PartPath::Prefix(_), _) => row_access_pattern(kind, rest),
        ("inbox", _, Some((id, _))) if usage != KeyUse::Change => row_access_name(kind, id),
        _ => row_access_pattern(kind, ""),
    }
}
