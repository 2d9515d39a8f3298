//! Capacity that a reader frees while the actor starts, and the progress of replays.

use std::sync::Arc;

use macula_core::driver::InputQueue;
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_infra_discovery::dht::simulated::node_id;
use macula_infra_peers::actor_inbox::ActorSender;

use super::{Config, REPLAYED_MAX, SubId, SubscribeOptions, SubscriberState, Ticket};
use crate::proto::api::Output;
use crate::proto::ids::{FlowId, PublisherIncarnation};
use crate::proto::subscribers::{MessageOrigin, Subscribers};

/// The actor ignores freed capacity of a subscription that it does not know yet.
#[tokio::test(start_paused = true)]
async fn subscriber_frees_no_capacity_while_it_registers_with_new_actor() {
    let (node, pubsub) = crate::tests::start().await;
    let subscription = pubsub.receive("news").subscribe().unwrap();
    let state = pubsub.0.subscribers.lock().values().next().cloned().unwrap();
    let (actor, inbox) = (ActorSender::default(), InputQueue::new(1));
    let (_attached, watched) = (actor.attach(&inbox), Arc::clone(&state));
    let blocked = actor.block_until(move || watched.queue.is_locked());
    state.register(&actor);
    assert!(blocked.join().unwrap(), "a reader can free capacity before the actor has the request");
    assert_eq!(inbox.len(), 1);
    drop(subscription);
    node.root.stop().await;
}

#[test]
fn subscriber_forgets_replay_progress_at_limit_and_of_gone_publisher() {
    let (options, config) = (SubscribeOptions::default(), Config::default());
    let state =
        SubscriberState::new(SubId(1), "news".parse().unwrap(), &options, "news".into(), &config);
    let mut entropy = SeededRng::from_seed(1);
    let mut nodes: Vec<NodeId> = (0..=REPLAYED_MAX).map(|_| node_id(&mut entropy)).collect();
    nodes.sort_unstable();
    // Only the table of subscriptions creates a progress value.
    let mut table = Subscribers::new(Ticket(1));
    table.add(state.id, state.spec.lock().clone());
    let (incarnation, flow) = (PublisherIncarnation { node: 1, actor: 1 }, FlowId::of_low_bits(0));
    table.end_replay(MessageOrigin { publisher: nodes[0], incarnation, flow }, state.id);
    let progress = std::iter::from_fn(|| table.poll_output()).find_map(|output| match output {
        Output::Replayed { replayed, .. } => replayed,
        _ => None,
    });
    let remembered = || state.spec.lock().replayed.keys().copied().collect::<Vec<_>>();
    for node in &nodes {
        state.set_replayed(*node, progress);
    }
    assert_eq!(remembered(), &nodes[1..]);
    state.set_replayed(nodes[1], None);
    assert_eq!(remembered(), &nodes[2..]);
}
