//! Supervised actor that runs the state machine of the membership and carries out its outputs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::conditions::ConditionKind;
use macula_core::driver::{Effects, InputQueue, MachineActor, MachineParts, Wake};
use macula_core::identity::NodeId;
use macula_core::metrics::gauge_value;
use macula_core::path::InvalidId;
use macula_core::random::SeededRng;
use macula_core::supervision::{Start, Worker};
use macula_infra_peers::actor_inbox::AttachGuard;
use macula_infra_peers::link::PeerConnection;
use macula_infra_peers::outbound::{FrameSender, OutgoingFrame};
use macula_infra_peers::pool::metrics::remembered;
use macula_infra_transport::TWIN_HINT;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::Lane;
use macula_infra_transport::overlay::is_overlay;
use ractor::Actor;
use tokio::sync::watch;

use super::client::{Membership, OwnAnnouncement};
use super::config::Config;
use super::event::Event;
use super::metrics;
use super::proof::CertifiedSigner;
use super::proto::{Input, LocalNodeInfo, Output, Swim};
use super::update::{MemberRole, MemberState, RecordVersion};
use super::wire::{MESSAGE, MESSAGE_LEN_MAX, NodeRecordSigner, encode};

/// Maximum number of queued inputs. Further ones are dropped, as on a lossy network.
const INBOX_LEN_MAX: usize = 16_384;

/// Interval at which all services forget the nodes that the membership no longer remembers.
const FORGET_INTERVAL: Duration = Duration::from_secs(300);

/// Dependencies of the membership actor.
#[expect(missing_debug_implementations, reason = "the parts only go to `worker`")]
pub struct MembershipParts {
    /// Handle to the membership.
    pub membership: Membership,
    /// Sender of frames to other nodes.
    pub frames: FrameSender,
    /// Contact of this node.
    pub contact: Contact,
    /// Incarnation of this node.
    pub incarnation: u64,
    /// Called with the new incarnation of this node if the mesh knew a later one than its own.
    pub on_exceeded: IncarnationListener,
    /// Role of this node in the mesh.
    pub role: MemberRole,
    /// Name of the node.
    pub name: Option<Arc<str>>,
    /// Settings of the service.
    pub config: Config,
    /// Function that gets each event.
    pub listener: Listener,
}

/// Callback for events, with the last known contact of the node. The actor calls it, so it must not
/// block.
pub type Listener = Arc<dyn Fn(&Event, Option<&Contact>) + Send + Sync>;

/// Callback for a new incarnation of this node. The actor calls it, so it must not block.
pub(crate) type IncarnationListener = Arc<dyn Fn(u64) + Send + Sync>;

/// Creates the worker of the membership. `entropy` creates the RNG of each incarnation of the
/// actor.
///
/// # Errors
///
/// Never: its id is valid.
pub fn worker(
    parts: MembershipParts,
    entropy: impl Fn() -> SeededRng + Send + Sync + 'static,
) -> Result<Worker<impl Actor<Msg = Wake>>, InvalidId> {
    *parts.membership.0.own.lock() =
        Some(OwnAnnouncement { addresses: parts.contact.addresses.clone(), role: parts.role });

    Worker::with("membership", move |_: &_| {
        let MembershipParts { membership, contact, name, .. } = &parts;
        let shared = &membership.0;
        membership.set_name(contact.node, name.as_ref());
        let inbox = InputQueue::new(INBOX_LEN_MAX);

        // The node itself did not restart, so the actor continues after the last version of its
        // predecessor.
        let last = *shared.version.lock();
        let stamp = RecordVersion::new(parts.incarnation.max(last.incarnation()), last.version);
        // The lock keeps a change of the addresses waiting until the inbox is attached.
        let own = shared.own.lock();
        let addresses = own.iter().flat_map(|own| &own.addresses).copied();
        let local = LocalNodeInfo {
            contact: Contact::new(contact.node, addresses),
            stamp,
            role: parts.role,
        };

        let credentials = shared.credentials.clone();
        let keypair = credentials.keypair().clone();
        let signer = NodeRecordSigner { keypair, name: name.clone() };
        let features = *shared.features.lock();
        let signer = Box::new(CertifiedSigner { signer, credentials, features });
        let mut swim = Swim::new(local, signer, parts.config.clone(), entropy());

        // Former members stay members until they are found to have failed. If they were forgotten
        // now, no event would report their failure.
        swim.resume(TokioClock.now(), membership.records());
        if *shared.is_known.borrow() {
            swim.resume_view();
        }

        let members = membership.members().into_iter().map(|member| member.contact);
        let seeds = shared.seeds.lock().iter().cloned().chain(members).collect();
        inbox.push_unbounded(Input::Join { seeds });
        if shared.is_founder.load(Ordering::Relaxed) {
            inbox.push_unbounded(Input::SetFounder);
        }

        // A predecessor may have ended before it saw the last change.
        let mut trust_changes = shared.credentials.changes();
        trust_changes.mark_changed();

        let effects = MembershipEffects {
            membership: membership.clone(),
            frames: parts.frames.clone(),
            events: Vec::new(),
            departed: 0,
            trust_changes,
            forget_at: TokioClock.now() + FORGET_INTERVAL,
            on_exceeded: Arc::clone(&parts.on_exceeded),
            listener: Arc::clone(&parts.listener),
            _attached: shared.actor.attach(&inbox),
        };
        drop(own);

        let parts = MachineParts::new(swim, effects, TokioClock, inbox);
        Ok(Start::Run(MachineActor::default(), parts))
    })
}

