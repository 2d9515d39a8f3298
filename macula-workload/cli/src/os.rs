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

pub(crate) use macula_terminal::os::process;
#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{kernel, receive_buffer_len_max};
#[cfg(target_os = "linux")]
pub(crate) use procfs::{kernel, receive_buffer_len_max};
#[cfg(unix)]
pub(crate) use unix::terminal;
#[cfg(windows)]
pub(crate) use windows::terminal;

/// Keys that end the input at a terminal.
pub(crate) const END_OF_INPUT: &str = if cfg!(windows) { "Ctrl-Z and Enter" } else { "Ctrl-D" };
