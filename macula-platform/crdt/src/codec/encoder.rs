//! Writing of states, contexts and messages.

use std::collections::BTreeMap;

use macula_core::replica::ReplicaId;

use super::format::{StateDigest, Tag, VERSION, count, hash, put_number};
use crate::context::DotSet;
use crate::dot::Dot;
use crate::kind::Kind;

/// Encoded length of a node's number in bytes.
const NODE_LEN: usize = 8;

/// Encoder of states, contexts and related data. The output names each replica only once.
#[derive(Debug, Clone, Default)]
pub struct Encoder {
    replicas: Vec<ReplicaId>,
    replica_indexes: BTreeMap<ReplicaId, usize>,
    /// Encoded length of the replicas in bytes.
    replicas_len: usize,
    kinds: Vec<Kind>,
    kind_indexes: BTreeMap<Kind, usize>,
    body: Vec<u8>,
    payload: Vec<u8>,
}

/// Position in the output, to which [`Encoder::rewind`] returns.
#[derive(Debug, Clone, Copy)]
pub struct RewindPoint {
    replicas: usize,
    replicas_len: usize,
    kinds: usize,
    body: usize,
}

impl Encoder {
    /// Returns the length in bytes that the finished output would have now.
    #[must_use]
    pub fn len(&self) -> usize {
        1 + number_len(count(self.replicas.len())) + self.replicas_len + self.body.len()
    }

    /// Returns `true` if nothing has been written.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.body.is_empty()
    }

    /// Returns the current position.
    #[must_use]
    pub const fn mark(&self) -> RewindPoint {
        RewindPoint {
            replicas: self.replicas.len(),
            replicas_len: self.replicas_len,
            kinds: self.kinds.len(),
            body: self.body.len(),
        }
    }

    /// Discards everything that was written after a mark. A mark beyond the current position has no
    /// effect.
    pub fn rewind(&mut self, mark: RewindPoint) {
        let ahead = mark.replicas > self.replicas.len() || mark.kinds > self.kinds.len();
        if ahead || mark.body > self.body.len() {
            return;
        }

        for replica in self.replicas.drain(mark.replicas..) {
            self.replica_indexes.remove(&replica);
        }
        self.replicas_len = mark.replicas_len;
        for kind in self.kinds.drain(mark.kinds..) {
            self.kind_indexes.remove(&kind);
        }
        self.body.truncate(mark.body);
    }

    /// Returns the finished output.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.len());
        out.push(VERSION);
        put_number(&mut out, count(self.replicas.len()));
        for replica in &self.replicas {
            out.extend_from_slice(&replica.node.to_be_bytes());
            put_number(&mut out, replica.incarnation);
        }
        out.extend_from_slice(&self.body);
        out
    }

    /// Returns the hash of all that was written.
    #[must_use]
    pub fn digest(self) -> StateDigest {
        hash(&[&self.finish()])
    }

    /// Writes a byte.
    pub fn byte(&mut self, byte: u8) {
        self.body.push(byte);
    }

    /// Writes a number.
    pub fn number(&mut self, number: u64) {
        put_number(&mut self.body, number);
    }

    /// Writes length-prefixed bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(count(bytes.len()));
        self.body.extend_from_slice(bytes);
    }

    /// Writes a replica.
    pub fn replica(&mut self, replica: ReplicaId) {
        let next = self.replicas.len();
        let index = *self.replica_indexes.entry(replica).or_insert(next);
        if index == next {
            self.replicas.push(replica);
            self.replicas_len += NODE_LEN + number_len(replica.incarnation);
        }
        self.number(count(index));
    }

    /// Writes the name of a kind. A repeated name is written as its index.
    pub fn kind(&mut self, kind: &Kind) {
        let index = self.kind_indexes.get(kind).copied();
        self.number(count(index.unwrap_or(self.kinds.len())));
        if index.is_none() {
            self.bytes(kind.as_str().as_bytes());
            self.kind_indexes.insert(kind.clone(), self.kinds.len());
            self.kinds.push(kind.clone());
        }
    }

    /// Writes a dot.
    pub fn dot(&mut self, dot: Dot) {
        self.replica(dot.replica);
        self.number(dot.counter);
    }

    /// Writes a context.
    pub fn context(&mut self, context: &DotSet) {
        let spans: Vec<(Dot, u64)> = context.spans().collect();
        let by_replica = || spans.chunk_by(|(one, _), (next, _)| one.replica == next.replica);
        self.number(count(by_replica().count()));

        for spans in by_replica() {
            if let [(first, _), ..] = spans {
                self.replica(first.replica);
            }
            self.number(count(spans.len()));

            // The first span begins at 1 or later, and each further one at least 2 after the
            // previous end.
            let mut free = 1;
            for (first, last) in spans {
                self.number(first.counter.saturating_sub(free));
                self.number(last.saturating_sub(first.counter));
                free = last.saturating_add(2);
            }
        }
    }

    /// Writes a flag as a byte.
    pub(crate) fn flag(&mut self, flag: bool) {
        self.byte(flag.into());
    }

    /// Writes numbers of 8 bytes each, after the length of all.
    pub(crate) fn words(&mut self, words: &[u64]) {
        self.bytes(&words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<u8>>());
    }

    /// Writes items after their number.
    pub(crate) fn list<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        let items = items.into_iter();
        self.number(count(items.len()));
        items.for_each(|item| write(self, item));
    }

    /// Writes whether there is a value, and then the value.
    pub(crate) fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        self.flag(value.is_some());
        if let Some(value) = value {
            write(self, value);
        }
    }

    /// Writes bottom.
    pub fn bottom(&mut self) {
        self.number(0);
    }

    /// Begins a node of `len` parts, which the caller writes.
    pub(crate) fn node(&mut self, tag: Tag, len: usize) {
        self.number((count(len) << 3) | tag as u64);
    }

    /// Writes the bytes that `write` appends to a buffer as a payload.
    pub(crate) fn payload(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut payload = std::mem::take(&mut self.payload);
        payload.clear();
        write(&mut payload);
        self.bytes(&payload);
        self.payload = payload;
    }
}

const fn number_len(number: u64) -> usize {
    // Each byte holds seven bits, and zero needs a byte too.
    (number | 1).ilog2() as usize / 7 + 1
}
