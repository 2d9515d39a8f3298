//! The actor of one connection, below `infrastructure/peers`.

use std::sync::Arc;
use std::time::Duration;

use macula_core::supervision::{
    ChildSpec, LocalMessage, PlainActor, Restart, Shutdown, Worker, impl_actor,
};
use macula_infra_transport::{CloseCode, Closed};
use ractor::{ActorProcessingErr, ActorRef};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::connection::{ConnectionReceivers, PeerConnection, ReadLoopEnded};
use super::reader::read;

/// Callback with the reason why a link ended.
type DisconnectCallback = Box<dyn FnOnce(&Arc<PeerConnection>, Closed) + Send + Sync>;

/// Returns the child of `peers` that reads a link. It is never restarted: a lost connection is
/// dialled again.
pub fn child(
    link: &Arc<PeerConnection>,
    receivers: ConnectionReceivers,
    endpoint_gone: CancellationToken,
    on_end: DisconnectCallback,
) -> ChildSpec {
    let arguments = Arguments { link: Arc::clone(link), on_end, receivers, endpoint_gone };
    let worker = Worker::temporary(LinkActor, arguments)
        .restart(Restart::Temporary)
        .shutdown(Shutdown::Timeout(Duration::from_secs(1)));
    let (spec, handle) = worker.split();
    // A link has one actor.
    drop(link.actor.set(handle));
    spec
}

/// Fields drop in order: an unread link is closed before its streams are.
struct Arguments {
    link: Arc<PeerConnection>,
    on_end: DisconnectCallback,
    receivers: ConnectionReceivers,
    endpoint_gone: CancellationToken,
}

struct LinkActor;

/// State of a running link. However the actor ends, this is dropped with it.
struct ConnectionActorState {
    link: Arc<PeerConnection>,
    task: AbortHandle,
    on_end: Option<DisconnectCallback>,
}

impl Drop for ConnectionActorState {
    fn drop(&mut self) {
        self.task.abort();
        // Closed first, so that the peer does not take a link that was read for an unread one.
        let closed = self.link.set_closed(Closed::Here(CloseCode::Dropped));
        if let Closed::Here(code) = closed {
            self.link.close(code);
        }

        let closed = self.link.finish(&closed);
        if let Some(on_end) = self.on_end.take() {
            on_end(&self.link, closed);
        }
    }
}

impl LocalMessage for ReadLoopEnded {}

impl_actor!(LinkActor);

impl PlainActor for LinkActor {
    type Msg = ReadLoopEnded;
    type State = ConnectionActorState;
    type Arguments = Arguments;

    async fn pre_start(
        &self,
        myself: ActorRef<ReadLoopEnded>,
        arguments: Arguments,
    ) -> Result<ConnectionActorState, ActorProcessingErr> {
        let Arguments { link, receivers, endpoint_gone, on_end } = arguments;
        let reading = Arc::clone(&link);
        let task = tokio::spawn(async move {
            let closed = tokio::select! {
                biased;
                () = endpoint_gone.cancelled() => Closed::Here(CloseCode::Dropped),
                closed = read(Arc::clone(&reading), receivers) => closed,
            };
            reading.set_closed(closed);
            // An actor that has already ended needs no message.
            drop(myself.send_message(ReadLoopEnded));
        });
        Ok(ConnectionActorState { link, task: task.abort_handle(), on_end: Some(on_end) })
    }

    async fn handle(
        &self,
        myself: ActorRef<ReadLoopEnded>,
        _ended: ReadLoopEnded,
        _state: &mut ConnectionActorState,
    ) -> Result<(), ActorProcessingErr> {
        myself.stop(None);
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<ReadLoopEnded>,
        state: &mut ConnectionActorState,
    ) -> Result<(), ActorProcessingErr> {
        state.link.set_closed(Closed::Here(CloseCode::Stopping));
        Ok(())
    }
}
