//! A task with a reservation looks like a child, and starts one when its supervisor has to decide.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{sleep, timeout};

use super::PathReservation;
use crate::clock::{Clock as _, TokioClock};
use crate::overrides::{Override, Overrides};
use crate::path::{ChildId, Path};
use crate::proto::LifecycleChange;
use crate::{
    AdminError, ChildState, ExitReason, RunningTree, Supervisor, SupervisorHandle, TreeEventKind,
    TreeOptions, Worker, current_path,
};

const SECOND: Duration = Duration::from_secs(1);

async fn start() -> (RunningTree, SupervisorHandle) {
    let (spec, rooms) = Supervisor::dynamic("rooms", 8).unwrap().split();
    let root = Supervisor::new("root").unwrap().child(spec);
    (root.start(TreeOptions::default()).await.unwrap(), rooms)
}

fn reserve(rooms: &SupervisorHandle, id: &str) -> Result<PathReservation, AdminError> {
    rooms.reserve_path(ChildId::new(id).unwrap())
}

async fn start_child(rooms: &SupervisorHandle, id: &str, reservation: &PathReservation) {
    rooms.start_child(Worker::task(id, pending::<std::io::Result<()>>).unwrap()).await.unwrap();
    reservation.note_child();
}

#[tokio::test(start_paused = true)]
async fn reservation_gives_one_task_the_path_of_a_child_and_delays_the_end_of_its_supervisor() {
    for is_killed in [false, true] {
        let (tree, rooms) = start().await;
        drop(reserve(&rooms, "blue").unwrap());
        let reservation = reserve(&rooms, "blue").unwrap();
        assert!(matches!(reserve(&rooms, "blue"), Err(AdminError::AlreadyStarted(_))));

        let path = reservation.run(pin!(async { current_path() })).await;
        assert_eq!(path.unwrap().unwrap().as_str(), "rooms/blue");
        let panic = reservation.run(pin!(async { panic!("asked to") })).await;
        assert!(matches!(panic, Err(ExitReason::Panic { .. })), "{panic:?}");
        assert_eq!(current_path(), None);

        if is_killed {
            tree.handle().kill_child("rooms").await.unwrap();
        } else {
            rooms.stop();
        }
        assert_eq!(reservation.run(pending::<()>()).await, Err(ExitReason::Shutdown));
        reserve(&rooms, "red").unwrap_err();

        let mut ended = pin!(rooms.ended());
        let early = timeout(SECOND, &mut ended).await;
        assert!(early.is_err(), "the supervisor has ended before the reservation");
        drop(reservation);
        ended.await;
        tree.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn task_is_listed_and_measured_as_a_child_and_need_not_start_one() {
    let (tree, rooms) = start().await;
    let path = Path::parse("rooms/red").unwrap();
    let red = reserve(&rooms, "red").unwrap();
    let _blue = reserve(&rooms, "blue").unwrap();
    red.note_busy(TokioClock.now());
    sleep(SECOND).await;

    let children = rooms.which_children().await.unwrap();
    let ids: Vec<_> = children.iter().map(|child| child.id.as_str()).collect();
    assert_eq!(ids, ["red", "blue"]);
    assert_eq!(rooms.count_children().await.unwrap().active, 2);
    assert_eq!(rooms.which_child(children[1].key).await.unwrap().id.as_str(), "blue");

    let node = tree.snapshot().await.find(&path).cloned().unwrap();
    assert_eq!((node.state, node.incarnation, node.up_ms), (ChildState::Running, 1, Some(1_000)));
    assert!(tree.observer().policy(&path).is_some());

    let load = tree.actor_loads(Duration::ZERO).await[&path];
    assert_eq!((load.messages, load.busy_ms), (1, Some(1_000)));
    red.note_idle();
    assert_eq!(tree.actor_loads(Duration::ZERO).await[&path].busy_ms, None);
    assert_eq!(red.child_requested().now_or_never(), None);

    drop(red);
    assert_eq!(tree.snapshot().await.find(&path), None);
}

#[tokio::test(start_paused = true)]
async fn task_and_its_child_have_one_start_and_one_stop() {
    for has_child in [false, true] {
        let (tree, rooms) = start().await;
        let mut events = tree.events();
        let reservation = reserve(&rooms, "red").unwrap();
        if has_child {
            let key = rooms.which_child("red").await.unwrap().key;
            start_child(&rooms, "red", &reservation).await;
            assert_eq!(rooms.which_children().await.unwrap().len(), 1);
            rooms.terminate_child(key).await.unwrap();
        }
        drop(reservation);

        let changes: Vec<_> =
            std::iter::from_fn(|| events.try_recv().ok()).map(|event| event.what).collect();
        assert!(
            matches!(
                changes[..],
                [
                    TreeEventKind::Life(LifecycleChange::Started),
                    TreeEventKind::Life(LifecycleChange::Stopped { .. })
                ]
            ),
            "{changes:?}"
        );
    }
}

/// A task that blocks its thread is like one that does not look at the request for its child.
#[tokio::test(start_paused = true)]
async fn kill_of_a_stuck_task_takes_effect_once_its_child_runs() {
    let (_tree, rooms) = start().await;
    let reservation = reserve(&rooms, "red").unwrap();

    let refusal = rooms.terminate_child("red").await.unwrap_err();
    assert!(matches!(refusal, AdminError::Refused(_)), "{refusal:?}");
    assert_eq!(rooms.kill_child("red").await, Ok(1));
    assert_eq!(rooms.which_child("red").await.unwrap().incarnation, 1);

    start_child(&rooms, "red", &reservation).await;
    sleep(SECOND).await;
    let child = rooms.which_child("red").await.unwrap();
    assert_eq!((child.incarnation, child.last_exit.as_deref()), (2, Some(&ExitReason::Killed)));
}

#[tokio::test(start_paused = true)]
async fn task_with_a_liveness_bound_has_to_start_its_child_at_once() {
    let (tree, rooms) = start().await;
    let mut overrides = Overrides::default();
    let bound = Override { liveness: Some(Some(SECOND)), ..Override::default() };
    overrides.set(Path::parse("rooms/red").unwrap(), bound);
    tree.observer().set_overrides(overrides).unwrap();

    let is_requested = |id| reserve(&rooms, id).unwrap().child_requested().now_or_never().is_some();
    assert_eq!(["red", "blue"].map(is_requested), [true, false]);
}
