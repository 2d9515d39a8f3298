//! Observation of an election's leader.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};

use super::error::Error;
use super::leadership::Replaced;
use super::name;
use crate::kv::command::{Event, KeyValue, Revision};
use crate::kv::{Consistency, Kv, Watch, WatchError, WatchInternals as _, WatchUpdate};

pub use super::name::Leader;

/// Page of elections that have a leader.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ElectionPage {
    /// Names of the elections, in order, with their leaders.
    pub elections: Vec<(String, Leader)>,
    /// True if more elections follow the last one.
    pub has_more: bool,
}

/// State of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observed {
    /// Revision of the observation.
    pub revision: Revision,
    /// Current leader; `None` if there is none.
    pub leader: Option<Leader>,
    /// True if leaders may have been missed since the previous observation. Always false for the
    /// first.
    pub has_gap: bool,
}

/// State of an election, or a notice of an observation's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaderUpdate {
    /// The current state, or a change.
    State(Observed),
    /// All changes up to this revision were returned. Another observation can [continue](Observation::after) from it.
    Progress(Revision),
}

/// Leader of an election: first the current one, and then each change, in order.
///
/// An observation may be outdated. Only the leader itself knows for certain that it leads, and only
/// for a time.
#[derive(Debug)]
pub struct Observation(KeyWatcher);

impl Observation {
    pub(super) const fn new(kv: Kv, key: Bytes) -> Self {
        Self(KeyWatcher::new(kv, key))
    }

    /// Continues an earlier observation: returns the changes after its last revision, and not the current state first.
    ///
    /// If these changes are no longer stored, the observation returns the current state, with [`Observed::has_gap`].
    #[must_use]
    pub fn after(mut self, revision: Revision) -> Self {
        self.0.watch = Some(Watch::after(&self.0.kv, self.0.key.clone(), revision));
        self.0.has_reported = true;
        self
    }

    /// Returns the current state, and at later calls waits for the next change.
    ///
    /// # Errors
    ///
    /// [`Error::Kv`] if no voter has answered within a client's usual timeout, or if another
    /// cluster has replaced the observed one
    /// ([`ClusterReplaced`](crate::kv::Error::ClusterReplaced)). The next call continues, and
    /// reports whether leaders may have been missed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is lost.
    pub async fn next(&mut self) -> Result<Observed, Error> {
        Ok(self.0.next().await?.observed())
    }

    /// Returns a stream of what [`next`](Self::next) returns. It ends after the first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<Observed, Error>> {
        Box::pin(
            stream::try_unfold(self, |mut observation| async {
                Ok(Some((observation.next().await?, observation)))
            })
            .fuse(),
        )
    }

    /// As [`next`](Self::next), and also returns a notice each second while only other keys of the store change.
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is lost.
    pub async fn next_update(&mut self) -> Result<LeaderUpdate, Error> {
        Ok(match self.0.step(true).await? {
            KeyUpdate::Seen(snapshot) => LeaderUpdate::State(snapshot.observed()),
            KeyUpdate::Progress(revision) => LeaderUpdate::Progress(revision),
        })
    }
}

/// Watcher of one key: reports its state, and each change.
#[derive(Debug)]
pub(super) struct KeyWatcher {
    kv: Kv,
    key: Bytes,
    watch: Option<Watch>,
    /// True once a state was reported.
    has_reported: bool,
}

#[derive(Debug)]
pub(super) struct KeySnapshot {
    pub(super) revision: Revision,
    pub(super) item: Option<KeyValue>,
    pub(super) has_gap: bool,
}

impl KeySnapshot {
    fn observed(&self) -> Observed {
        let leader = self.item.as_ref().and_then(name::leader);
        Observed { revision: self.revision, leader, has_gap: self.has_gap }
    }
}

enum KeyUpdate {
    Seen(KeySnapshot),
    Progress(Revision),
}

impl KeyWatcher {
    pub(super) const fn new(kv: Kv, key: Bytes) -> Self {
        Self { kv, key, watch: None, has_reported: false }
    }

    /// Waits for the next change. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<KeySnapshot, crate::kv::Error> {
        loop {
            if let KeyUpdate::Seen(snapshot) = self.step(false).await? {
                return Ok(snapshot);
            }
        }
    }

    async fn step(&mut self, wants_progress: bool) -> Result<KeyUpdate, crate::kv::Error> {
        loop {
            let Some(watch) = &mut self.watch else {
                return self.read_key().await.map(KeyUpdate::Seen);
            };
            let update = match wants_progress {
                true => watch.next_update().await,
                false => watch.next().await.map(WatchUpdate::Event),
            };
            match update {
                Ok(WatchUpdate::Progress(revision)) => return Ok(KeyUpdate::Progress(revision)),
                // The prefix has longer keys, too.
                Ok(WatchUpdate::Event(event)) if event.key != self.key => {}
                Ok(WatchUpdate::Event(Event { revision, item, .. })) => {
                    return Ok(KeyUpdate::Seen(KeySnapshot { revision, item, has_gap: false }));
                }
                Err(WatchError::NoAnswer(reason)) => {
                    use crate::kv::Error::{Forbidden, NotDone};
                    return Err(watch.denial().map_or(NotDone(reason), Forbidden));
                }
                Err(WatchError::ClusterReplaced { used, found, .. }) => {
                    self.watch = None;
                    let may_be_done = false;
                    return Err(crate::kv::Error::ClusterReplaced { used, found, may_be_done });
                }
                // The watch has ended, so the key is read again.
                Err(WatchError::Gap { .. } | WatchError::Ahead { .. } | WatchError::Refused(_)) => {
                    self.watch = None;
                }
            }
        }
    }

    /// Reads the key, and watches it from that revision.
    async fn read_key(&mut self) -> Result<KeySnapshot, crate::kv::Error> {
        let to = Some(Bytes::from([self.key.as_ref(), &[0]].concat()));
        let page = self.kv.range(self.key.clone(), to, 1, Consistency::Linearizable).await?;
        self.watch = Some(Watch::after_read(&self.kv, self.key.clone(), page.revision));
        let has_gap = std::mem::replace(&mut self.has_reported, true);
        let item = page.items.into_iter().next().map(|(_, item)| item);
        Ok(KeySnapshot { revision: page.revision, item, has_gap })
    }

    /// Calls [`next`](Self::next) until it succeeds, with a pause after each failure. `on_unread` gets the errors
    /// while the state of the key is unknown.
    ///
    /// # Errors
    ///
    /// [`Replaced`].
    pub(super) async fn next_with_retries(
        mut self,
        pause: Duration,
        on_unread: impl Fn(&crate::kv::Error),
    ) -> (Self, Result<KeySnapshot, Replaced>) {
        loop {
            match self.next().await {
                Ok(snapshot) => return (self, Ok(snapshot)),
                Err(error) => match Replaced::read(&error) {
                    Some(replaced) => return (self, Err(replaced)),
                    None => {
                        if self.watch.is_none() {
                            on_unread(&error);
                        }
                        tokio::time::sleep(pause).await;
                    }
                },
            }
        }
    }
}
