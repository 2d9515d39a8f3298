//! Workers that a node makes for its workload tier: tasks, elected tasks, pools and presence.

use std::time::Duration;

use macula_core::supervision::{
    AdminError, Handle, PoolHandle, RunTask, StartedChild, Worker, WorkerPool,
};
use macula_platform::election::Leadership;
use macula_platform::kv::limits::PRESENCE_TTL_MS;
use macula_platform::kv::{self, Presence};
use macula_platform::singleton::Singleton;
use ractor::ActorProcessingErr;

use super::{Node, SingletonError};

impl Node {
    /// Runs an async function under supervision.
    ///
    /// After an error or a panic the function is called again. A task that fails again and again is
    /// delayed as any [worker](Self::spawn). `Ok(())` ends the task, and a stop of the node drops its
    /// future.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use macula_workload::prelude::*;
    ///
    /// async fn measure(node: Node) -> macula_workload::Result<()> {
    ///     loop {
    ///         node.pubsub().send("sensor.temp.room1", &21.5).await?;
    ///         tokio::time::sleep(Duration::from_secs(1)).await;
    ///     }
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> macula_workload::Result<()> {
    /// let node = Node::start().await?;
    /// node.spawn_task("measure", with_state(&node, measure)).await?;
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// [`Worker::task`] makes such a task with other policies, or for a supervisor of one's own.
    ///
    /// # Errors
    ///
    /// As [`spawn`](Self::spawn).
    pub async fn spawn_task<F, E>(
        &self,
        id: impl Into<String>,
        run: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<Handle<RunTask>, AdminError>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<ActorProcessingErr> + 'static,
    {
        self.spawn(Worker::task(id, run)?).await
    }

    /// Runs an async function on one node only of those that do this: the one that leads the election
    /// `name`. The others wait for their turn.
    ///
    /// The function gets the leadership under which it runs. Before the leadership ends, its future is
    /// dropped. `Ok(())` steps down, and so does a second failure within five seconds.
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use macula_workload::prelude::*;
    ///
    /// async fn count(node: Node, leadership: Leadership) -> macula_workload::Result<()> {
    ///     loop {
    ///         let counts = node.kv().map::<u64>("counts/");
    ///         let count = counts.get("ticks").await?.map_or(0, |count| *count);
    ///         tracing::info!(count, token = %leadership.token(), "this node counts");
    ///         counts.insert("ticks", &(count + 1)).await?;
    ///         tokio::time::sleep(Duration::from_secs(1)).await;
    ///     }
    /// }
    ///
    /// # async fn example(node: Node) -> macula_workload::Result<()> {
    /// node.spawn_singleton_task("counter", with_state(&node, count)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// [`Singleton::task`] makes such a task with other options.
    ///
    /// # Errors
    ///
    /// [`SingletonError`]; nothing was started.
    pub async fn spawn_singleton_task<F, E>(
        &self,
        name: impl Into<String>,
        run: impl Fn(Leadership) -> F + Send + Sync + 'static,
    ) -> Result<StartedChild, SingletonError>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<ActorProcessingErr> + 'static,
    {
        self.spawn_singleton(Singleton::task(name, self.elections(), run)).await
    }

    /// Starts a pool of workers, which run calls with an async or a [blocking](WorkerPool::blocking) function.
    ///
    /// A [drain](Self::drain) waits for the running and queued calls.
    ///
    /// ```
    /// use macula_workload::prelude::*;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> macula_workload::Result<()> {
    /// let node = Node::start().await?;
    /// let shout = |text: String| async move { text.to_uppercase() };
    /// let pool = node.spawn_pool(WorkerPool::new("shout", 4, shout)?).await?;
    /// assert_eq!(pool.call("hello".to_owned()).await?, "HELLO");
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`spawn`](Self::spawn).
    pub async fn spawn_pool<Q: Send + 'static, R: Send + 'static>(
        &self,
        pool: WorkerPool<Q, R>,
    ) -> Result<PoolHandle<Q, R>, AdminError> {
        let (spec, pool) = pool.split();
        self.spawn_child(spec).await?;
        Ok(pool)
    }

    /// Reads which nodes are present under a name, and keeps the set up to date from then on.
    ///
    /// ```no_run
    /// # async fn example(node: macula_workload::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// node.spawn_presence("render/workers").await?;
    /// let mut workers = node.presence("render/workers").await?;
    /// workers.wait_for(|workers| workers.len() >= 3).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`kv::Error`].
    pub async fn presence(&self, name: &str) -> Result<Presence, kv::Error> {
        self.kv().presence(name).await
    }

    /// Starts a worker in the workload tier that keeps this node [present](Self::presence) under a name until the node
    /// drains or stops. Others see a node that has crashed for about five more seconds.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if the node is already present under this name, or if a worker's id cannot contain the name.
    pub async fn spawn_presence(&self, name: &str) -> Result<(), AdminError> {
        let ttl = Duration::from_millis(PRESENCE_TTL_MS);
        self.start_spec(self.kv().presence_worker(name, ttl)?).await.map(drop)
    }
}
