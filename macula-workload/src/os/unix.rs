//! Signals and file locks on Linux and macOS.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::signal::ProcessSignal;

/// True if a locked file can still be read.
pub(crate) const HAS_ADVISORY_LOCKS: bool = true;

/// Receiver of the signals of the process.
pub(crate) struct UnixSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl UnixSignals {
    pub(crate) fn new() -> io::Result<Self> {
        // SIGXFSZ ends a process by default. With a handler, which outlasts its receiver, the write fails instead.
        drop(signal(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw()))?);
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    pub(crate) async fn next(&mut self) -> ProcessSignal {
        tokio::select! {
            _ = self.terminate.recv() => ProcessSignal::Terminate,
            _ = self.interrupt.recv() => ProcessSignal::Interrupt,
            _ = self.hangup.recv() => ProcessSignal::Hangup,
        }
    }
}
