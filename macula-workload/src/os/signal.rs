//! Signals that a node handles on all systems.

/// Signal to the process, or the console event that stands for it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ProcessSignal {
    Terminate,
    Interrupt,
    Hangup,
}
