//! Followers of entities. A task reads an entity with a request, and reads again when the owner sends a notice.
//!
//! Each read is linearizable and follows the last one, so no reply is older than an earlier one. No call stays open between
//! two reads, so followers take nothing from the budgets of calls, and delay no drain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::address::EntityAddress;
use super::directory::owner_in;
use super::error::Error;
use super::limits::FOLLOW_INTERVAL;
use super::record::encode;
use super::runtime::EntityRuntime;
use super::wire::{EntityMessage, FOLLOW_REQUEST};

/// Maximum number of reads in flight from a node.
const READS_MAX: usize = 256;

/// Maximum number of those reads to one entity.
const ENTITY_READS_MAX: usize = 16;

/// Minimum time between two reads with one request.
const READ_PAUSE: Duration = Duration::from_millis(20);

const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which a read is repeated that no owner has handled.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Sequence of the encoded replies to a request.
#[derive(derive_more::Debug)]
#[debug("EncodedFollower({to})")]
pub struct EncodedFollower {
    runtime: EntityRuntime,
    to: EntityAddress,
    request: Bytes,
    reads: watch::Receiver<Option<ViewRead>>,
    /// Number of the first read that begins after the start of this follower.
    first: u64,
    last: Option<Bytes>,
}

/// Entities that a node follows.
#[derive(Debug)]
pub(super) struct FollowedEntities {
    entities: Mutex<BTreeMap<EntityAddress, FollowedEntity>>,
    permits: Semaphore,
}

#[derive(Debug)]
struct FollowedEntity {
    views: BTreeMap<Bytes, FollowedView>,
    permits: Arc<Semaphore>,
}

/// Task that serves all followers of a node with equal requests.
#[derive(Debug)]
struct FollowedView {
    followers: usize,
    /// Number of the next read. A change asks for that read.
    wanted: watch::Sender<u64>,
    reads: watch::Receiver<Option<ViewRead>>,
    _task: JoinSet<()>,
}

#[derive(Debug, Clone)]
struct ViewRead {
    number: u64,
    result: Result<Bytes, Error>,
    /// Time for which no owner has handled the request; `None` if one has handled this read.
    outage: Option<Duration>,
}

impl EntityRuntime {
    /// Begins to follow an entity with a request that only reads.
    #[doc(hidden)]
    pub fn follow(&self, to: EntityAddress, message: &EntityMessage) -> EncodedFollower {
        let (request, mut entities) = (encode(message), self.0.followed.entities.lock());
        let entity = entities.entry(to.clone()).or_insert_with(|| FollowedEntity {
            views: BTreeMap::new(),
            permits: Semaphore::new(ENTITY_READS_MAX).into(),
        });
        let view = entity.views.entry(request.clone()).or_insert_with(|| {
            let ((wanted, asked), (sender, reads)) = (watch::channel(0), watch::channel(None));
            let message = EntityMessage { name: FOLLOW_REQUEST.to_owned(), body: request.clone() };
            let permits = Arc::clone(&entity.permits);
            let task = self.clone().read_view(to.clone(), message, permits, asked, sender);
            FollowedView { followers: 0, wanted, reads, _task: self.0.directory.spawn(task) }
        });
        view.followers += 1;
        view.wanted.send_modify(|number| *number += 1);
        let (reads, first) = (view.reads.clone(), *view.wanted.borrow());
        EncodedFollower { runtime: self.clone(), to, request, reads, first, last: None }
    }

    async fn read_view(
        self,
        to: EntityAddress,
        message: EntityMessage,
        permits: Arc<Semaphore>,
        mut wanted: watch::Receiver<u64>,
        reads: watch::Sender<Option<ViewRead>>,
    ) {
        let (mut table, mut failing_since) = (self.0.directory.subscribe(), None);
        loop {
            let permit = (permits.acquire().await, self.0.followed.permits.acquire().await);
            let (number, owner) = (*wanted.borrow_and_update(), owner_in(&table.borrow(), &to));
            let began = failing_since.unwrap_or_else(|| TokioClock.now());
            let call = || Box::pin(self.call_idempotent(to.clone(), message.clone(), READ_TIMEOUT));
            // A call would keep its permits while it waits for an owner.
            let result = if let Err(error) = &owner { Err(error.clone()) } else { call().await };
            drop(permit);
            failing_since = result.as_ref().is_err_and(is_outage).then_some(began);
            let outage = failing_since.map(|since| TokioClock.now() - since);
            if outage >= Some(RETRY_DELAY) && owner.is_err() {
                self.0.directory.refresh();
            }
            reads.send_replace(Some(ViewRead { number, result, outage }));
            sleep(READ_PAUSE).await;
            tokio::select! {
                biased;
                _ = wanted.changed() => {}
                _ = table.wait_for(|table| owner_in(table, &to) != owner) => {}
                () = sleep(outage.map_or(FOLLOW_INTERVAL, |_| RETRY_DELAY)) => {}
            }
        }
    }
}

/// Returns true for an error that a takeover or a deploy can end.
const fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::Overloaded(_) | Error::Unsupported(_))
}

impl FollowedEntities {
    pub(super) const fn new() -> Self {
        Self { entities: Mutex::new(BTreeMap::new()), permits: Semaphore::const_new(READS_MAX) }
    }

    /// Asks for new reads of the entities in a notice.
    pub(super) fn read_again(&self, changed: &[EntityAddress]) {
        let entities = self.entities.lock();
        let views = changed.iter().filter_map(|to| entities.get(to)).flat_map(|it| &it.views);
        views.for_each(|(_, view)| view.wanted.send_modify(|number| *number += 1));
    }
}

impl EncodedFollower {
    /// Waits for a reply that differs from the last result.
    ///
    /// # Errors
    ///
    /// The [`Error`] of a read. That of an outage comes only after `timeout`.
    pub async fn next_reply(&mut self, timeout: Duration) -> Result<Bytes, Error> {
        while self.reads.changed().await.is_ok() {
            let read = self.reads.borrow_and_update().clone();
            if let Some(ViewRead { number, result, outage }) = read
                && number >= self.first
                && outage.is_none_or(|outage| outage >= timeout)
                && !result.as_ref().is_ok_and(|reply| self.last.as_ref() == Some(reply))
            {
                self.last = result.clone().ok();
                return result;
            }
        }
        Err(Error::Conflict("this node has stopped".to_owned()))
    }
}

impl Drop for EncodedFollower {
    fn drop(&mut self) {
        let mut entities = self.runtime.0.followed.entities.lock();
        let Some(FollowedEntity { views, .. }) = entities.get_mut(&self.to) else { return };
        match views.get_mut(&self.request) {
            Some(view) if view.followers > 1 => view.followers -= 1,
            _ => drop(views.remove(&self.request)),
        }
        if views.is_empty() {
            entities.remove(&self.to);
        }
    }
}
