//! Report of a stop to the supervisor, which limits its time even if the actor has stopped itself.

use std::future::poll_fn;
use std::pin::pin;

use crate::context::TreePosition;
use crate::path::ChildId;
use crate::proto::StopPlan;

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

/// Tells the supervisor that an incarnation has begun to stop. Returns how it stops.
pub(crate) fn report_stopping(position: &TreePosition, incarnation: u64) -> Option<StopPlan> {
    let (path, tree) = position.with_tree()?;
    let supervisor = tree.supervisor(&path.parent()?)?;
    supervisor.note_stopping(&ChildId::unchecked(path.name()), incarnation)
}

/// Tells the supervisor not to restart an incarnation that stops itself, even if its stop fails.
pub(crate) fn report_last_incarnation(position: &TreePosition, incarnation: u64) {
    if let Some((path, tree)) = position.with_tree()
        && let Some(supervisor) = path.parent().and_then(|parent| tree.supervisor(&parent))
    {
        supervisor.note_last_incarnation(&ChildId::unchecked(path.name()), incarnation);
    }
}
