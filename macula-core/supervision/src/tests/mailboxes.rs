//! Length, order and accounting of mailboxes, and the references that survive restarts.

use std::time::Duration;

use proptest::prelude::{prop, proptest};
use ractor::{ActorRef, ActorStatus, OutputPort};
use tokio::time::sleep;

use crate::{HandleInternals as _, Mailbox, Overflow, WhileRestarting};

use super::ledger::{Entry, Ledger, STEP};
use super::{Msg, counter, start};

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn capacity_holds_when_actor_sends_same_variant_to_itself() {
    let ledger = Ledger::default();
    let mailbox = Mailbox::default().capacity(16).overflow(Overflow::Wait);
    let (spec, worker) = ledger.worker().mailbox(mailbox).split();
    let _root = start(spec).await;

    for sent in 1..=500 {
        worker.send(Entry::CountDown(1)).await.unwrap();
        let done = ledger.written().iter().filter(|number| **number == 1).count();
        assert!(sent - done <= 17, "{} jobs wait or run", sent - done);
    }
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    Cast,
    CastToRef,
    Fail,
    Drain,
    Yield,
    Wait,
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn check_accounting(mailbox: Mailbox, operations: &[Operation]) {
    let ledger = Ledger::default();
    let (spec, worker) = ledger.worker().mailbox(mailbox).intensity(1000, MINUTE).split();
    let root = start(spec).await;
    let mut events = root.events();

    let mut accepted = 0;
    for (number, operation) in (0..).zip(operations) {
        match (operation, worker.actor_ref()) {
            (Operation::Cast, _) => {
                accepted += u64::from(worker.cast(Entry::Write(number)).is_ok());
            }
            (Operation::CastToRef, Some(actor)) => {
                accepted += u64::from(actor.cast(Entry::Write(number)).is_ok());
            }
            (Operation::Fail, _) => accepted += u64::from(worker.cast(Entry::Fail).is_ok()),
            (Operation::Drain, Some(actor)) => drop(actor.drain()),
            (Operation::Wait, _) => sleep(STEP).await,
            _ => tokio::task::yield_now().await,
        }
    }
    sleep(MINUTE).await;
    assert_eq!(worker.stats().waiting, 0);
    root.stop().await;

    let events = std::iter::from_fn(|| events.try_recv().ok());
    let failures = events.filter(|event| matches!(&event.what, crate::TreeEventKind::Report(report) if report.reason.is_abnormal())).count();
    let mut written = ledger.written();
    let dead = worker.stats().dead_letters;
    assert_eq!((written.len() + failures) as u64 + dead, accepted);
    if mailbox.takes_back() {
        written.retain(|number| matches!(operations[*number as usize], Operation::Cast));
    } else {
        assert!(failures > 0 || dead == 0, "a drain has lost messages");
    }
    assert!(written.is_sorted(), "messages arrived out of order: {written:?}");
}

proptest! {
    #[test]
    fn each_accepted_message_is_handled_in_order_or_counted(
        capacity in 1_usize..6,
        overflow in prop::sample::select(vec![Overflow::Refuse, Overflow::Wait, Overflow::DropOldest]),
        absence in prop::sample::select(vec![WhileRestarting::FailFast, WhileRestarting::Stash(3)]),
        operations in prop::collection::vec(prop::sample::select({
            use Operation::{Cast, CastToRef, Drain, Fail, Wait, Yield};
            [[Cast, Cast, CastToRef, Yield, Wait].repeat(6), vec![Fail, Drain]].concat()
        }), 0..80),
    ) {
        check_accounting(Mailbox { capacity, overflow, absence, ..Mailbox::default() }, &operations);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn call_follows_earlier_messages_to_actor_ref_on_many_threads() {
    for absence in [WhileRestarting::FailFast, WhileRestarting::Stash(8)] {
        let mailbox = Mailbox::default().capacity(2).while_restarting(absence).timeout(MINUTE);
        let (spec, worker) = counter().mailbox(mailbox).split();
        let root = start(spec).await;
        let actor = worker.actor_ref().unwrap();

        let mut sum = 0;
        for count in 0..300 {
            (0..count).for_each(|_| assert!(actor.cast(Msg::Add(1)).is_ok()));
            sum += count;
            assert_eq!(worker.call(Msg::Get).await, Ok(sum));
        }
        root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn receipt_follows_own_handler_beside_messages_of_same_variant() {
    let ledger = Ledger::default();
    let (spec, worker) = ledger.worker().split();
    let _root = start(spec).await;
    worker.actor_ref().unwrap().cast(Entry::Write(1)).unwrap();
    assert!(worker.deliver(Entry::Write(2)).await.unwrap());
    assert_eq!(ledger.written(), [1, 2]);
    assert!(!worker.deliver(Entry::Fail).await.unwrap());
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "programs use ractor's groups")]
async fn stable_reference_reaches_each_incarnation_by_call_port_registry_and_group() {
    let name = "stable-ledger".to_owned();
    let (spec, worker) = Ledger::default().worker().split();
    let stable = worker.register(&name).unwrap();
    assert!(counter().split().1.register(&name).is_err());
    assert_eq!(worker.stable_ref(), worker.stable_ref());
    ractor::pg::join(name.clone(), vec![stable.get_cell()]);
    let port = OutputPort::default();
    port.subscribe(stable.clone(), |number| Some(Entry::Write(number)));

    stable.cast(Entry::Write(0)).unwrap();
    sleep(MINUTE).await;
    let root = start(spec).await;
    for (incarnation, expected) in [(1, 4), (2, 7)] {
        port.send(1);
        ActorRef::where_is(&name).unwrap().cast(Entry::Write(2)).unwrap();
        ractor::pg::get_members(&name)[0].send_message(Entry::Write(3)).unwrap();
        sleep(MINUTE).await;
        assert_eq!(ractor::call_t!(stable, Entry::Ask, 100).unwrap(), expected);

        stable.cast(Entry::Fail).unwrap();
        worker.wait_restarted(incarnation).await.unwrap();
    }

    root.stop().await;
    stable.wait(Some(MINUTE)).await.unwrap();
    assert_eq!(stable.get_status(), ActorStatus::Stopped);
    assert_eq!(ActorRef::<Entry>::where_is(&name), None);
}

#[tokio::test(start_paused = true)]
async fn stable_reference_loses_only_what_mailbox_is_told_to_drop() {
    let cases =
        [(Overflow::Refuse, 0..100), (Overflow::DropOldest, 96..100), (Overflow::Wait, 0..100)];
    for (overflow, expected) in cases {
        let ledger = Ledger::default();
        let (spec, worker) =
            ledger.worker().mailbox(Mailbox::default().capacity(4).overflow(overflow)).split();
        let root = start(spec).await;
        (0..100).for_each(|number| worker.stable_ref().cast(Entry::Write(number)).unwrap());
        root.stop().await;

        assert_eq!(worker.stats().dead_letters, 100 - expected.len() as u64);
        assert_eq!(ledger.written(), Vec::from_iter(expected), "{overflow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stop_finishes_long_backlog_of_stable_reference() {
    let mailbox = Mailbox::default().capacity(1).overflow(Overflow::Wait);
    let (spec, worker) = counter().mailbox(mailbox).split();
    let root = start(spec).await;
    (0..3000).for_each(|_| assert!(worker.stable_ref().cast(Msg::Add(1)).is_ok()));
    root.stop().await;
    assert_eq!((worker.stats().accepted, worker.stats().dead_letters), (3000, 0));
}

#[tokio::test(start_paused = true)]
async fn stable_reference_ends_when_kill_of_supervisor_removes_its_worker() {
    let (spec, rooms) = crate::Supervisor::dynamic("rooms", 1).unwrap().split();
    let _root = start(spec).await;
    let (spec, worker) = counter().split();
    rooms.start_child(spec).await.unwrap();
    let stable = worker.stable_ref();
    rooms.cell().unwrap().kill();
    stable.wait(Some(MINUTE)).await.unwrap();
}
