//! Kinds with `#[entity]`: typed calls, private requests, and stored names.

use std::time::Duration;

use macula_core::wire;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cart::{Add, Cart, CartOp, Items, carts};
use crate::entity::{Entity, EntityContext, Error, Request, request};
use crate::path::ChildId;
use crate::test::{self, LocalMesh};
use crate::tests::ask;
use crate::tests::{assert_contains, until};
use crate::{ErrorCode, Node, Result, entity};

#[derive(Default, Serialize, Deserialize)]
struct Shelf {
    stock: u32,
}

#[entity(kind = "shelf", crate = crate)]
impl Shelf {
    async fn add(&mut self, count: Option<u32>, #[serde(default)] bonus: u32) -> u32 {
        self.stock += count.unwrap_or(1) + bonus;
        self.stock
    }

    async fn take(&mut self, count: u32) -> Result<Result<(), String>> {
        let before = std::mem::take(&mut self.stock);
        self.stock = before.checked_sub(count).ok_or_else(|| crate::Error::other("too few"))?;
        Ok(if self.stock == 0 { Err("sold out".to_owned()) } else { Ok(()) })
    }

    async fn stock_v2(&self) -> u32 {
        self.stock
    }

    async fn order(&self, own: u32, cx: &EntityContext<Self>, other: u32) -> Result<(), Error> {
        cx.remind("delivery", Duration::from_secs(1), &ShelfDeliver { count: own })?;
        cx.tell("other", &ShelfDeliver { count: other })?;
        cx.tell::<Self>("spoiled", &Reset)
    }

    #[request(private)]
    async fn deliver(&mut self, count: u32) {
        self.stock += count;
    }

    #[request(tuple)]
    async fn pair(&self, _left: u8, _right: u8) {}

    #[serde(rename_all = "camelCase")]
    async fn label(&mut self, _type: u8, r#in: u32, #[serde(rename = "old")] _new: u8, _a_b: u8) {
        self.stock = r#in;
    }
}

#[derive(Serialize, Deserialize)]
struct Reset;

impl<E: Entity> Request<E> for Reset {
    type Reply = ();

    const IS_PRIVATE: bool = true;

    async fn handle(self, state: &mut E, _: &mut EntityContext<E>) -> Result<()> {
        *state = E::default();
        Ok(())
    }
}

/// Later version of [`Cart`], whose requests are methods.
#[derive(Default, Serialize, Deserialize)]
struct Basket {
    items: Vec<String>,
}

#[entity(kind = "cart", crate = crate)]
impl Basket {
    #[request(tuple)]
    async fn add(&mut self, item: String) -> usize {
        self.items.push(item);
        self.items.len()
    }

    #[request(name = "Items")]
    async fn list(&self) -> Vec<String> {
        self.items.clone()
    }

    #[request(name = "CartOp", tuple, type = Operation)]
    async fn apply(&self, operation: CartOp, cx: &EntityContext<Self>) {
        if matches!(operation, CartOp::Unsubscribe) {
            cx.forget("tea");
        }
    }
}

async fn call_with_json(node: &Node, name: &str, body: Value) -> Result<Value, Value> {
    let fields = json!({ "kind": "shelf", "id": "tea", "request": name, "body": body });
    ask(node, "entity_call", fields).await
}

#[tokio::test(start_paused = true)]
async fn method_commits_its_reply_and_not_its_error() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Shelf::entities()).await.unwrap();
    let shelf = node.entity::<Shelf>("tea");
    for _ in 0..2 {
        assert_eq!(shelf.add(Some(3), 2).once("first").await, Ok(5));
    }
    let failed = Error::Failed("shelf/tea has failed to handle Take: too few".to_owned());
    assert_eq!(shelf.take(6).await, Err(failed));
    assert_eq!(shelf.call(&ShelfStockV2).await, Ok(5));
    assert_eq!(shelf.take(5).await, Ok(Err("sold out".to_owned())));
    assert_eq!(tokio::spawn(async move { shelf.stock_v2().await }).await.unwrap(), Ok(0));
}

