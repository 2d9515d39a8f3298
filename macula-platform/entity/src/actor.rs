//! Actor that hosts the entities of a node: it does the IO of the [machines](super::proto).

mod commit_metrics;
mod handler;
mod lease_renewer;
mod outbox_task;
mod placement_client;
mod reports;
mod shard_log;
mod store_check;
mod worker;

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::{Effects, InputQueue, MachineActor, MachineParts};
use macula_core::identity::NodeId;
use macula_core::metrics::gauge_value;
use macula_core::path::InvalidId;
use macula_core::stopping::{DrainHold, DrainSignal};
use macula_core::supervision::{ChildSpec, Shutdown, SupervisorHandle, Worker};
use macula_platform_store::kv::command::Revision;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::address::{EntityAddress, SYSTEM_KIND, check_kind};
use crate::config::KindOptions;
use crate::error::{EntityStoreError, Error};
use crate::forwarding::{SettledMessages, settle};
use crate::kind::KindRuntime;
use crate::labels::check::LabelChecker;
use crate::labels::deploys::withdraw_changed_labels;
use crate::limits::HOST_INPUTS_MAX;
use crate::metrics::{ACTIVE, FAILING, SHARDS};
use crate::operator::deletion::absent_keepers::PlannedAnswers;
use crate::placement::directory::{TableView, owner_in};
use crate::proto::host::{self, KindReport, ShardHost};
use crate::proto::placement::{self, ShardPlacement};
use crate::proto::{EntityNode, Input, Output};
use crate::rows::outbox::{self, MessageLink};
use crate::rows::projection::ProjectionKeys;
use crate::rows::{self, usage};
use crate::runtime::EntityRuntime;
use crate::runtime::condition::HostOperation;
use crate::service;
use crate::store::scan::RowScan;
use crate::store::servers::StoreServerId;
use crate::store::{EntityStore, StoreCommit};
use crate::turn::EntityBehavior;
use crate::wire::{Request, Response, StoreMarker};
use commit_metrics::CommitMetrics;
use handler::{EntityActor, GivenTurn};
use lease_renewer::HostLeaseRenewer;
use outbox_task::{NotedLinks, OutboxTask};
use placement_client::PlacementClient;
use reports::ActorReports;
use shard_log::ShardLog;
use store_check::{CheckedStore, StoreCheck, report_servers};
use worker::EntityWorker;

/// Id of the host in its supervisor.
pub const HOST_ID: &str = "entities";

/// Time in which the host finishes running requests and gives up its lease.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit of a notification. A sweep finds the messages of one that is lost.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the worker that owns shards for this node. Its `version` tells new hosts from old ones in a deploy.
///
/// # Errors
///
/// Never: [`HOST_ID`] is an id.
pub fn host_worker(runtime: &EntityRuntime, version: String) -> Result<ChildSpec, InvalidId> {
    runtime.0.trials.set_version(&version);

    let runtime = runtime.clone();
    let worker = Worker::new(HOST_ID, move || {
        let parts = &runtime.0.parts;
        let mut host = ShardHost::new(parts.config, read_clocks(), parts.client);
        let node = runtime.clone();
        host.keeper_notes.finder =
            Some(Box::new(move |entity, notes| node.further_keepers(entity, notes)));
        #[cfg(any(test, feature = "harness"))]
        let host = host.checked(runtime.0.violation.lock().clone());
        let mut placement = ShardPlacement::new(parts.node, version.clone(), parts.config);
        placement.process = Some(parts.client);
        let node = EntityNode { placement, host };
        #[cfg(test)]
        let node = node.with_bug(*runtime.0.bug.lock());

        let inbox = InputQueue::new(HOST_INPUTS_MAX);
        let effects = HostEffects::new(runtime.clone(), &inbox, &node.placement);
        (MachineActor::default(), MachineParts::new(node, effects, TokioClock, inbox))
    });
    Ok(worker?.shutdown(Shutdown::Timeout(SHUTDOWN_TIMEOUT)).into())
}

/// Checks whether this node can begin to host a kind.
///
/// # Errors
///
/// [`Error::Invalid`] for an invalid or reserved name.
pub fn check_hostable(kind: &str) -> Result<(), Error> {
    if [HOST_ID, SYSTEM_KIND].contains(&kind) {
        return Err(Error::Invalid(format!("the kind {kind:?} is reserved")));
    }
    check_kind(kind)
}

