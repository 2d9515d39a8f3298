//! The shell in virtual time, around a toy machine.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::{Effects, InputQueue, MachineActor, MachineParts, Wake};
use crate::clock::{Clock, TokioClock};
use crate::machine::Machine;

/// Input of the test machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tell {
    Note(u32),
    /// Sets the deadline, in milliseconds from now.
    Wake(u64),
    /// Clears the deadline.
    Hush,
    /// Emits three more notes, one after the other, and finishes.
    End,
}

/// Output of the test machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Said {
    Note(u32),
    Woken(u64),
    Next(u32),
    Finished,
}

#[derive(Debug)]
struct Toy {
    born: Instant,
    due: Option<Instant>,
    said: VecDeque<Said>,
}

impl Machine for Toy {
    type Input = Tell;
    type Output = Said;

    fn handle(&mut self, now: Instant, input: Tell) {
        match input {
            Tell::Note(3) => self.said.push_back(Said::Finished),
            Tell::Note(note) if note >= 1000 => self.said.push_back(Said::Note(note)),
            Tell::Note(note) => self.said.push_back(Said::Next(note + 1)),
            Tell::Wake(after) => self.due = Some(now + Duration::from_millis(after)),
            Tell::Hush => self.due = None,
            Tell::End => self.said.push_back(Said::Next(1)),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.due.is_some_and(|due| due <= now) {
            self.due = None;
            let after = u64::try_from((now - self.born).as_millis()).unwrap();
            self.said.push_back(Said::Woken(after));
        }
    }

    fn poll_output(&mut self) -> Option<Said> {
        self.said.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((self.due?, "wake"))
    }
}

type Heard = Arc<Mutex<Vec<Said>>>;

struct Ears {
    heard: Heard,
    finished: bool,
}

impl Effects<Toy> for Ears {
    fn apply(&mut self, _now: Instant, output: Said, inbox: &InputQueue<Tell>) {
        self.heard.lock().push(output);
        match output {
            Said::Next(note) => inbox.push_unbounded(Tell::Note(note)),
            Said::Finished => self.finished = true,
            Said::Note(_) | Said::Woken(_) => {}
        }
    }

    fn shutdown_input(&mut self) -> Option<Tell> {
        Some(Tell::End)
    }

