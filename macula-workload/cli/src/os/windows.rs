//! Windows.

pub(crate) mod process;
pub(crate) mod terminal;
