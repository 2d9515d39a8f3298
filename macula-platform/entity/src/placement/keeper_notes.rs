//! Keepers that may have items of entities whose records are gone.
//!
//! A record names the keepers of its entity, but items can outlast that record: the entity may expire, or never store a state.
//! So a host notes such a keeper for the whole kind before a record forgets it. A node that may not list the keepers asks the noted
//! ones in each deletion.
//! The table orders the note before the assignment of any later owner, so that owner knows it.
//! A deletion from outside removes the notes of keepers that no longer exist, once no node hosts keepers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula_platform_store::kv::limits::PLACEMENT;

use crate::address::{EntityAddress, SYSTEM_KIND};

/// Maximum number of the notes of a kind. Each one costs every deletion a message.
const NOTES_MAX: usize = 64;

/// Number of notes from which the keeper of another tenant gets none, because a program can have any number of those.
const FOREIGN_NOTES_MAX: usize = 8;

/// Keeper, as seen from any entity of a kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeeperNote {
    /// The keeper with this name.
    Fixed(String),
    /// The keeper with this name in the entity's own tenant.
    OfTenant(String),
}

impl KeeperNote {
    /// Returns the note for a keeper that an entity has used.
    pub(crate) fn of(entity: &EntityAddress, keeper: &str) -> Self {
        match keeper.split_once('/') {
            Some((tenant, name)) if !tenant.is_empty() && tenant == entity.tenant() => {
                Self::OfTenant(name.to_owned())
            }
            _ => Self::Fixed(keeper.to_owned()),
        }
    }

    /// Parses the two last parts of a key.
    pub(super) fn parse(scope: &str, name: String) -> Option<Self> {
        match scope {
            "fixed" => Some(Self::Fixed(name)),
            "tenant" => Some(Self::OfTenant(name)),
            _ => None,
        }
    }

    pub(crate) fn key(&self, kind: &str) -> Bytes {
        let (scope, name) = match self {
            Self::Fixed(name) => ("fixed", name),
            Self::OfTenant(name) => ("tenant", name),
        };
        format!("{PLACEMENT}kinds/{kind}/queue/{scope}/{name}").into()
    }

    /// Returns the keeper that the note means for the entities of a tenant; `None` if they cannot have used one.
    pub(crate) fn address(&self, tenant: &str) -> Option<EntityAddress> {
        match self {
            Self::Fixed(name) => EntityAddress::new(SYSTEM_KIND, name).ok(),
            Self::OfTenant(_) if tenant.is_empty() => None,
            Self::OfTenant(name) => {
                EntityAddress::new(SYSTEM_KIND, &format!("{tenant}/{name}")).ok()
            }
        }
    }

    /// Returns true if the note stands for a keeper in any tenant.
    pub(crate) fn matches(&self, keeper: &str) -> bool {
        match self {
            Self::Fixed(name) => name == keeper,
            Self::OfTenant(name) => keeper.split_once('/').is_some_and(|(_, own)| own == name),
        }
    }

    /// Returns true if a kind that has so many notes can take this one too.
    pub(crate) fn fits_beside(&self, count: usize) -> bool {
        let is_foreign = matches!(self, Self::Fixed(name) if name.contains('/'));
        count < if is_foreign { FOREIGN_NOTES_MAX } else { NOTES_MAX }
    }
}

/// Notes of each kind that has any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeeperNotes(BTreeMap<Arc<str>, BTreeSet<KeeperNote>>);

impl KeeperNotes {
    pub(crate) fn notes(&self, kind: &str) -> impl Iterator<Item = &KeeperNote> {
        self.0.get(kind).into_iter().flatten()
    }

    pub(crate) fn contains(&self, kind: &str, note: &KeeperNote) -> bool {
        self.0.get(kind).is_some_and(|notes| notes.contains(note))
    }

    /// Returns the keepers that the deletion of an entity asks beside those in its record.
    pub(crate) fn of_entity(&self, entity: &EntityAddress) -> impl Iterator<Item = EntityAddress> {
        self.notes(entity.kind()).filter_map(|note| note.address(entity.tenant()))
    }

    pub(super) fn apply(&mut self, kind: &str, note: KeeperNote, is_stored: bool) {
        let notes = self.0.entry(kind.into()).or_default();
        if is_stored {
            notes.insert(note);
        } else {
            notes.remove(&note);
        }
    }
}
