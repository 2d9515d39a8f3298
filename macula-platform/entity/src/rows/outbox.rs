//! Messages on their way to another partition, in a store with several servers. Keys and values are a stored format.
//!
//! No commit of such a store spans servers. So the sender's commit writes the message into its own partition, from where it is
//! [forwarded](crate::forwarding). That also happens between two partitions of one server: the store can move them apart or
//! together at any time, and a message that took the short way would overtake earlier ones.
//!
//! | key | partition | value |
//! |---|---|---|
//! | `outbox/RECEIVER/KIND/SHARD/STAMP<tab>INBOX_KEY` | `SHARD`, that of the sender | the message, as in an inbox |
//! | `forwarded/KIND/RECEIVER/SHARD` | `RECEIVER` | hashes of the outbox's keys that were last delivered, 16 bytes each |

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::address::{EntityAddress, ShardId};
use crate::error::EntityStoreError;
use crate::limits::SHARDS;
use crate::rows;
use crate::store::ownership::LINK_FENCE_PREFIX;
use crate::store::scan::RowScan;
use crate::store::{EntityStore, StoreCommit};

/// Prefix of all messages on their way.
pub(crate) const OUTBOX: &str = "outbox/";

/// Maximum number of the pages that a search for the messages to one entity reads.
const PAGES_MAX: usize = 16;

/// Way from the entities of a shard to those of another partition. Its messages are in the order of their stamps.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageLink {
    /// Number of the receivers' partition.
    pub(crate) receiver: u8,
    pub(crate) sender: ShardId,
}

impl MessageLink {
    /// Returns the link between two entities; `None` if they are in one partition.
    pub(crate) fn between(from: &EntityAddress, to: &EntityAddress) -> Option<Self> {
        let receiver = to.shard_number();
        (receiver != from.shard_number()).then(|| Self { receiver, sender: from.shard().clone() })
    }

    /// Returns the link of a row in the outbox.
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        let number = |text: &str| text.parse().ok().filter(|number| *number < SHARDS);
        let mut parts = key.strip_prefix(OUTBOX)?.split('/');
        let receiver = number(parts.next()?)?;
        let kind = parts.next()?.into();
        Some(Self { receiver, sender: ShardId { number: number(parts.next()?)?, kind } })
    }

    /// Returns the prefix of the messages.
    pub(crate) fn messages(&self) -> String {
        format!("{}{}/", to_partition(self.receiver), rows::fence(&self.sender))
    }

    /// Returns the key of the hashes of the delivered messages.
    pub(crate) fn receipt(&self) -> String {
        let ShardId { number, kind } = &self.sender;
        format!("forwarded/{kind}/{:03}/{number:03}", self.receiver)
    }

    /// Returns the name of the fence, which is in the receivers' partition.
    pub(crate) fn fence(&self) -> String {
        let ShardId { number, kind } = &self.sender;
        format!("{LINK_FENCE_PREFIX}{kind}:{number:03}/{:03}", self.receiver)
    }

    /// Returns the name of a fence in the senders' partition that no commit names. An epoch of it is a write without an effect.
    pub(crate) fn confirming_fence(&self) -> String {
        format!("{LINK_FENCE_PREFIX}/{:03}", self.sender.number)
    }
}

/// Returns the prefix of the messages to a partition.
pub(crate) fn to_partition(number: u8) -> String {
    format!("{OUTBOX}{number:03}/")
}

/// Returns the key that a message of the outbox gets in the inbox.
pub(crate) fn inbox_key(key: &str) -> Option<&str> {
    key.split_once('\t').map(|(_, inbox_key)| inbox_key)
}

/// Returns a commit of entities as a store takes it: with several servers, messages to other partitions go to the outbox.
pub(crate) fn divert(store: &dyn EntityStore, mut commit: StoreCommit) -> StoreCommit {
    if store.servers().is_none() {
        return commit;
    }

    for (key, value) in &mut commit.writes {
        // An entity deletes only messages of its own inbox.
        if value.is_some()
            && let Some(diverted) = outbox_key(key)
        {
            *key = diverted;
        }
    }
    commit
}

/// Returns the key in the outbox for a key in an inbox; `None` for a message within a partition, and for any other row.
fn outbox_key(key: &str) -> Option<String> {
    let to = rows::parse_message(key)?;
    let link = MessageLink::between(&rows::parse_sender(key)?, &to)?;
    Some(format!("{}{:016x}\t{key}", link.messages(), rows::parse_stamp(key)?))
}

/// Reads the messages that are on their way to an entity, by their keys in its inbox.
///
/// Returns `None` if they cannot be known now: a server is down, or a backlog waits for the entity's partition.
pub(crate) async fn on_their_way(
    store: &dyn EntityStore,
    to: &EntityAddress,
) -> Result<Option<BTreeMap<String, Bytes>>, EntityStoreError> {
    let mut found = BTreeMap::new();
    if store.servers().is_none() {
        return Ok(Some(found));
    }

    let inbox = rows::inbox(to);
    let mut scan = RowScan::of_prefix(store, &to_partition(to.shard_number())).available();
    for _ in 0..PAGES_MAX {
        let Some(page) = scan.next_page().await? else {
            return Ok((!scan.is_partial()).then_some(found));
        };
        for (key, value) in page.rows {
            let key = inbox_key(&key).filter(|key| key.starts_with(&inbox));
            found.extend(key.map(|key| (key.to_owned(), value)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::{MessageLink, inbox_key, outbox_key};
    use crate::{EntityAddress, StorePartition, rows};

    #[test]
    fn keys_of_a_link_and_their_partitions_stay_the_same() {
        let from = EntityAddress::new("cart", "ada").unwrap();
        let to = EntityAddress::new("shop", "ben").unwrap();
        let link = MessageLink::between(&from, &to).unwrap();
        let receiver = format!("{:03}", to.shard_number());

        let message = rows::message(&to, 10, &from);
        let key = outbox_key(&message).unwrap();
        assert_eq!(key, format!("outbox/{receiver}/cart/027/000000000000000a\t{message}"));
        assert_eq!(inbox_key(&key), Some(&*message));
        assert_eq!(MessageLink::of_key(&key).as_ref(), Some(&link));
        assert_eq!(StorePartition::of_row(&key).number(), 27);

        assert_eq!(link.receipt(), format!("forwarded/cart/{receiver}/027"));
        assert_eq!(link.fence(), format!("outbox:cart:027/{receiver}"));
        assert_eq!(StorePartition::of_row(&link.receipt()).number(), to.shard_number());
        assert_eq!(StorePartition::of_fence(&link.fence()).number(), to.shard_number());
    }

    #[test]
    fn message_within_a_partition_needs_no_outbox() {
        let [from, to] = ["cart", "shop"].map(|kind| EntityAddress::new(kind, "ada").unwrap());
        assert_eq!(outbox_key(&rows::message(&to, 10, &from)), None);
    }
}
