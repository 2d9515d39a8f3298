//! Shards that the host has, and their epochs. Each server has at most one request for an epoch, which many shards share.

use std::collections::{BTreeMap, VecDeque};

use super::shard_servers::ShardServers;
use crate::address::ShardId;
use crate::limits::COMMIT_ROWS_MAX;
use crate::rows;
use crate::store::servers::StoreServerId;

#[derive(Debug, Default)]
pub(super) struct OwnedShards {
    owned: BTreeMap<ShardId, OwnedShard>,
    /// False if no request can begin, which saves a search in each step.
    may_request: bool,
    /// Servers that take no further request now.
    requests: BTreeMap<StoreServerId, EpochRequest>,
    /// Closed shards of which the placement has not been told.
    closed: VecDeque<ShardId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EpochRequest {
    InFlight,
    /// The last request has failed, and the next one waits for a timer.
    Delayed,
}

#[derive(Debug)]
struct OwnedShard {
    epoch: ShardEpoch,
    is_closing: bool,
    /// Wall clock at the takeover.
    opened_ms: u64,
    scan: DueScan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShardEpoch {
    Needed,
    Requested(StoreServerId),
    Is(u64),
}

/// Progress of a shard through its index of due times.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DueScan {
    pub(super) is_running: bool,
    /// True if the running scan leaves entities for a later one.
    pub(super) has_skipped: bool,
    /// Time up to which a scan has offered all entities to the queue, which could not take them all.
    pub(super) backlog_ms: Option<u64>,
    /// Number of scans that still have to read all rows, because the clock was set back.
    pub(super) full_scans: u8,
}

impl OwnedShards {
    pub(super) fn ids(&self) -> impl Iterator<Item = &ShardId> {
        self.owned.keys()
    }

    pub(super) fn contains(&self, shard: &ShardId) -> bool {
        self.owned.contains_key(shard)
    }

    /// Returns true if the shard takes calls. They may have to wait for its epoch.
    pub(super) fn is_open(&self, shard: &ShardId) -> bool {
        self.owned.get(shard).is_some_and(|owned| !owned.is_closing)
    }

    pub(super) fn is_closing(&self, shard: &ShardId) -> bool {
        self.owned.get(shard).is_some_and(|owned| owned.is_closing)
    }

    /// Returns true if the host has taken the shard over after a time.
    pub(super) fn was_opened_after(&self, shard: &ShardId, at_ms: u64) -> bool {
        self.owned.get(shard).is_some_and(|owned| at_ms < owned.opened_ms)
    }

    /// Returns the epoch for the commits of a shard, which continue while it closes.
    pub(super) fn epoch(&self, shard: &ShardId) -> Option<u64> {
        match self.owned.get(shard)?.epoch {
            ShardEpoch::Is(epoch) => Some(epoch),
            ShardEpoch::Needed | ShardEpoch::Requested(_) => None,
        }
    }

    /// Returns the epoch of a shard that starts new work.
    pub(super) fn open_epoch(&self, shard: &ShardId) -> Option<u64> {
        match self.owned.get(shard)? {
            OwnedShard { epoch: ShardEpoch::Is(epoch), is_closing: false, .. } => Some(*epoch),
            _ => None,
        }
    }

    pub(super) fn open(&mut self, shard: ShardId, opened_ms: u64) {
        let owned = OwnedShard {
            epoch: ShardEpoch::Needed,
            is_closing: false,
            opened_ms,
            scan: DueScan::default(),
        };
        self.owned.insert(shard, owned);
        self.may_request = true;
    }

    /// Stops new work in a shard that the host has.
    pub(super) fn begin_closing(&mut self, shard: &ShardId) {
        debug_assert!(self.contains(shard), "{shard:?} closes, and is not owned");
        if let Some(owned) = self.owned.get_mut(shard) {
            owned.is_closing = true;
        }
    }

    /// Removes a shard that has no entities in memory.
    pub(super) fn finish_closing(&mut self, shard: &ShardId) {
        self.owned.remove(shard);
        self.closed.push_back(shard.clone());
    }

    pub(super) fn poll_closed(&mut self) -> Option<ShardId> {
        self.closed.pop_front()
    }

    /// Gives up the epoch of a shard, and asks for a new one. The caller has to end the shard's entities.
    pub(super) fn discard_epoch(&mut self, shard: &ShardId) {
        if let Some(owned) = self.owned.get_mut(shard) {
            owned.epoch = ShardEpoch::Needed;
            owned.scan = DueScan::default();
            self.may_request = true;
        }
    }

