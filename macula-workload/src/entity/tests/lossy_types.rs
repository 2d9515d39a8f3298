//! States whose types read less than is stored, or store less than they have.

use macula_core::wire;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::entity::{EntityAddress, EntityContext, EntityLog, EntityMap, EntityRepair};
use crate::job::Job;
use crate::test::{self, LocalMesh};
use crate::tests::{assert_contains, in_own_process, logged};
use crate::{Node, Result, entity};

/// Another version of this type has the field `paid`.
#[derive(Default, Serialize, Deserialize)]
struct Booking {
    guest: String,
    nights: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[expect(clippy::option_option, reason = "the subject of a test")]
    discounts: Vec<Option<Option<u32>>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Hotel {
    list: Vec<Booking>,
    log: EntityLog<Booking>,
    #[serde(alias = "guests")]
    other_log: EntityLog<Booking>,
    #[serde(alias = "suites")]
    rooms: EntityMap<String, Booking>,
}

#[entity(kind = "hotel", crate = crate)]
impl Hotel {
    async fn open(&mut self) {
        self.list.push(Booking::default());
    }

    async fn extend_first(&mut self) {
        self.list[0].nights += 1;
    }

    async fn reorganize(&mut self) -> Result<()> {
        std::mem::swap(&mut self.log, &mut self.other_log);
        self.log.keep_last(1);
        self.log.push(Booking { guest: "new".to_owned(), ..Booking::default() });

        let booking = || Booking { guest: "ada".to_owned(), nights: 2, ..Booking::default() };
        self.rooms.insert("edited".to_owned(), booking()).await?;
        self.rooms.remove("replaced").await?;
        self.rooms.insert("replaced".to_owned(), booking()).await?;
        Ok(())
    }

    async fn clean(&self, cx: &EntityContext<Self>) {
        cx.overwrite_state();
    }

    async fn book(&mut self, booking: Booking) {
        self.list.push(booking);
    }

