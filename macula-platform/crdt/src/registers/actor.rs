//! Actor that serves registers, one message at a time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::hlc::ReplicaTimestamp;
use macula_core::path::InvalidId;
use macula_core::supervision::{
    LocalMessage, Mailbox, PlainActor, WhileRestarting, Worker, impl_actor,
};
use ractor::{ActorProcessingErr, ActorRef, RpcReplyPort};
use tokio::sync::{Semaphore, oneshot};

use super::error::Error;
use super::register::{BUCKET, Register, RegisterSubscription, key_of, name_of};
use crate::limits::UpdateRefused;
use crate::replication::Stats;
use crate::types::LwwRegister;
use crate::{Crdts, ReplicatedKey, UpdateFailure};

/// The id of the actor among its siblings.
const ID: &str = "registers";

/// Time after which the handler of a message counts as hung.
const LIVENESS: Duration = Duration::from_secs(5);

/// Maximum time that a caller waits for an actor that is being restarted.
const RESTART_MAX: Duration = Duration::from_secs(2);

/// Maximum number of responses that wait for the disk.
pub(super) const PENDING_MAX: usize = 1_024;

/// Maximum time to wait for capacity for one more response, before the caller gets an error.
/// Shorter than the time after which the actor would count as hung.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);

/// Reply port of a request.
type RegisterReplyPort<T> = RpcReplyPort<Result<T, Error>>;

/// Request to the actor. [`Registers`](super::Registers) is the convenient interface.
#[derive(Debug)]
pub enum Message {
    /// Write a register.
    Write(Arc<str>, Arc<[u8]>, RegisterReplyPort<ReplicaTimestamp>),
    /// Remove a register's value, as far as it is known here.
    Remove(Arc<str>, RegisterReplyPort<()>),
    /// Read a register.
    Read(Arc<str>, RegisterReplyPort<Option<Register>>),
    /// List the keys that begin with a prefix.
    Keys(Arc<str>, RegisterReplyPort<Vec<Arc<str>>>),
    /// Subscribe to the changes of keys that begin with a prefix.
    Subscribe(Arc<str>, RegisterReplyPort<RegisterSubscription>),
    /// Return the size and the statistics of the bucket.
    Stats(RegisterReplyPort<Stats>),
}

/// Returns the worker with the id `registers`.
pub(super) fn worker(crdts: Crdts) -> Result<Worker<RegisterServer>, InvalidId> {
    let mailbox = Mailbox { absence: WhileRestarting::Wait(RESTART_MAX), ..Mailbox::default() };
    let server = RegisterServer { crdts, pending: Arc::new(Semaphore::new(PENDING_MAX)) };
    let worker = Worker::new(ID, move || (server.clone(), ()))?;
    Ok(worker.liveness(LIVENESS).mailbox(mailbox))
}

/// State that all incarnations of the actor share.
#[derive(Debug, Clone)]
pub(super) struct RegisterServer {
    crdts: Crdts,
    /// Capacity for responses that wait for the disk.
    pending: Arc<Semaphore>,
}

impl LocalMessage for Message {}

impl_actor!(RegisterServer);

impl PlainActor for RegisterServer {
    type Msg = Message;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<Message>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<Message>,
        message: Message,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        // Once the bucket is open, requests complete at once. If it cannot be opened, the request
        // itself returns the reason.
        drop(self.crdts.open(BUCKET).await);

        let crdts = self.crdts.clone();
        match message {
            Message::Write(name, value, port) => {
                self.respond(port, write(crdts, name, value)).await;
            }
            Message::Remove(name, port) => {
                let removed = async move { Ok(key(&crdts, &name)?.remove().await.map(drop)?) };
                self.respond(port, removed).await;
            }
            Message::Read(name, port) => {
                let register = async move { Ok(key(&crdts, &name)?.read(Register::of).await?) };
                self.respond(port, register).await;
            }
            Message::Keys(prefix, port) => {
                let names = async move {
                    let keys = crdts.keys(BUCKET, &key_of(&prefix)).await?;
                    Ok(keys.iter().filter_map(|(key, _kind)| name_of(key)).collect())
                };
                self.respond(port, names).await;
            }
            Message::Subscribe(prefix, port) => {
                let changes = async move { Ok(RegisterSubscription::new(crdts, &prefix).await?) };
                self.respond(port, changes).await;
            }
            Message::Stats(port) => {
                self.respond(port, async move { Ok(crdts.stats(BUCKET).await?) }).await;
            }
        }
        Ok(())
    }
}

impl RegisterServer {
    /// Responds to a caller, who may be gone. The operation is applied before the next message is
    /// handled. If its response must wait for the disk, the next message does not wait.
    async fn respond<T: Send + 'static>(
        &self,
        port: RegisterReplyPort<T>,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) {
        let mut operation = Box::pin(operation);
        if let Some(result) = operation.as_mut().now_or_never() {
            return drop(port.send(result));
        }

        let capacity = Arc::clone(&self.pending).acquire_owned();
        match tokio::time::timeout(CAPACITY_TIMEOUT, capacity).await {
            Ok(Ok(permit)) => drop(tokio::spawn(async move {
                drop(port.send(operation.await));
                drop(permit);
            })),
            // The operation is in progress, but the disk is far behind, so the actor does not wait
            // for it.
            Ok(Err(_)) | Err(_) => {
                let busy = UpdateFailure::Busy { waits_max: PENDING_MAX };
                drop(port.send(Err(crate::Error::from(busy).into())));
            }
        }
    }
}

/// Returns the key of a register, unless the name is empty.
fn key(crdts: &Crdts, name: &str) -> Result<ReplicatedKey<LwwRegister, ()>, Error> {
    match name {
        "" => Err(Error::Refused(UpdateRefused::KeyEmpty)),
        name => Ok(crdts.register(&key_of(name))),
    }
}

async fn write(crdts: Crdts, name: Arc<str>, value: Arc<[u8]>) -> Result<ReplicaTimestamp, Error> {
    let register = key(&crdts, &name)?;
    let (sender, mut stamp) = oneshot::channel();
    let written = register.update(move |register, write| {
        let delta = register.set(value, write)?;
        // The receiver is gone if the caller has stopped waiting.
        sender.send(delta.state.stamp()).unwrap_or_default();
        Ok(delta)
    });

    written.await?;
    stamp.try_recv().ok().flatten().ok_or(Error::Types(crate::Error::NoAnswer))
}