    /// Returns the server and the fences of the next request for an epoch.
    pub(super) fn poll_request(
        &mut self,
        servers: &ShardServers,
    ) -> Option<(StoreServerId, Vec<String>)> {
        if !self.may_request {
            return None;
        }

        let needy = self.owned.iter().filter(|(_, owned)| owned.epoch == ShardEpoch::Needed);
        let mut wanted = needy.map(|(shard, _)| servers.id_of(shard));
        let Some(server) = wanted.find(|server| !self.requests.contains_key(server)) else {
            self.may_request = false;
            return None;
        };

        let mut fences = Vec::new();
        let needy = self.with_epoch(ShardEpoch::Needed);
        let of_server = needy.filter(|(shard, _)| servers.id_of(shard) == server);
        for (shard, owned) in of_server.take(COMMIT_ROWS_MAX) {
            owned.epoch = ShardEpoch::Requested(server);
            fences.push(rows::fence(shard));
        }
        self.requests.insert(server, EpochRequest::InFlight);
        Some((server, fences))
    }

    /// Gives an epoch to the shards of a request in flight, and returns them.
    pub(super) fn finish_request(&mut self, server: StoreServerId, epoch: u64) -> Vec<ShardId> {
        self.allow_request(server);

        let mut shards = Vec::new();
        for (shard, owned) in self.with_epoch(ShardEpoch::Requested(server)) {
            owned.epoch = ShardEpoch::Is(epoch);
            shards.push(shard.clone());
        }
        shards
    }

    /// Notes that a request has failed. The next one to its server waits for [`allow_request`](Self::allow_request).
    pub(super) fn fail_request(&mut self, server: StoreServerId) {
        for (_, owned) in self.with_epoch(ShardEpoch::Requested(server)) {
            owned.epoch = ShardEpoch::Needed;
        }
        self.requests.insert(server, EpochRequest::Delayed);
        // Some of these shards may have moved to another server.
        self.may_request = true;
    }

    /// Notes that shards may have other servers now.
    pub(super) const fn note_servers(&mut self) {
        self.may_request = true;
    }

    /// Returns true if a request names a shard, or is going to. `has_timer` says whether the delay of its server will end.
    #[cfg(any(test, feature = "harness"))]
    pub(super) fn will_get_epoch(
        &self,
        shard: &ShardId,
        server: StoreServerId,
        has_timer: bool,
    ) -> bool {
        match self.owned.get(shard).map(|owned| owned.epoch) {
            Some(ShardEpoch::Needed) => match self.requests.get(&server) {
                None => self.may_request,
                Some(EpochRequest::InFlight) => true,
                Some(EpochRequest::Delayed) => has_timer,
            },
            Some(ShardEpoch::Requested(asked)) => {
                self.requests.get(&asked) == Some(&EpochRequest::InFlight)
            }
            Some(ShardEpoch::Is(_)) | None => false,
        }
    }

    pub(super) fn allow_request(&mut self, server: StoreServerId) {
        self.requests.remove(&server);
        self.may_request = true;
    }

    /// Returns the epoch and the scan of a shard that starts new work.
    pub(super) fn open_scan(&mut self, shard: &ShardId) -> Option<(u64, &mut DueScan)> {
        let epoch = self.open_epoch(shard)?;
        Some((epoch, &mut self.owned.get_mut(shard)?.scan))
    }

    pub(super) fn set_scan(&mut self, shard: &ShardId, scan: DueScan) {
        debug_assert!(self.contains(shard), "{shard:?} is scanned, and is not owned");
        if let Some(owned) = self.owned.get_mut(shard) {
            owned.scan = scan;
        }
    }

    /// Makes each shard read its whole index of due times.
    pub(super) fn request_full_scans(&mut self) {
        for OwnedShard { scan, .. } in self.owned.values_mut() {
            // A running scan has already passed some rows, so another one has to follow.
            scan.full_scans = if scan.is_running { 2 } else { 1 };
            scan.backlog_ms = None;
        }
    }

    fn with_epoch(
        &mut self,
        epoch: ShardEpoch,
    ) -> impl Iterator<Item = (&ShardId, &mut OwnedShard)> {
        self.owned.iter_mut().filter(move |(_, owned)| owned.epoch == epoch)
    }
}
