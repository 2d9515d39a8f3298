//! Valid blocks in rare forms, some of which lints would refuse.

#![allow(unused)]

use std::net::TcpStream;

use macula_workload::actor::Responder;
use macula_workload::entity::generated::serde;
use macula_workload::prelude::*;
use macula_workload::{Node, Result, actor, entity};

#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(crate = "serde")]
struct Cart(u8);

#[entity(kind = "cart", version = 2, from = [])]
impl Cart {
    async fn add(self: &mut Self, count: u8) -> (Result<u8>) {
        self.0 += count;
        Ok(self.0)
    }

    async fn count(self: &Self) -> u8 {
        self.0
    }
}

/// Actor that can be served, because its socket is not encoded.
#[derive(Default)]
struct Door;

#[actor]
impl Door {
    async fn knock(&mut self, caller: Responder<u8>) -> Result<()> {
        caller.send(1);
        Ok(())
    }

    async fn attach(&mut self, port: u16, #[serde(skip)] socket: Option<TcpStream>) {}
}

#[derive(Default)]
struct Lock;

#[actor]
impl Lock {
    async fn passes(&self, check: fn(&Self) -> bool) -> bool {
        check(self)
    }
}

/// Each reply has the type that its method names.
async fn call(node: Node) -> Result<()> {
    let added: u8 = node.entity::<Cart>("ada").add(1).await?;
    let count: u8 = node.entity::<Cart>("ada").count().await?;

    node.spawn(Door::worker("door")?.serve()).await?;
    let knocks: u8 = node.actor::<Door>("door").knock().await?;

    let passes: bool = node.spawn(Lock::worker("lock")?).await?.passes(|_| true).await?;
    Ok(())
}
