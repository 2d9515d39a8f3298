//! Console events in place of signals. Windows has neither resource limits of users nor systemd.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};

use tokio::signal::windows::{
    CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
};

pub(crate) use self::{ConsoleEvents as Signals, NoNotifySocket as NotifySocket};
use crate::os::common::ProcessSignal;

pub(crate) const fn open_files_max() -> Option<u64> {
    None
}

pub(crate) const fn virtual_bytes_max() -> Option<u64> {
    None
}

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

/// Socket for notifications to systemd, which cannot exist.
#[derive(Debug)]
pub(crate) enum NoNotifySocket {}

impl NoNotifySocket {
    pub(crate) fn at(_name: &OsStr) -> io::Result<Self> {
        Err(ErrorKind::Unsupported.into())
    }

    pub(crate) const fn send(&self, _bytes: &[u8]) -> io::Result<usize> {
        match *self {}
    }
}
