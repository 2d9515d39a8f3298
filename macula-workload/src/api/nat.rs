//! NAT traversal: how other nodes reach this one, and the paths to its peers.
//!
//! Nodes behind NATs connect through a [relay](crate::relay) first, and then directly by hole punching. They need no
//! setting for that.
//!
//! ```no_run
//! # fn example(node: macula_workload::Node) {
//! println!("NAT: {}", node.mesh().nat().reachability().nat.name());
//! for (peer, path) in node.mesh().paths() {
//!     println!("{peer}: {}", path.kind.name());
//! }
//! # }
//! ```

#[doc(no_inline)]
pub use macula_infra::nat::Config;
#[doc(inline)]
pub use macula_infra::nat::{Nat, NatKind, PathKind, PeerPath, Reachability, RelayReason};
