//! Reading of states, contexts and messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_core::replica::ReplicaId;

use super::cursor::ByteCursor;
use super::error::InvalidEncoding;
use super::format::{Tag, VERSION};
use crate::context::DotSet;
use crate::dot::Dot;
use crate::kind::{KIND_LEN_CAP, Kind};
use crate::limits::DEPTH_CAP;

/// Number of elements that an item of a list and a map count as, since they take more memory.
const ITEM_ELEMENTS: u64 = 4;
const MAP_ELEMENTS: u64 = 8;

/// Reads what an [`Encoder`](super::Encoder) has written, in the same order.
#[derive(Debug)]
pub struct Decoder<'a> {
    cursor: ByteCursor<'a>,
    replicas: Vec<ReplicaId>,
    /// Number of replicas that the body has named so far.
    named: usize,
    kinds: Vec<Kind>,
    kinds_named: BTreeSet<Kind>,
    depth: usize,
    /// True inside a whole map, where parts of maps are not allowed.
    whole: bool,
    /// Number of elements that may still be read, if there is a limit.
    elements_left: Option<u64>,
}

impl<'a> Decoder<'a> {
    /// Reads `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`], if the version is not supported or the list of replicas is invalid.
    pub fn new(bytes: &'a [u8]) -> Result<Self, InvalidEncoding> {
        let mut cursor = ByteCursor::new(bytes);
        let found = cursor.byte()?;
        if found != VERSION {
            return Err(InvalidEncoding::Version { found });
        }

        let len = cursor.number()?;
        let mut replicas = Vec::new();
        for _ in 0..len {
            let node = u64::from_be_bytes(cursor.array()?);
            replicas.push(ReplicaId { node, incarnation: cursor.number()? });
        }

        // A duplicate replica would allow two encodings of the same data.
        let mut sorted = replicas.clone();
        sorted.sort_unstable();
        sorted.dedup();
        if sorted.len() < replicas.len() {
            let offset = cursor.offset();
            return Err(InvalidEncoding::Form { offset, what: "duplicate replica" });
        }

        Ok(Self {
            cursor,
            replicas,
            named: 0,
            kinds: Vec::new(),
            kinds_named: BTreeSet::new(),
            depth: 0,
            whole: false,
            elements_left: None,
        })
    }

    /// Limits the number of all elements together: dots, spans, and the entries of maps and lists.
    pub(crate) const fn limit_elements(&mut self, elements_max: u64) {
        self.elements_left = Some(elements_max);
    }

    /// Counts elements before they are read.
    fn count_elements(&mut self, elements: u64) -> Result<(), InvalidEncoding> {
        let Some(left) = self.elements_left else { return Ok(()) };
        let left = left.checked_sub(elements).ok_or_else(|| self.form("too many elements"))?;
        self.elements_left = Some(left);
        Ok(())
    }

    /// Checks that nothing is left, and that all replicas were named.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding::Trailing`] or [`InvalidEncoding::Form`] otherwise.
    pub const fn finish(&self) -> Result<(), InvalidEncoding> {
        if self.named < self.replicas.len() {
            return Err(self.form("unused replica"));
        }
        self.cursor.finish()
    }

    /// Returns `true` if bytes are left.
    #[must_use]
    pub const fn has_more(&self) -> bool {
        self.cursor.left() > 0
    }

    /// Returns the number of bytes read.
    #[must_use]
    pub const fn offset(&self) -> usize {
        self.cursor.offset()
    }

    /// Reads a byte.
    ///
    /// # Errors
    ///
    /// As [`ByteCursor::byte`].
    pub fn byte(&mut self) -> Result<u8, InvalidEncoding> {
        self.cursor.byte()
    }

    /// Reads a number.
    ///
    /// # Errors
    ///
    /// As [`ByteCursor::number`].
    pub fn number(&mut self) -> Result<u64, InvalidEncoding> {
        self.cursor.number()
    }

