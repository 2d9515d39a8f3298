//! Children that do not start, or crash at once.

use std::sync::Arc;

use macula_core::supervision::{ChildSpec, ExitReason, Supervisor, TreeOptions};
use macula_platform_raft::harness::until;
use parking_lot::Mutex;

use crate::election::FencingToken;
use crate::election::tests::world::{NAME, Nodes, TTL};
use crate::singleton::Singleton;

type Tokens = Arc<Mutex<Vec<FencingToken>>>;

/// Runs a singleton until its second election. Returns the number of starts under the first token.
async fn starts_in_first_term(singleton: Singleton, tokens: &Tokens) -> usize {
    let root = Supervisor::new("root").unwrap().child(singleton.ttl(TTL).spec().unwrap());
    let root = root.start(TreeOptions::default()).await.unwrap();
    until(|| tokens.lock().windows(2).any(|pair| pair[0] < pair[1])).await;
    root.stop().await;
    let tokens = tokens.lock();
    tokens.iter().filter(|token| **token == tokens[0]).count()
}

#[tokio::test(start_paused = true)]
async fn singleton_steps_down_when_child_cannot_be_created_or_started() {
    for id in ["", "valid"] {
        let (mut nodes, tokens) = (Nodes::new(1, None).await, Tokens::default());
        let seen = Arc::clone(&tokens);
        let singleton = Singleton::new("x", &nodes.boot(11), NAME, move |leadership| {
            seen.lock().push(leadership.token());
            Ok(Supervisor::new("outer")?.child(
                ChildSpec::from(Supervisor::new(id)?)
                    .start_if(|| Err(ExitReason::from_error(&std::fmt::Error))),
            ))
        });
        assert_eq!(starts_in_first_term(singleton, &tokens).await, 1, "{id:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn singleton_restarts_child_up_to_its_intensity() {
    let (mut nodes, tokens) = (Nodes::new(1, None).await, Tokens::default());
    let seen = Arc::clone(&tokens);
    let singleton = Singleton::task("x", &nodes.boot(11), move |leadership| {
        seen.lock().push(leadership.token());
        async { Err(std::fmt::Error) }
    });
    let text = format!("{singleton:?}");
    assert!(text.starts_with(r#"Singleton { id: "x", election: "x", options: "#), "{text}");
    assert_eq!(starts_in_first_term(singleton.intensity(3, TTL * 30), &tokens).await, 4);
}
