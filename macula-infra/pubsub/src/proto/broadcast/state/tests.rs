//! Broadcasts of one node, against scripted peers.

mod membership;
mod publishing;

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;

use super::super::super::api::{Output, PubSubIdentity};
use super::super::super::config::Config;
use super::super::super::message::SessionMessage;
use super::super::super::subscribers::Subscribers;
use super::super::message::{PlumtreeMessage, TreeId, TreeInvite};
use super::super::tests::{key, ms, node, number_of, subscription, topic};
use super::{BroadcastOutput, Broadcasts, ReceivedTreeMessage, TREES_LEN_MAX};
use crate::message::DeliveryReport;

/// Output of the broadcasts, with nodes as numbers.
#[derive(Debug, PartialEq, Eq)]
enum TreeEffect {
    Sent(usize, SessionMessage),
    Started(TreeId),
    Ended(TreeId),
    Misbehaved(usize),
    Reported(DeliveryReport),
    /// Recipient and sequence number of a direct message.
    Redirected(usize, u64),
}

/// Node that sends directly to one other node at most. Its subscription holds one message.
struct TreeHost {
    broadcasts: Broadcasts,
    subscribers: Subscribers,
    now: Instant,
}

impl TreeHost {
    fn new(local: usize) -> Self {
        let now = TokioClock.now();
        let identity = PubSubIdentity {
            node: node(local),
            key: key(local).clone(),
            incarnation: <_>::default(),
            realm: [0; 32],
            sequence: 0,
            epoch: (now, Duration::ZERO),
            config: Config { direct_max: 1, ..Config::default() },
            rights: crate::proto::rights::TopicRights::all(),
        };
        let broadcasts = Broadcasts::new(&identity, SeededRng::from_seed(1));
        Self { broadcasts, subscribers: subscription(1), now }
    }

    fn effects(&mut self) -> Vec<TreeEffect> {
        let effect = |output| match output {
            BroadcastOutput::Actor(output) => match output {
                Output::Send { to, message, .. } => TreeEffect::Sent(number_of(to), message),
                Output::Tree { id, topic: Some(_) } => TreeEffect::Started(id),
                Output::Tree { id, topic: None } => TreeEffect::Ended(id),
                Output::Misbehaved { peer, .. } => TreeEffect::Misbehaved(number_of(peer)),
                other => panic!("unexpected {other:?}"),
            },
            BroadcastOutput::Report(_, report) => TreeEffect::Reported(report),
            BroadcastOutput::Direct(to, stored) => {
                TreeEffect::Redirected(number_of(to), stored.sequence)
            }
        };
        std::iter::from_fn(|| self.broadcasts.poll_output()).map(effect).collect()
    }

    fn receive(&mut self, from: usize, id: TreeId, message: PlumtreeMessage) -> Vec<TreeEffect> {
        let received =
            ReceivedTreeMessage { from: node(from), tree: id, message, is_forbidden: false };
        self.broadcasts.on_message(self.now, received, &mut self.subscribers);
        self.effects()
    }

    fn receive_leave(&mut self, from: usize, id: TreeId) -> Vec<TreeEffect> {
        self.broadcasts.on_leave(self.now, node(from), id, &mut self.subscribers);
        self.effects()
    }

    fn advance(&mut self, millis: u64) -> Vec<TreeEffect> {
        self.now += ms(millis);
        while let Some(at) = self.broadcasts.next_timeout().filter(|at| *at <= self.now) {
            self.broadcasts.handle_timeout(at, &mut self.subscribers);
            assert_ne!(self.broadcasts.next_timeout(), Some(at), "a timer stays due");
        }
        self.effects()
    }

    /// Accounts for other broadcasts that leave only `free` bytes of the shared limit.
    fn fill(&mut self, free: usize) {
        self.broadcasts.len = TREES_LEN_MAX - free;
    }
}

fn invitation(id: TreeId, from: u64) -> TreeInvite {
    TreeInvite {
        number: id.number,
        incarnation: <_>::default(),
        topic: topic(),
        from,
        lost: 0,
        contacts: Vec::new(),
        is_forbidden: false,
    }
}

fn leave(to: usize, tree: TreeId) -> TreeEffect {
    TreeEffect::Sent(to, SessionMessage::TreeLeave { tree })
}
