//! Memory that clients make a gateway hold, for each user and for the node.
//!
//! Each holder of data has a permit for its bytes, and frees the data if the permit cannot grow. Data that several users share,
//! such as a view, counts once for the node, and in full for each of these users.
//!
//! # Invariants
//!
//! 1. A permit can always shrink, and a refusal leaves it as it was. So no request takes memory away from another one.
//! 2. Guests and the users who hold much leave a reserve of the node's memory to the others.
//! 3. Sockets whose users are unknown take only a small part of the node's memory, and cannot keep a usual token out.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use macula_workload::User;
use parking_lot::Mutex;

use crate::config::Limits;
use crate::connections::CONNECTION_LEN;
use crate::error::ClientFailure;
use crate::metrics::MEMORY;

/// Part of the node's limit that is the reserve: a quarter.
const RESERVE_PART: usize = 4;

/// Part of the node's limit up to which a user may take from the reserve.
const MODEST_PART: usize = 64;

/// Part of the node's limit that all sockets share whose users are unknown.
const ANONYMOUS_PART: usize = 16;

#[derive(Debug)]
pub(crate) struct GatewayMemory {
    node_len_max: usize,
    user_len_max: usize,
    len: AtomicUsize,
    /// Part of `len` whose users are unknown.
    anonymous_len: AtomicUsize,
    gauge: metrics::Gauge,
    /// Each user removes its own entry.
    users: Mutex<HashMap<Arc<str>, Weak<UserMemory>>>,
}

/// Memory of one user, over all sockets and requests.
#[derive(derive_more::Debug)]
#[debug("UserMemory({id:?}, {len:?})")]
pub(crate) struct UserMemory {
    gateway: Arc<GatewayMemory>,
    id: Arc<str>,
    /// Anyone can make new guests, so the limit of a user does not bound what guests hold together.
    is_guest: bool,
    len: AtomicUsize,
}

/// Limit that has refused some bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemoryRefusal {
    pub(crate) limit: &'static str,
    max: usize,
}

/// Part of the node's limit from which a request may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MemoryAccess {
    WithoutReserve,
    WithReserve,
}

/// Bytes that count for the node until this is dropped.
#[derive(derive_more::Debug)]
#[debug("NodeBytes({len})")]
pub(crate) struct NodeBytes {
    gateway: Arc<GatewayMemory>,
    len: usize,
}

/// Bytes that count for a user until this is dropped.
#[derive(Debug)]
pub(crate) struct UserBytes {
    user: Arc<UserMemory>,
    len: usize,
}

/// Bytes that no other user shares. They count for the node, and for their user.
#[derive(Debug)]
pub(crate) struct OwnBytes {
    node: NodeBytes,
    user: UserBytes,
}

/// Bytes of a socket whose user is unknown. Beyond [`CONNECTION_LEN`], they count for the node until this is dropped.
///
/// That length is enough for a token of 16 KiB. The server counts it in a budget that refuses no sign-in.
#[derive(Debug)]
pub(crate) struct AnonymousBytes(NodeBytes);

impl GatewayMemory {
    pub(crate) fn new(limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            node_len_max: limits.node_memory_len_max,
            user_len_max: limits.user_memory_len_max,
            len: AtomicUsize::new(0),
            anonymous_len: AtomicUsize::new(0),
            gauge: metrics::gauge!(MEMORY),
            users: Mutex::default(),
        })
    }

    pub(crate) fn of_user(self: &Arc<Self>, user: &User) -> Arc<UserMemory> {
        let mut users = self.users.lock();
        if let Some(known) = users.get(user.id()).and_then(Weak::upgrade) {
            return known;
        }

        let memory = Arc::new(UserMemory {
            gateway: Arc::clone(self),
            id: user.shared_id(),
            is_guest: user.has("guest", "true"),
            len: AtomicUsize::new(0),
        });
        users.insert(user.shared_id(), Arc::downgrade(&memory));
        memory
    }

    #[cfg(test)]
    pub(crate) fn total(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn user_count(&self) -> usize {
        self.users.lock().len()
    }
}

impl UserMemory {
    pub(crate) fn take(self: &Arc<Self>, len: usize) -> Result<OwnBytes, MemoryRefusal> {
        let user = UserBytes { user: Arc::clone(self), len: 0 };
        let mut bytes = OwnBytes { node: NodeBytes::new(&self.gateway), user };
        bytes.resize(len)?;
        Ok(bytes)
    }

    /// Takes bytes only for this user. The owner of the shared data counts them for the node.
    pub(crate) fn take_shared(self: &Arc<Self>, len: usize) -> Result<UserBytes, MemoryRefusal> {
        let mut bytes = UserBytes { user: Arc::clone(self), len: 0 };
        bytes.resize(len)?;
        Ok(bytes)
    }

    pub(crate) const fn gateway(&self) -> &Arc<GatewayMemory> {
        &self.gateway
    }

