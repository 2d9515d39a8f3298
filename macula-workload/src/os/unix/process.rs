//! Signals, limits, users and the service manager on Unix.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::process::{Resource, getrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(crate) use self::UnixSignals as Signals;
use crate::os::common::ProcessSignal;

/// Returns the limit of open files, if there is one.
pub(crate) fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns the limit of virtual memory, if there is one.
pub(crate) fn virtual_bytes_max() -> Option<u64> {
    getrlimit(Resource::As).current
}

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

/// Socket for notifications to systemd.
#[derive(Debug)]
pub(crate) struct NotifySocket {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl NotifySocket {
    pub(crate) fn at(name: &OsStr) -> io::Result<Self> {
        let address = match name.as_bytes() {
            #[cfg(target_os = "linux")]
            [b'@', name @ ..] => {
                <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?
            }
            _ => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, address })
    }

    pub(crate) fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.send_to_addr(bytes, &self.address)
    }
}
