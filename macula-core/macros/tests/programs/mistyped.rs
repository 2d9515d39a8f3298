//! Mistakes that the compiler finds in generated code, or in its use.

#![allow(unused)]

use macula_workload::entity::generated::serde;
use macula_workload::entity::{EntityContext, EntityRef};
use macula_workload::{Result, entity};

struct Plain;

#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(crate = "serde")]
struct Order;

#[entity(kind = "order")]
impl Order {
    async fn parameter(&self, value: Plain) {} //~ `Plain: serde::Serialize`
    async fn reply(&self) -> Plain { Plain } //~ `Plain: serde::Serialize`
    async fn outcome(&self) -> Result<(), Plain> { Ok(()) } //~ cannot fail with `Plain`
    async fn context(&self, cx: &EntityContext<Cart>) {} //~ mismatched types
    async fn local(&self) { //~ cannot be sent between threads
        let shared = std::rc::Rc::new(());
        std::future::ready(()).await;
    }
    async fn body(&self) -> u8 {
        "one" //~ mismatched types
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
#[serde(crate = "serde")]
struct Bare;

#[entity(kind = "bare")]
impl Bare {} //~ Default` is not satisfied

#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(crate = "serde")]
struct Cart;

mod cart {
    #[macula_workload::entity(kind = "cart")]
    impl super::Cart {
        pub async fn add(&self, count: u8) {}
        #[request(private)]
        pub async fn abandon(&self) {}
        async fn audit(&self) {}
    }
}

fn callers(cart: EntityRef<Cart>, order: EntityRef<Order>) {
    cart.add(1);
    cart.add("one"); //~ mismatched types
    cart.abandon(); //~ no method named `abandon`
    cart.audit(); //~ is private
    order.call(&cart::CartAbandon); //~ Request<Order>
}
