//! Shared handle of a live connection, with its drain state.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::supervision::Handle;
use macula_core::wire::{HeaderFlags, Limits, MessageKind};
use macula_infra_transport::lane::{BodyStreams, FrameReader, FrameWriter, Lane};
use macula_infra_transport::memory::PeerMemory;
use macula_infra_transport::{
    Carrier, CloseCode, Closed, Connection, ConnectionLimits, Goodbye, IncomingStreams, PeerHandle,
    TWIN_HINT, Twin, kind,
};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, watch};

use super::in_flight::InFlightCounter;
use super::log_limit::PeerLogLimiter;
use super::session::{ConnectionHandler, ConnectionHandlers, ProtocolHandlers};

/// Time for which a peer counts as needed after a report.
pub const NEED_TTL: Duration = Duration::from_secs(60);

/// Minimum interval at which a connection reports that its peer is needed, in microseconds.
const NEED_REPORT_INTERVAL_US: u64 = 10_000_000;

/// Number of a connection, unique in its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// A live connection.
#[derive(derive_more::Debug)]
#[debug(
    "PeerConnection {{ id: {id:?}, node: {:?}, side: {:?}, .. }}",
    self.peer.node, self.peer.side
)]
pub struct PeerConnection {
    /// Connection id on this node.
    pub id: ConnId,
    peer: Arc<PeerHandle>,
    lanes: [FrameWriter; Lane::ALL.len()],
    body_streams: BodyStreams,
    limits: ConnectionLimits,
    memory: PeerMemory,
    log_limit: PeerLogLimiter,
    pub(super) handlers: ConnectionHandlers,
    in_flight: InFlightCounter,
    created_at: Instant,
    /// Time of the last acquisition, in microseconds since `created_at`.
    last_used_us: AtomicU64,
    /// Earliest time of the next [`ConnectionEvent::Needed`], in microseconds since `created_at`.
    need_report_us: AtomicU64,
    /// Notified when draining begins, when a draining link gets quiet, and when the link is closed.
    pub(super) state_changed: Notify,
    draining: watch::Sender<bool>,
    /// True once the peer was warned that another process uses its identity.
    has_warned: AtomicBool,
    /// Reason of the end. The first one counts.
    closed: Mutex<Option<Closed>>,
    on_event: EventCallback,
    /// The actor that reads the connection.
    pub(super) actor: OnceLock<Handle<ReadLoopEnded>>,
}

/// Event of a connection that concerns the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionEvent {
    /// The peer begins to drain the connection.
    PeerDrains,
    /// The connection is relayed, and carries calls or messages of a program.
    Needed,
}

/// Callback for the events of a connection.
type EventCallback = Box<dyn Fn(ConnectionEvent) + Send + Sync>;

/// Message to the actor of a connection: the reading task has ended.
pub(crate) struct ReadLoopEnded;

/// Receiving ends of a connection.
#[derive(Debug)]
pub struct ConnectionReceivers {
    pub(super) streams: IncomingStreams,
    pub(super) control: FrameReader,
}

/// Operation on a link. A draining link is not closed before this is dropped.
#[derive(Debug)]
pub struct ConnectionGuard(Arc<PeerConnection>);

impl ConnectionGuard {
    /// Returns the link of the operation.
    #[must_use]
    pub const fn link(&self) -> &Arc<PeerConnection> {
        &self.0
    }

    /// Returns a guard for another operation on the same link.
    #[must_use]
    pub(crate) fn clone_guard(&self) -> Self {
        self.0.acquire_for_peer()
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if self.0.in_flight.release() {
            self.0.state_changed.notify_one();
        }
    }
}

impl PeerConnection {
    /// Creates the connection with its services, and the streams that its actor reads.
    pub fn new(
        id: ConnId,
        connection: Connection,
        limits: ConnectionLimits,
        services: &ProtocolHandlers,
        on_event: EventCallback,
    ) -> (Arc<Self>, ConnectionReceivers) {
        let (peer, streams, control, control_out) = connection.into_parts();
        // The control lane comes first, and is open.
        let mut control_out = Some(control_out);
        let lanes = Lane::ALL
            .map(|lane| FrameWriter::new(Arc::clone(&peer), lane, limits, control_out.take()));

        let link = Arc::new(Self {
            id,
            body_streams: BodyStreams::new(Arc::clone(&peer)),
            memory: services.memory.of_peer(peer.proved.then_some(peer.node)),
            log_limit: services.log_limit.clone(),
            peer,
            lanes,
            limits,
            handlers: ConnectionHandlers::default(),
            in_flight: InFlightCounter::default(),
            created_at: TokioClock.now(),
            last_used_us: AtomicU64::new(0),
            need_report_us: AtomicU64::new(0),
            state_changed: Notify::new(),
            draining: watch::Sender::new(false),
            has_warned: AtomicBool::new(false),
            closed: Mutex::new(None),
            on_event,
            actor: OnceLock::new(),
        });
        link.handlers.open(services, &link);
        (link, ConnectionReceivers { streams, control })
    }

