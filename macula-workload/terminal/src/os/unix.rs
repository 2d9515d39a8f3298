//! Linux and macOS.

pub mod process;
