//! Inputs that tests inject into the actor.

use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use crate::PubSub;
use crate::proto::api::Input;
use crate::proto::broadcast::TreeInvite;
use crate::proto::ids::{PublisherIncarnation, SessionId};
use crate::proto::message::SessionMessage;

impl PubSub {
    pub(crate) fn input(&self, input: Input) {
        self.0.actor.send_unbounded(input);
    }
}

/// Methods of [`PubSub`] for the tests of other crates.
#[doc(hidden)]
pub trait PubSubHarness {
    /// Returns the numbers of the broadcasts in which this node takes part.
    fn tree_numbers(&self) -> Vec<u64>;

    /// Makes this node join a broadcast to which its publisher has not invited it.
    fn forge_tree_invite(&self, publisher: NodeId, number: u64, topic: Topic);

    /// Reports a new connection to a node.
    fn forge_connection(&self, node: NodeId);

    /// Reports that the directory has listed these nodes for a prefix.
    fn forge_lookup(&self, prefix: &str, nodes: Vec<NodeId>);
}

impl PubSubHarness for PubSub {
    fn tree_numbers(&self) -> Vec<u64> {
        self.0.trees.lock().keys().map(|tree| tree.number).collect()
    }

    fn forge_tree_invite(&self, publisher: NodeId, number: u64, topic: Topic) {
        let invite = TreeInvite {
            number,
            incarnation: PublisherIncarnation { node: 1, actor: 1 },
            topic,
            from: 1,
            lost: 0,
            contacts: vec![publisher],
            is_forbidden: false,
        };
        self.input(Input::Received {
            from: publisher,
            session: SessionId::NONE,
            message: SessionMessage::TreeInvite(invite),
            permit: None,
        });
    }

    fn forge_connection(&self, node: NodeId) {
        self.input(Input::Connected { node });
    }

    fn forge_lookup(&self, prefix: &str, nodes: Vec<NodeId>) {
        self.input(Input::Found { prefix: prefix.into(), nodes: Some(nodes) });
    }
}
