//! Features of Macula beyond OTP's supervisor, with a test for each.
//!
//! Time is virtual. A test that says "at once" asserts that no virtual time has passed. A test that
//! waits for a state waits for a message, an event or a change of presence.

mod backoff;
mod cleanup;
mod dynamic_children;
mod exit_reasons;
mod handles;
mod hang;
mod mailboxes;
mod node;
mod overrides;
mod partitions;
mod probe;
mod released_memory;
mod scale;
mod snapshots;
