//! Periodic check whether this host can use the store of the entities, and decode their states.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock, format_duration};
use macula_core::driver::InputQueue;
use parking_lot::Mutex;
use tokio::time::{sleep, sleep_until};

use crate::error::Error;
use crate::kind::KindRuntime;
use crate::kind::sample::StateSample;
use crate::labels::deploys::withdraw_changed_in;
use crate::proto::placement::{self, SampledKinds};
use crate::proto::{Input, host};
use crate::rows;
use crate::runtime::EntityRuntime;
use crate::runtime::condition::HostOperation;
use crate::store::EntityStore;
use crate::store::servers::{PartitionSet, StoreServers};
use crate::wire::StoreMarker;

/// Number of times that a request to the store and its response wait for a thread.
const WAITS: u32 = 4;

/// Time after which a repeated check of the embedded store passes without its read. That read times out later.
const EMBEDDED_READ_WAIT: Duration = Duration::from_secs(2);

/// Store that has last passed its check, with its marker.
#[derive(Clone, Default)]
pub(super) struct CheckedStore(Arc<Mutex<Option<MarkedStore>>>);

struct MarkedStore {
    marker: StoreMarker,
    store: Arc<dyn EntityStore>,
}

pub(super) struct StoreCheck {
    pub(super) runtime: EntityRuntime,
    pub(super) inbox: InputQueue<Input>,
    pub(super) store: CheckedStore,
}

impl CheckedStore {
    pub(super) fn get(&self) -> Option<Arc<dyn EntityStore>> {
        self.0.lock().as_ref().map(|checked| Arc::clone(&checked.store))
    }

    fn with_marker(&self, marker: &StoreMarker) -> Option<Arc<dyn EntityStore>> {
        let checked = self.0.lock();
        checked.as_ref().filter(|it| it.marker == *marker).map(|it| Arc::clone(&it.store))
    }

    /// Sets the store, and returns the earlier one.
    fn replace(
        &self,
        marker: StoreMarker,
        store: Arc<dyn EntityStore>,
    ) -> Option<Arc<dyn EntityStore>> {
        self.0.lock().replace(MarkedStore { marker, store }).map(|earlier| earlier.store)
    }
}

/// Tells the host about the servers of its store, and notes those that are down as a finding.
pub(super) fn report_servers(
    runtime: &EntityRuntime,
    inbox: &InputQueue<Input>,
    servers: Option<Arc<StoreServers>>,
) {
    runtime.record(HostOperation::Servers, servers.as_ref().and_then(|servers| servers.problem()));
    inbox.push_unbounded(Input::Host(host::Input::Servers(servers)));
}

impl StoreCheck {
    /// Checks the store of a marker, or chooses a store for a cluster without one.
    pub(super) async fn run(&self, marker: Option<&StoreMarker>) -> Result<SampledKinds, String> {
        let result = self.check(marker).await;
        if matches!(result, Err(Error::Conflict(_))) {
            self.inbox.push_unbounded(Input::Placement(placement::Input::StoreLost));
        }
        let result = result.map_err(|error| error.to_string());
        self.runtime.record(HostOperation::Check, result.as_ref().err());
        result
    }

    async fn check(&self, marker: Option<&StoreMarker>) -> Result<SampledKinds, Error> {
        let parts = &self.runtime.0.parts;
        let kinds = self.runtime.0.kinds.read().clone();
        let mut sampled = SampledKinds::new();
        let Some(marker) = marker else {
            parts.stores.choose(&parts.kv.for_new_user(), kinds.keys().next()).await?;
            return Ok(sampled);
        };

        let store = match self.store.with_marker(marker) {
            Some(earlier) if earlier.servers().is_some() => {
                self.reopen_spread(marker, earlier).await?
            }
            _ => self.open(marker, &kinds).await?,
        };
        // Other hosts may reach the servers, so the shards should move to them.
        if let Some(servers) = store.servers().filter(|it| it.working() == PartitionSet::EMPTY) {
            return Err(Error::Unavailable(servers.problem().unwrap_or_default()));
        }

        for (kind, hosted) in &kinds {
            sampled.insert(Arc::clone(kind), self.sample(&*store, kind, hosted).await?);
        }

        self.note_hazard(store.hazard());
        self.adopt(marker, store);
        Ok(sampled)
    }

    /// Opens a store, and reports it if it is silent.
    async fn open(
        &self,
        marker: &StoreMarker,
        kinds: &BTreeMap<Arc<str>, Arc<KindRuntime>>,
    ) -> Result<Arc<dyn EntityStore>, Error> {
        let parts = &self.runtime.0.parts;
        let mut open = std::pin::pin!(async {
            let store = parts.stores.open_marked(marker).await?;
            // One of several servers may be down, and the check has to pass without it.
            if store.servers().is_some() {
                return Ok(store);
            }

            // Access rules may keep this node from the rows.
            for kind in kinds.keys() {
                let began = TokioClock.now();
                self.runtime.0.condition.lock().note_response(began);
                store.get(rows::states(kind)).await?;
                let took = TokioClock.now().saturating_duration_since(began);
                self.runtime.0.condition.lock().note_check(took, parts.config.lease_ttl);
            }
            Ok::<_, Error>(store)
        });
        // The embedded store has no id.
        let is_embedded = marker.id.is_empty();
        let has_worked = self.has_worked();
        tokio::select! {
            biased;
            store = &mut open => store,
            () = self.report_silence(), if !is_embedded => open.await,
            // If the embedded store is silent, the lease ends. A read that only waits behind other calls is no reason to give up
            // the shards.
            () = sleep(EMBEDDED_READ_WAIT), if is_embedded && has_worked => parts.stores.open_marked(marker).await,
        }
    }

