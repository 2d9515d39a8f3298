//! Requests, replies and states that cannot be encoded or decoded, and the texts of handles.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cart::{Add, Cart, Items, carts};
use crate::Node;
use crate::entity::instance::{KindHandlers, RequestFn, TypedBehavior, handle};
use crate::entity::{Entities, Entity, EntityAddress, EntityContext, Error, Request};
use crate::path::ChildId;
use crate::tests::assert_contains;

/// State, request and reply of a kind that has the name of [`Cart`] and another format.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
enum Fragile {
    #[default]
    Intact,
    BreakReply,
    BreakState,
    #[serde(skip)]
    Broken,
}

impl Entity for Fragile {
    const KIND: &str = "cart";
}

impl Request<Self> for Fragile {
    type Reply = Self;

    async fn handle(self, state: &mut Self, _: &mut EntityContext<Self>) -> crate::Result<Self> {
        if self == Self::BreakState {
            *state = Self::Broken;
        }
        Ok(if self == Self::BreakReply { Self::Broken } else { Self::Intact })
    }
}

impl Request<Fragile> for Items {
    type Reply = u8;

    async fn handle(self, _: &mut Fragile, _: &mut EntityContext<Fragile>) -> crate::Result<u8> {
        Ok(0)
    }
}

#[tokio::test(start_paused = true)]
async fn entity_call_names_the_value_that_cannot_be_encoded() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Entities::<Fragile>::new().on::<Fragile>()).await.unwrap();
    let entity = node.entity::<Fragile>("ada");
    for (request, reason) in [
        (Fragile::Broken, "the request Fragile cannot be encoded"),
        (Fragile::BreakReply, "the reply cannot be encoded"),
        (Fragile::BreakState, "the state of cart/ada cannot be encoded"),
    ] {
        assert_contains(entity.call(&request).await.unwrap_err(), reason);
        assert_eq!(entity.call(&Fragile::Intact).await, Ok(Fragile::Intact));
    }
}

#[tokio::test(start_paused = true)]
async fn entity_of_another_format_fails_and_keeps_its_state() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(carts()).await.unwrap();
    let (cart, other) = (node.entity::<Cart>("ada"), node.entity::<Fragile>("ada"));
    cart.call(&Add("tea".to_owned())).await.unwrap();
    let reply = other.call(&Items).await;
    assert!(
        matches!(&reply, Err(Error::Unknown(reason)) if reason.contains("not with a u8")),
        "{reply:?}"
    );

    let stop = async || node.workload().terminate_child(ChildId::new("cart").unwrap()).await;
    stop().await.unwrap();
    node.spawn_entities(Entities::<Fragile>::new().on::<Items>()).await.unwrap();
    let reply = other.call(&Items).await;
    assert!(
        matches!(&reply, Err(Error::Undecodable(reason)) if reason.contains("cart/ada")),
        "{reply:?}"
    );
    stop().await.unwrap();
    node.spawn_entities(carts()).await.unwrap();
    assert_eq!(cart.call(&Items).await.unwrap(), ["tea"]);
}

#[tokio::test]
async fn entity_handles_show_their_address_or_requests() {
    let node = Node::start().await.unwrap();
    let (cart, address) = (node.entity::<Cart>("ada"), EntityAddress::new("cart", "ada").unwrap());
    assert_eq!(format!("{:?}", cart.clone()), format!("EntityRef(Ok({address:?}))"));
    assert_contains(
        format!("{:?}", cart.call(&Items)),
        &format!("EntityCall(Ok(EntityRequest {{ to: {address:?}"),
    );
    assert_contains(
        format!("{:?}", carts()),
        r#"Entities { requests: ["Add", "Items", "CartOp"], options: "#,
    );
    let add: RequestFn<Cart> = handle::<Cart, Add>;
    let kind = KindHandlers {
        labels: crate::entity::labels::KindLabels::new(),
        projections: Vec::new(),
        normal_forms: [].into(),
        warned_fields: parking_lot::Mutex::default(),
        backoff: Default::default(),
        runtime: node.entities().clone(),
        handlers: [("Add", add)].into(),
        private: [].into(),
        provided: Arc::default(),
    };
    assert_eq!(format!("{:?}", TypedBehavior(Arc::new(kind))), r#"{"Add"}"#);
}

/// State, request and reply with a variant that can be written, and cannot be read.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
enum OneWay {
    #[default]
    Intact,
    InState,
    InMessage,
    InReminder,
    InReply,
    #[serde(skip_deserializing)]
    Unreadable,
}

impl Entity for OneWay {
    const KIND: &str = "one-way";
}

impl Request<Self> for OneWay {
    type Reply = Self;

    async fn handle(self, state: &mut Self, cx: &mut EntityContext<Self>) -> crate::Result<Self> {
        *state = Self::InState;
        match self {
            Self::InState => *state = Self::Unreadable,
            Self::InMessage => cx.tell::<Self>("ada", &Self::Unreadable)?,
            Self::InReminder => cx.remind("tick", Duration::ZERO, &Self::Unreadable)?,
            Self::InReply => return Ok(Self::Unreadable),
            Self::Intact | Self::Unreadable => {}
        }
        Ok(Self::Intact)
    }
}

#[tokio::test(start_paused = true)]
async fn value_that_cannot_be_read_back_is_never_committed() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Entities::<OneWay>::new().on::<OneWay>()).await.unwrap();
    let address = EntityAddress::new(OneWay::KIND, "ada").unwrap();

    for request in [OneWay::InState, OneWay::InMessage, OneWay::InReminder, OneWay::InReply] {
        let error = node.entity::<OneWay>("ada").call(&request).await.unwrap_err();
        assert_contains(error, "could not read it back");
        assert_eq!(node.entities().stored(&address).await, Ok(None), "{request:?}");
    }
}
