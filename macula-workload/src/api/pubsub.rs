//! Publish and subscribe over all nodes of the mesh.
//!
//! Topics are segments with dots between them (`home.kitchen`). In patterns, `*` stands for one segment and `**` at the
//! end for any number of them. [`Node::pubsub`](crate::Node::pubsub) is the client.
//!
//! ```
//! # use macula_workload::Node;
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! let mut temperatures = node.pubsub().receive("home.*.temperature").await?;
//! node.pubsub().send("home.kitchen.temperature", &21.5).await?;
//! let message = temperatures.next_message().await.expect("the node runs");
//! assert_eq!(message.decode::<f64>()?, 21.5);
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

#[doc(hidden)]
pub use macula_infra::pubsub::{ActorSubscription, PublishOptions, Replay, SubscribeOptions};
#[doc(no_inline)]
pub use macula_infra::pubsub::{
    Config, DEAD_LETTERS_MAX, GROUP_LEN_MAX, PAYLOAD_LEN_MAX, QUEUE_LEN_MAX, SUBSCRIPTIONS_MAX,
};
#[doc(inline)]
pub use macula_infra::pubsub::{
    DeadLetter, DeliveryReport, DropReason, Event, Gap, GapReason, HandlerBuilder,
    HandlerSubscription, InvalidPayload, Message, Priority, PubSub, PublishBuilder, PublishError,
    PublishOutcome, Qos, SubscribeBuilder, SubscribeError, SubscriberUncertainty, Subscription,
};

#[doc(hidden)]
pub use crate::compat::paths::pubsub::{
    Doubt, Missed, Published, Reason, Report, Subscribing, config, proto,
};