    /// Opens a store with several servers again. Such a store finds its silent servers itself, and commits need no coordinator.
    async fn reopen_spread(
        &self,
        marker: &StoreMarker,
        earlier: Arc<dyn EntityStore>,
    ) -> Result<Arc<dyn EntityStore>, Error> {
        let has_worked = self.has_worked();
        let opened = self.runtime.0.parts.stores.open_marked(marker).await;
        let lacks_coordinator =
            earlier.servers().is_some_and(|it| it.coordinator_failure.is_some());
        match opened {
            Err(Error::Unavailable(_)) if has_worked && lacks_coordinator => Ok(earlier),
            opened => opened,
        }
    }

    /// Makes a store that has passed its check the one that the host uses.
    fn adopt(&self, marker: &StoreMarker, store: Arc<dyn EntityStore>) {
        let is_partitioned = store.is_partitioned();
        let servers = store.servers();
        let earlier = self.store.replace(marker.clone(), store);

        // A host begins with one server and without partitions, so the checks of the usual stores need not wake it.
        if is_partitioned || earlier.as_ref().is_some_and(|earlier| earlier.is_partitioned()) {
            self.inbox.push_unbounded(Input::Host(host::Input::Partitioned(is_partitioned)));
        }
        if servers.is_some() || earlier.is_some_and(|earlier| earlier.servers().is_some()) {
            report_servers(&self.runtime, &self.inbox, servers);
        }
    }

    /// Returns true if the last check has passed.
    fn has_worked(&self) -> bool {
        let has_failed = self.runtime.0.condition.lock().failure_of(HostOperation::Check).is_some();
        !has_failed && self.store.get().is_some()
    }

    fn note_hazard(&self, hazard: Option<String>) {
        let mut noted = self.runtime.0.store_hazard.lock();
        if let Some(why) = &hazard
            && *noted != hazard
        {
            tracing::warn!(%why, "the entity store can lose acknowledged commits: run `macula doctor`");
        }
        *noted = hazard;
    }

    /// Tells the placement when a store that has worked responds to nothing. A store that is only busy still responds.
    async fn report_silence(&self) {
        let condition = &self.runtime.0.condition;
        let ttl = self.runtime.0.parts.config.lease_ttl;
        condition.lock().note_request(TokioClock.now());
        sleep_past_stall(TokioClock.now() + ttl / 2, ttl).await;

        if !self.has_worked() {
            return;
        }

        let limit = condition.lock().silence_max(ttl);
        // Each success of an operation of the store moves this time ahead.
        let silent_from = || condition.lock().silent_since.map(|at| at + limit);
        while let Some(at) = silent_from().filter(|at| *at > TokioClock.now()) {
            sleep_past_stall(at, ttl).await;
        }

        let reason = format!("the entity store has not responded for {}", format_duration(limit));
        self.runtime.record(HostOperation::Check, Some(&reason));
        self.inbox.push_unbounded(Input::Placement(placement::Input::StoreSilent(reason)));
    }

    /// Returns the reason if the program cannot decode the states of a kind. A kind that has passed is not read again.
    async fn sample(
        &self,
        store: &dyn EntityStore,
        kind: &Arc<str>,
        hosted: &KindRuntime,
    ) -> Result<Option<String>, Error> {
        if hosted.options.is_volatile {
            return Ok(None);
        }

        let condition = &self.runtime.0.condition;
        let now = TokioClock.now();
        let earlier = condition.lock().samples.get(kind).cloned();
        let percent_max = self.runtime.0.parts.config.undecodable_percent_max;
        let sample = match earlier.filter(|earlier| earlier.is_current(now)) {
            Some(earlier) => earlier,
            None => {
                let sample = StateSample::take(now, store, kind, hosted, percent_max).await?;
                // Searches rely on this as soon as the host offers its work.
                if !sample.has_failed() {
                    Box::pin(withdraw_changed_in(&self.runtime, store, kind)).await?;
                }
                sample
            }
        };

        let is_first = condition.lock().samples.insert(Arc::clone(kind), sample.clone()).is_none();
        if is_first && sample.undecodable > 0 {
            tracing::warn!(why = %sample.details(kind), "calls of some entities would fail on this node");
        }
        if is_first {
            for reason in &sample.damaged {
                tracing::warn!(why = %reason, "found an entity that cannot be read");
            }
        }
        Ok(sample.has_failed().then(|| sample.summary(kind)))
    }
}

/// Sleeps until a time. A task that wakes late sleeps on, because responses may wait in the queues of this process.
async fn sleep_past_stall(at: Instant, extra_max: Duration) {
    sleep_until(at.into()).await;
    let lateness = TokioClock.now().saturating_duration_since(at);
    sleep(extra_max.min(lateness * WAITS)).await;
}

#[cfg(test)]
mod tests {
    use macula_core::driver::InputQueue;

    use super::{CheckedStore, StoreCheck};
    use crate::harness::ClusterSetup;
    use crate::runtime::condition::HostOperation;
    use crate::tests::cluster::AccountCluster;

    #[tokio::test(start_paused = true)]
    async fn silent_embedded_store_passes_a_check_only_if_it_has_passed_the_last_one() {
        let setup = ClusterSetup { is_embedded: true, ..ClusterSetup::default() };
        let cluster = AccountCluster::start(1, setup).await;
        let runtime = cluster.hosts[&11].runtime.clone();
        let (marker, _) = runtime.read_table().await.unwrap().marker.unwrap();
        let check =
            StoreCheck { runtime, inbox: InputQueue::new(1), store: CheckedStore::default() };
        check.run(Some(&marker)).await.unwrap();

        cluster.world.cut(11);
        check.run(Some(&marker)).await.unwrap();

        check.runtime.record(HostOperation::Check, Some("the read is refused"));
        check.run(Some(&marker)).await.unwrap_err();
    }
}
