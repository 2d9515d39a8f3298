//! Messages between replicas, and their encoding.
//!
//! A message is encoded by the [codec](crate::codec): its type, the epoch and the start
//! number of its sender, and its content.

use std::sync::Arc;

use macula_core::replica::ReplicaId;

use super::anti_entropy::riblt::Symbol;
use super::buffer::SeqSet;
use super::gc::epoch::{GcGeneration, GcRound, GroupAncestry};
use super::members::BucketMemberTable;
use crate::bucket::{Bucket, CrdtEntry, KeyDelta, put_state, take_state};
use crate::codec::{Decoder, Encoder, InvalidEncoding, StateDigest, count};
use crate::config::Config;
use crate::context::DotSet;
use crate::limits::KEY_LEN_CAP;
use crate::state::{Kinds, State};

/// Maximum number of digests sent for one key.
const DIGESTS_MAX: usize = 16;

/// Maximum length of the ids in one message, in bytes.
const IDS_LEN_MAX: usize = 64 << 20;

/// Divisors of `message_len_max` and of `key_weight_max`. The greater quotient is the number of elements
/// that a message may have besides a context. An element of a state weighs about ten times its divisor.
const ELEMENT_LEN: usize = 16;
const ELEMENT_WEIGHT: usize = 4;

/// Header of every message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CrdtHeader {
    /// Epoch of the sender.
    pub(crate) epoch: GcGeneration,
    /// Start number of the sender, greater after each restart.
    pub(crate) start: u64,
    /// Group of the sender, or 0 if it has none yet.
    pub(crate) lineage: u64,
}

/// Message between replicas.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Message {
    /// The sender holds the bucket.
    Hello {
        /// True if a response is requested.
        wants_reply: bool,
        /// Version of the sender's entry in its member table.
        version: u64,
        incarnation: u64,
        /// Hash of the member table.
        members: u64,
        /// Hash of all data, and of what was seen.
        summary: u64,
        ancestry: GroupAncestry,
    },
    /// The sender does not hold the bucket.
    NotMember,
    /// Nodes that hold the bucket, or have held it.
    Members { table: BucketMemberTable },
    /// Changes of the sender, with their sequence numbers.
    Push { changes: Vec<Arc<KeyDelta>>, numbers: SeqSet },
    /// Acknowledgement of changes that the receiver numbered since `start`: those accepted, and
    /// those refused.
    Ack { start: u64, numbers: SeqSet, refused: SeqSet },
    /// Request for an anti-entropy session, with the number of keys and the summary of the sender.
    /// `is_forced` requires a session even if the summaries are equal.
    Open { session: u64, keys: u64, summary: u64, is_forced: bool },
    /// Both sides have the same data.
    Equal { session: u64 },
    /// Rejection or end of a session. `refused` means that the sender has no capacity for the
    /// receiver's data.
    Close { session: u64, refused: bool },
    /// Start of a session, with the context and the number of keys of the sender. `pages` means
    /// that the receiver has so few keys that it should request everything.
    Begin { session: u64, context: DotSet, keys: u64, pages: bool },
    /// Some symbols of the sender's keys.
    Symbols { session: u64, symbols: SymbolRange },
    /// Request for a range of symbols. The first one includes the context that the sender had
    /// before.
    More { session: u64, from: u64, to: u64, context: Option<DotSet> },
    /// Request for the states of the keys with these ids.
    Want { session: u64, ids: Vec<u64> },
    /// States of the first requested keys. `first` is the first id of the request.
    Slots { session: u64, first: u64, slots: Vec<KeyStates> },
    /// Request for the states after a key.
    Page { session: u64, after: Option<Arc<str>> },
    /// States after a key, and whether they are the last.
    Paged { session: u64, after: Option<Arc<str>>, slots: Vec<KeyStates>, last: bool },
    /// Ids of the keys that the receiver lacks, and the sum of the hashes that both sides had. The
    /// sender has all data of the receiver.
    Offer { session: u64, common: u64, ids: Vec<u64> },
    /// End of a session. `success` means that the sender has all data of the receiver too.
    Done { session: u64, success: bool },
    /// Request for the receiver's context, and for those of the given replicas that have live dots
    /// there.
    Survey { round: u64, members: u64, departed: Vec<ReplicaId> },
    /// Response with the context, and with those replicas.
    Report { round: u64, members: u64, context: DotSet, live: Vec<ReplicaId> },
    /// Garbage collection of replicas, which are forgotten from now on.
    Collect { gc_round: GcRound, ancestry: GroupAncestry },
    /// Request to resynchronize, because the receiver was away for too long. The receiver keeps
    /// only its own updates that are not in `known`, and none if that is missing.
    Resync { gc_round: GcRound, known: Option<DotSet>, ancestry: GroupAncestry },
    /// Request for the states of a key, with the digests of those that the sender has.
    Read { read: u64, key: Arc<str>, digests: Vec<StateDigest> },
    /// Response with the states that differ, and the context of the sender.
    ReadResult { read: u64, other: Option<(KeyStates, DotSet)> },
    /// Report that timestamps of the receiver are ahead of the sender's clock.
    Skewed { ahead_ms: u64 },
}

