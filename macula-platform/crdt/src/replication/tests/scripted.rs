//! A replica at its limits, and with a peer whose messages are scripted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use crate::bucket::put_state;
use crate::codec::{Decoder, Encoder, VERSION};
use crate::config::Config;
use crate::context::DotSet;
use crate::dot::Dot;
use crate::replication::buffer::SeqSet;
use crate::replication::gc::KEYS_MAX;
use crate::replication::gc::epoch::{GcGeneration, GcRound, GroupAncestry};
use crate::replication::members::BucketMemberTable;
use crate::replication::message::{KeyStates, Message};
use crate::replication::{
    CausalToken, ConsistencyLevel, Event, Input, KeyMutation, Output, Replica, ReplicaParts,
    SavedBucket, UpdateFailure,
};
use crate::state::Kinds;
use crate::types::{LwwRegister, PnCounter};

const WALL: Duration = Duration::from_secs(1_800_000_000);
const MINUTE: Duration = Duration::from_secs(60);

/// Two connected replicas. Messages flow only during `run`.
struct ReplicaPair {
    own: Replica,
    peer: Replica,
    now: Instant,
    /// Failures of the ended operations of `own`, or `None` for a success.
    ended: Vec<Option<UpdateFailure>>,
}

fn parts(node: u64, config: Config, saved: Option<SavedBucket>) -> ReplicaParts {
    ReplicaParts { config, kinds: Arc::default(), node, life: 1, seed: node, saved }
}

fn value(len: usize) -> KeyMutation {
    KeyMutation::of(move |register: &LwwRegister, write| register.set(vec![0; len], write))
}

fn write(ticket: u64, level: ConsistencyLevel) -> Event {
    Event::Write {
        ticket,
        key: ticket.to_string().into(),
        change: value(100),
        level,
        within: MINUTE,
    }
}

fn dots(node: u64) -> DotSet {
    [Dot { replica: ReplicaId { node, incarnation: 1 }, counter: 9 }].into_iter().collect()
}

/// Delivers the frames of a replica. Returns true if there were any.
fn deliver(now: Instant, from: &mut Replica, to: &mut Replica) -> bool {
    let mut any = false;
    while let Some(output) = from.poll_output() {
        if let Output::Send { frame, .. } = output {
            to.handle(now, Input { wall: WALL, event: Event::Frame { from: from.node, frame } });
            any = true;
        }
    }
    any
}

impl ReplicaPair {
    fn new(config: Config) -> Self {
        let now = TokioClock.now();
        let [own, peer] = [(1, config), (2, Config::default())].map(|(node, config)| {
            let mut replica = Replica::new(parts(node, config, None)).unwrap();
            replica.handle(now, Input { wall: WALL, event: Event::Near([1, 2].into()) });
            replica
        });
        let mut pair = Self { own, peer, now, ended: Vec::new() };
        pair.run();
        pair
    }

    fn run(&mut self) {
        self.run_until(|_| false);
    }

    /// Runs both replicas until the condition holds, at most for a minute.
    fn run_until(&mut self, holds: impl Fn(&Replica) -> bool) {
        let Self { own, peer, now, .. } = self;
        let end = *now + MINUTE;
        while *now < end && !holds(own) {
            *now += Duration::from_millis(50);
            own.handle_timeout(*now);
            peer.handle_timeout(*now);
            while deliver(*now, own, peer) || deliver(*now, peer, own) {}
        }
    }

    /// Takes the messages of `own`.
    fn sent(&mut self) -> Vec<Message> {
        let mut sent = Vec::new();
        while let Some(output) = self.own.poll_output() {
            match output {
                Output::Send { frame, .. } => {
                    sent.push(
                        Message::decode(self.own.bucket().kinds(), &self.own.config, &frame[1..])
                            .unwrap()
                            .1,
                    );
                }
                Output::Done { result, .. } => self.ended.push(result.err()),
                _ => {}
            }
        }
        sent
    }

    fn tell(&mut self, event: Event) -> Vec<Message> {
        self.own.handle(self.now, Input { wall: WALL, event });
        self.sent()
    }

