//! Supervision trees with the semantics of OTP.
//!
//! A supervisor restarts its children by strategy, restart policy and intensity, and waits longer after each failure
//! ([`Backoff`]). Children are [actors](mod@crate::actor), [tasks](Worker::task), [pools](WorkerPool), supervisors, and
//! hand-written actors of the [ractor] library. Their handles stay valid over restarts.
//!
//! [ractor]: https://docs.rs/ractor
//!
//! ```
//! use std::time::Duration;
//!
//! use macula_workload::actor;
//! use macula_workload::prelude::*;
//!
//! #[derive(Default)]
//! struct Greeter {
//!     greeted: u32,
//! }
//!
//! #[actor]
//! impl Greeter {
//!     async fn greet(&mut self, name: String) -> String {
//!         self.greeted += 1;
//!         format!("hello {name}, you are number {}", self.greeted)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! let backoff = Backoff::exponential(Duration::from_millis(10), Duration::from_secs(10));
//! let greeter = node.spawn(Greeter::worker("greeter")?.backoff(backoff)).await?;
//! assert_eq!(greeter.greet("ada".into()).await?, "hello ada, you are number 1");
//!
//! // The supervisor starts the actor again, with a new state.
//! assert_eq!(greeter.kill_actor().await, Some(2));
//! assert_eq!(greeter.greet("bob".into()).await?, "hello bob, you are number 1");
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | children | type |
//! |---|---|
//! | async function | [`Worker::task`] |
//! | actor | [`Worker`] |
//! | pool in which any free worker takes the next job | [`WorkerPool`] |
//! | partitions, each with the messages of its keys | [`PartitionSupervisor`] |
//! | many short tasks | [`TaskSupervisor`] |
//! | children that come and go | [`Supervisor::dynamic`] |

#[doc(inline)]
pub use macula_core::supervision::{
    ActorCallError, ActorLoad, ActorRefExt, AdminError, AutoShutdown, Availability, Backoff,
    ChildCounts, ChildInfo, ChildKind, ChildSpec, ChildState, Event, ExitReason, Handle, Ignore,
    Init, IntoStream, Mailbox, MailboxStats, Overflow, PartitionError, PartitionSupervisor,
    Partitions, PoolError, PoolHandle, Restart, SendError, Shutdown, Start, StartContext,
    StartError, StartedChild, StopSignal, Strategy, Supervisable, Supervisor, SupervisorHandle,
    Target, Task, TaskStream, TaskSupervisor, Tasks, TreeEventKind, TreeNode, WhileRestarting,
    Worker, WorkerHandle, WorkerPool, with_state,
};
#[doc(no_inline)]
pub use macula_core::supervision::{
    AdoptedActor, BackoffOverride, ChildPolicy, CrashReport, MailboxOverride, Observer, Override,
    Overrides, PARTITIONS_MAX, POOL_WORKERS_MAX, PolicySource, PolicyValue, RunTask, RunningTree,
    StateFn, SupervisorFlags, TaskWorker, ThreadLocalWorker, TreeOptions,
};

#[doc(hidden)]
pub use crate::compat::paths::supervision::{
    Absence, BlockingDetector, CallError, ChildKey, Counts, Flags, Key, Presence, Report, Root,
    TreeEnvironment, What, error, event, exit, path_of, policy, proto, watched,
};
