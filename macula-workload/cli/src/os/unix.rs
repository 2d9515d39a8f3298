//! Linux and macOS.

pub(crate) mod process;
pub(crate) mod terminal;
