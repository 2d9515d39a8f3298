//! Behaviour of plain ractor on which the mailbox relies. If a test here fails, that version of ractor does not fit.

use futures_util::FutureExt as _;
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::sync::mpsc;

use crate::wake_up::{ActorWaker, WakeUpSources};

/// Actor that reports its callbacks. An event also starts a task that reports.
struct Reporter(mpsc::Sender<&'static str>);

impl Actor for Reporter {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(&self, _: ActorRef<()>, (): (), (): &mut ()) -> Result<(), ActorProcessingErr> {
        Ok(self.0.try_send("message")?)
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<()>,
        _: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let reports = self.0.clone();
        tokio::spawn(async move { reports.try_send("task") });
        Ok(self.0.try_send("event")?)
    }

    async fn post_stop(&self, myself: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        let is_refused = matches!(myself.stop_and_wait(None, None).now_or_never(), Some(Err(_)));
        Ok(self.0.try_send(if is_refused { "stop refused" } else { "stop accepted" })?)
    }
}

async fn reports_after(send: fn(&ActorRef<()>, &ActorWaker)) -> Vec<&'static str> {
    let (sender, mut reports) = mpsc::channel(8);
    let (actor, _task) = Actor::spawn(None, Reporter(sender), ()).await.unwrap();
    send(&actor, &WakeUpSources::start().await.unwrap().waker(actor.get_cell()));
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    std::iter::from_fn(|| reports.try_recv().ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn ractor_gives_event_to_monitor_before_notify_supervisor_returns() {
    assert_eq!(reports_after(|_, waker| waker.wake()).await, ["event", "task"]);
}

#[tokio::test(start_paused = true)]
async fn ractor_takes_event_first_and_next_message_in_same_poll() {
    let reports = reports_after(|actor, waker| {
        actor.cast(()).unwrap();
        waker.wake();
    });
    assert_eq!(reports.await, ["event", "message", "task"]);
}

#[tokio::test(start_paused = true)]
async fn ractor_takes_stop_before_event_and_refuses_second_stop() {
    let reports = reports_after(|actor, waker| {
        waker.wake();
        actor.stop(None);
    });
    assert_eq!(reports.await, ["stop refused"]);
}

#[tokio::test(start_paused = true)]
async fn ractor_accepts_stop_after_drain() {
    assert_eq!(reports_after(|actor, _| actor.drain().unwrap()).await, ["stop accepted"]);
}
