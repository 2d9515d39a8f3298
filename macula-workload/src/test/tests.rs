//! Tests of meshes in one process: each fault has its effect, and ends.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_infra::membership::update::MemberStatus;

use super::{BoxError, Failure, LocalMesh};
use crate::node::Node;
use crate::tests::{TestFolder, assert_contains};

const HOUR_MS: i64 = 3_600_000;

/// Returns true if one node takes another one for alive.
fn knows(node: &Node, other: &Node) -> bool {
    let members = node.mesh().membership().members();
    let is_alive = |status| status == MemberStatus::Alive;
    members.iter().any(|member| member.contact.node == other.id() && is_alive(member.status))
}

#[test]
fn simulated_mesh_has_members_and_leader_when_test_begins() -> Result<(), Failure> {
    LocalMesh::simulated(4).run(async |mesh| {
        let nodes = mesh.nodes();
        assert_eq!((mesh.len(), nodes.len()), (4, 4));
        for node in &nodes {
            assert!(nodes.iter().all(|other| other.id() == node.id() || knows(node, other)));
        }
        mesh.node(3).kv().put("colour", "red").await?;
        let status = mesh.node(0).kv().operator().status(None).await?;
        assert_eq!(status.members.voters.len(), 3);
        Ok(())
    })
}

#[test]
fn cluster_has_its_data_after_all_nodes_were_killed() -> Result<(), Failure> {
    LocalMesh::simulated(3).run(async |mesh| {
        mesh.node(1).kv().put("colour", "red").await?;
        for index in 0..3 {
            mesh.crash(index).await;
        }
        assert!(mesh.nodes().is_empty());
        for index in 0..3 {
            mesh.restart(index).await?;
        }
        let node = mesh.node(2);
        let colour = mesh.until_ok(async || node.kv().get("colour").await).await?;
        assert_eq!(colour.unwrap().value, "red");
        Ok(())
    })
}

#[test]
fn isolated_node_reads_nothing_until_links_heal() -> Result<(), Failure> {
    LocalMesh::simulated(3).run(async |mesh| {
        let node = mesh.node(2);
        mesh.isolate(2).await;
        mesh.until(async || node.kv().get("colour").await, Result::is_err).await?.unwrap_err();
        mesh.heal_all().await;
        mesh.until_ok(async || node.kv().get("colour").await).await?;
        Ok(())
    })
}

#[test]
fn slow_link_delays_request_and_response() -> Result<(), Failure> {
    LocalMesh::simulated(2).run(async |mesh| {
        let client = mesh.node(1);
        let read = async || {
            let begin = TokioClock.now();
            client.kv().get("colour").await.map(|_| TokioClock.now() - begin)
        };
        let latency = Duration::from_millis(200);
        assert!(read().await? < latency);
        mesh.slow(0, 1, latency).await;
        assert!(read().await? >= 2 * latency);
        mesh.heal(0, 1).await;
        let is_fast = |took: &Result<Duration, _>| took.as_ref().is_ok_and(|took| *took < latency);
        mesh.until(read, is_fast).await??;
        Ok(())
    })
}

#[test]
fn paused_simulated_node_is_missed_until_it_resumes() -> Result<(), Failure> {
    LocalMesh::simulated(3).run(async |mesh| {
        let (node, paused) = (mesh.node(0), mesh.node(2));
        mesh.pause(2).await;
        mesh.until(async || knows(&node, &paused), |knows| !knows).await?;
        mesh.resume(2).await;
        mesh.until(async || knows(&node, &paused), |knows| *knows).await?;
        Ok(())
    })
}

#[test]
fn corrected_clock_applies_to_one_node_only() -> Result<(), Failure> {
    let now = |node: Node| async move { node.wall_clock() };
    LocalMesh::simulated(2).run(async move |mesh| {
        let hour = Duration::from_secs(3_600);
        let (before, minute) = (mesh.run_on(0, now).await?, Duration::from_secs(60));
        tokio::time::sleep(minute).await;
        let passed = mesh.run_on(0, now).await?.duration_since(before)?;
        assert!(passed >= minute, "the wall clock does not follow virtual time: {passed:?}");
        mesh.set_clock(1, HOUR_MS).await;
        let (right, ahead) = (mesh.run_on(0, now).await?, mesh.run_on(1, now).await?);
        assert!(ahead >= right + hour && ahead < right + 2 * hour, "{right:?} {ahead:?}");
        mesh.set_clock(1, 0).await;
        assert!(mesh.run_on(1, now).await? < right + hour);
        Ok(())
    })
}

