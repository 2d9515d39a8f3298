//! Marks by which a commit tells the projections of its kind that a state has changed.
//!
//! A commit replaces the marks of the entity's last change. So a projection that stands still costs one row for each entity,
//! however often that entity changes.

use std::sync::Arc;

use bytes::Bytes;

use crate::rows::own::RowWrite;
use crate::rows::projection::{ChangeMark, ProjectionKeys};
use crate::rows::record::EntityRecord;

/// State of an entity whose kind has projections.
#[derive(Debug)]
pub(super) struct ProjectedState {
    projections: Arc<[ProjectionKeys]>,
    /// The state as it was last read or sealed.
    sealed: Option<Bytes>,
    /// Mark of that state. A record without a state does not have it.
    mark: Option<ChangeMark>,
}

impl ProjectedState {
    pub(super) fn new(projections: Arc<[ProjectionKeys]>, record: &EntityRecord) -> Self {
        Self { projections, sealed: record.state.clone(), mark: record.mark }
    }

    /// Returns the maximum number of rows that [`seal`](Self::seal) adds to a commit.
    pub(super) fn rows_max(&self) -> usize {
        2 * self.projections.len()
    }

    /// Returns the writes for a record that is being sealed, and notes their mark in that record.
    pub(super) fn seal(
        &mut self,
        id: &str,
        record: &mut EntityRecord,
        new_mark: impl FnOnce() -> ChangeMark,
    ) -> Vec<RowWrite> {
        if record.state == self.sealed {
            return Vec::new();
        }
        self.sealed.clone_from(&record.state);

        let mark = new_mark();
        let earlier = self.mark.replace(mark);
        record.mark = record.state.is_some().then_some(mark);

        let mut writes = Vec::new();
        for keys in self.projections.iter() {
            // After a copy to another store, an epoch can come again.
            writes.extend(earlier.filter(|it| *it != mark).map(|it| (keys.mark(id, it), None)));
            writes.push((keys.mark(id, mark), Some(Bytes::new())));
        }
        writes
    }
}
