//! States of a worker that only a race between threads produces. The tests set them through the record.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, ActorStatus};
use tokio::time::timeout;

use super::queue::{MailboxEntry, QueueStep, WorkerQueue};
use super::sent::MailboxSender;
use super::{ActorFailure, Handle, Worker, record_failure};
use crate::guard::ExitGuard;
use crate::path::Path;
use crate::tests::yield_until;
use crate::{ChildSpec, ExitReason, RunningTree, Supervisor, TreeOptions};

const SECOND: Duration = Duration::from_secs(1);

type Numbers = Arc<Mutex<Vec<u32>>>;

/// Actor that stores its messages, and fails at a zero.
struct Recorder;

impl Actor for Recorder {
    type Msg = u32;
    type State = Numbers;
    type Arguments = Numbers;

    async fn pre_start(
        &self,
        _: ActorRef<u32>,
        numbers: Numbers,
    ) -> Result<Numbers, ActorProcessingErr> {
        Ok(numbers)
    }

    async fn handle(
        &self,
        _: ActorRef<u32>,
        number: u32,
        numbers: &mut Numbers,
    ) -> Result<(), ActorProcessingErr> {
        if number == 0 {
            return Err("zero".into());
        }
        numbers.lock().push(number);
        Ok(())
    }
}

fn recorder(numbers: Numbers) -> (ChildSpec, Handle<u32>) {
    Worker::new("recorder", move || (Recorder, Arc::clone(&numbers))).unwrap().split()
}

async fn start(numbers: Numbers) -> (RunningTree, Handle<u32>, ActorRef<u32>) {
    let (spec, handle) = recorder(numbers);
    let root = Supervisor::new("top").unwrap().child(spec);
    let tree = root.start(TreeOptions::default()).await.unwrap();
    let actor = handle.actor_ref().unwrap();
    yield_until(|| actor.get_status() == ActorStatus::Running).await;
    (tree, handle, actor)
}

#[tokio::test(start_paused = true)]
async fn drain_during_transfer_handles_queue_until_a_handler_fails() {
    for (sent, handled, reason, dead_letters) in [
        ([1_u32, 2, 3], vec![1_u32, 2, 3], ExitReason::Normal, 0),
        ([1, 0, 3], vec![1], ExitReason::error("zero"), 1),
    ] {
        let numbers = Numbers::default();
        let (_tree, handle, actor) = start(Arc::clone(&numbers)).await;

        // A transfer has emptied ractor's mailbox, and the drain comes before the next wake-up.
        for number in sent {
            handle.record.queue().transfer(MailboxEntry::new(number, MailboxSender::ActorRef));
        }
        actor.drain().unwrap();

        assert_eq!(handle.wait_exit(1).await, Some(reason));
        assert_eq!(*numbers.lock(), handled);
        assert_eq!(handle.stats().dead_letters, dead_letters);
    }
}

#[tokio::test(start_paused = true)]
async fn kill_of_actor_that_has_just_ended_only_waits_for_next_incarnation() {
    let (_tree, handle, actor) = start(Numbers::default()).await;
    // The caller still reads that the first incarnation is up, but then finds no actor.
    handle.record.refuse_messages(0);
    let mut killed = pin!(handle.kill_actor());
    assert!(timeout(SECOND, &mut killed).await.is_err(), "the actor was killed");

    actor.kill();
    assert_eq!(timeout(SECOND, killed).await, Ok(Some(2)));
}

#[test]
fn queue_without_actor_keeps_its_messages_at_a_step() {
    let mut queue = WorkerQueue::new();
    queue.push(MailboxEntry::new(7_u32, MailboxSender::Handle));
    assert!(matches!(queue.step(), QueueStep::Transfer));
    assert_eq!(queue.pop().map(|queued| queued.message), Some(7));
}

#[test]
fn caught_failure_without_panic_message_keeps_its_reason() {
    let record = recorder(Numbers::default()).0.launcher.record();
    let guard = ExitGuard::new(Path::root(), 1, record, None, Box::new(|_, _| {}), None);

    let error = record_failure(&guard, ActorFailure::Panic(ExitReason::Cancelled));
    assert_eq!(error.downcast_ref::<ExitReason>(), Some(&ExitReason::Cancelled));
    assert_eq!(guard.end.reason(), Some(ExitReason::Cancelled));
}
