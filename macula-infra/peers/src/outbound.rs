//! Outgoing frames to peers, which are dialled first if necessary.
//!
//! For protocols that send without waiting: the outputs of a state machine become frames here. A
//! frame for a connected peer is sent at once. Others wait in a bounded queue for each peer, while
//! one task dials it. If a frame cannot be sent, its sender is notified once. A sent frame may
//! still be lost with its connection, so a protocol that needs a response waits for one.
//!
//! These dials are [upkeep](crate::link). A protocol that carries the messages of a program also calls
//! [`Pool::mark_needed`].

mod transfers;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::wire::{Frame, HEADER_LEN, HeaderFlags, MessageKind, from_body};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::{BodyReader, Lane};
use macula_infra_transport::memory::{MemoryPermit, MemoryPurpose};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::link::{ConnectionGuard, PeerConnection};
use crate::pacing::DialPacer;
use crate::pool::Pool;
pub use transfers::ContentKey;
use transfers::{BodyAdmission, BodyTransfer, BodyTransfers};

/// Maximum number of peers that are dialled at once.
const DIALS_MAX: usize = 256;

/// Part of these that can be peers which are known only from reports of third nodes.
const UNVERIFIED_DIALS_MAX: usize = DIALS_MAX / 2;

/// Maximum number of frames that wait for one peer.
const WAITING_MAX: usize = 64;

/// Maximum time that frames wait for a connection.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that a received long body waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that a long body waits for a stream. The body states its remaining TTL, which this wait must not prolong much.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// Lowest rate of a long body, in bytes per second. Its stream notices a silent peer much earlier, so this limit only has to
/// end a transfer that the peer drags out.
const TRANSFER_RATE_MIN: u64 = 8 << 10;

/// Maximum time for the transfer of any body.
const TRANSFER_TIMEOUT_MAX: Duration = Duration::from_mins(10);

/// A frame for a peer.
#[derive(derive_more::Debug)]
#[debug("OutgoingFrame {{ kind: {kind:?}, id: {id:?} }}")]
pub struct OutgoingFrame {
    /// Lane of the frame.
    pub lane: Lane,
    /// Frame type.
    pub kind: MessageKind,
    /// Correlation id.
    pub id: u64,
    /// Encoded body.
    pub body: Bytes,
    /// Identity of a message that may be repeated. A long body is not sent while a copy of it is on its way.
    pub content: Option<ContentKey>,
    /// Called if the frame was not sent.
    pub unsent: Box<dyn FnOnce() + Send>,
}

/// Header of a body that is too long for a frame, sent ahead of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BulkHeader {
    /// Length of the body, in bytes.
    pub(crate) len: u64,
}

/// Reads the long body of an [`OutgoingFrame`] of a peer. Returns `None` if the body is malformed,
/// too long or late, or if there is no memory for it.
pub async fn read_long_body(
    link: &PeerConnection,
    header: &Frame,
    body: BodyReader,
    len_max: usize,
) -> Option<(Bytes, MemoryPermit)> {
    let BulkHeader { len } = from_body(&header.body, link.limits()).ok()?;
    let read = body.read((len, len_max), link.memory(), (MemoryPurpose::Message, MEMORY_TIMEOUT));
    tokio::time::timeout(transfer_timeout(len), read).await.ok()?.ok()
}

/// Returns the time in which a body of `len` bytes has to get its memory and arrive.
fn transfer_timeout(len: u64) -> Duration {
    let sending = Duration::from_secs(len / TRANSFER_RATE_MIN);
    (MEMORY_TIMEOUT + sending).min(TRANSFER_TIMEOUT_MAX)
}

impl OutgoingFrame {
    /// Sends the frame on a link's lane, or reports that the lane is full. A long body gets a
    /// stream of its own.
    fn send_on(self, in_flight: ConnectionGuard, bodies: &BodyTransfers) {
        let link = in_flight.link();
        if self.body.len() + HEADER_LEN <= link.limits().frame_len_max {
            let head = (self.kind, HeaderFlags::default(), self.id);
            if link.lane(self.lane).send_raw(head, &self.body).is_err() {
                (self.unsent)();
            }
            return;
        }

        match bodies.admit(link.id, self.content) {
            BodyAdmission::Admitted(transfer) => {
                drop(tokio::spawn(self.send_long(in_flight, transfer)));
            }
            // The first copy arrives, or its own `unsent` is called.
            BodyAdmission::Repeated => {}
            BodyAdmission::Full => (self.unsent)(),
        }
    }

