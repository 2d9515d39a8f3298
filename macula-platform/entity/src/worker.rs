//! Actor of one entity, and the task that keeps it in its supervisor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock, format_duration};
use macula_core::supervision::{
    AdminError, Availability, ChildKey, ChildSpec, Handle, Shutdown, StartedChild,
    SupervisorHandle, Worker,
};
use macula_core::wire;
use macula_platform_store::kv::command::Revision;
use metrics::{Counter, Histogram};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::address::EntityAddress;
use super::batch::reports::ActorReports;
use super::config::KindOptions;
use super::error::Error;
use super::job::{
    CommitBarrier, EntityBehavior, EntityInstance, EntityTurn, TurnOutcome, labels_of,
    unchecked_labels,
};
use super::labels::value::{check_labels, valid_labels};
use super::metrics::{HANDLER_DURATION, REQUESTS};
use super::proto::host::{self, ActivationId, ActorEvent, CallResponder};
use super::trials::StateTrials;
use super::wire::RELABEL_REQUEST;

/// Shortest and longest delay before a request to the supervisor is repeated.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(500));

/// Number of failed starts in a row from which an entity counts as failing.
const START_FAILURES_MAX: u32 = 12;

tokio::task_local! {
    /// Job whose handler runs in this task.
    pub(super) static CALLER: CallingJob;
}

#[derive(Debug)]
pub(super) struct CallingJob {
    /// Entities that wait for the calls of this handler. The last one is its own.
    pub(super) chain: Vec<EntityAddress>,
    pub(super) deadline: Option<Instant>,
}

/// Results of a host's checks of the labels of one kind.
#[derive(Debug, Default)]
pub(super) struct LabelProgress {
    /// Revision of the last claim before the last complete check.
    pub(super) checked: Revision,
    /// Reason why the current check fails again and again.
    pub(super) problem: Option<String>,
}

/// Kind that this node hosts.
#[derive(Debug)]
pub(super) struct KindRuntime {
    pub(super) options: KindOptions,
    pub(super) behavior: Arc<dyn EntityBehavior>,
    pub(super) labels: Mutex<LabelProgress>,
    supervisor: SupervisorHandle,
    trials: Arc<StateTrials>,
    succeeded: Counter,
    failed: Counter,
    duration: Histogram,
}

impl KindRuntime {
    pub(super) fn new(
        kind: &str,
        options: KindOptions,
        behavior: Arc<dyn EntityBehavior>,
        supervisor: SupervisorHandle,
        trials: Arc<StateTrials>,
    ) -> Self {
        let counter =
            |outcome| metrics::counter!(REQUESTS, "kind" => kind.to_owned(), "outcome" => outcome);
        let duration = metrics::histogram!(HANDLER_DURATION, "kind" => kind.to_owned());
        Self {
            options,
            behavior,
            labels: Mutex::default(),
            supervisor,
            trials,
            succeeded: counter("ok"),
            failed: counter("failed"),
            duration,
        }
    }

    /// Fails if a stored state is set aside. Call this before the program reads the state.
    pub(super) fn admit_state(
        &self,
        address: &EntityAddress,
        state: Option<&Bytes>,
    ) -> Result<(), Error> {
        state.map_or(Ok(()), |state| self.trials.admit(&*self.behavior, address, state))
    }

    /// Returns false once the supervisor of the kind has ended for good.
    pub(super) fn has_supervisor(&self) -> bool {
        !matches!(self.supervisor.presence(), Availability::Down | Availability::Gone)
    }
}

#[derive(Debug, Clone)]
struct EntityActor {
    id: ActivationId,
    kind: Arc<KindRuntime>,
    host: Arc<ActorReports>,
}

struct EntityActorState {
    instance: Box<dyn EntityInstance>,
    barrier: CommitBarrier,
    /// True once the stored state was admitted. This process has decoded each later state before its commit.
    is_admitted: bool,
}

impl Actor for EntityActor {
    type Msg = Box<EntityTurn>;
    type State = EntityActorState;
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        (): (),
    ) -> Result<Self::State, ActorProcessingErr> {
        let actor = self.clone();
        let barrier = CommitBarrier(Some(Arc::new(move |committed| {
            let respond = |_| committed.send(()).unwrap_or_default();
            actor.report(ActorEvent::AwaitsCommit(CallResponder(Box::new(respond))));
        })));
        Ok(EntityActorState {
            instance: self.kind.behavior.instantiate(),
            barrier,
            is_admitted: false,
        })
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        mut job: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if !state.is_admitted
            && let Err(error) = self.kind.admit_state(&job.address, job.state.as_ref())
        {
            self.kind.failed.increment(1);
            self.report(ActorEvent::Finished(job.number, Err(error)));
            return Ok(());
        }
        state.is_admitted = true;

        job.barrier = state.barrier.clone();
        // Boxed, so that an idle entity has no memory for it.
        Box::pin(self.run(job, &mut *state.instance)).await
    }
}

