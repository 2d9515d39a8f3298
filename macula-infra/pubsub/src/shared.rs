//! State of pub/sub that outlives its actor.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::NameStore;
use macula_core::stopping::DrainSignal;
use macula_core::supervision::HandlerTasks;
use macula_core::topic::Topic;
use macula_infra_discovery::registration::{
    ProviderPermit, ProviderQuota, RegisteredNames, RegistrationChange,
};
use macula_infra_peers::access::{Action, Authorizer, AuthorizerInternals as _, ProtectedResource};
use macula_infra_peers::actor_inbox::ActorSender;
use parking_lot::Mutex;

use super::message::{DeadLetter, Event, Gap, GapReason};
use super::metrics;
use super::proto::api::Input;
use super::proto::archive::Archive;
use super::proto::broadcast::TreeId;
use super::proto::ids::SubId;
use super::proto::receipt::{ReaderReceipt, ReceiptQueue};
use super::proto::{Config, sharding};
use super::publisher::TopicPublishers;
use super::subscriber::SubscriberState;

/// Maximum number of announced prefixes. Further subscriptions are announced under the empty
/// prefix, which every publisher looks up. The limit is a quarter of what a node may publish in the
/// DHT, which leaves capacity for names. The same happens if the names have used the quota.
const PREFIXES_MAX: usize = 1_024;

/// Maximum number of retained topics that a restarted actor opens at once, latest first.
const REOPENED_MAX: usize = 1_024;

/// Maximum number of stored dead letters.
pub const DEAD_LETTERS_MAX: usize = 64;

/// Parts of the node in which subscribers do their work.
#[derive(Debug)]
pub struct SubscriberHost {
    /// Supervisor of handlers.
    pub tasks: HandlerTasks,
    /// Drain of the node.
    pub drain: DrainSignal,
    /// Quota of the announcements of subscriptions.
    pub quota: ProviderQuota,
}

/// Announced prefixes of subscriptions.
type Prefixes = Arc<Mutex<BTreeMap<Arc<str>, Announcement>>>;

/// Announcement of a prefix.
#[derive(Debug)]
struct Announcement {
    /// Number of subscriptions.
    count: usize,
    /// Number of keys besides the first.
    depth: u8,
    /// `None` for the empty prefix.
    _permit: Option<ProviderPermit>,
}

/// State that outlives the actor.
#[derive(derive_more::Debug)]
#[debug("PubSub {{ node: {node:?}, .. }}")]
pub(super) struct Shared {
    pub(super) node: NodeId,
    pub(super) realm: [u8; 32],
    pub(super) access: Authorizer,
    pub(super) config: Config,
    pub(super) actor: ActorSender<Input>,
    pub(super) publishers: TopicPublishers,
    pub(super) subscribers: Mutex<BTreeMap<SubId, Arc<SubscriberState>>>,
    /// Number of open connections to each node that takes part. Locked while a change is sent and while an
    /// actor attaches its inbox, so that the actor counts each connection once.
    pub(super) connections: Mutex<BTreeMap<NodeId, usize>>,
    pub(super) archive: Arc<Mutex<Archive>>,
    /// Sequence number of the last message.
    pub(super) sequence: AtomicU64,
    /// Number of incarnations of the actor so far.
    pub(super) incarnations: AtomicU64,
    /// Later incarnation of this node that other nodes know; 0 if there is none.
    pub(super) exceeded: AtomicU64,
    /// Topics of the broadcasts in which this node takes part. They decide who else may.
    pub(super) trees: Mutex<BTreeMap<TreeId, Topic>>,
    pub(super) directory: Arc<dyn NameStore>,
    pub(super) announced: RegisteredNames,
    prefixes: Prefixes,
    pub(super) ids: AtomicU64,
    pub(super) host: SubscriberHost,
    pub(super) receipts: ReceiptQueue,
    /// Latest dead letters, the oldest first.
    pub(super) dead_letters: Mutex<VecDeque<DeadLetter>>,
    /// Set once a node that stops has nothing more to hand over.
    pub(super) has_handed_over: AtomicBool,
    /// Warning about the messages that are pending at the end of the node.
    pub(super) final_warning: Once,
    /// Payload sizes. The histogram is created once, and not for each message.
    pub(super) payloads: ::metrics::Histogram,
}

