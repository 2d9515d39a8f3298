//! An actor for tests of mailboxes and stops, which writes down the numbers that it has handled.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};

use crate::{Worker, with_state};

/// Time that one entry takes.
pub(super) const STEP: Duration = Duration::from_millis(10);

pub(super) const CAUSE: &str = "the device is gone";

#[derive(Debug)]
pub(super) enum Entry {
    Write(u32),
    /// Writes a number, and sends the next lower one to the actor itself.
    CountDown(u32),
    Ask(RpcReplyPort<usize>),
    Stop(Option<&'static str>),
    Fail,
    Hang,
}

/// Clones share the numbers. The actor keeps ractor's default for the exits of linked actors.
#[derive(Clone, Default)]
pub(super) struct Ledger(Arc<Mutex<Vec<u32>>>);

impl Ledger {
    pub(super) fn worker(&self) -> Worker<Self> {
        Worker::new("ledger", with_state(self, |ledger: Self| (ledger, ()))).unwrap()
    }

    pub(super) fn written(&self) -> Vec<u32> {
        self.0.lock().clone()
    }

    /// Links a chain of actors below `owner`, and returns the lowest.
    pub(super) async fn link(&self, owner: &ActorRef<Entry>, depth: u32) -> ActorRef<Entry> {
        let mut lowest = owner.clone();
        for _ in 0..depth {
            lowest = lowest.spawn_linked(None, self.clone(), ()).await.unwrap().0;
        }
        tokio::time::sleep(STEP).await;
        lowest
    }
}

impl Actor for Ledger {
    type Msg = Entry;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Entry>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<Entry>,
        entry: Entry,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        tokio::time::sleep(STEP).await;
        match entry {
            Entry::Write(number) | Entry::CountDown(number @ 0) => self.0.lock().push(number),
            Entry::CountDown(number) => {
                self.0.lock().push(number);
                myself.cast(Entry::CountDown(number - 1))?;
            }
            Entry::Ask(reply) => drop(reply.send(self.written().len())),
            Entry::Stop(text) => myself.stop(text.map(str::to_owned)),
            Entry::Fail => return Err(CAUSE.into()),
            Entry::Hang => std::future::pending().await,
        }
        Ok(())
    }
}
