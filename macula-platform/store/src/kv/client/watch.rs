//! Watch of some keys: their changes, one event after the other.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use macula_platform_raft::types::MemberId;

use super::Kv;
use super::discovery::KvRequestTarget;
use super::error::{Error, WatchError};
use crate::kv::command::{Event, KvRejection, Revision};
use crate::kv::state::after_prefix;
use crate::kv::validate;
use crate::kv::wire::{Consistency, KvRequest, KvResponse};

/// Stream of events. Voters store no state of a watch: it requests the events after its last
/// revision, from any voter. So a watch survives changes of the leader, and requests only what its
/// user reads.
///
#[cfg_attr(not(doctest), doc = include_str!("../../../doc/watch.md"))]
#[derive(Debug)]
pub struct Watch {
    kv: Kv,
    prefix: Bytes,
    /// Revision up to which all events were requested.
    requested: Revision,
    /// Revision up to which all events were returned.
    returned: Revision,
    /// Revision of the last progress notice, or the first revision.
    noticed: Revision,
    /// True if more events have the revision of the last returned one.
    is_within_revision: bool,
    /// True once the user has asked for progress notices.
    wants_progress: bool,
    ready: VecDeque<Event>,
    /// The cluster that is watched; none if that is not known yet.
    cluster: Option<MemberId>,
    /// True if the first revision is known to be one of the cluster's.
    is_checked: bool,
    /// True if the voters had no capacity for the last request.
    is_overloaded: bool,
    /// Reason why the access rules did not allow the last request, if they did not.
    denial: Option<String>,
    ended: Option<WatchError>,
}

/// Event of a watch, or a notice of its progress.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchUpdate {
    /// A watched key has changed.
    Event(Event),
    /// All events up to this revision were returned. Another watch can continue from it.
    Progress(Revision),
}

impl Watch {
    /// Creates a watch after a revision that a user has given. The first request checks that revision.
    pub(crate) fn after(kv: &Kv, prefix: Bytes, revision: Revision) -> Self {
        Self { is_checked: false, ..Self::after_read(kv, prefix, revision) }
    }

    /// Waits for the next event. Events of one revision are returned one after the other.
    ///
    /// # Errors
    ///
    /// [`WatchError::Gap`], [`WatchError::ClusterReplaced`] and [`WatchError::Ahead`] if events may have been missed.
    /// [`WatchError::NoAnswer`] if no voter has answered within a client's usual timeout, or none has
    /// [capacity](Self::is_overloaded) for the watch: no event is missed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped no event is lost.
    pub async fn next(&mut self) -> Result<Event, WatchError> {
        loop {
            if let Some(event) = self.step().await? {
                return Ok(event);
            }
        }
    }