impl Shared {
    pub(super) fn new(
        node: NodeId,
        realm: [u8; 32],
        access: Authorizer,
        directory: Arc<dyn NameStore>,
        config: Config,
        host: SubscriberHost,
    ) -> Self {
        let actor = ActorSender::default();
        let archive = Arc::new(Mutex::new(Archive::new(config.kept)));

        let prefixes = Prefixes::default();
        let current = Arc::clone(&prefixes);
        let current = move || {
            let current = current.lock();
            let keys = |(prefix, announcement): (&Arc<str>, &Announcement)| {
                let prefix = Arc::clone(prefix);
                (0..=announcement.depth).map(move |depth| sharding::key(&prefix, node, depth))
            };
            current.iter().flat_map(keys).collect::<BTreeSet<_>>()
        };

        let announced = RegisteredNames::new(
            Arc::clone(&directory),
            str::to_owned,
            metrics::UNANNOUNCED,
            current,
            |_| Bytes::new(),
        );

        Self {
            node,
            realm,
            access,
            config,
            publishers: TopicPublishers::new(actor.clone(), Arc::clone(&archive)),
            actor,
            subscribers: Mutex::default(),
            connections: Mutex::default(),
            archive,
            sequence: AtomicU64::new(0),
            incarnations: AtomicU64::new(0),
            exceeded: AtomicU64::new(0),
            trees: Mutex::default(),
            directory,
            announced,
            prefixes,
            ids: AtomicU64::new(1),
            host,
            receipts: ReceiptQueue::default(),
            dead_letters: Mutex::default(),
            has_handed_over: AtomicBool::new(false),
            final_warning: Once::new(),
            payloads: ::metrics::histogram!(metrics::PAYLOAD),
        }
    }

    /// Passes a receipt to the actor.
    pub(super) fn receipt(&self, receipt: ReaderReceipt) {
        let notify = || self.actor.send_unbounded(Input::Receipts { queue: self.receipts.clone() });
        self.receipts.push(receipt, notify);
    }

    /// Stores a dead letter, in place of the oldest one if there are too many.
    pub(super) fn add_dead_letter(&self, letter: DeadLetter) {
        let mut letters = self.dead_letters.lock();
        if letters.len() >= DEAD_LETTERS_MAX {
            letters.pop_front();
        }
        letters.push_back(letter);
    }

    /// Records a new connection, and notifies the actor.
    pub(super) fn connected(&self, node: NodeId) {
        let mut connections = self.connections.lock();
        *connections.entry(node).or_default() += 1;
        self.actor.send_unbounded(Input::Connected { node });
    }

    /// Records the end of a connection, and notifies the actor.
    pub(super) fn disconnected(&self, node: NodeId) {
        let mut connections = self.connections.lock();
        if let Some(count) = connections.remove(&node)
            && count > 1
        {
            connections.insert(node, count - 1);
        }
        self.actor.send_unbounded(Input::Disconnected { node });
    }

    /// Announces a subscription, and returns the announced prefix.
    pub(super) fn announce(&self, prefix: &str) -> Arc<str> {
        let mut prefixes = self.prefixes.lock();
        let is_known = prefix.is_empty() || prefixes.contains_key(prefix);
        let may_add = !is_known && prefixes.len() < PREFIXES_MAX;
        let permit = if may_add { self.host.quota.take() } else { None };
        // Beyond the limits, the empty prefix stands in, because every publisher looks it up.
        let prefix: Arc<str> = if is_known || permit.is_some() { prefix } else { "" }.into();

        let new = Announcement { count: 0, depth: 0, _permit: permit };
        let announcement = prefixes.entry(Arc::clone(&prefix)).or_insert(new);
        announcement.count += 1;
        if announcement.count == 1 {
            self.announced.change(RegistrationChange::Served(Arc::clone(&prefix)));
            let depth = Some(0);
            self.actor.send_unbounded(Input::Announced { prefix: Arc::clone(&prefix), depth });
        }

        prefix
    }

