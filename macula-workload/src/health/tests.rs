//! Readiness of nodes that host entities.

use macula_workload_operations::health::only_waits_for_peers;
use serde::{Deserialize, Serialize};

use super::FindingKind;
use crate::entity::{Entities, Entity, EntityContext, Request};
use crate::test::{self, LocalMesh, NotReached};

#[derive(Default, Serialize, Deserialize)]
struct Price<T>(T);

impl Entity for Price<u64> {
    const KIND: &str = "price";
}

impl Entity for Price<String> {
    const KIND: &str = "price";
}

#[derive(Serialize, Deserialize)]
struct Raise;

impl Request<Price<u64>> for Raise {
    type Reply = ();

    async fn handle(
        self,
        price: &mut Price<u64>,
        _: &mut EntityContext<Price<u64>>,
    ) -> crate::Result<()> {
        price.0 += 1;
        Ok(())
    }
}

async fn until_problems(
    mesh: &LocalMesh,
    index: usize,
    expected: &[FindingKind],
) -> Result<(), NotReached> {
    mesh.until_ok(async || {
        let health = mesh.node(index).health().await;
        let is_expected = health.problems().map(|problem| &problem.kind).eq(expected);
        is_expected.then_some(()).ok_or(health)
    })
    .await
}

#[test]
fn host_is_ready_only_with_voters_store_and_decodable_states() -> test::Result {
    LocalMesh::simulated(2).voters(1).run(async |mesh| {
        let (old, new) = (mesh.node(0), mesh.node(1));
        old.spawn_entities(Entities::<Price<u64>>::new().on::<Raise>()).await?;
        for id in ["tea", "jam"] {
            old.entity::<Price<u64>>(id).call(&Raise).await?;
        }
        let key = "macula/placement/store";
        old.kv().put(key, "no store").await?;

        mesh.cut(0, 1).await;
        new.spawn_entities(Entities::<Price<String>>::new()).await?;
        until_problems(&mesh, 1, &[FindingKind::EntityHostWaiting]).await?;
        assert!(only_waits_for_peers(&new.health().await));

        mesh.heal_all().await;
        until_problems(&mesh, 1, &[FindingKind::EntityStoreUnreached]).await?;
        assert!(!only_waits_for_peers(&new.health().await));
        until_problems(&mesh, 0, &[]).await?;

        old.kv().delete(key).await?;
        until_problems(&mesh, 1, &[FindingKind::EntitiesUndecodable]).await?;
        Ok(())
    })
}

#[test]
fn blocked_candidate_is_named_until_the_voters_respond() -> test::Result {
    LocalMesh::simulated(2).voters(1).run(async |mesh| {
        let until_named = async |expected: bool| {
            mesh.until_ok(async || {
                let health = mesh.node(1).health().await;
                let is_named = health.warnings().any(|it| it.reason.contains("\"boss\" cannot"));
                (is_named == expected).then_some(()).ok_or(health)
            })
            .await
        };
        mesh.cut(0, 1).await;
        let _candidacy =
            mesh.node(1).elections().campaign("boss", crate::election::Options::default())?;
        until_named(true).await?;
        mesh.heal_all().await;
        Ok(until_named(false).await?)
    })
}
