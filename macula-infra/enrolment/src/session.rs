//! Frames of one connection: revocation lists, renewed certificates, and requests to an issuer.
//!
//! Access rules do not apply to these frames, because a node that may call nothing must still renew its certificate and learn
//! of revocations. Lists, certificates and their requests carry signatures. The other requests need the role `operator`.

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::rate_limit::{TokenBucket, TokenRate};
use macula_core::wire::{Frame, MessageKind, from_body};
use macula_infra_peers::link::{ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight};
use macula_infra_transport::lane::Lane;
use macula_infra_transport::{Closed, PeerRenewal};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::calls::send;
use crate::client::{Enrolment, Shared, is_operator};
use crate::error::Error;
use crate::issuer::IssuerCaller;
use crate::proto::Input;
use crate::wire::{
    AFTER_RENEWAL, AT_CONNECTION, CHAIN, IssuerRequest, IssuerResult, LISTS, ListMessage, REQUEST,
    RESPONSE, WireChain, not_understood, to_wire,
};

/// Budget of a connection. A message about lists costs one token.
const FRAME_RATE: TokenRate = TokenRate { per_s: 250, burst: 1_000 };

/// Cost of a frame whose signatures this node verifies.
const SIGNED_FRAME_COST: u32 = 5;

/// Maximum number of requests of one connection that an issuer works on.
const REQUESTS_MAX: usize = 16;

/// Time after a renewal in which a new connection may still have presented the previous certificate: the longest handshake.
const HANDSHAKE_DURATION_MAX: Duration = Duration::from_secs(60);

/// Handler of the enrolment's frames on all connections.
#[derive(Debug, Clone)]
pub struct EnrolmentService(pub Enrolment);

impl ProtocolHandler for EnrolmentService {
    fn first_kind(&self) -> u8 {
        LISTS.0
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        // Realms that share an authority share its certificates and lists.
        &[
            (LISTS, SenderRight::Trusted),
            (CHAIN, SenderRight::Trusted),
            (REQUEST, SenderRight::Trusted),
            (RESPONSE, SenderRight::Trusted),
        ]
    }

    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        let shared = &self.0.0;
        let now = TokioClock.now();
        if link.peer().trusted && shared.credentials().trusts_certificates() {
            shared.links.lock().insert(link.id, Arc::downgrade(link));
            shared.spread.send_unbounded(Input::Connected { conn: link.id, node: link.node() });

            let renewed_at = *shared.renewed_at.lock();
            if renewed_at.is_some_and(|at| now < at + HANDSHAKE_DURATION_MAX) {
                send_chain(shared, link, AT_CONNECTION);
            }
        }

        Arc::new(EnrolmentSession {
            shared: Arc::clone(shared),
            budget: Mutex::new(TokenBucket::full(now, FRAME_RATE)),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        })
    }
}

struct EnrolmentSession {
    shared: Arc<Shared>,
    budget: Mutex<TokenBucket>,
    requests: Arc<Semaphore>,
}

/// Sends a message about lists. The state machine repeats what is lost.
pub(crate) fn send_list_message(link: &PeerConnection, message: &ListMessage) {
    // A long part must not delay the heartbeats on the control lane.
    let lane = if matches!(message, ListMessage::Part(_)) { Lane::Rpc } else { Lane::Control };
    drop(send(link, lane, LISTS, 0, message));
}

/// Sends this node's new certificate to all its peers, so that their connections outlast the previous one.
pub(crate) fn announce_chain(shared: &Shared) {
    *shared.renewed_at.lock() = Some(TokioClock.now());
    for link in links(shared) {
        send_chain(shared, &link, AFTER_RENEWAL);
    }
}

/// Returns the connections to trusted peers.
pub(crate) fn links(shared: &Shared) -> Vec<Arc<PeerConnection>> {
    shared.links.lock().values().filter_map(std::sync::Weak::upgrade).collect()
}

fn send_chain(shared: &Shared, link: &PeerConnection, occasion: u64) {
    let Some(chain) = shared.credentials().own_chain() else { return };
    if send(link, Lane::Control, CHAIN, occasion, &to_wire(&chain)).is_err() {
        on_chain_not_taken(link, occasion);
    }
}