    /// Suspends the subscriptions of this node that the rules deny, and resumes those that they allow again.
    ///
    /// No subscription ends, so that the correction of a wrong rule needs no restart of the program.
    pub(super) fn apply_rules(&self) {
        for subscriber in self.subscribers.lock().values() {
            let pattern = &subscriber.pattern;
            let name = ProtectedResource::Dotted(pattern.as_str());
            let is_denied = !self.access.allows(self.node, Action::Subscribe, name);
            if subscriber.is_denied.swap(is_denied, Ordering::Relaxed) == is_denied {
                continue;
            }
            if !is_denied {
                self.notify_suspension(subscriber);
                subscriber.register(&self.actor);
                continue;
            }

            self.actor.send_unbounded(Input::Unsubscribe { id: subscriber.id });
            subscriber.push(vec![Event::Refused { publisher: self.node }.into()]);
            if let Err(denial) = self.access.authorize_self(Action::Subscribe, name) {
                tracing::warn!(%pattern, %denial, "subscription gets no messages until the access rules allow it again");
            }
        }
    }

    /// Tells a subscription that goes on that it may have missed messages of all its topics.
    fn notify_suspension(&self, subscriber: &SubscriberState) {
        if subscriber.is_member {
            return;
        }

        // A notice has to name a topic, although this one stands for all.
        let topic = Topic::new(subscriber.pattern.prefix()).or_else(|_| Topic::new("all"));
        let Ok(topic) = topic else { return };
        let why = GapReason::OutOfReach;
        let mut gap = Gap { topic, publisher: self.node, from: 0, to: 0, count: 0, why };
        gap.cover_other_topics();
        subscriber.push(vec![Event::Gap(gap).into()]);
    }

    /// Ends a subscription.
    pub(super) fn unsubscribe(&self, subscriber: &SubscriberState) {
        let mut subscribers = self.subscribers.lock();
        if subscribers.remove(&subscriber.id).is_none() {
            return;
        }
        self.actor.send_unbounded(Input::Unsubscribe { id: subscriber.id });
        drop(subscribers);

        let prefix = &subscriber.announced;
        let mut prefixes = self.prefixes.lock();
        let Some(announcement) = prefixes.get_mut(prefix) else { return };
        announcement.count -= 1;
        if announcement.count > 0 {
            return;
        }

        for depth in 0..=announcement.depth {
            let key = sharding::key(prefix, self.node, depth);
            self.announced.change(RegistrationChange::Ended(key));
        }
        prefixes.remove(prefix);
        self.actor.send_unbounded(Input::Announced { prefix: Arc::clone(prefix), depth: None });
    }

    /// Opens the topics that have retained values, so that later subscribers get the values after a
    /// restart of the actor.
    ///
    /// The subscribers of the topics in `lost` are notified of a gap: local ones by an input, and the
    /// others by the new session.
    pub(super) fn reopen(&self, lost: Vec<Topic>) {
        for topic in lost {
            drop(self.publishers.open(&topic));
            self.actor.send_unbounded(Input::Lost { topic });
        }

        let retained = self.archive.lock().versions(REOPENED_MAX);
        for (topic, _) in retained {
            // Topics beyond the limit are opened when they are published to.
            drop(self.publishers.open(&topic));
        }
    }

    /// Announces a prefix at `depth` keys besides the first.
    pub(super) fn set_depth(&self, prefix: &str, depth: u8) {
        let mut prefixes = self.prefixes.lock();
        let Some(announcement) = prefixes.get_mut(prefix) else { return };
        let before = std::mem::replace(&mut announcement.depth, depth);

        let key = |depth| sharding::key(prefix, self.node, depth);
        for deeper in before + 1..=depth {
            self.announced.change(RegistrationChange::Served(key(deeper)));
        }
        for ended in depth + 1..=before {
            self.announced.change(RegistrationChange::Ended(key(ended)));
        }
    }

    /// Returns the announced prefixes, and their numbers of keys besides the first.
    pub(super) fn depths(&self) -> Vec<(Arc<str>, u8)> {
        let prefixes = self.prefixes.lock();
        prefixes
            .iter()
            .map(|(prefix, announcement)| (Arc::clone(prefix), announcement.depth))
            .collect()
    }
}

#[cfg(test)]
mod tests;
