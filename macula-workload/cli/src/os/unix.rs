//! Linux and macOS.

pub(crate) mod terminal;
