//! Many kinds on one host.

use serde::{Deserialize, Serialize};

use crate::entity::{Entities, Entity};
use crate::test::{self, LocalMesh};
use crate::tests::until;

const KINDS: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];

#[derive(Default, Serialize, Deserialize)]
struct Numbered<const N: usize>;

impl<const N: usize> Entity for Numbered<N> {
    const KIND: &str = KINDS[N];
}

#[test]
fn lone_host_owns_more_shards_than_an_ordinary_lease_has_keys_while_a_voter_is_down() -> test::Result
{
    LocalMesh::simulated(3).run(async |mesh| {
        let node = mesh.node(0);
        mesh.crash(2).await;
        until(async || node.mesh().membership().members().len() == 1).await;

        macro_rules! host {
            ($($number:literal)*) => {
                $(node.spawn_entities(Entities::<Numbered<$number>>::new()).await?;)*
            };
        }
        host!(0 1 2 3 4 5 6 7 8);

        until(async || {
            let kinds = node.entities().placement().await.unwrap().kinds;
            kinds.len() == KINDS.len() && kinds.iter().all(|kind| kind.free == 0)
        })
        .await;
        Ok(())
    })
}