/// Hosts a kind, whose actors run below a dynamic supervisor. Once that is gone, the kind's shards move on.
///
/// Returns the worker that checks the labels of the kind, if there are any. The caller has to start that worker.
#[must_use]
pub fn host_kind(
    runtime: &EntityRuntime,
    kind: &str,
    options: KindOptions,
    behavior: Arc<dyn EntityBehavior>,
    supervisor: SupervisorHandle,
) -> Option<ChildSpec> {
    // Only code of the program can end the process, so a node that hosts none needs no file.
    if kind != SYSTEM_KIND {
        runtime.0.trials.open();
    }

    let trials = Arc::clone(&runtime.0.trials);
    let hosted = Arc::new(KindRuntime::new(kind, options, behavior, supervisor, trials));

    // The lock orders this with the start of the host.
    let mut kinds = runtime.0.kinds.write();
    kinds.insert(kind.into(), Arc::clone(&hosted));
    kind_inputs(kind.into(), &hosted).into_iter().for_each(|input| runtime.send_to_host(input));
    drop(kinds);

    // The checker outlasts a removed kind, and must not keep its series.
    let hosted = Arc::new(hosted.without_series());
    LabelChecker { runtime: runtime.clone(), kind: kind.to_owned(), hosted }.into_worker()
}

/// Returns the monotonic time, and the wall clock just before it.
fn read_clocks() -> (Instant, Duration) {
    let since_epoch = TokioClock.since_epoch();
    (TokioClock.now(), since_epoch)
}

/// Returns the inputs that make the host serve a kind.
fn kind_inputs(kind: Arc<str>, hosted: &KindRuntime) -> [Input; 3] {
    let settings = host::KindSettings {
        options: hosted.options,
        backoff: hosted.behavior.backoff(),
        has_labels: !hosted.behavior.label_names().is_empty(),
    };
    let running = hosted.behavior.projections().into_iter().filter(|it| it.handler.is_some());
    let keys = running.map(|projection| ProjectionKeys::new(&kind, &projection.name)).collect();
    let projections = Input::Host(host::Input::Projections(Arc::clone(&kind), keys));

    // The host has to know the kind before the placement opens a shard of it.
    let host = Input::Host(host::Input::Kind(Arc::clone(&kind), settings));
    [projections, host, Input::Placement(placement::Input::Kind { kind, is_hosted: true })]
}

/// Tells the placement when a drain begins, and when it is cancelled.
async fn forward_drains(drain: DrainSignal, inbox: InputQueue<Input>) {
    loop {
        drain.begun().await;
        inbox.push_unbounded(Input::Placement(placement::Input::Drain(true)));
        drain.cancelled().await;
        inbox.push_unbounded(Input::Placement(placement::Input::Drain(false)));
    }
}

/// Gives the placement the current table, and each later one.
async fn forward_tables(
    mut view: watch::Receiver<TableView>,
    runtime: EntityRuntime,
    inbox: InputQueue<Input>,
) {
    view.mark_changed();
    while view.changed().await.is_ok() {
        let table = view.borrow_and_update().clone();
        match table {
            Ok(table) => inbox.push_unbounded(Input::Placement(placement::Input::Table(table))),
            Err(Error::Forbidden(reason)) => runtime.record(HostOperation::Check, Some(reason)),
            Err(_) => {}
        }
    }
}

struct HostEffects {
    runtime: EntityRuntime,
    voters: PlacementClient,
    renewer: HostLeaseRenewer,
    shard_log: ShardLog,
    store: CheckedStore,
    /// Way to the task that forwards messages, once the host has had a store with several servers.
    outbox: Option<Arc<NotedLinks>>,
    /// The fixed hasher repeats the order in which the workers are dropped.
    workers: HashMap<u64, EntityWorker, BuildHasherDefault<DefaultHasher>>,
    reports: Arc<ActorReports>,
    commit_metrics: Arc<CommitMetrics>,
    answers: PlannedAnswers,
    drain_hold: Option<DrainHold>,
    inbox: InputQueue<Input>,
    tasks: JoinSet<()>,
    is_stopped: bool,
}

