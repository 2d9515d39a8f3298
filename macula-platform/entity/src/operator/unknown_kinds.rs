//! Kinds that the cluster does not know: no node hosts them, and nothing is stored for them.

use std::time::Duration;

use tokio::time::timeout;

use crate::error::Error;
use crate::placement::directory::{self, TableView, no_host};
use crate::placement::table::PlacementTable;
use crate::rows;
use crate::runtime::EntityRuntime;
use crate::store::scan::RowScan;

/// Time limit of the check of a spelling, after which the call goes on.
const SPELLING_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks a kind that a person has typed, before a call. The call itself would wait for the kind's first host.
///
/// # Errors
///
/// [`Error::Unavailable`] if the kind is unknown, and one typing error away from a kind that has a host.
pub async fn check_spelling(runtime: &EntityRuntime, kind: &str) -> Result<(), Error> {
    let check = async {
        let mut view = runtime.0.directory.subscribe();
        let table = view.wait_for(TableView::is_ok).await.ok()?.clone().ok()?;
        similar_kind(kind, &table)?;
        check_known(runtime, kind).await.err()
    };
    timeout(SPELLING_TIMEOUT, Box::pin(check)).await.ok().flatten().map_or(Ok(()), Err)
}

/// Fails for a kind that is certainly unknown. Reads that have found nothing call this.
pub(crate) async fn check_known(runtime: &EntityRuntime, kind: &str) -> Result<(), Error> {
    let Some(table) = Box::pin(table_without(runtime, kind)).await else { return Ok(()) };
    let advice = similar_kind(kind, &table).map_or_else(
        || "Check the spelling, and whether a node hosts the kind".to_owned(),
        |similar| format!("Did you mean {similar:?}?"),
    );
    let reason = no_host(kind, &table);
    Err(Error::Unavailable(format!("{reason}. Nothing is stored for it. {advice}")))
}

/// Returns the table if it has hosts, and neither it nor the store has a trace of the kind.
async fn table_without(runtime: &EntityRuntime, kind: &str) -> Option<PlacementTable> {
    // This node's copy of the table keeps the kinds whose hosts have left.
    let was_seen = runtime.0.directory.view().is_ok_and(|seen| seen.kinds.contains_key(kind));
    if was_seen || runtime.0.kinds.read().contains_key(kind) {
        return None;
    }

    let (table, _) = directory::read(&runtime.0.parts.kv.for_new_user()).await.ok()?;
    if table.kinds.contains_key(kind) || table.hosted_kinds().next().is_none() {
        return None;
    }

    let store = runtime.0.parts.stores.open_marked(&table.marker.as_ref()?.0).await.ok()?;
    for prefix in [rows::states(kind), rows::kind_inboxes(kind)] {
        if RowScan::of_prefix(&*store, &prefix).has_rows().await.ok()? {
            return None;
        }
    }
    Some(table)
}

fn similar_kind<'a>(kind: &str, table: &'a PlacementTable) -> Option<&'a str> {
    table.hosted_kinds().find(|hosted| is_similar(kind, hosted))
}

/// Returns true if two kinds differ at most in case, and in one added, missing, wrong or swapped character.
fn is_similar(one: &str, other: &str) -> bool {
    let one = one.to_ascii_lowercase();
    let other = other.to_ascii_lowercase();

    // Equal characters are removed from both ends, until only the difference is left.
    let mut rests = (one.as_bytes(), other.as_bytes());
    loop {
        rests = match rests {
            ([a, one @ ..], [b, other @ ..]) | ([one @ .., a], [other @ .., b]) if a == b => {
                (one, other)
            }
            ([a, b], swapped) => return swapped == [*b, *a],
            (one, other) => return one.len() <= 1 && other.len() <= 1,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::is_similar;

    #[test]
    fn similar_kinds_differ_in_one_typing_error() {
        for typed in ["Cart", "carts", "art", "cort", "crat", "caart", "CATR"] {
            assert!(is_similar(typed, "cart"), "{typed}");
        }
        for typed in ["ca", "cost", "trac", "cartel", "order", ""] {
            assert!(!is_similar(typed, "cart"), "{typed}");
        }
    }
}
