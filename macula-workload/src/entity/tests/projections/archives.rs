//! Copies that keep the entries which a log has dropped: only a deletion or a new log may remove those.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::wire;
use macula_platform::entity::{EmbeddedStore, EntityStore as _, StoreCommit};
use parking_lot::Mutex;
use serde_json::json;

use super::rebuilds::simulate;
use super::{TestResult, Ticket, deploy, problem_in, stored_rows};
use crate::Node;
use crate::entity::{Entities, EntityAddress, EntityRepair, LogChange};
use crate::test::{self, LocalMesh};
use crate::tests::{assert_contains, in_own_process, logged};

/// Copy of the comments of the ticket `a`, as the handler in the manual keeps it.
#[derive(Debug, Default)]
struct CommentArchive {
    comments: BTreeMap<u64, u32>,
    deletions: usize,
    is_down: bool,
    /// True if the handler fails after its write.
    loses_responses: bool,
}

type SharedArchive = Arc<Mutex<CommentArchive>>;

impl CommentArchive {
    fn apply(&mut self, changes: Vec<LogChange<u32>>) -> Result<(), &'static str> {
        if self.is_down {
            return Err("the archive is down");
        }
        for change in changes {
            self.deletions += usize::from(change.is_deleted);
            self.comments.retain(|index, _| !change.is_reset && *index < change.indices.end);
            self.comments.extend(change.entries);
        }
        if self.loses_responses { Err("no response") } else { Ok(()) }
    }
}

fn archived(name: &str, archive: &SharedArchive) -> Entities<Ticket> {
    let archive = Arc::clone(archive);
    let write = move |changes| std::future::ready(archive.lock().apply(changes));
    Ticket::entities().project_log(name, |ticket| &ticket.comments, write)
}

async fn until_comments(
    mesh: &LocalMesh,
    archive: &SharedArchive,
    expected: impl IntoIterator<Item = u32>,
) -> TestResult {
    let expected = Vec::from_iter(expected);
    let comments = async || Vec::from_iter(archive.lock().comments.values().copied());
    mesh.until(comments, |found| *found == expected).await?;
    Ok(())
}

/// Lets the archive get the comments 0 to 9, of which the log then keeps the last three.
async fn fill(mesh: &LocalMesh, archive: &SharedArchive) -> TestResult<Node> {
    let node = deploy(mesh, archived("archive", archive)).await?;
    node.entity::<Ticket>("a").comment(0, 10).await?;
    until_comments(mesh, archive, 0..10).await?;
    node.entity::<Ticket>("a").trim(3).await?;
    if !archive.lock().loses_responses {
        until_projected(mesh).await?;
    }
    Ok(node)
}

/// Waits until the positions of all changes are stored.
async fn until_projected(mesh: &LocalMesh) -> TestResult {
    let marks = async || stored_rows(&mesh.node(0), "due/ticket/unprojected/").await.unwrap();
    mesh.until(marks, |count| *count == 0).await?;
    Ok(())
}

/// Gives the ticket a new log with some comments, which keeps only the last two.
async fn replace_log(node: &Node, comments: Range<u32>) -> TestResult {
    let ticket = node.entity::<Ticket>("a");
    ticket.clear().await?;
    ticket.comment(comments.start, comments.end - comments.start).await?;
    Ok(ticket.trim(2).await?)
}

async fn repair(mesh: &LocalMesh, node: &Node, comments: serde_json::Value) -> TestResult {
    let address = EntityAddress::new("ticket", "a")?;
    let state = wire::encode(&json!({ "title": "", "comments": comments }))?;
    let replace = || EntityRepair::ReplaceState(state.clone());
    mesh.until_ok(async || node.entities().repair(&address, replace()).await).await?;
    Ok(())
}

/// Restarts the node without the kind, and writes the row of the ticket's record.
async fn overwrite_record(mesh: &LocalMesh, row: Bytes) -> TestResult {
    mesh.node(0).shutdown().await?;
    mesh.crash(0).await;
    mesh.restart(0).await?;

    let store = EmbeddedStore::new(mesh.node(0).kv());
    let writes = vec![("state/ticket/a".to_owned(), Some(row))];
    let commit = StoreCommit { writes, ..StoreCommit::default() };
    mesh.until_ok(async || store.commit(commit.clone()).await).await?;
    Ok(())
}

