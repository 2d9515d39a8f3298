//! State that all tasks of an endpoint share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use macula_core::wire::Limits;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::admission::ConnectionCounters;
use crate::config::Config;
use crate::connection::Connection;
use crate::connection_ids::IdKey;
use crate::handshake::LocalNode;
use crate::sockets::Sockets;

/// State that all tasks of an endpoint share.
pub(super) struct Shared {
    pub(super) me: LocalNode,
    pub(super) config: Config,
    pub(super) limits: Limits,
    pub(super) sockets: Arc<Sockets>,
    pub(super) id_key: IdKey,
    pub(super) incoming: mpsc::Sender<Connection>,
    /// Admission of direct connections.
    pub(super) direct: ConnectionCounters,
    /// Relayed connections do not use up the limits of direct ones.
    pub(super) relayed: ConnectionCounters,
    /// Applicants for certificates have a small limit of their own.
    pub(super) applicants: ConnectionCounters,
    pub(super) last_socket: AtomicU64,
    /// Cancelled when the endpoint accepts no more connections.
    pub(super) stopping: CancellationToken,
    /// Cancelled when a task has ended that the endpoint needs.
    pub(super) ended: CancellationToken,
    /// True once the log has the warning that another process uses this node's identity.
    pub(super) has_warned: AtomicBool,
}
