//! Driver of one candidacy: carries out the outputs of its state machine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use macula_core::machine::Machine as _;
use macula_core::network::BoxedFuture;
use macula_core::random::SeededRng;
use macula_core::supervision::background::stopped;
use macula_platform_raft::timer::Timer;
use tokio::sync::{OwnedMutexGuard, oneshot, watch};
use tracing::{Instrument as _, Span};

use super::candidacy::{CandidacyIntent, CandidacyState, InterruptedDriver};
use super::leadership::{ElectedLeaderState, FencingToken, Leadership, LossReason, Replaced};
use super::name::{self, ElectionRecord};
use super::observation::{KeySnapshot, KeyWatcher};
use super::proto::{ClaimOutcome, Config, ElectionCandidate, Input, LeaseKeepAliveOutcome, Output};
use crate::kv::command::{Compare, KvRejection, LeaseId, Txn, TxnCondition, TxnOp};
use crate::kv::{Error, Kv, StoreClientInternals as _};

/// Dependencies that all candidacies of a node share.
#[derive(Debug, Clone)]
pub(super) struct CandidacyContext {
    pub(super) kv: Kv,
    pub(super) timer: Arc<dyn Timer>,
    /// Value of the key while this node leads.
    pub(super) record: ElectionRecord,
}

/// Drives a candidacy until it has left, or until `stop` holds `true` and it no longer leads.
/// Returns whether it has left. Dropping the future deposes the candidate.
pub(super) async fn drive(
    candidacy: Arc<CandidacyState>,
    context: CandidacyContext,
    config: Config,
    random: SeededRng,
    stop: watch::Receiver<bool>,
) -> bool {
    let mut remains = Arc::clone(&candidacy.interrupted).lock_owned().await;
    let interrupted = remains.take();

    // Each candidacy has its own notification that the cluster was replaced.
    let kv = interrupted
        .as_ref()
        .map_or_else(|| context.kv.for_other_user(), |earlier| earlier.kv.clone());
    let context = CandidacyContext { kv, ..context };
    let watcher = KeyWatcher::new(context.kv.clone(), name::key(&candidacy.name));
    let mut task = CandidacyTask {
        intent: candidacy.intent.subscribe(),
        candidacy,
        context,
        machine: ElectionCandidate::new(config, random),
        term: None,
        released: None,
        requests: FuturesUnordered::new(),
        retry: config.ttl / 8,
        stop,
        is_stopping: false,
        remains,
    };
    if let Some(InterruptedDriver { lease, released, .. }) = interrupted {
        task.released = released;
        task.machine.take_over(task.context.timer.now(), lease);
    }

    task.intent.mark_changed();
    task.watch_key(watcher);
    task.machine.handle(task.context.timer.now(), Input::Campaign);
    task.run().await;

    let leaves = task.intent.borrow().leaves;
    if leaves {
        task.candidacy.close();
    }
    leaves
}

/// Result of a request.
enum ElectionResponse {
    Input(Input),
    Seen(Box<(KeyWatcher, Result<KeySnapshot, Replaced>)>),
    /// A result that is ignored.
    Nothing,
}

/// State of the driver between its start and its end.
struct CandidacyTask {
    candidacy: Arc<CandidacyState>,
    context: CandidacyContext,
    machine: ElectionCandidate,
    /// State of the latest leadership.
    term: Option<Arc<ElectedLeaderState>>,
    /// Signal that all clones of the leadership under this token were dropped.
    released: Option<(FencingToken, oneshot::Receiver<()>)>,
    intent: watch::Receiver<CandidacyIntent>,
    /// Requests in flight. They are few: one read of the key, one grant or claim, some keep-alives,
    /// and revocations of leases.
    requests: FuturesUnordered<BoxedFuture<'static, ElectionResponse>>,
    /// Delay before a failed read of the key is repeated.
    retry: Duration,
    /// Holds `true` once the node stops gracefully.
    stop: watch::Receiver<bool>,
    is_stopping: bool,
    remains: OwnedMutexGuard<Option<InterruptedDriver>>,
}

