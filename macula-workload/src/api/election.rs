//! Leader election with fencing tokens.
//!
//! [`Node::spawn_singleton_task`](crate::Node::spawn_singleton_task) runs a task on the leader, which suffices for most
//! programs. [`Node::elections`](crate::Node::elections) is the client below it.
//!
//! ```
//! # use macula_workload::Node;
//! use macula_workload::election::{Event, Options};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! let mut candidacy = node.elections().campaign("matchmaker", Options::default())?;
//! let Some(Event::Elected(leadership)) = candidacy.next().await else { panic!("no leader") };
//! // Refused as soon as another node has led, even if this node does not know that yet.
//! let store = node.kv().guarded(leadership.name(), leadership.token());
//! store.put("matchmaker/round", "7").await?;
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

#[doc(no_inline)]
pub use macula_platform::election::Replaced;
#[doc(inline)]
pub use macula_platform::election::fence;
#[doc(inline)]
pub use macula_platform::election::observation::{Leader, LeaderUpdate, Observation};
#[doc(inline)]
pub use macula_platform::election::{
    ActorCampaign, Candidacy, Elections, Error, Event, FencingToken, LeaderDeposed, Leadership,
    LossReason, Options,
};

#[doc(hidden)]
pub use crate::compat::paths::election::{
    CandidateParts, Nomination, Over, Parts, Token, Why, actor, limits, observation, proto,
};
