//! Handlers that return early because they have seen the drain of their node.

use std::sync::Arc;

use tokio::time::sleep;

use super::{SECOND, SharedTable, Ticket, problem_in, rename, until_titles};
use crate::entity::StateChange;
use crate::test::{self, LocalMesh};

#[test]
fn batch_comes_again_if_its_handler_has_seen_the_drain() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let node = mesh.node(0);
        let table = SharedTable::default();
        let drain = node.drain_signal().clone();
        let target = Arc::clone(&table);
        let write = move |changes: Vec<StateChange<Ticket>>| {
            let drain = drain.clone();
            let table = Arc::clone(&target);
            async move {
                if table.lock().attempts > 0 {
                    return table.lock().apply(changes);
                }
                table.lock().attempts += 1;
                drain.begun().await;
                Ok(())
            }
        };
        node.spawn_entities(Ticket::entities().project("titles", write)).await?;

        // The first scan would add a mark of its own.
        sleep(5 * SECOND).await;
        rename(&node, "a", "a").await?;
        mesh.until(async || table.lock().attempts, |count| *count == 1).await?;

        assert!(node.drain(60 * SECOND).await.is_complete());
        sleep(60 * SECOND).await;
        assert_eq!(table.lock().attempts, 1);
        assert_eq!(problem_in(&node.health().await), None);

        node.cancel_drain().await?;
        until_titles(&mesh, &table, "a").await
    })
}
