//! The contract of every protocol in Macula: a state machine without I/O, clock or randomness.
//!
//! A machine receives events and the current time. It returns outputs, and the next time at which
//! it must be called. It never reads a clock, waits or fails. A
//! [`MachineActor`](crate::driver::MachineActor) drives one in production; a simulator drives
//! thousands in virtual time.
//!
//! The design is that of the sans-IO protocol cores of QUIC and WebRTC libraries.

use std::time::Instant;

/// A deterministic state machine.
///
/// # Laws
///
/// 1. [`handle`](Self::handle) never fails. Invalid input becomes an output or a counter.
/// 2. An early [`handle_timeout`](Self::handle_timeout) does nothing; `now` never goes back.
/// 3. The outputs for one input are bounded.
/// 4. Entropy is a seeded argument of the constructor, and whatever is iterated has an order.
/// 5. Machines nest: a parent reports the smallest deadline of its parts.
pub trait Machine {
    /// Event or request for the machine.
    type Input;
    /// Action that the driver executes.
    type Output;

    /// Handles one input at the time `now`.
    fn handle(&mut self, now: Instant, input: Self::Input);

    /// Fires all timers that are due at `now`.
    fn handle_timeout(&mut self, now: Instant);

    /// Returns the next output, oldest first.
    fn poll_output(&mut self) -> Option<Self::Output>;

    /// Returns the time of the next [`handle_timeout`](Self::handle_timeout), with its reason.
    ///
    /// The result can change with every call of another method, so a driver polls again after each.
    fn poll_timeout(&self) -> Option<(Instant, &'static str)>;
}