impl EntityActor {
    async fn run(
        &self,
        mut job: Box<EntityTurn>,
        instance: &mut dyn EntityInstance,
    ) -> Result<(), ActorProcessingErr> {
        let (number, began, limit) =
            (job.number, TokioClock.now(), self.kind.options.handler_timeout);
        let mut chain = std::mem::take(&mut job.chain);
        chain.push(job.address.clone());
        let handler =
            CALLER.scope(CallingJob { chain, deadline: job.deadline }, self.outcome(job, instance));
        let Ok(result) = timeout(limit, handler).await else {
            return Err(
                format!("the handler has not finished within {}", format_duration(limit)).into()
            );
        };
        self.kind.duration.record(TokioClock.now().saturating_duration_since(began));
        if result.is_ok() { &self.kind.succeeded } else { &self.kind.failed }.increment(1);
        self.report(ActorEvent::Finished(number, result.map(Box::new)));
        Ok(())
    }

    /// Runs the handler of a job, and derives the labels of a new state.
    async fn outcome(
        &self,
        job: Box<EntityTurn>,
        instance: &mut dyn EntityInstance,
    ) -> Result<TurnOutcome, Error> {
        let (behavior, address, before) =
            (&*self.kind.behavior, &self.id.address, job.state.clone());
        let labels = |state| labels_of(behavior, address, state);
        if job.message.name == RELABEL_REQUEST {
            let (mut outcome, suspects) = (TurnOutcome::default(), wire::decode(&job.message.body));
            outcome.actions.suspect_labels = check_labels(suspects.unwrap_or_default())?;
            outcome.actions.labels = Some(labels(before)?);
            return Ok(outcome);
        }
        let mut outcome = instance.handle(*job).await?;
        if outcome.state.is_some() {
            outcome.actions.labels = Some(match labels(outcome.state.clone()) {
                // The state is older than its labels, so this request is not at fault. The check of the kind names the entity.
                Err(_) if labels(before).is_err() => valid_labels(
                    unchecked_labels(behavior, address, outcome.state.clone()).unwrap_or_default(),
                ),
                labels => labels?,
            });
        }
        Ok(outcome)
    }

    fn report(&self, event: ActorEvent) {
        self.host.push(host::Input::Actor(self.id.clone(), event));
    }

    /// Adds the actor to its supervisor. Returns its key, and the incarnation of the supervisor.
    async fn start(
        &self,
        spec: ChildSpec,
        stop: &mut oneshot::Receiver<()>,
    ) -> Option<(ChildKey, u64)> {
        let mut failures = 0;
        while stop.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
            let incarnation = self.kind.supervisor.incarnation();
            // The actor of the entity's last activation may still be there.
            let error = match self.kind.supervisor.start_child(spec.clone()).await {
                Ok(StartedChild::Running { key, .. }) => return Some((key, incarnation)),
                Ok(StartedChild::Ignored) => AdminError::Unavailable,
                Err(error) => error,
            };
            failures += 1;
            if failures == START_FAILURES_MAX {
                self.report(ActorEvent::StartFailed(error.to_string()));
            }
            sleep(exponential_delay(RETRY_DELAYS.0, RETRY_DELAYS.1, failures)).await;
        }
        None
    }

    /// Reports the starts and exits of the actor, until it is gone.
    async fn follow(&self, handle: &Handle<Box<EntityTurn>>) {
        let mut last = 0;
        while let Some(incarnation) = handle.wait_restarted(last).await {
            self.report(ActorEvent::Started);
            let reason = handle.wait_exit(incarnation).await;
            self.kind.failed.increment(1);
            self.report(ActorEvent::Exited(
                reason.map_or_else(|| "it was restarted".to_owned(), |reason| reason.to_string()),
            ));
            last = incarnation;
        }
        self.report(ActorEvent::Gone);
    }

    async fn terminate(&self, key: ChildKey, incarnation: u64) {
        let supervisor = &self.kind.supervisor;
        while supervisor.incarnation() == incarnation
            && supervisor.terminate_child(key).await == Err(AdminError::Busy)
        {
            sleep(RETRY_DELAYS.0).await;
        }
    }
}

/// Actor of an entity in memory. When this is dropped, the actor leaves its supervisor.
#[derive(Debug)]
pub(super) struct EntityWorker {
    handle: Handle<Box<EntityTurn>>,
    _stop: oneshot::Sender<()>,
}

impl EntityWorker {
    pub(super) fn start(
        id: ActivationId,
        kind: Arc<KindRuntime>,
        host: Arc<ActorReports>,
    ) -> Option<Self> {
        let (child, actor) = (id.address.child_id().ok()?, EntityActor { id, kind, host });
        let template = actor.clone();
        let worker =
            Worker::unnamed(move || (template.clone(), ())).id(child).shutdown(Shutdown::Brutal);
        let ((spec, handle), (_stop, mut stop)) = (worker.split(), oneshot::channel());
        let followed = handle.clone();
        tokio::spawn(async move {
            let Some((key, incarnation)) = Box::pin(actor.start(spec, &mut stop)).await else {
                return;
            };
            tokio::select! {
                biased;
                _ = stop => Box::pin(actor.terminate(key, incarnation)).await,
                () = actor.follow(&followed) => {}
            }
        });
        Some(Self { handle, _stop })
    }

    /// Gives the actor a job. If the actor has ended, the report of that fails the job.
    pub(super) fn run(&self, job: Box<EntityTurn>) {
        drop(self.handle.cast(job));
    }
}