/// Replaces a connection whose peer knows only the previous certificate, and would close it at the end of that one.
fn on_chain_not_taken(link: &PeerConnection, occasion: u64) {
    // Otherwise each successor of a new connection would be replaced too.
    if occasion == AFTER_RENEWAL {
        link.drain("renewed certificate");
    }
}

impl EnrolmentSession {
    fn is_within_budget(&self, cost: u32) -> bool {
        self.budget.lock().take(TokioClock.now(), FRAME_RATE, cost).is_ok()
    }

    fn on_list_message(&self, link: &PeerConnection, frame: &Frame) {
        if self.is_within_budget(1)
            && let Ok(message) = from_body(&frame.body, link.limits())
        {
            self.shared.spread.send(Input::Message { conn: link.id, message });
        }
    }

    fn on_chain(&self, link: &PeerConnection, frame: &Frame) {
        if !self.is_within_budget(SIGNED_FRAME_COST) {
            return on_chain_not_taken(link, frame.id);
        }
        let Ok(chain) = from_body::<WireChain>(&frame.body, link.limits()) else { return };

        let chain = chain.into_iter().map(Vec::from).collect();
        match link.peer().renew(self.shared.credentials(), chain) {
            Ok(PeerRenewal::Accepted) => {}
            Ok(PeerRenewal::NeedsConnection) => link.drain("other roles"),
            Err(refusal) if link.may_log() => {
                tracing::warn!(
                    peer = link.node().short(),
                    "refused the new certificate of a peer: {refusal}"
                );
            }
            Err(_refusal) => {}
        }
    }

    fn on_request(&self, link: &Arc<PeerConnection>, frame: &Frame) {
        let id = frame.id;
        // A requester without a response asks another issuer.
        let respond = move |link: &PeerConnection, result: IssuerResult| {
            drop(send(link, Lane::Rpc, RESPONSE, id, &result));
        };

        let of_connection = Arc::clone(&self.requests).try_acquire_owned();
        let of_node = Arc::clone(&self.shared.requests).try_acquire_owned();
        let (Ok(of_connection), Ok(of_node)) = (of_connection, of_node) else {
            return respond(link, Err(Error::Overloaded));
        };
        if !self.is_within_budget(SIGNED_FRAME_COST) {
            return respond(link, Err(Error::Overloaded));
        }
        let Ok(request) = from_body::<IssuerRequest>(&frame.body, link.limits()) else {
            return respond(
                link,
                Err(Error::invalid("the issuer does not understand the request")),
            );
        };

        let requester =
            IssuerCaller { node: link.node(), is_operator: is_operator(&link.peer().roles) };
        let shared = Arc::clone(&self.shared);
        let in_flight = link.acquire_for_peer();
        drop(tokio::spawn(async move {
            respond(in_flight.link(), shared.serve(requester, &request).await);
            drop((of_connection, of_node));
        }));
    }
}

impl ConnectionHandler for EnrolmentSession {
    fn frame(&self, link: &Arc<PeerConnection>, _lane: Lane, frame: Frame) {
        match frame.kind {
            LISTS => self.on_list_message(link, &frame),
            CHAIN => self.on_chain(link, &frame),
            REQUEST => self.on_request(link, &frame),
            RESPONSE => self.shared.calls.complete(link.id, frame.id, || {
                from_body(&frame.body, link.limits()).unwrap_or_else(|_later| Err(not_understood()))
            }),
            _ => {}
        }
    }

    fn unsupported(&self, link: &Arc<PeerConnection>, kind: MessageKind, id: u64) {
        match kind {
            LISTS => {
                self.shared.spread.send(Input::Closed { conn: link.id });
            }
            CHAIN => on_chain_not_taken(link, id),
            REQUEST => self.shared.calls.complete(link.id, id, || Err(Error::NoIssuer)),
            _ => {}
        }
    }

    fn closed(&self, link: &Arc<PeerConnection>, _closed: &Closed) {
        self.shared.calls.end_all(link.id);
        if self.shared.links.lock().remove(&link.id).is_some() {
            self.shared.spread.send_unbounded(Input::Closed { conn: link.id });
        }
    }
}