    /// Returns the peer's identity and the properties of the connection.
    #[must_use]
    pub fn peer(&self) -> &PeerHandle {
        &self.peer
    }

    /// Returns the node id of the peer.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.peer.node
    }

    /// Returns the sending end of a lane.
    #[must_use]
    pub fn lane(&self, lane: Lane) -> &FrameWriter {
        let [control, rpc, high, normal, low, relay] = &self.lanes;
        match lane {
            Lane::Control => control,
            Lane::Rpc => rpc,
            Lane::PubsubHigh => high,
            Lane::PubsubNormal => normal,
            Lane::PubsubLow => low,
            Lane::Relay => relay,
        }
    }

    /// Sends a frame on the control lane. If that lane is full or closed, the connection is about to
    /// end anyway.
    pub(super) fn send_control<T: Serialize>(&self, kind: MessageKind, id: u64, body: &T) {
        drop(self.lane(Lane::Control).send((kind, HeaderFlags::default(), id), body));
    }

    /// Returns the streams for long bodies.
    #[must_use]
    pub const fn bulks(&self) -> &BodyStreams {
        &self.body_streams
    }

    /// Returns the shared handle of the connection.
    #[must_use]
    pub const fn opener(&self) -> &Arc<PeerHandle> {
        &self.peer
    }

    /// Returns the limits of decoders.
    #[must_use]
    pub const fn limits(&self) -> &Limits {
        &self.limits.limits
    }

    /// Returns the maximum length of a body, in bytes.
    #[must_use]
    pub const fn body_len_max(&self) -> usize {
        self.limits.body_len_max
    }

    /// Returns the memory budget for data of the peer.
    #[must_use]
    pub const fn memory(&self) -> &PeerMemory {
        &self.memory
    }

    /// Counts a log line that the peer has caused. Returns false if the line has to be left out.
    pub fn may_log(&self) -> bool {
        self.log_limit.allows(self.node())
    }

    /// Returns the handler of a service, if the service has one on this link.
    #[must_use]
    pub fn session<S: ConnectionHandler>(&self, first_kind: u8) -> Option<&S> {
        self.handlers.get(first_kind)
    }

    /// Acquires the link for an operation. Returns `None` if the link is draining or has ended.
    #[must_use]
    pub fn acquire(self: &Arc<Self>) -> Option<ConnectionGuard> {
        // A refused operation is counted too, so it needs the guard, whose drop releases it.
        let is_acquired = self.in_flight.acquire();
        let guard = ConnectionGuard(Arc::clone(self));
        if !is_acquired {
            return None;
        }
        self.mark_used();
        Some(guard)
    }

    /// Acquires the link for an operation that the peer began, which is allowed while it drains.
    #[must_use]
    pub fn acquire_for_peer(self: &Arc<Self>) -> ConnectionGuard {
        self.in_flight.acquire();
        self.mark_used();
        ConnectionGuard(Arc::clone(self))
    }

    fn mark_used(&self) {
        self.last_used_us.store(self.age_us(), Ordering::Relaxed);
    }

    /// Records that the connection carries a call or a message of a program, in either direction.
    ///
    /// Such traffic is the node's reason to look for a direct path, so only a relayed connection reports it.
    pub fn mark_needed(&self) {
        if self.peer.path.carrier != Carrier::Overlay {
            return;
        }

        let age_us = self.age_us();
        let next_us = age_us.saturating_add(NEED_REPORT_INTERVAL_US);
        let advance = |due_us| (age_us >= due_us).then_some(next_us);
        if self.need_report_us.try_update(Ordering::Relaxed, Ordering::Relaxed, advance).is_ok() {
            (self.on_event)(ConnectionEvent::Needed);
            self.handlers.needed(self);
        }
    }

    fn age_us(&self) -> u64 {
        let age = TokioClock.now().saturating_duration_since(self.created_at);
        u64::try_from(age.as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns the time of the last acquisition.
    #[must_use]
    pub fn last_used(&self) -> Instant {
        self.created_at + Duration::from_micros(self.last_used_us.load(Ordering::Relaxed))
    }

    /// Returns the number of operations in flight.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.in_flight.count()
    }

    /// Returns true if the link is draining.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.in_flight.is_draining()
    }

    /// Waits until the link is draining or has ended.
    pub async fn left(&self) {
        let mut draining = self.draining.subscribe();
        // The link owns the sender, so the wait cannot fail.
        drop(draining.wait_for(|draining| *draining).await);
    }

    /// Begins to drain if nothing is in flight and the link was not used after `unused_since`.
    /// Returns whether it did.
    pub(crate) fn drain_if_idle(&self, unused_since: Instant) -> bool {
        let drains = self.in_flight.drain_if_idle(|| self.last_used() <= unused_since);
        if drains {
            self.send_goodbye("idle");
        }
        drains
    }

    /// Refuses new operations. The link is closed when it is quiet on both sides.
    pub fn drain(&self, reason: &str) {
        let was_draining = self.in_flight.drain();
        if !was_draining {
            self.send_goodbye(reason);
        }
    }

    fn send_goodbye(&self, reason: &str) {
        self.draining.send_replace(true);
        self.send_control(kind::GOODBYE, 0, &Goodbye { why: reason.to_owned() });
        self.state_changed.notify_one();
    }

    /// Warns the peer, once, that an earlier process with its identity has dialled while this
    /// connection is in use.
    pub(crate) fn warn_of_twin(&self, twin: &PeerHandle) {
        if twin.incarnation >= self.peer.incarnation
            || self.has_warned.swap(true, Ordering::Relaxed)
        {
            return;
        }

        let PeerHandle { node, address, .. } = twin;
        if self.may_log() {
            tracing::warn!(node = node.short(), %address, "two processes use the identity of this peer: {TWIN_HINT}");
        }
        self.send_control(kind::TWIN, 0, &Twin { address: *address });
    }

    /// Handles the peer's goodbye: begins to drain, and reports when the link is quiet.
    pub(super) fn on_goodbye(&self) {
        let was_draining = self.in_flight.drain();
        if !was_draining {
            self.draining.send_replace(true);
            (self.on_event)(ConnectionEvent::PeerDrains);
        }
        self.state_changed.notify_one();
    }

    /// Returns true if the link is draining and nothing is in flight.
    pub(super) fn is_quiet(&self) -> bool {
        self.in_flight.is_quiet()
    }

    /// Closes the connection at once. Operations in flight end with an error.
    pub fn close(&self, code: CloseCode) {
        self.close_as(Closed::Here(code), code);
    }

    /// Closes the connection to a peer that is considered dead, as a long silence would.
    pub(crate) fn close_as_lost(&self) {
        self.close_as(Closed::Silent, CloseCode::Dropped);
    }

    /// Closes a connection that has failed for a reason which its callers should learn.
    pub(crate) fn close_as_failed(&self, reason: &str) {
        self.close_as(Closed::Other(reason.to_owned()), CloseCode::Dropped);
    }

    fn close_as(&self, closed: Closed, code: CloseCode) {
        self.set_closed(closed);
        self.lanes.iter().for_each(FrameWriter::send_batch);
        self.peer.close(code);
        self.state_changed.notify_one();
    }

    /// Sets the reason of the end, unless there is one. Returns the reason that counts.
    pub(super) fn set_closed(&self, closed: Closed) -> Closed {
        self.closed.lock().get_or_insert(closed).clone()
    }

    /// Ends the link, and notifies all its handlers. Called once.
    pub(crate) fn finish(self: &Arc<Self>, closed: &Closed) -> Closed {
        let closed = self.set_closed(closed.clone());
        self.in_flight.drain();
        self.draining.send_replace(true);
        self.handlers.close(self, &closed);
        ::metrics::counter!(macula_infra_transport::metrics::CLOSED, "reason" => closed.kind())
            .increment(1);
        closed
    }

    /// Kills the link's actor, as a fault would: for drills. The connection ends with the actor.
    pub fn kill(&self) {
        if let Some(actor) = self.actor.get().and_then(Handle::actor_ref) {
            actor.kill();
        }
    }

    /// Returns the reason of the end, or `None` while the link is open.
    #[must_use]
    pub fn ended(&self) -> Option<Closed> {
        self.closed.lock().clone()
    }
}