    /// Sends a message in the name of the peer, and returns the responses.
    fn say(&mut self, message: &Message) -> Vec<Message> {
        self.peer.send(1, message);
        deliver(self.now, &mut self.peer, &mut self.own);
        self.sent()
    }

    /// Lets `own` begin an anti-entropy session.
    fn initiate(&mut self) -> u64 {
        self.own.peers.get_mut(&2).unwrap().needs_sync = true;
        self.own.sync(self.now);
        match self.sent()[..] {
            [Message::Open { session, .. }, ..] => session,
            ref other => panic!("{other:?}"),
        }
    }

    /// Lets `own` respond to a session up to its first symbols.
    fn respond(&mut self, session: u64) {
        self.say(&Message::Open { session, keys: 1, summary: 0, is_forced: true });
        let sent = self.say(&Message::More { session, from: 0, to: 32, context: Some(dots(2)) });
        assert!(matches!(sent[..], [Message::Symbols { .. }]), "{sent:?}");
    }

    /// Returns a pair whose `own` is too heavy to accept states, and such states.
    fn overweight() -> (Self, Vec<KeyStates>) {
        let mut config = Config::default();
        (config.limits.weight_max, config.limits.key_weight_max) = (1_000, 1_000);
        let mut pair = Self::new(config);
        assert_eq!((pair.own.config(), pair.own.bucket().limits()), (&config, &config.limits));
        pair.peer.write(pair.now, WALL, "a", value(20_000)).unwrap();
        pair.run();
        let slots = vec![KeyStates::of(pair.peer.bucket(), "a".into())];
        (pair, slots)
    }
}

#[test]
fn peer_gets_deltas_that_overflowed_the_buffer_by_anti_entropy() {
    let mut pair = ReplicaPair::new(Config { buffer_len_max: 1_000, ..Config::default() });
    for ticket in 0..50 {
        pair.tell(write(ticket, ConsistencyLevel::Local));
        assert!((1..=1_000).contains(&pair.own.stats().buffered));
    }
    let peer = &pair.own.peers[&2];
    assert_eq!((peer.needs_sync, peer.from + 1), (true, pair.own.buffer.first()));
    pair.run();
    assert_eq!(pair.peer.bucket().len(), 50);
}

#[test]
fn write_beyond_limit_of_waiting_operations_is_busy() {
    let mut pair = ReplicaPair::new(Config { waits_max: 1, ..Config::default() });
    pair.tell(write(1, ConsistencyLevel::All));
    pair.tell(write(2, ConsistencyLevel::All));
    assert_eq!(pair.ended, [Some(UpdateFailure::Busy { waits_max: 1 })]);
}

#[test]
fn acknowledgement_for_earlier_start_completes_no_write() {
    let (mut pair, mut numbers) = (ReplicaPair::new(Config::default()), SeqSet::default());
    pair.tell(write(1, ConsistencyLevel::All));
    numbers.insert_to(1);
    for (start, ended) in [(0, &[][..]), (1, &[None])] {
        pair.say(&Message::Ack { start, numbers: numbers.clone(), refused: SeqSet::default() });
        assert_eq!(pair.ended, ended);
    }
}

#[test]
fn read_does_not_count_response_that_was_refused() {
    let (mut pair, mut slots) = ReplicaPair::overweight();
    pair.tell(Event::Read {
        ticket: 1,
        key: "a".into(),
        level: ConsistencyLevel::All,
        within: MINUTE,
    });
    pair.say(&Message::ReadResult { read: 1, other: Some((slots.remove(0), dots(2))) });
    assert_eq!(pair.ended, []);
    pair.say(&Message::ReadResult { read: 1, other: None });
    assert_eq!(pair.ended, [None]);
}

