//! The infrastructure tier: bytes between nodes.
//!
//! Its modules build on one another in this order: [`transport`] makes verified connections,
//! [`link`] runs one, [`pool`] maintains one to each peer, and [`remote`] calls actors over them.
//! The services build on these. [`membership`] tracks the live nodes, and [`bootstrap`] finds the
//! mesh. [`dht`] finds nodes, records and providers, and [`names`] the nodes that serve an actor.
//! [`port`] carries requests of the tier above. [`rpc`] calls procedures by name, [`pubsub`]
//! publishes and subscribes, and [`relay`] forwards to nodes that cannot be dialled. [`nat`] connects these
//! directly. [`mesh`] is the interface for the stacks above, and [`stack`] the supervision subtree that runs it all.

/// Returns true if a test has planted this bug: `planted!(self.config.bug, bug::PoolDefect::BothLetGo)`.
///
/// Builds without the simulator contain neither the bugs nor their types.
macro_rules! planted {
    ($found:expr, $bug:path) => {{
        #[cfg(any(test, feature = "turmoil"))]
        let planted = $found == Some($bug);
        #[cfg(not(any(test, feature = "turmoil")))]
        let planted = false;
        planted
    }};
}

pub mod access;
mod actor_inbox;
mod audit;
pub mod bootstrap;
mod compat;
pub mod contact;
pub mod dht;
mod entitlement;
mod error_codes;
#[cfg(feature = "test-util")]
pub mod idle_connections;
pub mod link;
pub mod membership;
mod memory;
pub mod mesh;
pub mod metrics;
pub mod names;
pub mod nat;
mod os;
mod outbound;
mod pacing;
pub mod pool;
pub mod port;
pub mod pubsub;
mod registration;
pub mod relay;
pub mod remote;
mod retry_throttle;
mod round_trip;
pub mod rpc;
pub mod stack;
mod trace;
pub mod transport;
pub mod validate;
