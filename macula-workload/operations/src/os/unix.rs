//! Linux and macOS.

pub(crate) mod disk;
pub(crate) mod process;
mod short;
pub(crate) mod socket;