    /// Sends the body on a stream of its own, and keeps `transfer` until the peer has the body.
    async fn send_long(self, in_flight: ConnectionGuard, transfer: BodyTransfer) {
        let Ok(Some(_permit)) = tokio::time::timeout(STREAM_TIMEOUT, transfer.permit()).await
        else {
            return (self.unsent)();
        };

        let link = in_flight.link();
        let header = BulkHeader { len: u64::try_from(self.body.len()).unwrap_or(u64::MAX) };
        let deadline = (TokioClock.now() + transfer_timeout(header.len)).into();
        let head = (self.kind, HeaderFlags::default(), self.id);
        let sending = async {
            let stream = link.bulks().open().await.ok()?;
            stream.send_tracked(head, &header, self.body, link.limits()).await.ok()
        };
        let Ok(Some(body)) = tokio::time::timeout_at(deadline, sending).await else {
            return (self.unsent)();
        };

        // The frame counts as sent, like one that a lane has accepted.
        drop(in_flight);
        drop(tokio::time::timeout_at(deadline, body.ended()).await);
    }
}

/// Sender of frames to peers. Clones share the queues.
#[derive(Debug, Clone)]
pub struct FrameSender {
    pool: Pool,
    waiting: Arc<Mutex<BTreeMap<NodeId, Vec<OutgoingFrame>>>>,
    long_bodies: BodyTransfers,
    pacer: Option<Arc<DialPacer>>,
}

impl FrameSender {
    pub fn new(pool: Pool) -> Self {
        Self { pool, waiting: Arc::default(), long_bodies: BodyTransfers::default(), pacer: None }
    }

    /// Creates a sender whose dials are paced while the machine lacks CPU.
    pub fn paced(pool: Pool) -> Self {
        Self { pacer: Some(Arc::default()), ..Self::new(pool) }
    }

    /// Returns the connection pool.
    pub const fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Counts a log line that a peer has caused. Returns false if the line has to be left out.
    pub fn may_log(&self, peer: NodeId) -> bool {
        self.pool.services().log_limit.allows(peer)
    }

    /// Sends a frame, now or once its peer is connected.
    pub fn send(&self, to: &Contact, frame: OutgoingFrame) {
        if let Some(in_flight) = self.pool.try_acquire(to.node) {
            return frame.send_on(in_flight, &self.long_bodies);
        }

        self.pool.add_hint(to.node, &to.addresses);
        let is_unverified = self.pool.book().is_unverified(to.node);
        let dials_max = if is_unverified { UNVERIFIED_DIALS_MAX } else { DIALS_MAX };

        let mut waiting = self.waiting.lock();
        let dials = waiting.len();
        let refused = match waiting.entry(to.node) {
            Entry::Occupied(mut queue) if queue.get().len() < WAITING_MAX => {
                queue.get_mut().push(frame);
                None
            }
            Entry::Vacant(queue) if dials < dials_max => {
                queue.insert(vec![frame]);
                drop(tokio::spawn(self.clone().dial(to.node)));
                None
            }
            Entry::Occupied(_) | Entry::Vacant(_) => Some(frame),
        };
        drop(waiting);

        if let Some(frame) = refused {
            (frame.unsent)();
        }
    }

    /// Sends the frames that wait for a peer once there is a connection to it.
    async fn dial(self, peer: NodeId) {
        // Even if this task panics, the senders of waiting frames are notified.
        let mut queue = DialQueue { sender: &self, peer, is_taken: false };
        let linking = async {
            if let Some(pacer) = &self.pacer {
                pacer.admit().await;
            }
            self.pool.link_for_upkeep(peer).await
        };
        let linked = tokio::time::timeout(DIAL_TIMEOUT, linking).await;

        let frames = queue.take();
        match linked {
            Ok(Ok(in_flight)) => {
                for frame in frames {
                    frame.send_on(in_flight.clone_guard(), &self.long_bodies);
                }
            }
            Ok(Err(_)) | Err(_) => frames.into_iter().for_each(|frame| (frame.unsent)()),
        }
    }
}

/// Frames that wait for one peer, for the duration of its dial.
struct DialQueue<'a> {
    sender: &'a FrameSender,
    peer: NodeId,
    /// True once the frames were taken. Later frames for the peer wait for another dial.
    is_taken: bool,
}

impl DialQueue<'_> {
    fn take(&mut self) -> Vec<OutgoingFrame> {
        if std::mem::replace(&mut self.is_taken, true) {
            return Vec::new();
        }
        self.sender.waiting.lock().remove(&self.peer).unwrap_or_default()
    }
}

impl Drop for DialQueue<'_> {
    fn drop(&mut self) {
        self.take().into_iter().for_each(|frame| (frame.unsent)());
    }
}

#[cfg(test)]
mod tests;
