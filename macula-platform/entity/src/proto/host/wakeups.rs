//! Waking of entities that are not in memory, for their reminders and messages.
//!
//! A scan reads the index of due times of one shard, when the earliest of them has come. A sweep looks for messages whose
//! notification was lost. Neither reads an entity without work.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::fair_shares::FairShares;
use macula_core::wire;

use super::activation::{Activation, LoadPhase, WakePhase};
use super::messages::{Output, RangePurpose};
use super::{ShardHost, Timer};
use crate::address::{EntityAddress, ShardId};
use crate::record::is_ahead;
use crate::store::{RowPage, rows};

pub(in crate::proto) const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a scan is repeated that has failed, or has found more than the queue holds.
const RESCAN_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of entities that wait to be woken.
const QUEUED_MAX: usize = 16_384;

/// Maximum number of entities that are being woken. The limit keeps a backlog from overloading the store.
const WAKING_MAX: usize = 256;

/// Time after its read for which a busy entity counts against that limit.
const WAKING_TIME: Duration = Duration::from_millis(100);

/// Progress of a shard through its index of due times.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DueScan {
    is_running: bool,
    /// True if the running scan leaves entities for a later one.
    has_skipped: bool,
    /// Time up to which a scan has offered all entities to the queue, which could not take them all.
    backlog_ms: Option<u64>,
    /// Number of scans that still have to read all rows, because the clock was set back.
    full_scans: u8,
}

