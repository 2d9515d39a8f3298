//! Forwarding of messages from the [outbox](crate::rows::outbox) to the inboxes, once and in order.
//!
//! A *round* takes these steps for some links, whose senders share a server, as do their receivers:
//!
//! 1. Take an epoch of each link's fence, and read its *receipt*. A node keeps both for later rounds.
//! 2. Read the first messages of each link. One read covers all links, unless the outbox has a backlog.
//! 3. At the receivers' server, commit the messages that are not in the receipt, and the new receipt, under that epoch.
//! 4. At the senders' server, delete all messages that were read.
//!
//! # Invariants
//!
//! 1. **No loss.** A message leaves the outbox only after a commit has put it into its inbox.
//! 2. **Once.** A message that was delivered and is still in the outbox is in the receipt. A hash leaves the receipt only after the
//!    holder of the epoch has deleted its message, or has read the whole link without finding it. A key never returns.
//! 3. **Order.** An entity has one commit in flight, and its stamps grow. So a read that finds a message also finds the earlier
//!    ones of its sender that are still there, and a round delivers the beginning of what it has read.
//!
//! None of these depends on who owns a shard. So any node may forward any link at any time, and two that do so only fence each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::address::EntityAddress;
use crate::error::EntityStoreError;
use crate::limits::{
    COMMIT_LEN_MAX, COMMIT_ROWS_MAX, UNCONFIRMED_AGE_MS, WIDE_COMMIT_ROWS_MAX, millis,
};
use crate::rows;
use crate::rows::outbox::{self, MessageLink, OUTBOX};
use crate::rows::record::MessageRow;
use crate::store::scan::RowScan;
use crate::store::{EntityStore, RowPage, StoreCommit, keys};

/// Maximum number of links in a round.
pub(crate) const ROUND_LINKS_MAX: usize = 64;

/// Maximum number of the messages that a round takes from one link. With their receipt, they fit into a commit.
const LINK_MESSAGES_MAX: usize = 100;

/// Maximum length of those messages, in bytes. The rest of a commit is for the last message, and for the receipt.
const LINK_LEN_MAX: usize = COMMIT_LEN_MAX / 2;

/// Maximum number of the reads of a round in flight, so that commits of entities find a connection.
const READS_MAX: usize = 8;

/// Maximum number of links whose epochs a node keeps.
const SESSIONS_MAX: usize = 65_536;

/// Time for which [`forward_all`] leaves messages to the hosts of their senders, whose links it would fence.
const SETTLE_DELAY: Duration = Duration::from_millis(20);

/// Number of attempts without progress after which [`forward_all`] fails.
const SETTLE_ATTEMPTS_MAX: usize = 8;

const HASH_LEN: usize = 16;

/// Hash of the key of a message in the outbox. A receipt stays, and the key has the ids of entities.
type MessageHash = [u8; HASH_LEN];

/// Forwarder of one node, with the links for which it has epochs.
#[derive(Debug, Default)]
pub(crate) struct MessageForwarder {
    /// A link is absent during its round, and after a round that has failed.
    sessions: Mutex<BTreeMap<MessageLink, LinkSession>>,
    #[cfg(test)]
    bug: Option<crate::bug::EntityDefect>,
}

#[derive(Debug)]
struct LinkSession {
    epoch: u64,
    /// Messages that were delivered, and may still be in the outbox.
    delivered: BTreeSet<MessageHash>,
}

/// First messages of a link.
struct LinkPage {
    link: MessageLink,
    session: LinkSession,
    /// Keys in the outbox, and values.
    messages: Vec<(String, Bytes)>,
    has_more: bool,
}

/// Receiver of the entities that have got messages.
pub(crate) type DeliveryNotice<'a> = dyn Fn(Vec<EntityAddress>) + Sync + 'a;

impl MessageForwarder {
    #[cfg(test)]
    pub(crate) const fn with_bug(mut self, bug: Option<crate::bug::EntityDefect>) -> Self {
        self.bug = bug;
        self
    }