    async fn add_empty_discount(&mut self, to_log: bool) {
        let booking = Booking { discounts: vec![Some(None)], ..Booking::default() };
        if to_log {
            self.log.push(booking);
        } else {
            self.list.push(booking);
        }
    }
}

impl Job for Booking {
    const QUEUE: &str = "bookings";
    type Output = ();
}

fn booking(guest: &str, nights: u32, is_paid: bool) -> Value {
    json!({ "guest": guest, "nights": nights, "paid": is_paid })
}

fn address() -> EntityAddress {
    EntityAddress::new("hotel", "a").unwrap()
}

/// Hosts the kind, and stores a state as another version has written it.
async fn host_with(node: &Node, state: Value) {
    node.spawn_entities(Hotel::entities()).await.unwrap();
    node.entity::<Hotel>("a").open().await.unwrap();
    let repair = EntityRepair::ReplaceState(wire::encode(&state).unwrap());
    node.entities().repair(&address(), repair).await.unwrap();
}

/// Hosts the kind, and stores the record of a state as release 0.4.0 has written it.
async fn host_with_earlier(node: &Node, state: Value) {
    #[derive(Serialize)]
    struct EarlierRecord {
        state: bytes::Bytes,
        stamp: u64,
    }

    node.spawn_entities(Hotel::entities()).await.unwrap();
    node.entity::<Hotel>("other").open().await.unwrap();
    let record = EarlierRecord { state: wire::encode(&state).unwrap(), stamp: 0 };
    node.kv().put("macula/entities/state/hotel/a", wire::encode(&record).unwrap()).await.unwrap();
}

async fn exported(node: &Node) -> Value {
    wire::decode(&node.entities().export(&address()).await.unwrap().unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn entries_keep_their_unknown_fields_when_they_move_to_rows() {
    let node = Node::start().await.unwrap();
    let paid = booking("ada", 1, true);
    let unpaid = booking("ada", 1, false);
    let state = json!({
        "log": [unpaid, paid],
        "other_log": { "start": 5, "entries": [paid, unpaid] },
        "rooms": { "edited": paid, "kept": unpaid, "replaced": paid },
    });
    host_with(&node, state).await;
    node.entity::<Hotel>("a").reorganize().await.unwrap();

    let stored = node.entities().stored(&address()).await.unwrap().unwrap();
    assert_eq!(stored.collections.len(), 3);
    let expected = json!({
        "list": [],
        "log": { "start": 6, "entries": [unpaid, { "guest": "new", "nights": 0 }] },
        "other_log": [unpaid, paid],
        "rooms": {
            "edited": booking("ada", 2, true),
            "kept": unpaid,
            "replaced": { "guest": "ada", "nights": 2 },
        },
    });
    assert_eq!(exported(&node).await, expected);
}

#[tokio::test(start_paused = true)]
async fn entries_of_a_renamed_field_keep_their_unknown_fields() {
    let node = Node::start().await.unwrap();
    let paid = booking("ada", 1, true);
    let state = json!({ "dropped": [1], "guests": [paid], "suites": { "a": paid } });
    host_with(&node, state).await;
    node.entity::<Hotel>("a").open().await.unwrap();

    let state = exported(&node).await;
    assert_eq!(state["other_log"], json!([paid]));
    assert_eq!(state["rooms"], json!({ "a": paid }));
}

#[tokio::test(start_paused = true)]
async fn overwritten_state_moves_no_unknown_field_to_rows() {
    let node = Node::start().await.unwrap();
    let paid = booking("ada", 1, true);
    host_with(&node, json!({ "log": [paid], "rooms": { "a": paid } })).await;
    node.entity::<Hotel>("a").clean().await.unwrap();

    let state = exported(&node).await.to_string();
    assert!(state.contains("ada") && !state.contains("paid"), "{state}");
}

#[tokio::test(start_paused = true)]
async fn edit_of_an_element_with_an_unknown_field_fails_after_a_whole_rollback() {
    let node = Node::start().await.unwrap();
    let paid = json!([booking("ada", 1, true)]);
    host_with(&node, json!({ "list": paid })).await;

    assert_contains(node.entity::<Hotel>("a").extend_first().await.unwrap_err(), "\"paid\"");
    assert_eq!(exported(&node).await["list"], paid);
}

#[test]
fn edit_of_an_element_of_an_earlier_state_fails_only_beside_another_version() -> test::Result {
    let two_versions = LocalMesh::simulated(2)
        .voters(1)
        .config(|index, config| config.entities.version = Some(index.to_string()));
    two_versions.run(async |mesh| {
        let node = mesh.node(0);
        host_with_earlier(&node, json!({ "list": [booking("ada", 1, true)] })).await;
        let hotel = node.entity::<Hotel>("a");

        mesh.node(1).spawn_entities(Hotel::entities()).await?;
        let refusal =
            mesh.until(async || hotel.extend_first().await.err(), Option::is_some).await?;
        assert_contains(refusal.unwrap(), "make the change with that version");
        let nights = hotel.state().await?.list[0].nights;

        mesh.node(1).shutdown().await?;
        mesh.until_ok(async || hotel.extend_first().await).await?;
        assert_eq!(exported(&node).await["list"], json!([booking("ada", nights + 1, true)]));
        Ok(())
    })
}

#[test]
fn element_that_is_matched_by_its_position_is_logged_once() {
    in_own_process(&[], async || {
        let node = Node::start().await.unwrap();
        host_with_earlier(&node, json!({ "list": [booking("ada", 1, true)] })).await;
        for _ in 0..2 {
            node.entity::<Hotel>("a").extend_first().await.unwrap();
        }

        let lines = logged("has an unknown field and no `id`");
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert_contains(&lines[0], "paid");
    });
}

#[tokio::test(start_paused = true)]
async fn some_that_would_be_read_as_none_fails_its_request() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Hotel::entities()).await.unwrap();
    let hotel = node.entity::<Hotel>("a");

    for to_log in [false, true] {
        let refusal = hotel.add_empty_discount(to_log).await.unwrap_err();
        assert_contains(refusal, "the field \"discounts\" has `Some(None)`");
    }

    let lossy = || Booking { discounts: vec![Some(None)], ..Booking::default() };
    assert_contains(hotel.book(lossy()).await.unwrap_err(), "read back as `None`");
    assert_contains(node.enqueue(&lossy()).await.unwrap_err(), "read back as `None`");
    assert_contains(
        node.registers().insert("a", &lossy()).await.unwrap_err(),
        "read back as `None`",
    );

    let map = node.kv().map::<Option<()>>("flags/");
    assert_contains(map.insert("a", &Some(())).await.unwrap_err(), "read back as `None`");
}
