//! Windows.

pub(crate) mod disk;
pub(crate) mod process;
pub(crate) mod socket;