    fn finished(&self) -> bool {
        self.finished
    }
}

struct Stage {
    actor: ActorRef<Wake>,
    task: tokio::task::JoinHandle<()>,
    inbox: InputQueue<Tell>,
    heard: Heard,
}

async fn stage(len_max: usize, first: &[Tell]) -> Stage {
    let toy = Toy { born: TokioClock.now(), due: None, said: VecDeque::new() };
    staged(toy, len_max, first).await
}

async fn staged(toy: Toy, len_max: usize, first: &[Tell]) -> Stage {
    let (inbox, heard) = (InputQueue::new(len_max), Heard::default());
    for &input in first {
        inbox.push_unbounded(input);
    }
    let ears = Ears { heard: Arc::clone(&heard), finished: false };
    let driver = MachineParts::new(toy, ears, TokioClock, inbox.clone());
    let (actor, task) = Actor::spawn(None, MachineActor::default(), driver).await.unwrap();
    Stage { actor, task, inbox, heard }
}

async fn pass(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

#[tokio::test(start_paused = true)]
async fn machine_actor_handles_inputs_in_order_including_those_queued_before_start() {
    let stage = stage(8, &[Tell::Note(1000), Tell::Note(1001)]).await;
    stage.inbox.push_unbounded(Tell::Note(1002));
    stage.inbox.try_push(Tell::Note(1003)).unwrap();
    pass(1).await;
    let heard: Vec<Said> = (1000..1004).map(Said::Note).collect();
    assert_eq!(*stage.heard.lock(), heard);
    assert!(stage.inbox.is_empty());
}

#[tokio::test(start_paused = true)]
async fn machine_actor_runs_initial_outputs_and_deadline_without_input() {
    let born = TokioClock.now();
    let due = Some(born + Duration::from_millis(5));
    let toy = Toy { born, due, said: VecDeque::from([Said::Note(7)]) };
    let stage = staged(toy, 8, &[]).await;
    pass(1).await;
    assert_eq!(*stage.heard.lock(), [Said::Note(7)]);
    pass(10).await;
    assert_eq!(*stage.heard.lock(), [Said::Note(7), Said::Woken(5)]);
}

#[tokio::test(start_paused = true)]
async fn machine_actor_continues_after_a_full_batch_of_inputs() {
    let stage = stage(8, &[]).await;
    for note in 1000..3000 {
        stage.inbox.push_unbounded(Tell::Note(note));
    }
    pass(1).await;
    assert_eq!(stage.heard.lock().len(), 2000);
}

/// Counts its bells and answers none.
struct Deaf;

impl Actor for Deaf {
    type Msg = Wake;
    type State = Arc<AtomicUsize>;
    type Arguments = Arc<AtomicUsize>;

    async fn pre_start(
        &self,
        _myself: ActorRef<Wake>,
        bells: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(bells)
    }

    async fn handle(
        &self,
        _myself: ActorRef<Wake>,
        _wake: Wake,
        bells: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        bells.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn input_queue_wakes_actor_once_for_many_inputs() {
    let bells = Arc::new(AtomicUsize::new(0));
    let (actor, _task) = Actor::spawn(None, Deaf, Arc::clone(&bells)).await.unwrap();
    let inbox = InputQueue::new(8);
    inbox.push_unbounded(0);
    inbox.connect(actor);
    for answered in 1..=3 {
        (0..1000).for_each(|input| inbox.push_unbounded(input));
        pass(1).await;
        assert_eq!(bells.load(Ordering::Relaxed), answered);
        inbox.take_wake_pending();
    }
}

#[tokio::test(start_paused = true)]
async fn machine_actor_fires_deadline_on_time_and_once() {
    let stage = stage(8, &[Tell::Wake(70)]).await;
    pass(69).await;
    assert_eq!(*stage.heard.lock(), []);
    pass(2).await;
    assert_eq!(*stage.heard.lock(), [Said::Woken(70)]);
    pass(1000).await;
    assert_eq!(stage.heard.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn machine_actor_ignores_wakeup_of_postponed_deadline() {
    let stage = stage(8, &[Tell::Wake(50)]).await;
    pass(10).await;
    stage.inbox.push_unbounded(Tell::Wake(100));
    pass(60).await;
    assert_eq!(*stage.heard.lock(), []);
    pass(50).await;
    assert_eq!(*stage.heard.lock(), [Said::Woken(110)]);
    stage.inbox.push_unbounded(Tell::Wake(20));
    pass(1).await;
    stage.inbox.push_unbounded(Tell::Hush);
    pass(100).await;
    assert_eq!(stage.heard.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn machine_actor_replaces_later_deadline_with_earlier_one() {
    let stage = stage(8, &[Tell::Wake(500)]).await;
    pass(10).await;
    stage.inbox.push_unbounded(Tell::Wake(5));
    pass(10).await;
    assert_eq!(*stage.heard.lock(), [Said::Woken(15)]);
}

#[tokio::test(start_paused = true)]
async fn input_queue_returns_refused_input_when_full() {
    let inbox = InputQueue::new(2);
    inbox.try_push(1).unwrap();
    inbox.try_push(2).unwrap();
    let full = inbox.try_push(3).unwrap_err();
    assert_eq!((full.input, full.len_max, inbox.len()), (3, 2, 2));
    assert_eq!(full.to_string(), "the input queue is full (2 inputs); the input was refused");
    inbox.push_unbounded(4);
    assert_eq!(inbox.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn machine_actor_drives_machine_until_it_finishes_after_stop() {
    let stage = stage(8, &[]).await;
    stage.actor.stop(None);
    stage.task.await.unwrap();
    let said = [Said::Next(1), Said::Next(2), Said::Next(3), Said::Finished];
    assert_eq!(*stage.heard.lock(), said);
}

#[tokio::test(start_paused = true)]
async fn machine_actor_stops_actor_when_machine_finishes() {
    let stage = stage(8, &[Tell::End]).await;
    stage.task.await.unwrap();
    assert_eq!(stage.heard.lock().last(), Some(&Said::Finished));
    stage.inbox.push_unbounded(Tell::Note(1000));
    assert_eq!(stage.inbox.len(), 1);
}

#[test]
fn debug_of_driver_shows_machine_and_omits_inputs() {
    let inbox = InputQueue::new(1);
    inbox.try_push(Tell::Hush).unwrap();
    let full = inbox.try_push(Tell::End).unwrap_err();
    assert_eq!(format!("{full:?}"), "InputQueueFull { len_max: 1, .. }");
    assert_eq!(format!("{inbox:?}"), "InputQueue { len: 1, .. }");
    let toy = Toy { born: TokioClock.now(), due: None, said: VecDeque::new() };
    let expected = format!("MachineParts {{ machine: {toy:?}, .. }}");
    let ears = Ears { heard: Heard::default(), finished: false };
    assert_eq!(format!("{:?}", MachineParts::new(toy, ears, TokioClock, inbox)), expected);
    assert_eq!(format!("{:?}", MachineActor::<Toy, Ears, TokioClock>::default()), "MachineActor");
}