#[test]
fn initiator_ignores_unexpected_steps_and_claims_nothing_after_refused_page() {
    let (mut pair, slots) = ReplicaPair::overweight();
    let (session, before) = (pair.initiate(), pair.own.stats());
    pair.say(&Message::Begin { session, context: dots(2), keys: 9, pages: true });
    for unexpected in [
        Message::Done { session, success: true },
        Message::Paged { session, after: Some("z".into()), slots: Vec::new(), last: true },
        Message::Paged { session, after: None, slots: Vec::new(), last: false },
    ] {
        assert_eq!(pair.say(&unexpected), []);
        assert_eq!(pair.own.stats(), before);
    }
    pair.say(&Message::Paged { session, after: None, slots, last: true });
    assert_eq!(pair.own.stats().given_up, before.given_up + 1);
    assert!(!pair.own.bucket().context().includes(&dots(2)));
}

#[test]
fn initiator_pauses_after_four_refusals() {
    let mut pair = ReplicaPair::new(Config::default());
    for is_due in [true, true, true, false] {
        let session = pair.initiate();
        pair.say(&Message::Close { session, refused: true });
        assert_eq!(pair.own.peers[&2].is_due(pair.now), is_due);
    }
}

#[test]
fn responder_claims_nothing_after_unknown_key_or_wrong_checksum() {
    let (mut pair, session) = (ReplicaPair::new(Config::default()), 7);
    for (request, response) in [
        (Message::Want { session, ids: vec![1] }, Message::Close { session, refused: false }),
        (
            Message::Offer { session, common: 1, ids: vec![1] },
            Message::Done { session, success: false },
        ),
    ] {
        pair.respond(session);
        assert_eq!(pair.say(&request), [response]);
        assert!(pair.own.bucket().context().is_empty());
    }
}

#[test]
fn overweight_responder_refuses_offered_states() {
    let (mut pair, _) = ReplicaPair::overweight();
    pair.peer.write(pair.now, WALL, "b", value(1)).unwrap();
    let ReplicaPair { own, peer, now, .. } = &mut pair;
    let before = peer.stats().given_up;
    while deliver(*now, peer, own) || deliver(*now, own, peer) {}
    peer.sync(*now);
    while deliver(*now, peer, own) || deliver(*now, own, peer) {}
    assert_eq!((own.bucket().len(), peer.stats().given_up), (1, before + 1));
    assert!(!own.bucket().context().includes(peer.bucket().context()));
}

#[test]
fn anti_entropy_finds_difference_in_second_type_of_a_key() {
    let mut pair = ReplicaPair::new(Config::default());
    pair.peer.write(pair.now, WALL, "a", value(1)).unwrap();
    let count =
        |sum: &PnCounter, write: &mut crate::write::MutationContext<'_>| sum.increment(1, write);
    // The change bypasses the buffer, so no delta is sent.
    pair.own.bucket.update("a", WALL, count).unwrap();
    pair.run();
    assert_eq!([&pair.own, &pair.peer].map(|replica| replica.bucket().slot("a").len()), [2, 2]);
}

#[test]
fn leaving_replica_repeats_its_notice_and_answers_no_reads() {
    let mut pair = ReplicaPair::new(Config::default());
    pair.tell(Event::Leave { ticket: 1, level: ConsistencyLevel::All, within: MINUTE });
    let session = pair.initiate();
    pair.say(&Message::Equal { session });
    assert_eq!(pair.say(&Message::Read { read: 1, key: "a".into(), digests: Vec::new() }), []);
    pair.own.handle_timeout(pair.now + ms(Config::default().step_ms));
    assert!(pair.sent().iter().any(|message| matches!(message, Message::Members { .. })));
}

#[test]
fn compaction_continues_in_steps_unless_members_change() {
    let step = KEYS_MAX as u64;
    for (members_change, tidied) in [(false, step + 88), (true, step)] {
        let mut pair = ReplicaPair::new(Config::default());
        for key in 0..step + 88 {
            for replica in [&mut pair.own, &mut pair.peer] {
                replica.write(pair.now, WALL, &key.to_string(), value(1)).unwrap();
            }
        }
        pair.run_until(|own| own.stats().tidied > 0);
        let (at, reason) = pair.own.poll_timeout().unwrap();
        assert_eq!((reason, pair.own.stats().tidied), ("garbage collection of keys", step));
        if members_change {
            pair.own.group.members.join_self(3, 1);
        }
        pair.own.handle_timeout(at);
        assert_eq!(pair.own.stats().tidied, tidied);
    }
}

