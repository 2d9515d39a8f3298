//! Session of the DHT on one connection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::wire::{Frame, MessageKind};
use macula_infra_peers::access::{Authorizer, AuthorizerInternals as _};
use macula_infra_peers::link::{ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight};
use macula_infra_peers::outbound::read_long_body;
use macula_infra_peers::pool::AddressBook;
use macula_infra_peers::pool::metrics::remembered;
use macula_infra_transport::Closed;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::{BodyReader, Lane};
use macula_infra_transport::memory::{MemoryPermit, MemoryPurpose, decoded_len};
use macula_infra_transport::overlay::is_overlay;
use parking_lot::Mutex;

use super::client::{Dht, DhtInternals as _};
use super::proto::mesh_clock;
use super::proto::node::Input;
use super::proto::requests::{DhtOutboundFailure, RequestId};
use super::wire::{self, BODY_LEN_MAX, DhtReply, Request};

/// First message kind of the DHT.
const FIRST_KIND: u8 = 0x30;

/// Operations for the receiver.
pub(super) const REQUEST: MessageKind = MessageKind(FIRST_KIND);

/// Results of a request, with its correlation id.
pub(super) const REPLY: MessageKind = MessageKind(FIRST_KIND + 1);

/// Bit in the id of a request that polls a clock, and of its reply. The ids of other requests count up from 0.
pub(super) const POLL_FLAG: u64 = 1 << 63;

/// Interval at which the wall clock of each peer is compared with this node's.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the input for a request that was not sent.
pub(super) const fn undelivered(id: RequestId) -> Input {
    Input::Undelivered { id, fault: DhtOutboundFailure::Unreachable }
}

/// Opens a session on each connection.
#[derive(Debug, Clone)]
pub struct DhtService {
    /// Handle to the DHT.
    pub dht: Dht,
    /// Addresses of other nodes.
    pub book: AddressBook,
    /// Access rules of this node.
    pub access: Authorizer,
}

impl ProtocolHandler for DhtService {
    fn first_kind(&self) -> u8 {
        FIRST_KIND
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        // A peer of another realm may find nodes. The state machine refuses its other operations.
        &[(REQUEST, SenderRight::Trusted), (REPLY, SenderRight::Trusted)]
    }

    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        let is_foreign = !self.access.is_of_this_realm(link.peer());
        self.dht.opened(link.node(), is_foreign);
        self.access.remember(link.peer());

        let Self { dht, book, .. } = self.clone();
        let session = DhtConnection { dht, book, is_foreign, compared_at: Mutex::new(None) };
        // An untrusted peer, which is reported but not refused, does not enter the routing table.
        // Nor does a peer of another realm, which would store records of that realm.
        if link.peer().trusted && !is_foreign && can_be_dialled(link) {
            let contact = session.contact(link);
            self.dht.connected(contact, link.peer().incarnation);
        }
        Arc::new(session)
    }

    fn retain_nodes(&self, is_known: &dyn Fn(NodeId) -> bool) {
        let stats = self.dht.stats();
        self.dht.mesh_clock().retain(is_known);
        self.dht.publications().lock().remove_expired(self.dht.since_epoch());
        remembered("dht_peers", self.dht.peers().lock().retain(is_known));
        remembered("dht_rates", stats.rated_peers);
        remembered("dht_round_trips", stats.requests.peers);
        remembered("roles", self.access.retain_roles(is_known));
    }
}

/// Returns true if the peer announces an address that works without a relay.
fn can_be_dialled(link: &PeerConnection) -> bool {
    link.peer().listen.iter().any(|address| !is_overlay(*address))
}

/// Handler of the DHT frames of one connection.
#[derive(Debug)]
struct DhtConnection {
    dht: Dht,
    book: AddressBook,
    /// True if the peer uses the names of another realm.
    is_foreign: bool,
    /// Time of the last comparison of the peer's wall clock with this node's.
    compared_at: Mutex<Option<Instant>>,
}

impl DhtConnection {
    /// Returns the peer's contact, without addresses if the peer cannot be dialled or is of another
    /// realm.
    fn contact(&self, link: &PeerConnection) -> Contact {
        let node = link.node();
        let addresses = if can_be_dialled(link) && !self.is_foreign {
            self.book.addresses(node)
        } else {
            Vec::new()
        };
        Contact::new(node, addresses).without_relayed()
    }

    /// Compares the peer's time with this node's, if the frame belongs to a poll or the last comparison is old.
    fn compare_clocks(&self, node: NodeId, frame: &Frame, body: &[u8]) {
        let now = TokioClock.now();
        let is_of_poll = frame.id & POLL_FLAG != 0;
        let mut compared_at = self.compared_at.lock();
        let is_recent = compared_at.is_some_and(|at| now < at + COMPARE_INTERVAL);
        if is_recent && !is_of_poll {
            return;
        }

        let Some(time) = wire::sender_time(body) else { return };
        *compared_at = Some(now);
        let is_vote = is_of_poll && frame.kind == REPLY;
        let poll = if is_vote { u32::try_from(frame.id & !POLL_FLAG).ok() } else { None };
        self.dht.tell_clock(mesh_clock::Input::PeerTime { node, time, poll });
    }

    /// Passes a request or a reply to the actor, if there is memory for it. A dropped one counts as lost: the
    /// sender of a request has a timeout.
    fn received(
        &self,
        link: &PeerConnection,
        frame: &Frame,
        body: &[u8],
        mut permit: MemoryPermit,
    ) {
        if permit.resize(decoded_len(body)).is_err() {
            return;
        }

        let Frame { kind, id, .. } = *frame;
        if !self.is_foreign {
            self.compare_clocks(link.node(), frame, body);
        }
        if kind == REPLY && id & POLL_FLAG != 0 {
            return;
        }

        let input = if kind == REQUEST {
            let ops = Request::decode(body).ok().map(|request| request.ops);
            let is_foreign = self.is_foreign;
            Input::Request { from: self.contact(link), is_foreign, id, ops }
        } else {
            let results = DhtReply::decode(body).ok().map(|reply| reply.results);
            Input::Reply { from: link.node(), id: RequestId(id), results }
        };
        self.dht.receive(input, permit);
    }
}

impl ConnectionHandler for DhtConnection {
    fn frame(&self, link: &Arc<PeerConnection>, _lane: Lane, frame: Frame) {
        self.received(
            link,
            &frame,
            &frame.body,
            link.memory().empty_permit(MemoryPurpose::Message),
        );
    }

    fn bulk(
        self: Arc<Self>,
        link: Arc<PeerConnection>,
        about: Frame,
        body: BodyReader,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some((body, permit)) = read_long_body(&link, &about, body, BODY_LEN_MAX).await {
                self.received(&link, &about, &body, permit);
            }
        })
    }

    fn unsupported(&self, link: &Arc<PeerConnection>, kind: MessageKind, _id: u64) {
        // The notice ends the requests to its sender. The id could be that of a request to another peer.
        if kind == REQUEST {
            self.dht.actor().send(Input::Lost { node: link.node(), is_connected: false });
        }
    }

    fn closed(&self, link: &Arc<PeerConnection>, _closed: &Closed) {
        self.dht.closed(link.node());
    }
}