#[test]
fn program_runs_on_each_node_and_again_after_restart() -> Result<(), Failure> {
    async fn start(node: Node) -> Result<(), BoxError> {
        node.crdt().counter("starts/all").increment(1).await?;
        Ok(())
    }
    LocalMesh::simulated(2).program(start).run(async |mesh| {
        let starts = mesh.node(0).crdt().counter("starts/all");
        mesh.until(async || starts.value().await, |starts| matches!(starts, Ok(2))).await??;
        mesh.restart(1).await?;
        mesh.until(async || starts.value().await, |starts| matches!(starts, Ok(3))).await??;
        Ok(())
    })
}

#[test]
fn failure_names_program_error_and_seed() {
    let start = |_node: Node| async { Err::<(), BoxError>("no database".into()) };
    let failure = LocalMesh::simulated(1).seed(7).program(start).run(async |_mesh| Ok(()));
    let text = failure.unwrap_err().to_string();
    assert!(
        text.starts_with("node 0 did not start: the program on it failed: no database"),
        "{text}"
    );
    assert!(text.contains(".seed(7)"), "{text}");
}

#[test]
fn until_reports_last_value_after_time_limit() {
    let mesh = LocalMesh::simulated(1).wait_max(Duration::from_secs(5));
    let failure =
        mesh.run(async |mesh| Ok(mesh.until(async || "red", |seen| *seen == "blue").await?));
    let text = failure.unwrap_err().to_string();
    let expected = "the expected state was not reached within 5s; the last value was \"red\"";
    assert!(text.starts_with(expected), "{text}");
}

#[test]
fn until_looks_less_often_the_longer_it_waits() -> Result<(), Failure> {
    LocalMesh::simulated(1).run(async |mesh| {
        let (begin, mut looks) = (TokioClock.now(), 0);
        let look = async || {
            looks += 1;
            TokioClock.now() - begin
        };
        let expected = Duration::from_secs(8);
        let waited = mesh.until(look, |waited| *waited >= expected).await?;
        assert!(waited >= expected, "{waited:?}");
        assert!(looks < 100, "{looks}");
        Ok(())
    })
}

#[test]
fn test_that_spins_or_waits_forever_fails() {
    let spinning = LocalMesh::simulated(1).run(async |_mesh| -> Result<(), BoxError> {
        loop {
            tokio::task::yield_now().await;
        }
    });
    let text = spinning.unwrap_err().to_string();
    assert!(text.starts_with("a task spins"), "{text}");
    let waiting = LocalMesh::simulated(1).run_max(Duration::from_secs(5));
    let waiting =
        waiting.run(async |_mesh| -> Result<(), BoxError> { std::future::pending().await });
    let text = waiting.unwrap_err().to_string();
    assert!(text.starts_with("the test did not end within 5s"), "{text}");
}

#[test]
#[should_panic(expected = "node 1 is down")]
fn use_of_crashed_node_panics_in_test() {
    let crashed = LocalMesh::simulated(2).run(async |mesh| {
        mesh.crash(1).await;
        Ok(mesh.node(1).id())
    });
    drop(crashed);
}

#[test]
fn loopback_node_has_its_data_and_address_after_crash() -> Result<(), Failure> {
    LocalMesh::loopback(2).run(async |mesh| {
        let founder = mesh.node(0);
        founder.kv().put("colour", "red").await?;
        let addresses = founder.mesh().listening();
        mesh.crash(0).await;
        assert_eq!(mesh.nodes().len(), 1);
        let founder = mesh.restart(0).await?;
        assert_eq!(founder.mesh().listening(), addresses);
        let client = mesh.node(1);
        let colour = mesh.until_ok(async || client.kv().get("colour").await).await?;
        assert_eq!(colour.unwrap().value, "red");
        Ok(())
    })
}

