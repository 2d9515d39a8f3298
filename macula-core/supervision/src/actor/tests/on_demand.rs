//! Actors that are started by their first request.

use std::time::Duration;

use tokio::time::sleep;

use crate::actor::{ActorContext, OnDemand, OnDemandHandle, Result};
use crate::{ActorCallError, Availability, RunningTree, actor};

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
        drop(cx.pipe(sleep(MINUTE * 3), |()| JournalNote { number: 9 }))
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
