//! Waking of entities that are not in memory, for their reminders and messages.
//!
//! A scan reads the index of due times of one shard, when the earliest of them has come. A sweep looks for messages whose
//! notification was lost. Neither reads an entity without work.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::fair_shares::FairShares;

use super::activation::Activation;
use super::messages::{ActivationId, Output, RangePurpose};
use super::{ShardHost, Timer};
use crate::address::{EntityAddress, ShardId};
use crate::error::EntityStoreError;
use crate::store::{RowPage, rows};

pub(in crate::proto) const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a scan is repeated that has failed, or has found more than the queue holds.
const RESCAN_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of entities that wait to be woken.
const QUEUED_MAX: usize = 16_384;

/// Maximum number of entities that were woken and are still busy.
const WAKING_MAX: usize = 256;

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
}

impl WakeQueue {
    /// Returns a queue that leaves half of a node's entities to calls.
    pub(super) fn new(entities_max: usize) -> Self {
        let (queued, waking) = (
            FairShares::new(QUEUED_MAX),
            FairShares::new(WAKING_MAX.min(entities_max.div_ceil(2))),
        );
        Self { reasons: BTreeMap::new(), tenants: BTreeMap::new(), last_tenant: 0, queued, waking }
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
        if self.tenants.is_empty() || self.waking.is_full() {
            return None;
        }
        let after = self.last_tenant.wrapping_add(1);
        let in_turn = self.tenants.range(after..).chain(self.tenants.range(..after));
        let tenant = in_turn
            .map(|(tenant, _)| *tenant)
            .find(|tenant| self.waking.has_capacity(*tenant, 1))?;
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
                    activation.is_waking = host.wakes.waking.take(address.kind_tenant_key(), 1);
                }
            });
        }
    }

    pub(super) fn release_wake(&mut self, address: &EntityAddress, activation: &mut Activation) {
        if std::mem::take(&mut activation.is_waking) {
            self.wakes.waking.release(address.kind_tenant_key(), 1);
        }
    }

    pub(super) fn start_scan(&mut self, now: Instant, shard: ShardId) {
        let (Some(epoch), Some(owned)) = (self.open_epoch(&shard), self.shards.get_mut(&shard))
        else {
            return;
        };
        if std::mem::replace(&mut owned.is_scanning, true) {
            return self.timers.set(Timer::Scan(shard), now + RESCAN_DELAY / 20);
        }
        self.read_range(RangePurpose::Dues { shard, epoch }, None);
    }

    pub(super) fn start_sweep(&mut self, now: Instant, kind: Arc<str>) {
        self.report(now, &kind);
        self.timers.set(Timer::Sweep(Arc::clone(&kind)), now + SWEEP_INTERVAL);
        let has_shards = self.shards.keys().any(|shard| shard.kind == kind);
        let sweeps = has_shards && !planted!(self.bug, crate::bug::EntityDefect::NoSweep);
        if let Some(hosted) =
            self.kinds.get_mut(&kind).filter(|hosted| sweeps && !hosted.is_sweeping)
        {
            hosted.is_sweeping = true;
            self.read_range(RangePurpose::Inboxes(kind), None);
        }
    }

    /// Requests a page of the rows for a purpose: the first page, or the one from a key on.
    pub(super) fn read_range(&mut self, purpose: RangePurpose, from: Option<String>) {
        let prefix = match &purpose {
            RangePurpose::Inbox(id) => rows::inbox(&id.address),
            RangePurpose::Dues { shard, .. } => rows::dues(shard),
            RangePurpose::Inboxes(kind) => rows::kind_inboxes(kind),
        };
        let to = rows::end_of(&prefix);
        self.outputs.push_back(Output::Range { purpose, from: from.unwrap_or(prefix), to });
    }

    pub(super) fn on_range(
        &mut self,
        now: Instant,
        purpose: RangePurpose,
        result: Result<RowPage, EntityStoreError>,
    ) {
        match purpose {
            RangePurpose::Inbox(id) => self.on_inbox(now, &id, result.unwrap_or_default()),
            RangePurpose::Inboxes(kind) => {
                self.on_inboxes(now, kind, &result.unwrap_or_default());
            }
            RangePurpose::Dues { shard, epoch } if self.open_epoch(&shard) == Some(epoch) => {
                let next = match result {
                    Ok(page) => self.on_dues(now, &shard, &page),
                    Err(_) => {
                        self.set_timer_by(Timer::Scan(shard.clone()), now + RESCAN_DELAY);
                        None
                    }
                };
                if next.is_some() {
                    self.read_range(RangePurpose::Dues { shard, epoch }, next);
                } else {
                    self.shards.entry(shard).and_modify(|owned| owned.is_scanning = false);
                }
            }
            RangePurpose::Dues { .. } => {}
        }
    }

    /// Queues the messages of an entity. After a failed read, the next sweep finds them.
    fn on_inbox(&mut self, now: Instant, id: &ActivationId, page: RowPage) {
        if self.current(id).is_some() {
            self.change(now, &id.address, |_, activation| {
                let inbox = &mut activation.inbox;
                (inbox.is_reading, inbox.queue) = (false, page.rows.into());
                inbox.has_unread |= page.has_more;
            });
        }
    }

    fn on_inboxes(&mut self, now: Instant, kind: Arc<str>, page: &RowPage) {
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
            self.read_range(RangePurpose::Inboxes(kind), next);
        } else {
            self.kinds.entry(kind).and_modify(|hosted| hosted.is_sweeping = false);
        }
    }

    /// Queues the entities that are due, and returns the key at which the scan continues.
    fn on_dues(&mut self, now: Instant, shard: &ShardId, page: &RowPage) -> Option<String> {
        let (wall_ms, mut last_due) = (self.wall_ms(now), 0);
        for (address, due_ms) in page.rows.iter().filter_map(|(key, _)| rows::parse_due(key)) {
            last_due = due_ms;
            // An entity in memory has its own timer.
            if self.activations.contains_key(&address) {
                continue;
            }
            if due_ms > wall_ms {
                self.set_timer_by(Timer::Scan(shard.clone()), self.instant_of(now, due_ms));
                return None;
            }
            match self.wakes.entry(&address) {
                Some(reason) => reason.due_ms = Some(due_ms),
                None => self.set_timer_by(Timer::Scan(shard.clone()), now + RESCAN_DELAY),
            }
        }
        let (last, _) = page.rows.last().filter(|_| page.has_more)?;
        if last_due > wall_ms {
            self.set_timer_by(Timer::Scan(shard.clone()), self.instant_of(now, last_due));
            return None;
        }
        Some(rows::after(last))
    }
}
