//! Kind of entity for the tests.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::entity::{Entities, Entity, EntityContext, Request};
use crate::{Error, Result};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Cart {
    items: Vec<String>,
    visits: u32,
}

impl Entity for Cart {
    const KIND: &str = "cart";
}

/// Adds an item. The reply is the number of items.
#[derive(Serialize, Deserialize)]
pub(super) struct Add(pub(super) String);

impl Request<Cart> for Add {
    type Reply = usize;

    async fn handle(self, cart: &mut Cart, _: &mut EntityContext<Cart>) -> Result<usize> {
        cart.items.push(self.0);
        Ok(cart.items.len())
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Items;

impl Request<Cart> for Items {
    type Reply = Vec<String>;

    async fn handle(self, cart: &mut Cart, _: &mut EntityContext<Cart>) -> Result<Vec<String>> {
        Ok(cart.items.clone())
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum CartOp {
    Expire(Duration),
    CancelExpiry,
    /// Adds an item with this period.
    Subscribe(Duration),
    Unsubscribe,
    /// Adds an item, and never returns.
    Hang,
    Announce {
        fails: bool,
    },
    Panic,
    /// Moves all items to another cart, after a delay.
    GiveLater(String),
    Give(String),
    /// Copies the items of another cart.
    Copy(String),
}

impl Request<Cart> for CartOp {
    type Reply = ();

    async fn handle(self, cart: &mut Cart, cx: &mut EntityContext<Cart>) -> Result<()> {
        match self {
            Self::Expire(delay) => cx.expire(delay),
            Self::CancelExpiry => cx.cancel_expiry(),
            Self::Subscribe(period) => cx.remind_every("tea", period, &Add("tea".to_owned()))?,
            Self::Unsubscribe => cx.forget("tea"),
            Self::Hang => {
                cart.items.push("sample".to_owned());
                std::future::pending::<()>().await;
            }
            Self::Announce { fails } => {
                cart.items.push("sample".to_owned());
                let announced = (
                    cx.tenant().to_owned(),
                    *cx.provided::<u32>()? + u32::from(fails),
                    cart.items.len(),
                );
                cx.publish("carts", &announced)?;
                if fails {
                    return Err(Error::other("as requested"));
                }
            }
            Self::Panic => panic!("out of tea"),
            Self::GiveLater(to) => {
                cx.remind("give", Duration::from_millis(100), &Self::Give(to))?;
            }
            Self::Give(to) => cart.items.drain(..).try_for_each(|item| cx.tell(&to, &Add(item)))?,
            Self::Copy(from) => cart.items = cx.entity::<Cart>(&from).call(&Items).await?,
        }
        Ok(())
    }
}

pub(super) fn carts() -> Entities<Cart> {
    Entities::new().on::<Add>().on::<Items>().on::<CartOp>()
}