    /// Returns a stream of what [`next`](Self::next) returns. It ends after the first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<Event, WatchError>> {
        Box::pin(
            stream::try_unfold(self, |mut watch| async { Ok(Some((watch.next().await?, watch))) })
                .fuse(),
        )
    }

    /// Waits for the next event, or for a notice of the revision from which another watch can continue.
    ///
    /// A notice follows the last event of each revision. While only other keys change, a notice comes each second.
    /// Store the revision of each notice. The revision of an event does not suffice: more events of that revision may
    /// follow, and the history may soon end after it.
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped no event is lost.
    pub async fn next_update(&mut self) -> Result<WatchUpdate, WatchError> {
        self.wants_progress = true;
        loop {
            if self.returned > self.noticed && !self.is_within_revision {
                self.noticed = self.returned;
                return Ok(WatchUpdate::Progress(self.returned));
            }
            if let Some(event) = self.step().await? {
                return Ok(WatchUpdate::Event(event));
            }
        }
    }

    /// Returns the next event that was received, or else requests more.
    async fn step(&mut self) -> Result<Option<Event>, WatchError> {
        if let Some(event) = self.ready.pop_front() {
            let next = self.ready.front().map(|next| next.revision);
            self.is_within_revision = next == Some(event.revision);
            // A revision counts as returned only with its last event.
            self.returned = if self.is_within_revision {
                event.revision.saturating_sub(1)
            } else {
                event.revision
            };
            return Ok(Some(event));
        }

        // If the last response has reached beyond its last event, this step only advances `returned`. So a notice of
        // that progress does not wait for the next request.
        if self.returned == self.requested {
            self.request_more(self.kv.inner.config.watch_wait_ms).await?;
        }
        if self.ready.is_empty() {
            self.returned = self.requested;
        }
        Ok(None)
    }

    /// Returns the revision up to which all events were returned. Another watch can continue from it.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.returned
    }

    /// Returns true if the last error means that the voters have no capacity for the watch: too many
    /// others wait there.
    #[must_use]
    pub const fn is_overloaded(&self) -> bool {
        self.is_overloaded
    }

    /// Returns the reason if the last error means that the access rules do not allow the watch.
    #[must_use]
    pub fn denial(&self) -> Option<String> {
        self.denial.clone()
    }

    /// Checks that the cluster has issued the first revision. Otherwise the watch would silently
    /// skip all events up to it.
    async fn check(&mut self) -> Result<(), WatchError> {
        let after = self.requested;
        match self.kv.range(self.prefix.clone(), None, 0, Consistency::Linearizable).await {
            Ok(page) if page.revision < after => {
                Err(self.end(WatchError::Ahead { after, newest: page.revision }))
            }
            Ok(_) => {
                self.is_checked = true;
                self.cluster = self.cluster.or_else(|| self.kv.used_cluster());
                Ok(())
            }
            Err(error) => Err(self.on_error(error)),
        }
    }

    fn request_more(&mut self, wait_ms: u64) -> BoxFuture<'_, Result<(), WatchError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(self.request_events(wait_ms))
    }

    async fn request_events(&mut self, wait_ms: u64) -> Result<(), WatchError> {
        if let Some(error) = &self.ended {
            return Err(error.clone());
        }
        if !self.is_checked {
            self.check().await?;
        }

        let config = &self.kv.inner.config;
        // The router fills in `group` for each attempt.
        let mut request = KvRequest::Events {
            prefix: self.prefix.clone(),
            after: self.requested,
            max: validate::size(config.watch_events_max),
            wait_ms,
            wants_progress: self.wants_progress,
            group: None,
        };

        let wait = Duration::from_millis(wait_ms);
        let router = &self.kv.inner.router;
        let until = self.kv.until() + wait;
        let answered =
            router.send(&mut request, KvRequestTarget::Any, until, wait, self.cluster).await;
        let answered = answered.map_err(|error| self.on_error(error))?;

        self.cluster = self.cluster.or(answered.cluster);
        let KvResponse::Events(found) = answered.reply else {
            return Err(WatchError::NoAnswer(Error::unexpected(&answered.reply).to_string()));
        };
        if found.upto > self.requested {
            self.kv.record_revision(None, answered.cluster, found.upto);
            self.requested = found.upto;
        } else if found.upto < self.requested && wait_ms > 0 {
            self.check_rollback().await?;
        }
        self.ready = found.events.into();
        Ok(())
    }

    /// Ends the watch if the whole cluster is behind it, and not only the voter that has responded.
    ///
    /// Such a cluster was rolled back. It issues the lost revisions again, and the watch would skip their events.
    async fn check_rollback(&mut self) -> Result<(), WatchError> {
        let after = self.requested;
        let key = self.prefix.clone();
        let end = after_prefix(&key);
        // Without a result, the next response leads here again. Another handle keeps a replaced cluster for the next request to report.
        let read = self.kv.for_other_user().range(key, end, 0, Consistency::Linearizable).await;
        match read {
            Ok(page) if page.revision < after => {
                Err(self.end(WatchError::Ahead { after, newest: page.revision }))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Converts an error of a request, and ends the watch if it cannot continue.
    fn on_error(&mut self, error: Error) -> WatchError {
        let after = self.requested;
        self.is_overloaded = matches!(error, Error::Overloaded(_));
        self.denial = match &error {
            Error::Forbidden(reason) => Some(reason.clone()),
            _ => None,
        };

        match error {
            Error::Refused(KvRejection::NoRevision { revision, oldest, .. })
                if revision < oldest =>
            {
                self.end(WatchError::Gap { after, oldest })
            }
            // The voter has not reached this revision yet, and no event is lost.
            Error::Refused(KvRejection::NoRevision { .. }) => {
                WatchError::NoAnswer(error.to_string())
            }
            Error::Refused(refusal) => self.end(WatchError::Refused(refusal)),
            Error::ClusterReplaced { used, found, .. } => {
                // This error notifies the user. So the handle accepts the new cluster, and drops the sessions of the old
                // one.
                self.kv.set_used_cluster(found);
                self.end(WatchError::ClusterReplaced { after, used, found })
            }
            error => WatchError::NoAnswer(error.to_string()),
        }
    }

    fn end(&mut self, error: WatchError) -> WatchError {
        self.ended = Some(error.clone());
        error
    }
}

/// Methods of a [`Watch`] for the parts of Macula that keep a copy of keys.
#[doc(hidden)]
pub trait WatchInternals {
    /// Creates a watch after a revision that was just read, and so needs no check.
    fn after_read(kv: &Kv, prefix: Bytes, read: Revision) -> Self;

    /// Returns all events that were received, or else requests more. `waits` is whether the voter waits for an event
    /// if there is none. The result may be empty. Events of one revision are returned together.
    ///
    /// # Errors
    ///
    /// As [`next`](Watch::next).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped no event is lost.
    fn request(
        &mut self,
        waits: bool,
    ) -> impl Future<Output = Result<Vec<Event>, WatchError>> + Send;
}

impl WatchInternals for Watch {
    fn after_read(kv: &Kv, prefix: Bytes, read: Revision) -> Self {
        Self {
            kv: kv.clone(),
            prefix,
            requested: read,
            returned: read,
            noticed: read,
            is_within_revision: false,
            wants_progress: false,
            ready: VecDeque::new(),
            cluster: kv.used_cluster(),
            is_checked: true,
            is_overloaded: false,
            denial: None,
            ended: None,
        }
    }

    async fn request(&mut self, waits: bool) -> Result<Vec<Event>, WatchError> {
        if self.ready.is_empty() {
            let wait_ms = if waits { self.kv.inner.config.watch_wait_ms } else { 0 };
            self.request_more(wait_ms).await?;
        }
        self.returned = self.requested;
        Ok(std::mem::take(&mut self.ready).into())
    }
}
