//! Code that depends on the operating system. [`macula_core::os`] has that for file permissions and folders.
//!
//! The modules `unix` and `windows` have the same functions, and so have `procfs` and `portable`.

mod common;
#[cfg(not(target_os = "linux"))]
mod portable;
#[cfg(target_os = "linux")]
mod procfs;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

pub use common::SOCKET_PATH_LEN_MAX;
#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{open_files, process_usage};
#[cfg(target_os = "linux")]
pub(crate) use procfs::{open_files, process_usage};
#[cfg(unix)]
pub(crate) use unix::{disk, process, socket};
#[cfg(windows)]
pub(crate) use windows::{disk, process, socket};
