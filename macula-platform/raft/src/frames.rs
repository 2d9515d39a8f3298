//! Compact messages of replication, for the bare frames of a connection.
//!
//! A frame is MessagePack with its fields by position, so another format needs a new variant. A member declines a frame
//! that it cannot read, and the sender then makes a call. The frame omits what the connection proves: the nodes of both
//! members. It also omits the leader of a vote or an entry, where that is the sender.

use macula_core::identity::NodeId;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{CommittedLeaderId, EntryPayload};
use serde::{Deserialize, Serialize, Serializer};

use super::generations::GenerationPair;
use super::pace::entries_len;
use super::types::{LogId, MemberId, RaftEntry, Types, Vote};
use super::wire::{self, RaftRequest, RaftRequestBody};

/// Maximum size of the entries in a frame, in bytes. The cost of a call does not matter for more.
const ENTRIES_LEN_MAX: usize = 60 << 10;

/// Usual size of a frame without its entries, in bytes.
const HEAD_LEN: usize = 160;

/// Frame from another member.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and is not stored"
)]
pub(super) enum ReceivedFrame {
    /// Request whose body is [`RaftRequestBody::Append`]. The response is an [`AppendOutcome`].
    Append(RaftRequest),
    /// Request of a follower for commit notices, until the entry with this index is committed.
    Await { from: MemberId, index: u64 },
}

/// Response of a follower to entries.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AppendOutcome {
    pub(super) response: AppendEntriesResponse<MemberId>,
    /// True if the follower needs a notice of the commit of these entries.
    pub(super) is_awaited: bool,
}

/// Members of a frame with entries, and their files.
#[derive(Debug, Clone, Copy)]
pub(super) struct AppendHead {
    pub(super) from: MemberId,
    pub(super) to: MemberId,
    pub(super) group: Option<MemberId>,
    pub(super) generations: GenerationPair,
}

#[derive(Serialize, Deserialize)]
enum RaftFrame<E> {
    Append(AppendFrame<E>),
    Await { from_incarnation: u64, index: u64 },
}

#[derive(Serialize, Deserialize)]
struct AppendFrame<E> {
    from_incarnation: u64,
    to_incarnation: u64,
    group: Option<MemberId>,
    generations: GenerationPair,
    /// Term that the sender has won.
    term: u64,
    previous: Option<FrameLogId>,
    commit: Option<FrameLogId>,
    entries: E,
}

#[derive(Serialize, Deserialize)]
struct FrameEntry<P> {
    id: FrameLogId,
    payload: P,
}

#[derive(Serialize, Deserialize)]
struct FrameLogId {
    term: u64,
    /// `None` for the sender.
    leader: Option<MemberId>,
    index: u64,
}

impl FrameLogId {
    fn new(id: LogId, sender: MemberId) -> Self {
        let leader = Some(id.leader_id.node_id).filter(|leader| *leader != sender);
        Self { term: id.leader_id.term, leader, index: id.index }
    }

    fn expand(self, sender: MemberId) -> LogId {
        LogId::new(CommittedLeaderId::new(self.term, self.leader.unwrap_or(sender)), self.index)
    }
}

/// Entries that are encoded where they are. A command has its encoding already, and is only copied.
struct BorrowedEntries<'a> {
    entries: &'a [RaftEntry],
    sender: MemberId,
}

impl Serialize for BorrowedEntries<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.entries.iter().map(|entry| FrameEntry {
            id: FrameLogId::new(entry.log_id, self.sender),
            payload: &entry.payload,
        }))
    }
}

/// Encodes entries of a leader, a heartbeat or a commit notice. Returns `None` if the request has no frame.
pub(super) fn write_append(
    head: AppendHead,
    request: &AppendEntriesRequest<Types>,
) -> Option<Vec<u8>> {
    let AppendHead { from, to, group, generations } = head;
    let term = request.vote.leader_id().term;
    let len = entries_len(&request.entries);
    if len > ENTRIES_LEN_MAX || request.vote != Vote::new_committed(term, from) {
        return None;
    }

    let frame = AppendFrame {
        from_incarnation: from.incarnation(),
        to_incarnation: to.incarnation(),
        group,
        generations,
        term,
        previous: request.prev_log_id.map(|id| FrameLogId::new(id, from)),
        commit: request.leader_commit.map(|id| FrameLogId::new(id, from)),
        entries: BorrowedEntries { entries: &request.entries, sender: from },
    };
    write(&RaftFrame::Append(frame), len)
}

/// Encodes the request of a follower for commit notices.
pub(super) fn write_await(from: MemberId, index: u64) -> Option<Vec<u8>> {
    write(&RaftFrame::<()>::Await { from_incarnation: from.incarnation(), index }, 0)
}

/// Encodes the response to entries.
pub(super) fn write_outcome(outcome: &AppendOutcome) -> Option<Vec<u8>> {
    write(outcome, 0)
}

fn write(message: &impl Serialize, entries_len: usize) -> Option<Vec<u8>> {
    let mut frame = Vec::with_capacity(HEAD_LEN + entries_len);
    rmp_serde::encode::write(&mut frame, message).ok()?;
    Some(frame)
}

/// Decodes a frame that the connection to `sender` has brought to the node of the member `own`.
pub(super) fn read(frame: &[u8], sender: NodeId, own: MemberId) -> Option<ReceivedFrame> {
    let frame: AppendFrame<Vec<FrameEntry<EntryPayload<Types>>>> = match wire::read(frame).ok()? {
        RaftFrame::Append(frame) => frame,
        RaftFrame::Await { from_incarnation, index } => {
            let from = MemberId::new(sender, from_incarnation);
            return Some(ReceivedFrame::Await { from, index });
        }
    };

    let from = MemberId::new(sender, frame.from_incarnation);
    let expand = |FrameEntry { id, payload }| RaftEntry { log_id: id.expand(from), payload };
    let append = AppendEntriesRequest {
        vote: Vote::new_committed(frame.term, from),
        prev_log_id: frame.previous.map(|id| id.expand(from)),
        entries: frame.entries.into_iter().map(expand).collect(),
        leader_commit: frame.commit.map(|id| id.expand(from)),
    };
    Some(ReceivedFrame::Append(RaftRequest {
        from,
        to: MemberId::new(own.node().ok()?, frame.to_incarnation),
        group: frame.group,
        generations: Some(frame.generations),
        body: RaftRequestBody::Append(append),
    }))
}