    /// Returns true if an earlier round has left an epoch for one of some links. Another node may have taken a later one since.
    pub(crate) fn has_session(&self, links: &[MessageLink]) -> bool {
        let sessions = self.sessions.lock();
        links.iter().any(|link| sessions.contains_key(link))
    }

    /// Runs a round, and returns the links that have further messages.
    pub(crate) async fn forward(
        &self,
        store: &dyn EntityStore,
        links: &[MessageLink],
        notify: &DeliveryNotice<'_>,
    ) -> Result<Vec<MessageLink>, EntityStoreError> {
        let mut unread = self.take_sessions(store, links).await?;
        let rows_max =
            if store.takes_wide_commits() { WIDE_COMMIT_ROWS_MAX } else { COMMIT_ROWS_MAX };

        let mut unfinished = Vec::new();
        let mut batch = Vec::new();
        let mut pages = LinkPage::read_together(store, &mut unread).await?;
        loop {
            for page in pages {
                if page.has_more && !page.messages.is_empty() {
                    unfinished.push(page.link.clone());
                }
                if !fits(&batch, &page, rows_max) {
                    self.move_messages(store, std::mem::take(&mut batch), notify).await?;
                }
                batch.push(page);
            }
            if unread.is_empty() {
                break;
            }

            let next = unread.drain(..unread.len().min(READS_MAX));
            let reads: Vec<_> = next.map(|(link, it)| LinkPage::read(store, link, it)).collect();
            pages = try_join_all(reads).await?;
        }
        self.move_messages(store, batch, notify).await?;
        Ok(unfinished)
    }

    /// Removes the sessions of some links, and opens those that are missing.
    async fn take_sessions(
        &self,
        store: &dyn EntityStore,
        links: &[MessageLink],
    ) -> Result<Vec<(MessageLink, LinkSession)>, EntityStoreError> {
        let mut taken = Vec::new();
        let mut missing = Vec::new();
        for link in links {
            let known = self.sessions.lock().remove_entry(link);
            match known {
                Some(entry) => taken.push(entry),
                None => missing.push(link.clone()),
            }
        }
        if missing.is_empty() {
            return Ok(taken);
        }

        // After the new epoch, no commit of another round can change the receipts.
        let epoch = store.acquire(missing.iter().map(MessageLink::fence).collect()).await?;
        let receipts = store.get_many(missing.iter().map(MessageLink::receipt).collect()).await?;
        for (link, mut receipt) in missing.into_iter().zip(receipts) {
            if planted!(self.bug, crate::bug::EntityDefect::ForgetsReceipts) {
                receipt = None;
            }
            let receipt = receipt.unwrap_or_default();
            let (hashes, _) = receipt.as_chunks::<HASH_LEN>();
            taken.push((link, LinkSession { epoch, delivered: hashes.iter().copied().collect() }));
        }
        Ok(taken)
    }

    /// Commits the messages of some pages at their receivers, deletes them at their senders, and keeps the sessions.
    async fn move_messages(
        &self,
        store: &dyn EntityStore,
        mut pages: Vec<LinkPage>,
        notify: &DeliveryNotice<'_>,
    ) -> Result<(), EntityStoreError> {
        // Both commits together take no space, so a full store should take them.
        let mut delivery = StoreCommit { is_deletion: true, ..StoreCommit::default() };
        let mut deletion = delivery.clone();
        for page in &mut pages {
            page.add_delivery(&mut delivery);
            deletion.writes.extend(page.messages.iter().map(|(key, _)| (key.clone(), None)));
        }

        if planted!(self.bug, crate::bug::EntityDefect::DeletesBeforeDelivery) {
            store.commit(deletion.clone()).await?;
        }
        if !delivery.writes.is_empty() {
            confirm_old_messages(store, &pages).await?;
            let receivers = delivery.writes.iter().filter_map(|(key, _)| rows::parse_message(key));
            let receivers: BTreeSet<_> = receivers.collect();
            store.commit(delivery).await?;
            notify(receivers.into_iter().collect());
        }
        // The deletion needs no fence: however late it arrives, its messages are delivered.
        if !deletion.writes.is_empty() {
            store.commit(deletion).await?;
        }

        let mut sessions = self.sessions.lock();
        if sessions.len() + pages.len() > SESSIONS_MAX {
            sessions.clear();
        }
        for LinkPage { link, mut session, messages, .. } in pages {
            for (key, _) in &messages {
                session.delivered.remove(&hash_of(key));
            }
            sessions.insert(link, session);
        }
        Ok(())
    }
}

