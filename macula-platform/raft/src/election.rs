//! Elections, leader leases and leadership transfer, which openraft 0.9 lacks.
//!
//! openraft 0.10 has all of them: this folder goes when that version is adopted.

pub mod election_timer;

pub(super) mod election_driver;
pub(super) mod leader_lease;
pub(super) mod read_index;
pub(super) mod step_down;
mod transfer;