/// Declares the encoding of messages: the type byte of each, and its fields in order.
///
/// Fields in brackets are numbers of 8 bytes each, after the length of all.
macro_rules! messages {
    ($(
        $tag:literal $name:ident $({ $($($field:ident)? $([$($word:ident),+])?),+ })?
    )*) => {
        impl Message {
            pub(super) const fn tag(&self) -> u8 {
                match self {
                    $(Self::$name { .. } => $tag,)*
                }
            }

            fn write(&self, out: &mut Encoder) {
                match self {
                    $(Self::$name { $($($($field,)? $($($word,)+)?)+)? } => {
                        $($($(MessageField::write($field, out);)? $(out.words(&[$(*$word),+]);)?)+)?
                    })*
                }
            }

            fn read(
                tag: u8,
                kinds: &Kinds,
                from: &mut Decoder<'_>,
            ) -> Result<Self, InvalidEncoding> {
                Ok(match tag {
                    $($tag => {
                        $($(
                            $(let $field = MessageField::read(kinds, from)?;)?
                            $(let [$($word),+] = from.words()?;)?
                        )+)?
                        Self::$name { $($($($field,)? $($($word,)+)?)+)? }
                    })*
                    _ => return Err(from.form("unknown message type")),
                })
            }
        }
    };
}

messages! {
    1 Hello { wants_reply, version, incarnation, [members, summary], ancestry }
    2 NotMember
    3 Members { table }
    4 Push { changes, numbers }
    5 Ack { start, numbers, refused }
    6 Open { [session, summary], keys, is_forced }
    7 Equal { [session] }
    8 Close { [session], refused }
    9 Begin { [session], context, keys, pages }
    10 Symbols { [session], symbols }
    11 More { [session], from, to, context }
    12 Want { [session], ids }
    13 Slots { [session, first], slots }
    14 Page { [session], after }
    15 Paged { [session], after, slots, last }
    16 Offer { [session, common], ids }
    17 Done { [session], success }
    18 Survey { round, [members], departed }
    19 Report { round, [members], context, live }
    20 Collect { gc_round, ancestry }
    21 Resync { gc_round, known, ancestry }
    22 Read { read, key, digests }
    23 ReadResult { read, other }
    24 Skewed { ahead_ms }
}

impl Message {
    /// Encodes the message.
    pub(crate) fn encode(&self, header: CrdtHeader) -> Vec<u8> {
        let mut out = Encoder::default();
        out.byte(self.tag());
        header.epoch.encode(&mut out);
        out.number(header.start);
        out.words(&[header.lineage]);
        self.write(&mut out);
        out.finish()
    }

