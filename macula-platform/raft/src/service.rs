//! Responds to requests of other members.

use std::error::Error;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, Caller, RequestHandler, RequestRefusal, VotingRight};
use macula_core::wire::BodyError;
use macula_platform_storage::media::StoreError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::{Raft, Snapshot};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::admission::RaftSenderFilter;
use super::commit_interest::CommitInterest;
use super::election::election_driver::ElectionDriver;
use super::election::election_timer::{self, ElectionTimer};
use super::frames::{self, AppendOutcome, ReceivedFrame};
use super::generations::GenerationPair;
use super::lag::FollowerLag;
use super::machine::{ReplicatedState, StateMachineStore};
use super::network::RaftPeerClientFactory;
use super::restored::RestoredVoter;
use super::snapshots::{SnapshotWriter, Snapshots};
use super::types::{LogId, MemberId, SnapshotMeta, Types, Vote};
use super::wire::{self, PromiseReport, RaftRequest, RaftRequestBody, RaftResponse, SnapshotChunk};

/// Minimum number of chunks in a snapshot whose progress is logged.
const LOGGED_CHUNKS_MIN: u64 = 32;

/// Handler of the port of one member. Each request holds a reference to the server.
#[derive(derive_more::Debug)]
#[debug("{_0:?}")]
pub(super) struct RaftPortHandler(pub(super) Arc<RaftServer>);

/// Server for the requests to one member.
#[derive(derive_more::Debug)]
#[debug("RaftServer {{ member: {:?}, .. }}", self.network.own)]
pub(super) struct RaftServer {
    raft: Raft<Types>,
    network: RaftPeerClientFactory,
    snapshots: Snapshots,
    driver: Arc<ElectionDriver>,
    pub(super) admission: RaftSenderFilter,
    restored: RestoredVoter,
    incoming: Arc<Mutex<Option<IncomingSnapshot>>>,
    applied: watch::Receiver<u64>,
    lag: Mutex<FollowerLag>,
    interest: CommitInterest,
    /// Percentage of an incomplete snapshot that has arrived.
    copy_percent: Mutex<Option<u64>>,
}

/// Reason why a member does not respond to a Raft request. The sender gets the text.
#[derive(Debug, thiserror::Error)]
enum RaftRefusal {
    #[error("invalid Raft message: {0}")]
    Unreadable(BodyError),
    #[error("{0} is not a member id of the sending node")]
    ForeignMemberId(MemberId),
    /// Sent as [`RaftResponse::WrongMember`].
    #[error("the request is for another member or cluster")]
    WrongMember,
    #[error("{from} is not a member of the cluster that {to} knows")]
    NotMember { from: MemberId, to: MemberId },
    #[error("the files of {0} are a copy, and it waits for the other voters")]
    Restored(MemberId),
    #[error("the files of {0} are older than they were")]
    OlderFiles(MemberId),
    #[error("{0} has committed entries that its leader lacks")]
    Diverged(MemberId),
    #[error("entry {last} is of a later leader than the vote {vote}")]
    LaterLeader { last: LogId, vote: Vote },
    /// Error of openraft or of the disk.
    #[error(transparent)]
    Failed(Box<dyn Error + Send + Sync>),
}

fn failed(error: impl Error + Send + Sync + 'static) -> RaftRefusal {
    RaftRefusal::Failed(Box::new(error))
}

