//! Supervised actor that owns the endpoint, and the slot through which others access it.

use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use macula_core::supervision::{LocalMessage, PlainActor, Shutdown, Start, Worker, impl_actor};
use parking_lot::Mutex;
use ractor::{ActorProcessingErr, ActorRef};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::close::CloseCode;
use super::config::Config;
use super::connection::Connection;
use super::endpoint::Endpoint;
use super::handshake::LocalNode;
use super::peer::PeerHandle;
use super::sockets::Sockets;
use super::tls::Credentials;

/// Time for the close frames to reach the peers when the node stops.
const CLOSE_DELAY: Duration = Duration::from_millis(200);

/// Maximum time between two checks of the certificates of live connections.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3_600);

/// Slot with the current endpoint. Empty while the endpoint restarts. Clones share the slot.
#[derive(derive_more::Debug, Clone, Default)]
#[debug("EndpointSlot {{ is_up: {:?} }}", self.0.live.load().is_some())]
pub struct EndpointSlot(Arc<EndpointSlotState>);

#[derive(Default)]
struct EndpointSlotState {
    live: ArcSwapOption<LiveEndpoint>,
    watched: Mutex<WatchedPeers>,
    /// Notified for each newly watched connection.
    added: Notify,
}

/// Connections whose peers are verified again.
#[derive(Default)]
struct WatchedPeers {
    all: Vec<Weak<PeerHandle>>,
    /// Connections that were not verified since they are watched.
    new: Vec<Weak<PeerHandle>>,
}

struct LiveEndpoint {
    endpoint: Endpoint,
    gone: CancellationToken,
}

impl EndpointSlot {
    /// Returns the endpoint, and a token that is cancelled when the endpoint has ended. `None` while
    /// the endpoint restarts.
    #[must_use]
    pub fn get(&self) -> Option<(Endpoint, CancellationToken)> {
        self.0.live.load().as_ref().map(|live| (live.endpoint.clone(), live.gone.clone()))
    }

    /// Registers a connection, whose peer is verified again whenever trust changes or its certificate expires.
    pub fn watch(&self, peer: &Arc<PeerHandle>) {
        let mut watched = self.0.watched.lock();
        // Ended connections are removed only when the list would have to grow.
        if watched.all.len() == watched.all.capacity() {
            watched.all.retain(|peer| peer.strong_count() > 0);
        }
        watched.all.push(Arc::downgrade(peer));
        watched.new.push(Arc::downgrade(peer));
        drop(watched);
        self.0.added.notify_one();
    }

    fn watched(&self) -> Vec<Arc<PeerHandle>> {
        let mut watched = self.0.watched.lock();
        watched.new = Vec::new();
        watched.all.retain(|peer| peer.strong_count() > 0);
        watched.all.iter().filter_map(Weak::upgrade).collect()
    }

