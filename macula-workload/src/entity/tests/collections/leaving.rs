//! Stored collections that a program takes out of their state.

use std::sync::Arc;
use std::time::Duration;

use macula_core::wire;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;

use crate::entity::{
    Entities, Entity as _, EntityAddress, EntityContext, EntityLog, EntityMap, EntityRef,
    EntityRepair, Error, StateChange,
};
use crate::job::Job;
use crate::tests::assert_contains;
use crate::{Node, Result, entity};

const ADVICE: &str = "pass on that page";

#[derive(Default, Serialize, Deserialize)]
struct Basket {
    #[serde(default, skip_serializing_if = "EntityLog::is_empty")]
    lines: EntityLog<String>,
    #[serde(default, skip_serializing_if = "EntityMap::is_empty")]
    prices: EntityMap<String, u32>,
}

#[derive(Serialize, Deserialize)]
struct Shipment(Basket);

impl Job for Shipment {
    const QUEUE: &str = "shipments";
    type Output = ();
}

/// Place outside of all states, such as the mailbox of an actor.
type Depot = Arc<Mutex<Vec<Basket>>>;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum BasketExit {
    Message,
    MessageWithIgnoredError,
    Reminder,
    Job,
    Publication,
    Call,
    Reply,
    Json,
    Depot,
    Task,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum BasketPart {
    Log,
    Map,
}

#[entity(kind = "basket", crate = crate)]
impl Basket {
    async fn add(&mut self, line: String) -> Result<()> {
        self.prices.insert(line.clone(), 1).await?;
        self.lines.push(line);
        Ok(())
    }

    async fn contents(&self) -> Result<(Vec<(u64, String)>, Vec<(String, u32)>)> {
        Ok((self.lines.range(..).first(9).await?, self.prices.range(..).first(9).await?))
    }

    async fn fill(&mut self, from: Self) {
        *self = from;
    }

    async fn hand_over(
        &mut self,
        part: BasketPart,
        exit: BasketExit,
        cx: &EntityContext<Self>,
    ) -> Result<Option<Self>> {
        let from = match part {
            BasketPart::Log => Self { lines: std::mem::take(&mut self.lines), ..Self::default() },
            BasketPart::Map => Self { prices: std::mem::take(&mut self.prices), ..Self::default() },
        };
        match exit {
            BasketExit::Message => cx.tell("other", &BasketFill { from })?,
            BasketExit::MessageWithIgnoredError => drop(cx.tell("other", &BasketFill { from })),
            BasketExit::Reminder => cx.remind("back", Duration::MAX, &BasketFill { from })?,
            BasketExit::Job => drop(cx.enqueue(&Shipment(from))?),
            BasketExit::Publication => cx.publish("baskets", &from)?,
            BasketExit::Call => cx.entity::<Self>("other").fill(from).await?,
            BasketExit::Reply => return Ok(Some(from)),
            BasketExit::Json => cx.publish("baskets", &json!(from))?,
            BasketExit::Depot => cx.provided::<Depot>()?.lock().push(from),
            BasketExit::Task => drop(tokio::spawn(async move { from.read_both().await }).await),
        }
        Ok(None)
    }

    async fn download(&self) -> Result<String> {
        serde_json::to_string(self).map_err(crate::Error::other)
    }

    /// Replaces the stored entries by one in memory, and replies with the collections.
    async fn drain_with(&mut self, stored: String, new: String) -> Result<Self> {
        self.lines.push(new.clone());
        self.lines.keep_last(1);
        self.prices.remove(&stored).await?;
        self.prices.insert(new, 2).await?;
        Ok(std::mem::take(self))
    }

    /// Empties the collections, so that the encoding of the state skips them.
    async fn empty(&mut self, stored: String) -> Result<()> {
        self.lines.keep_last(0);
        self.prices.remove(&stored).await?;
        Ok(())
    }
}

impl Basket {
    async fn read_both(&self) -> Result<(), Error> {
        self.lines.get(0).await?;
        self.prices.get("tea").await.map(drop)
    }
}

/// Starts a node with a basket that has one stored line.
async fn start(baskets: Entities<Basket>) -> (Node, EntityRef<Basket>) {
    let node = Node::start().await.unwrap();
    node.spawn_entities(baskets.provide(Depot::default())).await.unwrap();
    let basket = node.entity::<Basket>("ada");
    basket.add("tea".to_owned()).await.unwrap();
    (node, basket)
}

async fn assert_has_tea(basket: &EntityRef<Basket>) {
    let expected = (vec![(0, "tea".to_owned())], vec![("tea".to_owned(), 1)]);
    assert_eq!(basket.contents().await, Ok(expected));
}

async fn assert_refused(exits: &[BasketExit]) {
    let (_node, basket) = start(Basket::entities()).await;
    for part in [BasketPart::Log, BasketPart::Map] {
        for &exit in exits {
            let refusal = basket.hand_over(part, exit).await.err();
            let is_explained =
                matches!(&refusal, Some(Error::Failed(text)) if text.contains(ADVICE));
            assert!(is_explained, "{part:?} through {exit:?}: {refusal:?}");
            assert_has_tea(&basket).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_encodes_a_stored_collection_fails_and_keeps_it() {
    assert_refused(&[
        BasketExit::Message,
        BasketExit::MessageWithIgnoredError,
        BasketExit::Reminder,
        BasketExit::Job,
        BasketExit::Publication,
        BasketExit::Call,
        BasketExit::Reply,
        BasketExit::Json,
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn request_that_moves_a_stored_collection_elsewhere_fails_and_keeps_it() {
    assert_refused(&[BasketExit::Depot, BasketExit::Task]).await;
}

#[tokio::test(start_paused = true)]
async fn view_that_encodes_its_state_fails() {
    let (_node, basket) = start(Basket::entities()).await;

    assert_contains(basket.download().await.unwrap_err(), ADVICE);
    assert_contains(basket.follow(&BasketDownload).next().await.unwrap_err(), ADVICE);
}

#[tokio::test(start_paused = true)]
async fn collection_that_needs_no_row_travels_with_its_entries() {
    let (_node, basket) = start(Basket::entities()).await;

    let drained = basket.drain_with("tea".to_owned(), "jam".to_owned()).await.unwrap();
    let expected = json!({ "lines": { "start": 1, "entries": ["jam"] }, "prices": { "jam": 2 } });
    assert_eq!(json!(drained), expected);
}

#[tokio::test(start_paused = true)]
async fn collection_that_is_dropped_or_emptied_may_leave_its_state() {
    let (_node, basket) = start(Basket::entities()).await;
    basket.fill(Basket::default()).await.unwrap();
    assert_eq!(basket.contents().await, Ok((vec![], vec![])));

    basket.add("tea".to_owned()).await.unwrap();
    basket.empty("tea".to_owned()).await.unwrap();
    let state = basket.state().await.unwrap();
    assert_eq!((state.lines.len(), state.prices.len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_state_has_its_lengths_and_is_encoded_only_for_a_repair() {
    let (node, basket) = start(Basket::entities()).await;
    let copy = basket.state().await.unwrap();
    assert_eq!((copy.lines.len(), copy.prices.len()), (1, 1));

    // Jobs, their results and the replies of procedures have this encoding.
    assert_contains(wire::encode(&copy).unwrap_err(), ADVICE);
    assert_contains(serde_json::to_string(&copy).unwrap_err(), ADVICE);

    let repair = EntityRepair::ReplaceState(Basket::state_versions().encode(&copy).unwrap());
    node.entities().repair(&EntityAddress::new("basket", "ada").unwrap(), repair).await.unwrap();
    assert_has_tea(&basket).await;

    assert_contains(node.entity::<Basket>("other").fill(copy).await.unwrap_err(), ADVICE);
}

#[tokio::test(start_paused = true)]
async fn projection_writes_references_as_text_and_cannot_send_them() {
    let (sender, mut states) = mpsc::channel(8);
    let forward = move |changes: Vec<StateChange<Basket>>| {
        let send = |state| sender.try_send(state).map_err(|error| error.to_string());
        std::future::ready(changes.into_iter().map(|change| change.state).try_for_each(send))
    };
    let (_node, _basket) = start(Basket::entities().project("copy", forward)).await;

    let state = states.recv().await.unwrap().unwrap();
    assert_contains(&json!(state)["lines"], "/len=1/");
    assert_contains(wire::encode(&state).unwrap_err(), ADVICE);
}

#[derive(Default, Serialize, Deserialize)]
struct Folder {
    logs: Vec<EntityLog<String>>,
}

#[entity(kind = "folder", crate = crate)]
impl Folder {
    async fn add(&mut self, logs: usize, entry_len: usize) {
        let log = || EntityLog::from_iter(["x".repeat(entry_len)]);
        self.logs.extend(std::iter::repeat_with(log).take(logs));
    }
}

#[tokio::test(start_paused = true)]
async fn state_that_is_full_of_further_collections_names_their_limit() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Folder::entities()).await.unwrap();
    let folder = node.entity::<Folder>("ada");

    folder.add(256, 1).await.unwrap();
    assert_contains(folder.add(3, 400_000).await.unwrap_err(), "only 256 collections");
}
