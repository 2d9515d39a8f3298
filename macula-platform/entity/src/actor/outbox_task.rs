//! Task that [forwards](crate::forwarding) the messages of a host, in a store with several servers.
//!
//! A commit names the links for which it has written messages. A *sweep* finds those that no commit names: the links that a failure
//! or an earlier owner has left, and those of shards without an owner. Each pair of servers has its own rounds, so a server that
//! is silent delays no message between the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use macula_core::driver::InputQueue;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::store_check::CheckedStore;
use crate::error::EntityStoreError;
use crate::forwarding::{MessageForwarder, ROUND_LINKS_MAX};
use crate::proto::{Input, host};
use crate::rows::outbox::{self, MessageLink, OUTBOX};
use crate::runtime::EntityRuntime;
use crate::runtime::condition::HostOperation;
use crate::store::EntityStore;
use crate::store::scan::RowScan;
use crate::store::servers::{StoreServerId, StoreServers};

const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Number of rows in a page of a sweep, which needs only one of each link.
const SWEEP_PAGE_ROWS: usize = 64;

/// Links that have messages, and of which the task has not heard yet.
#[derive(Debug, Default)]
pub(super) struct NotedLinks {
    links: Mutex<BTreeSet<MessageLink>>,
    is_noted: Notify,
}

pub(super) struct OutboxTask {
    runtime: EntityRuntime,
    inbox: InputQueue<Input>,
    store: CheckedStore,
    forwarder: MessageForwarder,
    noted: Arc<NotedLinks>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ServerPair {
    sender: StoreServerId,
    receiver: StoreServerId,
}

/// Links that wait for a round. Each is queued once, so the number of links limits the memory.
#[derive(Default)]
struct WaitingLinks {
    by_pair: BTreeMap<ServerPair, VecDeque<MessageLink>>,
    all: BTreeSet<MessageLink>,
    /// Pairs with a round in flight.
    busy: BTreeSet<ServerPair>,
}

impl NotedLinks {
    pub(super) fn add(&self, links: Vec<MessageLink>) {
        self.links.lock().extend(links);
        self.is_noted.notify_one();
    }

    /// Waits for the next note, and removes all links. This is cancel safe.
    async fn take(&self) -> Vec<MessageLink> {
        self.is_noted.notified().await;
        std::mem::take(&mut *self.links.lock()).into_iter().collect()
    }
}

impl OutboxTask {
    pub(super) fn new(
        runtime: EntityRuntime,
        inbox: InputQueue<Input>,
        store: CheckedStore,
        noted: Arc<NotedLinks>,
    ) -> Self {
        let forwarder = MessageForwarder::default();
        #[cfg(test)]
        let forwarder = forwarder.with_bug(*runtime.0.bug.lock());
        Self { runtime, inbox, store, forwarder, noted }
    }

    /// Never returns.
    pub(super) async fn run(self) {
        tokio::select! {
            biased;
            () = self.run_rounds() => {}
            () = self.run_sweeps() => {}
        }
    }

    async fn run_rounds(&self) {
        let mut waiting = WaitingLinks::default();
        let mut rounds = FuturesUnordered::new();
        loop {
            let links = tokio::select! {
                biased;
                Some((pair, unfinished)) = rounds.next() => {
                    waiting.busy.remove(&pair);
                    unfinished
                }
                links = self.noted.take() => links,
            };

            let Some(store) = self.store.get() else { continue };
            waiting.insert(&store.servers().unwrap_or_default(), links);
            while let Some((pair, links)) = waiting.begin_round() {
                let store = Arc::clone(&store);
                rounds.push(async move { (pair, self.run_round(&*store, links).await) });
            }
        }
    }

    /// Runs a round, and returns the links that need another one at once. After a failure, a sweep finds the links again.
    async fn run_round(
        &self,
        store: &dyn EntityStore,
        links: Vec<MessageLink>,
    ) -> Vec<MessageLink> {
        let notify = |receivers| {
            self.inbox.push_unbounded(Input::Host(host::Input::Forwarded(receivers)));
        };
        let has_old_epoch = self.forwarder.has_session(&links);
        let result = self.forwarder.forward(store, &links, &notify).await;

        let failure = result.as_ref().err().filter(|error| error.is_failure());
        self.runtime.record(HostOperation::Forward, failure);
        match result {
            Ok(unfinished) => unfinished,
            Err(EntityStoreError::Moved) => links,
            // If a new epoch is fenced, another node forwards these links right now.
            Err(EntityStoreError::Fenced) if has_old_epoch => links,
            Err(_) => Vec::new(),
        }
    }

    async fn run_sweeps(&self) {
        loop {
            if let Some(store) = self.store.get()
                && let Some(servers) = store.servers()
            {
                // The next sweep makes up for one that fails.
                drop(self.sweep(&*store, &servers).await);
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }

    async fn sweep(
        &self,
        store: &dyn EntityStore,
        servers: &StoreServers,
    ) -> Result<(), EntityStoreError> {
        let working = servers.working();
        let mut scan = RowScan::of_prefix(store, OUTBOX).page_rows(SWEEP_PAGE_ROWS).available();
        while let Some(page) = scan.next_page().await? {
            let mut links: Vec<_> =
                page.rows.iter().filter_map(|(key, _)| MessageLink::of_key(key)).collect();

            // The messages to a server that is down can be many.
            match links.last() {
                Some(last) if working.contains(last.receiver) => scan.skip_prefix(&last.messages()),
                Some(last) => scan.skip_prefix(&outbox::to_partition(last.receiver)),
                None => {}
            }

            links.retain(|link| self.is_responsible(link));
            self.noted.add(links);
        }
        Ok(())
    }

    /// Returns true unless another node has the shard of the senders.
    fn is_responsible(&self, link: &MessageLink) -> bool {
        let Ok(table) = self.runtime.0.directory.view() else { return false };
        table.assignment(&link.sender).is_none_or(|owner| owner.node == self.runtime.0.parts.node)
    }
}

impl WaitingLinks {
    /// Queues some links. Those with a server that is down wait for a sweep.
    fn insert(&mut self, servers: &StoreServers, links: Vec<MessageLink>) {
        let working = |partition| servers.of(partition).filter(|it| it.failure.is_none());
        for link in links {
            if let Some(sender) = working(link.sender.number)
                && let Some(receiver) = working(link.receiver)
                && self.all.insert(link.clone())
            {
                let pair = ServerPair { sender: sender.id, receiver: receiver.id };
                self.by_pair.entry(pair).or_default().push_back(link);
            }
        }
    }

    /// Removes the first links of a pair that has no round.
    fn begin_round(&mut self) -> Option<(ServerPair, Vec<MessageLink>)> {
        let (&pair, waiting) =
            self.by_pair.iter_mut().find(|(pair, _)| !self.busy.contains(pair))?;
        let links: Vec<_> = waiting.drain(..waiting.len().min(ROUND_LINKS_MAX)).collect();
        if waiting.is_empty() {
            self.by_pair.remove(&pair);
        }

        for link in &links {
            self.all.remove(link);
        }
        self.busy.insert(pair);
        Some((pair, links))
    }
}
