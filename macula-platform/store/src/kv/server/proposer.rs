//! Proposes the commands of clients at the leader, and merges those that wait into one log entry.
//!
//! Commands are proposed at once if the log has no entry in flight. Otherwise they wait for that entry, as they would in the
//! replication, which has one request in flight to each member. All commands that have waited then share one entry, and so
//! one request to each member and one sync. Each command keeps its conditions, its session and its result. While the log is
//! crowded, that entry also [waits briefly](super::gathering) for the senders that have just got their responses.
//!
//! No request waits for the task of another one, which may be cancelled or run on a blocked runtime: the log shows whether an
//! entry is in flight, and a task on the node's runtime proposes the merged entry.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_platform_raft::{ProposeError, timer, transfer_time};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::gathering::{Gathering, WriteCrowd};
use super::leases::APPLY_TIMEOUT;
use crate::kv::state::KvMember;
use crate::kv::state::log_entry::{merged_entry, shared_entry};
use crate::kv::wire::{self, KvErrorResponse, KvResponse, RawNodeId};

/// Maximum time for which commands wait for an entry in flight. An entry that takes longer is *slow*.
const WAIT_MAX: Duration = Duration::from_millis(20);

/// Number of slow entries in a row from which no command waits.
///
/// Distant members respond at different times, and each can take the next entries as soon as it has responded. Beside such
/// a round trip, or a slow disk, a further entry costs little.
const SLOW_ENTRIES_MAX: u64 = 4;

/// Maximum size of an entry that is merged from several requests, in bytes.
const MERGED_LEN_MAX: usize = 256 << 10;

/// Size of an entry from which it waits for no further requests, in bytes. Its own bytes then cost more than its syncs and packets.
const GATHERED_LEN_MAX: usize = 32 << 10;

/// Maximum number of requests that join the first one of a merged entry.
const JOINED_REQUESTS_MAX: usize = 256;

/// Proposes the commands of clients at the leader.
#[derive(Debug)]
pub(super) struct EntryProposer {
    /// Merged entry that was begun last.
    open: Mutex<Option<OpenEntry>>,
    crowd: Mutex<WriteCrowd>,
    /// Number of slow entries in a row.
    slow_count: AtomicU64,
    /// Runtime of the node.
    runtime: Option<Handle>,
}

/// Merged entry that takes further requests until its task closes the channel.
#[derive(Debug)]
struct OpenEntry {
    requests: mpsc::Sender<WaitingCommands>,
    /// Size so far, in bytes.
    len: usize,
}

/// Request that counts as waiting for its response while this exists.
#[derive(Debug)]
pub(super) struct CountedWrite<'a>(&'a EntryProposer);

impl Drop for CountedWrite<'_> {
    fn drop(&mut self) {
        self.0.crowd.lock().on_response();
    }
}

/// Commands of one request, as a shared entry.
#[derive(Debug)]
pub(super) struct SharedCommands {
    entry: Bytes,
    count: usize,
}

#[derive(Debug)]
struct WaitingCommands {
    commands: SharedCommands,
    respond: oneshot::Sender<Vec<KvResponse>>,
}

impl SharedCommands {
    pub(super) fn new(commands: &[impl AsRef<[u8]>]) -> Self {
        Self { entry: shared_entry(commands), count: commands.len() }
    }
}

impl EntryProposer {
    pub(super) fn new() -> Arc<Self> {
        let runtime = Handle::try_current().ok();
        Arc::new(Self {
            open: Mutex::default(),
            crowd: Mutex::default(),
            slow_count: AtomicU64::new(0),
            runtime,
        })
    }

