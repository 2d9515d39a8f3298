//! Labels: values that a kind derives from each state, by which entities are found.
//!
//! A record lists its labels, and each label has a row in the same commit. `query` reads the rows, and `check` corrects them.

pub(crate) mod check;
pub(crate) mod query;
