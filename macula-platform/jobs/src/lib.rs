//! Durable jobs: queues whose jobs run at least once, on any node that handles them.
//!
//! A queue is one entity, and its jobs are rows of that entity. So queues have the placement, the fences, the stores and the
//! access rules of entities, and one owner makes order and limits exact. Workers pull jobs from that owner.
//!
//! | part | files |
//! |---|---|
//! | types of a program | `job`, `config`, `cron`, `enqueue`, `priority` |
//! | producers | `client`, `outbox`, `batch`, `bulk` |
//! | the owner of a queue | `owner`; its IO is `behavior`, and its stored form is `record`, `rows` and `index` |
//! | waits for results | `outcome`, `waiters` |
//! | workers | `proto`; its IO is `actor` and `attempt` |
//! | output of attempts | `output` on the node of the worker, and `follow` |
//! | operators | `operator`, `selection`, `status` |
//! | interface to the node | `node` |
//! | interface to the crate of entities | `queue_kind` |
//! | earlier releases | `compat` |

// Design decisions: `macula-platform/jobs/DESIGN.md`.

mod actor;
mod arrival;
mod arrival_waits;
mod attempt;
mod batch;
mod behavior;
mod bulk;
mod cancel;
mod client;
mod compat;
mod config;
mod cron;
mod deferred;
mod dependency;
mod encoding;
mod enqueue;
mod follow;
mod followed;
mod history;
mod index;
mod job;
pub mod limits;
#[doc(hidden)]
pub mod metrics;
mod node;
mod operator;
mod options;
mod origin;
mod outbox;
mod outcome;
mod output;
mod owner;
mod priority;
mod proto;
mod questions;
mod queue_kind;
mod record;
mod rest;
mod rows;
mod selection;
mod signal;
mod status;
#[cfg(test)]
mod tests;
mod waiters;
mod waits;
mod wire;
mod worker_lease;

pub use actor::{further_worker, queue_worker};
pub use bulk::EnqueueAllError;
pub use cancel::cancel_from_entity;
pub use client::Jobs;
pub use config::Queue;
pub use cron::Cron;
pub use enqueue::{Enqueue, EntityEnqueue, enqueue_from_entity};
pub use follow::{OutputEvent, OutputFollower};
pub use history::{JobHistoryEntry, JobHistoryKind};
pub use job::{Enqueued, Finished, Job, JobContext, JobError, JobReport};
pub use node::JobsInternals;
pub use operator::{QueueRef, enqueue_encoded};
pub use outcome::{JobOutcome, ResultWait};
pub use priority::Priority;
pub use selection::JobSelection;
pub use status::{JobPage, JobState, QueueOptionStatus, QueueStatus, ScheduleStatus, StoredJob};
#[doc(hidden)]
pub use {
    behavior::QueueBehavior,
    config::QueueSpec,
    origin::JobTelemetry,
    queue_kind::{QUEUE_KIND, QueueKind},
};
