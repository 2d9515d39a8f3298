//! Memory of ended actors and trees is released.

use std::sync::{Arc, Weak};

use macula_core::supervision::{RunningTree, Start, Supervisor, SupervisorHandle, Worker};
use macula_tests::nodes::trees::start;
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::supervision::probe::{settle, top};

/// Alive for as long as something that belongs to an actor is.
type Token = Arc<()>;

/// Actor with a token in its state, in itself and in its messages, new for each incarnation.
struct TokenHolder(#[expect(dead_code, reason = "kept")] Token);

impl Actor for TokenHolder {
    type Msg = Option<Token>;
    type State = Token;
    type Arguments = Token;

    async fn pre_start(
        &self,
        myself: ActorRef<Option<Token>>,
        token: Token,
    ) -> Result<Token, ActorProcessingErr> {
        // Queued in ractor's own mailbox, which lives as long as the actor's cell.
        myself.send_after(std::time::Duration::ZERO, || None);
        Ok(token)
    }

    async fn handle(
        &self,
        _myself: ActorRef<Option<Token>>,
        message: Option<Token>,
        _state: &mut Token,
    ) -> Result<(), ActorProcessingErr> {
        // A message without a token is the one that is sent at the start.
        drop(message);
        Ok(())
    }
}

type Tokens = Arc<Mutex<Vec<Weak<()>>>>;

fn holder(tokens: &Tokens) -> Worker<TokenHolder> {
    let tokens = Arc::clone(tokens);
    let made = Worker::with("keeper", move |_| {
        let token = Token::default();
        tokens.lock().push(Arc::downgrade(&token));
        Ok(Start::Run(TokenHolder(Arc::clone(&token)), token))
    });
    made.unwrap()
}

fn alive(tokens: &Tokens) -> usize {
    tokens.lock().iter().filter(|token| token.upgrade().is_some()).count()
}

/// An actor's cell cannot be watched itself, so a message is left in its mailbox: it is dropped with
/// the mailbox, and the mailbox with the last reference to the cell's ports.
#[tokio::test(start_paused = true)]
async fn ended_incarnation_is_released() {
    let tokens = Tokens::default();
    let (spec, handle) = holder(&tokens).split();
    let root = start(top().child(spec)).await;
    for incarnation in 1..=5 {
        let actor = handle.actor_ref().unwrap();
        let token = Token::default();
        tokens.lock().push(Arc::downgrade(&token));
        actor.cast(Some(token)).unwrap();
        if incarnation % 2 == 0 {
            actor.kill();
        } else {
            actor.stop(None);
        }
        drop(actor);
        handle.wait_restarted(incarnation).await.unwrap();
        settle().await;
        assert_eq!(alive(&tokens), 1, "incarnation {incarnation}");
    }
    root.stop().await;
    settle().await;
    assert_eq!(alive(&tokens), 0);
    drop(handle);
}

/// A handle that is still held retains neither the tree nor its options.
#[tokio::test(start_paused = true)]
async fn stopped_tree_is_released() {
    let token = Token::default();
    let kept = Arc::clone(&token);
    let (worker, handle) = holder(&Tokens::default()).split();
    let (inner, supervisor) = Supervisor::new("inner")
        .unwrap()
        .child(worker)
        .init(move |_| {
            let _kept = &kept;
            Ok(macula_core::supervision::Init::Run)
        })
        .split();
    let root = start(top().child(inner)).await;
    let events = root.events();
    root.stop().await;
    drop(root);
    settle().await;
    assert!(events.is_closed(), "something holds the tree");
    drop((handle, supervisor, events));
    assert_eq!(Arc::strong_count(&token), 1, "something holds the supervisor's spec");
}

fn running() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

async fn busy_tree() -> (RunningTree, SupervisorHandle) {
    let tokens = Tokens::default();
    let (pool, supervisor) = Supervisor::dynamic("pool", 100).unwrap().split();
    let root =
        start(top().child(holder(&tokens).liveness(std::time::Duration::from_secs(1))).child(pool))
            .await;
    for _ in 0..50 {
        supervisor
            .start_child(Worker::unnamed(|| (TokenHolder(Token::default()), Token::default())))
            .await
            .unwrap();
    }
    (root, supervisor)
}

#[tokio::test(start_paused = true)]
async fn stopped_tree_leaves_no_task() {
    let before = running();
    let (root, _supervisor) = busy_tree().await;
    assert!(running() > before + 50);
    root.stop().await;
    settle().await;
    assert_eq!(running(), before);
}

#[tokio::test(start_paused = true)]
async fn killed_tree_leaves_no_task() {
    let before = running();
    let (root, _supervisor) = busy_tree().await;
    root.kill();
    root.wait().await;
    settle().await;
    assert_eq!(running(), before);
}

#[tokio::test(start_paused = true)]
async fn stopped_tree_without_waiter_leaves_no_task() {
    let before = running();
    let (root, _supervisor) = busy_tree().await;
    root.handle().stop();
    drop(root);
    settle().await;
    assert_eq!(running(), before);
}

/// The answer to a question that a supervisor cannot give any more is that it is not there.
#[tokio::test(start_paused = true)]
async fn killed_tree_answers_all_open_requests() {
    let (root, supervisor) = busy_tree().await;
    let asked: Vec<_> = (0..50)
        .map(|_| {
            let supervisor = supervisor.clone();
            tokio::spawn(async move {
                while supervisor.which_children().await.is_ok() {
                    tokio::task::yield_now().await;
                }
            })
        })
        .collect();
    root.kill();
    for question in asked {
        tokio::time::timeout(std::time::Duration::from_secs(1), question).await.unwrap().unwrap();
    }
}
