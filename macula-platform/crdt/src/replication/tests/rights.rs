//! The right that each frame of the protocol needs.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::network::{
    Caller, CallerRights, RequestHandler as _, RequestRefusal, ReservedOperation,
};
use macula_platform_storage::harness::node;
use tokio::sync::mpsc;

use super::probe::{Probe, START, dots, holds, increment, lineage, numbers, table, writer};
use crate::Crdts;
use crate::bucket_store::{BucketStore, ReplicaOrigin};
use crate::config::{Config, ReplicationConfig};
use crate::replication::Replica;
use crate::replication::fragments::split;
use crate::replication::gc::epoch::{GcGeneration, GcRound};
use crate::replication::message::{CrdtHeader, KeyStates, Message, SymbolRange};
use crate::service::{BucketFrameHandler, request};
use crate::state::Kinds;

/// Node that is no member.
const STRANGER: u64 = 9;

/// Senders of which a message has an effect. Each needs the right to the bucket.
#[derive(Debug, PartialEq, Eq)]
enum AcceptedFrom {
    /// The message says only something about its sender.
    AnyNode,
    /// A member, or a node that may respond to a hello message.
    PossibleMember,
    Member,
}

/// Declares the senders of each type. A new type needs a row here, and an entry in [`messages`].
const fn accepted_from(message: &Message) -> AcceptedFrom {
    use Message as M;
    match message {
        M::Hello { .. } | M::NotMember | M::Close { refused: true, .. } => AcceptedFrom::AnyNode,
        M::Members { .. } | M::Collect { .. } | M::Resync { .. } => AcceptedFrom::PossibleMember,
        M::Push { .. } | M::Ack { .. } | M::Skewed { .. } => AcceptedFrom::Member,
        M::Open { .. } | M::Equal { .. } | M::Close { .. } | M::Begin { .. } => {
            AcceptedFrom::Member
        }
        M::Symbols { .. } | M::More { .. } | M::Want { .. } | M::Slots { .. } => {
            AcceptedFrom::Member
        }
        M::Page { .. } | M::Paged { .. } | M::Offer { .. } | M::Done { .. } => AcceptedFrom::Member,
        M::Survey { .. } | M::Report { .. } => AcceptedFrom::Member,
        M::Read { .. } | M::ReadResult { .. } => AcceptedFrom::Member,
    }
}

/// Returns a message of each type.
fn messages() -> Vec<Message> {
    let mut remote = writer(STRANGER, 1);
    let change = Arc::new(increment(&mut remote, "app/theirs"));
    let states = KeyStates::of(&remote, Arc::clone(&change.key));
    let (session, slots, context) = (1, || vec![states.clone()], || dots(STRANGER, 1, 1));
    let gc_round =
        |before| GcRound { before: GcGeneration::numbered(before), by: 2, departed: vec![] };
    let (version, incarnation, members, ancestry) = (1, 1, 0, lineage(1));
    let symbols = SymbolRange { from: 0, keys: 0, symbols: Vec::new() };
    vec![
        Message::Hello { wants_reply: true, version, incarnation, members, summary: 0, ancestry },
        Message::NotMember,
        Message::Members { table: table(&[(STRANGER, holds(1, 1))]) },
        Message::Push { changes: vec![change], numbers: numbers(&[1]) },
        Message::Ack { start: START, numbers: numbers(&[1]), refused: numbers(&[]) },
        Message::Open { session, keys: 1, summary: 0, is_forced: true },
        Message::Equal { session },
        Message::Close { session, refused: false },
        Message::Close { session, refused: true },
        Message::Begin { session, context: context(), keys: 1, pages: true },
        Message::Symbols { session, symbols },
        Message::More { session, from: 0, to: 1, context: Some(context()) },
        Message::Want { session, ids: vec![1] },
        Message::Slots { session, first: 1, slots: slots() },
        Message::Page { session, after: None },
        Message::Paged { session, after: None, slots: slots(), last: true },
        Message::Offer { session, common: 0, ids: vec![1] },
        Message::Done { session, success: true },
        Message::Survey { round: 1, members, departed: Vec::new() },
        Message::Report { round: 1, members, context: context(), live: Vec::new() },
        Message::Collect { gc_round: gc_round(0), ancestry: lineage(1) },
        Message::Resync { gc_round: gc_round(1), known: None, ancestry: lineage(1) },
        Message::Read { read: 1, key: "app/own".into(), digests: Vec::new() },
        Message::ReadResult { read: 1, other: Some((states.clone(), context())) },
        Message::Skewed { ahead_ms: 1 },
    ]
}

fn encode(message: &Message) -> Vec<u8> {
    message.encode(CrdtHeader { epoch: GcGeneration::default(), start: 1, lineage: 0 })
}