#[test]
fn collected_replica_writes_as_new_incarnation() {
    let mut pair = ReplicaPair::new(Config::default());
    let old = pair.own.bucket().replica();
    let gc_round = GcRound { before: pair.own.group.epoch, by: 2, departed: vec![(old, 0)] };
    pair.say(&Message::Collect { gc_round, ancestry: GroupAncestry::default() });
    assert!(pair.own.bucket().replica().incarnation > old.incarnation);
}

#[test]
fn token_of_old_epoch_waits_only_for_replicas_that_are_still_known() {
    let mut pair = ReplicaPair::new(Config::default());
    pair.own.write(pair.now, WALL, "a", value(1)).unwrap();
    pair.own.group.epoch = GcGeneration::numbered(5);
    for (node, ended) in [(1, &[][..]), (7, &[None])] {
        let token = CausalToken::of(GcGeneration::numbered(1), dots(node));
        pair.tell(Event::Cover { ticket: node, token, within: MINUTE });
        assert_eq!(pair.ended, ended);
    }
}

#[test]
fn token_merges_its_oldest_epochs() {
    let token = |epochs: [u64; 5]| {
        let mut token = CausalToken::default();
        for (node, epoch) in (1..).zip(epochs) {
            token.join(&CausalToken::of(GcGeneration::numbered(epoch), dots(node)));
        }
        token
    };
    assert_eq!(token([1, 2, 3, 4, 5]), token([1, 1, 3, 4, 5]));
    assert_eq!(token([1, 2, 3, 4, 5]).0.len(), 4);
}

#[test]
fn stalled_disk_drops_excess_frames_and_no_results() {
    let saved = Some(SavedBucket::default());
    let mut replica = Replica::new(parts(1, Config::default(), saved)).unwrap();
    (0..16_386).for_each(|_| replica.send(2, &Message::NotMember));
    replica.complete(1, Err(UpdateFailure::Leaving));
    assert_eq!(replica.stats().dropped, 2);
}

#[test]
fn replica_does_not_start_from_unknown_log_record() {
    let saved = SavedBucket { records: vec![vec![VERSION, 0, 99]], ..SavedBucket::default() };
    let error = Replica::new(parts(1, Config::default(), Some(saved))).unwrap_err();
    assert!(error.to_string().ends_with("invalid log record"), "{error}");
}

#[test]
fn decoder_names_fault_of_members_and_lineages() {
    let word = [8; 9];
    let bytes = [&[VERSION, 0, 1][..], &word, &[1, 2]].concat();
    let error = BucketMemberTable::decode(&mut Decoder::new(&bytes).unwrap()).unwrap_err();
    assert!(error.to_string().ends_with("unknown status of a member"), "{error}");
    let bytes = [&[VERSION, 0, 2][..], &word, &[0], &word, &[0]].concat();
    let error = GroupAncestry::decode(&mut Decoder::new(&bytes).unwrap()).unwrap_err();
    assert!(error.to_string().ends_with("lineages out of order"), "{error}");
}

#[test]
fn read_result_with_states_of_two_keys_is_malformed() {
    let (mut out, (_, slots)) = (Encoder::default(), ReplicaPair::overweight());
    out.byte(23);
    GcGeneration::default().encode(&mut out);
    out.number(1);
    out.words(&[0]);
    out.number(1);
    out.flag(true);
    out.list(["a", "b"], |out, key| put_state(out, key, &slots[0].states[0]));
    let error = Message::decode(&Kinds::default(), &Config::default(), &out.finish()).unwrap_err();
    assert!(error.to_string().ends_with("states of several keys in one entry"), "{error}");
}

#[test]
fn mutation_debug_hides_the_value() {
    assert_eq!(format!("{:?}", value(1)), "Change");
}
