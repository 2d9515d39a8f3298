//! Requests that are put off until their conditions hold.

use futures_util::stream;
use tokio::time::{sleep, timeout};

use crate::{ActorCallError, Availability, ExitReason, Mailbox, Overflow, WhileRestarting, actor};

use super::{JournalWriteWhenOpen, MINUTE, SECOND, STEP, STOPPED, Setup, start};

#[derive(Default)]
struct Stock(u32);

#[actor(crate = crate)]
impl Stock {
    async fn put(&mut self, count: u32) {
        self.0 += count;
    }

    #[request(when = self.0 / *count > 0)]
    async fn take(&mut self, count: u32) -> u32 {
        self.0 -= count;
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn postponed_requests_keep_their_order_and_precede_later_ones() {
    let Setup { journal, written, tree: _tree } = Setup::new().await;
    journal.write_when_open(1).cast().unwrap();
    journal.write_when_open(2).cast().unwrap();
    journal.write(3).await.unwrap();
    assert_eq!(journal.mailbox_stats().waiting, 2);

    journal.set_open(true).cast().unwrap();
    journal.write(4).cast().unwrap();
    assert_eq!(journal.write_when_open(5).await, Ok(5));
    assert_eq!(written.get(), [3, 1, 2, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn condition_reads_parameters_and_its_panic_fails_actor() {
    let (spec, stock) = Stock::worker("stock").unwrap().split();
    let _tree = start(spec).await;
    let results = tokio::join!(biased; stock.take(5), stock.take(2), stock.put(3), stock.put(10));
    assert_eq!(results, (Ok(6), Ok(1), Ok(()), Ok(())));

    assert_eq!(stock.take(0).await, Err(ActorCallError::Failed));
    assert!(matches!(stock.wait_exit(1).await, Some(ExitReason::Panic { .. })));
}

#[tokio::test(start_paused = true)]
async fn postponed_requests_fill_capacity_only_for_their_own_kind() {
    let setup = Setup::with(|worker| worker.mailbox(Mailbox::default().capacity(2))).await;
    let journal = &setup.journal;
    for number in 0..2 {
        journal.write_when_open(number).cast().unwrap();
    }
    sleep(STEP).await;

    assert_eq!(journal.write_when_open(2).await, Err(ActorCallError::Full { capacity: 2 }));
    journal.set_open(true).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(setup.written.get(), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn postponed_calls_whose_callers_have_gone_free_their_places() {
    let setup = Setup::with(|worker| worker.mailbox(Mailbox::default().capacity(2))).await;
    let call = || setup.journal.write_when_open(1).timeout(STEP);
    assert!(matches!(tokio::join!(call(), call()), (Err(ActorCallError::Timeout(_)), Err(_))));

    // The refusal wakes the actor.
    call().await.unwrap_err();
    sleep(STEP).await;
    assert_eq!(setup.journal.mailbox_stats().waiting, 0);
}

#[tokio::test(start_paused = true)]
async fn postponed_requests_are_stashed_at_crash_and_counted_at_stop() {
    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(8));
    let setup = Setup::with(|worker| worker.mailbox(mailbox)).await;
    let journal = &setup.journal;
    journal.write_when_open(1).cast().unwrap();
    setup.run(|cx| cx.remind_every("tick", STEP, || JournalWriteWhenOpen { number: 2 })).await;
    sleep(MINUTE).await;
    assert_eq!(journal.mailbox_stats().waiting, 2, "postponed ticks have piled up");

    journal.kill_actor().await;
    journal.set_open(true).await.unwrap();
    journal.set_open(false).await.unwrap();
    let (call, _) = tokio::join!(biased; journal.write_when_open(3), setup.tree.stop());
    assert_eq!(call, Err(ActorCallError::Unavailable(Availability::Down)));
    assert_eq!((setup.written.get(), journal.mailbox_stats().dead_letters), (vec![1, STOPPED], 1));
}

#[tokio::test(start_paused = true)]
async fn waiting_sender_gets_place_of_postponed_call_that_has_timed_out() {
    let mailbox = Mailbox::default().capacity(1).overflow(Overflow::Wait);
    let Setup { journal, tree: _tree, .. } = Setup::with(|worker| worker.mailbox(mailbox)).await;
    let call = tokio::spawn(journal.write_when_open(1).timeout(SECOND).into_future());
    sleep(STEP).await;

    assert!(timeout(SECOND * 2, journal.write_when_open(2).send()).await.unwrap().is_ok());
    assert_eq!(call.await.unwrap(), Err(ActorCallError::Timeout(SECOND)));
}

#[tokio::test(start_paused = true)]
async fn request_with_condition_does_not_displace_the_one_that_releases_it() {
    let mailbox = Mailbox::default().capacity(2).overflow(Overflow::DropOldest);
    let setup = Setup::with(|worker| worker.mailbox(mailbox)).await;
    setup.journal.write_when_open(1).cast().unwrap();
    setup.occupy(SECOND).await;

    setup.journal.set_open(true).cast().unwrap();
    assert!(setup.journal.write_when_open(2).cast().is_err());
    sleep(MINUTE).await;
    assert_eq!(setup.written.get(), [1]);
}

#[tokio::test(start_paused = true)]
async fn postponed_item_of_stream_holds_up_no_stop() {
    let setup = Setup::new().await;
    setup
        .run(|cx| drop(cx.forward(stream::iter(0..3), |number| JournalWriteWhenOpen { number })))
        .await;
    sleep(STEP).await;
    assert_eq!(timeout(STEP * 2, setup.tree.stop()).await, Ok(ExitReason::Shutdown));
    assert_eq!(setup.journal.mailbox_stats().dead_letters, 1);
}