impl LinkPage {
    /// Reads one page of the outbox, and takes the links that it covers whole out of `unread`.
    async fn read_together(
        store: &dyn EntityStore,
        unread: &mut Vec<(MessageLink, LinkSession)>,
    ) -> Result<Vec<Self>, EntityStoreError> {
        let prefixes: BTreeSet<_> = unread.iter().map(|(link, _)| link.messages()).collect();
        let (Some(first), Some(last)) = (prefixes.first(), prefixes.last()) else {
            return Ok(Vec::new());
        };
        let senders = unread.iter().map(|(link, _)| link.sender.number).collect();
        let scan = RowScan::between(store, first.clone(), keys::end_of(last)).within(senders);
        let read = scan.first_page().await?;

        let next_key = read.next_key();
        let is_covered = |link: &MessageLink| {
            next_key.as_ref().is_none_or(|next| keys::end_of(&link.messages()) <= *next)
        };
        let mut by_link = BTreeMap::<_, RowPage>::new();
        for (key, value) in read.rows {
            if let Some(link) = MessageLink::of_key(&key) {
                by_link.entry(link).or_default().rows.push((key, value));
            }
        }

        let covered = unread.extract_if(.., |(link, _)| is_covered(link));
        let pages = covered.map(|(link, session)| {
            let read = by_link.remove(&link).unwrap_or_default();
            Self::new(link, session, read)
        });
        Ok(pages.collect())
    }

    async fn read(
        store: &dyn EntityStore,
        link: MessageLink,
        session: LinkSession,
    ) -> Result<Self, EntityStoreError> {
        let scan = RowScan::of_prefix(store, &link.messages()).page_rows(LINK_MESSAGES_MAX);
        Ok(Self::new(link, session, scan.first_page().await?))
    }

    /// Returns as many of the first messages of a link as a round takes.
    fn new(link: MessageLink, session: LinkSession, read: RowPage) -> Self {
        let mut page = Self { link, session, messages: Vec::new(), has_more: read.has_more };
        let mut len = 0;
        for (key, value) in read.rows {
            if len >= LINK_LEN_MAX || page.messages.len() == LINK_MESSAGES_MAX {
                page.has_more = true;
                break;
            }
            len += key.len() + value.len();
            page.messages.push((key, value));
        }
        page
    }

    /// Adds the messages that were not delivered yet to a commit, with the receipt and the fence.
    fn add_delivery(&mut self, commit: &mut StoreCommit) {
        let delivered = &mut self.session.delivered;
        if !self.has_more {
            let present: BTreeSet<_> = self.messages.iter().map(|(key, _)| hash_of(key)).collect();
            delivered.retain(|hash| present.contains(hash));
        }

        let rows_before = commit.writes.len();
        for (key, value) in &self.messages {
            if delivered.insert(hash_of(key))
                && let Some(key) = outbox::inbox_key(key)
            {
                commit.writes.push((key.to_owned(), Some(value.clone())));
            }
        }

        if commit.writes.len() > rows_before {
            let receipt = delivered.iter().flatten().copied().collect();
            commit.writes.push((self.link.receipt(), Some(receipt)));
            commit.fences.push((self.link.fence(), self.session.epoch));
        }
    }

    /// Returns an upper bound of the number of rows that the page adds to a commit.
    const fn row_count(&self) -> usize {
        self.messages.len() + 1
    }

    /// Returns an upper bound of the length of those rows.
    fn rows_len(&self) -> usize {
        let messages: usize = self.messages.iter().map(|(key, it)| key.len() + it.len()).sum();
        let hashes = self.messages.len() + self.session.delivered.len();
        messages + self.link.receipt().len() + hashes * HASH_LEN
    }
}

