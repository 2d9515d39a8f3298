//! Typed maps, whose entries save themselves.

use std::time::Duration;

use macula_platform_raft as raft;
use serde::{Deserialize, Serialize};

use crate::kv::harness::World;
use crate::kv::{Error, Map};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Room {
    owner: String,
    seats: u32,
}

fn room(owner: &str, seats: u32) -> Room {
    Room { owner: owner.to_owned(), seats }
}

fn rooms(world: &mut World) -> Map<Room> {
    world.client().map("rooms/")
}

#[tokio::test(start_paused = true)]
async fn map_reads_writes_and_lists_only_entries_below_its_prefix() {
    let mut world = World::of(1, raft::Config::default()).await;
    let (kv, rooms) = (world.client(), rooms(&mut world));
    kv.put("room", "another key").await.unwrap();
    assert!(rooms.get("blue").await.unwrap().is_none());
    let revision = rooms.insert("blue", &room("ada", 4)).await.unwrap();
    let blue = rooms.get("blue").await.unwrap().unwrap();
    assert_eq!((blue.key(), blue.revision(), blue.seats), ("blue", revision, 4));
    // Only the first of two identical requests creates an entry.
    assert!(rooms.create("red", &room("ben", 2)).await.unwrap());
    assert!(!rooms.create("red", &room("eve", 9)).await.unwrap());
    let all = rooms.entries().all().await.unwrap();
    let all: Vec<_> = all.iter().map(|room| (room.key(), room.owner.as_str())).collect();
    assert_eq!(all, [("blue", "ada"), ("red", "ben")]);
    assert!(rooms.remove("blue").await.unwrap() && !rooms.remove("blue").await.unwrap());
    assert!(kv.get("rooms/blue").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn entry_is_saved_unless_another_client_has_changed_it() {
    let mut world = World::of(3, raft::Config::default()).await;
    let (one, other) = (rooms(&mut world), rooms(&mut world));
    one.insert("blue", &room("ada", 4)).await.unwrap();
    let mut first = one.get("blue").await.unwrap().unwrap();
    let mut second = other.get("blue").await.unwrap().unwrap();
    first.seats = 5;
    second.seats = 6;
    assert!(second.save().await.unwrap());
    assert!(!first.save().await.unwrap() && !first.remove().await.unwrap());
    // A saved entry can be saved again.
    second.owner = "ben".to_owned();
    assert!(second.save().await.unwrap());
    let stored = one.get("blue").await.unwrap().unwrap();
    assert_eq!((stored.revision(), stored.into_value()), (second.revision(), room("ben", 6)));
    assert!(second.remove().await.unwrap() && !second.save().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn concurrent_updates_of_one_entry_are_all_applied() {
    let mut world = World::of(3, raft::Config::default()).await;
    let map = rooms(&mut world);
    assert!(map.update("blue", |_| {}).await.unwrap().is_none());
    map.insert("blue", &room("ada", 0)).await.unwrap();
    let mut updates = tokio::task::JoinSet::new();
    for _ in 0..5 {
        let map = rooms(&mut world);
        updates.spawn(async move {
            for _ in 0..5 {
                map.update("blue", |room| room.seats += 1).await.unwrap();
            }
        });
    }
    while let Some(updated) = updates.join_next().await {
        updated.unwrap();
    }
    assert_eq!(map.get("blue").await.unwrap().unwrap().seats, 25);
}

#[tokio::test(start_paused = true)]
async fn saved_entry_stays_on_its_lease() {
    let mut world = World::of(1, raft::Config::default()).await;
    let (kv, rooms) = (world.client(), rooms(&mut world));
    rooms.insert("blue", &room("ada", 4)).await.unwrap();
    let value = kv.get("rooms/blue").await.unwrap().unwrap().value;
    let lease = kv.grant(Duration::from_secs(60)).await.unwrap().lease;
    kv.put("rooms/blue", value).lease(lease).await.unwrap();
    let mut blue = rooms.get("blue").await.unwrap().unwrap();
    blue.seats = 5;
    assert!(blue.save().await.unwrap());
    assert_eq!(kv.revoke(lease).await.unwrap(), 1);
    assert!(rooms.get("blue").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn listing_continues_after_value_of_another_type() {
    let mut world = World::of(1, raft::Config::default()).await;
    let (kv, rooms) = (world.client(), rooms(&mut world));
    rooms.insert("a", &room("ada", 4)).await.unwrap();
    kv.put("rooms/b", "no room").await.unwrap();
    rooms.insert("c", &room("ben", 2)).await.unwrap();
    let mut entries = rooms.entries();
    assert_eq!(entries.next().await.unwrap().unwrap().key(), "a");
    assert!(matches!(entries.next().await, Err(Error::Decode { .. })));
    assert_eq!(entries.next().await.unwrap().unwrap().key(), "c");
    assert!(entries.next().await.unwrap().is_none());
    let valid = rooms.entries().valid().await.unwrap();
    assert_eq!(valid.iter().map(|room| room.key()).collect::<Vec<_>>(), ["a", "c"]);
}

#[tokio::test(start_paused = true)]
async fn changes_keep_fields_that_their_type_does_not_know() {
    #[derive(Clone, Serialize, Deserialize)]
    struct OldRoom {
        seats: u32,
    }
    let mut world = World::of(1, raft::Config::default()).await;
    let (kv, rooms) = (world.client().timeout(Duration::MAX), rooms(&mut world));
    let stored = async || rooms.get("blue").await.unwrap().unwrap().into_value();
    rooms.insert("blue", &room("ada", 4)).await.unwrap();
    let old = kv.map::<OldRoom>("rooms/");
    old.update("blue", |room| room.seats += 1).await.unwrap();
    assert_eq!(stored().await, room("ada", 5));
    let mut entry = old.live().await.unwrap().get("blue").unwrap();
    for seats in [6, 7] {
        entry.seats = seats;
        assert!(entry.save().await.unwrap());
        assert_eq!(stored().await, room("ada", seats));
    }
    #[expect(deprecated, reason = "the released form keeps the fields too")]
    let (typed, revision) = (kv.typed::<OldRoom>(), Some(entry.revision()));
    typed.compare_and_set("rooms/blue", revision, &OldRoom { seats: 8 }).await.unwrap();
    assert_eq!(stored().await, room("ada", 8));
}

#[tokio::test(start_paused = true)]
async fn value_that_its_type_cannot_read_is_not_stored() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Event {
        Paid { cents: u128 },
    }
    let mut world = World::of(1, raft::Config::default()).await;
    let events = world.client().map("events/");
    let refused = events.insert("1", &Event::Paid { cents: 7 }).await;
    assert!(matches!(refused, Err(Error::Encode(_))), "{refused:?}");
    assert!(events.get("1").await.unwrap().is_none());
}
