//! Names of release 546fc10.

#[doc(hidden)]
pub use super::{
    AdminSection as Admin, ConsensusSection as Consensus, CrdtSection as Crdt, DataPath as Spot,
    DhtSection as Dht, Diagnostic as Fault, MeshSection as Mesh, NoChildrenReason as Childless,
    NodeSection as Node, SourceLocation as Place,
};
