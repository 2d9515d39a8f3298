//! Nodes that are replaced by new identities, and nodes that outlast their records.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_infra::bootstrap::Seed;
use macula_infra::contact::Contact;
use macula_infra::dht::proto::table::{RoutingSnapshot, SavedPeer};
use macula_tests::nodes::Wait;
use macula_workload::config::DataPath;
use macula_workload::consensus::ClusterRole;
use macula_workload::dht::{Quorum, RecordCondition};
use macula_workload::{Config, Node};
use test_needs::needs;

use super::realm::{self, Host, Realm, WAIT, until_converged};

const HOUR: Duration = Duration::from_secs(3_600);

/// Number of records, and of names: more than the queue of requests to one peer takes.
const ENTRIES: usize = 300;

fn unchanged(_config: &mut Config) {}

/// Starts a node that provides `service`.
async fn server(realm: &mut Realm, host: Host) -> Result<Node> {
    let node = realm.start(host, unchanged).await?;
    WAIT.try_until(async || *node.mesh().membership().is_known().borrow()).await?;
    node.mesh()
        .dht()
        .entry("any", "service")
        .ttl(HOUR)
        .quorum(Quorum::One)
        .provide(Bytes::new())
        .await?;
    Ok(node)
}

async fn providers(node: &Node, name: &str) -> Result<BTreeSet<NodeId>> {
    let list = node.mesh().dht().entry("any", name).providers(100).await?;
    ensure!(list.is_complete, "the list of {name} is incomplete");
    Ok(list.providers.iter().map(|found| found.provider().node()).collect())
}

#[needs(slow_tier)]
#[test]
fn deploy_by_new_identities_loses_no_entry_and_leaves_no_stale_provider() -> Result<()> {
    realm::run(async |mut realm| {
        realm.config.consensus.group.role = ClusterRole::Client;
        let hosts = [0, 1, 2].map(Host::listening);
        let mut servers = Vec::new();
        for host in hosts {
            servers.push(server(&mut realm, host).await?);
            realm.seeds.push(host);
        }
        let client = realm.start(Host::dialling(3), unchanged).await?;
        WAIT.try_until(async || client.mesh().dht().stats().table.entries == hosts.len()).await?;
        let author = servers.first().context("no server runs")?.mesh().dht().clone();
        let names: Vec<String> = (0..ENTRIES).map(|number| number.to_string()).collect();
        for name in &names {
            author
                .entry("any", name.as_bytes())
                .ttl(HOUR)
                .condition(RecordCondition::Absent)
                .quorum(Quorum::All)
                .put(Bytes::from("value"))
                .await?;
            client
                .mesh()
                .dht()
                .entry("any", name.as_bytes())
                .ttl(HOUR)
                .quorum(Quorum::All)
                .provide(Bytes::new())
                .await?;
        }
        for host in hosts {
            realm.stop(host, servers.remove(0)).await?;
            servers.push(server(&mut realm, host).await?);
        }
        let reader = servers.last().context("no server runs")?;
        ensure!(providers(reader, "service").await? == servers.iter().map(Node::id).collect());
        for name in &names {
            let got = reader.mesh().dht().entry("any", name.as_bytes()).fresh().get().await?;
            ensure!(got.record.is_some(), "the record {name} is lost");
            ensure!(
                providers(reader, name).await? == [client.id()].into(),
                "the name {name} is lost"
            );
        }
        Ok(())
    })
}

/// Returns the id of a node that has stopped, and the node that has its address now.
async fn replaced(realm: &mut Realm, host: Host) -> Result<(NodeId, Node)> {
    realm.config.consensus.group.role = ClusterRole::Client;
    let old = realm.start(host, unchanged).await?;
    let id = old.id();
    realm.stop(host, old).await?;
    Ok((id, realm.start(host, unchanged).await?))
}

#[test]
fn seed_with_id_of_replaced_node_leads_to_mesh() -> Result<()> {
    realm::run(async |mut realm| {
        let (old, new) = replaced(&mut realm, Host::listening(0)).await?;
        let seed =
            Seed::Node { node: old, place: Box::new(Seed::Address(Host::listening(0).address())) };
        let node = realm
            .start(Host::listening(1), |config| config.mesh.bootstrap.seeds = vec![seed])
            .await?;
        until_converged(&[&new, &node]).await
    })
}

#[test]
fn configured_peer_with_new_identity_leads_to_mesh() -> Result<()> {
    realm::run(async |mut realm| {
        let (old, new) = replaced(&mut realm, Host::listening(0)).await?;
        let peers = [(old, vec![Host::listening(0).address()])].into();
        let node = realm.start(Host::listening(1), |config| config.peers = peers).await?;
        ensure!(node.mesh().connect(old).await.is_err(), "another node was taken for the old one");
        until_converged(&[&new, &node]).await
    })
}

#[test]
fn saved_routing_table_with_former_members_slows_no_lookup() -> Result<()> {
    realm::run(async |mut realm| {
        let (old, new) = replaced(&mut realm, Host::listening(0)).await?;
        realm.seeds = vec![Host::listening(0)];
        let contact = Contact::new(old, [Host::listening(9).address()]);
        let saved = RoutingSnapshot { entries: vec![SavedPeer { contact, seen_ago_s: 0 }] };
        let file = std::env::temp_dir().join(format!("macula-table-{}", std::process::id()));
        std::fs::write(&file, serde_json::to_vec(&saved)?)?;
        let node = realm
            .start(Host::listening(1), |config| config.mesh.table_file = DataPath::At(file.clone()))
            .await?;
        until_converged(&[&new, &node]).await?;
        WAIT.try_until(async || *node.mesh().membership().is_known().borrow()).await?;
        let found =
            Wait::new(Duration::from_millis(100)).try_run(providers(&node, "service")).await;
        node.shutdown().await?;
        std::fs::remove_file(file)?;
        ensure!(found??.is_empty());
        Ok(())
    })
}

#[test]
fn node_behind_relay_is_found_after_lifetime_of_its_first_record() -> Result<()> {
    realm::run(async |mut realm| {
        realm.config.consensus.group.role = ClusterRole::Client;
        let relay =
            realm.start(Host::listening(0), |config| config.relay.gives.serve = true).await?;
        realm.seeds = vec![Host::listening(0)];
        let hidden = realm.start(Host::dialling(1), unchanged).await?;
        until_converged(&[&relay, &hidden]).await?;
        tokio::time::sleep(HOUR + HOUR / 10).await;
        let got = relay.mesh().dht().entry("node", hidden.id().as_bytes()).fresh().get().await?;
        ensure!(got.record.is_some(), "the relays of the node are no longer published");
        Ok(())
    })
}
