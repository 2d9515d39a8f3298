//! Actors that are linked below a supervised actor, and end with it.
//!
//! ractor kills them and forgets them before the actor's state is dropped. So they are noted earlier: at each end that
//! the actor's code sees, and as they start, for a kill of an idle actor.

use std::collections::{BTreeMap, HashSet};
use std::time::Instant;

use parking_lot::Mutex;
use ractor::{ActorCell, ActorId, ActorStatus};
use tokio::sync::watch;

use crate::path::Path;
use crate::proto::KILL_GRACE;

/// Maximum number of links that are followed upwards. Links can change meanwhile, so the walk needs an end of its own.
pub(super) const DEPTH_MAX: usize = 64;

/// Number of noted actors below which ended ones are not removed.
const PRUNE_LEN_MIN: usize = 16;

/// Actors without a supervisor of this crate that have tasks. Each task holds a receiver.
static TASKS: Mutex<BTreeMap<ActorId, watch::Sender<()>>> = Mutex::new(BTreeMap::new());

/// Guard of a task of an actor that may be linked. The end of that actor includes the drop of the guard.
pub(crate) struct LinkedTaskGuard {
    actor: ActorId,
    receiver: Option<watch::Receiver<()>>,
}

impl LinkedTaskGuard {
    pub(crate) fn new(actor: ActorId) -> Self {
        Self { actor, receiver: Some(TASKS.lock().entry(actor).or_default().subscribe()) }
    }
}

impl Drop for LinkedTaskGuard {
    fn drop(&mut self) {
        let mut tasks = TASKS.lock();
        self.receiver = None;
        if tasks.get(&self.actor).is_some_and(watch::Sender::is_closed) {
            tasks.remove(&self.actor);
        }
    }
}

#[derive(Default)]
pub(super) struct LinkedActors {
    pub(super) actors: Vec<ActorCell>,
    /// Number of actors when they were last read from ractor.
    read_len: usize,
    /// True once the owner is about to be killed, or has failed.
    pub(super) is_final: bool,
}

impl LinkedActors {
    /// Replaces the actors by the current descendants of `owner`.
    pub(super) fn read(&mut self, owner: &ActorCell) {
        // ractor removes the links when it kills the owner, whose status shows that only later.
        let is_ending = self.is_final || owner.get_status() >= ActorStatus::Stopped;
        if !is_ending {
            self.actors.clear();
        }

        self.actors.extend(with_descendants(owner.get_children()));
        self.read_len = self.actors.len();
    }

    /// Notes an actor that has started, if it is linked to `owner` and not only monitored.
    pub(super) fn note_started(&mut self, owner: &ActorCell, actor: &ActorCell) {
        // Ended actors leave the list only by a read. One read for each doubling keeps that cheap.
        if self.actors.len() >= PRUNE_LEN_MIN.max(self.read_len * 2) {
            self.read(owner);
        } else if actor.try_get_supervisor().as_ref() == Some(owner) {
            self.actors.extend(with_descendants(vec![actor.clone()]));
        }
    }

    /// Removes the actors, and returns those that have not ended.
    pub(super) fn take_running(&mut self) -> Vec<ActorCell> {
        let mut actors = std::mem::take(&mut self.actors);
        actors.retain(|actor| {
            actor.get_status() != ActorStatus::Stopped || TASKS.lock().contains_key(&actor.get_id())
        });
        actors
    }
}

/// Returns some actors, and all that are linked below them.
pub(super) fn with_descendants(mut pending: Vec<ActorCell>) -> Vec<ActorCell> {
    // A link that changes during the walk can lead to a first actor again.
    let first: HashSet<ActorId> = pending.iter().map(ActorCell::get_id).collect();
    let mut actors = Vec::new();
    while let Some(actor) = pending.pop() {
        let children = actor.get_children().into_iter();
        pending.extend(children.filter(|child| !first.contains(&child.get_id())));
        actors.push(actor);
    }
    actors
}

/// Actors that are killed at the drop. ractor does not kill those that have lost their link.
struct DrainingActors(Vec<ActorCell>);

impl Drop for DrainingActors {
    fn drop(&mut self) {
        self.0.iter().for_each(ActorCell::kill);
    }
}

/// Drains the actors below `owner` level by level, so that each can still pass work down. Kills the rest at the deadline.
pub(super) async fn drain(path: &Path, owner: &ActorCell, deadline: Instant) {
    let mut actors = DrainingActors(Vec::new());
    let drain_levels = async {
        let mut level = unlink_children(owner);
        actors.0.extend_from_slice(&level);
        while !level.is_empty() {
            // The end of an actor would kill the actors that are still linked to it.
            let mut next: Vec<_> = level.iter().flat_map(unlink_children).collect();
            next.retain(|actor| actor != owner);
            actors.0.extend_from_slice(&next);

            for actor in &level {
                // The actor may have ended by itself.
                actor.drain().ok();
            }
            for actor in &level {
                actor.wait(None).await.ok();
            }
            level = next;
        }
    };

    if tokio::time::timeout_at(deadline.into(), drain_levels).await.is_err() {
        let count =
            actors.0.iter().filter(|actor| actor.get_status() != ActorStatus::Stopped).count();
        tracing::warn!(%path, count, "killed linked actors that have not finished their messages in the time of the stop");
    }
}

fn unlink_children(owner: &ActorCell) -> Vec<ActorCell> {
    let mut children = owner.get_children();
    // A simulation needs the same order in each run.
    children.sort_by_key(ActorCell::get_id);
    for child in &children {
        child.unlink(owner.clone());
    }
    children
}

/// Waits for the end of the actors that were linked to the child at a path, for at most [`KILL_GRACE`].
pub(super) async fn wait_for_end(path: &Path, actors: Vec<ActorCell>) {
    let mut left = actors.as_slice();
    let ended = async {
        while let Some((actor, rest)) = left.split_first() {
            actor.wait(None).await.ok();
            let tasks = TASKS.lock().get(&actor.get_id()).cloned();
            if let Some(tasks) = tasks {
                tasks.closed().await;
            }
            left = rest;
        }
    };

    if tokio::time::timeout(KILL_GRACE, ended).await.is_err() {
        tracing::warn!(
            %path,
            linked = ?left.first(),
            "killing a linked actor that outlives its owner, and may still hold names or ports that the next incarnation needs"
        );
        left.iter().for_each(ActorCell::kill);
    }
}
