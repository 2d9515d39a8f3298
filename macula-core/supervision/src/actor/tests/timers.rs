//! Named timers.

use tokio::time::sleep;

use super::{JournalNote, JournalWait, JournalWrite, MINUTE, SECOND, STEP, Setup};

#[tokio::test(start_paused = true)]
async fn timer_replaces_earlier_one_with_its_name() {
    let setup = Setup::new().await;
    setup
        .run(|cx| {
            cx.remind("a", SECOND, JournalNote { number: 1 });
            cx.remind("b", SECOND * 2, JournalNote { number: 2 });
            cx.remind("a", SECOND * 3, JournalNote { number: 3 });
            cx.remind("never", std::time::Duration::MAX, JournalNote { number: 4 });
        })
        .await;

    sleep(MINUTE).await;
    assert_eq!(setup.written.get(), [2, 3]);
    setup.run(|cx| assert!(!cx.has_reminder("a") && cx.has_reminder("never"))).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_timer_is_not_handled_although_its_request_is_queued() {
    let setup = Setup::new().await;
    setup.run(|cx| cx.remind("timeout", STEP, JournalNote { number: 1 })).await;
    setup.occupy(SECOND).await;

    // The timer is due before this request is handled, but is queued after it.
    setup.run(|cx| cx.forget("timeout")).await;
    sleep(MINUTE).await;
    assert_eq!((setup.written.get(), setup.journal.mailbox_stats().dead_letters), (vec![], 0));
}

#[tokio::test(start_paused = true)]
async fn ticks_of_slow_handler_do_not_pile_up() {
    let setup = Setup::new().await;
    let slow_tick = || JournalWait { future: Box::pin(sleep(SECOND)) };
    setup.run(move |cx| cx.remind_every("tick", STEP, slow_tick)).await;

    sleep(MINUTE).await;
    assert_eq!(setup.journal.mailbox_stats().waiting, 0);
    assert_eq!(setup.journal.note(1).timeout(SECOND * 3).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn timers_end_with_their_incarnation_and_have_no_tasks() {
    let setup = Setup::new().await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    setup.run(|cx| cx.remind_every("tick", SECOND - STEP, || JournalWrite { number: 1 })).await;
    assert_eq!(tasks(), before);

    sleep(SECOND * 3 + STEP).await;
    setup.journal.kill_actor().await;
    sleep(MINUTE).await;
    assert_eq!(setup.written.get(), [1, 1, 1]);
}