/// Makes sure that the senders' server cannot lose what a read has shown of the links with old messages.
///
/// A failover could take back the commit of [such a message](UNCONFIRMED_AGE_MS), after its receiver on another server has handled it.
async fn confirm_old_messages(
    store: &dyn EntityStore,
    pages: &[LinkPage],
) -> Result<(), EntityStoreError> {
    let old_before_ms = millis(TokioClock.since_epoch()).saturating_sub(UNCONFIRMED_AGE_MS);
    let is_old = |(key, _): &(String, Bytes)| {
        outbox::inbox_key(key).is_some_and(|key| MessageRow::time_ms(key, None) < old_before_ms)
    };

    let old = pages.iter().filter(|page| page.messages.first().is_some_and(is_old));
    let fences: BTreeSet<_> = old.map(|page| page.link.confirming_fence()).collect();
    if !fences.is_empty() {
        store.acquire(fences.into_iter().collect()).await?;
    }
    Ok(())
}

/// Returns true if one commit can take a further page.
fn fits(batch: &[LinkPage], page: &LinkPage, rows_max: usize) -> bool {
    let pages = || batch.iter().chain([page]);
    pages().map(LinkPage::row_count).sum::<usize>() <= rows_max
        && pages().map(LinkPage::rows_len).sum::<usize>() <= COMMIT_LEN_MAX
}

fn hash_of(key: &str) -> MessageHash {
    let mut hash = [0; HASH_LEN];
    blake3::Hasher::new().update(key.as_bytes()).finalize_xof().fill(&mut hash);
    hash
}

