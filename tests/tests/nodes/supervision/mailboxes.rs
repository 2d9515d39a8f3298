//! A mailbox holds what it may hold, and not one more.

use macula_core::supervision::event::DeadLetterReason;
use macula_core::supervision::{Handle, Mailbox, Overflow, RunningTree, SendError, TreeEventKind};
use macula_tests::nodes::trees::{ms, path};

use crate::supervision::probe::{
    Log, ProbeMessage, Step, await_event, restart_with, seen, settle, start_alone, worker,
};

async fn narrow(capacity: usize, overflow: Overflow) -> (RunningTree, Handle<ProbeMessage>) {
    let mailbox = Mailbox { capacity, overflow, ..Mailbox::default() };
    start_alone(worker("a", &Log::default()).mailbox(mailbox)).await
}

/// Keeps the actor busy for 100 ms, so that later messages have to wait.
async fn busy(handle: &Handle<ProbeMessage>) {
    handle.cast(ProbeMessage::Do(Step::Sleep(ms(100)))).unwrap();
    settle().await;
}

#[tokio::test(start_paused = true)]
async fn refuse_overflow_returns_message_and_counts_refusals() {
    let (_root, handle) = narrow(2, Overflow::Refuse).await;
    busy(&handle).await;
    handle.cast(ProbeMessage::Note(1)).unwrap();
    handle.cast(ProbeMessage::Note(2)).unwrap();
    for _ in 0..3 {
        let refused = handle.send(ProbeMessage::Note(3)).await;
        assert!(matches!(
            refused,
            Err(SendError::Full { message: ProbeMessage::Note(3), capacity: 2 })
        ));
    }
    assert_eq!((handle.stats().refused, handle.stats().waiting), (3, 2));
    tokio::time::sleep(ms(200)).await;
    assert_eq!(seen(&handle).await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn wait_overflow_accepts_all_senders_in_order() {
    let (_root, handle) = narrow(2, Overflow::Wait).await;
    busy(&handle).await;
    let senders = (0..5_u32).map(|sender| {
        let handle = handle.clone();
        tokio::spawn(async move {
            for note in 0..20 {
                handle.send(ProbeMessage::Note(sender * 100 + note)).await.unwrap();
                assert!(handle.stats().waiting <= 2);
            }
        })
    });
    for sender in senders.collect::<Vec<_>>() {
        sender.await.unwrap();
    }
    settle().await;
    let all = seen(&handle).await;
    assert_eq!(all.len(), 100);
    for sender in 0..5 {
        let own: Vec<u32> = all.iter().copied().filter(|note| note / 100 == sender).collect();
        assert!(own.is_sorted(), "{own:?}");
    }
    assert_eq!(handle.stats().dead_letters, 0);
}

#[tokio::test(start_paused = true)]
async fn wait_overflow_skips_cancelled_senders() {
    let (_root, handle) = narrow(1, Overflow::Wait).await;
    busy(&handle).await;
    handle.cast(ProbeMessage::Note(0)).unwrap();
    let (first, second) = (handle.clone(), handle.clone());
    let first = tokio::spawn(async move { first.send(ProbeMessage::Note(1)).await });
    tokio::task::yield_now().await;
    let second = tokio::spawn(async move { second.send(ProbeMessage::Note(2)).await });
    tokio::task::yield_now().await;
    first.abort();
    second.await.unwrap().unwrap();
    settle().await;
    assert_eq!(seen(&handle).await, [0, 2]);
}

#[tokio::test(start_paused = true)]
async fn drop_oldest_overflow_counts_dead_letters() {
    let (root, handle) = narrow(2, Overflow::DropOldest).await;
    let mut events = root.events();
    busy(&handle).await;
    for note in 1..=5 {
        handle.cast(ProbeMessage::Note(note)).unwrap();
        assert!(handle.stats().waiting <= 2);
    }
    let dead = await_event(&mut events, |event| match event.what {
        TreeEventKind::DeadLetters { count, reason } => Some((event.path.clone(), count, reason)),
        _ => None,
    });
    assert_eq!(dead.await, (path("a"), 1, DeadLetterReason::Overflow));
    tokio::time::sleep(ms(200)).await;
    assert_eq!(seen(&handle).await, [4, 5]);
    assert_eq!((handle.stats().dead_letters, handle.stats().refused), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn mailbox_limit_is_exact_when_actor_sends_to_itself() {
    let (_root, handle) = narrow(4, Overflow::Refuse).await;
    handle.cast(ProbeMessage::Cast(100..150)).unwrap();
    handle.cast(ProbeMessage::Do(Step::Sleep(ms(100)))).unwrap();
    settle().await;
    let taken = (0..10).filter(|&note| handle.cast(ProbeMessage::Note(note)).is_ok()).count();
    assert_eq!(taken, 4);
    tokio::time::sleep(ms(200)).await;
    let all = seen(&handle).await;
    assert_eq!(all.len(), 54);
    assert_eq!(handle.stats().accepted, 4 + 2 + 1);
}

#[tokio::test(start_paused = true)]
async fn direct_message_keeps_its_position_among_those_of_handle() {
    for incarnation in 0..2 {
        let (_root, handle) = narrow(512, Overflow::Refuse).await;
        if incarnation == 1 {
            restart_with(&handle, ProbeMessage::Do(Step::Panic)).await;
        }
        for note in 0..500 {
            handle.cast(ProbeMessage::Note(note)).unwrap();
        }
        handle.actor_ref().unwrap().cast(ProbeMessage::Note(9999)).unwrap();
        settle().await;
        let all = seen(&handle).await;
        let at = all.iter().position(|&note| note == 9999).unwrap();
        assert_eq!(at, 500);
    }
}

#[tokio::test(start_paused = true)]
async fn actor_handles_no_message_after_stop_in_handler() {
    for end in [
        ProbeMessage::Stop(None),
        ProbeMessage::Stop(Some("shutdown")),
        ProbeMessage::Do(Step::Fail),
    ] {
        let (_root, handle) = narrow(8, Overflow::Refuse).await;
        let before = handle.incarnation();
        handle.cast(end).unwrap();
        let call = handle.call(ProbeMessage::Seen).await;
        assert!(call.is_err(), "{call:?}");
        handle.wait_restarted(before).await.unwrap();
        assert_eq!(handle.stats().dead_letters, 1);
    }
}
