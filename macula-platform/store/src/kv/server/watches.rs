//! Requests of watches, which wait at a voter until a key with their prefix changes.

use std::time::Duration;

use bytes::Bytes;
use macula_platform_raft::timer;

use super::shares::CapacityInUse;
use crate::kv::command::Revision;
use crate::kv::limits::PAGE_MAX;
use crate::kv::state::{Events, KvMember};
use crate::kv::waiters::ParkedWatch;
use crate::kv::wire::KvErrorResponse;

/// Interval at which a waiting watch checks its member's contact to the cluster.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a watch that wants progress gets a response, if other keys have changed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time for which a watch waits.
const WATCH_MAX: Duration = Duration::from_secs(60);

/// Time for which a watch waits for an event.
pub(super) struct EventWait {
    /// The wait while no key changes.
    idle: Duration,
    /// The wait while only other keys change. At most `idle`.
    busy: Duration,
}

impl EventWait {
    pub(super) fn new(wait_ms: u64, wants_progress: bool) -> Self {
        let idle = Duration::from_millis(wait_ms).min(WATCH_MAX);
        let busy = if wants_progress { idle.min(PROGRESS_INTERVAL) } else { idle };
        Self { idle, busy }
    }
}

/// Makes a follower apply the next change of any key as soon as that is committed, as if a watch waited for it.
pub(super) fn follow_next_change(member: &KvMember) {
    let is_new = member.state().park(Bytes::new()).is_new;
    if is_new {
        member.request_commit();
    }
}

/// Returns at most `max` events after a revision, and waits for them. Only a member with contact to the
/// cluster reports that there are none. The wait ends early if another node needs the capacity.
pub(super) async fn events(
    member: &KvMember,
    prefix: &Bytes,
    after: Revision,
    max: u64,
    wait: EventWait,
    capacity: &CapacityInUse<'_>,
) -> Result<Events, KvErrorResponse> {
    let max = usize::try_from(max).unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX);
    let began = timer::now();
    let busy_until = began + wait.busy;
    let idle_until = began + wait.idle;
    let mut upto = after;
    let mut parked: Option<ParkedWatch> = None;
    loop {
        if !member.is_in_group() || !member.is_healthy() {
            return Err(KvErrorResponse::NotLeader(member.leader().map(Into::into)));
        }

        let now = timer::now();
        let is_progress_due = now >= busy_until;
        let watch = {
            let state = member.state();
            if let Some(parked) = &parked {
                upto = upto.max(parked.unchanged_upto(&state));
            }

            // A client may know more than this member has yet.
            if upto <= state.revision() {
                let found = state.events_after(upto, prefix, max)?;
                if !found.events.is_empty() || found.has_more {
                    return Ok(found);
                }
                upto = found.upto;
            }

            let reports_progress = is_progress_due && upto > after;
            if reports_progress || now >= idle_until || capacity.must_yield() {
                // A lower revision than the client's tells it that this member is behind.
                let upto = upto.min(state.revision());
                drop(state);

                // A client that does not wait here may ask again for a revision that it knows to be committed.
                member.request_commit();
                return Ok(Events { events: Vec::new(), upto, has_more: false });
            }

            // Once progress is due, the change of any key ends the wait.
            state.park(if is_progress_due { Bytes::new() } else { prefix.clone() })
        };

        // A follower has not asked for the commit notices of entries that came before the prefix.
        if watch.is_new {
            member.request_commit();
        }

        let until = if is_progress_due { idle_until } else { busy_until };
        let check_at = until.min(now + CONTACT_CHECK_INTERVAL);
        drop(tokio::time::timeout_at(check_at.into(), parked.insert(watch).woken()).await);
    }
}