/// Messages that [`settle`] awaits.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SettledMessages<'a> {
    All,
    To(&'a EntityAddress),
    /// Messages to an entity that are not on a server which is down.
    AvailableTo(&'a EntityAddress),
}

/// Returns when some messages that are on their way now have reached their inboxes. Any server can have such a message.
pub(crate) async fn settle(
    store: &dyn EntityStore,
    messages: SettledMessages<'_>,
) -> Result<(), EntityStoreError> {
    if store.servers().is_none() {
        return Ok(());
    }

    let to_partition =
        |to: &EntityAddress| RowScan::of_prefix(store, &outbox::to_partition(to.shard_number()));
    let (mut scan, inbox) = match messages {
        SettledMessages::All => (RowScan::of_prefix(store, OUTBOX), String::new()),
        SettledMessages::To(to) => (to_partition(to), rows::inbox(to)),
        SettledMessages::AvailableTo(to) => (to_partition(to).available(), rows::inbox(to)),
    };
    let is_awaited = |key: &String| outbox::inbox_key(key).is_some_and(|it| it.starts_with(&inbox));

    while let Some(page) = scan.next_page().await? {
        let awaited = page.rows.into_iter().map(|(key, _)| key).filter(is_awaited).collect();
        Box::pin(forward_all(store, awaited)).await?;
    }
    Ok(())
}

/// Forwards the links of some messages, until none of these is in the outbox.
pub(crate) async fn forward_all(
    store: &dyn EntityStore,
    mut awaited: Vec<String>,
) -> Result<(), EntityStoreError> {
    let forwarder = MessageForwarder::default();
    let mut attempts = 0;
    while !awaited.is_empty() {
        sleep(SETTLE_DELAY).await;
        let values = store.get_many(awaited.clone()).await?;
        let present = awaited.into_iter().zip(values).filter(|(_, value)| value.is_some());
        awaited = present.map(|(key, _)| key).collect();

        attempts += 1;
        let links: BTreeSet<_> =
            awaited.iter().filter_map(|key| MessageLink::of_key(key)).collect();
        for link in links {
            // The hosts of the receivers find the messages by their sweeps.
            match forwarder.forward(store, &[link], &drop).await {
                Ok(unfinished) if !unfinished.is_empty() => attempts = 0,
                Ok(_) | Err(EntityStoreError::Fenced) => {}
                Err(error) => return Err(error),
            }
        }

        if attempts > SETTLE_ATTEMPTS_MAX && !awaited.is_empty() {
            let reason = "messages between its servers are still on their way".to_owned();
            return Err(EntityStoreError::Failed(reason));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use parking_lot::Mutex;

    use super::{LINK_MESSAGES_MAX, LinkSession, MessageForwarder, SESSIONS_MAX, forward_all};
    use crate::address::{EntityAddress, ShardId};
    use crate::harness::MemoryStore;
    use crate::limits::SHARDS;
    use crate::rows;
    use crate::rows::outbox::{self, MessageLink, OUTBOX};

    fn receiver() -> EntityAddress {
        EntityAddress::new("cart", "b").unwrap()
    }

    /// Stores as many messages from an entity of a kind as a round takes, and returns their link.
    fn fill_link(store: &MemoryStore, kind: &str) -> MessageLink {
        let from = EntityAddress::new(kind, "a").unwrap();
        let link = MessageLink::between(&from, &receiver()).unwrap();
        for stamp in (0_u64..).take(LINK_MESSAGES_MAX) {
            let message = rows::message(&receiver(), stamp, &from);
            let key = format!("{}{stamp:016x}\t{message}", link.messages());
            store.rows.lock().insert(key, Bytes::new());
        }
        link
    }

    fn keys_with(store: &MemoryStore, prefix: &str) -> Vec<String> {
        store.rows.lock().keys().filter(|key| key.starts_with(prefix)).cloned().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn round_divides_links_that_do_not_fit_into_one_commit() {
        let store = MemoryStore::default();
        *store.is_narrow.lock() = true;
        let links = ["cart", "shop"].map(|kind| fill_link(&store, kind));
        let notices = Mutex::new(Vec::new());
        let notify = |receivers: Vec<EntityAddress>| notices.lock().push(receivers);

        let unfinished = MessageForwarder::default().forward(&store, &links, &notify).await;
        assert_eq!(unfinished, Ok(Vec::new()));
        assert_eq!(*notices.lock(), [[receiver()], [receiver()]]);
        assert_eq!(keys_with(&store, &rows::inbox(&receiver())).len(), 2 * LINK_MESSAGES_MAX);
        assert!(keys_with(&store, OUTBOX).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn round_without_links_changes_nothing() {
        let store = MemoryStore::default();
        fill_link(&store, "cart");
        assert_eq!(MessageForwarder::default().forward(&store, &[], &drop).await, Ok(Vec::new()));
        assert_eq!(keys_with(&store, OUTBOX).len(), LINK_MESSAGES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn damaged_key_in_the_outbox_holds_up_no_link_and_fails_a_wait_for_it() {
        let store = MemoryStore::default();
        let links = ["cart", "shop"].map(|kind| fill_link(&store, kind));
        let damaged = outbox::to_partition(receiver().shard_number()) + "junk";
        store.rows.lock().insert(damaged.clone(), Bytes::new());

        MessageForwarder::default().forward(&store, &links, &drop).await.unwrap();
        let left = keys_with(&store, OUTBOX);
        assert_eq!(left, [damaged]);

        let error = Box::pin(forward_all(&store, left)).await.unwrap_err().to_string();
        assert!(error.ends_with("are still on their way"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn forwarder_drops_its_sessions_at_their_limit() {
        let senders = (0_u32..).flat_map(|kind| {
            (0..SHARDS).map(move |number| ShardId { number, kind: kind.to_string().into() })
        });
        let idle = senders.flat_map(|sender| {
            (0..SHARDS).map(move |receiver| MessageLink { receiver, sender: sender.clone() })
        });
        let session = |link| (link, LinkSession { epoch: 1, delivered: BTreeSet::new() });
        let forwarder = MessageForwarder::default();
        *forwarder.sessions.lock() = idle.take(SESSIONS_MAX).map(session).collect();

        let store = MemoryStore::default();
        let links = [fill_link(&store, "cart")];
        forwarder.forward(&store, &links, &drop).await.unwrap();
        assert!(forwarder.has_session(&links));
        assert_eq!(forwarder.sessions.lock().len(), 1);
    }
}
