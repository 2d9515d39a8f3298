//! Limit of the events that the store keeps for watches.
//!
//! Each snapshot has these events, so they would take more disk space than a small store itself. The state machine has a
//! fixed limit, on which voters of all releases agree. The leader applies the configured one by an ordinary command.

use std::time::Duration;

use super::{KvMember, StoreServer, leases};
use crate::kv::command::Command;

/// Minimum interval of checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The events take at most this fraction of the size that the volumes allow for the keys.
const VOLUME_PARTS: u64 = 8;

/// Minimum of that size, in bytes. So a volume that is full for a moment does not end the watches.
const VOLUME_LEN_MIN: u64 = 8 << 20;

impl StoreServer {
    /// Deletes the oldest events while the member leads, whenever there are a quarter too many. Ends with the member.
    pub(in crate::kv) async fn limit_history(self, member: KvMember) {
        let mut applied = member.applied();
        while applied.changed().await.is_ok() {
            let volume_len = self.volume_limit(&member).len_max.max(VOLUME_LEN_MIN);
            let kept_len = (self.size().history_kib << 10).min(volume_len / VOLUME_PARTS);

            let is_due = member.state().events_len() > kept_len + kept_len / 4;
            if is_due && member.leader() == Some(member.id()) {
                let revision = member.state().last_revision_beyond(kept_len);
                if let Some(revision) = revision {
                    // After a failure, the next entry leads to another attempt.
                    drop(leases::propose(&member, Command::Compact { revision }).await);
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
