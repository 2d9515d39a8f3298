//! Reminders, expiry and the time limits of a kind, in virtual time.

use macula_core::settings::secs;
use tokio::time::sleep;

use super::cart::{Add, Cart, CartOp, Items, carts};
use crate::entity::Error;
use crate::test::{self, LocalMesh};

#[test]
fn periodic_reminder_fires_until_it_is_forgotten() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        mesh.node(0).spawn_entities(carts().idle(secs(1))).await?;
        let cart = mesh.node(0).entity::<Cart>("ada");
        cart.call(&CartOp::Subscribe(secs(4))).await?;
        sleep(secs(14)).await;
        cart.call(&CartOp::Unsubscribe).await?;
        sleep(secs(10)).await;
        assert_eq!(cart.call(&Items).await?, ["tea"; 3]);
        Ok(())
    })
}

#[test]
fn cancelled_expiry_keeps_the_state() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        mesh.node(0).spawn_entities(carts().idle(secs(1))).await?;
        let [kept, expired] = ["ada", "ben"].map(|id| mesh.node(0).entity::<Cart>(id));
        for cart in [&kept, &expired] {
            cart.call(&Add("tea".to_owned())).await?;
            cart.call(&CartOp::Expire(secs(5))).await?;
        }
        kept.call(&CartOp::CancelExpiry).await?;
        sleep(secs(10)).await;
        assert_eq!([kept.call(&Items).await?.len(), expired.call(&Items).await?.len()], [1, 0]);
        Ok(())
    })
}

#[test]
fn volatile_state_ends_when_the_entity_leaves_memory() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        mesh.node(0).spawn_entities(carts().volatile().idle(secs(2))).await?;
        for (pause, count) in [(0, 1), (1, 2), (3, 1)] {
            sleep(secs(pause)).await;
            assert_eq!(
                mesh.node(0).entity::<Cart>("ada").call(&Add("tea".to_owned())).await?,
                count
            );
        }
        Ok(())
    })
}

#[test]
fn request_with_a_key_is_handled_again_after_once_ttl() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        mesh.node(0).spawn_entities(carts().once_ttl(secs(90))).await?;
        let cart = mesh.node(0).entity::<Cart>("ada");
        for (pause, count) in [(0, 1), (89, 1), (2, 2)] {
            sleep(secs(pause)).await;
            assert_eq!(cart.call(&Add("tea".to_owned())).once("order-17").await?, count);
        }
        Ok(())
    })
}

#[test]
fn handler_beyond_its_timeout_fails_and_commits_nothing() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        mesh.node(0).spawn_entities(carts().handler_timeout(secs(1))).await?;
        let cart = mesh.node(0).entity::<Cart>("ada");
        let hung = cart.call(&CartOp::Hang).await;
        assert!(matches!(hung, Err(Error::Failed(_))), "{hung:?}");
        assert_eq!(cart.call(&Add("tea".to_owned())).await?, 1);
        Ok(())
    })
}
