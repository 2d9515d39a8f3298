//! Actors that are started by their first request.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::actor::{ActorContext, OnDemand, OnDemandHandle, Responder, Result};
use crate::{
    ActorCallError, Availability, Backoff, ExitReason, Mailbox, RunningTree, Supervisor,
    WhileRestarting, actor,
};

use super::{Journal, JournalNote, MINUTE, SECOND, STEP, STOPPED, Written, start};

async fn journals(actors_max: usize) -> (RunningTree, OnDemandHandle<Journal>, Written) {
    let written = Written::default();
    let shared = written.clone();
    let journals =
        OnDemand::new("journals", actors_max, move |_| Journal::unnamed_worker(shared.clone()))
            .unwrap();
    let (spec, journals) = journals.idle_timeout(MINUTE).split();
    (start(spec).await, journals, written)
}

async fn running(journals: &OnDemandHandle<Journal>) -> Vec<String> {
    let children = journals.supervisor().which_children().await.unwrap();
    children.iter().map(|child| child.id.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_start_one_actor_for_each_key() {
    let (_tree, journals, _) = journals(10).await;
    let note = |key| journals.get(key).unwrap().note(0);
    assert_eq!(tokio::join!(biased; note("a"), note("b"), note("a")), (Ok(1), Ok(1), Ok(2)));
    assert_eq!(running(&journals).await, ["a", "b"]);
    assert!(journals.get("a/b").is_err());
}

#[tokio::test(start_paused = true)]
async fn idle_actor_stops_frees_its_key_and_starts_again() {
    let (_tree, journals, written) = journals(10).await;
    let kept = journals.get("kept").unwrap();
    kept.run(Box::new(|cx| cx.remind_every("tick", SECOND * 25, || JournalNote { number: 1 })))
        .await
        .unwrap();
    journals.get("dropped").unwrap().set_open(true).await.unwrap();

    sleep(MINUTE + SECOND).await;
    assert_eq!(written.get(), [1, 1, STOPPED, STOPPED]);
    assert_eq!((running(&journals).await.len(), journals.known_keys()), (0, 1));
    assert_eq!((kept.note(2).await, kept.incarnation()), (Ok(1), 2));
}

#[tokio::test(start_paused = true)]
async fn requests_and_piped_futures_keep_actor_running() {
    let (_tree, journals, written) = journals(10).await;
    let piping = |cx: &ActorContext<Journal>| {
        drop(cx.pipe(sleep(MINUTE * 3), |()| JournalNote { number: 9 }));
    };
    journals.get("piping").unwrap().run(Box::new(piping)).await.unwrap();
    for count in 1..=6 {
        assert_eq!(journals.get("asked").unwrap().note(0).await, Ok(count));
        sleep(MINUTE / 2 + STEP).await;
    }
    assert!(written.get().contains(&9));
}

#[tokio::test(start_paused = true)]
async fn request_at_any_moment_of_idle_stop_is_handled() {
    let (_tree, journals, written) = journals(10).await;
    let journal = journals.get("a").unwrap();
    for offset_ms in 0..20 {
        journal.note(offset_ms).cast().unwrap();
        sleep(MINUTE - STEP / 2 + Duration::from_millis(offset_ms.into())).await;
    }

    let numbers: Vec<_> = written.get().into_iter().filter(|number| *number != STOPPED).collect();
    assert_eq!(numbers, Vec::from_iter(0..20));
    assert!(journal.incarnation() > 10);
}

#[tokio::test(start_paused = true)]
async fn handle_survives_crash_stop_and_restart_of_supervisor() {
    let (tree, journals, _) = journals(10).await;
    let journal = journals.get("a").unwrap();
    journal.note(0).await.unwrap();
    journal.kill_actor().await;
    assert_eq!(journal.note(0).await, Ok(1));

    journals.supervisor().terminate_child("a").await.unwrap();
    assert_eq!(journal.note(0).await, Ok(1));

    tree.handle().kill_child("journals").await.unwrap();
    sleep(SECOND * 5).await;
    assert_eq!(journal.note(0).await, Ok(1));

    tree.stop().await;
    assert_eq!(journal.note(0).await, Err(ActorCallError::Unavailable(Availability::Down)));
    assert!(journals.get("b").unwrap().note(0).cast().is_err());
}

struct Room;

#[actor(crate = crate)]
impl Room {
    #[start]
    async fn load(cx: &ActorContext<Self>) -> Result<Self> {
        sleep(STEP).await;
        if cx.id() == "broken" { Err("no such file".into()) } else { Ok(Self) }
    }

    async fn enter(&self) {}
}

#[tokio::test(start_paused = true)]
async fn caller_learns_why_actor_has_not_started() {
    let (spec, rooms) = OnDemand::new("rooms", 1, |_| Room::unnamed_worker()).unwrap().split();
    let _tree = start(spec).await;
    let broken = rooms.get("broken").unwrap();
    for _ in 0..2 {
        assert_eq!(broken.enter().await, Err(ActorCallError::StartFailed));
    }
    assert_eq!(broken.mailbox_stats().dead_letters, 2);

    assert_eq!(rooms.get("a").unwrap().enter().await, Ok(()));
    assert_eq!(rooms.get("b").unwrap().enter().await, Err(ActorCallError::ChildrenMax(1)));
}

#[tokio::test(start_paused = true)]
async fn unused_key_has_no_actor_to_wait_for() {
    let (_tree, journals, _) = journals(10).await;
    assert_eq!(timeout(MINUTE, journals.get("a").unwrap().kill_actor()).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn requests_for_retiring_actor_are_counted_when_tree_stops() {
    let (tree, journals, _) = journals(10).await;
    let journal = journals.get("a").unwrap();
    journal.note(0).await.unwrap();
    sleep(MINUTE + STEP / 2).await;

    let (call, _) = tokio::join!(biased; journal.note(1).into_future(), tree.stop());
    assert_eq!(call, Err(ActorCallError::Unavailable(Availability::Down)));
    assert_eq!(journal.mailbox_stats().dead_letters, 1);
}

#[tokio::test(start_paused = true)]
async fn sender_that_waits_for_restarts_waits_for_that_of_supervisor() {
    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Wait(SECOND * 3));
    let make = move |_: &str| Journal::unnamed_worker(Written::default()).mailbox(mailbox);
    let (spec, journals) = OnDemand::new("journals", 10, make).unwrap().split();
    let outer = Supervisor::new("outer").unwrap().child(spec);
    let tree = start(outer.backoff(Backoff::exponential(SECOND, SECOND))).await;

    tree.handle().kill_child("outer").await.unwrap();
    sleep(STEP).await;
    assert_eq!(journals.get("a").unwrap().note(0).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn request_that_retiring_actor_leaves_does_not_start_it_again() {
    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(10));
    let make = move |_: &str| Journal::unnamed_worker(Written::default()).mailbox(mailbox);
    let (spec, journals) = OnDemand::new("journals", 10, make).unwrap().split();
    let _tree = start(spec).await;

    let journal = journals.get("a").unwrap();
    journal.write_when_open(1).cast().unwrap();
    journal.run(Box::new(ActorContext::stop)).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!((journal.incarnation(), journal.mailbox_stats().dead_letters), (1, 1));
}

/// Actor that replies late, and whose stop fails.
#[derive(Default)]
struct Auction(Vec<Responder<u32>>);

#[actor(crate = crate)]
impl Auction {
    async fn winner(&mut self, bidder: Responder<u32>, cx: &ActorContext<Self>) {
        self.0.push(bidder);
        cx.remind("close", SECOND * 3, AuctionClose);
    }

    async fn close(&mut self) {
        self.0.drain(..).for_each(|bidder| bidder.send(7));
    }

    #[stop]
    async fn save(&self) -> Result<()> {
        Err("the database is down".into())
    }
}

#[tokio::test(start_paused = true)]
async fn owed_reply_keeps_actor_running_and_failed_idle_stop_frees_its_place() {
    let auctions = OnDemand::new("auctions", 1, |_| Auction::unnamed_worker()).unwrap();
    let (spec, auctions) = auctions.idle_timeout(SECOND).split();
    let _tree = start(spec).await;
    let first = auctions.get("first").unwrap();
    assert_eq!(first.winner().await, Ok(7));

    sleep(MINUTE).await;
    assert!(first.wait_exit(1).await.is_some_and(|reason| reason.is_abnormal()));
    assert_eq!(first.incarnation(), 1);
    assert_eq!(auctions.get("second").unwrap().winner().await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn stop_during_start_cancels_it() {
    let (spec, rooms) = OnDemand::new("rooms", 1, |_| Room::unnamed_worker()).unwrap().split();
    let tree = start(spec).await;
    rooms.get("a").unwrap().enter().cast().unwrap();
    sleep(STEP / 2).await;
    assert_eq!(timeout(MINUTE, tree.stop()).await, Ok(ExitReason::Shutdown));
}