/// Effects of the membership state machine.
pub(crate) struct MembershipEffects {
    membership: Membership,
    frames: FrameSender,
    /// Events since the members were last observed.
    events: Vec<Event>,
    /// Number of departed members at that time.
    departed: usize,
    trust_changes: watch::Receiver<u64>,
    /// Time at which unknown nodes are forgotten next.
    forget_at: Instant,
    on_exceeded: IncarnationListener,
    listener: Listener,
    _attached: AttachGuard<Input>,
}

impl Effects<Swim> for MembershipEffects {
    fn apply(&mut self, _now: Instant, output: Output, inbox: &InputQueue<Input>) {
        match output {
            Output::Send { to, message } => match encode(&message, MESSAGE_LEN_MAX) {
                Ok(body) => {
                    let actor = self.membership.0.actor.clone();
                    let node = to.node;
                    let unsent = Box::new(move || {
                        actor.send(Input::Undelivered { to: node });
                    });
                    let frame = OutgoingFrame {
                        lane: Lane::Control,
                        kind: MESSAGE,
                        id: 0,
                        body,
                        content: None,
                        unsent,
                    };
                    self.frames.send(&to, frame);
                }
                Err(error) => tracing::error!(%error, "failed to encode a membership message"),
            },
            Output::CheckTraffic { nodes, is_periodic } => {
                self.report_traffic(&nodes, is_periodic, inbox);
            }
            Output::PingTransport { node } => self.frames.pool().ping(node),
            Output::Event(event) => {
                tracing::debug!(?event, "membership");
                self.events.push(event);
                ::metrics::counter!(metrics::EVENTS, "event" => label(&event)).increment(1);
            }
            Output::Misbehaved { peer, reason } => {
                ::metrics::counter!(metrics::REFUSED, "reason" => "offence").increment(1);
                tracing::warn!(
                    peer = peer.short(),
                    why = ?reason,
                    "member violated the membership protocol"
                );
            }
            Output::Exceeded { incarnation } => {
                (self.on_exceeded)(incarnation);
                tracing::warn!(
                    life = incarnation,
                    "raised the incarnation of this node above the one that the mesh knew: the clock was set back, or another process uses this node's identity"
                );
            }
            Output::Superseded { incarnation } => {
                let reason = "another process uses this node's identity, and was started later";
                tracing::error!(life = incarnation, "{reason}: {TWIN_HINT}");
                self.membership.conditions().report(
                    "incarnation".into(),
                    ConditionKind::DuplicateIdentity,
                    reason.into(),
                );
            }
            Output::Departed => {
                self.membership.0.departed.send_replace(true);
            }
        }
    }

    fn observe(&mut self, swim: &Swim) {
        if self.trust_changes.has_changed().unwrap_or(false) && !self.has_revoked_connection() {
            self.trust_changes.mark_unchanged();
            self.report_revoked(swim);
        }

        let departed = swim.departed_len();
        if departed != self.departed || !self.events.is_empty() {
            self.departed = departed;
            let gone = swim.departed().map(|(record, _)| record.node()).collect();
            self.frames.pool().set_dead(gone);
        }

        *self.membership.0.version.lock() = swim.local_record().stamp();
        for event in std::mem::take(&mut self.events) {
            self.publish(swim, event);
        }

        let now = TokioClock.now();
        if now >= self.forget_at {
            self.forget_at = now + FORGET_INTERVAL;
            remembered("departed", departed);
            self.frames.pool().retain_nodes(|node| swim.record(node).is_some());
        }

        let shared = &self.membership.0;
        if swim.knows_members() {
            // Only the first change wakes the receivers.
            shared.is_known.send_if_modified(|known| !std::mem::replace(known, true));
        }

        ::metrics::gauge!(metrics::MEMBERS).set(gauge_value(shared.members.len()));
        ::metrics::gauge!(metrics::UNVERIFIED).set(gauge_value(swim.unverified_len()));
        if let Some(mean) = swim.probe_round_trip() {
            ::metrics::gauge!(metrics::PROBE_ROUND_TRIP).set(mean.as_secs_f64());
        }
    }
}