impl HostEffects {
    fn new(runtime: EntityRuntime, inbox: &InputQueue<Input>, placement: &ShardPlacement) -> Self {
        let shared = &runtime.0;

        // Under this lock, a kind is either in the map already, or `host_kind` will find the new inbox.
        let kinds = shared.kinds.read();
        *shared.host.write() = Some(inbox.clone());
        let inputs = kinds.iter().flat_map(|(kind, hosted)| kind_inputs(Arc::clone(kind), hosted));
        inputs.for_each(|input| inbox.push_unbounded(input));
        drop(kinds);

        let mut tasks = JoinSet::new();
        tasks.spawn(forward_drains(shared.parts.drain.clone(), inbox.clone()));
        tasks.spawn(forward_tables(shared.directory.subscribe(), runtime.clone(), inbox.clone()));

        let voters = PlacementClient::new(runtime.clone());
        Self {
            renewer: HostLeaseRenewer::new(voters.clone(), inbox.clone(), placement),
            voters,
            runtime,
            shard_log: ShardLog::default(),
            store: CheckedStore::default(),
            outbox: None,
            workers: HashMap::default(),
            reports: Arc::new(ActorReports::new(inbox.clone(), Arc::clone(&placement.stalls))),
            commit_metrics: Arc::new(CommitMetrics::new()),
            answers: PlannedAnswers::default(),
            drain_hold: None,
            inbox: inbox.clone(),
            tasks,
            is_stopped: false,
        }
    }

    /// Runs a task whose result is an input.
    fn spawn(&mut self, work: impl Future<Output = Input> + Send + 'static) {
        // The set keeps each finished task until it is joined.
        while self.tasks.try_join_next().is_some() {}
        let inbox = self.inbox.clone();
        self.tasks.spawn(async move { inbox.push_unbounded(work.await) });
    }

    fn spawn_for_placement(
        &mut self,
        work: impl Future<Output = placement::Input> + Send + 'static,
    ) {
        self.spawn(async move { Input::Placement(work.await) });
    }

    /// Runs an operation of the store, and gives its result to the host.
    fn use_store<T, F: Future<Output = Result<T, EntityStoreError>> + Send>(
        &mut self,
        operation: impl FnOnce(Arc<dyn EntityStore>) -> F + Send + 'static,
        input: impl FnOnce(Result<T, EntityStoreError>) -> host::Input + Send + 'static,
    ) {
        let runtime = self.runtime.clone();
        let inbox = self.inbox.clone();
        let store = self.store.get();
        runtime.0.condition.lock().note_request(TokioClock.now());
        self.spawn(async move {
            let result = match &store {
                Some(store) => operation(Arc::clone(store)).await,
                None => Err(EntityStoreError::Failed("it is not open".to_owned())),
            };

            // The operation may have found that a server is down, or that partitions have moved.
            if result.is_err()
                && let Some(servers) = store.and_then(|store| store.servers())
            {
                report_servers(&runtime, &inbox, Some(servers));
            }

            let failure = result.as_ref().err().filter(|error| error.is_failure()).cloned();
            let input = input(result);
            let operation = match input {
                host::Input::Acquired(..) => HostOperation::Acquire,
                host::Input::Committed(..) => HostOperation::Commit,
                _ => HostOperation::Read,
            };
            runtime.record(operation, failure);
            Input::Host(input)
        });
    }

    fn apply_placement(&mut self, output: placement::Output) {
        let voters = self.voters.clone();
        // The requests for the lease are periodic, so they also pace this work.
        if matches!(output, placement::Output::Grant(_) | placement::Output::Renew(_)) {
            self.observe_node();
            self.runtime.0.batches.expire(TokioClock.now());
            self.runtime.0.missed.lock().expire(TokioClock.now());
        }

        match output {
            placement::Output::Grant(ttl) => self.renewer.grant(ttl),
            placement::Output::Renew(lease) => self.renewer.renew(lease),
            placement::Output::Revoke(lease) => {
                self.renewer.stop();
                self.spawn_for_placement(voters.revoke(lease));
            }
            placement::Output::RevokeLapsed(lease) => {
                self.tasks.spawn(async move { drop(voters.revoke(lease).await) });
            }
            placement::Output::Lapsed => {
                tracing::warn!(
                    "the entities of this node have stopped, because their lease was not renewed in time"
                );
            }
            placement::Output::Txn(txn) => self.spawn_for_placement(voters.txn(txn)),
            placement::Output::Joined(kind) => {
                self.runtime.0.condition.lock().joined.insert(kind);
            }
            placement::Output::CheckStore(marker) => self.check_store(marker),
            placement::Output::RefreshTable => self.runtime.0.directory.refresh(),
            placement::Output::DelayDrain(delays) => {
                self.drain_hold =
                    delays.then(|| self.runtime.0.parts.drain.hold("shards of entities"));
            }
            placement::Output::Stopped => self.is_stopped = true,
        }
    }