    /// Returns the access of this user. The bytes that the user asks for have to be counted already.
    pub(crate) fn access(&self) -> MemoryAccess {
        let is_modest = self.len.load(Ordering::Relaxed) <= self.gateway.node_len_max / MODEST_PART;
        if is_modest && !self.is_guest {
            MemoryAccess::WithReserve
        } else {
            MemoryAccess::WithoutReserve
        }
    }
}

impl Drop for UserMemory {
    fn drop(&mut self) {
        // Another request may already have made a new entry for this user.
        let mut users = self.gateway.users.lock();
        if users.get(&self.id).is_some_and(|user| user.strong_count() == 0) {
            users.remove(&self.id);
        }
    }
}

impl NodeBytes {
    pub(crate) fn new(gateway: &Arc<GatewayMemory>) -> Self {
        Self { gateway: Arc::clone(gateway), len: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn resize(&mut self, len: usize, access: MemoryAccess) -> Result<(), MemoryRefusal> {
        let max = self.gateway.node_len_max;
        let available = match access {
            MemoryAccess::WithoutReserve => max - max / RESERVE_PART,
            MemoryAccess::WithReserve => max,
        };
        let is_granted = self.resize_within(len, available);
        if is_granted { Ok(()) } else { Err(MemoryRefusal { limit: "node_memory_len_max", max }) }
    }

    pub(crate) fn clear(&mut self) {
        self.resize_within(0, usize::MAX);
    }

    fn resize_within(&mut self, len: usize, total_max: usize) -> bool {
        let is_granted = replace_part(&self.gateway.len, self.len, len, total_max);
        if is_granted && len != self.len {
            self.gateway.gauge.increment(len as f64 - self.len as f64);
            self.len = len;
        }
        is_granted
    }
}

impl Drop for NodeBytes {
    fn drop(&mut self) {
        self.clear();
    }
}

impl UserBytes {
    pub(crate) fn resize(&mut self, len: usize) -> Result<(), MemoryRefusal> {
        let max = self.user.gateway.user_len_max;
        let is_granted = self.resize_within(len, max);
        if is_granted { Ok(()) } else { Err(MemoryRefusal { limit: "user_memory_len_max", max }) }
    }

    pub(crate) fn access(&self) -> MemoryAccess {
        self.user.access()
    }

    fn resize_within(&mut self, len: usize, total_max: usize) -> bool {
        let is_granted = replace_part(&self.user.len, self.len, len, total_max);
        if is_granted {
            self.len = len;
        }
        is_granted
    }
}

impl Drop for UserBytes {
    fn drop(&mut self) {
        self.resize_within(0, usize::MAX);
    }
}

impl OwnBytes {
    pub(crate) fn resize(&mut self, len: usize) -> Result<(), MemoryRefusal> {
        self.user.resize(len)?;

        let resized = self.node.resize(len, self.user.access());
        if resized.is_err() {
            self.overdraw(self.node.len);
        }
        resized
    }

    /// Sets the length, also beyond the limits. The caller has to bound that excess in another way.
    pub(crate) fn overdraw(&mut self, len: usize) {
        self.node.resize_within(len, usize::MAX);
        self.user.resize_within(len, usize::MAX);
    }
}

impl AnonymousBytes {
    pub(crate) fn new(gateway: &Arc<GatewayMemory>) -> Self {
        Self(NodeBytes::new(gateway))
    }

    pub(crate) fn resize(&mut self, len: usize) -> Result<(), MemoryRefusal> {
        let old = self.0.len;
        let new = if len <= CONNECTION_LEN { 0 } else { len };
        let max = self.0.gateway.node_len_max;
        if !replace_part(&self.0.gateway.anonymous_len, old, new, max / ANONYMOUS_PART) {
            return Err(MemoryRefusal { limit: "node_memory_len_max", max });
        }

        let resized = self.0.resize(new, MemoryAccess::WithoutReserve);
        if resized.is_err() {
            replace_part(&self.0.gateway.anonymous_len, new, old, usize::MAX);
        }
        resized
    }
}

impl Drop for AnonymousBytes {
    fn drop(&mut self) {
        replace_part(&self.0.gateway.anonymous_len, self.0.len, 0, usize::MAX);
    }
}

impl From<MemoryRefusal> for ClientFailure {
    fn from(MemoryRefusal { limit, max }: MemoryRefusal) -> Self {
        Self::overloaded(limit, format_args!("{max} bytes"))
    }
}

/// Replaces one part of a total, and returns true. Returns false if the part grows, and the total would exceed its maximum.
fn replace_part(total: &AtomicUsize, old: usize, new: usize, total_max: usize) -> bool {
    // The total guards no other data, so it needs no ordering.
    let replace = |total: usize| {
        let total = (total - old).checked_add(new)?;
        (new <= old || total <= total_max).then_some(total)
    };
    old == new || total.try_update(Ordering::Relaxed, Ordering::Relaxed, replace).is_ok()
}
