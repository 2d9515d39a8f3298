//! Samples of the load of all workers in a tree. No idle worker is woken, and nothing runs between two samples.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::clock::{Clock as _, TokioClock, millis};
use crate::context::SharedTreeContext;
use crate::load::{ActorLoad, LoadMeter};
use crate::metrics::real;
use crate::path::{ChildId, Path};

use super::record::{ChildListing, SampledChild};

/// Timeout for the response of one supervisor.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that busy workers get to count their messages for the metrics.
const COUNT_DELAY: Duration = Duration::from_millis(50);

/// Children of all running supervisors.
struct TreeListing {
    supervisors: Vec<ChildListing>,
    /// False if a supervisor has not responded.
    is_complete: bool,
}

/// Returns the load of each worker at the end of a period.
pub(super) async fn measure(
    tree: &SharedTreeContext,
    period: Duration,
) -> BTreeMap<Path, ActorLoad> {
    let TreeListing { supervisors, .. } = list(tree).await;
    request_counts(tree, &supervisors);

    let began = TokioClock.now();
    let children = || supervisors.iter().flat_map(|listing| &listing.children);
    let before: Vec<_> = children().map(|(_, record)| record.load()).collect();
    tokio::time::sleep(period).await;
    let seconds = TokioClock.now().saturating_duration_since(began).as_secs_f64();
    let after: Vec<_> = children().map(|(_, record)| record.load()).collect();

    let paths = supervisors
        .iter()
        .flat_map(|listing| listing.children.iter().map(|(id, _)| listing.path.join(id)));
    let loads = paths.zip(before.into_iter().zip(after)).filter_map(|(path, (before, after))| {
        let after = after?;
        let messages = real(after.handled.saturating_sub(before?.handled));
        let load = ActorLoad {
            mailbox_len: after.mailbox_len,
            mailbox_capacity: after.capacity,
            messages: after.handled,
            messages_per_s: if seconds > 0.0 { messages / seconds } else { 0.0 },
            busy_ms: after.busy_for.map(millis),
        };
        Some((path, load))
    });
    loads.collect()
}

/// Takes a sample for the metrics.
pub(super) async fn update(tree: &SharedTreeContext, meter: &mut LoadMeter) {
    let TreeListing { supervisors, is_complete } = list(tree).await;
    if request_counts(tree, &supervisors) {
        tokio::time::sleep(COUNT_DELAY).await;
    }

    meter.begin();
    for listing in supervisors {
        let shared = shared_label(tree, &listing.path);
        for (id, record) in listing.children {
            let Some(load) = record.load() else { continue };
            let path = listing.path.join(&id);
            let label = match &shared {
                Some(shared) => shared,
                None if id.number().is_some() => &listing.path,
                None => &path,
            };
            let label = if label.as_str().is_empty() { label.name() } else { label.as_str() };
            meter.add(label, path.clone(), record.incarnation(), load);
        }
    }
    meter.end(is_complete);
}

async fn list(tree: &SharedTreeContext) -> TreeListing {
    // All requests are sent first, so that the supervisors respond at the same time.
    let running = tree.supervisors().into_iter();
    let running = running.filter_map(|record| record.state.lock().running.clone());
    let responses: Vec<_> = running.map(|running| running.list()).collect();

    let mut listing = TreeListing { supervisors: Vec::new(), is_complete: true };
    let deadline = TokioClock.now() + LISTING_TIMEOUT;
    for response in responses {
        // A response that has arrived is taken after the deadline too.
        match tokio::time::timeout_at(deadline.into(), response).await {
            Ok(Ok(children)) => listing.supervisors.push(children),
            // The supervisor has ended.
            Ok(Err(_closed)) => {}
            Err(_elapsed) => listing.is_complete = false,
        }
    }
    listing
}

/// Makes the program's workers count their messages. Returns true if one of them is busy.
fn request_counts(tree: &SharedTreeContext, supervisors: &[ChildListing]) -> bool {
    let workload = tree.environment.workload.clone().unwrap_or_default();
    let of_program = supervisors.iter().filter(|listing| workload.contains(&listing.path));

    let mut is_busy = false;
    for (_, child) in of_program.flat_map(|listing| &listing.children) {
        // A task has no mailbox in which messages could hide.
        let SampledChild::Actor(record) = child else { continue };
        let Some(load) = record.load() else { continue };
        record.request_count();
        is_busy |= load.busy_for.is_some();
    }
    is_busy
}

/// Returns the label that all children of a supervisor share: the first dynamic supervisor in its path.
///
/// The workload of a node is dynamic too, but its children are those that the program has named.
fn shared_label(tree: &SharedTreeContext, supervisor: &Path) -> Option<Path> {
    let mut ids = supervisor.as_str().split_terminator('/');
    let mut part = Path::root();
    loop {
        let is_dynamic = tree.supervisor(&part).is_none_or(|record| record.dynamic);
        if is_dynamic && tree.environment.workload.as_ref() != Some(&part) {
            return Some(part);
        }
        part = part.join(&ChildId::unchecked(ids.next()?));
    }
}
