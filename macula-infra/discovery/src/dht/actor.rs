//! Supervised actor of the DHT: runs the state machine, and executes its outputs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::{Effects, InputQueue, MachineActor, MachineParts, Wake};
use macula_core::identity::NodeId;
use macula_core::metrics::gauge_value;
use macula_core::path::InvalidId;
use macula_core::random::SeededRng;
use macula_core::supervision::{Start, Worker};
use macula_core::wire::MessageKind;
use macula_infra_peers::actor_inbox::AttachGuard;
use macula_infra_peers::outbound::{FrameSender, OutgoingFrame};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::Lane;
use ractor::Actor;
use tokio::task::JoinSet;

use super::client::{Dht, DhtInternals as _};
use super::proto::limits::DhtPenaltyReason;
use super::proto::node::{Config, DhtMode, Input, Kademlia, Output, RecordRole};
use super::proto::requests::RequestId;
use super::proto::table::RoutingSnapshot;
use super::proto::time::ClockReading;
use super::session::{REPLY, REQUEST, undelivered};
use super::wire::{DhtRejectReason, Request};
use super::{clock, metrics};

/// Maximum number of queued inputs. Further ones are rejected with an error.
const INBOX_LEN_MAX: usize = 65_536;

/// Interval at which the routing table is saved for the actor's next incarnation.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Dependencies of the actor.
#[expect(missing_debug_implementations, reason = "the parts only go to `worker`")]
pub struct DhtParts {
    /// Handle that the actor serves.
    pub dht: Dht,
    /// Sender of frames to other nodes.
    pub frames: FrameSender,
    /// Contact of this node.
    pub own: Contact,
    /// Server or client.
    pub mode: DhtMode,
    /// Settings of the service.
    pub config: Config,
    /// Returns the current members of the mesh.
    pub members: Box<dyn Fn() -> Vec<Contact> + Send + Sync>,
}

/// Creates the worker of the DHT. `entropy` creates the RNG of each incarnation.
///
/// # Errors
///
/// Never: the id is valid.
pub fn worker(
    parts: DhtParts,
    entropy: impl Fn() -> SeededRng + Send + Sync + 'static,
) -> Result<Worker<impl Actor<Msg = Wake>>, InvalidId> {
    parts.dht.publications().lock().count_max = parts.config.published.count_max;
    let parts = Arc::new(parts);
    Worker::with("dht", move |_: &_| {
        let DhtParts { dht, frames, own, mode, config, members } = &*parts;

        let inbox = InputQueue::new(INBOX_LEN_MAX);
        let at = ClockReading { now: TokioClock.now(), since_epoch: dht.since_epoch() };
        let rules = Arc::clone(dht.rules());
        let mut node = Kademlia::new(at, own.clone(), *mode, rules, config.clone(), entropy());

        // Take over from the previous incarnation of the actor.
        let saved = dht.saved();
        node.restore(at.now, &saved);
        if !planted!(config.bug, super::proto::bug::DhtDefect::NumbersAnew) {
            node.resume(dht.next_request());
        }
        if !planted!(config.bug, super::proto::bug::DhtDefect::ForgetsItsCallers) {
            dht.fail_waiters();
        }

        let attached = dht.actor().attach(&inbox);
        dht.add_members(members());
        if !planted!(config.bug, super::proto::bug::DhtDefect::ForgetsWhatItHasPut) {
            dht.published().into_iter().for_each(|input| inbox.push_unbounded(input));
        }

        let mut tasks = JoinSet::from_iter([clock::follow(dht.clone(), frames.clone())]);
        tasks.spawn(forget_former_members(Arc::clone(&parts), saved));
        let effects = DhtEffects {
            dht: dht.clone(),
            frames: frames.clone(),
            inbox: inbox.clone(),
            saved_at: at.now,
            entries: 0,
            _tasks: tasks,
            _attached: attached,
        };
        Ok(Start::Run(MachineActor::default(), MachineParts::new(node, effects, TokioClock, inbox)))
    })
}

/// Removes the saved peers that are no members, once this node knows its mesh. They have left while this node
/// did not run, and each lookup would wait for them.
async fn forget_former_members(parts: Arc<DhtParts>, saved: RoutingSnapshot) {
    let Some(mut knows_mesh) = parts.dht.knows_mesh() else { return };
    let is_known = knows_mesh.wait_for(|knows| *knows).await.is_ok();
    let members: BTreeSet<NodeId> = (parts.members)().iter().map(|member| member.node).collect();
    // A node that is alone has nothing better to try.
    if !is_known || members.is_empty() {
        return;
    }

    for node in saved.entries.iter().map(|entry| entry.contact.node) {
        if !members.contains(&node) && parts.dht.peers().lock().add_former(node) {
            parts.dht.gone(node);
        }
    }
}