impl RequestHandler for RaftPortHandler {
    fn serve(&self, from: NodeId, encoded: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let served = self.serve_caller(Caller::unrestricted(from), encoded);
        Box::pin(async move { served.await.map_err(|refusal| refusal.to_string()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        encoded: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let server = Arc::clone(&self.0);
        Box::pin(async move {
            let response = server.respond(&caller, &encoded).await;
            let encoded = response.and_then(|response| wire::write(&response).map_err(failed));
            encoded.map_err(|error| RequestRefusal::Failed(error.to_string()))
        })
    }

    fn serve_frame(&self, caller: Caller, frame: Bytes) -> BoxedFuture<'static, Option<Vec<u8>>> {
        let server = Arc::clone(&self.0);
        Box::pin(async move { server.respond_to_frame(&caller, &frame).await })
    }
}

/// Incomplete snapshot from a leader. There is one at a time.
struct IncomingSnapshot {
    from: MemberId,
    vote: Vote,
    meta: SnapshotMeta,
    writer: SnapshotWriter,
}

impl RaftServer {
    pub(super) fn new<R: ReplicatedState>(
        raft: Raft<Types>,
        network: RaftPeerClientFactory,
        machine: &StateMachineStore<R>,
        driver: Arc<ElectionDriver>,
        admission: RaftSenderFilter,
        restored: RestoredVoter,
    ) -> Self {
        Self {
            raft,
            network,
            snapshots: machine.snapshots().clone(),
            driver,
            admission,
            restored,
            incoming: Arc::default(),
            applied: machine.applied(),
            lag: Mutex::default(),
            interest: CommitInterest::new(machine.clone()),
            copy_percent: Mutex::default(),
        }
    }

    /// Returns true if the member lacks entries that its leader has committed some time ago.
    pub(super) fn is_behind(&self) -> bool {
        let applied = *self.applied.borrow();
        self.lag.lock().is_behind(self.driver.now(), applied)
    }

    /// Returns the percentage of a snapshot that has arrived, while the member copies one.
    pub(super) fn copy_percent(&self) -> Option<u64> {
        *self.copy_percent.lock()
    }

    /// Asks the leader for the commit notices that this member has done without so far.
    pub(super) fn request_commit(&self) {
        if let Some(entry) = self.interest.take_unawaited() {
            self.network.request_notice(entry);
        }
    }

    /// Records the progress of a snapshot, and logs each tenth of a large one.
    fn record_copy_progress(&self, chunks: u64, count: u64) {
        let percent = chunks.saturating_mul(100) / count.max(1);
        let before = self.copy_percent.lock().replace(percent);
        if count >= LOGGED_CHUNKS_MIN && before.is_none_or(|before| before / 10 != percent / 10) {
            tracing::info!(percent, "copying the store from the leader");
        }
    }

    /// Records an entry that the current leader has committed.
    fn record_committed(&self, committed: Option<LogId>) {
        if let Some(committed) = committed {
            let applied = *self.applied.borrow();
            self.lag.lock().record(self.driver.now(), committed.index, applied);
        }
    }

    /// Checks that neither the files of this member nor those of the sender forbid a request.
    async fn check_files(
        &self,
        from: MemberId,
        generations: Option<GenerationPair>,
        body: &RaftRequestBody,
    ) -> Result<(), RaftRefusal> {
        if let Some(GenerationPair { seen, .. }) = generations {
            self.restored.compare(from, seen).await;
        }
        let is_restored =
            |pair: GenerationPair| pair.own < self.network.generations.with(from).seen;
        match body {
            RaftRequestBody::Append(_) | RaftRequestBody::Chunk(_)
                if !self.restored.may_follow() =>
            {
                Err(RaftRefusal::Restored(self.network.own))
            }
            RaftRequestBody::Append(_) | RaftRequestBody::Chunk(_)
                if self.restored.has_diverged() =>
            {
                Err(RaftRefusal::Diverged(self.network.own))
            }
            RaftRequestBody::PreVote(_) | RaftRequestBody::Vote(..)
                if generations.is_some_and(is_restored) =>
            {
                Err(RaftRefusal::OlderFiles(from))
            }
            _ => Ok(()),
        }
    }

    /// Checks the sender, the receiver, the cluster and the files of a request, in a call as in a frame.
    async fn admit(&self, caller: &Caller, request: &RaftRequest) -> Result<(), RaftRefusal> {
        let log = &self.network.log;
        let RaftRequest { from, to, group, generations, ref body } = *request;

        if from.node() != Ok(caller.node()) {
            return Err(RaftRefusal::ForeignMemberId(from));
        }
        if to != log.member() {
            return Err(RaftRefusal::WrongMember);
        }
        if let (Some(theirs), Some(own)) = (group, log.group())
            && theirs != own
        {
            // Entries that one cluster has committed would overwrite those of the other.
            tracing::error!(%from, %theirs, %own, "rejected a Raft request from a member of another cluster");
            return Err(RaftRefusal::WrongMember);
        }

        if !self.admission.accepts(caller, from, body).await {
            // Such a claim can stop a single voter, so it needs a proven right to vote.
            if group.is_some() && caller.voting_right() == VotingRight::Proven {
                self.restored.record_unknown(from, generations.map_or(0, |pair| pair.seen)).await;
            }
            return Err(RaftRefusal::NotMember { from, to });
        }

        // A member without a cluster takes that of its first leader. For any other member this changes nothing.
        if let (Some(theirs), RaftRequestBody::Append(_) | RaftRequestBody::Chunk(_)) =
            (group, body)
        {
            log.set_cluster_id(theirs).await.map_err(failed)?;
        }
        self.check_files(from, generations, body).await
    }

    /// Responds to a frame of a node. A frame that is refused gets no response: its sender learns the reason by a call.
    async fn respond_to_frame(&self, caller: &Caller, frame: &[u8]) -> Option<Vec<u8>> {
        let request = match frames::read(frame, caller.node(), self.network.own)? {
            ReceivedFrame::Append(request) => request,
            ReceivedFrame::Await { from, index } => {
                self.network.on_notice_requested(from, index).await;
                return None;
            }
        };
        self.admit(caller, &request).await.ok()?;

        let RaftRequestBody::Append(append) = request.body else { return None };
        let is_awaited = self.interest.assess(&append);
        let response = self.append(append).await.ok()?;
        frames::write_outcome(&AppendOutcome { response, is_awaited })
    }

    /// Responds to a call of a node.
    ///
    /// # Errors
    ///
    /// A description, if the request is invalid or the member has failed.
    async fn respond(&self, caller: &Caller, encoded: &[u8]) -> Result<RaftResponse, RaftRefusal> {
        let request = wire::read(encoded).map_err(RaftRefusal::Unreadable)?;
        match self.admit(caller, &request).await {
            Err(RaftRefusal::WrongMember) => return Ok(RaftResponse::WrongMember),
            admitted => admitted?,
        }

        let log = &self.network.log;
        let RaftRequest { from, generations, body, .. } = request;
        match body {
            RaftRequestBody::Append(request) => {
                self.append(request).await.map(RaftResponse::Appended)
            }
            RaftRequestBody::Vote(request, transfer_from) => {
                self.vote(request, transfer_from).await
            }
            RaftRequestBody::TimeoutNow(transfer_from) => {
                // A member that has lost an election has a vote of its own.
                let accepts = self.is_released_by(transfer_from) && self.restored.may_campaign();
                if accepts {
                    *self.network.transfer_from.lock() = Some(transfer_from);
                    self.driver.handle(election_timer::Input::TransferRequested);
                }
                Ok(RaftResponse::TimeoutNow(accepts))
            }
            RaftRequestBody::PreVote(last) => {
                let now = self.driver.now();
                let own = log.last();
                let may_grant = self.driver.elector().would_grant_pre_vote(now, last, own);
                Ok(RaftResponse::PreVote(may_grant && self.restored.may_vote_for(last)))
            }
            RaftRequestBody::Chunk(chunk) => self.chunk(from, chunk).await,
            RaftRequestBody::HasMember(member) => {
                Ok(RaftResponse::HasMember(self.admission.has(member)))
            }
            RaftRequestBody::Promises => {
                let membership = Arc::clone(&self.raft.server_metrics().borrow().membership_config);
                let is_copy = self.restored.is_incomplete();
                Ok(RaftResponse::Promises(PromiseReport::new(log, &membership, is_copy)))
            }
            RaftRequestBody::Generation => {
                let stored = &self.network.generations;
                let reported = generations.unwrap_or_default();
                // A voter whose disk is full still has to report what it has seen.
                drop(stored.record(from, reported.own).await);
                Ok(RaftResponse::Generation(stored.with(from).seen))
            }
        }
    }

    /// Drops an incomplete snapshot of a leader, if this member has applied all of its entries.
    pub(super) fn drop_outdated_snapshot(&self) {
        let applied = *self.applied.borrow();
        // The lock is held while a chunk is written.
        let Some(mut incoming) = self.incoming.try_lock() else { return };
        drop(
            incoming
                .take_if(|begun| begun.meta.last_log_id.is_none_or(|last| last.index <= applied)),
        );
    }

    /// Checks that a leader sends no entry of a later one. A leader that was deposed, and does not know it, could.
    fn check_leader(vote: Vote, last: Option<LogId>) -> Result<(), RaftRefusal> {
        match last {
            Some(last) if last.leader_id > *vote.leader_id() => {
                Err(RaftRefusal::LaterLeader { last, vote })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the current leader has the entries that this member has applied. openraft relies on
    /// that, and would add the leader's later entries to a state that the other members do not have.
    fn check_history(&self, request: &AppendEntriesRequest<Types>) -> Result<(), RaftRefusal> {
        let applied = self.raft.data_metrics().borrow().last_applied;
        // A leader owes nothing to the entries of a later one, which may have been applied just now.
        let applied = applied.filter(|applied| applied.leader_id <= *request.vote.leader_id());
        let Some(applied) = applied else { return Ok(()) };

        let sent = request.entries.iter().map(|entry| entry.log_id).chain(request.prev_log_id);
        self.restored.compare_entries(applied, sent);

        if self.restored.has_diverged() {
            return Err(RaftRefusal::Diverged(self.network.own));
        }
        Ok(())
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<MemberId>, RaftRefusal> {
        use AppendEntriesResponse as Appended;
        let last =
            request.entries.iter().map(|entry| entry.log_id).chain(request.prev_log_id).max();
        Self::check_leader(request.vote, last)?;

        // A sender with an older vote than this member's is a deposed leader. Contact counts before
        // the entries are on disk, too: the response is a promise from now on.
        if request.vote >= self.raft.server_metrics().borrow().vote {
            self.check_history(&request)?;
            self.record_committed(request.leader_commit);
            self.network.record_leader(request.vote);
            self.driver.handle(election_timer::Input::LeaderContact);
        }

        let last = wire::last_entry(&request).map(|last| last.index);
        let committed = request.leader_commit.map(|committed| committed.index);
        let appended = self.raft.append_entries(request).await.map_err(failed)?;
        if appended == Appended::Success && committed.is_some() && last >= committed {
            self.restored.record_caught_up();
        }
        if appended == Appended::Success && last.is_some() {
            // The leader continues with entries.
            *self.copy_percent.lock() = None;
        }
        if !matches!(appended, Appended::HigherVote(_)) {
            // Acknowledged entries are on disk, whatever was reported to openraft.
            self.network.log.acknowledged(last).await.map_err(failed)?;
            self.driver.handle(election_timer::Input::LeaderContact);
        }
        Ok(appended)
    }

    /// Returns true if this member has promised nothing to any leader except the one with this
    /// vote, which has revoked its lease. A late message of that leader does not cancel promises to
    /// the next one.
    fn is_released_by(&self, transfer_from: Vote) -> bool {
        let vote = self.raft.server_metrics().borrow().vote;
        (vote == transfer_from || !vote.is_committed())
            && !self.network.is_superseded(transfer_from)
    }

    /// Votes, but not during contact with a leader, unless that leader requested the election.
    /// openraft would refuse as well, but does not know such requests, so its own lease is as short
    /// as possible.
    async fn vote(
        &self,
        request: VoteRequest<MemberId>,
        transfer_from: Option<Vote>,
    ) -> Result<RaftResponse, RaftRefusal> {
        let own = self.network.log.last();
        let last = request.last_log_id;
        let may_grant = |elector: &ElectionTimer, now| {
            let is_transfer =
                transfer_from.is_some_and(|transfer_from| self.is_released_by(transfer_from));
            self.restored.may_vote_for(last)
                && (is_transfer || elector.would_grant_pre_vote(now, last, own))
        };
        let pending = self.driver.vote(may_grant, || {
            let mut voting = Box::pin(self.raft.vote(request));
            // The first poll passes the request to openraft.
            let voted = (&mut voting).now_or_never();
            (voting, voted)
        });

        let voted = match pending {
            None => {
                let vote = self.raft.server_metrics().borrow().vote;
                return Ok(RaftResponse::Voted(VoteResponse::new(vote, own, false)));
            }
            Some((_, Some(voted))) => voted,
            Some((voting, None)) => voting.await,
        };
        let voted = voted.map_err(failed)?;

        if voted.vote_granted {
            self.restored.record_vote();
            self.driver.handle(election_timer::Input::Voted);
        }
        Ok(RaftResponse::Voted(voted))
    }

    async fn chunk(
        &self,
        from: MemberId,
        chunk: SnapshotChunk,
    ) -> Result<RaftResponse, RaftRefusal> {
        Self::check_leader(chunk.vote, chunk.meta.last_log_id)?;
        // A sender with an older vote than this member's is a deposed leader.
        if chunk.vote >= self.raft.metrics().borrow().vote {
            self.record_committed(chunk.meta.last_log_id);
            self.network.record_leader(chunk.vote);
            self.driver.handle(election_timer::Input::LeaderContact);
        }

        let snapshots = self.snapshots.clone();
        let incoming = Arc::clone(&self.incoming);
        let count = chunk.count;
        let stored = macula_core::threads::spawn_blocking(move || {
            store_chunk(&snapshots, &mut incoming.lock(), from, chunk)
        });
        match stored.await.map_err(failed)?.map_err(failed)? {
            SnapshotProgress::Next(next) => {
                self.record_copy_progress(next, count);
                Ok(RaftResponse::Next(next))
            }
            SnapshotProgress::Complete(vote, snapshot) => {
                let installed = self.raft.install_full_snapshot(vote, *snapshot).await;
                *self.copy_percent.lock() = None;
                Ok(RaftResponse::Installed(installed.map_err(failed)?))
            }
        }
    }
}

enum SnapshotProgress {
    /// Number of the chunk that is needed next.
    Next(u64),
    Complete(Vote, Box<Snapshot<Types>>),
}

/// Stores a chunk, if it is the one that is needed next.
fn store_chunk(
    snapshots: &Snapshots,
    incoming: &mut Option<IncomingSnapshot>,
    from: MemberId,
    chunk: SnapshotChunk,
) -> Result<SnapshotProgress, StoreError> {
    let SnapshotChunk { vote, meta, index, count, bytes } = chunk;
    let is_same =
        |begun: &IncomingSnapshot| begun.from == from && begun.vote == vote && begun.meta == meta;
    // A new snapshot replaces an incomplete one.
    let mut current = incoming.take().filter(is_same).unwrap_or_else(|| IncomingSnapshot {
        from,
        vote,
        meta: meta.clone(),
        writer: snapshots.begin(),
    });

    let is_next = index < count && index == current.writer.chunks();
    let added = if is_next { current.writer.add(bytes) } else { Ok(()) };
    let next = current.writer.chunks();
    if added.is_err() || next < count {
        *incoming = Some(current);
        return added.map(|()| SnapshotProgress::Next(next));
    }

    let snapshot = Box::new(current.writer.end()?);
    Ok(SnapshotProgress::Complete(vote, Box::new(Snapshot { meta, snapshot })))
}