impl MembershipEffects {
    /// Returns true until the transport has closed the connections of revoked peers. Their callers learn the reason only so.
    fn has_revoked_connection(&self) -> bool {
        let credentials = &self.membership.0.credentials;
        let is_revoked = |link: &Arc<PeerConnection>| {
            link.ended().is_none() && credentials.is_revoked(&link.peer().current_chain())
        };
        credentials.enforces() && self.frames.pool().links().iter().any(is_revoked)
    }

    /// Reports the members and the departed ones whose certificates are revoked.
    fn report_revoked(&self, swim: &Swim) {
        let shared = &self.membership.0;
        if !shared.credentials.enforces() {
            return;
        }

        for (record, _status) in swim.members().chain(swim.departed()) {
            let node = record.node();
            let chain = swim.record(node).and_then(|record| record.certificate());
            if chain.is_some_and(|chain| shared.credentials.is_revoked(chain)) {
                shared.seeds.lock().retain(|seed| seed.node != node);
                shared.actor.send_unbounded(Input::Revoked { node });
            }
        }
    }

    /// Reports the traffic on the connections to these nodes: at most one input for each connection.
    /// The actor handles them all before the deadline of the next check.
    fn report_traffic(
        &self,
        nodes: &BTreeSet<NodeId>,
        is_periodic: bool,
        inbox: &InputQueue<Input>,
    ) {
        let members = &self.membership.0.members;
        let uses_relays = |node| members.get(&node).is_some_and(|member| member.uses_relays());

        for link in self.frames.pool().links() {
            let peer = link.peer();
            let node = peer.node;
            let incarnation = peer.incarnation;
            let is_relayed = is_overlay(peer.address);
            let is_named = nodes.contains(&node);
            let is_wanted = is_named || (is_periodic && !is_relayed && uses_relays(node));

            // A peer that is only reported may have claimed the id of a member.
            if is_wanted
                && peer.trusted
                && let (Some(received_at), Some(round_trip)) =
                    (peer.received_at(), peer.round_trip())
            {
                if is_periodic && is_named {
                    // The membership depends on the connection to a neighbour, so it is not idle.
                    drop(link.acquire());
                }
                inbox.push_unbounded(Input::Traffic {
                    node,
                    incarnation,
                    received_at,
                    round_trip,
                    is_relayed,
                });
            }
        }
    }

    /// Updates the shared state of a node, and reports an event about it.
    fn publish(&self, swim: &Swim, event: Event) {
        let shared = &self.membership.0;
        let node = event.node();
        let member = swim.member(node);
        match member {
            Some((record, status)) => {
                shared.members.insert(node, MemberState { seen: Arc::clone(record), status });
                self.membership.set_name(node, record.name());
                let own = shared.names.get(&swim.local_record().node());
                let shares_name = own.is_some_and(|own| record.name() == Some(&*own));
                if shares_name && matches!(event, Event::Joined { .. }) {
                    tracing::warn!(%node, "another node has the same name as this node: change `node.name` of one of the two");
                }
            }
            None => drop(shared.members.remove(&node)),
        }

        let is_peer =
            member.is_some_and(|(record, _)| record.presence().role != MemberRole::Bootstrap);
        shared.peers.send_if_modified(|peers| match is_peer {
            true => peers.insert(node),
            false => peers.remove(&node),
        });

        let contact = swim.record(node).map(|record| &record.presence().contact);
        (self.listener)(&event, contact);
        if let Event::Gone { life: incarnation, .. } = event {
            shared.departures.cancel(node, incarnation);
        }
        // Subscribers that receive the event find the new state. There may be no subscriber.
        drop(shared.events.send(event));
    }
}

const fn label(event: &Event) -> &'static str {
    match event {
        Event::Joined { .. } => "joined",
        Event::Updated { .. } => "updated",
        Event::Suspected { .. } => "suspected",
        Event::Cleared { .. } => "cleared",
        Event::Gone { .. } => "gone",
        Event::Returned { .. } => "returned",
    }
}
