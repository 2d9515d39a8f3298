//! Order and time limits of the steps of an orderly stop.

use std::time::Duration;

use anyhow::{Result, ensure};
use macula_core::supervision::Worker;
use macula_workload::Node;
use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::realm::{self, Host, Realm, until_converged};

/// Actor that takes some time for its stop, and then counts it in a bucket that its node has not used.
struct CountsAtStop(Node, Duration);

impl Actor for CountsAtStop {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        tokio::time::sleep(self.1).await;
        self.0.crdt().counter("stops/count").increment(1).await?;
        Ok(())
    }
}

/// Starts a node that stays, and two others.
async fn three(realm: &mut Realm) -> Result<[Node; 3]> {
    let stays = realm.start(Host::listening(0), |_config| {}).await?;
    realm.seeds = vec![Host::listening(0)];
    let stops = realm.start(Host::listening(1), |_config| {}).await?;
    let third = realm.start(Host::listening(2), |_config| {}).await?;
    until_converged(&[&stays, &stops, &third]).await?;
    Ok([stays, stops, third])
}

async fn count_at_stop(node: &Node, id: &str, takes: Duration) -> Result<()> {
    let own = node.clone();
    node.spawn(Worker::new(id, move || (CountsAtStop(own.clone(), takes), ()))?).await?;
    Ok(())
}

#[test]
fn slow_workload_writes_replicated_data_until_its_end() -> Result<()> {
    realm::run(async |mut realm| {
        let [stays, stops, _third] = three(&mut realm).await?;
        for id in ["a", "b", "c", "d"] {
            count_at_stop(&stops, id, Duration::from_secs(4)).await?;
        }
        stops.shutdown().await?;
        let count = stays.crdt().counter("stops/count").value().await?;
        ensure!(count == 4, "{count} of 4 stops were counted");
        Ok(())
    })
}

#[test]
fn stop_beside_silent_peer_keeps_its_short_time_limit() -> Result<()> {
    realm::run(async |mut realm| {
        realm.config.node.shutdown = Duration::from_secs(2);
        let [_stays, stops, third] = three(&mut realm).await?;
        stops.rpc().serve("name", async |(): ()| Ok::<_, String>(())).await?;
        realm.crash(Host::listening(2), third).await;
        stops.shutdown().await?;
        Ok(())
    })
}