    /// Decodes a message.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not one, or if it has too many elements.
    pub(crate) fn decode(
        kinds: &Kinds,
        Config { message_len_max, limits, .. }: &Config,
        bytes: &[u8],
    ) -> Result<(CrdtHeader, Self), InvalidEncoding> {
        let mut from = Decoder::new(bytes)?;
        let elements = (message_len_max / ELEMENT_LEN).max(limits.key_weight_max / ELEMENT_WEIGHT);
        from.limit_elements(count(elements.saturating_add(limits.spans_max)));

        let tag = from.byte()?;
        let epoch = GcGeneration::decode(&mut from)?;
        let start = from.number()?;
        let [lineage] = from.words()?;
        let message = Self::read(tag, kinds, &mut from)?;
        from.finish()?;
        Ok((CrdtHeader { epoch, start, lineage }, message))
    }
}

/// Field of a message.
trait MessageField: Sized {
    fn write(&self, out: &mut Encoder);

    fn read(kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding>;
}

impl MessageField for bool {
    fn write(&self, out: &mut Encoder) {
        out.flag(*self);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.flag()
    }
}

impl MessageField for u64 {
    fn write(&self, out: &mut Encoder) {
        out.number(*self);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.number()
    }
}

impl MessageField for DotSet {
    fn write(&self, out: &mut Encoder) {
        out.context(self);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.context()
    }
}

impl MessageField for SeqSet {
    fn write(&self, out: &mut Encoder) {
        out.context(&self.0);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.context().map(Self)
    }
}

impl MessageField for BucketMemberTable {
    fn write(&self, out: &mut Encoder) {
        self.encode(out);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        Self::decode(from)
    }
}

impl MessageField for GcRound {
    fn write(&self, out: &mut Encoder) {
        self.encode(out);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        Self::decode(from)
    }
}

impl MessageField for GroupAncestry {
    fn write(&self, out: &mut Encoder) {
        self.encode(out);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        Self::decode(from)
    }
}

impl MessageField for SymbolRange {
    fn write(&self, out: &mut Encoder) {
        self.encode(out);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        Self::decode(from)
    }
}

impl MessageField for Arc<str> {
    fn write(&self, out: &mut Encoder) {
        out.bytes(self.as_bytes());
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        read_key(from)
    }
}

impl MessageField for Vec<u64> {
    fn write(&self, out: &mut Encoder) {
        out.words(self);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.word_list(IDS_LEN_MAX)
    }
}

impl MessageField for Vec<StateDigest> {
    fn write(&self, out: &mut Encoder) {
        out.bytes(&self.concat());
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        Ok(from.bytes("digests", 16 * DIGESTS_MAX)?.as_chunks().0.to_vec())
    }
}

impl MessageField for Vec<ReplicaId> {
    fn write(&self, out: &mut Encoder) {
        out.list(self, |out, replica| out.replica(*replica));
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.list(Decoder::replica)
    }
}

impl MessageField for Vec<Arc<KeyDelta>> {
    fn write(&self, out: &mut Encoder) {
        out.list(self, |out, change| change.encode(out));
    }

    fn read(kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.list(|from| KeyDelta::decode(kinds, from).map(Arc::new))
    }
}

impl MessageField for Vec<KeyStates> {
    fn write(&self, out: &mut Encoder) {
        out.list(self, |out, states| states.encode(out));
    }

    fn read(kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.list(|from| KeyStates::decode(kinds, from))
    }
}

impl MessageField for Option<Arc<str>> {
    fn write(&self, out: &mut Encoder) {
        out.option(self.as_ref(), |out, key| out.bytes(key.as_bytes()));
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.option(read_key)
    }
}

impl MessageField for Option<DotSet> {
    fn write(&self, out: &mut Encoder) {
        out.option(self.as_ref(), Encoder::context);
    }

