//! Telemetry for operators: metrics and log of the process, and events of the node.
//!
//! With the feature `log`, `start_log` writes the log as `macula run` does, with the same variables and `macula log-level`.
//! A program can install any other subscriber of `tracing` instead.
//!
//! All tiers record metrics through the `metrics` facade. [`install`] sets the recorder of this
//! process, from which the admin endpoint serves Prometheus; `macula run` does so. A program with a
//! recorder of its own keeps that one.

pub(crate) mod admin;
mod events;
mod histograms;
#[cfg(feature = "log")]
mod log;
mod log_level;
mod members;
mod process;
mod recorder;
mod runtime;
mod series;
mod supervision;

pub(crate) use events::{EventLog, Numbered};
#[cfg(feature = "log")]
pub use log::{LogGuard, LogSetupError, log_layer, start_log};
pub(crate) use log_level::set_log_level;
pub use log_level::{name_log, on_log_level};
pub use members::log_members;
pub use recorder::{AlreadyInstalled, declared, install, set_recording};
pub(crate) use recorder::{render, upkeep};
