//! Attempts and back-off of reminders, and keys of calls, through the typed interface.

use std::collections::HashSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::entity::{EntityContext, Error};
use crate::supervision::Backoff;
use crate::test::{self, LocalMesh};
use crate::{Result, entity};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Parcel {
    orders: u32,
    shipped_at_attempt: u32,
}

#[entity(kind = "parcel", crate = crate)]
impl Parcel {
    async fn order(&mut self, cx: &EntityContext<Self>, items: HashSet<u32>) -> Result<usize> {
        cx.committed().await?;
        self.orders += 1;
        cx.remind("ship", Duration::ZERO, &ParcelShip { failures: 2 })?;
        Ok(items.len())
    }

    async fn ship(&mut self, cx: &EntityContext<Self>, failures: u32) -> Result<()> {
        self.shipped_at_attempt = cx.attempt();
        if cx.attempt() > failures { Ok(()) } else { Err(crate::Error::other("no carrier")) }
    }
}

#[test]
fn key_matches_equal_requests_and_reminder_follows_the_back_off_of_its_kind() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let (delay, parcel) = (Duration::from_secs(5), mesh.node(0).entity::<Parcel>("a"));
        let kind = Parcel::entities().backoff(Backoff::exponential(delay, delay));
        mesh.node(0).spawn_entities(kind).await?;
        // Each set has another order.
        for _ in 0..2 {
            assert_eq!(parcel.order((0..50).collect()).once("key").await?, 50);
        }
        let other = parcel.order((1..51).collect()).once("key").await;
        assert!(matches!(other, Err(Error::Conflict(_))), "{other:?}");
        for expected in [0, 3] {
            tokio::time::sleep(Duration::from_secs(6)).await;
            let state = parcel.state().await?;
            assert_eq!((state.orders, state.shipped_at_attempt), (1, expected));
        }
        Ok(())
    })
}