/// Returns the frames of all messages, whole and in fragments, and the invitation.
fn frames() -> Vec<Bytes> {
    let forms =
        |message| [split(&encode(message), usize::MAX), split(&encode(message), 24)].concat();
    messages().iter().flat_map(forms).chain([Bytes::new()]).collect()
}

/// Returns all of a replica that a node could change without being a member.
fn state_of(replica: &Replica) -> String {
    let Replica { bucket, group, responding, deferred, fragments, .. } = replica;
    let data = (bucket.context(), bucket.weight(), replica.stats());
    format!("{data:?} {group:?} {responding:?} {deferred:?} {fragments:?}")
}

/// Rights to no bucket.
#[derive(Debug)]
struct NoBuckets;

impl CallerRights for NoBuckets {
    fn has_part_rules(&self) -> bool {
        true
    }

    fn check_part(&self, part: &str) -> Result<(), String> {
        Err(part.to_owned())
    }

    fn denial_of(&self, _operation: ReservedOperation<'_>) -> Option<String> {
        None
    }

    fn report(&self, _operation: &str, _why: &str) {}
}

#[test]
fn rights_are_declared_for_each_message_and_frame_type() {
    let decode = |bytes: &[u8]| Message::decode(&Kinds::default(), &Config::default(), bytes);
    let is_known = |tag: &u8| {
        let mut bytes = encode(&Message::NotMember);
        // The type follows the version and the empty list of replicas.
        bytes[2] = *tag;
        !decode(&bytes).is_err_and(|error| error.to_string().contains("unknown message type"))
    };
    let declared: BTreeSet<u8> = messages().iter().map(Message::tag).collect();
    assert_eq!((0..=u8::MAX).filter(is_known).collect::<BTreeSet<u8>>(), declared);
    let fragment = split(&[7; 100], 64).remove(0);
    let is_frame = |kind: &u8| {
        let frame = Bytes::from([&[*kind], &fragment[1..]].concat());
        crate::replication::fragments::Fragments::default().take(&frame, 64, 1_000).is_ok()
    };
    let declared: BTreeSet<u8> = frames().iter().filter_map(|one| one.first().copied()).collect();
    assert_eq!((0..=u8::MAX).filter(is_frame).collect::<BTreeSet<u8>>(), declared);
}

#[tokio::test(start_paused = true)]
async fn each_frame_without_right_to_bucket_is_refused_and_changes_nothing() {
    let origin = ReplicaOrigin { node: node(1), new_life: START, seed: 1 };
    let store = BucketStore::new(ReplicationConfig::default(), Kinds::default(), origin).unwrap();
    store.set_reachable(&[node(2)].into());
    Crdts(store.clone()).counter("app/own").increment(1).await.unwrap();
    let (sender, mut sent) = mpsc::channel(1_024);
    store.outputs().connect(sender);
    let state = || (store.buckets(), store.get("app").unwrap().with_replica(state_of));
    let (handler, before) = (BucketFrameHandler(store.clone()), state());
    for frame in frames() {
        for bucket in ["app", "new"] {
            let caller = Caller::new(node(2), Arc::new(NoBuckets));
            let response = handler.serve_caller(caller, request(bucket, &frame)).await;
            assert_eq!(response, Err(RequestRefusal::Forbidden(bucket.to_owned())), "{frame:?}");
            assert_eq!(state(), before, "{frame:?}");
            assert!(sent.try_recv().is_err(), "{frame:?} got a response");
        }
    }
    // The same frames have an effect with the right.
    for frame in frames() {
        let bucket = if frame.is_empty() { "new" } else { "app" };
        handler.serve(node(2), request(bucket, &frame)).await.unwrap();
    }
    assert!(state().0 != before.0 && state().1 != before.1 && sent.try_recv().is_ok());
}

#[test]
fn each_message_of_node_that_is_no_member_has_only_its_declared_effect() {
    for (is_greeted, has_denied) in [(false, false), (true, true), (true, false)] {
        for message in messages() {
            let mut probe = Probe::connected(&[2]);
            probe.write("app/own");
            if is_greeted {
                probe.reach(&[2, STRANGER]);
            }
            if has_denied {
                probe.say(STRANGER, Message::NotMember);
            }
            let has_effect = match accepted_from(&message) {
                AcceptedFrom::AnyNode => matches!(message, Message::Hello { .. }),
                AcceptedFrom::PossibleMember => is_greeted && !has_denied,
                AcceptedFrom::Member => false,
            };
            let before = state_of(&probe.replica);
            probe.sent.clear();
            probe.say(STRANGER, message.clone());
            assert_eq!(state_of(&probe.replica) != before, has_effect, "{message:?}");
            probe.take("Hello");
            assert!(has_effect || probe.sent.is_empty(), "{message:?}: {:?}", probe.sent);
        }
    }
}
