//! Valid entities, under strict lints.

#![forbid(missing_docs, missing_debug_implementations, unreachable_pub, unnameable_types)]
#![forbid(unsafe_code, dead_code, private_interfaces, elided_lifetimes_in_paths)]
#![warn(unused_qualifications, clippy::pedantic, clippy::nursery)]
#![warn(clippy::allow_attributes, clippy::allow_attributes_without_reason)]

use macula_workload::entity::generated::serde;
use macula_workload::{Node, entity};

/// Public entity.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(crate = "serde")]
pub struct Cart(Vec<u8>);

#[entity(kind = "cart")]
impl Cart {
    const PAIR: usize = 2;

    /// Adds items.
    #[derive(Debug, Clone)]
    pub async fn add(&mut self, mut items: [u8; Self::PAIR], #[serde(default)] _gift: bool) -> usize {
        items.sort_unstable();
        self.0.extend(items);
        self.count()
    }

    /// Replaces the cart.
    #[request(tuple)]
    pub async fn r#move(&mut self, state: Box<Self>) -> Self {
        std::mem::replace(self, *state)
    }

    /// Removes all items.
    #[deprecated = "use `move`"]
    pub async fn clear(&mut self, cx: &mut entity::EntityContext<Self>) {
        self.0.clear();
        cx.cancel_expiry();
    }

    #[cfg(unix)]
    async fn never_called(&self) -> usize {
        self.count()
    }

    #[cfg(not(unix))]
    async fn never_called(&self) -> bool {
        self.count() > 0
    }

    const fn count(&self) -> usize {
        self.0.len()
    }
}

/// Private entities that a macro writes.
pub mod counters {
    use macula_workload as renamed;

    type Result<T = ()> = renamed::Result<T>;

    macro_rules! counter {
        ($name:ident, $state:ty, $kind:literal, $visibility:vis $method:ident, $result:ty) => {
            #[derive(Default, super::serde::Serialize, super::serde::Deserialize)]
            #[serde(crate = "super::serde")]
            $visibility struct $name(u8);

            #[renamed::entity(kind = $kind, crate = renamed)]
            impl $state {
                $visibility async fn $method(&mut self, count: u8) -> $result {
                    self.0 += count;
                    Ok(())
                }
            }
        };
    }

    counter!(Visits, Visits, "visits", add, Result);
    counter!(Orders, Orders, "orders", add, Result<()>);

    /// Hosts one kind, and calls the other.
    pub async fn count(node: renamed::Node) -> Option<()> {
        node.spawn_entities(Visits::entities()).await.ok()?;
        node.entity::<Orders>("all").add(1).await.ok()
    }
}

/// Calls an entity.
pub async fn call(node: Node) -> Option<usize> {
    node.spawn_entities(Cart::entities()).await.ok()?;
    node.entity::<Cart>("ada").add([1, 2], false).await.ok()
}