    /// Tells the machines what changes without an event: the wall clock, and the supervisors of the kinds.
    fn observe_node(&self) {
        let (at, since_epoch) = read_clocks();
        self.inbox.push_unbounded(Input::Host(host::Input::Clock(at, since_epoch)));
        for (kind, hosted) in self.runtime.0.kinds.read().iter() {
            let input = placement::Input::Kind {
                kind: Arc::clone(kind),
                is_hosted: hosted.has_supervisor(),
            };
            self.inbox.push_unbounded(Input::Placement(input));
        }
    }

    fn check_store(&mut self, marker: Option<(StoreMarker, Revision)>) {
        let check = StoreCheck {
            runtime: self.runtime.clone(),
            inbox: self.inbox.clone(),
            store: self.store.clone(),
        };
        self.spawn_for_placement(async move {
            let (marker, revision) = marker.unzip();
            placement::Input::StoreChecked {
                marker: revision,
                result: check.run(marker.as_ref()).await,
            }
        });
    }

    /// Returns the response to a call for a shard that this node does not own. Without a lease, no shard is moving.
    fn not_owner(&self) -> Response {
        let condition = self.runtime.0.condition.lock();
        let node = self.runtime.0.parts.node;
        condition.failure_of(HostOperation::Lease).map_or(Response::NotOwner, |cause| {
            Response::Retry {
                reason: format!("its owner {} has no lease: {cause}", node.short()),
                may_have_run: false,
            }
        })
    }

    fn apply_host(&mut self, output: host::Output) {
        match output {
            host::Output::Respond(responder, response) => responder.0(response),
            host::Output::Acquire(server, fences) => self.acquire(server, fences),
            host::Output::Load(id) => {
                let key = rows::state(&id.address);
                self.use_store(
                    |store| async move { store.get(key).await },
                    |row| host::Input::Loaded(id, row),
                );
            }
            host::Output::Range { purpose, from, to, rows_max } => {
                self.read_page(purpose, from..to, rows_max);
            }
            host::Output::Commit(number, commit) => self.commit(number, commit),
            host::Output::Measure(tenant) => {
                let kinds = self.runtime.readable_kinds();
                let name = tenant.clone();
                self.use_store(
                    |store| async move { usage::measure(&*store, kinds, &name).await },
                    |len| host::Input::Measured(tenant, len),
                );
            }
            host::Output::StartActor(id) => self.start_actor(id),
            host::Output::Run(number, mut turn) => {
                if let Some(rows) = &mut turn.rows {
                    Arc::make_mut(rows).store = self.store.get();
                }
                if let Some(worker) = self.workers.get(&number) {
                    worker.run(GivenTurn { turn, report: self.reports.open_turn() });
                }
            }
            host::Output::StopActor(number) => drop(self.workers.remove(&number)),
            host::Output::Notify(receivers) => self.notify(receivers),
            host::Output::Forward(links) => self.forward(links),
            host::Output::Changed((node, all)) => self.send_changes(node, all),
            host::Output::Publish(topic, body) => {
                self.runtime.0.parts.publisher.publish(&topic, body);
            }
            host::Output::NoteKeeper(key) => {
                // The host repeats a note that the table does not show.
                let kv = self.runtime.0.parts.kv.for_new_user();
                self.tasks.spawn(async move { drop(kv.put(key, "").await) });
            }
            host::Output::Problem(entity, reason) => {
                tracing::warn!(%entity, why = %reason, "an entity fails");
            }
            host::Output::Interrupted(entity, reason) => {
                tracing::warn!(%entity, why = %reason, "work of an entity was interrupted");
            }
            host::Output::Report(report) => self.record(report),
        }
    }

