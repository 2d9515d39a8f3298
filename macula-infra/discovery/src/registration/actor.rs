//! Supervised actor that publishes names in the directory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::TokioClock;
use macula_core::driver::{Effects, InputQueue, MachineActor, MachineParts};
use macula_core::metrics::gauge_value;
use macula_core::network::NameStoreError;
use macula_core::path::InvalidId;
use macula_core::supervision::{Start, Worker};
use macula_infra_peers::actor_inbox::AttachGuard;
use ractor::Actor;
use tokio::task::JoinSet;

use super::announcer::{Input, Output, RegistrationSync};
use super::{Progress, RegisteredNames};

/// Timeout of a directory operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Creates the worker with an id.
///
/// # Errors
///
/// If the id is invalid.
pub fn worker(
    id: &str,
    announced: RegisteredNames,
) -> Result<Worker<impl Actor + use<>>, InvalidId> {
    Worker::with(id, move |_: &_| {
        // Unbounded: the number of changes is limited by the calls of the components that own the
        // names.
        let inbox = InputQueue::new(usize::MAX);
        let (changes, attached) = {
            let changes = announced.0.changes.lock();
            (*changes, announced.0.actor.attach(&inbox))
        };

        let listed = announced.0.listed.lock().clone();
        let sync = RegistrationSync::new((announced.0.current)(), &listed, changes);
        let effects = RegistrationEffects {
            announced: announced.clone(),
            operations: JoinSet::new(),
            _attached: attached,
        };
        Ok(Start::Run(MachineActor::default(), MachineParts::new(sync, effects, TokioClock, inbox)))
    })
}

/// Output handler. Operations in progress are aborted when the actor stops.
#[derive(Debug)]
pub(crate) struct RegistrationEffects {
    announced: RegisteredNames,
    operations: JoinSet<()>,
    _attached: AttachGuard<Input>,
}

impl Effects<RegistrationSync> for RegistrationEffects {
    fn apply(&mut self, _now: Instant, output: Output, inbox: &InputQueue<Input>) {
        // Release the tasks of the operations that have ended.
        while self.operations.try_join_next().is_some() {}

        // The directory may list the name from now on, until a withdrawal has succeeded.
        let (Output::Announce(name) | Output::Withdraw(name)) = &output;
        self.announced.0.listed.lock().insert(Arc::clone(name));

        let announced = self.announced.clone();
        let inbox = inbox.clone();
        self.operations.spawn(async move {
            let shared = &announced.0;
            let (Output::Announce(name) | Output::Withdraw(name)) = &output;
            let directory_name = (shared.directory_name)(name);
            let operation = match &output {
                Output::Announce(_) => {
                    shared.directory.announce(&directory_name, (shared.metadata)(name))
                }
                Output::Withdraw(_) => shared.directory.withdraw(&directory_name),
            };

            let late = |_elapsed| Err(NameStoreError::Unavailable("no response in time".into()));
            let result =
                tokio::time::timeout(OPERATION_TIMEOUT, operation).await.unwrap_or_else(late);
            if let Err(error) = &result {
                match &output {
                    Output::Announce(_) => {
                        tracing::info!(%name, %error, "failed to announce a name, retrying");
                    }
                    // The last nodes of a mesh that stops reach no other node. Announcements expire.
                    Output::Withdraw(_) => {
                        tracing::debug!(%name, %error, "failed to withdraw a name, retrying");
                    }
                }
            } else if matches!(output, Output::Withdraw(_)) {
                shared.listed.lock().remove(name);
            }

            inbox.push_unbounded(Input::Completed {
                name: Arc::clone(name),
                reached: result.is_ok(),
            });
        });
    }

    fn observe(&mut self, sync: &RegistrationSync) {
        let mut listed = self.announced.0.listed.lock();
        if listed.len() > sync.len() {
            // The withdrawal of these names was given up, and their announcements expire.
            listed.retain(|name| sync.contains(name));
        }
        drop(listed);

        let unannounced: Vec<_> = sync.unannounced().cloned().collect();
        ::metrics::gauge!(self.announced.0.gauge).set(gauge_value(unannounced.len()));
        self.announced.0.progress.send_replace(Progress { changes: sync.changes, unannounced });
    }
}

#[cfg(test)]
mod tests;
