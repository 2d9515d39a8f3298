//! Table of the keys below `macula/`: who may read and write them, and how the store treats them.
//!
//! The [voters](super::server::permissions) apply the table in addition to the access rules for the names of the keys.

use macula_core::network::PartPath;

use super::limits::{
    CLAIMS, DEPARTED, ENTITIES, ENTITY_DELETION, ENTITY_FENCES, ENTITY_STORE, PLACEMENT, PRESENCE,
    RESTORING,
};

/// Prefix of the framework's own keys.
pub(super) const RESERVED: &str = "macula/";

/// Nodes that may do something with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyUsers {
    /// All nodes.
    Members,
    /// The node that has the lease of the key. Voters and operators can change the value.
    LeaseOwner,
    /// The node whose id ends the key, voters and operators.
    NamedNode,
    /// Nodes that may change the cluster.
    Operators,
    /// Nodes that may use all keys and all entities.
    Restorers,
    /// Nodes that may call the entities to which the key belongs.
    Hosts,
    /// No node puts the key, except for a restore. Voters and operators can delete it.
    Nobody,
}

/// Row of the table.
#[derive(Debug)]
pub(super) struct ReservedKeys {
    /// Name of one key, or a prefix that ends with a slash.
    pub(super) name: &'static str,
    pub(super) readers: KeyUsers,
    pub(super) writers: KeyUsers,
    /// True if the keys may use the reserve of a full store.
    pub(super) has_reserve: bool,
    /// True if backups have the keys. The others describe running nodes.
    pub(super) is_data: bool,
}

macro_rules! table {
    ($($name:ident $readers:ident $writers:ident $has_reserve:literal $is_data:literal;)*) => {
        /// All rows. The first one that matches a key applies.
        pub(super) const TABLE: &[ReservedKeys] = &[$(ReservedKeys {
            name: $name,
            readers: KeyUsers::$readers,
            writers: KeyUsers::$writers,
            has_reserve: $has_reserve,
            is_data: $is_data,
        }),*];
    };
}

table! {
    // keys         readers writers    reserve data
    CLAIMS          Members LeaseOwner true    false;
    PRESENCE        Members NamedNode  true    false;
    DEPARTED        Members Operators  true    false;
    RESTORING       Members Restorers  false   false;
    ENTITY_STORE    Members Hosts      true    true;
    PLACEMENT       Members Hosts      true    false;
    ENTITY_DELETION Members Nobody     false   true;
    ENTITY_FENCES   Hosts   Hosts      true    true;
    ENTITIES        Hosts   Hosts      false   true;
    RESERVED        Members Nobody     false   true;
}

/// Returns the row of a key, or `None` for a key of programs.
pub(super) fn row_of(key: &[u8]) -> Option<&'static ReservedKeys> {
    let matches = |row: &&ReservedKeys| {
        key.strip_prefix(row.name.as_bytes())
            .is_some_and(|rest| rest.is_empty() || row.name.ends_with('/'))
    };
    key.starts_with(RESERVED.as_bytes()).then(|| TABLE.iter().find(matches))?
}

/// Returns true if backups have a key.
pub(super) fn is_data(key: &[u8]) -> bool {
    row_of(key).is_none_or(|row| row.is_data)
}

/// Use of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyUse {
    Read,
    Create,
    Change,
}

/// Returns the name or the pattern, in access rules, of the entities to which keys belong.
///
/// A node that may call an entity reads its state and its messages, and adds messages. All else is for the hosts of its kind.
pub(super) fn entities_of(path: PartPath<'_>, usage: KeyUse) -> String {
    let text = String::from_utf8_lossy(path.bytes());
    let below = text.strip_prefix(ENTITIES).or_else(|| text.strip_prefix(PLACEMENT));
    let mut parts = below.unwrap_or_default().splitn(3, '/');
    let (table, kind) = (parts.next(), parts.next().filter(|kind| !kind.contains(['.', '*'])));
    let (Some(table), Some(kind), Some(rest)) = (table, kind, parts.next()) else {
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

/// Returns the dotted name of a key in access rules.
#[doc(hidden)]
pub fn access_name(key: &[u8]) -> String {
    PartPath::One(key).dotted()
}

/// Returns the dotted pattern of all keys with a prefix in access rules.
#[doc(hidden)]
pub fn access_pattern(prefix: &[u8]) -> String {
    PartPath::Prefix(prefix).dotted()
}
