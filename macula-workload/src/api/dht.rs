//! Distributed hash table: signed records and providers.
//!
//! A Kademlia table over all nodes of the mesh. Records are signed by their author, versioned, and expire. Use the
//! [key-value store](crate::kv) for data that needs agreement.
//!
//! ```
//! # use macula_workload::test::LocalMesh;
//! # LocalMesh::simulated(2).run(async |mesh| {
//! # let node = mesh.node(1);
//! let report = node.mesh().dht().entry("any", "report.pdf");
//! # mesh.until_ok(async || report.get().await).await?;
//! assert!(report.provide("pages 1 to 7").await?.is_reached());
//! assert_eq!(report.providers(10).await?.providers.len(), 1);
//! # Ok(())
//! # }).unwrap();
//! ```

#[doc(no_inline)]
pub use macula_infra::dht::MembersUnknown;
#[doc(hidden)]
pub use macula_infra::dht::proto::node::GetProvidersOk;
#[doc(inline)]
pub use macula_infra::dht::proto::node::{GetRecordOk, ProviderList, PutRecordOk, Quorum};
#[doc(inline)]
pub use macula_infra::dht::proto::records::RecordCondition;
#[doc(inline)]
pub use macula_infra::dht::{Dht, DhtEntry, Error};

#[doc(hidden)]
pub use crate::compat::paths::dht::{
    key, proto, provider, record, rules, signed, validation, wire,
};
