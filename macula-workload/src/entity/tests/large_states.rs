//! Large states: the cost of a read, and the warning before the limit.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};

use macula_core::wire;
use serde::{Deserialize, Serialize, Serializer};

use crate::entity::{EntityAddress, EntityRepair};
use crate::health::FindingKind;
use crate::tests::{assert_contains, until};
use crate::{Node, entity};

/// Line that counts how often it was serialized since it was decoded.
#[derive(Default, Deserialize)]
#[serde(transparent)]
struct Line {
    text: String,
    #[serde(skip)]
    encodings: AtomicUsize,
}

impl Serialize for Line {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.encodings.fetch_add(1, Relaxed);
        to.serialize_str(&self.text)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Diary {
    lines: Vec<Line>,
    /// Number of reads since the state was decoded.
    #[serde(skip)]
    reads: AtomicUsize,
}

#[entity(kind = "diary", pure_reads, crate = crate)]
impl Diary {
    async fn resize(&mut self, lines: usize) {
        self.lines.resize_with(lines, || Line { text: "x".repeat(100_000), ..Line::default() });
    }

    /// Returns the numbers of earlier reads, and of the encodings of the last line.
    async fn counts(&self, fails: bool) -> crate::Result<[usize; 2]> {
        let reads = self.reads.fetch_add(1, Relaxed);
        if fails {
            return Err(crate::Error::other("as requested"));
        }
        Ok([reads, self.lines.last().map_or(0, |line| line.encodings.load(Relaxed))])
    }
}

#[tokio::test(start_paused = true)]
async fn pure_read_encodes_no_state_and_keeps_it_after_a_failure() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Diary::entities()).await.unwrap();
    let diary = node.entity::<Diary>("a");
    diary.resize(1).await.unwrap();

    // After a replacement, the next request is the first one of its state.
    let state = wire::encode(&serde_json::json!({ "lines": ["x".repeat(100_000)] })).unwrap();
    let address = EntityAddress::new("diary", "a").unwrap();
    node.entities().repair(&address, EntityRepair::ReplaceState(state)).await.unwrap();

    // That read is compared with the state before it, and the next few are not.
    assert_eq!(diary.counts(false).await, Ok([0, 1]));
    assert_eq!(diary.counts(false).await, Ok([1, 2]));
    diary.counts(true).await.unwrap_err();
    diary.state().await.unwrap();
    assert_eq!(diary.counts(false).await, Ok([3, 2]));
}

#[derive(Default, Serialize, Deserialize)]
struct Hits {
    count: AtomicU32,
}

#[entity(kind = "hits", crate = crate)]
impl Hits {
    async fn hit(&self) {
        self.count.fetch_add(1, Relaxed);
    }
}

#[tokio::test(start_paused = true)]
async fn change_through_a_shared_reference_is_stored() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Hits::entities()).await.unwrap();
    let hits = node.entity::<Hits>("a");
    hits.hit().await.unwrap();
    assert_eq!(hits.state().await.unwrap().count.into_inner(), 1);
    let address = EntityAddress::new("hits", "a").unwrap();
    assert_eq!(node.entities().stored(&address).await.unwrap().unwrap().state_version(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn read_that_is_wrongly_declared_pure_fails() {
    #[derive(Default, Serialize, Deserialize)]
    struct PureHits(AtomicU32);

    #[entity(kind = "hits", pure_reads, crate = crate)]
    impl PureHits {
        async fn count(&self) -> u32 {
            self.0.load(Relaxed)
        }

        async fn hit(&self) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    let node = Node::start().await.unwrap();
    node.spawn_entities(PureHits::entities()).await.unwrap();
    let hits = node.entity::<PureHits>("a");
    for _ in 0..2 {
        assert_eq!(hits.count().await, Ok(0));
        assert_contains(hits.hit().await.unwrap_err(), "Hit has changed it through `&self`");
    }
}

#[tokio::test(start_paused = true)]
async fn later_read_that_is_wrongly_declared_pure_is_found() {
    #[derive(Default, Serialize, Deserialize)]
    struct Poster {
        text: String,
        likes: AtomicU32,
    }

    #[entity(kind = "poster", pure_reads, crate = crate)]
    impl Poster {
        async fn write(&mut self, len: usize) {
            self.text = "x".repeat(len);
        }

        async fn view(&self, likes: u32) {
            self.likes.fetch_add(likes, Relaxed);
        }
    }

    let node = Node::start().await.unwrap();
    node.spawn_entities(Poster::entities()).await.unwrap();
    let poster = node.entity::<Poster>("a");
    poster.write(4_000).await.unwrap();
    poster.view(0).await.unwrap();
    assert_contains(poster.view(1).await.unwrap_err(), "View has changed it through `&self`");

    // This state is compared after each third read.
    poster.write(10_000).await.unwrap();
    for likes in [0, 1, 0] {
        poster.view(likes).await.unwrap();
    }
    assert_contains(poster.view(0).await.unwrap_err(), "that change is not stored");
}

#[tokio::test(start_paused = true)]
async fn state_near_its_limit_is_a_warning_until_it_shrinks() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Diary::entities()).await.unwrap();
    let diary = node.entity::<Diary>("a");
    let warning = async || {
        let health = node.health().await;
        health.warnings().find(|warning| warning.kind == FindingKind::EntityNearlyFull).cloned()
    };

    diary.resize(9).await.unwrap();
    assert_contains(diary.resize(10).await.unwrap_err(), "`EntityLog`");
    until(async || warning().await.is_some()).await;
    assert_contains(warning().await.unwrap(), "diary/a has 900");
    assert!(node.entities().local_kinds().iter().all(|kind| kind.failing.is_empty()));

    diary.resize(1).await.unwrap();
    until(async || warning().await.is_none()).await;
}
