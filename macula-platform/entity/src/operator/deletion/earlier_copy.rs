//! Check for the rows that a copy to another store has left at the voters. No deletion and no purge removes those.

use std::ops::Range;

use crate::error::Error;
use crate::runtime::EntityRuntime;
use crate::store::EntityStore as _;
use crate::store::embedded::EmbeddedStore;
use crate::store::scan::RowScan;

/// Returns the embedded store, unless the cluster uses it.
pub(super) async fn unused_store(runtime: &EntityRuntime) -> Result<Option<EmbeddedStore>, Error> {
    let embedded = EmbeddedStore::new(&runtime.0.parts.kv);
    let Some((marker, _)) = runtime.read_table().await?.marker else { return Ok(None) };
    let is_in_use = marker.id == embedded.id().await?;
    Ok(if is_in_use { None } else { Some(embedded) })
}

/// Fails if the unused store has a row with one of these keys.
pub(super) async fn check_absent(unused: &EmbeddedStore, keys: Range<String>) -> Result<(), Error> {
    if !RowScan::between(unused, keys.start, keys.end).has_rows().await? {
        return Ok(());
    }
    Err(Error::Conflict(
        "the voters and their backups still have this data from before `macula entity copy`: remove that copy with \
         `macula kv delete --prefix macula/entities/`".to_owned(),
    ))
}
