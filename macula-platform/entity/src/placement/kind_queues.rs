//! Queues that may have jobs of entities whose records are gone.
//!
//! A record names the queues of its entity, but jobs can outlast that record: the entity may expire, or never store a state.
//! So a host notes such a queue for the whole kind before a record forgets it. A node that may not list the queues asks the noted
//! ones in each deletion.
//! The table orders the note before the claim of any later owner, so that owner knows it.
//! A deletion from outside removes the notes of queues that no longer exist, once no node hosts queues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula_platform_store::kv::limits::PLACEMENT;

use crate::address::{EntityAddress, QUEUE_KIND};

/// Maximum number of the notes of a kind. Each one costs every deletion a message.
const NOTES_MAX: usize = 64;

/// Number of notes from which the queue of another tenant gets none, because a program can have any number of those.
const FOREIGN_NOTES_MAX: usize = 8;

/// Queue, as seen from any entity of a kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NotedQueue {
    /// The queue with this name.
    Fixed(String),
    /// The queue with this name in the entity's own tenant.
    OfTenant(String),
}

impl NotedQueue {
    /// Returns the note for a queue that an entity has used.
    pub(crate) fn of(entity: &EntityAddress, queue: &str) -> Self {
        match queue.split_once('/') {
            Some((tenant, name)) if !tenant.is_empty() && tenant == entity.tenant() => {
                Self::OfTenant(name.to_owned())
            }
            _ => Self::Fixed(queue.to_owned()),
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

    /// Returns the queue that the note means for the entities of a tenant; `None` if they cannot have used one.
    pub(crate) fn address(&self, tenant: &str) -> Option<EntityAddress> {
        match self {
            Self::Fixed(name) => EntityAddress::new(QUEUE_KIND, name).ok(),
            Self::OfTenant(_) if tenant.is_empty() => None,
            Self::OfTenant(name) => {
                EntityAddress::new(QUEUE_KIND, &format!("{tenant}/{name}")).ok()
            }
        }
    }

    /// Returns true if the note stands for a queue in any tenant.
    pub(crate) fn matches(&self, queue: &str) -> bool {
        match self {
            Self::Fixed(name) => name == queue,
            Self::OfTenant(name) => queue.split_once('/').is_some_and(|(_, own)| own == name),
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
pub(crate) struct KindQueues(BTreeMap<Arc<str>, BTreeSet<NotedQueue>>);

impl KindQueues {
    pub(crate) fn notes(&self, kind: &str) -> impl Iterator<Item = &NotedQueue> {
        self.0.get(kind).into_iter().flatten()
    }

    pub(crate) fn contains(&self, kind: &str, note: &NotedQueue) -> bool {
        self.0.get(kind).is_some_and(|notes| notes.contains(note))
    }

    /// Returns the queues that the deletion of an entity asks beside those in its record.
    pub(crate) fn of_entity(&self, entity: &EntityAddress) -> impl Iterator<Item = EntityAddress> {
        self.notes(entity.kind()).filter_map(|note| note.address(entity.tenant()))
    }

    pub(super) fn apply(&mut self, kind: &str, note: NotedQueue, is_stored: bool) {
        let notes = self.0.entry(kind.into()).or_default();
        if is_stored {
            notes.insert(note);
        } else {
            notes.remove(&note);
        }
    }
}
