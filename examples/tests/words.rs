//! The program on three nodes in one process, with a simulated network.

use macula_examples::words;
use macula_workload::test::{self, LocalMesh};

#[test]
fn words_are_counted_and_reported_after_crash_of_a_node() -> test::Result {
    LocalMesh::simulated(3).program(words::start).run(async |mesh| {
        mesh.crash(0).await;
        let node = mesh.node(2);
        let count = async || node.rpc().request("words.count", "to be").await;
        let words: usize = mesh.until_ok(count).await?;
        assert_eq!(words, 2);

        let reports = node.kv().map::<String>("reports/");
        let report = async || reports.get("texts").await;
        mesh.until(report, |texts| matches!(texts, Ok(Some(_)))).await??;
        Ok(())
    })
}

#[test]
fn texts_of_both_sides_of_a_partition_are_counted() -> test::Result {
    LocalMesh::simulated(3).run(async |mesh| {
        let texts = |index| mesh.node(index).crdt().counter("words/texts");
        texts(0).increment(1).await?;
        mesh.isolate(2).await;
        texts(0).increment(1).await?;
        texts(2).increment(1).await?; // needs no majority

        mesh.heal_all().await;
        for index in 0..3 {
            mesh.until(async || texts(index).value().await, |sum| matches!(sum, Ok(3))).await??;
        }
        Ok(())
    })
}
