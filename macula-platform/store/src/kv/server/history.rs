//! Limit of the events that the store keeps for watches.
//!
//! Each snapshot has these events, so they would take more disk space than a small store itself. The state machine has a
//! fixed limit, on which voters of all releases agree. The leader applies the configured one by an ordinary command.

use std::time::Duration;

use super::{KvMember, StoreServer, leases};
use crate::kv::command::Command;

/// Minimum interval of deletions.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Delay before a failed deletion is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Growth of the events in bytes after which their limit is computed again, because the volumes may have changed it.
const RECHECK_LEN: u64 = 64 << 10;

/// Time after which that limit is computed again without growth. A full volume lowers the limit, and also ends the growth.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The events take at most this fraction of the size that the volumes allow for the keys.
const VOLUME_PARTS: u64 = 8;

/// Minimum of that size, in bytes. So a volume that is full for a moment does not end the watches.
const VOLUME_LEN_MIN: u64 = 8 << 20;

impl StoreServer {
    /// Deletes the oldest events while the member leads, whenever there are a quarter too many. Ends with the member.
    pub(in crate::kv) async fn limit_history(self, member: KvMember) {
        let mut changes = member.changes();
        loop {
            drop(changes.borrow_and_update());
            let leads = member.leader() == Some(member.id());
            let volume_len = self.volume_limit(&member).len_max.max(VOLUME_LEN_MIN);
            let kept_len = (self.size().history_kib << 10).min(volume_len / VOLUME_PARTS);
            let due_len = kept_len + kept_len / 4;

            let len = member.state().events_len();
            let is_due = leads && len > due_len;
            let revision =
                if is_due { member.state().last_revision_beyond(kept_len) } else { None };
            if let Some(revision) = revision {
                let compacted = leases::propose(&member, Command::Compact { revision }).await;
                tokio::time::sleep(if compacted.is_ok() { INTERVAL_MIN } else { RETRY_DELAY })
                    .await;
                continue;
            }

            let check_len = due_len.clamp(len, len + RECHECK_LEN);
            let grown = member.state().until(move |state| leads && state.events_len() > check_len);
            let depends_on_volumes = leads && len > VOLUME_LEN_MIN / VOLUME_PARTS;
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                () = grown => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if depends_on_volumes => {}
            }
        }
    }
}
