//! Table of the keys below `macula/`: who may read and write them, and how the store treats them.
//!
//! The [voters](super::server::permissions) apply the table in addition to the access rules for the names of the keys.
//! The keys whose users are `Hosts` have [further rules](super::hosted_rows).

use macula_core::network::{ENROLMENT_KEYS, PartPath};

use super::hosted_rows::{HOSTED_ROWS, PLACEMENT, ROW_DELETION, ROW_FENCES, ROW_STORE};
use super::limits::{CLAIMS, DEPARTED, PRESENCE, RESTORING};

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
    /// Issuers of certificates. Voters and operators can delete the key.
    Issuers,
    /// Nodes that may use all keys, including all hosted rows.
    Restorers,
    /// Nodes that have the right to the hosted rows to which the key belongs.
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
    ROW_STORE       Members Hosts      true    true;
    PLACEMENT       Members Hosts      true    false;
    ROW_DELETION    Members Nobody     false   true;
    ROW_FENCES      Hosts   Hosts      true    true;
    HOSTED_ROWS     Hosts   Hosts      false   true;
    ENROLMENT_KEYS  Members Issuers    false   true;
    RESERVED        Members Nobody     false   true;
}

/// Returns the row of a key, or `None` for a key of programs.
pub(super) fn row_of(key: &[u8]) -> Option<&'static ReservedKeys> {
    if !key.starts_with(RESERVED.as_bytes()) {
        return None;
    }
    TABLE.iter().find(|row| {
        key.strip_prefix(row.name.as_bytes())
            .is_some_and(|rest| rest.is_empty() || row.name.ends_with('/'))
    })
}

/// Returns true if backups have a key.
pub(super) fn is_data(key: &[u8]) -> bool {
    row_of(key).is_none_or(|row| row.is_data)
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
