//! Actors without which a worker takes no jobs.

use std::sync::Arc;

use macula_core::driver::InputQueue;
use macula_core::network::BoxedFuture;
use macula_core::supervision::WorkerLifecycle;

use crate::proto::Input;

/// Function that tells a worker of each start and each end of one actor.
pub(crate) type WorkerDependency =
    Arc<dyn Fn(InputQueue<Input>) -> BoxedFuture<'static, ()> + Send + Sync>;

pub(crate) fn on(actor: Arc<dyn WorkerLifecycle>) -> WorkerDependency {
    Arc::new(move |worker| Box::pin(follow(Arc::clone(&actor), worker)))
}

async fn follow(actor: Arc<dyn WorkerLifecycle>, worker: InputQueue<Input>) {
    let mut ended = 0;
    while let Some(incarnation) = actor.wait_revived(ended).await {
        worker.push_unbounded(Input::DependencyStarted);
        actor.wait_exit(incarnation).await;
        worker.push_unbounded(Input::DependencyEnded);
        ended = incarnation;
    }
}
