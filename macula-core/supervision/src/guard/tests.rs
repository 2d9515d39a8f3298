//! Reasons and links of an incarnation.

use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::Supervisor;
use crate::exit::ExitReason;
use crate::path::Path;
use crate::proto::KILL_GRACE;
use crate::test_log::TestLog;

use super::links::{LinkedActors, wait_for_end};
use super::{ExitGuard, LinkedExit, StopContext};

struct Idle;

impl Actor for Idle {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}

pub(super) async fn idle() -> ractor::ActorCell {
    Actor::spawn(None, Idle, ()).await.unwrap().0.get_cell()
}

pub(super) fn stop_context(linked_exit: Option<LinkedExit>) -> StopContext {
    let linked_exit = linked_exit.map(Box::new);
    StopContext { is_requested: false, normal_stops: Vec::new(), linked_exit, handles_exits: false }
}

#[tokio::test]
async fn stop_text_decides_reason_after_failure_of_linked_actor() {
    let linked = idle().await;
    let causes = vec![format!("linked actor {} failed", linked.get_id()), "no disk".to_owned()];
    for (text, expected) in [
        ("giving up", ExitReason::Error { message: "giving up".to_owned(), causes }),
        ("shutdown: lunch", ExitReason::shutdown_with("lunch")),
    ] {
        let context = stop_context(Some(LinkedExit::new(&linked, ExitReason::error("no disk"))));
        assert_eq!(context.exit_reason(&Path::root(), Some(text), None), expected);
    }
}

#[tokio::test]
async fn list_of_linked_actors_forgets_those_that_have_left() {
    let owner = idle().await;
    let mut linked = LinkedActors::default();
    for _ in 0..100 {
        let actor = idle().await;
        actor.link(owner.clone());
        linked.note_started(&owner, &actor);
        assert!(linked.actors.contains(&actor));
        assert!(linked.actors.len() <= 16, "{} actors are listed", linked.actors.len());
        actor.unlink(owner.clone());
    }
}

#[test]
fn incarnation_without_actor_ends_as_cancelled_after_any_stop() {
    let record = Supervisor::new("any").unwrap().split().0.launcher.record();
    let (sender, mut exit) = tokio::sync::oneshot::channel();
    let listener = Box::new(|reason, started| sender.send((reason, started)).unwrap());
    let guard = ExitGuard::new(Path::root(), 1, record, None, listener, None);
    guard.stop_actor();
    guard.drain_actor();
    guard.kill_actor(None);
    assert!(exit.try_recv().is_err());

    drop(guard);
    assert_eq!(exit.try_recv(), Ok((ExitReason::Cancelled, false)));
}

#[tokio::test(start_paused = true)]
async fn kill_by_number_ends_only_actor_with_guard() {
    let actor = idle().await;
    ExitGuard::kill(actor.get_id().pid());
    assert!(actor.wait(Some(KILL_GRACE)).await.is_err(), "an actor without a guard was killed");

    let record = Supervisor::new("any").unwrap().split().0.launcher.record();
    let guard = ExitGuard::new(Path::root(), 1, record, None, Box::new(|_, _| {}), None);
    guard.watch(actor.clone());
    ExitGuard::kill(actor.get_id().pid());
    actor.wait(Some(KILL_GRACE)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn linked_actor_that_outlives_its_owner_is_logged_and_killed() {
    let log = TestLog::install();
    let linked = idle().await;
    wait_for_end(&Path::root(), vec![linked.clone()]).await;

    let text = log.take();
    assert!(text.contains("killing a linked actor that outlives its owner"), "{text}");
    assert!(text.contains(&format!("{linked:?}")), "{text}");
    linked.wait(Some(KILL_GRACE)).await.unwrap();
}