    fn start_actor(&mut self, id: host::ActivationId) {
        let Some(kind) = self.runtime.0.kinds.read().get(id.address.kind()).cloned() else {
            return;
        };

        let number = id.number;
        let host = Arc::clone(&self.reports);
        let actor = EntityActor { id, kind, host, runtime: self.runtime.clone() };
        if let Some(worker) = EntityWorker::start(actor) {
            self.workers.insert(number, worker);
        }
    }

    fn read_page(&mut self, purpose: host::RangePurpose, keys: Range<String>, rows_max: usize) {
        if matches!(purpose, host::RangePurpose::Upkeep(..)) {
            let is_wide = self.store.get().is_some_and(|it| it.takes_wide_commits());
            self.inbox.push_unbounded(Input::Host(host::Input::WideCommits(is_wide)));
        }

        let inbox = match &purpose {
            host::RangePurpose::Inbox(id, read) => Some((id.address.clone(), *read)),
            _ => None,
        };
        let is_sweep = matches!(purpose, host::RangePurpose::Inboxes(_));
        let read = move |store: Arc<dyn EntityStore>| async move {
            let awaited = inbox.as_ref().and_then(|(to, read)| match read {
                host::InboxRead::Usual => None,
                host::InboxRead::BeforeLateTimer => Some(SettledMessages::AvailableTo(to)),
                host::InboxRead::OfClosedEntity => Some(SettledMessages::To(to)),
            });
            if let Some(awaited) = awaited {
                Box::pin(settle(&*store, awaited)).await?;
            }

            if is_sweep {
                let scan = RowScan::between(&*store, keys.start, keys.end).page_rows(rows_max);
                return Box::pin(scan.available().first_page()).await;
            }
            store.range(keys.start, keys.end, rows_max).await
        };
        self.use_store(read, |page| host::Input::Range(purpose, page));
    }

    fn commit(&mut self, number: u64, commit: StoreCommit) {
        let has_keeper = commit.fences.iter().any(|(fence, _)| fence.starts_with(SYSTEM_KIND));
        let counting = has_keeper.then(|| self.runtime.clone());
        let time_min_ms = self.runtime.0.commit_time_min_ms.load(Ordering::Relaxed);
        let metrics = Arc::clone(&self.commit_metrics);
        self.use_store(
            move |store| measured_commit(store, commit, time_min_ms, metrics),
            move |done| {
                if let Some(runtime) = counting {
                    runtime.0.keeper_writes.fetch_add(1, Ordering::Release);
                }
                host::Input::Committed(number, done)
            },
        );
    }

    fn acquire(&mut self, server: StoreServerId, fences: Vec<String>) {
        // The earlier owners of these shards may have left messages, which the sweeps of that task find.
        if self.store.get().is_some_and(|store| store.servers().is_some()) {
            self.forward(Vec::new());
        }

        let runtime = self.runtime.clone();
        self.use_store(
            |store| async move {
                withdraw_changed_labels(&runtime, &*store, &fences).await?;
                let epoch = store.acquire(fences).await;
                // An earlier owner could write until now.
                runtime.0.keeper_writes.fetch_add(1, Ordering::Release);
                epoch
            },
            move |epoch| host::Input::Acquired(server, epoch),
        );
    }

    /// Gives some links to the task that forwards messages, and starts that task if necessary.
    fn forward(&mut self, links: Vec<MessageLink>) {
        let outbox = self.outbox.get_or_insert_with(|| {
            let noted = Arc::<NotedLinks>::default();
            let task = OutboxTask::new(
                self.runtime.clone(),
                self.inbox.clone(),
                self.store.clone(),
                Arc::clone(&noted),
            );
            self.tasks.spawn(task.run());
            noted
        });
        outbox.add(links);
    }

    fn notify(&mut self, receivers: Vec<EntityAddress>) {
        let view = self.runtime.0.directory.view();
        let mut by_owner = BTreeMap::<_, Vec<_>>::new();
        for receiver in receivers {
            if let Ok(owner) = owner_in(&view, &receiver) {
                by_owner.entry(owner.node).or_default().push(receiver);
            } else if receiver.is_keeper()
                && let Some(answer) = self.answers.plan(&self.runtime, receiver)
            {
                self.tasks.spawn(answer);
            }
        }

        for (owner, receivers) in by_owner {
            self.send_notice(owner, Request::Notify(receivers));
        }
    }