    fn newly_watched(&self) -> Vec<Arc<PeerHandle>> {
        let new = std::mem::take(&mut self.0.watched.lock().new);
        new.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Handler of the connections that peers dial.
pub type IncomingHandler = Arc<dyn Fn(Connection, CancellationToken) + Send + Sync>;

/// Dependencies of an endpoint, which each of its incarnations gets again.
#[derive(derive_more::Debug, Clone)]
#[debug("EndpointParts {{ me: {me:?}, .. }}")]
pub struct EndpointParts {
    /// Configuration of the endpoint.
    pub config: Config,
    /// The sockets, which outlive the endpoint.
    pub sockets: Arc<Sockets>,
    /// Identity of the node.
    pub me: LocalNode,
    /// Slot through which others access the endpoint.
    pub current: EndpointSlot,
    /// Handler of incoming connections.
    pub sink: IncomingHandler,
}

/// Returns the worker that holds the endpoint.
///
/// # Errors
///
/// Never: its id is valid.
pub fn worker(parts: EndpointParts) -> Result<Worker<EndpointActor>, macula_core::path::InvalidId> {
    let make = move |_: &_| Ok(Start::Run(EndpointActor, parts.clone()));
    Ok(Worker::with("endpoint", make)?.shutdown(Shutdown::Timeout(Duration::from_secs(2))))
}

/// Actor that owns the endpoint.
#[derive(Debug)]
pub struct EndpointActor;

/// Message that a task of the endpoint has ended unexpectedly. The endpoint fails, and its supervisor
/// restarts it.
#[derive(Debug)]
pub struct EndpointFailed(String);

/// State of a running endpoint. Fields drop in order: first the endpoint leaves its slot, then its
/// tasks end.
#[derive(Debug)]
pub struct EndpointActorState {
    slot: OccupiedSlot,
    _gone: DropGuard,
    _tasks: JoinSet<()>,
}

/// Guard that removes the endpoint from its slot when dropped, and ends it.
#[derive(Debug)]
struct OccupiedSlot(EndpointSlot);

impl Drop for OccupiedSlot {
    fn drop(&mut self) {
        if let Some(live) = self.0.0.live.swap(None) {
            live.endpoint.ended().cancel();
        }
    }
}

impl LocalMessage for EndpointFailed {}

impl_actor!(EndpointActor);

impl PlainActor for EndpointActor {
    type Msg = EndpointFailed;
    type State = EndpointActorState;
    type Arguments = EndpointParts;

    async fn pre_start(
        &self,
        myself: ActorRef<EndpointFailed>,
        parts: EndpointParts,
    ) -> Result<EndpointActorState, ActorProcessingErr> {
        let EndpointParts { config, sockets, me, current: slot, sink: handler } = parts;
        let credentials = me.credentials.clone();
        let (endpoint, mut incoming) = Endpoint::start(config, sockets, me).await?;
        let gone = CancellationToken::new();

        // Each of these tasks runs as long as the endpoint.
        let mut tasks = JoinSet::new();
        let token = gone.clone();
        tasks.spawn(async move {
            while let Some(connection) = incoming.recv().await {
                handler(connection, token.clone());
            }
            "the task for incoming connections"
        });
        let watching = slot.clone();
        tasks.spawn(async move {
            watch_trust(watching, credentials).await;
            "the task that watches the trust settings"
        });
        let ended = endpoint.ended();
        tasks.spawn(async move {
            ended.cancelled().await;
            "a listener"
        });

        slot.0.live.store(Some(Arc::new(LiveEndpoint { endpoint, gone: gone.clone() })));
        let mut watch = JoinSet::new();
        watch.spawn(report_first_end(tasks, myself));
        Ok(EndpointActorState { slot: OccupiedSlot(slot), _gone: gone.drop_guard(), _tasks: watch })
    }

    async fn handle(
        &self,
        _myself: ActorRef<EndpointFailed>,
        EndpointFailed(task): EndpointFailed,
        _state: &mut EndpointActorState,
    ) -> Result<(), ActorProcessingErr> {
        Err(format!("the endpoint failed: {task} has ended").into())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<EndpointFailed>,
        state: &mut EndpointActorState,
    ) -> Result<(), ActorProcessingErr> {
        let slot = &state.slot.0;
        // A peer may dial again as soon as its connection ends.
        if let Some((endpoint, _gone)) = slot.get() {
            endpoint.refuse();
        }

        // Connections that ended a moment ago count as well.
        let had_peers = !slot.0.watched.lock().all.is_empty();
        for peer in &slot.watched() {
            peer.close(CloseCode::Stopping);
        }
        if had_peers {
            // The library cannot report whether the last packets were sent.
            tokio::time::sleep(CLOSE_DELAY).await;
        }
        Ok(())
    }
}

/// Notifies the actor when one of its tasks has ended for any reason.
async fn report_first_end(mut tasks: JoinSet<&'static str>, actor: ActorRef<EndpointFailed>) {
    let task = match tasks.join_next().await.expect("an endpoint has tasks") {
        Ok(task) => task.to_owned(),
        Err(panicked) => panicked.to_string(),
    };
    // An actor that has already ended needs no message.
    drop(actor.send_message(EndpointFailed(task)));
}

/// Closes the connections of peers that are no longer trusted.
///
/// A newly watched connection is verified again if trust has changed since its handshake.
async fn watch_trust(slot: EndpointSlot, credentials: Credentials) {
    let mut changes = credentials.changes();
    loop {
        let mut next = reverify(&slot.watched(), true, &credentials);
        credentials.log_expiring();

        // Until the next check of all peers, only new ones are checked. Their certificates can make it due earlier.
        loop {
            let wait = next.saturating_sub(credentials.now()).min(CHECK_INTERVAL_MAX);
            tokio::select! {
                biased;
                // The credentials own the sender, so the channel stays open.
                Ok(()) = changes.changed() => break,
                () = slot.0.added.notified() => {
                    next = next.min(reverify(&slot.newly_watched(), false, &credentials));
                }
                () = tokio::time::sleep(wait) => break,
            }
        }
    }
}

/// Verifies peers again, all or those whose handshake was before the last change of trust. Returns
/// the time of the next check, since the Unix epoch.
fn reverify(peers: &[Arc<PeerHandle>], all: bool, credentials: &Credentials) -> Duration {
    let now = credentials.now();
    let mut next = now.saturating_add(CHECK_INTERVAL_MAX);
    for peer in peers {
        let is_due = all || peer.generation != credentials.generation();
        if is_due && peer.reverify(credentials).is_err() {
            peer.close(CloseCode::Distrusted);
            continue;
        }

        // A certificate is valid through the second at which it ends.
        let expired_at = peer.valid_until().saturating_add(Duration::from_secs(1));
        if expired_at > now {
            next = next.min(expired_at);
        }
    }
    next
}

#[cfg(test)]
mod tests;