impl CandidacyTask {
    async fn run(&mut self) {
        loop {
            self.run_outputs();
            let leaves = self.is_stopping || self.intent.borrow().leaves;
            // A read of the key is always in flight.
            if leaves && self.machine.is_idle() && self.requests.len() <= 1 {
                return;
            }

            let input = self.input().await;
            let now = self.context.timer.now();
            match input {
                Some(input) => self.machine.handle(now, input),
                None => self.machine.handle_timeout(now),
            }
        }
    }

    /// Waits for the next input. Returns `None` if only time has passed.
    async fn input(&mut self) -> Option<Input> {
        let deadline = self.machine.poll_timeout().map(|(at, _reason)| at);
        let due = OptionFuture::from(deadline.map(|at| self.context.timer.until(at)));
        let response = tokio::select! {
            biased;
            Some(()) = due => return None,
            // The sender is in the shared state, so this never fails.
            _ = self.intent.changed() => {
                let CandidacyIntent { leaves, steps_down } = *self.intent.borrow_and_update();
                return if leaves { Some(Input::Resign) } else { steps_down.map(Input::StepDown) };
            }
            () = stopped(&mut self.stop), if !self.is_stopping => {
                self.is_stopping = true;
                return Some(Input::Resign);
            }
            token = released(&mut self.released) => return Some(Input::Released(token)),
            Some(response) = self.requests.next() => response,
        };

        match response {
            ElectionResponse::Input(input) => Some(input),
            ElectionResponse::Seen(seen) => {
                let (watcher, seen) = *seen;
                self.watch_key(watcher);
                self.candidacy.unblock();
                Some(match seen {
                    Ok(KeySnapshot { revision, item, .. }) => {
                        Input::Seen(revision, item.as_ref().map(name::holder))
                    }
                    Err(replaced) => Input::Replaced(replaced),
                })
            }
            ElectionResponse::Nothing => None,
        }
    }

    fn request(&self, request: impl Future<Output = ElectionResponse> + Send + 'static) {
        self.requests.push(Box::pin(request));
    }

    /// Waits for the next change of the key.
    fn watch_key(&self, watcher: KeyWatcher) {
        let retry = self.retry;
        let candidacy = Arc::clone(&self.candidacy);
        let kv = self.context.kv.clone();
        let on_unread = move |error: &Error| candidacy.block(&kv, "read the election", error);
        self.request(async move {
            ElectionResponse::Seen(Box::new(watcher.next_with_retries(retry, on_unread).await))
        });
    }

