//! Campaigns on behalf of an actor.

use std::sync::Arc;

use macula_core::supervision::{Handle, Mailbox, RunningTree, Supervisor, TreeOptions, Worker};
use macula_platform_raft::harness::until;
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::sleep;

use super::world::{NAME, Nodes, TTL, options};
use crate::election::{Event, FencingToken};

/// Events with the incarnation of their receiver: a token, or `None` for the end of a leadership.
pub(crate) type EventLog = Arc<Mutex<Vec<(u64, Option<FencingToken>)>>>;

/// Actor that records its elections and depositions.
pub(crate) struct EventRecorder {
    pub(crate) events: EventLog,
    pub(crate) incarnation: u64,
}

pub(crate) enum RecorderMsg {
    Event(Event),
    Sleep,
    Crash,
}

impl Actor for EventRecorder {
    type Msg = RecorderMsg;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Self::Msg>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        message: Self::Msg,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let token = match message {
            RecorderMsg::Event(Event::Elected(leadership)) => Some(leadership.check().unwrap()),
            RecorderMsg::Event(Event::Deposed { .. }) => None,
            RecorderMsg::Sleep => {
                sleep(TTL * 2).await;
                return Ok(());
            }
            RecorderMsg::Crash => return Err("crash on request".into()),
        };
        self.events.lock().push((self.incarnation, token));
        Ok(())
    }
}

/// Starts an actor whose mailbox is full for some time.
async fn busy_actor(events: EventLog) -> (RunningTree, Handle<RecorderMsg>) {
    let recorder = move || (EventRecorder { events: Arc::clone(&events), incarnation: 0 }, ());
    let worker = Worker::new("actor", recorder).unwrap();
    let (spec, actor) = worker.mailbox(Mailbox { capacity: 1, ..Mailbox::default() }).split();
    let root = Supervisor::new("root").unwrap().child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    while actor.cast(RecorderMsg::Sleep).is_ok() {
        sleep(TTL / 100).await;
    }
    (root, actor)
}

#[tokio::test(start_paused = true)]
async fn actor_campaign_skips_leadership_that_was_not_delivered() {
    for restarts in [false, true] {
        let (mut nodes, events) = (Nodes::new(1, None).await, EventLog::default());
        let (elections, (_root, actor)) = (nodes.boot(11), busy_actor(Arc::clone(&events)).await);
        let _campaign =
            elections.campaign_for(NAME, options(), actor.clone(), RecorderMsg::Event).unwrap();
        until(|| !elections.leads().is_empty()).await;
        let missed = elections.leads().pop();
        if restarts {
            actor.actor_ref().unwrap().kill();
        } else {
            assert_eq!(elections.resign(NAME).await, Ok(missed));
        }
        until(|| !events.lock().is_empty()).await;
        assert!(events.lock()[0].1 > missed, "restarts: {restarts}");
    }
}

#[tokio::test(start_paused = true)]
async fn actor_campaign_ends_with_its_actor() {
    let mut nodes = Nodes::new(1, None).await;
    let (elections, (root, actor)) = (nodes.boot(11), busy_actor(EventLog::default()).await);
    let _campaign =
        elections.campaign_for(NAME, options(), actor.clone(), RecorderMsg::Event).unwrap();
    until(|| !elections.leads().is_empty()).await;
    root.kill();
    until(|| elections.0.candidacies.lock().is_empty()).await;
    let _late = elections.campaign_for(NAME, options(), actor, RecorderMsg::Event).unwrap();
    until(|| elections.0.candidacies.lock().is_empty()).await;
    let mut next = elections.campaign(NAME, options()).unwrap();
    assert!(matches!(next.next().await, Some(Event::Elected(_))));
    assert_eq!(next.name(), NAME);
}

#[tokio::test(start_paused = true)]
async fn actor_campaign_pauses_while_its_actor_is_down() {
    let (mut nodes, events) = (Nodes::new(1, None).await, EventLog::default());
    let (elections, (root, actor)) = (nodes.boot(11), busy_actor(Arc::clone(&events)).await);
    let _campaign = elections.campaign_for(NAME, options(), actor, RecorderMsg::Event).unwrap();
    root.handle().terminate_child("actor").await.unwrap();
    until(|| elections.0.candidacies.lock().is_empty()).await;

    events.lock().clear();
    root.handle().restart_child("actor").await.unwrap();
    until(|| events.lock().iter().any(|(_, token)| token.is_some())).await;
}
