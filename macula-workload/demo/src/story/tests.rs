//! The story on few nodes, and the checks that make it fail.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use macula_core::path::Path;
use macula_terminal::output::capture::output_of;
use macula_terminal::term::{AnsiStyle, Color};
use macula_workload::Node;
use macula_workload::supervision::{Backoff, Worker};
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tokio::runtime::Builder;

use super::*;

fn narrator() -> Narrator {
    Narrator::new(false, AnsiStyle::new(Color::Never))
}

/// Runs a test before the first round, and returns the output. A single node runs in paused time.
fn with_story(nodes: usize, test: impl AsyncFnOnce(&mut Story)) -> String {
    let runtime =
        Builder::new_current_thread().enable_all().start_paused(nodes == 1).build().unwrap();
    // The handles of the story are dropped outside of `block_on`.
    let _context = runtime.enter();
    output_of(false, || {
        let cluster = runtime.block_on(DemoCluster::start(nodes)).unwrap();
        let lobby = runtime.block_on(Lobby::open(&cluster)).unwrap();
        let mut story = Story::new(cluster, lobby, narrator(), 1);
        runtime.block_on(test(&mut story));
        runtime.block_on(story.cluster.stop()).unwrap();
    })
}

#[test]
fn story_on_one_node_recovers_and_stops_no_node() {
    let runtime = macula_terminal::process::runtime().unwrap();
    let printed = output_of(false, || runtime.block_on(Story::play(narrator(), 1, 1)).unwrap());
    assert!(printed.contains("40 rounds with 8 faults"), "{printed}");
    assert!(printed.contains("everything recovered and no score was lost"), "{printed}");
    assert!(!printed.contains("this node is killed"), "{printed}");
}

#[test]
fn story_announces_each_matchmaker_once_also_if_it_has_moved_before_the_stop() {
    with_story(2, async |story| {
        // The first stop moves the matchmaker to the other node.
        story.lose_node().await.unwrap();
        let announced = std::mem::take(&mut story.tokens);
        assert_eq!(announced.len(), 1);

        for _ in 0..2 {
            story.lose_node().await.unwrap();
            assert!(story.tokens.first() >= announced.first(), "no matchmaker was announced");
            assert!(story.tokens.is_sorted_by(|earlier, later| earlier < later));
        }
    });
}

#[test]
fn story_fails_if_a_fault_lacks_its_premise_or_its_effect() {
    with_story(1, async |story| {
        story.lobby.local_rooms.truncate(1);
        let error = story.fault(1, DemoFault::RoomKilled).await.unwrap_err();
        assert_eq!(error.to_string(), "too few rooms");

        // The story expects exactly one restart.
        story.melt_down_tournament().await.unwrap();
        let error = story.melt_down_tournament().await.unwrap_err();
        assert_eq!(error.to_string(), "the supervisor of the tournament was not restarted");
    });
}

#[test]
fn story_reports_lost_events_and_counts_the_others() {
    let printed = with_story(1, async |story| {
        let (sender, events) = tokio::sync::broadcast::channel(1);
        story.cluster.member(DemoRole::Players).unwrap().events = Some(events);
        for incarnation in 1..=3 {
            let what = TreeEventKind::Life(LifecycleChange::Restarting { delay_ms: 0 });
            sender.send(Event { at_ms: 1, path: Path::root(), incarnation, what }).unwrap();
        }

        story.print_events().unwrap();
        assert_eq!(story.restarts, 1);
    });
    assert!(printed.contains("(2 events were dropped)"), "{printed}");
}

#[test]
fn story_is_healed_only_if_all_actors_restart_in_time() {
    with_story(1, async |story| {
        let node = story.cluster.node(DemoRole::Players).unwrap().clone();
        for (id, delay, heals) in [("soon", TIMEOUT / 2, true), ("late", TIMEOUT * 2, false)] {
            let job = Worker::task(id, pending::<Result<(), String>>).unwrap();
            node.spawn(job.backoff(Backoff::exponential(delay, delay))).await.unwrap();
            node.kill_actor(&format!("workload/{id}")).await.unwrap();
            while node.snapshot().await.is_healthy() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(story.heal().await, heals, "{id}");
        }
    });
}

/// Actor that responds with 7 to each request that has a port.
struct Responder;

impl Actor for Responder {
    type Msg = Option<RpcReplyPort<u32>>;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<Self::Msg>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<Self::Msg>,
        reply: Self::Msg,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        if let Some(reply) = reply {
            reply.send(7).unwrap();
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn local_call_is_repeated_after_a_lost_reply_but_not_after_the_end_of_the_actor() {
    let node = Node::start().await.unwrap();
    let responder =
        node.spawn(Worker::new("responder", || (Responder, ())).unwrap()).await.unwrap();

    // The first request drops its port.
    let is_repeated = Cell::new(false);
    let request = |reply: RpcReplyPort<u32>| is_repeated.replace(true).then_some(reply);
    assert_eq!(call_local(&responder, request).await.unwrap(), 7);

    node.shutdown().await.unwrap();
    let error = call_local(&responder, Some).await.unwrap_err();
    assert!(
        matches!(error.downcast_ref::<ActorCallError>(), Some(ActorCallError::Unavailable(_))),
        "{error}"
    );
}