    /// Reads length-prefixed bytes.
    ///
    /// # Errors
    ///
    /// As [`ByteCursor::bytes`].
    pub fn bytes(
        &mut self,
        what: &'static str,
        len_max: usize,
    ) -> Result<&'a [u8], InvalidEncoding> {
        self.cursor.bytes(what, len_max)
    }

    /// Reads a replica.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not one.
    pub fn replica(&mut self) -> Result<ReplicaId, InvalidEncoding> {
        let index = usize::try_from(self.cursor.number()?).unwrap_or(usize::MAX);
        let Some(&replica) = self.replicas.get(index) else {
            return Err(self.form("unknown replica"));
        };
        if index > self.named {
            return Err(self.form("replica index out of order"));
        }
        self.named = self.named.max(index + 1);
        Ok(replica)
    }

    /// Reads the name of a kind.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not one.
    pub fn kind(&mut self) -> Result<Kind, InvalidEncoding> {
        let index = usize::try_from(self.cursor.number()?).unwrap_or(usize::MAX);
        if let Some(kind) = self.kinds.get(index) {
            return Ok(kind.clone());
        }
        if index > self.kinds.len() {
            return Err(self.form("unknown kind index"));
        }

        let kind = Kind::checked(self.cursor.bytes("a kind", KIND_LEN_CAP)?);
        let kind = kind.ok_or_else(|| self.form("invalid name of a kind"))?;
        if !self.kinds_named.insert(kind.clone()) {
            return Err(self.form("duplicate kind"));
        }
        self.kinds.push(kind.clone());
        Ok(kind)
    }

    /// Reads a dot.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not one.
    pub fn dot(&mut self) -> Result<Dot, InvalidEncoding> {
        let replica = self.replica()?;
        match self.cursor.number()? {
            0 => Err(self.form("dot with counter 0")),
            counter => Ok(Dot { replica, counter }),
        }
    }

    /// Reads a context.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not one.
    pub fn context(&mut self) -> Result<DotSet, InvalidEncoding> {
        let mut context = DotSet::default();
        let mut before = None;
        for _ in 0..self.number()? {
            let replica = self.replica()?;
            if before.is_some_and(|before| before >= replica) {
                return Err(self.form("replicas out of order"));
            }
            before = Some(replica);

            let spans = self.number()?;
            if spans == 0 {
                return Err(self.form("replica without a span"));
            }
            self.count_elements(spans)?;

            // `free` is the least counter at which the next span can begin. Spans never touch, so
            // that is 2 after the previous end.
            let mut free = Some(1_u64);
            for _ in 0..spans {
                let gap = self.number()?;
                let more = self.number()?;
                let first = free.and_then(|free| free.checked_add(gap));
                let last = first.and_then(|first| first.checked_add(more));
                let (Some(counter), Some(last)) = (first, last) else {
                    return Err(self.form("span beyond the maximum counter"));
                };
                context.insert_span(Dot { replica, counter }, last);
                free = last.checked_add(2);
            }
        }
        Ok(context)
    }

    /// Reads `N` bytes.
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], InvalidEncoding> {
        self.cursor.array()
    }

    /// Reads a flag.
    pub(crate) fn flag(&mut self) -> Result<bool, InvalidEncoding> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(self.form("invalid boolean")),
        }
    }

    /// Reads `N` numbers that [`Encoder::words`](super::Encoder::words) has written.
    pub(crate) fn words<const N: usize>(&mut self) -> Result<[u64; N], InvalidEncoding> {
        self.word_list(8 * N)?.try_into().map_err(|_others| self.form("wrong number of words"))
    }

    /// Reads any number of numbers that [`Encoder::words`](super::Encoder::words) has written.
    pub(crate) fn word_list(&mut self, len_max: usize) -> Result<Vec<u64>, InvalidEncoding> {
        let (words, rest) = self.bytes("words", len_max)?.as_chunks();
        if !rest.is_empty() {
            return Err(self.form("length not a multiple of 8 bytes"));
        }
        Ok(words.iter().map(|word| u64::from_be_bytes(*word)).collect())
    }

    /// Reads items after their number.
    pub(crate) fn list<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, InvalidEncoding>,
    ) -> Result<Vec<T>, InvalidEncoding> {
        let len = self.number()?;
        self.count_elements(len.saturating_mul(ITEM_ELEMENTS))?;
        (0..len).map(|_| read(self)).collect()
    }

    /// Reads a value that may be missing.
    pub(crate) fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, InvalidEncoding>,
    ) -> Result<Option<T>, InvalidEncoding> {
        if self.flag()? { read(self).map(Some) } else { Ok(None) }
    }

    /// Reads a text.
    pub(crate) fn text(
        &mut self,
        what: &'static str,
        len_max: usize,
    ) -> Result<Arc<str>, InvalidEncoding> {
        let text = std::str::from_utf8(self.bytes(what, len_max)?);
        text.map(Arc::from).map_err(|_bytes| self.form("text that is not UTF-8"))
    }

    /// Reads the type of the next node and the number of its parts. Bottom has none.
    pub(crate) fn node(&mut self) -> Result<(Tag, u64), InvalidEncoding> {
        let number = self.number()?;
        let tag = Tag::of(number).ok_or_else(|| self.form("no node"))?;
        let len = number >> 3;
        if len == 0 && !matches!(tag, Tag::Dots | Tag::Range) {
            return Err(self.form("bottom in a non-canonical form"));
        }
        if self.whole && matches!(tag, Tag::Part | Tag::Range) {
            return Err(self.form("partial map inside a whole map"));
        }

        self.count_elements(len)?;
        Ok((tag, len))
    }

    /// Reads the entries of a map, or of a part of one, one level deeper.
    pub(crate) fn nested<T>(
        &mut self,
        tag: Tag,
        read: impl FnOnce(&mut Self) -> Result<T, InvalidEncoding>,
    ) -> Result<T, InvalidEncoding> {
        if self.depth >= DEPTH_CAP {
            let offset = self.offset();
            return Err(InvalidEncoding::TooDeep { offset, depth_max: DEPTH_CAP });
        }
        self.count_elements(MAP_ELEMENTS)?;

        let was_whole = self.whole;
        self.depth += 1;
        self.whole |= matches!(tag, Tag::Map | Tag::Range);
        let result = read(self);
        self.depth -= 1;
        self.whole = was_whole;
        result
    }

    /// Returns a reader of a payload.
    pub(crate) fn payload(&mut self, len_max: usize) -> Result<ByteCursor<'a>, InvalidEncoding> {
        let payload = self.cursor.bytes("a payload", len_max)?;
        Ok(self.cursor.part(payload))
    }

    /// Returns the error for an invalid form of the data read last.
    #[must_use]
    pub const fn form(&self, what: &'static str) -> InvalidEncoding {
        InvalidEncoding::Form { offset: self.cursor.offset(), what }
    }
}
