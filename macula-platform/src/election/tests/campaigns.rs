//! Campaigns on behalf of an actor.

use std::sync::Arc;

use macula_core::supervision::{Handle, Mailbox, RunningTree, Supervisor, TreeOptions, Worker};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::sleep;

use super::world::{NAME, Nodes, TTL, options};
use crate::election::{Event, FencingToken};
use crate::kv::tests::world::soon;

/// Records the token of each election, and `None` for each loss. A message without an event keeps the actor busy.
#[derive(Clone, Default)]
struct EventRecorder(Arc<Mutex<Vec<Option<FencingToken>>>>);

impl Actor for EventRecorder {
    type Msg = Option<Event>;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Self::Msg>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        event: Self::Msg,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match event {
            Some(Event::Elected(held)) => self.0.lock().push(Some(held.token())),
            Some(Event::Deposed { .. }) => self.0.lock().push(None),
            None => sleep(TTL * 2).await,
        }
        Ok(())
    }
}

/// Starts an actor whose mailbox is full for some time.
async fn busy_actor(recorder: EventRecorder) -> (RunningTree, Handle<Option<Event>>) {
    let worker = Worker::new("actor", move || (recorder.clone(), ())).unwrap();
    let (spec, actor) = worker.mailbox(Mailbox { capacity: 1, ..Mailbox::default() }).split();
    let root = Supervisor::new("root").unwrap().child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    while actor.cast(None).is_ok() {
        sleep(TTL / 100).await;
    }
    (root, actor)
}

#[tokio::test(start_paused = true)]
async fn actor_campaign_skips_leadership_that_was_not_delivered() {
    for restarts in [false, true] {
        let (mut nodes, recorder) = (Nodes::new(1, None).await, EventRecorder::default());
        let (elections, (_root, actor)) = (nodes.boot(11), busy_actor(recorder.clone()).await);
        let _campaign = elections.campaign_for(NAME, options(), actor.clone(), Some).unwrap();
        soon(|| !elections.leads().is_empty()).await;
        let missed = elections.leads().pop();
        if restarts {
            actor.actor_ref().unwrap().kill();
        } else {
            assert_eq!(elections.resign(NAME).await, Ok(missed));
        }
        soon(|| !recorder.0.lock().is_empty()).await;
        assert!(recorder.0.lock()[0] > missed, "restarts: {restarts}");
    }
}

#[tokio::test(start_paused = true)]
async fn actor_campaign_ends_with_its_actor() {
    let mut nodes = Nodes::new(1, None).await;
    let (elections, (root, actor)) = (nodes.boot(11), busy_actor(EventRecorder::default()).await);
    let _campaign = elections.campaign_for(NAME, options(), actor.clone(), Some).unwrap();
    soon(|| !elections.leads().is_empty()).await;
    root.kill();
    soon(|| elections.0.candidacies.lock().is_empty()).await;
    let _late = elections.campaign_for(NAME, options(), actor, Some).unwrap();
    soon(|| elections.0.candidacies.lock().is_empty()).await;
    let mut next = elections.campaign(NAME, options()).unwrap();
    assert!(matches!(next.next().await, Some(Event::Elected(_))));
    assert_eq!(next.name(), NAME);
}
