//! Kinds of the entities whose jobs a queue has. A deletion reads them, because a job can outlast the record of its entity.
//!
//! Each write of a row notes the senders of its jobs. After an owner that has not done so, a pass reads all rows. That pass
//! misses no job, because a job that moves behind the cursor is written. The kinds are forgotten when the queue is empty.

use macula_platform_entity::RowPage;

use super::indexing;
use super::step::StepProgress;
use super::txn::QueueTxn;
use crate::record::{QueueRecord, QueueSenders};
use crate::rows::{self, RESULT, decode_jobs};

/// Begins the pass if the senders describe other rows than the queue has.
pub(super) fn check(record: &mut QueueRecord) {
    if record.senders.version != record.version && has_jobs(record) {
        reset(record);
    }
}

pub(super) fn reset(record: &mut QueueRecord) {
    record.senders = QueueSenders::default();
    record.senders.cursor = Some(RESULT.to_owned());
}

/// Notes the senders of a page. A request goes on up to the end of the first page that has more rows behind it.
pub(super) fn collect(txn: &mut QueueTxn, page: &RowPage) -> StepProgress<()> {
    for (row, value) in &page.rows {
        let jobs = txn.decode(row, value, decode_jobs).unwrap_or_default();
        txn.note_senders(&jobs);
    }

    indexing::move_cursor(&mut txn.record.senders.cursor, rows::after_page(page))
}

/// Ties the senders to the rows of a commit.
pub(super) fn finish(record: &mut QueueRecord) {
    if has_jobs(record) {
        record.senders.version = record.version;
    } else {
        record.senders = QueueSenders::default();
    }
}

const fn has_jobs(record: &QueueRecord) -> bool {
    record.bytes > 0 || record.retention.next_result.is_some()
}
