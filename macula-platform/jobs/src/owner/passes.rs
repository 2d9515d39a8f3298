//! Steps of the passes over tables: the read phase reads one page, and the change phase handles it.

use macula_platform_entity::{Error, RowPage};

use super::follow_up::PagePass;
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::QueueTxn;
use super::{census, indexing, lookup, retention, senders, timer};
use crate::rows::{DELAYED, EXPIRY};

impl OwnerStep for PagePass {
    /// `None` if the pass has no work.
    type Read = Option<RowPage>;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<Option<RowPage>, StepStop> {
        let record = &txn.record;
        let range = match *self {
            Self::LoadWindow(section) => Some(txn.window.unread_range(section)),
            Self::SearchUnindexed => lookup::unindexed_cursor(txn).map(indexing::range_from),
            Self::ReadyDelayed => timer::due_range(txn, DELAYED, record.next_delayed.as_deref()),
            Self::CountRetries => census::retries_range(txn),
            Self::SearchStalls => census::stalls_range(txn),
            Self::CollectSenders => record.senders.cursor.as_deref().map(indexing::range_from),
            Self::ExpireKeys => timer::due_range(txn, EXPIRY, record.next_expiry.as_deref()),
            Self::ExpireResults { by_ms } => retention::expired_range(txn, by_ms),
            Self::SweepDead => retention::dead_range(txn),
            Self::BuildIndex => {
                // The pages have to show the rows that this request has changed.
                txn.require_flush()?;
                indexing::build_range(txn)
            }
        };
        range.map(|range| txn.page(range)).transpose()
    }

    fn change(
        &mut self,
        txn: &mut QueueTxn,
        page: Option<RowPage>,
    ) -> Result<StepProgress<()>, Error> {
        let Some(page) = page else { return Ok(StepProgress::Done(())) };
        match *self {
            Self::LoadWindow(section) => txn.extend_window(section, &page),
            Self::SearchUnindexed => lookup::add_unindexed(txn, &page),
            Self::ReadyDelayed => timer::ready_delayed(txn, &page),
            Self::CountRetries => census::count_retries(txn, &page),
            Self::SearchStalls => census::search_stalls(txn, &page),
            Self::CollectSenders => return Ok(senders::collect(txn, &page)),
            Self::ExpireKeys => timer::expire_keys(txn, &page),
            Self::ExpireResults { by_ms } => retention::expire_results(txn, page, by_ms),
            Self::SweepDead => retention::sweep_dead(txn, page),
            Self::BuildIndex => return Ok(indexing::build(txn, &page)),
        }
        Ok(StepProgress::Done(()))
    }
}
