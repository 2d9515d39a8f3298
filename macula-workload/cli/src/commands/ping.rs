//! Echo actor of `macula run`: returns the request and the node's id.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_workload::access::Action;
use macula_workload::admin::AnyValue;
use macula_workload::remote::ReplyTo;
use macula_workload::supervision::{ChildSpec, Handle, Worker};
use macula_workload::{Node, NodeId};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_json::Value;

/// Name under which other nodes call the actor.
pub(super) const NAME: &str = "node/ping";

/// Procedure that the actor serves.
const PROCEDURE: &str = "node.ping";

/// Request of another node, with the id of the called node.
pub(super) struct Ping {
    node: NodeId,
    request: Value,
    reply: ReplyTo<Value>,
}

struct PingActor;

impl Actor for PingActor {
    type Msg = Ping;
    type State = u64;
    type Arguments = u64;

    async fn pre_start(
        &self,
        _: ActorRef<Ping>,
        incarnation: u64,
    ) -> Result<u64, ActorProcessingErr> {
        Ok(incarnation)
    }

    async fn handle(
        &self,
        _: ActorRef<Ping>,
        ping: Ping,
        incarnation: &mut u64,
    ) -> Result<(), ActorProcessingErr> {
        let Ping { node, request, reply } = ping;
        let response = serde_json::json!({
            "node": node.to_string(),
            "incarnation": *incarnation,
            "echo": request,
        });
        // A caller that has disconnected is no failure of this actor.
        drop(reply.send(response));
        Ok(())
    }
}

/// Returns the actor as a child of the workload tier, with its handle.
pub(super) fn worker() -> anyhow::Result<(ChildSpec, Handle<Ping>)> {
    let incarnations = Arc::new(AtomicU64::new(0));
    let make = move || (PingActor, incarnations.fetch_add(1, Ordering::Relaxed) + 1);
    Ok(Worker::new("ping", make)?.split())
}

/// Serves the actor while the node runs. Does nothing if the access rules do not allow that.
pub(super) fn serve(node: &Node, handle: &Handle<Ping>) -> anyhow::Result<()> {
    // The rules see the same name for the actor and the procedure. An attempt would be audited as a denial, although
    // the operator has not asked for it.
    if !node.mesh().access().allows_any(node.id(), Action::Advertise, PROCEDURE) {
        tracing::debug!("access rules forbid this node to serve {PROCEDURE}");
        return Ok(());
    }

    let id = node.id();
    let ping = move |AnyValue(request), reply| Ping { node: id, request, reply };

    node.rpc().serve_actor(PROCEDURE, handle, ping).idempotent().scoped()?.keep();
    node.register(NAME, handle, ping).scoped()?.keep();
    Ok(())
}
