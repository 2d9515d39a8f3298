//! Telemetry for operators: metrics and log of the process, and events of the node.
//!
//! With the feature `log`, `start_log` writes the log as `macula run` does, with the same variables and `macula log-level`.
//! A program can install any other subscriber of `tracing` instead.
//!
//! All tiers record metrics through the `metrics` facade. [`install`] sets the recorder of this
//! process, from which the admin endpoint serves Prometheus; `macula run` does so. A program with a
//! recorder of its own keeps that one.

#[doc(inline)]
pub use macula_workload_operations::telemetry::{AlreadyInstalled, install, on_log_level};
#[cfg(feature = "log")]
#[doc(inline)]
pub use macula_workload_operations::telemetry::{LogGuard, LogSetupError, log_layer, start_log};
#[doc(hidden)]
pub use macula_workload_operations::telemetry::{declared, log_members, name_log, set_recording};
