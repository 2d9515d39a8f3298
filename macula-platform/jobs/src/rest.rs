//! Rest of an idle worker: it follows its queue, and sends no pulls or declarations meanwhile.
//!
//! A rest lasts only while the follower's reply says that no job can start. Any other reply, and any error, ends the rest, and
//! the worker pulls again. So a rest loses no wake-up that a follower would not lose.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::InputQueue;
use macula_core::network::BoxedFuture;
use macula_platform_entity::{EncodedFollower, EntityAddress, EntityMessage, EntityRuntime};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until};

use crate::proto::{DECLARE_INTERVAL, Input, QueueActivity};
use crate::rows::{decode, encode};
use crate::wire::{IDLE_QUEUE_REQUEST, IdleReply, QueueDeclaration, Request, TIMEOUT};

/// Time from the first declaration to the first try to rest. Many workers may start together, and must not all pull.
const START_DELAY: Duration = Duration::from_secs(1);

/// Time between later tries. Meanwhile the worker has a waiting pull, which gets a job without a further round trip.
const REST_DELAY: Duration = Duration::from_secs(5);

/// Longest time between two declarations with a schedule, because the clock of the owner may be set.
const TICK_WAIT_MAX: Duration = Duration::from_secs(600);

/// Difference between the two clocks of this node from which the wall clock counts as set.
const CLOCK_STEP_MIN: Duration = Duration::from_millis(50);

/// State of the rest of one incarnation of a worker.
#[derive(Default)]
pub(crate) struct WorkerRest {
    /// True while the queue needs no repetition of the declaration.
    is_settled: watch::Sender<bool>,
    /// The last declaration, unless it has failed.
    accepted: Mutex<Option<AcceptedDeclaration>>,
    has_declared: Notify,
}

#[derive(Clone, Copy)]
struct AcceptedDeclaration {
    at: Instant,
    /// Wall clock at that time.
    since_epoch: Duration,
    /// Time from then to the next tick; `None` without a schedule.
    tick_delay: Option<Duration>,
}

impl WorkerRest {
    /// Tells a worker when each rest begins and ends, until the future is dropped.
    pub(crate) async fn follow(
        self: Arc<Self>,
        entities: EntityRuntime,
        queue: EntityAddress,
        declaration: Option<QueueDeclaration>,
        worker: InputQueue<Input>,
    ) {
        let has_schedules = declaration.as_ref().is_some_and(|own| !own.schedules.is_empty());
        let message = idle_request(declaration);
        // The end of a rest causes a pull, which must not come before the first declaration.
        self.has_declared.notified().await;
        sleep(START_DELAY).await;

        loop {
            let mut follower = EncodedFollower::new(&entities, queue.clone(), &message);
            let reply = follower.next_reply(TIMEOUT).await.unwrap_or_default();
            let idle = decode::<Option<IdleReply>>("the reply", &reply).ok().flatten();
            if let Some(idle) = idle {
                if has_schedules {
                    // The last reply lacks the ticks of schedules for which another node had other times.
                    *self.accepted.lock() = None;
                }
                self.is_settled.send_replace(idle.is_settled);
                worker.push_unbounded(Input::Queue(QueueActivity::Idle));

                drop(follower.next_reply(TIMEOUT).await);
                self.is_settled.send_replace(false);
                worker.push_unbounded(Input::Queue(QueueActivity::Busy));
            }

            drop(follower);
            sleep(REST_DELAY).await;
        }
    }

    /// Sends a declaration as soon as it can have an effect.
    pub(crate) async fn declare(self: Arc<Self>, send: BoxedFuture<'static, Input>) -> Input {
        let last = self.accepted.lock().take();
        if let Some(last) = last {
            match last.tick_delay {
                Some(delay) => self.until_tick(last, delay).await,
                None => self.until_unsettled().await,
            }
        }

        let input = send.await;
        if let Input::Declared(Some(reply)) = input {
            *self.accepted.lock() = Some(AcceptedDeclaration {
                at: TokioClock.now(),
                since_epoch: TokioClock.since_epoch(),
                tick_delay: reply.tick_delay,
            });
            self.has_declared.notify_one();
        }
        input
    }

    async fn until_unsettled(&self) {
        let mut changes = self.is_settled.subscribe();
        let mut due_at = TokioClock.now();
        if !self.is_settled() {
            return;
        }
        drop(changes.wait_for(|is_settled| !is_settled).await);

        // The declarations keep their times, so that they do not compete with the pulls for the job that has ended the rest.
        let now = TokioClock.now();
        while due_at < now {
            due_at += DECLARE_INTERVAL;
        }
        sleep_until(due_at.into()).await;
    }

    /// Waits for a tick, for the end of the rest, or for a step of the wall clock, which no event announces.
    async fn until_tick(&self, last: AcceptedDeclaration, delay: Duration) {
        while self.is_settled() {
            let elapsed = TokioClock.now() - last.at;
            let left = delay.min(TICK_WAIT_MAX).saturating_sub(elapsed);
            let step = TokioClock.since_epoch().abs_diff(last.since_epoch + elapsed);
            if left.is_zero() || step >= CLOCK_STEP_MIN {
                return;
            }
            sleep(left.min(DECLARE_INTERVAL)).await;
        }
    }

    fn is_settled(&self) -> bool {
        *self.is_settled.borrow()
    }
}

pub(crate) fn idle_request(mut declaration: Option<QueueDeclaration>) -> EntityMessage {
    // The owner compares only the names and times of schedules.
    for schedule in declaration.iter_mut().flat_map(|own| &mut own.schedules) {
        schedule.body = Bytes::new();
    }
    EntityMessage { name: IDLE_QUEUE_REQUEST.to_owned(), body: encode(&Request::Idle(declaration)) }
}
