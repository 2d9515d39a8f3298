//! Code that depends on the operating system. [`macula_core::os`] has that for file permissions and folders.
//!
//! The modules `unix` and `windows` have the same functions, and so have `procfs` and `portable`.

#[cfg(not(target_os = "linux"))]
mod portable;
#[cfg(target_os = "linux")]
mod procfs;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{file_system_of, kernel, receive_buffer_len_max, resident_bytes_of};
#[cfg(target_os = "linux")]
pub(crate) use procfs::{file_system_of, kernel, receive_buffer_len_max, resident_bytes_of};
#[cfg(unix)]
pub(crate) use unix::{process, terminal};
#[cfg(windows)]
pub(crate) use windows::{process, terminal};