/// Waits until the projection refuses the ticket, and asks for some start.
async fn until_refused(mesh: &LocalMesh, node: &Node, start: u64) -> TestResult {
    let advice = format!(r#"the log as {{"start": {start}, "#);
    let problem = async || problem_in(&node.health().await).unwrap_or_default();
    mesh.until(problem, |problem| problem.contains(&advice)).await?;
    Ok(())
}

#[test]
fn rebuild_rename_and_rollback_after_a_retirement_keep_the_dropped_entries() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        fill(&mesh, &archive).await?;

        let rebuilt = archived("archive", &archive).projection_version("archive", 1);
        let renamed = archived("history", &archive).retire_projection("archive");
        for kind in [rebuilt, renamed] {
            archive.lock().comments.remove(&8);
            deploy(&mesh, kind).await?;
            until_comments(&mesh, &archive, 0..10).await?;
        }

        let retired = Ticket::entities().retire_projection("archive").retire_projection("history");
        let node = deploy(&mesh, retired).await?;
        let positions = async || stored_rows(&node, "projected/ticket/history/").await.unwrap();
        mesh.until(positions, |count| *count == 0).await?;
        node.entity::<Ticket>("a").comment(10, 1).await?;
        let node = deploy(&mesh, archived("history", &archive)).await?;
        until_comments(&mesh, &archive, 0..11).await?;

        assert_eq!(archive.lock().deletions, 0);
        node.entity::<Ticket>("a").close().await?;
        until_comments(&mesh, &archive, []).await?;
        assert_ne!(archive.lock().deletions, 0);
        Ok(())
    })
}

#[test]
fn repair_corrects_the_entries_that_it_has_and_keeps_the_dropped_ones() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        let node = fill(&mesh, &archive).await?;

        repair(&mesh, &node, json!({ "start": 7, "entries": [7, 80] })).await?;
        until_comments(&mesh, &archive, (0..8).chain([80])).await?;
        node.entity::<Ticket>("a").comment(9, 1).await?;
        until_comments(&mesh, &archive, (0..8).chain([80, 9])).await?;

        // This time, the log has rows again before the handler gets it.
        until_projected(&mesh).await?;
        archive.lock().is_down = true;
        repair(&mesh, &node, json!({ "start": 7, "entries": [7, 8, 9] })).await?;
        node.entity::<Ticket>("a").comment(10, 1).await?;
        archive.lock().is_down = false;
        until_comments(&mesh, &archive, 0..11).await
    })
}

#[test]
fn repair_that_renumbers_a_log_is_kept_from_the_copy_until_the_start_is_back() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        let node = fill(&mesh, &archive).await?;

        repair(&mesh, &node, json!([7, 8, 9])).await?;
        until_refused(&mesh, &node, 7).await?;
        until_comments(&mesh, &archive, 0..10).await?;

        repair(&mesh, &node, json!({ "start": 7, "entries": [7, 8, 9, 10] })).await?;
        until_comments(&mesh, &archive, 0..11).await
    })
}

#[test]
fn renumbered_log_stays_refused_when_it_reaches_its_earlier_start() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        let node = fill(&mesh, &archive).await?;
        repair(&mesh, &node, json!([7, 8, 9])).await?;
        until_refused(&mesh, &node, 7).await?;

        node.entity::<Ticket>("a").comment(10, 7).await?;
        node.entity::<Ticket>("a").trim(3).await?;
        until_refused(&mesh, &node, 14).await?;
        until_comments(&mesh, &archive, 0..10).await?;

        // The refusal outlasts the node, and the name of the projection.
        let node =
            deploy(&mesh, archived("history", &archive).retire_projection("archive")).await?;
        until_refused(&mesh, &node, 14).await?;

        repair(&mesh, &node, json!({ "start": 14, "entries": [14, 15, 16] })).await?;
        until_comments(&mesh, &archive, (0..10).chain(14..17)).await
    })
}

/// Renumbers the log while no projection runs, and lets it reach the start 7 again, now with the comments 14 to 16.
async fn renumber_unseen(mesh: &LocalMesh) -> TestResult<Node> {
    let node = deploy(mesh, Ticket::entities()).await?;
    repair(mesh, &node, json!([7, 8, 9])).await?;
    node.entity::<Ticket>("a").comment(10, 7).await?;
    node.entity::<Ticket>("a").trim(3).await?;
    Ok(node)
}

