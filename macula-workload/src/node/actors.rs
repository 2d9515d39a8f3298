//! Actors by name, actors on demand, and the kill of any actor.

use macula_core::path::{ChildId, Path};
use macula_core::supervision::AdminError;
use macula_core::supervision::actor::{ActorInterface, OnDemand, OnDemandHandle, TypedActor};
use macula_infra::mesh::MeshInternals as _;
use macula_infra::names::actor::RemoteActor;

use super::Node;

impl Node {
    /// Returns a handle to the actor that any node of the mesh [serves](crate::actor::ServeActor) under a name.
    ///
    /// The module [`actor`](mod@crate::actor) has an example.
    #[must_use]
    #[doc(alias("remote actor", "actorSelection"))]
    pub fn actor<A: ActorInterface>(&self, name: &str) -> RemoteActor<A> {
        self.mesh().actor(name)
    }

    /// Starts a supervisor of actors on demand in the workload tier, and returns the handle to them.
    ///
    /// # Errors
    ///
    /// As [`spawn`](Self::spawn).
    pub async fn spawn_on_demand<A: TypedActor>(
        &self,
        actors: OnDemand<A>,
    ) -> Result<OnDemandHandle<A>, AdminError> {
        let (spec, actors) = actors.split();
        self.spawn_child(spec).await?;
        Ok(actors)
    }

    /// Kills the actor at a path of this node's tree as a crash would, and returns the incarnation that was killed.
    ///
    /// The path may be that of one of Macula's own actors, such as `platform/consensus/election`. The supervisor restarts the
    /// actor by its policy, which [`events`](Self::events) shows.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if no actor runs at the path, and for the root; nothing was killed.
    #[doc(alias = "crash")]
    pub async fn kill_actor(&self, path: &str) -> Result<u64, AdminError> {
        let path = Path::parse(path)?;
        let parent = path
            .parent()
            .ok_or(AdminError::Refused("the root has no supervisor that would restart it"))?;
        let supervisor = self
            .supervisor(parent.as_str())
            .ok_or_else(|| AdminError::NotFound(path.to_string()))?;
        supervisor.kill_child(ChildId::new(path.name())?).await
    }
}
