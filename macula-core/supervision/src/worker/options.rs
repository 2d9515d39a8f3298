//! Options of a worker that concern its messages and its stop.

use std::sync::Arc;

use crate::mailbox::Mailbox;

use super::variant::VariantNames;

pub(super) struct MessageOptions<M> {
    /// Configuration from the code.
    pub(super) mailbox: Mailbox,
    /// False for tasks and state machines, whose only message makes them run.
    pub(super) has_messages: bool,
    pub(super) stop_message: Option<Box<dyn Fn() -> M + Send + Sync>>,
    /// Function that tells the running task of its stop.
    pub(super) signal_stop: Option<Box<dyn Fn() + Send + Sync>>,
    /// Texts of `stop` that are no failures.
    pub(super) normal_stops: Vec<Arc<str>>,
    pub(super) variant_names: Option<Box<VariantNames<M>>>,
}