    fn read(_kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.option(Decoder::context)
    }
}

impl MessageField for Option<(KeyStates, DotSet)> {
    fn write(&self, out: &mut Encoder) {
        out.option(self.as_ref(), |out, (states, context)| {
            states.encode(out);
            out.context(context);
        });
    }

    fn read(kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        from.option(|from| Ok((KeyStates::decode(kinds, from)?, from.context()?)))
    }
}

fn read_key(from: &mut Decoder<'_>) -> Result<Arc<str>, InvalidEncoding> {
    from.text("a key", KEY_LEN_CAP)
}

/// A key with all of its states, or without any if it is bottom.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct KeyStates {
    pub(crate) key: Arc<str>,
    pub(crate) states: Vec<State>,
}

impl KeyStates {
    /// Returns the states that a bucket has under a key.
    pub(crate) fn of(bucket: &Bucket, key: Arc<str>) -> Self {
        let states = bucket.slot(&key).iter().map(|entry| entry.state().clone()).collect();
        Self { key, states }
    }

    /// Returns `true` if a bucket has exactly these states under the key.
    pub(crate) fn are_in(&self, bucket: &Bucket) -> bool {
        let own = bucket.slot(&self.key).iter().map(CrdtEntry::digest);
        own.eq(self.states.iter().map(State::digest))
    }

    /// Writes the states. The key is repeated before each of them; without states it is written
    /// once.
    fn encode(&self, out: &mut Encoder) {
        out.number(count(self.states.len()));
        if self.states.is_empty() {
            out.bytes(self.key.as_bytes());
        }
        self.states.iter().for_each(|state| put_state(out, &self.key, state));
    }

    fn decode(kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let mut key = None;
        let states = from.list(|from| {
            let (state_key, state) = take_state(kinds, from)?;
            if *key.get_or_insert_with(|| Arc::clone(&state_key)) != state_key {
                return Err(from.form("states of several keys in one entry"));
            }
            Ok(state)
        })?;

        let key = match key {
            Some(key) => key,
            None => read_key(from)?,
        };
        Ok(Self { key, states })
    }
}

/// Symbols of a set of keys, from an index on.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SymbolRange {
    /// Index of the first symbol.
    pub(crate) from: u64,
    /// Number of keys in the set.
    pub(crate) keys: u64,
    pub(crate) symbols: Vec<Symbol>,
}

impl SymbolRange {
    /// Writes the symbols. Each count is written as its difference from the expected one, with the
    /// sign in the lowest bit.
    fn encode(&self, out: &mut Encoder) {
        out.number(self.from);
        out.number(self.keys);
        out.number(count(self.symbols.len()));
        for (step, symbol) in (0..).zip(&self.symbols) {
            let more = symbol.count.wrapping_sub(expected(self.keys, self.from, step));
            symbol.sum.to_be_bytes().iter().for_each(|&byte| out.byte(byte));
            symbol.check.to_be_bytes().iter().for_each(|&byte| out.byte(byte));
            out.number((more.unsigned_abs() << 1) | u64::from(more < 0));
        }
    }

    fn decode(decoder: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let from = decoder.number()?;
        let keys = decoder.number()?;
        let mut symbols = Vec::new();
        for step in 0..decoder.number()? {
            let sum = u64::from_be_bytes(decoder.array()?);
            let check = u32::from_be_bytes(decoder.array()?);
            let more = decoder.number()?;
            let size = i64::try_from(more >> 1).unwrap_or(i64::MAX);
            let more = if more & 1 == 1 { size.wrapping_neg() } else { size };
            let count = expected(keys, from, step).wrapping_add(more);
            symbols.push(Symbol { sum, check, count });
        }
        Ok(Self { from, keys, symbols })
    }
}

/// Returns the expected number of keys in the symbol that is `step` after the index `from`.
fn expected(keys: u64, from: u64, step: u64) -> i64 {
    // A peer can send any number.
    let index = u128::from(from.saturating_add(step)) + 2;
    i64::try_from(2 * u128::from(keys) / index).unwrap_or(i64::MAX)
}
