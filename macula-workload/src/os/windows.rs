//! Console events in place of signals, and file locks on Windows.

use std::io;

use tokio::signal::windows::{
    CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
};

use super::signal::ProcessSignal;

/// True if a locked file can still be read.
pub(crate) const HAS_ADVISORY_LOCKS: bool = false;

/// Receiver of the events of the process's console.
pub(crate) struct ConsoleEvents {
    interrupt: CtrlC,
    reload: CtrlBreak,
    close: CtrlClose,
    shutdown: CtrlShutdown,
}

impl ConsoleEvents {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: ctrl_c()?,
            reload: ctrl_break()?,
            close: ctrl_close()?,
            shutdown: ctrl_shutdown()?,
        })
    }

    pub(crate) async fn next(&mut self) -> ProcessSignal {
        tokio::select! {
            _ = self.interrupt.recv() => ProcessSignal::Interrupt,
            _ = self.reload.recv() => ProcessSignal::Hangup,
            // Windows ends the process a few seconds later, so only the short drain fits.
            _ = self.close.recv() => ProcessSignal::Interrupt,
            _ = self.shutdown.recv() => ProcessSignal::Terminate,
        }
    }
}
