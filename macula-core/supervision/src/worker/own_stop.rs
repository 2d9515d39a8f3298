//! Report of a stop to the supervisor, which limits its time even if the actor has stopped itself.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use crate::context::TreePosition;
use crate::path::ChildId;
use crate::supervisor::SupervisorRecord;

/// Runs the last code of an incarnation, and tells the supervisor when that code first waits.
///
/// Code that ends at once needs no limit, so it costs the supervisor nothing.
pub(super) async fn within_stop_limit<F: Future>(
    position: &TreePosition,
    incarnation: u64,
    code: F,
) -> F::Output {
    let mut code = pin!(code);
    let mut is_reported = false;
    poll_fn(|context| {
        let poll = code.as_mut().poll(context);
        if poll.is_pending() && !is_reported {
            is_reported = true;
            report_stopping(position, incarnation);
        }
        poll
    })
    .await
}

/// Returns the supervisor of a child, and the child's id there, while the tree has that supervisor.
pub(crate) fn supervisor_of(position: &TreePosition) -> Option<(Arc<SupervisorRecord>, ChildId)> {
    let (path, tree) = position.with_tree()?;
    let supervisor = tree.supervisor(&path.parent()?)?;
    Some((supervisor, ChildId::unchecked(path.name())))
}

/// Tells the supervisor that an incarnation has begun to stop.
fn report_stopping(position: &TreePosition, incarnation: u64) {
    let Some((supervisor, id)) = supervisor_of(position) else { return };
    supervisor.note_stopping(&id, incarnation);
}