/// Output handler of the DHT.
pub(crate) struct DhtEffects {
    dht: Dht,
    frames: FrameSender,
    inbox: InputQueue<Input>,
    saved_at: Instant,
    /// Number of entries at the last save.
    entries: usize,
    /// Tasks that end with the actor.
    _tasks: JoinSet<()>,
    _attached: AttachGuard<Input>,
}

impl DhtEffects {
    fn send(&self, to: &Contact, kind: MessageKind, id: u64, body: Bytes) {
        let actor = self.dht.actor().clone();
        let unsent = Box::new(move || {
            // A lost reply needs no handling: the sender of the request has a timeout.
            if kind == REQUEST {
                actor.send_unbounded(undelivered(RequestId(id)));
            }
        });
        self.frames
            .send(to, OutgoingFrame { lane: Lane::Rpc, kind, id, body, content: None, unsent });
    }
}

impl Effects<Kademlia> for DhtEffects {
    fn apply(&mut self, _now: Instant, output: Output, inbox: &InputQueue<Input>) {
        match output {
            Output::Send { id, to, ops } => {
                self.dht.on_request_sent(id);
                // Such a peer was discovered before its realm was known, or others named it before
                // they noticed its departure. The peer is discovered again when it returns.
                let is_excluded = self.dht.peers().lock().is_excluded(to.node);
                if is_excluded || self.frames.pool().is_gone(to.node) {
                    inbox.push_unbounded(Input::Gone(to.node));
                    inbox.push_unbounded(undelivered(id));
                    return;
                }

                match (Request { ops }).encode_at(self.dht.time()) {
                    Ok(body) => self.send(&to, REQUEST, id.0, body),
                    Err(error) => {
                        tracing::error!(%error, "failed to encode DHT request");
                        inbox.push_unbounded(undelivered(id));
                    }
                }
            }
            Output::Reply { to, id, reply } => match reply.encode_at(self.dht.time()) {
                Ok(body) => self.send(&Contact::new(to, []), REPLY, id, body),
                Err(error) => tracing::error!(%error, "failed to encode DHT response"),
            },
            Output::Sign { key, provider } => match self.dht.sign(&provider) {
                Ok(provider) => inbox.push_unbounded(Input::Signed { key, provider }),
                Err(error) => tracing::error!(%error, "failed to sign provider record"),
            },
            Output::Done { id, result } => self.dht.complete(id, result),
            Output::Refused { peer, side, refusal } => {
                tracing::debug!(peer = peer.short(), ?side, %refusal, "DHT operation refused");
                let is_denied = matches!(refusal, DhtRejectReason::Forbidden { .. });
                if is_denied || refusal == DhtRejectReason::OtherRealm {
                    self.dht.audit_refusal(peer, side, &refusal);
                }
                let side = side_label(side);
                let reason = refusal.code().to_owned();
                ::metrics::counter!(metrics::REFUSED, "side" => side, "reason" => reason)
                    .increment(1);
            }
            Output::Misbehaved { peer, offence } => {
                let offence = offence_label(offence);
                if self.frames.may_log(peer) {
                    tracing::warn!(peer = peer.short(), offence, "peer violated the DHT protocol");
                }
                ::metrics::counter!(metrics::MISBEHAVED, "offence" => offence).increment(1);
            }
        }
    }

    fn observe(&mut self, node: &Kademlia) {
        self.dht.release_handled(&self.inbox);

        let now = TokioClock.now();
        let stats = node.stats();
        let is_due = now.saturating_duration_since(self.saved_at) >= SAVE_INTERVAL;
        if is_due || self.entries != stats.table.entries {
            self.saved_at = now;
            self.entries = stats.table.entries;
            self.dht.save(node.table().save(now));
        }

        ::metrics::gauge!(metrics::ENTRIES).set(gauge_value(stats.table.entries));
        ::metrics::gauge!(metrics::RECORDS).set(gauge_value(stats.records));
        self.dht.observe(stats);
    }
}

const fn offence_label(offence: DhtPenaltyReason) -> &'static str {
    match offence {
        DhtPenaltyReason::Flood => "flood",
        DhtPenaltyReason::Malformed => "malformed",
        DhtPenaltyReason::WrongResponse => "wrong_answer",
        DhtPenaltyReason::Forged => "forged",
        DhtPenaltyReason::Stale => "stale",
    }
}

const fn side_label(side: RecordRole) -> &'static str {
    match side {
        RecordRole::Replica => "keeper",
        RecordRole::Reader => "reader",
        RecordRole::Server => "shown",
    }
}
