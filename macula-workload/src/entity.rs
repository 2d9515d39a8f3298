//! Entities: supervised actors that are addressed by kind and id, and continue on another node with their state.
//!
//! An entity runs on at most one node, and loses nothing that it has acknowledged. Its state is a type with [`Entity`], and each
//! of its requests a type with [`Request`].
//!
//! ```
//! use macula_workload::entity::{Entities, Entity, EntityContext, Request};
//! use macula_workload::{Node, Result};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Account {
//!     balance: u64,
//! }
//!
//! impl Entity for Account {
//!     const KIND: &str = "account";
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! struct Deposit(u64);
//!
//! impl Request<Account> for Deposit {
//!     type Reply = u64;
//!
//!     async fn handle(self, account: &mut Account, _: &mut EntityContext<Account>) -> Result<u64> {
//!         account.balance += self.0;
//!         Ok(account.balance)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<()> {
//! let node = Node::start().await?;
//! node.spawn_entities(Entities::<Account>::new().on::<Deposit>()).await?;
//!
//! let ada = node.entity::<Account>("ada");
//! assert_eq!(ada.call(&Deposit(5)).once("payment-1").await?, 5);
//! // The same key again: the request is not handled twice.
//! assert_eq!(ada.call(&Deposit(5)).once("payment-1").await?, 5);
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The page on entities in the manual has the guarantees, the stores and the limits.

#![expect(clippy::module_name_repetitions, reason = "the items are used by their names alone")]

mod call;
mod context;
mod hosting;
mod instance;
mod request;
#[cfg(test)]
mod tests;

pub use call::{EntityCall, EntityRef};
pub use context::EntityContext;
pub use hosting::Entities;
#[doc(inline)]
pub use macula_platform::entity::{
    Config, CopyReport, EntityAddress, EntityPage, EntityPlacement, EntityRuntime, Error,
    HostShards, KindShards, KindStatus, ShardMove, StoredEntity, StoredReminder, limits,
};
pub use request::{Entity, Request};
