//! Leases at a voter: it renews and revokes them while it leads.
//!
//! A lease that was granted for the TTL of a key is revoked as soon as it has lost its last key.
//!
//! Lease-bound keys need more care. A cluster that was founded again, or that has lost most voters, does not know
//! who holds the keys of the earlier cluster. No such key can be created until the longest of their leases has
//! expired. So each voter stores the longest TTL of a lease-bound key.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use macula_core::fair_shares::{FairShares, SHARES};
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_platform_raft::bootstrap::RaftCounters;
use macula_platform_raft::{ConsensusNode, ProposeError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::lease_timers::{Input, LeaseTimers, Output};
use super::reconfigure::ClusterChanger;
use crate::kv::command::{Command, KvRejection, KvSessionRequest, LeaseId, NO_SESSION, TxnOp};
use crate::kv::limits::{CLAIMS, LEASES_MAX, PAGE_LEN_MAX, PAGE_MAX};
use crate::kv::metrics;
use crate::kv::state::{Lease, State};
use crate::kv::validate::size;
use crate::kv::wire::{self, KvErrorResponse, KvResponse, LeaseQuery, ListedLease, RawNodeId};

/// Timeout of a command. If it passes, the leader has probably lost its leadership.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a member that has begun to lead tries again to load the leases.
const LOAD_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Interval at which a keep-alive that waits for the read index looks for another confirmation of the leader.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(50);

/// Size of a key on a page of leases beside its bytes, so that a page has a limited number of short keys.
const KEY_OVERHEAD_LEN: usize = 16;

/// Leases of this node's member.
pub(in crate::kv) struct LeaseManager {
    timers: Mutex<LeaseTimers>,
    /// Notification of a new deadline.
    changed: Notify,
    counters: RaftCounters,
    /// Number of leases of each node. Leaders of early builds of 0.1.0 record no owner.
    shares: Mutex<FairShares<Option<RawNodeId>>>,
}

fn is_claim(key: &[u8]) -> bool {
    key.starts_with(CLAIMS.as_bytes())
}

/// Returns the TTL of a lease with a lease-bound key.
fn claim_ttl(lease: &Lease) -> Option<u64> {
    lease.keys.iter().any(|key| is_claim(key)).then_some(lease.ttl_ms)
}

/// Returns the longest TTL of the leases with which a command creates lease-bound keys; none if it creates none.
fn created_claim_ttl(state: &State, command: &Command) -> Option<u64> {
    let Command::Txn(txn) = command else { return None };
    let claims = txn.then.iter().chain(&txn.otherwise).filter_map(|op| match op {
        TxnOp::Put { key, lease: Some(lease), .. } if is_claim(key) => {
            let ttl_ms = state.lease(*lease).map_or(0, |lease| lease.ttl_ms);
            state.item(key).is_none().then_some(ttl_ms)
        }
        TxnOp::Get(_) | TxnOp::Put { .. } | TxnOp::Delete(_) => None,
    });
    claims.max()
}

/// Commits a command that needs no session, because its repetition has no effect.
pub(super) async fn propose(
    member: &ConsensusNode<State>,
    command: Command,
) -> Result<(), ProposeError> {
    let request =
        KvSessionRequest { session: NO_SESSION, opened: 0, serial: 0, done_below: 0, command };
    let command = wire::write(&request).map_err(|error| ProposeError::Failed(error.to_string()))?;
    let late = |_elapsed| ProposeError::Failed("the entry was not committed in time".to_owned());
    tokio::time::timeout(APPLY_TIMEOUT, member.propose(command)).await.map_err(late)?.map(drop)
}

/// Waits until a majority has acknowledged any requests that this leader has sent since the first poll.
///
/// Under load, that is sooner than a read index, which waits for the round before it and for all committed entries.
async fn acknowledged(member: &ConsensusNode<State>) {
    let began = member.now();
    loop {
        tokio::time::sleep(CONFIRM_INTERVAL).await;
        // A member has a leader lease only after it has applied the revocations of all earlier leaders.
        let waited = member.now().saturating_duration_since(began);
        if member.leads(waited) && member.lease_until().is_some() {
            return;
        }
    }
}

impl LeaseManager {
    pub(in crate::kv) fn new(counters: RaftCounters) -> Self {
        let shares = Mutex::new(FairShares::new(LEASES_MAX));
        Self { timers: Mutex::default(), changed: Notify::new(), counters, shares }
    }

    /// Returns the number of leases that are counted: 0 unless the member leads.
    pub(in crate::kv) fn len(&self) -> usize {
        self.timers.lock().len()
    }

    /// Locks the timers for a step that decides whether a lease has expired.
    fn timers_of(&self, member: &ConsensusNode<State>) -> MutexGuard<'_, LeaseTimers> {
        let mut timers = self.timers.lock();
        timers.set_stall_allowance(member.stall_allowance());
        timers
    }

    /// Renews a lease, and returns its TTL. The result is valid under any later leader: since the request, a
    /// majority has confirmed this leader. So no other one has begun to count before that.
    pub(in crate::kv) async fn keep_alive(
        &self,
        member: &ConsensusNode<State>,
        lease: LeaseId,
    ) -> Result<u64, KvErrorResponse> {
        // The lease must not expire while its keep-alive waits for the majority.
        let is_counted = self.timers_of(member).keep_alive(member.now(), lease).is_some();
        tokio::select! {
            biased;
            confirmed = member.read_index() => confirmed?,
            // Only a read index shows that an unknown lease does not exist.
            () = acknowledged(member), if is_counted => {}
        }

        let no_lease = || KvErrorResponse::Refused(KvRejection::NoLease(lease));
        let (renewed_ttl, renewal) = {
            let mut timers = self.timers_of(member);
            if !timers.leads() {
                return Err(KvErrorResponse::Unavailable(
                    "the leader has not loaded the leases yet".to_owned(),
                ));
            }

            // While the timers are locked, no lease expires. The revocations of earlier leaders are visible in the
            // state, and the timers know which leases this leader revokes.
            let granted = member.state().lease(lease).map(|lease| lease.ttl_ms);
            let now = member.now();
            let granted = granted.ok_or_else(no_lease)?;
            // The lease may have been granted a moment ago.
            timers.handle(now, Input::Granted(lease, granted));
            (timers.keep_alive(now, lease), timers.renewal(lease))
        };
        self.changed.notify_one();

        // The next leader would continue from the last checkpoint, so the renewal has to replace that first.
        if renewed_ttl.is_some()
            && let Some(renewal) = renewal
        {
            let number = renewal.number;
            propose(member, Command::NoteLeft(renewal)).await?;
            self.timers.lock().handle(member.now(), Input::Renewed(lease, number));
        }
        renewed_ttl.ok_or_else(no_lease)
    }

    /// Returns a page of these leases, with the time that each has left.
    pub(in crate::kv) fn page(
        &self,
        member: &ConsensusNode<State>,
        all: &OrdMap<LeaseId, Lease>,
        LeaseQuery { from, max, with_keys, .. }: LeaseQuery,
    ) -> KvResponse {
        let max = usize::try_from(max).unwrap_or(PAGE_MAX).min(PAGE_MAX);
        let timers = self.timers.lock();
        let now = member.now();
        let mut leases = Vec::new();
        let mut len = 0;
        for (id, lease) in all.range(from..) {
            if leases.len() >= max || len >= PAGE_LEN_MAX {
                return KvResponse::Leases { leases, has_more: true };
            }

            let keys: Vec<_> =
                if with_keys { lease.keys.iter().cloned().collect() } else { Vec::new() };
            len += keys.iter().map(|key| key.len() + KEY_OVERHEAD_LEN).sum::<usize>();
            leases.push(ListedLease {
                id: *id,
                ttl_ms: lease.ttl_ms,
                left_ms: timers.left_ms(now, *id).unwrap_or(lease.ttl_ms),
                owner: lease.owner,
                is_for_key: lease.is_for_key,
                key_count: size(lease.keys.len()),
                keys,
            });
        }
        KvResponse::Leases { leases, has_more: false }
    }

    /// Rejects a command that creates a lease-bound key while an unknown client may still hold it.
    pub(super) async fn check_claims(
        &self,
        member: &ConsensusNode<State>,
        command: &Command,
    ) -> Result<(), KvErrorResponse> {
        let ttl_ms = {
            let state = member.state();
            let ttl_ms = created_claim_ttl(&state, command);
            if ttl_ms.is_some() && state.has_unknown_leases() {
                let reason = "the cluster was founded again, and a leader of the earlier cluster may still hold its lease";
                return Err(KvErrorResponse::Unavailable(reason.to_owned()));
            }
            ttl_ms
        };
        self.record_claim_ttl(ttl_ms).await;
        Ok(())
    }

    /// Checks whether a node may have another lease. A node above its share, an eighth, leaves as many to
    /// the others.
    pub(super) fn check_share(&self, node: NodeId) -> Result<(), KvRejection> {
        let node = Some(RawNodeId::from(node));
        let shares = self.shares.lock();
        if shares.is_fair(node, 1) || shares.has_capacity(node, 1) {
            return Ok(());
        }
        let what = "leases of one node while most leases are in use".to_owned();
        let len = size(shares.used_by(node) + 1);
        Err(KvRejection::Full { what, len, max: size(LEASES_MAX / SHARES) })
    }

    /// Replaces the known leases, and counts those of each node.
    pub(in crate::kv) fn replace_known(
        &self,
        known: &mut OrdMap<LeaseId, Lease>,
        current: OrdMap<LeaseId, Lease>,
    ) {
        let mut shares = self.shares.lock();
        for difference in known.diff(&current) {
            match difference {
                DiffItem::Add(_, lease) => {
                    shares.take(lease.owner, 1);
                }
                DiffItem::Remove(_, lease) => shares.release(lease.owner, 1),
                DiffItem::Update { .. } => {}
            }
        }
        drop(shares);
        *known = current;
    }

    /// Stores the TTL of a lease-bound key, if it is the longest so far.
    async fn record_claim_ttl(&self, ttl_ms: Option<u64>) {
        if let Some(ttl_ms) = ttl_ms.filter(|ttl_ms| self.counters.is_longest(*ttl_ms)) {
            let counters = self.counters.clone();
            // If the disk fails, the value is still in memory.
            drop(macula_core::threads::spawn_blocking(move || counters.grants(ttl_ms)).await);
        }
    }

    /// Revokes expired leases while the member leads. Ends with the member.
    pub(super) async fn run(&self, member: Arc<ConsensusNode<State>>, changer: &ClusterChanger) {
        *self.shares.lock() = FairShares::new(LEASES_MAX);
        let mut task = LeaseExpiryTask {
            leases: self,
            changer,
            member: Arc::clone(&member),
            term: None,
            known: OrdMap::new(),
            revoking: JoinSet::new(),
        };
        let mut changes = member.changes();

        loop {
            drop(changes.borrow_and_update());
            let is_settled = task.follow_leadership().await;
            task.sync_leases().await;
            task.run_outputs();

            let deadline = self.timers.lock().poll_timeout();
            let due = OptionFuture::from(deadline.map(|(at, _)| member.timer().until(at)));
            // A change of a lease copies the map that `known` shares.
            let known = task.known.clone();
            let has_changed = member.state().until(move |state| !state.lease_map().ptr_eq(&known));
            tokio::select! {
                () = has_changed => {}
                changed = changes.changed() => if changed.is_err() { return },
                Some(revoked) = task.revoking.join_next() => {
                    if let Ok(Some(input)) = revoked {
                        task.handle(input);
                    }
                }
                () = self.changed.notified() => {}
                Some(()) = due => self.timers_of(&member).handle_timeout(member.now()),
                () = tokio::time::sleep(LOAD_RETRY_DELAY), if !is_settled => {}
            }
        }
    }
}

