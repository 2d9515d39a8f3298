//! Registry of the live connections, the waiting callers and the current policy.
//!
//! Each change and its notification are one atomic step. So a restarted policy learns of every event
//! exactly once, and no caller waits for an incarnation that has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_core::driver::InputQueue;
use macula_core::identity::NodeId;
use macula_infra_transport::{Carrier, Side};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::error::ConnectError;
use super::proto::{ADOPTED, AcquireId, AttemptId, ConnId, Input, ProtectReason};
use crate::link::PeerConnection;

/// Maximum number of callers that wait for a connection.
pub(super) const WAITING_MAX: usize = 65_536;

/// Maximum time that a caller waits for the policy to start.
const POLICY_TIMEOUT: Duration = Duration::from_secs(30);

/// Response of the policy to a request for a connection.
type AcquireResponse = Result<Arc<PeerConnection>, ConnectError>;

#[derive(Default)]
struct Inner {
    links: BTreeMap<ConnId, Arc<PeerConnection>>,
    waiting: BTreeMap<AcquireId, oneshot::Sender<AcquireResponse>>,
    protected: BTreeSet<(NodeId, ProtectReason)>,
    inbox: Option<InputQueue<Input>>,
}

impl Inner {
    fn send(&self, input: Input) {
        if let Some(inbox) = &self.inbox {
            inbox.push_unbounded(input);
        }
    }
}

/// Live connections, waiting callers and the inbox of the policy.
#[derive(Default)]
pub(super) struct ConnectionRegistry {
    inner: Mutex<Inner>,
    last_id: AtomicU64,
    attached: Notify,
}

impl ConnectionRegistry {
    pub(super) fn next_id(&self) -> ConnId {
        ConnId(self.last_id.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn add(&self, link: &Arc<PeerConnection>, attempt: AttemptId) {
        let mut inner = self.inner.lock();
        inner.links.insert(link.id, Arc::clone(link));
        inner.send(opened_input(link, attempt));
    }

    pub(super) fn remove(&self, conn: ConnId, clean: bool) {
        let mut inner = self.inner.lock();
        let removed = inner.links.remove(&conn);
        if removed.is_some() {
            inner.send(Input::Closed { conn, clean });
        }
        drop(inner);
        drop(removed);
    }

    pub(super) fn get(&self, conn: ConnId) -> Option<Arc<PeerConnection>> {
        self.inner.lock().links.get(&conn).cloned()
    }

    pub(super) fn links(&self) -> Vec<Arc<PeerConnection>> {
        self.inner.lock().links.values().cloned().collect()
    }

    /// Sends an input to the policy, if it runs. A new incarnation needs no notice of connections
    /// that it never knew.
    pub(super) fn send(&self, input: Input) {
        self.inner.lock().send(input);
    }

    /// Protects the connection to a peer, for this incarnation of the policy and later ones.
    pub(super) fn protect(&self, peer: NodeId, reason: ProtectReason) {
        let mut inner = self.inner.lock();
        inner.protected.insert((peer, reason));
        inner.send(Input::Protect { peer, reason });
    }

    /// Removes one reason to protect the connection to a peer.
    pub(super) fn unprotect(&self, peer: NodeId, reason: ProtectReason) {
        let mut inner = self.inner.lock();
        inner.protected.remove(&(peer, reason));
        inner.send(Input::Unprotect { peer, reason });
    }

    /// Attaches a new incarnation of the policy, and announces all live connections to it. Callers
    /// that waited for the last one repeat their requests.
    pub(super) fn attach(&self, inbox: &InputQueue<Input>) {
        let mut inner = self.inner.lock();
        for &(peer, reason) in &inner.protected {
            inbox.push_unbounded(Input::Protect { peer, reason });
        }
        for link in inner.links.values() {
            inbox.push_unbounded(opened_input(link, ADOPTED));
        }

        inner.inbox = Some(inbox.clone());
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        drop(waiting);
        self.attached.notify_waiters();
    }

    /// Detaches the policy. Callers that wait for its response repeat their requests.
    pub(super) fn detach(&self) {
        let mut inner = self.inner.lock();
        inner.inbox = None;
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        drop(waiting);
    }

    /// Sends a request for a connection once the policy runs, and returns the receiver of the
    /// response. Receiving fails if the policy was restarted, or the granted connection has ended.
    pub(super) async fn request(
        &self,
        id: AcquireId,
        input: Input,
    ) -> Result<oneshot::Receiver<AcquireResponse>, ConnectError> {
        let requesting = async {
            let mut input = Some(input);
            loop {
                // Created before the attempt, so that it sees a policy which attaches in between.
                let attached = self.attached.notified();
                if let Some(requested) = self.try_request(id, &mut input) {
                    return requested;
                }
                attached.await;
            }
        };
        let requested = tokio::time::timeout(POLICY_TIMEOUT, requesting).await;
        requested.unwrap_or(Err(ConnectError::NotReady("the connection pool is restarting")))
    }

    /// Sends a request, or returns `None` if there is no policy now.
    fn try_request(
        &self,
        id: AcquireId,
        input: &mut Option<Input>,
    ) -> Option<Result<oneshot::Receiver<AcquireResponse>, ConnectError>> {
        let mut inner = self.inner.lock();
        let inbox = inner.inbox.clone()?;
        if inner.waiting.len() >= WAITING_MAX {
            return Some(Err(ConnectError::NotReady("too many callers wait for connections")));
        }

        // The policy cannot respond before the lock is released.
        if inbox.try_push(input.take()?).is_err() {
            return Some(Err(ConnectError::NotReady("the queue of the connection pool is full")));
        }
        let (response, receiver) = oneshot::channel();
        inner.waiting.insert(id, response);
        Some(Ok(receiver))
    }

    /// Returns the caller that a response is for, or `None` if it has cancelled its request.
    pub(super) fn take_caller(&self, id: AcquireId) -> Option<oneshot::Sender<AcquireResponse>> {
        self.inner.lock().waiting.remove(&id)
    }

    /// Cancels the request of a caller.
    pub(super) fn cancel(&self, id: AcquireId) {
        let mut inner = self.inner.lock();
        let waiting = inner.waiting.remove(&id);
        if waiting.is_some() {
            inner.send(Input::Cancel { request: id });
        }
        drop(inner);
        drop(waiting);
    }
}

/// Returns the input that announces a live connection to the policy. `attempt` is the dial that made
/// the connection, if this node has dialled it.
fn opened_input(link: &PeerConnection, attempt: AttemptId) -> Input {
    let conn = link.id;
    let peer = link.node();
    let incarnation = link.peer().incarnation;
    let relayed = link.peer().path.carrier == Carrier::Overlay;
    let tunnel = (link.peer().path.carrier == Carrier::Tcp).then_some(link.peer().address);
    match link.peer().side {
        Side::Acceptor => Input::Accepted { peer, conn, incarnation, relayed },
        Side::Dialler => Input::Dialed { attempt, conn, peer, incarnation, relayed, tunnel },
    }
}
