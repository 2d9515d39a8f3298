//! The last-writer-wins register.

use std::sync::Arc;

use macula_core::hlc::{ReplicaTimestamp, Timestamp};

use crate::codec::{ByteCursor, InvalidEncoding, put_number};
use crate::dot::Dot;
use crate::limits::UpdateRefused;
use crate::store::{DotFun, Payload};
use crate::traits::{Crdt, Delta, Tidy};
use crate::write::MutationContext;

/// A value with the time of its write.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamped<V> {
    /// Time of the write.
    pub at: Timestamp,
    /// Written value.
    pub value: V,
}

impl<V: Payload> Payload for Stamped<V> {
    fn encode(&self, out: &mut Vec<u8>) {
        put_number(out, self.at.wall_ms);
        put_number(out, u64::from(self.at.counter));
        self.value.encode(out);
    }

    fn decode(from: &mut ByteCursor<'_>) -> Result<Self, InvalidEncoding> {
        let wall_ms = from.number()?;
        let offset = from.offset();
        let Ok(counter) = u32::try_from(from.number()?) else {
            return Err(InvalidEncoding::Form { offset, what: "invalid counter of a timestamp" });
        };
        Ok(Self { at: Timestamp { wall_ms, counter }, value: V::decode(from)? })
    }

    fn weight(&self) -> usize {
        self.value.weight()
    }
}

impl<V: Payload> DotFun<Stamped<V>> {
    /// Returns the write with the greatest timestamp. The greater dot breaks ties.
    pub(super) fn winner(&self) -> Option<(Dot, &Stamped<V>)> {
        self.iter().max_by_key(|(dot, stamped)| (stamped.at, *dot))
    }

    /// Returns the latest stamp.
    pub(super) fn latest(&self) -> Option<Timestamp> {
        self.iter().map(|(_, stamped)| stamped.at).max()
    }

    /// Returns a delta that removes the losing writes that every member has seen.
    pub(super) fn without_losers(&self, tidy: &Tidy<'_>) -> Option<Delta<Self>> {
        let (winner, _) = self.winner()?;
        let losers = self.iter().map(|(dot, _)| dot).filter(|&dot| dot != winner);
        let delta = Delta {
            state: Self::default(),
            context: losers.filter(|&dot| tidy.stable.contains(dot)).collect(),
        };
        (!delta.is_empty()).then_some(delta)
    }
}

/// Last-writer-wins register. Of concurrent writes the latest one is read, by the clocks of the
/// writers; of equally late ones, that of the greater replica.
///
/// A write replaces everything that it has seen, whatever the clocks show. The other values are
/// stored until a write or every member has seen them. They may be all that is left when a replica
/// that knows no other removes the latest.
///
/// As in Shapiro, Preguiça, Baquero and Zawirski, *A comprehensive study of Convergent and
/// Commutative Replicated Data Types* (INRIA RR-7506, 2011), section 3.2.1.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LwwRegister(DotFun<Stamped<Arc<[u8]>>>);

impl LwwRegister {
    /// Returns the value, or `None` if it was never written or was cleared.
    #[must_use]
    pub fn get(&self) -> Option<&Arc<[u8]>> {
        self.0.winner().map(|(_, stamped)| &stamped.value)
    }

    /// Returns the time of the write and the replica that made it.
    #[must_use]
    pub fn stamp(&self) -> Option<ReplicaTimestamp> {
        self.0
            .winner()
            .map(|(dot, stamped)| ReplicaTimestamp { at: stamped.at, replica: dot.replica })
    }

    /// Returns a delta that writes a value.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::ValueTooLong`], [`UpdateRefused::DotsSpent`].
    pub fn set(
        &self,
        value: impl Into<Arc<[u8]>>,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        let value = value.into();
        write.limits().check_value(&value)?;
        let at = write.stamp();
        Ok(self.0.put(Stamped { at, value }, write, |_| true)?.map(Self))
    }

    /// Returns a delta that removes the value, as far as it is known here. Writes that have not
    /// been seen here stay, whatever their timestamps.
    #[must_use]
    pub fn clear(&self) -> Delta<Self> {
        self.reset()
    }
}

crdt_type!(LwwRegister, DotFun<Stamped<Arc<[u8]>>>, "lww-register", {
    fn latest(&self) -> Option<Timestamp> {
        self.0.latest()
    }

    fn tidy(&self, tidy: &Tidy<'_>, _write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        Some(self.0.without_losers(tidy)?.map(Self))
    }
});
