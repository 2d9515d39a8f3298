//! Mistakes that `#[actor]` finds.

#![allow(unused)]

use macula_workload::actor::{ActorContext, Responder};
use macula_workload::{Node, Result, actor};

macro_rules! states {
    ($($name:ident)*) => {$(
        #[derive(Default)]
        struct $name;
    )*};
}
states!(A B C D Room);

#[actor(kind = "a")] //~ gets its name from `worker(id)`
impl A {
    async fn get(&self) {}
}

#[actor(message = enum Msg, state = u64)] //~ an option of `#[ractor::actor]`
impl B {
    async fn get(&self) {}
}

#[actor]
impl C { //~ a request is an `async fn`
    fn add(&mut self) {}
}

#[actor] //~ on the `impl` block
struct G<T>(T);

#[actor]
impl<T> G<T> {} //~ name the parameters

#[actor]
impl D {
    #[start]
    async fn start(&mut self) {} //~ a start creates the state
    #[stop]
    async fn close(&mut self, reason: String) {} //~ a stop takes only
    #[stop(late)] //~ takes no options
    async fn finish(&mut self) {}
    #[stop]
    #[cfg(unix)] //~ remove this attribute
    async fn conditional(&mut self) {}
    #[stop]
    async fn generic<T>(&mut self) {} //~ a stop cannot be generic
    #[stop]
    async fn replying(&mut self, caller: Responder<u8>) {} //~ has no caller
}

#[actor]
impl Room {
    async fn join(&mut self) {}

    #[stop]
    async fn close(&mut self) {}
    #[stop] //~ one start and one stop
    async fn close_again(&mut self) {}

    async fn open() -> Self { Self } //~ with `#[start]`
    async fn borrowing(&self, name: &str) {} //~ use an owned type
    async fn generic<T>(&self, value: T) {} //~ cannot be generic
    async fn opaque(&self, value: impl Send) {} //~ name the type
    async fn changing(&self, cx: &mut ActorContext<Self>) {} //~ write `&ActorContext<Self>`
    async fn twice(&self, caller: Responder<u8>) -> u8 { 0 } //~ the `Responder` sends the reply
    async fn incarnation(&self) {} //~ has its own `incarnation`
    #[request(report)] //~ unknown option
    async fn reported(&self, result: u8) {}
    #[request(typed_error)] //~ without this option
    async fn typed(&self) -> std::result::Result<u8, u8> { Ok(1) }
}

/// The valid requests of a block with mistakes cause no further errors.
async fn join(node: Node) -> Result<()> {
    Ok(node.spawn(Room::worker("room")?).await?.join().await?)
}
