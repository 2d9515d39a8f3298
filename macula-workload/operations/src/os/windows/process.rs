//! Windows has neither resource limits of users nor systemd.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};

pub(crate) use self::NoNotifySocket as NotifySocket;

pub(crate) const fn open_files_max() -> Option<u64> {
    None
}

pub(crate) const fn virtual_bytes_max() -> Option<u64> {
    None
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
