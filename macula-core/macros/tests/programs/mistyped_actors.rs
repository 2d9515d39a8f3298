//! Mistakes in actors that only the compiler finds.

#![allow(unused)]

use std::net::TcpStream;

use macula_workload::prelude::*;
use macula_workload::{Result, actor};

struct Stateless(u8);

#[actor]
impl Stateless { //~ has no state to start with
    async fn get(&self) {}
}

struct Link(TcpStream);

#[actor]
impl Link {
    #[start]
    fn new(socket: TcpStream) -> Self { Self(socket) } //~ each start gets a clone

    async fn replace(&mut self, socket: TcpStream) {}
}

type Outcome<T> = std::result::Result<T, u8>;
mod alias {
    pub(super) type Result<T> = super::Outcome<T>;
}

#[derive(Default)]
struct Door(u8);

#[actor]
impl Door {
    async fn open(&self) -> alias::Result<()> { Ok(()) } //~ an actor cannot fail with `u8`

    #[request(when = self.0)] //~ mismatched types
    async fn pass(&self) {}

    #[request(private)]
    async fn lock(&self, cx: &ActorContext<Self>) {
        cx.tell(StatelessGet); //~ is no request of `Door`
    }
}

async fn call(node: Node, door: ActorHandle<Door>, socket: TcpStream) -> Result<()> {
    door.lock().await?; //~ no method named `lock`
    node.actor::<Link>("link").replace(socket); //~ its trait bounds were not satisfied
    Ok(())
}
