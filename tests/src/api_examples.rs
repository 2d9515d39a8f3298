//! Examples of the lower crates that import `macula_workload`, compiled and run as doc tests.
//!
//! With that import, the tests of a lower crate would compile the whole workspace. So each crate keeps such examples in
//! its folder `doc`, and includes them in its documentation.

#[doc = include_str!("../../macula-core/supervision/doc/handle.md")]
mod supervision_handle {}

#[doc = include_str!("../../macula-core/supervision/doc/mailbox.md")]
mod supervision_mailbox {}

#[doc = include_str!("../../macula-core/supervision/doc/supervisor.md")]
mod supervision_supervisor {}

#[doc = include_str!("../../macula-core/supervision/doc/worker.md")]
mod supervision_worker {}

#[doc = include_str!("../../macula-core/supervision/doc/worker_pool.md")]
mod supervision_worker_pool {}

#[doc = include_str!("../../macula-infra/calls/doc/actor_service.md")]
mod calls_actor_service {}

#[doc = include_str!("../../macula-infra/calls/doc/rpc.md")]
mod calls_rpc {}

#[doc = include_str!("../../macula-infra/pubsub/doc/pub_sub.md")]
mod pubsub_pub_sub {}

#[doc = include_str!("../../macula-infra/pubsub/doc/subscription.md")]
mod pubsub_subscription {}

#[doc = include_str!("../../macula-platform/crdt/doc/crdts.md")]
mod crdt_crdts {}

#[doc = include_str!("../../macula-platform/crdt/doc/or_set.md")]
mod crdt_or_set {}

#[doc = include_str!("../../macula-platform/crdt/doc/registers.md")]
mod crdt_registers {}

#[doc = include_str!("../../macula-platform/crdt/doc/replicated_key.md")]
mod crdt_replicated_key {}

#[doc = include_str!("../../macula-platform/entity/doc/label_query.md")]
mod entity_label_query {}

#[doc = include_str!("../../macula-platform/jobs/doc/cron.md")]
mod jobs_cron {}

#[doc = include_str!("../../macula-platform/jobs/doc/job.md")]
mod jobs_job {}

#[doc = include_str!("../../macula-platform/jobs/doc/job_error.md")]
mod jobs_job_error {}

#[doc = include_str!("../../macula-platform/jobs/doc/queue.md")]
mod jobs_queue {}

#[doc = include_str!("../../macula-platform/jobs/doc/queue_ref.md")]
mod jobs_queue_ref {}

#[doc = include_str!("../../macula-platform/store/doc/elections.md")]
mod store_elections {}

#[doc = include_str!("../../macula-platform/store/doc/entry.md")]
mod store_entry {}

#[doc = include_str!("../../macula-platform/store/doc/fence.md")]
mod store_fence {}

#[doc = include_str!("../../macula-platform/store/doc/kv.md")]
mod store_kv {}

#[doc = include_str!("../../macula-platform/store/doc/live_map.md")]
mod store_live_map {}

#[doc = include_str!("../../macula-platform/store/doc/map.md")]
mod store_map {}

#[doc = include_str!("../../macula-platform/store/doc/presence.md")]
mod store_presence {}

#[doc = include_str!("../../macula-platform/store/doc/singleton.md")]
mod store_singleton {}

#[doc = include_str!("../../macula-platform/store/doc/task.md")]
mod store_task {}

#[doc = include_str!("../../macula-platform/store/doc/txn.md")]
mod store_txn {}

#[doc = include_str!("../../macula-platform/store/doc/watch.md")]
mod store_watch {}
