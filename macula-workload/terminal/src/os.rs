//! Code that depends on the operating system. The modules `unix` and `windows` have the same functions.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::process;
#[cfg(windows)]
pub use windows::process;