#[test]
fn renumbered_log_is_refused_although_it_reaches_its_start_before_the_first_read() -> test::Result {
    for is_damaged in [false, true] {
        LocalMesh::simulated(1).run(async move |mesh| {
            let archive = SharedArchive::default();
            fill(&mesh, &archive).await?;
            if is_damaged {
                overwrite_record(&mesh, "junk".into()).await?;
            }
            renumber_unseen(&mesh).await?;

            let node = deploy(&mesh, archived("archive", &archive)).await?;
            until_refused(&mesh, &node, 14).await?;

            // This repair puts the export back as it is. The error then names the start that one further drop gives.
            repair(&mesh, &node, json!({ "start": 7, "entries": [14, 15, 16] })).await?;
            node.entity::<Ticket>("a").trim(2).await?;
            until_refused(&mesh, &node, 15).await?;

            repair(&mesh, &node, json!({ "start": 15, "entries": [15, 16] })).await?;
            until_comments(&mesh, &archive, (0..10).chain(15..17)).await
        })?;
    }
    Ok(())
}

#[test]
fn renumbered_log_is_refused_after_an_unseen_repair_with_its_wrong_start() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        fill(&mesh, &archive).await?;
        let node = renumber_unseen(&mesh).await?;
        repair(&mesh, &node, json!({ "start": 7, "entries": [14, 15, 16] })).await?;

        let node = deploy(&mesh, archived("archive", &archive)).await?;
        until_refused(&mesh, &node, 14).await?;
        until_comments(&mesh, &archive, 0..10).await
    })
}

#[test]
fn renumbered_log_is_refused_after_a_retirement_and_not_by_a_new_projection() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        fill(&mesh, &archive).await?;
        let node = deploy(&mesh, Ticket::entities().retire_projection("archive")).await?;
        let positions = async || stored_rows(&node, "projected/ticket/archive/").await.unwrap();
        mesh.until(positions, |count| *count == 0).await?;
        renumber_unseen(&mesh).await?;

        let node = deploy(&mesh, archived("archive", &archive)).await?;
        until_refused(&mesh, &node, 14).await?;

        let new_archive = SharedArchive::default();
        let target = Arc::clone(&new_archive);
        let write = move |changes| std::future::ready(target.lock().apply(changes));
        let both = archived("archive", &archive).project_log("new", |it| &it.comments, write);
        deploy(&mesh, both).await?;
        until_comments(&mesh, &new_archive, 14..17).await?;
        until_comments(&mesh, &archive, 0..10).await
    })
}

#[test]
fn second_repair_that_renumbers_a_log_is_kept_from_the_copy() -> test::Result {
    for gets_rows in [false, true] {
        LocalMesh::simulated(1).run(async move |mesh| {
            let archive = SharedArchive::default();
            let node = fill(&mesh, &archive).await?;
            repair(&mesh, &node, json!({ "start": 7, "entries": [7, 80, 9] })).await?;
            until_comments(&mesh, &archive, (0..8).chain([80, 9])).await?;
            until_projected(&mesh).await?;

            let node = deploy(&mesh, Ticket::entities()).await?;
            repair(&mesh, &node, json!([7, 8, 9])).await?;
            if gets_rows {
                node.entity::<Ticket>("a").comment(10, 1).await?;
            }
            let node = deploy(&mesh, archived("archive", &archive)).await?;
            until_refused(&mesh, &node, 7).await?;

            repair(&mesh, &node, json!({ "start": 7, "entries": [7, 8, 9, 10] })).await?;
            until_comments(&mesh, &archive, 0..11).await
        })?;
    }
    Ok(())
}

#[test]
fn handler_that_replaces_a_repaired_log_resets_the_copy() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        let node = fill(&mesh, &archive).await?;
        repair(&mesh, &node, json!({ "start": 7, "entries": [7, 80, 9] })).await?;
        until_comments(&mesh, &archive, (0..8).chain([80, 9])).await?;
        until_projected(&mesh).await?;

        node.entity::<Ticket>("a").clear().await?;
        until_comments(&mesh, &archive, []).await
    })
}

