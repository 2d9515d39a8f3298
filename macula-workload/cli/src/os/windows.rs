//! Windows.

pub(crate) mod terminal;
