//! Search for the entities that have work and no caller, and their activation.
//!
//! A *scan* reads the index of due times of one shard, when the earliest of them has come. A *sweep* looks for messages whose
//! notification was lost. Neither reads an entity without work.
//!
//! To *wake* an entity is to activate it without a call. The *backlog* is the due entities that the wake queue could not take. A
//! *suspect* is an entity whose turn may have ended an earlier host, and waits for others of its sort. A shard gets a new *epoch*
//! at its takeover, and after a commit with an unknown outcome.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::wire;

use super::messages::{Output, RangePurpose};
use super::shards::DueScan;
use super::{ShardHost, Timer};
use crate::address::{EntityAddress, ShardId};
use crate::rows;
use crate::rows::record::is_ahead;
use crate::store::RowPage;

pub(in crate::proto) const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a scan is repeated that has failed, or has found more than the wake queue takes.
const RESCAN_DELAY: Duration = Duration::from_secs(1);

impl ShardHost {
    /// Notes that an entity has messages.
    pub(super) fn notify(&mut self, now: Instant, to: &EntityAddress) {
        if self.activations.contains_key(to) {
            self.change(now, to, |_, activation| activation.inbox.note_unread());
        } else if self.shards.contains(to.shard())
            && let Some(reason) = self.wakes.entry(to)
        {
            reason.has_messages = true;
        }
    }

    /// Continues the suspects whose wait is over, and activates queued entities while memory can take them.
    pub(super) fn start_wakes(&mut self, now: Instant) {
        while let Some(address) = self.suspects.pop() {
            self.advance(now, &address);
        }

        while self.has_free_memory()
            && let Some((address, reason)) = self.wakes.pop()
        {
            // A shard is scanned again when it gets its epoch, and when its server returns.
            let shard = address.shard();
            if self.shards.open_epoch(shard).is_none() || self.servers.failure_of(shard).is_some() {
                continue;
            }

            // A call may have activated the entity while it waited here.
            let is_new = !self.activations.contains_key(&address);
            let id = self.activate(now, address);
            self.change_current(now, &id, |host, activation| {
                if reason.has_messages {
                    activation.inbox.note_unread();
                }
                if is_new {
                    activation.residence.begin_wake(&id.address, reason.due_ms, &mut host.wakes);
                }
            });
        }
    }

    pub(super) fn start_scan(&mut self, now: Instant, shard: ShardId) {
        // A shard that closes needs no scan, and a new epoch begins with one.
        let Some((epoch, scan)) = self.shards.open_scan(&shard) else { return };
        if scan.is_running {
            return self.timers.set(Timer::Scan(shard), now + RESCAN_DELAY / 20);
        }
        scan.is_running = true;

        // The backlog is read again when the queue can take a good part of it.
        let from_ms = if self.wakes.is_half_full() { scan.backlog_ms } else { None };
        scan.has_skipped = from_ms.is_some();
        let from = from_ms.map(|from_ms| rows::dues_at(&shard, from_ms));
        self.outputs.push_back(Output::range(RangePurpose::Dues { shard, epoch }, from));
    }

    /// Does the periodic work for a kind, and begins to read its inboxes.
    pub(super) fn start_sweep(&mut self, now: Instant, kind: Arc<str>) {
        self.report(now, &kind);
        self.quotas.prune(now);
        self.followers.prune(now);
        self.timers.set(Timer::Sweep(Arc::clone(&kind)), now + SWEEP_INTERVAL);

        let has_shards = self.shards.ids().any(|shard| shard.kind == kind);
        let sweeps = has_shards && !planted!(self.bug, crate::bug::EntityDefect::NoSweep);
        if sweeps && !self.kinds.is_sweeping(&kind) {
            self.kinds.begin_sweep(&kind);
            self.outputs.push_back(Output::range(RangePurpose::Inboxes(kind), None));
        }
    }

