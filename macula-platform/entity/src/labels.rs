//! Labels: values that a kind derives from each state, by which entities are found.
//!
//! A record lists its labels, and each label has a row in the same commit. `query` reads the rows, and `check` corrects them.
//! `deploys` carries the result of a check over to later owners.

pub(crate) mod check;
pub(crate) mod deploys;
mod filter;
pub(crate) mod query;
