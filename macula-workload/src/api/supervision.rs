//! Supervision trees with the semantics of OTP.
//!
//! A supervisor restarts its children by strategy, restart policy and intensity, and waits longer after each failure
//! ([`Backoff`]). Children are [tasks](Worker::task), [pools](WorkerPool), supervisors, and actors of the [ractor] library.
//! A [`Handle`] stays valid over restarts.
//!
//! [ractor]: https://docs.rs/ractor
//!
//! ```
//! use macula_workload::prelude::*;
//! use ractor::{ActorProcessingErr, ActorRef};
//!
//! struct Greeter;
//!
//! #[ractor::actor(message = enum Msg, state = u32, crate_path = ractor)]
//! impl Greeter {
//!     async fn pre_start(&self, _: ActorRef<Msg>, _: ()) -> Result<u32, ActorProcessingErr> {
//!         Ok(0)
//!     }
//!
//!     #[ractor::rpc(Greet(name, reply))]
//!     fn greet(&self, name: &'static str, greeted: &mut u32) -> String {
//!         *greeted += 1;
//!         format!("hello {name}, you are number {greeted}")
//!     }
//!
//!     #[ractor::message(Fail)]
//!     fn fail(&self) -> Result<(), ActorProcessingErr> {
//!         Err("asked to fail".into())
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! let greeter = node.spawn(Worker::new("greeter", || (Greeter, ()))?).await?;
//! let greet = |reply| Msg::Greet("ada", reply);
//! assert_eq!(greeter.call(greet).await?, "hello ada, you are number 1");
//!
//! // The actor fails, and its supervisor starts it again, with a new state.
//! greeter.cast(Msg::Fail)?;
//! assert_eq!(greeter.wait_restarted(1).await, Some(2));
//! assert_eq!(greeter.call(greet).await?, "hello ada, you are number 1");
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
    StartError, StartedChild, Strategy, Supervisor, SupervisorHandle, Target, Task, TaskStream,
    TaskSupervisor, Tasks, TreeEventKind, TreeNode, WhileRestarting, Worker, WorkerPool,
    with_state,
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