impl DueScan {
    pub(super) fn request_full(&mut self) {
        (self.full_scans, self.backlog_ms) = (1 + u8::from(self.is_running), None);
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct WakeReason {
    due_ms: Option<u64>,
    has_messages: bool,
}

/// Entities that have work. The tenants of all kinds take turns.
#[derive(Debug)]
pub(super) struct WakeQueue {
    reasons: BTreeMap<EntityAddress, WakeReason>,
    tenants: BTreeMap<u64, VecDeque<EntityAddress>>,
    last_tenant: u64,
    queued: FairShares<u64>,
    waking: FairShares<u64>,
    /// Entities in any [`WakePhase`].
    woken: FairShares<u64>,
}

impl WakeQueue {
    /// Returns a queue that leaves half of a node's entities to calls.
    pub(super) fn new(entities_max: usize) -> Self {
        Self {
            reasons: BTreeMap::new(),
            tenants: BTreeMap::new(),
            last_tenant: 0,
            queued: FairShares::new(QUEUED_MAX),
            waking: FairShares::new(WAKING_MAX),
            woken: FairShares::new(entities_max.div_ceil(2)),
        }
    }

    /// Advances the phase of a woken entity, and returns the time of its next change.
    pub(super) fn follow(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        is_busy: bool,
    ) -> Option<Instant> {
        let (before, tenant) = (activation.wake?, address.kind_tenant_key());
        let phase = match before {
            _ if !is_busy => WakePhase::Slow,
            WakePhase::Reading if activation.load == LoadPhase::Done => {
                WakePhase::WakingUntil(now + WAKING_TIME)
            }
            WakePhase::WakingUntil(end) if end <= now => WakePhase::Slow,
            phase => phase,
        };
        self.waking.release(tenant, usize::from(phase == WakePhase::Slow && before != phase));
        self.woken.release(tenant, usize::from(!is_busy));
        activation.wake = is_busy.then_some(phase);
        if let WakePhase::WakingUntil(end) = phase { Some(end) } else { None }
    }

    /// Returns the entry of an entity; `None` if its tenant has no capacity for a new one.
    fn entry(&mut self, address: &EntityAddress) -> Option<&mut WakeReason> {
        if !self.reasons.contains_key(address) {
            self.queued.take(address.kind_tenant_key(), 1).then_some(())?;
            self.tenants.entry(address.kind_tenant_key()).or_default().push_back(address.clone());
        }
        Some(self.reasons.entry(address.clone()).or_default())
    }

    fn pop(&mut self) -> Option<(EntityAddress, WakeReason)> {
        if self.tenants.is_empty() || self.waking.is_full() || self.woken.is_full() {
            return None;
        }
        let after = self.last_tenant.wrapping_add(1);
        let in_turn = self.tenants.range(after..).chain(self.tenants.range(..after));
        let tenant = in_turn.map(|(tenant, _)| *tenant).find(|tenant| {
            self.waking.has_capacity(*tenant, 1) && self.woken.has_capacity(*tenant, 1)
        })?;
        let queue = self.tenants.get_mut(&tenant)?;
        let address = queue.pop_front()?;
        if queue.is_empty() {
            self.tenants.remove(&tenant);
        }
        self.last_tenant = tenant;
        self.queued.release(tenant, 1);
        self.reasons.remove_entry(&address)
    }
}

impl ShardHost {
    /// Notes that an entity has messages.
    pub(super) fn notify(&mut self, now: Instant, to: &EntityAddress) {
        if self.activations.contains_key(to) {
            self.change(now, to, |_, activation| activation.inbox.has_unread = true);
        } else if let Some(reason) = self.shards.get(to.shard()).and_then(|_| self.wakes.entry(to))
        {
            reason.has_messages = true;
        }
    }

    pub(super) fn start_wakes(&mut self, now: Instant) {
        while let Some(address) = self.suspects.pop() {
            self.advance(now, &address);
        }
        while self.activations.len() < self.config.entities_max || !self.idle.is_empty() {
            let Some((address, reason)) = self.wakes.pop() else { return };
            let is_new = !self.activations.contains_key(&address);
            // A shard is scanned again when it gets its epoch.
            if self.open_epoch(address.shard()).is_none() || self.activate(now, &address).is_none()
            {
                continue;
            }
            self.change(now, &address, |host, activation| {
                activation.inbox.has_unread |= reason.has_messages;
                if is_new {
                    activation.indexed_due = reason.due_ms;
                    activation.wake = Some(WakePhase::Reading);
                    host.wakes.waking.take(address.kind_tenant_key(), 1);
                    host.wakes.woken.take(address.kind_tenant_key(), 1);
                }
            });
        }
    }

    pub(super) fn start_scan(&mut self, now: Instant, shard: ShardId) {
        let (Some(epoch), Some(owned)) = (self.open_epoch(&shard), self.shards.get_mut(&shard))
        else {
            return;
        };
        if std::mem::replace(&mut owned.scan.is_running, true) {
            return self.timers.set(Timer::Scan(shard), now + RESCAN_DELAY / 20);
        }
        // The backlog is read again when the queue can take a good part of it.
        let from_ms = owned.scan.backlog_ms.filter(|_| self.wakes.queued.used() > QUEUED_MAX / 2);
        owned.scan.has_skipped = from_ms.is_some();
        let from = from_ms.map(|from_ms| rows::dues_at(&shard, from_ms));
        self.outputs.push_back(Output::range(RangePurpose::Dues { shard, epoch }, from));
    }

    pub(super) fn start_sweep(&mut self, now: Instant, kind: Arc<str>) {
        self.report(now, &kind);
        self.quotas.prune(now);
        self.followers.prune(now);
        self.timers.set(Timer::Sweep(Arc::clone(&kind)), now + SWEEP_INTERVAL);
        let has_shards = self.shards.keys().any(|shard| shard.kind == kind);
        let sweeps = has_shards && !planted!(self.bug, crate::bug::EntityDefect::NoSweep);
        if let Some(hosted) =
            self.kinds.get_mut(&kind).filter(|hosted| sweeps && !hosted.is_sweeping)
        {
            hosted.is_sweeping = true;
            self.outputs.push_back(Output::range(RangePurpose::Inboxes(kind), None));
        }
    }

    pub(super) fn on_inboxes(&mut self, now: Instant, kind: Arc<str>, page: &RowPage) {
        let mut receivers: Vec<_> =
            page.rows.iter().filter_map(|(key, _)| rows::parse_message(key)).collect();
        receivers.dedup();
        receivers.iter().for_each(|to| self.notify(now, to));
        // The rest of an entity's messages, and of another node's shard, is skipped.
        let next = receivers.last().filter(|_| page.has_more).map(|last| {
            match self.shards.get(last.shard()) {
                Some(_) => rows::end_of(&rows::inbox(last)),
                None => rows::end_of(&rows::shard_inboxes(last.shard())),
            }
        });
        if next.is_some() {
            self.outputs.push_back(Output::range(RangePurpose::Inboxes(kind), next));
        } else {
            self.kinds.entry(kind).and_modify(|hosted| hosted.is_sweeping = false);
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
        let owned = self.shards.get(&shard).filter(|_| self.open_epoch(&shard) == Some(epoch));
        let Some(mut scan) = owned.map(|owned| owned.scan) else { return };
        let next = page.as_ref().and_then(|page| self.queue_dues(now, &shard, &mut scan, page));
        scan.is_running = next.is_some();
        if scan.is_running {
            let purpose = RangePurpose::Dues { shard: shard.clone(), epoch };
            self.outputs.push_back(Output::range(purpose, next));
        } else if page.is_none() || scan.has_skipped {
            scan.backlog_ms = page.map(|_| self.wall_ms(now)).or(scan.backlog_ms);
            self.set_timer_by(Timer::Scan(shard.clone()), now + RESCAN_DELAY);
        } else {
            (scan.backlog_ms, scan.full_scans) = (None, scan.full_scans.saturating_sub(1));
        }
        self.shards.entry(shard).and_modify(|owned| owned.scan = scan);
    }

    /// Queues the entities that are due or were set by a wrong clock, and returns the key at which the scan continues.
    fn queue_dues(
        &mut self,
        now: Instant,
        shard: &ShardId,
        scan: &mut DueScan,
        page: &RowPage,
    ) -> Option<String> {
        let (wall_ms, mut last_ms, mut next_ms) = (self.wall_ms(now), 0, None);
        let mut has_wrong_time = false;
        for (key, value) in &page.rows {
            let is_wrong = !value.is_empty()
                && wire::decode(value).is_ok_and(|set_ms| is_ahead(set_ms, wall_ms));
            has_wrong_time |= is_wrong;
            let parsed = (next_ms.is_none() || is_wrong).then(|| rows::parse_due(key));
            let Some((address, due_ms)) = parsed.flatten() else { continue };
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
        let is_past_now = last_ms > wall_ms;
        if let Some(at_ms) = next_ms.or_else(|| (is_past_now && page.has_more).then_some(last_ms)) {
            self.set_timer_by(Timer::Scan(shard.clone()), self.instant_of(now, at_ms));
        }
        let continues =
            !is_past_now || (!scan.has_skipped && (has_wrong_time || scan.full_scans > 0));
        let (last, _) = page.rows.last().filter(|_| page.has_more && continues)?;
        let backlog_ms = scan.backlog_ms.filter(|_| scan.has_skipped);
        backlog_ms.map(|end_ms| rows::dues_at(shard, end_ms)).max(Some(rows::after(last)))
    }
}
