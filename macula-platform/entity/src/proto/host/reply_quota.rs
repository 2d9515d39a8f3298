//! Admission of a call whose outcome is stored, under the quota of its tenant.
//!
//! A call is committed at most once only because its outcome is stored, so the outcome is never left out. Yet a tenant at its
//! quota has to read and to shrink. So the host takes the first of these steps that fits:
//!
//! 1. The host stores the whole reply, within the quota.
//! 2. The host sends the reply, and stores a short error for the retries. A call that adds no data may use the reserve.
//! 3. The host refuses the attempt, and stores nothing.
//!
//! The outcome is stored in the *session*, the entry that an entity has for each client. If the call has a key in `once`, a
//! successful reply is stored a second time under that key, and is never shortened there. The *reserve* is a margin beyond the
//! quota. A *measurement* adds up the rows of a tenant in the store.

use std::task::{Poll, ready};
use std::time::Instant;

use super::calls::WaitingCall;
use super::quota::{QuotaLimit, TenantQuotas};
use super::runner::{TurnResult, reply_of};
use crate::error::Error;
use crate::rows::record::replies::{discarded_outcome, keyed_len, outcome_len};
use crate::rows::record::{ENTRY_OVERHEAD, EntityRecord};
use crate::rows::usage::{self, signed};

/// Growth that the reply to a deletion may cause beyond all limits, in bytes. A tenant at its quota gets no new entities, so the
/// number of such replies is bounded.
const DELETION_GROWTH_MAX: i64 = 2 << 10;

/// Way in which the outcome of a call is stored.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReplyCharge {
    /// Bytes by which the outcome changes the tenant's use of its quota.
    pub(super) growth: i64,
    /// True if the session gets a short error in place of the reply.
    pub(super) is_discarded: bool,
}

/// Checks the changes of a call together with its stored outcome. If that is pending, a measurement has been requested.
///
/// This function only checks. The caller stores the outcome, and counts the returned growth.
pub(super) fn charge(
    quotas: &mut TenantQuotas,
    now: Instant,
    wall_ms: u64,
    record: &EntityRecord,
    call: &WaitingCall,
    result: &TurnResult,
) -> Poll<Result<ReplyCharge, Error>> {
    let address = &call.attempt.to;
    if !quotas.applies_to(address) {
        return Poll::Ready(Ok(ReplyCharge::default()));
    }

    let outcome = reply_of(result);
    let data_growth = result.as_ref().map_or(0, |changes| changes.cost().growth);
    let keyed_growth = match (&call.attempt.once, &outcome) {
        (Some(key), Ok(reply)) => {
            signed(keyed_len(key, &call.attempt.message.name, reply) + usage::of_keys(address.id()))
        }
        _ => 0,
    };
    let entries_growth = keyed_growth + session_growth(record, call, wall_ms);

    let whole =
        ReplyCharge { growth: entries_growth + signed(outcome_len(&outcome)), is_discarded: false };
    let growth = data_growth + whole.growth;
    if ready!(quotas.check(now, address, growth, QuotaLimit::Quota)).is_ok() {
        return Poll::Ready(Ok(whole));
    }

    // Step 2. A reply that is no longer than the error stays whole.
    let discarded = ReplyCharge {
        growth: entries_growth + signed(outcome_len(&discarded_outcome())),
        is_discarded: true,
    };
    let shortest = if discarded.growth < whole.growth { discarded } else { whole };
    let growth = data_growth + shortest.growth;
    let removes_entity = result.as_ref().is_ok_and(|changes| changes.cost().removes_entity);
    if removes_entity && growth <= DELETION_GROWTH_MAX {
        return Poll::Ready(Ok(shortest));
    }

    // A reply with a key is data that the caller has asked for. But a tenant at its quota can also shrink with a key.
    let adds_data = data_growth > 0 || (data_growth == 0 && keyed_growth > 0);
    let limit = if adds_data { QuotaLimit::Quota } else { QuotaLimit::Reserve };
    quotas.check(now, address, growth, limit).map_ok(|()| shortest)
}

/// Returns the bytes by which the session of a call's client changes, without the call's own outcome.
fn session_growth(record: &EntityRecord, call: &WaitingCall, wall_ms: u64) -> i64 {
    let attempt = &call.attempt;
    let kept_len = |record: &EntityRecord| record.session_len(attempt, attempt.done_below, wall_ms);

    if let Some(before) = record.session_len(attempt, 0, wall_ms)
        && let Some(after) = kept_len(record)
    {
        return signed(after) - signed(before);
    }

    // A session in a row of its own is copied into the record. The row stays until it expires, so nothing is freed.
    let session_len = call.stored.as_deref().and_then(kept_len).unwrap_or(ENTRY_OVERHEAD);
    signed(session_len + usage::of_keys(attempt.to.id()))
}