    fn send_notice(&mut self, node: NodeId, notice: Request) {
        let runtime = self.runtime.clone();
        self.tasks.spawn(async move {
            drop(service::request(&runtime, node, notice, NOTIFY_TIMEOUT).await);
        });
    }

    /// Sends a notice to a follower, and keeps it if it may not have arrived.
    fn send_changes(&mut self, node: NodeId, changed: Vec<EntityAddress>) {
        let runtime = self.runtime.clone();
        self.tasks.spawn(async move {
            let notice = Request::Changed(changed.clone());
            let response = service::request(&runtime, node, notice, NOTIFY_TIMEOUT).await;
            if response != Response::Accepted {
                runtime.0.missed.lock().insert(TokioClock.now(), node, changed);
            }
        });
    }

    /// Records the gauges of a kind. A removed kind records zeros once, and then lets its series end.
    fn record_gauges(&self, report: &KindReport) {
        let hosted = self.runtime.0.kinds.read().get(&report.kind).cloned();
        if hosted.as_ref().is_some_and(|hosted| !hosted.has_series) {
            return;
        }

        for (name, value) in
            [(ACTIVE, report.active), (SHARDS, report.shards), (FAILING, report.problems.len())]
        {
            metrics::gauge!(name, "kind" => Arc::clone(&report.kind)).set(gauge_value(value));
        }

        if report.shards == 0 && hosted.is_some_and(|hosted| hosted.is_removed()) {
            // The program may have spawned the kind again since the look above.
            let mut kinds = self.runtime.0.kinds.write();
            if let Some(hosted) = kinds.get_mut(&report.kind).filter(|hosted| hosted.is_removed()) {
                *hosted = Arc::new(hosted.without_series());
            }
        }
    }

    fn record(&mut self, report: KindReport) {
        self.record_gauges(&report);
        self.shard_log.observe(TokioClock.now(), &report.kind, report.shards);

        let nearly_full = report.nearly_full.clone();
        let last = self.runtime.0.reports.lock().insert(Arc::clone(&report.kind), report);
        let logged = last.map(|last| last.nearly_full).unwrap_or_default();
        for (entity, len) in nearly_full {
            if !logged.contains_key(&entity) {
                tracing::warn!(
                    %entity,
                    len,
                    "an entity is near its limit of 1 MB: keep the parts that grow in an `EntityLog` or an `EntityMap`, and have at most 256 of those"
                );
            }
        }
    }
}

async fn measured_commit(
    store: Arc<dyn EntityStore>,
    commit: StoreCommit,
    time_min_ms: u64,
    metrics: Arc<CommitMetrics>,
) -> Result<(), EntityStoreError> {
    let began = TokioClock.now();
    let result = store.commit(outbox::divert(&*store, commit)).await;
    if time_min_ms > 0 {
        tokio::time::sleep_until((began + Duration::from_millis(time_min_ms)).into()).await;
    }
    metrics.record(TokioClock.now().saturating_duration_since(began), &result);
    result
}

impl Effects<EntityNode> for HostEffects {
    fn apply(&mut self, _now: Instant, output: Output, _inbox: &InputQueue<Input>) {
        match output {
            Output::Placement(output) => self.apply_placement(output),
            Output::Host(host::Output::Respond(responder, Response::NotOwner)) => {
                responder.0(self.not_owner());
            }
            Output::Host(output) => self.apply_host(output),
        }
    }

    fn shutdown_input(&mut self) -> Option<Input> {
        Some(Input::Placement(placement::Input::Stop))
    }

    fn finished(&self) -> bool {
        self.is_stopped
    }
}

impl Drop for HostEffects {
    fn drop(&mut self) {
        *self.runtime.0.host.write() = None;
        self.reports.close();

        let reports = std::mem::take(&mut *self.runtime.0.reports.lock());
        for kind in reports.into_keys() {
            self.record(KindReport {
                kind,
                active: 0,
                shards: 0,
                problems: Vec::new(),
                nearly_full: BTreeMap::new(),
            });
        }
    }
}