#[test]
fn paused_loopback_node_runs_no_task_until_it_resumes() -> Result<(), Failure> {
    LocalMesh::loopback(1).run(async |mesh| {
        mesh.pause(0).await;
        let mut task = Box::pin(mesh.run_on(0, |_node| async { 7 }));
        let soon = Duration::from_millis(50);
        assert!(tokio::time::timeout(soon, &mut task).await.is_err(), "the node runs a task");
        mesh.resume(0).await;
        assert_eq!(task.await?, 7);
        Ok(())
    })
}

#[test]
fn mesh_and_its_parts_show_their_state() -> Result<(), Failure> {
    use super::simulation::{SimulatedNetwork, SpinGuard};

    let network = SimulatedNetwork::new(0, Duration::ZERO, 0.0, std::sync::Arc::default());
    assert_eq!(format!("{network:?}"), "SimulatedNetwork { elapsed: 0ns, .. }");
    assert_eq!(format!("{:?}", SpinGuard::new((), || ())), "SpinGuard { polls: 0, .. }");
    let builder = LocalMesh::simulated(0).seed(7);
    assert_contains(format!("{builder:?}"), "MeshSetup { nodes: 1, seed: 7, .. }");
    builder.run(async |mesh| {
        assert!(!mesh.is_empty());
        assert_eq!(format!("{mesh:?}"), format!("[{:?}]", mesh.id(0)));
        Ok(())
    })
}

#[test]
fn failure_names_program_that_panics_or_hangs() {
    let mesh = || LocalMesh::simulated(1).wait_max(Duration::from_secs(5));
    let panicking = mesh().program(async |_node| -> Result<(), BoxError> { panic!("out of tea") });
    let hanging = mesh().program(|_node| std::future::pending::<Result<(), BoxError>>());
    for (mesh, why) in [(panicking, "the program on it panicked"), (hanging, "took too long")] {
        assert_contains(mesh.run(async |_mesh| Ok(())).unwrap_err(), why);
    }
}

#[test]
fn failure_names_loopback_node_that_cannot_start() {
    let folder = TestFolder::new();
    let data = crate::config::DataPath::At(folder.write("file", "").join("data"));
    let mesh = LocalMesh::loopback(1).config(move |_, config| config.data_folder = data.clone());
    let failure = mesh.run(async |_mesh| Ok(())).unwrap_err();
    assert_contains(&failure, "node 0 did not start: node.data_folder: ");
    assert_contains(&failure, " on loopback");
}

#[test]
fn loopback_node_has_its_own_clock_and_loses_its_tasks_in_a_crash() -> Result<(), Failure> {
    LocalMesh::loopback(1).run(async |mesh| {
        let before = mesh.node(0).wall_clock();
        mesh.set_clock(0, HOUR_MS).await;
        // A second pause needs no second resumption.
        mesh.pause(0).await;
        mesh.pause(0).await;
        mesh.resume(0).await;
        let ahead = mesh.run_on(0, |node| async move { node.wall_clock() }).await?;
        assert!(ahead >= before + Duration::from_secs(3_600));
        let task = mesh.run_on(0, |_node| std::future::pending::<()>());
        assert_eq!(tokio::join!(task, mesh.crash(0)).0, Err(super::NodeDown { index: 0 }));
        Ok(())
    })
}

#[test]
#[should_panic(expected = "there is no node 1: the mesh has 1 nodes")]
fn use_of_unknown_node_panics_in_test() {
    drop(LocalMesh::simulated(1).run(async |mesh| Ok(mesh.id(1))));
}

#[test]
#[should_panic(expected = "only a simulated network has faults of links")]
fn link_fault_on_loopback_panics_in_test() {
    drop(LocalMesh::loopback(1).run(async |mesh| {
        mesh.cut(0, 0).await;
        Ok(())
    }));
}

#[test]
#[should_panic(expected = "out of tea")]
fn panic_of_a_task_on_a_node_reaches_the_test() {
    let task = async |_node| -> u8 { panic!("out of tea") };
    drop(LocalMesh::loopback(1).run(async move |mesh| Ok(mesh.run_on(0, task).await?)));
}
