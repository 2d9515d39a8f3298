//! Access rules for kinds and tenants.

use super::cart::{Add, Cart, CartOp, carts};
use crate::entity::Error;
use crate::test::{self, LocalMesh};
use crate::{Config, kv};

fn rules(rules: &str) -> crate::access::RuleSet {
    Config::load(None, [], &[format!("access.rules=[{rules}]")]).unwrap().access
}

#[test]
fn rules_keep_callers_and_messages_from_another_tenant() -> test::Result {
    let deny =
        r#"{ effect = "deny", actions = ["call"], names = ["macula.entity.cart.secret.**"] }"#;
    // Only the host has the rule.
    let mesh = LocalMesh::simulated(2).config(move |index, config| {
        if index == 0 {
            config.access = rules(deny);
        }
    });
    mesh.run(async |mesh| {
        mesh.node(0).spawn_entities(carts()).await?;
        let tea = Add("tea".to_owned());
        for node in mesh.nodes() {
            assert!(matches!(
                node.entity::<Cart>("secret/1").call(&tea).await,
                Err(Error::Forbidden(_))
            ));
            node.entity::<Cart>("secret.not/1").call(&tea).await?;
        }
        let told = mesh
            .node(1)
            .entity::<Cart>("secret.not/1")
            .call(&CartOp::Give("secret/1".to_owned()))
            .await;
        assert!(
            matches!(&told, Err(Error::Failed(reason)) if reason.contains("may not call")),
            "{told:?}"
        );
        assert!(matches!(
            mesh.node(0).entities().list("cart", "", None, 9).await,
            Err(Error::Forbidden(_))
        ));
        Ok(())
    })
}

#[test]
fn node_without_right_to_the_data_reads_the_placement_and_cannot_change_it() -> test::Result {
    let deny =
        r#"{ effect = "deny", actions = ["call"], names = ["macula.kv.macula.entities.**"] }"#;
    let mesh = LocalMesh::simulated(2).voters(1).config(move |index, config| {
        if index == 0 {
            config.access = rules(deny);
        }
    });
    mesh.run(async |mesh| {
        let kv = mesh.node(1).kv().clone();
        assert_eq!(kv.get("macula/placement/store").await, Ok(None));
        let claimed = kv.put("macula/placement/kinds/cart/shard/000", "me").await;
        assert!(matches!(claimed, Err(kv::Error::Forbidden(_))), "{claimed:?}");
        Ok(())
    })
}
