//! Space that a commit needs in the store.
//!
//! A full store refuses new data, but has a reserve for the commits that make room. Each change notes only a fact about itself,
//! and [`SpaceFacts::needed`] derives the space from all of them.

use crate::config::KindClass;

/// Part of a store that may take a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreSpace {
    /// A full store refuses the commit.
    Quota,
    /// A full store should take the commit.
    Reserve,
}

/// Effect of changes on the size of an entity. Of two effects in one commit, the later variant counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowBalance {
    #[default]
    Even,
    /// The commit deletes rows, or prepares that.
    Frees,
    /// A turn has made the entity grow.
    Adds,
}

/// Way in which changes remove their entity. Of two ways in one commit, the later variant counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EntityRemoval {
    /// A stored entity has expired, or an operator has reset it.
    Expiry,
    /// The commit has a step of a final deletion.
    Final,
}

/// Facts about the changes in one commit.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SpaceFacts {
    pub(super) balance: RowBalance,
    pub(super) removal: Option<EntityRemoval>,
}

/// Facts about an entity at the seal of a commit.
#[derive(Debug, Clone, Copy)]
pub(super) struct SealedEntity {
    pub(super) class: KindClass,
    /// True if the record has a state, reminders or labels.
    pub(super) has_data: bool,
    pub(super) sends_messages: bool,
}

impl RowBalance {
    /// Returns the effect of a change by a number of bytes.
    pub(super) const fn of_growth(growth: i64) -> Self {
        match growth {
            ..0 => Self::Frees,
            0 => Self::Even,
            1.. => Self::Adds,
        }
    }
}

impl SpaceFacts {
    pub(super) const fn needed(self, entity: SealedEntity) -> StoreSpace {
        // A turn after the removal may have given the entity new data. Only a final deletion needs its messages.
        let only_removes = match self.removal {
            None => false,
            Some(EntityRemoval::Expiry) => !entity.has_data && !entity.sends_messages,
            Some(EntityRemoval::Final) => !entity.has_data,
        };
        let makes_room = match self.balance {
            RowBalance::Even => entity.class.works_in_full_store(),
            RowBalance::Frees => true,
            RowBalance::Adds => false,
        };
        if only_removes || makes_room { StoreSpace::Reserve } else { StoreSpace::Quota }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_store_takes_only_commits_that_remove_or_free() {
        use EntityRemoval::{Expiry, Final};
        use RowBalance::{Adds, Even, Frees};
        use StoreSpace::{Quota, Reserve};

        let empty =
            SealedEntity { class: KindClass::Program, has_data: false, sends_messages: false };
        let sending = SealedEntity { sends_messages: true, ..empty };
        let with_data = SealedEntity { has_data: true, ..empty };
        let system = SealedEntity { class: KindClass::System, ..with_data };
        for (balance, removal, entity, expected) in [
            (Even, None, with_data, Quota),
            (Frees, None, with_data, Reserve),
            (Frees.max(Adds), None, with_data, Quota),
            (Even, None, system, Reserve),
            (Adds, None, system, Quota),
            (Adds, Some(Expiry), empty, Reserve),
            (Even, Some(Expiry), sending, Quota),
            (Even, Some(Expiry), with_data, Quota),
            (Even, Some(Final.max(Expiry)), sending, Reserve),
            (Even, Some(Final), with_data, Quota),
        ] {
            let facts = SpaceFacts { balance, removal };
            assert_eq!(facts.needed(entity), expected, "{facts:?}, {entity:?}");
        }
    }
}
