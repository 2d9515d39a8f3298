//! [Upkeep](crate::rows::upkeep) of an entity in memory: one pass at a time, beside the turns.
//!
//! The *upkeep* is the work on an entity's rows that needs several commits. The record names its *tasks*. A *pass* does one task:
//! it reads rows page by page, and adds writes to the entity's commits. A *wide* commit has more rows than usual.

use std::ops::Range;
use std::time::Instant;

use macula_core::wire::BodyError;

use super::entity_commits::EntityCommits;
use super::reply_rows::ReplyRows;
use crate::address::EntityAddress;
use crate::draft::EntityDraft;
use crate::rows::upkeep::{UpkeepPass, UpkeepTask};
use crate::store::RowPage;

#[derive(Debug, Default)]
pub(super) struct EntityUpkeep {
    pass: Option<Box<UpkeepPass>>,
}

/// Parts of an entity to which a pass adds its writes.
pub(super) struct UpkeepTarget<'a> {
    pub(super) address: &'a EntityAddress,
    pub(super) draft: &'a mut EntityDraft,
    pub(super) commits: &'a EntityCommits,
    pub(super) reply_rows: &'a mut ReplyRows,
    /// Maximum number of writes in one commit, if the store has refused a larger one.
    pub(super) rows_max: Option<usize>,
    pub(super) takes_wide_commits: bool,
}

impl EntityUpkeep {
    pub(super) const fn is_running(&self) -> bool {
        self.pass.is_some()
    }

    fn is_reading(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.is_reading())
    }

    /// Returns the time of the next read, if the last one has failed.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.pass.as_ref()?.retry_at()
    }

    /// Continues the tasks that the record asks for, and returns the keys of which a page has to be read now.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        wall_ms: u64,
        mut target: UpkeepTarget<'_>,
    ) -> Option<Range<String>> {
        // An urgent task replaces another pass, which begins again later. A read in flight has to end first, or the new pass
        // would get its page.
        if let Some(urgent) = UpkeepTask::urgent(target.draft.record())
            && !self.is_reading()
        {
            self.pass.take_if(|pass| pass.task != urgent);
        }

        let mut last_task = None;
        loop {
            let pass = match &mut self.pass {
                Some(pass) => pass,
                none @ None => {
                    let task = UpkeepTask::next(target.draft.record(), last_task, wall_ms)?;
                    none.insert(Box::new(target.new_pass(task)))
                }
            };

            target.add_writes(pass);
            if !pass.is_done() {
                let sealed = target.commits.sealed().map(|commit| commit.sealed.changes.rows());
                let uncommitted = target.draft.pending().rows().iter().chain(sealed.unwrap_or(&[]));
                return pass.poll_read(now, uncommitted);
            }

            pass.task.finish(target.draft.record_mut(), wall_ms);
            last_task = Some(pass.task);
            self.pass = None;
        }
    }

    /// Ends the read in flight. `page` is `None` if the read has failed. A damaged journal fails, and is read again later.
    pub(super) fn finish_read(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        page: Option<RowPage>,
    ) -> Result<(), BodyError> {
        debug_assert!(self.is_reading(), "a page has come for a pass that does not read");
        let Some(pass) = &mut self.pass else { return Ok(()) };

        let Some(page) = page else {
            pass.fail_read(now);
            return Ok(());
        };
        pass.finish_read(address, page).inspect_err(|_| pass.fail_read(now))
    }

    /// Notes that a commit of the entity has succeeded.
    pub(super) fn note_commit(&mut self) {
        if let Some(pass) = &mut self.pass {
            pass.note_commit();
        }
    }

    /// Notes that a row is newer than the current page shows.
    pub(super) fn note_write(&mut self, key: &str) {
        if let Some(pass) = &mut self.pass {
            pass.note_write(key);
        }
    }
}

impl UpkeepTarget<'_> {
    fn new_pass(&self, task: UpkeepTask) -> UpkeepPass {
        let pending_commits = usize::from(!self.draft.pending().is_empty());
        let sealed_commits = usize::from(self.commits.sealed().is_some());
        UpkeepPass::new(task, self.address, pending_commits + sealed_commits)
    }

    /// Moves writes of a pass to the pending changes, as many as fit.
    fn add_writes(&mut self, pass: &mut UpkeepPass) {
        if let Some(rows_max) = self.rows_max {
            pass.rows_max = rows_max;
        }

        let pending = self.draft.pending_mut();
        while pending.has_spare_row()
            && pending.upkeep_rows() < pass.rows_max
            && let Some((key, value)) = pass.poll_write()
        {
            self.reply_rows.note_write(&key, value.as_ref());
            pending.set_upkeep_row(key, value);
        }

        // The record may be too long for a wide commit.
        if self.takes_wide_commits && !self.draft.pending().has_record() {
            let commit = self.draft.pending().rows();
            let writes = pass.poll_wide_writes(self.address, self.draft.record(), commit);
            self.draft.pending_mut().add_upkeep_rows(writes);
        }
    }
}