#[tokio::test(start_paused = true)]
async fn method_is_called_with_json_and_without_a_body() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Shelf::entities()).await.unwrap();
    for (name, body, stock) in [
        ("Add", json!({ "count": 4 }), 4),
        ("Add", Value::Null, 5),
        ("StockV2", Value::Null, 5),
        ("StockV2", json!({}), 5),
    ] {
        assert_eq!(call_with_json(&node, name, body).await, Ok(json!(stock)));
    }
    for (name, body, expected, reason) in [
        ("Take", Value::Null, ErrorCode::Invalid, "missing field `count`"),
        ("Pair", Value::Null, ErrorCode::Invalid, "is no Pair"),
        ("Add", json!({ "count": "4" }), ErrorCode::Invalid, "is no Add"),
        ("StockV2", json!(7), ErrorCode::Invalid, "a request without parameters"),
        ("Deliver", json!({ "count": 4 }), ErrorCode::Forbidden, "is private"),
        ("add", Value::Null, ErrorCode::Unsupported, "only for: Add, Label, "),
    ] {
        let failure = call_with_json(&node, name, body).await.unwrap_err();
        assert_eq!(failure["code"], json!(expected), "{failure}");
        assert_contains(&failure["error"], reason);
    }
}

#[test]
fn private_request_is_refused_as_call_and_handled_as_reminder_and_message() -> test::Result {
    LocalMesh::simulated(2).voters(1).run(async |mesh| {
        mesh.node(0).spawn_entities(Shelf::entities().on::<Reset>()).await?;
        for shelf in mesh.nodes().iter().map(|node| node.entity::<Shelf>("tea")) {
            for call in [shelf.call(&ShelfDeliver { count: 9 }), shelf.call(&Reset).once("key")] {
                let refused = call.await;
                assert!(matches!(refused, Err(Error::Forbidden(_))), "{refused:?}");
            }
        }
        let shelf = |id| mesh.node(1).entity::<Shelf>(id);
        shelf("spoiled").add(None, 0).await?;
        shelf("tea").order(2, 3).await?;
        for (id, stock) in [("tea", 2), ("other", 3), ("spoiled", 0)] {
            until(async || shelf(id).stock_v2().await == Ok(stock)).await;
        }
        Ok(())
    })
}

#[test]
fn method_has_a_fixed_stored_form() {
    fn stored(request: &impl Request<Shelf>) -> Value {
        let message = request::encode(request).unwrap();
        json!({ message.name: wire::decode::<Value>(&message.body).unwrap() })
    }

    assert_eq!(stored(&ShelfStockV2), json!({ "StockV2": [] }));
    assert_eq!(stored(&ShelfTake { count: 1 }), json!({ "Take": { "count": 1 } }));
    assert_eq!(stored(&ShelfPair(1, 2)), json!({ "Pair": [1, 2] }));
    assert_eq!(
        stored(&ShelfLabel { r#type: 1, r#in: 2, new: 3, a_b: 4 }),
        json!({ "Label": { "type": 1, "in": 2, "old": 3, "aB": 4 } })
    );
}

#[test]
fn method_gets_its_first_parameter_beside_the_version_before() {
    let before = wire::encode(&ShelfStockV2).unwrap();
    assert_eq!(request::decode::<Shelf, ShelfAdd>(&before).unwrap().count, None);
    let after = wire::encode(&ShelfAdd { count: Some(1), bonus: 2 }).unwrap();
    request::decode::<Shelf, ShelfStockV2>(&after).unwrap();
}

#[test]
fn methods_replace_written_requests_with_their_reminders_and_callers() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let node = mesh.node(0);
        let (old, new) = (node.entity::<Cart>("ada"), node.entity::<Basket>("ada"));
        node.spawn_entities(carts()).await.unwrap();
        assert_eq!(new.add("jam".to_owned()).await, Ok(1));
        new.call(&Operation(CartOp::Subscribe(Duration::from_secs(5)))).await.unwrap();
        assert_eq!(new.list().await.unwrap(), ["jam"]);

        node.workload().terminate_child(ChildId::new("cart").unwrap()).await.unwrap();
        node.spawn_entities(Basket::entities()).await.unwrap();
        assert_eq!(old.call(&Add("egg".to_owned())).await, Ok(2));
        until(async || old.call(&Items).await.unwrap() == ["jam", "egg", "tea"]).await;
        Ok(old.call(&CartOp::Unsubscribe).await?)
    })
}