    /// Continues or ends a sweep.
    pub(super) fn on_inboxes(&mut self, now: Instant, kind: Arc<str>, page: &RowPage) {
        let mut receivers: Vec<_> =
            page.rows.iter().filter_map(|(key, _)| rows::parse_message(key)).collect();
        receivers.dedup();
        receivers.iter().for_each(|to| self.notify(now, to));

        if page.has_more
            && let Some(last) = receivers.last()
        {
            // The rest of an entity's messages, and of another node's shard, is skipped.
            let skipped = if self.shards.contains(last.shard()) {
                rows::inbox(last)
            } else {
                rows::shard_inboxes(last.shard())
            };
            let next = rows::end_of(&skipped);
            self.outputs.push_back(Output::range(RangePurpose::Inboxes(kind), Some(next)));
        } else {
            self.kinds.end_sweep(kind);
        }
    }

    /// Continues or ends a scan. `page` is `None` if the read has failed.
    pub(super) fn on_dues(
        &mut self,
        now: Instant,
        shard: ShardId,
        epoch: u64,
        page: Option<RowPage>,
    ) {
        // A new epoch begins with a scan of its own.
        let mut scan = match self.shards.open_scan(&shard) {
            Some((current, scan)) if current == epoch => *scan,
            _ => return,
        };

        let next = page.as_ref().and_then(|page| self.queue_dues(now, &shard, &mut scan, page));
        scan.is_running = next.is_some();
        if scan.is_running {
            let purpose = RangePurpose::Dues { shard: shard.clone(), epoch };
            self.outputs.push_back(Output::range(purpose, next));
        } else if page.is_none() || scan.has_skipped {
            // The scan has failed or left entities out, so it is repeated. Only one that has not failed has offered the whole
            // backlog.
            if page.is_some() {
                scan.backlog_ms = Some(self.wall_ms(now));
            }
            self.set_timer_by(Timer::Scan(shard.clone()), now + RESCAN_DELAY);
        } else {
            scan.backlog_ms = None;
            scan.full_scans = scan.full_scans.saturating_sub(1);
        }

        self.shards.set_scan(&shard, scan);
    }

    /// Queues the entities that are due or were set by a wrong clock, and returns the key at which the scan continues.
    fn queue_dues(
        &mut self,
        now: Instant,
        shard: &ShardId,
        scan: &mut DueScan,
        page: &RowPage,
    ) -> Option<String> {
        let wall_ms = self.wall_ms(now);
        let mut last_ms = 0;
        let mut next_ms = None;
        let mut has_wrong_time = false;
        for (key, value) in &page.rows {
            // The value is the time at which a reminder was set. If that is in the future, the due time is too late as well.
            let is_wrong = !value.is_empty()
                && wire::decode(value).is_ok_and(|set_ms| is_ahead(set_ms, wall_ms));
            has_wrong_time |= is_wrong;

            // The rows are in the order of their times. After the first one that is not due, only wrong ones matter.
            if next_ms.is_some() && !is_wrong {
                continue;
            }
            let Some((address, due_ms)) = rows::parse_due(key) else { continue };
            last_ms = due_ms;

            // An entity in memory has its own timer.
            if self.activations.contains_key(&address) {
                continue;
            }
            if due_ms > wall_ms && !is_wrong {
                next_ms = Some(due_ms);
            } else if let Some(reason) = self.wakes.entry(&address) {
                reason.due_ms = Some(due_ms);
            } else {
                scan.has_skipped = true;
            }
        }

        // If all future rows of this page are of entities in memory, later pages have nothing before the last of them.
        let is_past_now = last_ms > wall_ms;
        if next_ms.is_none() && is_past_now && page.has_more {
            next_ms = Some(last_ms);
        }
        if let Some(at_ms) = next_ms {
            self.set_timer_by(Timer::Scan(shard.clone()), self.instant_of(now, at_ms));
        }

        // A row with a wrong time can be anywhere in the future, so the search for those reads on.
        let seeks_wrong_times = !scan.has_skipped && (has_wrong_time || scan.full_scans > 0);
        if is_past_now && !seeks_wrong_times {
            return None;
        }

        let next = page.next_key()?;
        match scan.backlog_ms {
            // An earlier scan has offered the rest of the backlog, so this one goes on with what has become due since.
            Some(end_ms) if scan.has_skipped => Some(next.max(rows::dues_at(shard, end_ms))),
            _ => Some(next),
        }
    }
}
