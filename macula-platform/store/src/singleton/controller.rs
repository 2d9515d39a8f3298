//! The actor that takes part in a singleton's election, and starts and stops the child.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::path::ChildId;
use macula_core::supervision::background::{self, stopped};
use macula_core::supervision::{
    AdminError, ChildSpec, ExitReason, StartedChild, Strategy, Supervisor, SupervisorHandle,
};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::{ElectedChildError, Singleton};
use crate::election::{Candidacy, Event, Leadership};

/// Id of the supervisor for one leadership.
pub(super) const INSTANCE: &str = "reign";

/// Maximum number of restarts of the keeper within [`PERIOD`].
const INTENSITY: u32 = 10;

/// The period of [`INTENSITY`].
const PERIOD: Duration = Duration::from_secs(60);

/// Maximum time of a stop for the cluster to confirm the resignation.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the supervisor of a singleton on one node.
pub(super) fn spec(singleton: Singleton) -> Result<ChildSpec, ElectedChildError> {
    let supervisor = Supervisor::new(singleton.id.clone())?;
    let (instances, handle) = Supervisor::dynamic("reigns", 1)?.split();
    let controller = SingletonController { singleton: Arc::new(singleton), instances: handle };
    let reason = "the candidacy has ended";
    let worker = background::stoppable("keeper", reason, RESIGN_TIMEOUT, move |stop| {
        let Singleton { elections, election, options, .. } = &*controller.singleton;
        let candidacy = elections.campaign(election, *options);
        let candidacy = candidacy.map_err(|error| ExitReason::from_error(&error))?;
        Ok(elections.suspendable(controller.clone().run(candidacy, stop)))
    })?;

    // The child is stopped when the keeper ends.
    let supervisor = supervisor.strategy(Strategy::RestForOne).intensity(INTENSITY, PERIOD);
    Ok(supervisor.child(worker).child(instances).into())
}

/// Takes part in the election, and runs the child while this node leads.
#[derive(Debug, Clone)]
struct SingletonController {
    singleton: Arc<Singleton>,
    /// Supervisor for the current leadership, if there is one.
    instances: SupervisorHandle,
}

impl SingletonController {
    async fn run(self, mut candidacy: Candidacy, mut stop: watch::Receiver<bool>) {
        loop {
            let event = tokio::select! {
                biased;
                () = stopped(&mut stop) => return candidacy.resign().await,
                event = candidacy.next() => event,
            };
            match event {
                Some(Event::Elected(leadership)) => {
                    self.instance(leadership).await;
                    candidacy.step_down();
                }
                Some(Event::Deposed { .. }) => {}
                None => return,
            }
        }
    }

    /// Runs the child until it ends, or until the leadership is about to end.
    async fn instance(&self, leadership: Leadership) {
        let singleton = &self.singleton;
        let shutdown = self.singleton.shutdown_timeout();
        let name = leadership.name().to_owned();
        let token = leadership.token();
        let (spec, handle) = match singleton.instance(leadership.clone()) {
            Ok(instance) => instance.split(),
            Err(error) => {
                tracing::error!(election = %name, %token, %error, "failed to create a singleton");
                return singleton.elections.record_start(&name, Some(error.to_string()));
            }
        };

        tracing::info!(election = %name, %token, "this node was elected");
        let _guard = StopChildOnDrop { instance: handle.clone(), shutdown };

        // The child has to begin its stop at that time: the shutdown bound, and a margin for a kill
        // to take effect.
        let left = shutdown + singleton.options.ttl() / 20;
        let start = self.start(spec).inspect(|started| {
            let error = started.as_ref().err().map(ToString::to_string);
            singleton.elections.record_start(&name, error);
        });
        tokio::select! {
            biased;
            () = leadership.wait_expiring(left) => {}
            started = start => match started {
                Ok(StartedChild::Running { .. }) => tokio::select! {
                    biased;
                    () = leadership.wait_expiring(left) => {}
                    _ = handle.ended() => {}
                },
                Ok(StartedChild::Ignored) => {}
                Err(error) => {
                    tracing::warn!(election = %name, %token, %error, "failed to start a singleton");
                }
            }
        }

        self.stop().await;
        tracing::info!(election = %name, %token, "this node no longer leads the election");
        // Any remaining part of the child holds a clone of its own.
        drop(leadership);
    }

    async fn start(&self, spec: ChildSpec) -> Result<StartedChild, AdminError> {
        loop {
            match self.instances.start_child(spec.clone()).await {
                // The supervisor starts after this actor, or is restarting.
                Err(AdminError::Unavailable) => tokio::time::sleep(Duration::from_millis(20)).await,
                started => return started,
            }
        }
    }

    async fn stop(&self) {
        let Ok(id) = ChildId::new(INSTANCE.to_owned()) else { return };
        match self.instances.terminate_child(id).await {
            // The child may have ended by itself, or with its supervisor.
            Ok(()) | Err(AdminError::NotFound(_) | AdminError::Unavailable) => {}
            Err(error) => tracing::warn!(%error, "failed to stop a singleton"),
        }
    }
}

/// Guard that stops the child when its controller ends for any reason.
struct StopChildOnDrop {
    instance: SupervisorHandle,
    shutdown: Duration,
}

impl Drop for StopChildOnDrop {
    fn drop(&mut self) {
        // Usually the child has ended by now.
        self.instance.stop();
        if let (Some(cell), Ok(runtime)) = (self.instance.cell(), Handle::try_current()) {
            let shutdown = self.shutdown;
            runtime.spawn(async move {
                tokio::time::sleep(shutdown).await;
                cell.kill();
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ChildId, INSTANCE};

    #[test]
    fn singleton_child_id_is_valid() {
        assert!(ChildId::new(INSTANCE.to_owned()).is_ok());
    }
}