    fn run_outputs(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Grant { serial } => self.grant(serial),
                Output::Claim { serial, lease } => self.claim(serial, lease),
                Output::KeepAlive { lease, sent_at } => self.keep_alive(lease, sent_at),
                Output::Release(lease) => {
                    let kv = self.context.kv.clone();
                    self.request(async move {
                        // A lease that is not revoked expires by itself.
                        drop(kv.revoke(lease).await);
                        ElectionResponse::Nothing
                    });
                }
                Output::Elected { token, until } => self.on_elected(token, until),
                Output::Extended { token, until } => {
                    if let Some(term) = self.term.as_ref().filter(|term| term.token == token)
                        && !term.extend(until)
                    {
                        let now = self.context.timer.now();
                        self.machine.handle(now, Input::Lapsed(token));
                    }
                }
                Output::Deposed { why: reason, .. } => self.candidacy.depose(reason),
            }
        }
    }

    fn on_elected(&mut self, token: FencingToken, until: Instant) {
        let name = Arc::clone(&self.candidacy.name);
        let timer = Arc::clone(&self.context.timer);
        let term = Arc::new(ElectedLeaderState::new(name, token, until, timer));
        let (leadership, released) = Leadership::new(Arc::clone(&term));
        self.term = Some(term);
        self.released = Some((token, released));
        self.candidacy.elect(leadership);
    }

    /// Returns the tracing span of one request.
    fn span(&self, serial: u64) -> Span {
        tracing::debug_span!("election", name = &*self.candidacy.name, serial)
    }

    fn grant(&self, serial: u64) {
        let kv = self.context.kv.clone();
        let ttl = self.candidacy.options.ttl();
        let candidacy = Arc::clone(&self.candidacy);
        let granted = async move {
            let held = kv
                .grant_private(ttl)
                .await
                .inspect_err(|error| candidacy.block(&kv, "get a lease", error));
            let lease = held.ok().map(|held| held.lease);
            tracing::debug!(lease = lease.is_some(), "requested a lease");
            ElectionResponse::Input(Input::Granted { serial, lease })
        };
        self.request(granted.instrument(self.span(serial)));
    }

    fn claim(&self, serial: u64, lease: LeaseId) {
        let kv = self.context.kv.clone();
        let key = name::key(&self.candidacy.name);
        let value = self.context.record.write();
        let candidacy = Arc::clone(&self.candidacy);
        let claimed = async move {
            let put = TxnOp::Put { key: key.clone(), value, lease: Some(lease) };
            let conditions = vec![TxnCondition { key: key.clone(), holds: Compare::Absent }];
            let txn = Txn { conditions, then: vec![put], otherwise: vec![TxnOp::Get(key)] };
            let done = kv.txn(txn).await;
            match &done {
                Ok(_) => candidacy.unblock(),
                Err(error) => candidacy.block(&kv, "claim the leadership", error),
            }

            let outcome = match done {
                Ok(done) if done.held => ClaimOutcome::Won(FencingToken(done.revision)),
                Ok(done) => match done.found.into_iter().next().flatten() {
                    // An earlier attempt has created the key.
                    Some(item) if item.lease == Some(lease) => {
                        ClaimOutcome::Won(FencingToken(item.created))
                    }
                    Some(item) => ClaimOutcome::Lost(done.revision, name::holder(&item)),
                    None => ClaimOutcome::Unknown,
                },
                Err(Error::Refused(_)) => ClaimOutcome::Refused,
                Err(_) => ClaimOutcome::Unknown,
            };
            tracing::debug!(?outcome, "claimed leadership");
            ElectionResponse::Input(Input::Claimed { serial, lease, outcome })
        };
        self.request(claimed.instrument(self.span(serial)));
    }

    fn keep_alive(&self, lease: LeaseId, sent_at: Instant) {
        let kv = self.context.kv.clone();
        let timer = Arc::clone(&self.context.timer);
        let ttl = self.candidacy.options.ttl();
        self.request(async move {
            let outcome = tokio::select! {
                outcome = kv.keep_alive(lease) => match outcome {
                    Ok(_) => LeaseKeepAliveOutcome::Alive,
                    Err(Error::Refused(KvRejection::NoLease(_))) => LeaseKeepAliveOutcome::Gone,
                    Err(error) => match Replaced::read(&error) {
                        Some(replaced) => return ElectionResponse::Input(Input::Replaced(replaced)),
                        None => LeaseKeepAliveOutcome::Unknown,
                    },
                },
                // A later response would hardly come before the end of the leadership that it should extend.
                () = timer.until(sent_at + ttl * 2 / 3) => LeaseKeepAliveOutcome::Unknown,
            };
            ElectionResponse::Input(Input::Renewed { lease, sent_at, outcome })
        });
    }
}

impl Drop for CandidacyTask {
    fn drop(&mut self) {
        self.candidacy.depose(LossReason::Interrupted);
        self.candidacy.unblock();
        *self.remains = self.machine.abandon().map(|lease| InterruptedDriver {
            lease,
            kv: self.context.kv.clone(),
            released: self.released.take(),
        });
    }
}

/// Waits until the last clone of the leadership is dropped, and returns its token.
async fn released(signal: &mut Option<(FencingToken, oneshot::Receiver<()>)>) -> FencingToken {
    match signal {
        Some((token, receiver)) => {
            let token = *token;
            // Nothing is ever sent.
            drop(receiver.await);
            *signal = None;
            token
        }
        None => std::future::pending().await,
    }
}
