//! Publish/subscribe to topics across all nodes of a mesh.
//!
//! A node announces the prefix of each pattern that it subscribes to in the directory. A publisher
//! looks up each prefix of its topic, and opens a *session* with each node that it finds. A session
//! carries messages of all topics from one node to one other. The subscriber's node sends its
//! patterns and its credit. The publisher's node sends batches of messages within that credit, and
//! receives the outcome of each message.
//!
//! # Delivery guarantees
//!
//! Messages of one topic, priority and QoS arrive in the order in which their node published them.
//! A message is one delivery for each node with subscribers. Each delivery ends as delivered,
//! expired, or dropped for a [`DropReason`], and is counted once at the publishing node.
//!
//! A session outlives connections. After a reconnect, the subscriber's node reports what it has
//! received, and the publisher's node sends the rest again. So no message is lost or delivered
//! twice between two running nodes, whatever the network does.
//!
//! With [`Qos::AtLeastOnce`], the publisher also waits for slow subscribers. Its messages are sent
//! again to a node whose pub/sub has restarted, which may have delivered them before. A
//! subscription discards such duplicates: it remembers the last thousands of messages by publisher,
//! incarnation and sequence number. Other messages are never sent again.
//!
//! An at-least-once message is delivered when its subscribers are done with it. Their node reports
//! that in a *receipt*, and the publisher's node keeps the message until then.
//!
//! An at-least-once message for a queue group waits at the publisher's node until a subscriber has capacity.
//! The message goes to another subscriber if the first fails, leaves, unsubscribes or cannot decode it. If a lost
//! subscriber may have received the message, it counts as lost with that node, and again for the next one.
//! A message that no subscriber handles becomes a [`DeadLetter`].
//!
//! # Retained values
//!
//! A retained message is the value of its topic, whichever node published it. The latest value
//! wins, and an empty one deletes it. All nodes that have published a value to a topic store the
//! latest, and notify each other of later ones (`proto::retained`). A subscription that requests
//! only retained values of earlier messages gets one value of each topic. It collects the values of
//! all nodes for up to 300 ms, and discards older values that arrive later.
//!
//! # Slow subscribers
//!
//! Each subscription has a queue, and reports when it is half full. Each session has queues too. An
//! at-most-once message goes to the subscribers that have capacity. For the others it is dropped,
//! and they are notified of the [`Gap`]. If no subscriber has capacity, the message and its
//! publisher wait.
//!
//! # Large audiences
//!
//! Up to 32 nodes ([`Config::direct_max`]) get the messages of a topic directly from the publisher.
//! If there are more, those outside of queue groups become members of a broadcast tree, and the
//! publisher sends to a few of them only. Each priority and QoS has a tree of its own. To preserve
//! the order, a tree starts once the direct messages have arrived. It lasts for as long as the
//! topic is published to.
//!
//! Delivery reports mean the same. Each member reports the last message that its subscribers have
//! received, and how many they missed and why. A member requests missing messages from its
//! neighbours, and in the end from the publisher. For at-least-once messages it repeats that until
//! it has them or leaves the tree, for others for about twenty seconds. Up to 512 messages or 2 MiB
//! of a topic may be in flight. An at-least-once message waits for the slowest member, any other
//! for the fastest. A message that expires before a member has delivered it is counted by the
//! publisher. The transmission time between nodes is unknown, and adds to the expiry. A node takes
//! part in up to 1,024 trees, which hold 256 MiB together, and in up to 896 of one publisher. A node
//! that cannot join another tree declines, and gets the messages directly.
//!
//! A key of the directory returns a few hundred subscribers at most. If there are more, each
//! announces itself under more keys, and publishers search those too (`proto::sharding`). So up to
//! 8,192 nodes with subscriptions of one prefix are found, some minutes after they have subscribed.
//!
//! Differences to direct delivery:
//!
//! - Members forward messages of other nodes. The publisher signs them, sixteen at a time
//!   (`proto::broadcast::signature`), and each member verifies a message before it delivers or
//!   forwards it. Members that know the topic ignore a node that may not subscribe to it.
//! - Members are trusted to forward messages. If one does not, its neighbours and the publisher
//!   make up for it, with a delay. A member can also misreport when a message expires, and can show
//!   messages to anyone.
//! - The right to publish is checked when the publisher invites a member, and not for each message.
//!   If the right is revoked, existing broadcasts continue until their topic is closed, and no new
//!   ones start.
//! - Between the replay to a new subscriber and its first message from a tree there may be a gap.
//! - Messages that a member has not acknowledged when it unsubscribes count as dropped, though the
//!   last ones may have been delivered.
//! - Each message is a frame of its own, and the first may take a second or two while the tree
//!   forms.
//!
//! # Modules
//!
//! [`proto`] is the state machine, `actor` runs it, and `session` receives the frames of one
//! connection. `wire` encodes messages. `client` and `builder` are the interface for programs, and `shared` the
//! state that outlives the actor. `publisher` holds the topics with their waiting publishers, and
//! `publish_queue` their messages. `subscriber` is the queue of a [`Subscription`], and `handler`
//! calls a function for each of its messages.
//! Received messages take memory of their node's budget until the actor has processed them.

// Design decisions: `macula-infra/pubsub/DESIGN.md`.

#[macro_use(planted)]
extern crate macula_infra_peers;

mod actor;
mod builder;
mod client;
mod compat;
mod error;
mod error_codes;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod fuzz;
mod handler;
#[cfg(any(test, feature = "harness"))]
mod harness;
mod message;
#[doc(hidden)]
pub mod metrics;
pub mod proto;
mod publish_queue;
mod publisher;
mod session;
mod shared;
mod subscriber;
mod subscription;
mod to_actor;
mod wire;

pub use actor::{PubSubParts, worker};
pub use builder::{PublishBuilder, SubscribeBuilder};
#[doc(hidden)]
pub use client::PubSubInternals;
pub use client::{PubSub, QUEUE_LEN_MAX, SUBSCRIPTIONS_MAX};
pub use error::{InvalidPayload, PublishError, SubscribeError};
pub use handler::{HandlerBuilder, HandlerSubscription};
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub use harness::PubSubHarness;
pub use message::{
    DeadLetter, DeliveryReport, DropReason, Event, GROUP_LEN_MAX, Gap, GapReason, Message,
    PAYLOAD_LEN_MAX, Priority, PublishOptions, PublishOutcome, Qos, Replay, SubscribeOptions,
    SubscriberUncertainty,
};
pub use proto::{Config, config};
pub use session::PubSubService;
pub use shared::{DEAD_LETTERS_MAX, SubscriberHost};
pub use subscription::{ActorSubscription, Subscription};

#[cfg(test)]
mod tests;