    /// Counts a request whose commands are about to be proposed.
    pub(super) fn begin_request(&self) -> CountedWrite<'_> {
        self.crowd.lock().on_request();
        CountedWrite(self)
    }

    /// Returns the index of the last entry, if commands should wait for that entry or for further requests.
    pub(super) fn awaited_entry(&self, member: &KvMember) -> Option<u64> {
        if self.slow_count.load(Ordering::Relaxed) >= SLOW_ENTRIES_MAX {
            return None;
        }

        let (last, _term) = member.last_entry()?;
        let is_in_flight = last > *member.applied().borrow();
        // The open entry may still gather, although the last one has ended longer ago.
        let is_open = || self.open.lock().as_ref().is_some_and(|open| !open.requests.is_closed());
        let expects_more = || self.crowd.lock().expects_more(timer::now());
        (is_in_flight || is_open() || expects_more()).then_some(last)
    }

    /// Proposes an entry at once, and waits for its result.
    pub(super) async fn commit(
        &self,
        member: &KvMember,
        entry: Bytes,
    ) -> Result<Bytes, KvErrorResponse> {
        self.crowd.lock().on_proposed();
        let began = timer::now();
        let timeout = APPLY_TIMEOUT + transfer_time(entry.len());
        let applied = tokio::select! {
            biased;
            applied = member.propose(entry) => applied,
            // After a full disk, the commands are applied once it has space, unless the member ends before.
            full = tokio::time::timeout(timeout, member.disk_filled()) => {
                let late = |_elapsed| "the command was not committed in time".to_owned();
                return Err(unknown(full.unwrap_or_else(late), None));
            }
        };

        let now = timer::now();
        self.crowd.lock().on_applied(now, now - began);
        if now - began > WAIT_MAX {
            self.slow_count.fetch_add(1, Ordering::Relaxed);
        } else {
            self.slow_count.store(0, Ordering::Relaxed);
        }

        match applied {
            Ok((_index, result)) => Ok(result),
            // The command was proposed, and only the next leader knows its result.
            Err(ProposeError::NotLeader { leader }) => {
                Err(unknown("the leader was deposed".to_owned(), leader.map(Into::into)))
            }
            Err(error) => Err(unknown(error.to_string(), None)),
        }
    }

    /// Commits commands in an entry that those of other requests may share, and returns a response for each.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the commands may still be applied.
    pub(super) async fn commit_shared(
        self: &Arc<Self>,
        member: &KvMember,
        commands: SharedCommands,
    ) -> Vec<KvResponse> {
        let Some(awaited) = self.awaited_entry(member) else {
            return self.commit_now(member, commands).await;
        };

        let count = commands.count;
        let (respond, responses) = oneshot::channel();
        self.enqueue(member, awaited, WaitingCommands { commands, respond });
        let stopped = || KvResponse::Declined(unknown("the node has stopped".to_owned(), None));
        responses.await.unwrap_or_else(|_closed| vec![stopped(); count])
    }

    async fn commit_now(&self, member: &KvMember, commands: SharedCommands) -> Vec<KvResponse> {
        match self.commit(member, commands.entry).await {
            Ok(responses) => wire::read(&responses).unwrap_or_default(),
            Err(failure) => vec![KvResponse::Declined(failure); commands.count],
        }
    }

    /// Adds a request to the open entry, or begins an entry that waits for the one at the index `awaited`.
    fn enqueue(self: &Arc<Self>, member: &KvMember, awaited: u64, mut request: WaitingCommands) {
        let len = request.commands.entry.len();
        let mut open = self.open.lock();
        if let Some(open) = open.as_mut().filter(|open| open.len + len <= MERGED_LEN_MAX) {
            let Err(refused) = open.requests.try_send(request) else {
                open.len += len;
                return;
            };
            request = refused.into_inner();
        }

        let (requests, joined) = mpsc::channel(JOINED_REQUESTS_MAX);
        *open = Some(OpenEntry { requests, len });
        drop(open);

        let merging = Arc::clone(self).merge(Arc::clone(member), awaited, request, joined);
        self.runtime.clone().unwrap_or_else(Handle::current).spawn(merging);
    }

    /// Waits for the entry at the index `awaited` and for the expected requests, and then commits all that have come as one entry.
    async fn merge(
        self: Arc<Self>,
        member: KvMember,
        awaited: u64,
        first: WaitingCommands,
        mut joined: mpsc::Receiver<WaitingCommands>,
    ) {
        let mut applied = member.applied();
        drop(tokio::time::timeout(WAIT_MAX, applied.wait_for(|index| *index >= awaited)).await);

        let mut requests = vec![first];
        let gathering = self.crowd.lock().gathering();
        if let Some(Gathering { count, timeout }) = gathering {
            let gathered = tokio::time::timeout(timeout, gather(&mut requests, &mut joined, count));
            if gathered.await.is_err() {
                self.crowd.lock().on_timeout();
            }
        }

        joined.close();
        while let Some(request) = joined.recv().await {
            requests.push(request);
        }

        // A request that has ended no longer holds its part of the quota.
        requests.retain(|request| !request.respond.is_closed());
        if requests.is_empty() {
            return;
        }

        let merged = SharedCommands {
            entry: merged_entry(requests.iter().map(|request| &request.commands.entry)),
            count: requests.iter().map(|request| request.commands.count).sum(),
        };
        let mut responses = self.commit_now(&member, merged).await.into_iter();
        for WaitingCommands { commands, respond } in requests {
            drop(respond.send(responses.by_ref().take(commands.count).collect()));
        }
    }
}

/// Adds requests until there are `count` of them, or until they are large.
async fn gather(
    requests: &mut Vec<WaitingCommands>,
    joined: &mut mpsc::Receiver<WaitingCommands>,
    count: usize,
) {
    let mut len: usize = requests.iter().map(|request| request.commands.entry.len()).sum();
    while requests.len() < count
        && len < GATHERED_LEN_MAX
        && let Some(request) = joined.recv().await
    {
        len += request.commands.entry.len();
        requests.push(request);
    }
}

const fn unknown(reason: String, leader: Option<RawNodeId>) -> KvErrorResponse {
    KvErrorResponse::Unknown { reason, leader }
}
