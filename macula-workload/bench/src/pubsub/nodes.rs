//! Nodes of one realm: the first publishes, and the others subscribe.

use macula_workload::identity::EphemeralRealm;
use macula_workload::pubsub::Subscription;
use macula_workload::transport::tls::Credentials;
use macula_workload::{Config, Node};

use super::flows::Feed;

/// Batching of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Frames and writes, as usual.
    All,
    /// Writes: each message has a frame of its own.
    Writes,
    /// Nothing: each message has a frame and a write of its own.
    Nothing,
}

pub(super) struct PubSubTestbed {
    one: Node,
    others: Vec<Node>,
}

impl PubSubTestbed {
    /// Starts the publisher and `others` subscribers.
    pub(super) async fn start(
        realm: &EphemeralRealm,
        others: usize,
        sharing: Sharing,
    ) -> anyhow::Result<Self> {
        let one = node(realm.issue()?, sharing).await?;
        let mut nodes = Self { one, others: Vec::new() };
        for _ in 0..others {
            let other = node(realm.issue()?, sharing).await?;
            nodes.one.mesh().add_address(other.id(), other.mesh().listening());
            nodes.one.mesh().connect(other.id()).await?;
            nodes.others.push(other);
        }
        Ok(nodes)
    }

    /// Subscribes all other nodes to a topic, and waits until the publisher knows them.
    pub(super) async fn feed(&self, topic: &str) -> anyhow::Result<Feed> {
        let subscriptions: anyhow::Result<_> =
            self.others.iter().map(|node| subscribe(node, topic)).collect();
        Feed::new(self.one.mesh().pubsub().clone(), topic, subscriptions?).await
    }

    /// Adds many subscriptions at the first subscriber, which differ from the topic `w.feed.one` only in their last
    /// segment.
    pub(super) fn subscribe_unrelated(&self, count: usize) -> anyhow::Result<Vec<Subscription>> {
        let Some(other) = self.others.first() else { return Ok(Vec::new()) };
        (0..count).map(|number| subscribe(other, &format!("w.*.{number}"))).collect()
    }

    pub(super) async fn stop(self) -> anyhow::Result<()> {
        self.one.shutdown().await?;
        for other in self.others {
            other.shutdown().await?;
        }
        Ok(())
    }
}

fn subscribe(node: &Node, pattern: &str) -> anyhow::Result<Subscription> {
    let builder = node.mesh().pubsub().receive(pattern).acknowledge_on_arrival();
    // The future is ready at once, so the result needs no `await`.
    Ok(builder.into_future().into_inner()?)
}

async fn node(credentials: Credentials, sharing: Sharing) -> anyhow::Result<Node> {
    let mut config = Config::default();
    if sharing != Sharing::All {
        config.pubsub.batch_messages_max = 1;
    }
    config.transport.writes_apart = sharing == Sharing::Nothing;
    Ok(Node::builder().config(config).credentials(credentials).start().await?)
}
