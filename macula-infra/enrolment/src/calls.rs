//! Requests of this node to issuers, while they wait for their responses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_core::wire::{HeaderFlags, MessageKind};
use macula_infra_peers::link::{ConnId, PeerConnection};
use macula_infra_transport::lane::Lane;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::oneshot;

use crate::error::Error;
use crate::wire::{IssuerRequest, IssuerResult, REQUEST};

/// Callers by the connection and the id of their request.
#[derive(Default)]
pub(crate) struct OpenCalls {
    next_id: AtomicU64,
    waiting: Mutex<BTreeMap<(ConnId, u64), oneshot::Sender<IssuerResult>>>,
}

impl OpenCalls {
    /// Sends a request to the issuer at the other end of a connection, and waits for the response without a time limit.
    pub(crate) async fn call(
        &self,
        link: &PeerConnection,
        request: &IssuerRequest,
    ) -> IssuerResult {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, response) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            waiting.retain(|_, caller| !caller.is_closed());
            waiting.insert((link.id, id), sender);
        }

        send(link, Lane::Rpc, REQUEST, id, request)?;
        response.await.unwrap_or_else(|_closed| {
            Err(Error::Unknown("the connection to the issuer has ended".to_owned()))
        })
    }

    /// Passes a response to its caller, if one waits.
    pub(crate) fn complete(&self, conn: ConnId, id: u64, result: impl FnOnce() -> IssuerResult) {
        let caller = self.waiting.lock().remove(&(conn, id));
        if let Some(caller) = caller {
            // The caller may have timed out.
            drop(caller.send(result()));
        }
    }

    /// Fails the calls on a connection that has ended.
    pub(crate) fn end_all(&self, conn: ConnId) {
        self.waiting.lock().retain(|(of_call, _id), _| *of_call != conn);
    }
}

/// Sends a frame of this service.
pub(crate) fn send(
    link: &PeerConnection,
    lane: Lane,
    kind: MessageKind,
    id: u64,
    body: &impl Serialize,
) -> Result<(), Error> {
    let sent = link.lane(lane).send((kind, HeaderFlags::default(), id), body);
    sent.map_err(|error| {
        Error::Unavailable(format!("cannot send to {}: {error}", link.node().short()))
    })
}
