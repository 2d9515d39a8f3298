//! The parts of the other crates that programs use, module by module.

pub mod access;
pub mod actor;
pub mod bootstrap;
pub mod consensus;
pub mod contact;
pub mod crdt;
pub mod dht;
pub mod election;
pub mod kv;
pub mod membership;
pub mod mesh;
pub mod names;
pub mod nat;
pub mod path;
pub mod pool;
pub mod pubsub;
pub mod raft;
pub mod registers;
pub mod relay;
pub mod remote;
pub mod rpc;
pub mod singleton;
pub mod supervision;
pub mod topic;
pub mod transport;
