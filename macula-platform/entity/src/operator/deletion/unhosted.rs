//! The part of a deletion that an owner does in the background, for a kind without a host.

use macula_core::clock::{Clock as _, TokioClock};

use crate::address::EntityAddress;
use crate::error::Error;
use crate::forwarding::{SettledMessages, settle};
use crate::limits::millis;
use crate::operator::stored::read_record;
use crate::operator::unhosted::{is_unhosted, take_epoch};
use crate::operator::unhosted_erasure::continue_erasure;
use crate::rows;
use crate::runtime::EntityRuntime;
use crate::store::scan::RowScan;

/// Takes the receipts of keepers for a deleted entity, and removes its rows. Does nothing if a host can do that.
pub(super) async fn complete(
    runtime: &EntityRuntime,
    address: &EntityAddress,
) -> Result<(), Error> {
    let table = runtime.read_table().await?;
    let Some((marker, _)) = &table.marker else { return Ok(()) };
    if address.is_keeper() || !is_unhosted(&table, address) {
        return Ok(());
    }
    let store = runtime.0.parts.stores.open_marked(marker).await?;

    let record = read_record(&*store, address).await?;
    if record.has_content() {
        return Ok(());
    }
    Box::pin(settle(&*store, SettledMessages::To(address))).await?;
    let has_messages = RowScan::of_prefix(&*store, &rows::inbox(address)).has_rows().await?;
    let now_ms = millis(TokioClock.since_epoch());
    let is_due = record.deletion_due_ms().is_some_and(|due_ms| due_ms <= now_ms);
    if !is_due && !record.rows.has_work() && !has_messages {
        return Ok(());
    }

    let Some(taken) = take_epoch(runtime, &table, &*store, address).await? else { return Ok(()) };
    Box::pin(continue_erasure(&*store, taken.epoch, address)).await
}