#[test]
fn repair_of_a_damaged_record_keeps_the_dropped_entries() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        fill(&mesh, &archive).await?;
        overwrite_record(&mesh, "junk".into()).await?;

        // The log has rows again before the projection reads it.
        let node = deploy(&mesh, Ticket::entities()).await?;
        repair(&mesh, &node, json!({ "start": 7, "entries": [7, 80, 9] })).await?;
        node.entity::<Ticket>("a").comment(10, 1).await?;
        deploy(&mesh, archived("archive", &archive)).await?;
        until_comments(&mesh, &archive, (0..8).chain([80, 9, 10])).await
    })
}

#[test]
fn repair_by_a_host_that_leaves_no_note_keeps_the_dropped_entries() -> test::Result {
    /// Record as release 0.4.0 writes it.
    #[derive(serde::Serialize)]
    struct RecordWithoutNote {
        state: Bytes,
        stamp: u64,
    }

    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        fill(&mesh, &archive).await?;

        let comments = json!({ "start": 7, "entries": [7, 80, 9] });
        let state = wire::encode(&json!({ "title": "", "comments": comments }))?;
        overwrite_record(&mesh, wire::encode(&RecordWithoutNote { state, stamp: 0 })?).await?;
        deploy(&mesh, archived("archive", &archive)).await?;
        until_comments(&mesh, &archive, (0..8).chain([80, 9])).await
    })
}

#[test]
fn repair_without_a_host_keeps_the_dropped_entries() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        fill(&mesh, &archive).await?.shutdown().await?;
        mesh.crash(0).await;
        mesh.restart(0).await?;

        repair(&mesh, &mesh.node(0), json!({ "start": 7, "entries": [7, 80, 9] })).await?;
        deploy(&mesh, archived("archive", &archive)).await?;
        until_comments(&mesh, &archive, (0..8).chain([80, 9])).await
    })
}

#[test]
fn vec_that_becomes_a_log_and_drops_entries_at_once_keeps_them_in_the_copy() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let archive = SharedArchive::default();
        let node = deploy(&mesh, archived("archive", &archive)).await?;
        node.entity::<Ticket>("a").rename("a".to_owned()).await?;
        repair(&mesh, &node, json!([0, 1, 2, 3])).await?;
        until_comments(&mesh, &archive, 0..4).await?;

        until_projected(&mesh).await?;
        node.entity::<Ticket>("a").trim(1).await?;
        node.entity::<Ticket>("a").comment(4, 1).await?;
        until_projected(&mesh).await?;
        until_comments(&mesh, &archive, 0..5).await
    })
}

#[test]
fn new_log_resets_the_copy_although_it_has_dropped_entries() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        // The handler stores the first log, but never succeeds with it.
        let archive = SharedArchive::default();
        archive.lock().loses_responses = true;
        let node = fill(&mesh, &archive).await?;

        archive.lock().is_down = true;
        replace_log(&node, 100..120).await?;
        archive.lock().loses_responses = false;
        archive.lock().is_down = false;
        until_comments(&mesh, &archive, 118..120).await?;

        // Only the predecessor has got the second log.
        until_projected(&mesh).await?;
        archive.lock().is_down = true;
        replace_log(&node, 200..230).await?;
        deploy(&mesh, archived("history", &archive).retire_projection("archive")).await?;
        archive.lock().is_down = false;
        until_comments(&mesh, &archive, 228..230).await?;
        assert_eq!(archive.lock().deletions, 0);
        Ok(())
    })
}

#[test]
fn entries_that_are_dropped_before_they_are_read_are_named_in_the_log() {
    in_own_process(&[], async || {
        simulate(async |mesh| {
            let archive = SharedArchive::default();
            let ticket = fill(&mesh, &archive).await?.entity::<Ticket>("a");
            assert!(logged("the copy lacks them").is_empty());

            archive.lock().is_down = true;
            ticket.comment(10, 5).await?;
            ticket.trim(1).await?;
            archive.lock().is_down = false;
            until_comments(&mesh, &archive, (0..10).chain([14])).await?;
            assert_contains(logged("the copy lacks them").concat(), "ticket/a indices=10..14");
            Ok(())
        });
    });
}
