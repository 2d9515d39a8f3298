//! Forwarding to plain actors from a source that acknowledges an item when the next one is read.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::test_log::TestLog;
use crate::{ActorRefExt as _, ForwardReceipt};

#[derive(Clone, Copy)]
enum Step {
    Succeed,
    Fail,
    Panic,
    Keep,
    /// Drops the receipt, and fails much later in the same poll.
    FailSlowly,
}

struct Item {
    step: Step,
    receipt: Option<ForwardReceipt>,
}

struct Consumer;

impl Actor for Consumer {
    type Msg = Item;
    type State = Vec<Item>;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Item>, (): ()) -> Result<Vec<Item>, ActorProcessingErr> {
        Ok(Vec::new())
    }

    async fn handle(
        &self,
        _: ActorRef<Item>,
        item: Item,
        kept: &mut Vec<Item>,
    ) -> Result<(), ActorProcessingErr> {
        sleep(Duration::from_millis(5)).await;
        match item.step {
            Step::Succeed => {}
            Step::Fail => return Err("asked to".into()),
            Step::Panic => panic!("asked to"),
            Step::Keep => kept.push(item),
            Step::FailSlowly => {
                drop(item.receipt);
                // The new task lets another thread take a task that the drop has woken.
                tokio::spawn(async {});
                std::thread::sleep(Duration::from_millis(100));
                return Err("asked to".into());
            }
        }
        Ok(())
    }
}

/// Forwards the steps, and returns how many were read when the stream is dropped.
async fn count_read(steps: &[Step], convert: fn(Item) -> Item) -> usize {
    let (actor, _task) = Actor::spawn(None, Consumer, ()).await.unwrap();
    let (sender, mut reads) = mpsc::channel(steps.len());
    let items = stream::iter(steps.to_vec()).map(move |step| {
        sender.try_send(()).unwrap();
        Item { step, receipt: ForwardReceipt::issue() }
    });
    actor.forward(items, convert);
    stream::poll_fn(|context| reads.poll_recv(context)).count().await
}

#[tokio::test(start_paused = true)]
async fn forward_to_plain_actor_reads_nothing_after_failed_item() {
    for failure in [Step::Fail, Step::Panic] {
        let steps = [Step::Succeed, Step::Succeed, failure, Step::Succeed];
        assert_eq!(count_read(&steps, |item| item).await, 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ractor_marks_failure_in_poll_that_drops_receipt() {
    assert_eq!(count_read(&[Step::Succeed, Step::FailSlowly, Step::Succeed], |item| item).await, 2);
}

#[tokio::test(start_paused = true)]
async fn forward_to_plain_actor_warns_once_and_continues_if_handling_is_not_observable() {
    let log = TestLog::install();

    let kept = timeout(Duration::from_secs(11), count_read(&[Step::Keep; 5], |item| item)).await;
    assert_eq!(kept, Ok(5));
    assert_eq!(log.take().matches("for too long").count(), 1);

    let converted = count_read(&[Step::Succeed; 5], |item| Item { receipt: None, ..item });
    assert_eq!(timeout(Duration::from_secs(1), converted).await, Ok(5));
    assert_eq!(log.take().matches("does not contain").count(), 1);
}

#[test]
fn receipt_is_not_issued_outside_of_forward() {
    assert!(ForwardReceipt::issue().is_none());
}
