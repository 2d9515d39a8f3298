//! Mistakes that the attribute finds.

#![allow(unused)]

use macula_workload::actor::ActorContext;
use macula_workload::entity::EntityContext;
use macula_workload::entity::generated::serde;
use macula_workload::{Node, Result, entity};

macro_rules! states {
    ($($name:ident)*) => {$(
        #[derive(Default, serde::Serialize, serde::Deserialize)]
        #[serde(crate = "serde")]
        struct $name;
    )*};
}
states!(A B C D E F J K L M N Order OrderStatus);

#[entity] //~ needs a name for the kind
impl A {}

#[entity(
    kind = "a b" //~ ASCII letters
)]
impl B {}

#[entity(kind = "entities")] //~ is reserved
impl C {}

#[entity(kind = "macula-jobs")] //~ is reserved
impl J {}

#[entity(name = "d")] //~ unknown option
impl D {}

#[entity(kind = e)] //~ expected string literal
impl E {}

#[entity(kind = "k", version = 2)] //~ name the previous type
impl K {}

#[entity(kind = "l", from = A)] //~ add `version = 2`
impl L {}

#[entity(kind = "m", version = 2, from = [A, B])] //~ versions begin at 1
impl M {}

#[entity(kind = "n", version = 2, from = [], store_previous)] //~ needs the previous type
impl N {}

#[entity(kind = "f")]
impl Unpin for F {} //~ without a trait

#[entity(kind = "g")] //~ on the `impl` block
struct G<T>(T);

#[entity(kind = "g")]
impl<T> G<T> {} //~ implement `Entity` and `Request`

trait H {}

#[entity(kind = "h")]
impl dyn H {} //~ a struct or an enum

mod exam {
    pub struct Result<const POINTS: u8>;
}

#[entity(kind = "order")]
impl Order {
    async fn pay(&mut self) {}

    #[request(name = "Pay")]
    async fn pay_again(&mut self) {} //~ `pay` is stored as
    #[request(name = "")] //~ 1 to 256 bytes
    async fn empty(&self) {}
    #[request(name = "macula.state")] //~ are reserved
    async fn reserved(&self) {}
    #[request(name = "A", name = "B")] //~ given twice
    async fn twice(&self) {}
    #[request(typed_error)]
    async fn untyped(&self) -> Result<u8> { Ok(1) } //~ name the error
    #[request(typed_error)]
    async fn infallible(&self) {} //~ name the error
    #[request(typed_error)]
    async fn graded(&self) -> exam::Result<1> { exam::Result } //~ name the error
    #[request(privat)] //~ unknown option
    async fn misspelled(&self) {}
    #[request(private = false)] //~ takes no value
    async fn valued(&self) {}
    #[request(report)]
    async fn reported(&self) {} //~ a report has one parameter
    #[request(private)]
    fn blocking(&self) {} //~ is an `async fn`

    async unsafe fn risky(&self) {} //~ cannot be `unsafe`
    async fn consuming(self) {} //~ takes `&mut self` or `&self`
    async fn associated() {} //~ another `impl` block
    async fn generic<T>(&self, value: T) {} //~ cannot be generic
    async fn opaque(&self, value: impl Send) {} //~ name the type
    async fn borrowing(
        &self,
        #[serde(default)] count: u8,
        note: Option<&str>, //~ use an owned type
    ) {
    }
    async fn lending(&self) -> Result<&str> { Ok("") } //~ use an owned type
    async fn pattern(&self, (a, b): (u8, u8)) {} //~ write `name: Type`
    async fn conditional(&self, #[cfg(unix)] mode: u8) {} //~ on the method
    async fn owning(&self, cx: EntityContext<Self>) {} //~ the context is borrowed
    async fn both(&self, a: &EntityContext<Self>, b: &EntityContext<Self>) {} //~ only once
    async fn foreign(&self, cx: &ActorContext<Self>) {} //~ write `&EntityContext<Self>`
    #[request(when = true)] //~ puts no request off
    async fn waiting(&self) {}
    #[stop] //~ has no start and no stop
    async fn close(&self) {}
    async fn state(&self) {} //~ has its own `state`
    async fn status(&self) -> OrderStatus { OrderStatus } //~ type = AnotherName
}

/// The valid requests of a block with mistakes cause no further errors.
async fn pay(node: Node) -> Result<()> {
    node.spawn_entities(A::entities()).await?;
    Ok(node.entity::<Order>("1").pay().await?)
}
