//! Children that run on a single node: the one that leads their election.
//!
//! ```text
//! ID               rest_for_one     a child of any supervisor
//! ├─ keeper                         takes part in the election
//! └─ reigns        dynamic
//!    └─ reign      one_for_one      only while this node leads; a new one each time
//!       └─ the child
//! ```
//!
//! A [`Singleton`] is started on all nodes. When a node is elected, it creates the child and passes
//! it the [`Leadership`]. While the node leads, the child's own policy determines its restarts.
//! After too many restarts, or when the child ends by itself, the node steps down, and other nodes
//! can lead.
//!
//! # Why no two children run at the same time
//!
//! The child is stopped before the leadership's deadline: earlier by its [shutdown
//! bound](Singleton::shutdown), and a little more. If it has not ended by the bound, it is killed.
//! The supervisor `reign` ends only after all its descendants, and holds the leadership until then.
//! So the node does not revoke its lease while any part of the child exists. The next node is
//! elected after that, or after the lease has expired, which is later than the leadership's
//! deadline.
//!
//! Limits of this guarantee: a kill takes effect at the next await, so code that never awaits
//! outlives it. A suspended process does not notice its deadline. So the child has to call
//! [`check`](Leadership::check) before each critical action, and to pass the token to what it
//! changes.

mod controller;

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::millis;
use macula_core::path::InvalidId;
use macula_core::supervision::{
    AutoShutdown, ChildPolicy, ChildSpec, ExitReason, Restart, Shutdown, Strategy, Supervisor,
    SupervisorInternals as _, Worker,
};
use ractor::ActorProcessingErr;

use crate::election::{Elections, Error, Leadership, Options};

/// The id of the child of [`Singleton::task`].
const TASK: &str = "task";

/// Creates the child for one leadership.
type ElectedChildFactory = dyn Fn(Leadership) -> Result<ChildSpec, InvalidId> + Send + Sync;

/// Child that runs only on the node that leads its election.
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/singleton.md"))]
#[derive(derive_more::Debug, Clone)]
#[debug("Singleton {{ id: {id:?}, election: {election:?}, options: {options:?}, .. }}")]
#[doc(alias = "ClusterSingleton")]
pub struct Singleton {
    id: String,
    elections: Elections,
    election: String,
    options: Options,
    shutdown: Option<Duration>,
    /// Maximum number of restarts of the child within `period`.
    intensity: u32,
    period: Duration,
    make: Arc<ElectedChildFactory>,
}

/// Error of declaring a singleton. Nothing was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ElectedChildError {
    /// The id is not valid.
    #[error(transparent)]
    Id(#[from] InvalidId),
    /// The name or an option of the election is not valid.
    #[error(transparent)]
    Election(#[from] Error),
}

impl Singleton {
    /// Creates a singleton with an id among its siblings, and with the name of its election. `make`
    /// is called each time this node is elected. The child may have any id of its own.
    #[must_use]
    pub fn new<C: Into<ChildSpec>>(
        id: impl Into<String>,
        elections: &Elections,
        election: impl Into<String>,
        make: impl Fn(Leadership) -> Result<C, InvalidId> + Send + Sync + 'static,
    ) -> Self {
        Self {
            id: id.into(),
            elections: elections.clone(),
            election: election.into(),
            options: Options::default(),
            shutdown: None,
            intensity: 1,
            period: Duration::from_secs(5),
            make: Arc::new(move |leadership| make(leadership).map(Into::into)),
        }
    }

    /// Creates a singleton that runs an async function, as [`Worker::task`] does. `name` is both its id
    /// and the name of its election.
    ///
    /// The function gets the leadership under which it runs. `Ok(())` steps down, and so does a second
    /// failure within five seconds: then another node can lead.
    ///
    #[cfg_attr(not(doctest), doc = include_str!("../doc/task.md"))]
    #[must_use]
    pub fn task<F, E>(
        name: impl Into<String>,
        elections: &Elections,
        run: impl Fn(Leadership) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<ActorProcessingErr> + 'static,
    {
        let name = name.into();
        let run = Arc::new(run);
        Self::new(name.clone(), elections, name, move |leadership: Leadership| {
            let run = Arc::clone(&run);
            Worker::task(TASK, move || run(leadership.clone()))
        })
    }

    /// Sets the TTL of the leader's lease: one second to one hour, by default five seconds. The shorter
    /// the TTL, the sooner another node takes over after the leader's node was lost.
    ///
    /// ```
    /// # use macula_platform_store::election::{Elections, Leadership};
    /// # use macula_platform_store::singleton::Singleton;
    /// # async fn send_reports(_leadership: Leadership) -> Result<(), std::io::Error> { Ok(()) }
    /// # fn reports(elections: &Elections) -> Singleton {
    /// Singleton::task("reports", elections, send_reports).ttl(std::time::Duration::from_secs(2))
    /// # }
    /// ```
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        self.options(Options { ttl_ms: millis(ttl) })
    }

    /// Sets the options of the election.
    #[must_use]
    pub fn options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Sets the time for the child and its descendants to stop before they are killed: at most half
    /// of the TTL, by default a quarter. With a longer time, a node without contact to the cluster
    /// stops its child sooner. Longer bounds of the child itself have no effect.
    #[must_use]
    pub fn shutdown(self, shutdown: Duration) -> Self {
        Self { shutdown: Some(shutdown), ..self }
    }

    /// Sets the maximum number of restarts of the child in a period, after which the node steps
    /// down. Default: one in five seconds.
    #[must_use]
    pub fn intensity(self, intensity: u32, period: Duration) -> Self {
        Self { intensity, period, ..self }
    }

    /// Returns the spec for a supervisor's list, or to be started at run time.
    ///
    /// # Errors
    ///
    /// [`ElectedChildError`].
    pub fn spec(self) -> Result<ChildSpec, ElectedChildError> {
        let ttl = self.options.ttl();
        let shutdown = self.shutdown_timeout();
        self.elections.check(&self.election, self.options)?;
        if shutdown > ttl / 2 {
            return Err(Error::Shutdown { shutdown, ttl }.into());
        }
        controller::spec(self)
    }

    /// Returns the shutdown timeout of the child.
    fn shutdown_timeout(&self) -> Duration {
        self.shutdown.unwrap_or_else(|| self.options.ttl() / 4)
    }

    /// Returns the supervisor of the child for one leadership.
    fn instance(&self, leadership: Leadership) -> Result<Supervisor, InvalidId> {
        let holder = leadership.clone();
        let child = (self.make)(leadership)?;

        // A child that has finished its work ends its supervisor.
        let policy = *child.policy();
        let significant = policy.restart != Restart::Permanent;
        let child = child.with_policy(ChildPolicy { significant, ..policy });

        // A child may crash after the deadline, before it is stopped. Then it must not restart.
        let leads = holder.clone();
        let may_start =
            move || leads.check().map(drop).map_err(|deposed| ExitReason::from_error(&deposed));
        let child = child.start_if(may_start);

        Ok(Supervisor::new(controller::INSTANCE)?
            .strategy(Strategy::OneForOne)
            .intensity(self.intensity, self.period)
            .escalate_give_up()
            // Another node may lead by the time of the stop.
            .skip_accepted_work()
            .auto_shutdown(AutoShutdown::AnySignificant)
            .restart(Restart::Temporary)
            .shutdown(Shutdown::Timeout(self.shutdown_timeout()))
            // The leadership is held until all descendants have ended, even if no task waits for
            // them any more.
            .on_exit(move |_| drop(holder.clone()))
            .child(child))
    }
}

#[cfg(test)]
mod tests;