struct LeaseExpiryTask<'a> {
    leases: &'a LeaseManager,
    changer: &'a ClusterChanger,
    member: Arc<ConsensusNode<State>>,
    /// Term in which the member leads and counts leases.
    term: Option<u64>,
    known: OrdMap<LeaseId, Lease>,
    /// Tasks in flight. Each revocation returns its result.
    revoking: JoinSet<Option<Input>>,
}

impl Drop for LeaseExpiryTask<'_> {
    fn drop(&mut self) {
        // The lease timers stop with this task.
        self.handle(Input::Follows);
    }
}

impl LeaseExpiryTask<'_> {
    fn handle(&self, input: Input) {
        self.leases.timers.lock().handle(self.member.now(), input);
    }

    /// Loads the leases when the member has begun to lead, and clears them when it leads no more. Returns false if the
    /// state is not complete yet, and the caller has to try again soon.
    async fn follow_leadership(&mut self) -> bool {
        let member = &self.member;
        let term = || (member.leader() == Some(member.id())).then(|| member.term());
        let leading_term = term();
        if leading_term == self.term {
            return true;
        }

        self.handle(Input::Follows);
        self.term = None;
        self.leases.replace_known(&mut self.known, OrdMap::new());
        if leading_term.is_none() {
            return true;
        }

        // After the read index, the state has all leases that earlier leaders have granted.
        if member.read_index().await.is_err() || term() != leading_term {
            return false;
        }

        let current = member.state().lease_map().clone();
        self.leases.replace_known(&mut self.known, current);
        self.leases.record_claim_ttl(self.known.values().filter_map(claim_ttl).max()).await;

        // Each lease begins with its full TTL. Checkpoints shorten that, and unused leases end at once.
        let leases = self.known.iter().map(|(id, lease)| (*id, lease.ttl_ms)).collect();
        self.handle(Input::Leads(leases));
        let left = member.state().left();
        self.handle(Input::Left(left));
        let unused = self.known.iter().filter(|(_, lease)| lease.is_unused);
        self.handle(Input::Left(unused.map(|(id, _)| (*id, 0)).collect()));
        self.term = leading_term;

        if member.members().is_changing {
            // A separate task, because it may take long to reach the other members.
            let resumed = self.changer.clone().resume(Arc::clone(member));
            self.revoking.spawn(async move {
                resumed.await;
                None
            });
        }
        true
    }

    /// Reports new and deleted leases to the timers, if this member leads. Each voter records the
    /// longest TTL of a lease-bound key, because it may have to continue alone.
    async fn sync_leases(&mut self) {
        let current = self.member.state().lease_map().clone();
        let leads = self.term.is_some();
        let mut longest_claim = None;
        for difference in self.known.diff(&current) {
            let (id, lease) = match difference {
                DiffItem::Add(id, lease) => {
                    if leads {
                        self.handle(Input::Granted(*id, lease.ttl_ms));
                    }
                    (*id, lease)
                }
                DiffItem::Update { new: (id, lease), .. } => (*id, lease),
                DiffItem::Remove(id, _) => {
                    if leads {
                        self.handle(Input::Gone(*id));
                    }
                    continue;
                }
            };

            if leads && lease.is_unused {
                self.handle(Input::Left(vec![(id, 0)]));
            }
            longest_claim = longest_claim.max(claim_ttl(lease));
        }

        self.leases.replace_known(&mut self.known, current);
        self.leases.record_claim_ttl(longest_claim).await;
    }

    fn poll_output(&self) -> Option<Output> {
        self.leases.timers.lock().poll_output()
    }

    fn run_outputs(&mut self) {
        while let Some(output) = self.poll_output() {
            let member = Arc::clone(&self.member);
            let term = self.term;
            self.revoking.spawn(async move {
                let lease = match output {
                    Output::Revoke(lease) => lease,
                    Output::Note(left) => {
                        // A failed checkpoint is superseded by the next one.
                        drop(propose(&member, Command::NoteLeft(left)).await);
                        return None;
                    }
                };

                let has_expired = !member.state().lease(lease).is_some_and(|lease| lease.is_unused);
                // In a new term, all leases are counted again.
                if Some(member.term()) != term
                    || propose(&member, Command::Revoke { lease }).await.is_err()
                {
                    return Some(Input::NotRevoked(lease));
                }
                ::metrics::counter!(metrics::EXPIRED).increment(u64::from(has_expired));
                Some(Input::Gone(lease))
            });
        }
    }
}
