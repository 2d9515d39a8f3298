//! Access rules for kinds and tenants.

use super::cart::{Add, Cart, CartOp, carts};
use crate::entity::Error;
use crate::identity::EphemeralRealm;
use crate::test::{self, LocalMesh};
use crate::tests::{assert_contains, config_of, until};
use crate::{Config, Node, kv};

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

/// Rules of the manual for a fleet, with carts in place of sites.
const FLEET_RULES: &str = r#"
    { effect = "allow", actions = ["call", "advertise", "publish", "subscribe", "store"], roles = ["device"], names = [
      "device.{name}.**", "macula.entity.cart.{name}", "macula.kv.config/{name}/**",
    ] },
    { effect = "deny", actions = ["call", "advertise", "publish", "subscribe", "store"], roles = ["device"], names = [
      "device.**", "macula.entity.*.**", "macula.kv.config/**",
    ] },
"#;

#[tokio::test]
async fn one_rule_limits_each_device_to_the_name_in_its_certificate() -> crate::Result<()> {
    let realm = EphemeralRealm::new()?;
    let listen = "transport.listen = ['127.0.0.1:0']";
    let mut config = config_of(listen);
    config.access = rules(FLEET_RULES);
    let centre = Node::builder().config(config).credentials(realm.issue()?).start().await?;
    centre.spawn_entities(carts()).await?;
    let mut readings = centre.pubsub().receive("device.*.reading").await?;

    // No device has rules of its own, and each announces the name `site1`.
    let seeds = format!("mesh.seeds = ['{}']", centre.mesh().listening()[0]);
    let config = config_of(&format!("{listen}\n{seeds}\nnode.name = 'site1'"));
    let start =
        |credentials| Node::builder().config(config.clone()).credentials(credentials).start();
    let site1 = start(realm.issue_named("site1", &["device"])?).await?;
    let site2 = start(realm.issue_named("site2", &["device"])?).await?;
    let unnamed = start(realm.issue_with_roles(&["device"])?).await?;

    let tea = Add("tea".to_owned());
    for (number, device) in (1_u8..).zip([&site2, &unnamed]) {
        until(async || device.health().await.is_ready()).await;
        let called = device.entity::<Cart>("site1").call(&tea).await;
        assert!(matches!(called, Err(Error::Forbidden(_))), "{called:?}");
        let put = device.kv().put("config/site1/rate", "1").await;
        assert!(matches!(put, Err(kv::Error::Forbidden(_))), "{put:?}");
        device.pubsub().send("device.site1.reading", &number).await?;

        let denials = || format!("{:?}", centre.mesh().access().audit().recent());
        until(async || denials().matches("device.site1.reading").count() >= number.into()).await;
        assert_contains(denials(), "denied by rule 2");
    }
    assert_eq!(site2.entity::<Cart>("site2").call(&tea).await?, 1);

    assert_eq!(site1.entity::<Cart>("site1").call(&tea).await?, 1);
    site1.kv().put("config/site1/rate", "1").await?;
    site1.pubsub().send("device.site1.reading", &7_u8).await?;
    assert_eq!(readings.next_value::<u8>().await, Some(7));

    for (number, device) in [(1_u8, &site1), (2, &site2), (3, &unnamed)] {
        device
            .rpc()
            .serve("device.site1.id", move |(): ()| async move { Ok::<_, String>(number) })
            .await?;
    }
    for _ in 0..10 {
        assert_eq!(centre.rpc().request::<(), u8>("device.site1.id", &()).await?, 1);
    }

    for node in [site1, site2, unnamed, centre] {
        node.shutdown().await?;
    }
    Ok(())
}
