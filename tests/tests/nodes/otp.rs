//! Scenarios of OTP's own supervisor suite, each under its OTP name.
//!
//! Time is virtual and each test has one thread, so that the results depend on the supervisor and
//! not on the speed of the machine.
//!
//! One of the 93 scenarios is left out. `get_callback_module` asks a supervisor for the name of the
//! Erlang module with its callbacks, and a supervisor here is a value without one.
//!
//! Features of Erlang that Rust lacks are replaced by their equivalents for users:
//!
//! - Terms that are not specs at all (`sup_start_map_faulty_specs`, `child_specs`, `sup_flags`) do
//!   not compile here. Ids, configured words and combinations can still be wrong.
//! - A name clash (`already_started_outside_supervisor`) is detected and reported by the child's
//!   own start function.
//! - `code_change` and the `significant_upgrade_*` cases go through
//!   `SupervisorHandle::reconfigure`.
//! - Memory that must be released is checked by the count of a shared token.

mod admin;
mod cpu_time;
mod dynamic;
mod failing_restarts;
mod puppet;
mod reconfigure;
mod reports;
mod significant;
mod start;
mod stop;
mod strategies;
mod temporary;
mod termination;
mod trees;
