//! Idle nodes: they write nothing, and their watches notice a lost link.

use std::time::Duration;

use macula_core::os::FileVersion;

use crate::config::{Config, DataPath};
use crate::test::{Failure, LocalMesh};
use crate::tests::TestFolder;

#[test]
fn idle_node_writes_its_routing_table_only_after_a_change() -> Result<(), Failure> {
    let folder = TestFolder::new();
    let table = folder.0.join("table.json");
    let configured = DataPath::At(table.clone());
    let mesh = LocalMesh::simulated(3).voters(1).config(move |index, config| {
        if index == 2 {
            config.mesh.table_file = configured.clone();
        }
    });

    mesh.run(async move |mesh| {
        let lists = |index| {
            std::fs::read_to_string(&table)
                .unwrap_or_default()
                .contains(&mesh.id(index).to_string())
        };
        mesh.until(async || lists(0) && lists(1), |lists_both| *lists_both).await?;

        // The first minute is for late changes of the addresses.
        tokio::time::sleep(Duration::from_mins(1)).await;
        let version = FileVersion::of(&table)?;
        tokio::time::sleep(Duration::from_mins(2)).await;
        assert_eq!(FileVersion::of(&table)?, version, "the idle node has written its table");

        std::fs::write(&table, "overwritten")?;
        mesh.until(async || lists(1), |is_listed| *is_listed).await?;
        mesh.crash(1).await;
        mesh.until(async || lists(1), |is_listed| !is_listed).await?;
        Ok(())
    })
}

#[test]
fn idle_watch_turns_to_another_voter_when_its_link_falls_silent() -> Result<(), Failure> {
    const CLIENT: usize = 3;
    const LATE_MAX: Duration = Duration::from_secs(5);

    // The short timeouts of a simulation would close the connection before the watch is late.
    let mesh = LocalMesh::simulated(4).config(|_, config| {
        let defaults = Config::default().transport;
        config.transport.idle_timeout = defaults.idle_timeout;
        config.transport.keep_alive = defaults.keep_alive;
    });

    mesh.run(async |mesh| {
        let mut watch = mesh.node(CLIENT).kv().watch("watched", None).await?;

        // The watch stays with its voter until that fails, so one of the cuts hits it.
        for voter in 0..CLIENT {
            let writer = mesh.node(voter).kv().clone();
            let write = async {
                // The watch waits at its voter by then.
                tokio::time::sleep(Duration::from_millis(500)).await;
                mesh.cut(CLIENT, voter).await;
                writer.put("watched", "1").await
            };
            let (event, revision) =
                tokio::join!(tokio::time::timeout(LATE_MAX, watch.next()), write);
            assert!(event.is_ok(), "the event is late without the link to voter {voter}");
            assert_eq!(event??.revision, revision?);
            mesh.heal(CLIENT, voter).await;
            mesh.until_ok(async || mesh.node(CLIENT).kv().get("watched").await).await?;
        }
        Ok(())
    })
}
