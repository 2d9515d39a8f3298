//! Seam between entities and the *system kind*, the only kind whose handlers are part of Macula. The crate of jobs implements it.
//!
//! The entities of that kind are *keepers*. A keeper takes *items* from other entities, by their messages, and keeps them in its
//! own rows. An item belongs to its sender, so the final deletion of that sender has to reach the keeper. To the crate of jobs, a
//! keeper is a queue and an item is a job.
//!
//! | subject | this crate | [`SystemKind`] |
//! |---|---|---|
//! | items | notes in the sender's record which keepers have got any | tells them from other messages |
//! | deletion of an entity | finds and asks its keepers, and answers for an empty one without a host | reads the state of a keeper |
//! | deletion of a prefix | finds the keepers, and repeats each request until it has succeeded | encodes the requests |
//! | followers, and requests to a node | checks the rights, and carries them | admits and answers them |
//! | errors and warnings | knows the situation | has the words |
//!
//! Each runtime has a [`SystemKind`], also on a node that does not host the kind, because any node may delete an entity. The
//! host needs none: it gets a turn's keepers with the outcome, and the kind's class from its name.
//! In the other direction, the system kind uses its node through [`SystemAccess`](crate::SystemAccess).

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::Bytes;
use macula_core::network::BoxedFuture;

use crate::address::EntityAddress;
use crate::error::Error;
use crate::wire::EntityMessage;

/// Knowledge about keepers and their items that each node needs.
pub trait SystemKind: Any + Debug + Send + Sync {
    /// Returns true if a message to a keeper brings an item that belongs to the sender.
    fn is_item(&self, message: &EntityMessage) -> bool;

    /// Changes a message of a deleting request to a keeper, so that its item belongs to no entity and outlasts the deletion.
    fn detach(&self, message: &mut EntityMessage);

    /// Returns whose items a keeper with this state has.
    fn content(&self, state: &[u8]) -> KeeperContent;

    /// Encodes a call of a deletion to a keeper.
    fn encode(&self, request: KeeperRequest<'_>) -> EntityMessage;

    /// Returns true if a keeper can be followed with this request.
    fn may_follow(&self, request: &EntityMessage) -> bool;

    /// Answers a [request to this node](crate::SystemAccess::call_node). The caller has the right to the keeper.
    fn serve(&self, keeper: EntityAddress, request: Bytes)
    -> BoxedFuture<'_, Result<Bytes, Error>>;

    /// Returns a text for users.
    fn describe(&self, text: KeeperText<'_>) -> String;
}

/// Items of a keeper, as far as its state tells.
#[derive(Debug)]
pub enum KeeperContent {
    /// The keeper has no item, so any node may confirm a deletion in its place.
    Empty,
    /// Only entities of these kinds can have items there.
    Of(SenderKinds),
    /// Any entity may have items there.
    Unknown,
}

/// Kinds of the entities that have sent items to one keeper.
#[derive(Debug, Default)]
pub struct SenderKinds {
    /// Kinds of the senders that are not [foreign](Self::is_foreign).
    pub own: BTreeSet<String>,
    /// Kinds of the other senders.
    pub foreign: BTreeSet<String>,
}

/// Call of the deletion of a prefix to a keeper. The deletion repeats each one, so none may do harm twice.
#[derive(Debug, Clone, Copy)]
pub enum KeeperRequest<'a> {
    /// Removes some items of any sender. The reply is a `u64` that measures what was left before.
    Clear,
    /// Begins to remove the items of the entities. The reply is a `bool`: false if the keeper cannot begin now.
    Erase(&'a EntitySelection),
    /// The reply is a `bool`: true once that removal has ended.
    IsErased(&'a EntitySelection),
}

/// Entities whose ids have a prefix.
#[derive(Debug)]
pub struct EntitySelection {
    /// Beginning of the ids, which is not empty.
    pub prefix: String,
    /// Kinds of the entities. Empty for all kinds.
    pub kinds: BTreeSet<String>,
}

/// Situation whose text names keepers or items.
#[derive(Debug, Clone, Copy)]
pub enum KeeperText<'a> {
    /// Subject of a deletion's wait: the rows and the items of this entity.
    AwaitedEntity(&'a EntityAddress),
    /// Subject of a deletion's wait: the items in this keeper.
    AwaitedKeeper(&'a EntityAddress),
    /// Subject of a deletion's wait: a host for this keeper, which has items.
    AwaitedHost(&'a EntityAddress),
    /// Beginning of an error: the time of a deletion is over, and rows or items of its entity are left.
    UnfinishedDeletion,
    /// Error: a repair would lose the items of this keeper.
    RefusedRepair(&'a EntityAddress),
    /// Error: a follower has sent a repair, or a request that is not [allowed](SystemKind::may_follow).
    RefusedFollower,
    /// Reason for a retry: the owner of an entity cannot list the keepers.
    UnreadList(&'a Error),
    /// Warning: this node may not list the keepers, so its deletions can miss items.
    DeniedList,
    /// Warning: a deletion skips keepers of other tenants, because they are too many.
    SkippedKeepers,
}

impl KeeperContent {
    /// Returns the content of a keeper. A keeper without a state is empty.
    pub(crate) fn of(system: &dyn SystemKind, state: Option<&[u8]>) -> Self {
        state.map_or(Self::Empty, |state| system.content(state))
    }
}

impl SenderKinds {
    /// Returns true if the keeper with an id belongs to another tenant than an entity does.
    #[must_use]
    pub fn is_foreign(keeper: &str, entity: &EntityAddress) -> bool {
        keeper.split_once('/').is_some_and(|(tenant, _)| tenant != entity.tenant())
    }

    pub(crate) fn insert(&mut self, keeper: &str, sender: &EntityAddress) {
        let is_foreign = Self::is_foreign(keeper, sender);
        let kinds = if is_foreign { &mut self.foreign } else { &mut self.own };
        kinds.insert(sender.kind().to_owned());
    }

    pub(crate) fn may_contain(&self, keeper: &str, entity: &EntityAddress) -> bool {
        let kinds = if Self::is_foreign(keeper, entity) { &self.foreign } else { &self.own };
        kinds.contains(entity.kind())
    }
}
