//! Registers, their keys in the bucket, and their changes.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use macula_core::hlc::ReplicaTimestamp;

use crate::bucket::KeyDelta;
use crate::types::LwwRegister;
use crate::{ChangeEvent, Crdts, Error, KeySubscription};

/// Name of the bucket of the registers.
pub const BUCKET: &str = "registers";

/// A value with the stamp of its write.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Register {
    /// Time of the write, and the replica that made it.
    pub stamp: ReplicaTimestamp,
    /// The bytes.
    pub value: Arc<[u8]>,
}

impl Register {
    /// Returns the register that a state has, or `None` if it was never written or was removed.
    pub(super) fn of(state: &LwwRegister) -> Option<Self> {
        let (stamp, value) = state.stamp().zip(state.get())?;
        Some(Self { stamp, value: Arc::clone(value) })
    }
}

/// Returns the key of a register in its bucket.
pub(super) fn key_of(name: &str) -> String {
    format!("{BUCKET}/{name}")
}

/// Returns the name of the register that has a key in the bucket.
pub(super) fn name_of(key: &str) -> Option<Arc<str>> {
    key.strip_prefix(BUCKET)?.strip_prefix('/').map(Arc::from)
}

/// Origin of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChangeOrigin {
    /// Made on this node.
    Local,
    /// Made on another node.
    Remote,
}

/// A register got a new value, or has none any more.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RegisterChange {
    /// The key.
    pub key: Arc<str>,
    /// The register; none if it was removed.
    pub register: Option<Register>,
    /// Origin of the change.
    pub origin: ChangeOrigin,
}

/// Change of a register, with the number of changes that were lost before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterChangeEvent {
    /// The change.
    pub change: RegisterChange,
    /// Number of register changes lost since the last delivery because the subscriber was slow. A
    /// subscriber that needs all changes must read the registers again.
    pub lost: u64,
}

/// Subscription to changes. The subscription outlives restarts of the actor, and ends when it is
/// dropped.
#[derive(Debug)]
pub struct RegisterSubscription {
    subscription: KeySubscription,
    crdts: Crdts,
    lost: u64,
    /// Received change that was not returned yet.
    pending: Option<ChangeEvent>,
}

impl RegisterSubscription {
    pub(super) async fn new(crdts: Crdts, prefix: &str) -> Result<Self, Error> {
        let subscription = crdts.subscribe(BUCKET, &key_of(prefix)).await?;
        Ok(Self { subscription, crdts, lost: 0, pending: None })
    }

    /// Waits for the next change. Returns `None` when the registers are no longer served.
    ///
    /// Local changes are returned as they were made. For a change by another node, the current
    /// value is returned. That may be the value returned before, if the other write has lost. It
    /// may also differ from what the other node has written or removed, if more writes have arrived
    /// meanwhile.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no change and no count of lost ones is lost with it.
    pub async fn next(&mut self) -> Option<RegisterChangeEvent> {
        loop {
            let (change, is_local) = match &self.pending {
                Some(pending) => (Arc::clone(&pending.change), pending.is_local),
                None => {
                    let event = self.subscription.next().await?;
                    self.lost += event.lost;
                    self.pending = Some(event);
                    continue;
                }
            };

            // The change stays in `pending` during this wait, in case the future is dropped.
            let change = self.register_change(&change, is_local).await;
            self.pending = None;
            if let Some(change) = change {
                return Some(RegisterChangeEvent { change, lost: std::mem::take(&mut self.lost) });
            }
        }
    }

    /// Returns a stream of what [`next`](Self::next) returns.
    pub fn into_stream(self) -> BoxStream<'static, RegisterChangeEvent> {
        let events = stream::unfold(self, |mut subscription| async {
            Some((subscription.next().await?, subscription))
        });
        Box::pin(events.fuse())
    }

    /// Returns the change to report, or `None` if the key is used for another type.
    async fn register_change(&self, change: &KeyDelta, is_local: bool) -> Option<RegisterChange> {
        let key = name_of(&change.key)?;
        let register = Register::of(change.delta.state.of::<LwwRegister>()?);

        // A read would open a bucket again that is no longer held.
        let is_held = self.crdts.buckets().iter().any(|held| **held == *BUCKET);
        if is_local || !is_held {
            let origin = if is_local { ChangeOrigin::Local } else { ChangeOrigin::Remote };
            return Some(RegisterChange { key, register, origin });
        }

        let current = self.crdts.register::<()>(&change.key).read(Register::of).await;
        let register = current.unwrap_or(register);
        Some(RegisterChange { key, register, origin: ChangeOrigin::Remote })
    }
}
