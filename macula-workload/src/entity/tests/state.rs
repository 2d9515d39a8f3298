//! Reads of a state without a request of the program.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::entity::{EntityContext, Error, Request};
use crate::path::ChildId;
use crate::test::{self, LocalMesh};
use crate::tests::assert_contains;
use crate::{Node, entity};

/// Key of the record of `note/a` in the embedded store.
const ROW: &str = "macula/entities/state/note/a";

#[derive(Debug, Default, Serialize, Deserialize)]
struct Note {
    text: String,
}

#[entity(kind = "note", crate = crate)]
impl Note {
    async fn append(&mut self, text: String, times: usize) {
        self.text += &text.repeat(times);
    }
}

#[test]
fn state_is_current_on_any_node_and_writes_nothing() -> test::Result {
    LocalMesh::simulated(2).voters(1).run(async |mesh| {
        let (host, note) = (mesh.node(0), mesh.node(1).entity::<Note>("a"));
        host.spawn_entities(Note::entities()).await?;
        assert_eq!(note.state().await?.text, "");
        assert_eq!(host.kv().get(ROW).await?, None);
        for text in ["x", "xx"] {
            host.entity::<Note>("a").append("x".to_owned(), 1).await?;
            let row = host.kv().get(ROW).await?.unwrap();
            assert_eq!(note.state().timeout(Duration::MAX).await?.text, text);
            assert_eq!(host.kv().get(ROW).await?, Some(row));
        }
        Ok(())
    })
}

#[test]
fn state_is_read_through_a_crash_of_its_owner_without_a_write() -> test::Result {
    let start = async |node: Node| node.spawn_entities(Note::entities()).await.map(drop);
    LocalMesh::simulated(3).program(start).run(async |mesh| {
        let owner = mesh.owner_of::<Note>("a").await?;
        let node = mesh.node((owner + 1) % 3);
        node.entity::<Note>("a").append("x".to_owned(), 1).await?;
        let row = node.kv().get(ROW).await?;
        mesh.crash(owner).await;
        assert_eq!(node.entity::<Note>("a").state().await?.text, "x");
        assert_eq!(node.kv().get(ROW).await?, row);
        Ok(())
    })
}

#[tokio::test(start_paused = true)]
async fn state_of_a_volatile_kind_comes_from_memory() {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Note::entities().volatile()).await.unwrap();
    node.entity::<Note>("a").append("x".to_owned(), 900_000).await.unwrap();
    assert_eq!(node.entity::<Note>("a").state().await.unwrap().text.len(), 900_000);
    assert_eq!(node.kv().get(ROW).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn state_that_is_private_or_of_another_type_is_refused() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Number(u8);
    #[entity(kind = "note", crate = crate)]
    impl Number {}

    let node = Node::start().await.unwrap();
    let (note, number) = (node.entity::<Note>("a"), node.entity::<Number>("a"));
    assert!(matches!(node.entity::<Note>("").state().await, Err(Error::Invalid(_))));
    node.spawn_entities(Note::entities()).await.unwrap();
    assert!(matches!(number.state().await, Err(Error::Undecodable(_))));
    node.workload().terminate_child(ChildId::new("note").unwrap()).await.unwrap();
    node.spawn_entities(Note::entities().private_state()).await.unwrap();
    note.append("x".to_owned(), 1).await.unwrap();
    assert!(matches!(note.state().await, Err(Error::Forbidden(_))));
}

#[tokio::test(start_paused = true)]
async fn name_of_the_request_for_the_state_is_reserved() {
    #[derive(Serialize, Deserialize)]
    struct Reserved;
    impl Request<Note> for Reserved {
        type Reply = ();

        fn name() -> &'static str {
            "macula.state"
        }

        async fn handle(self, _: &mut Note, _: &mut EntityContext<Note>) -> crate::Result<()> {
            Ok(())
        }
    }

    let node = Node::start().await.unwrap();
    let refused = node.spawn_entities(Note::entities().on::<Reserved>()).await.unwrap_err();
    assert_contains(refused, "macula.state is reserved");
}
