//! Three voters, a provider and a caller, and the operations in the forms that the manual teaches.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use macula_tests::nodes::{self, Wait, config_with_seed, responder};
use macula_workload::config::DataPath;
use macula_workload::consensus::ClusterRole::{Client, Founder, Voter};
use macula_workload::entity::{Entities, Entity, EntityContext, Request};
use macula_workload::identity::EphemeralRealm;
use macula_workload::prelude::ServiceRequest;
use macula_workload::pubsub::Subscription;
use macula_workload::{Config, Node, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

pub(crate) const OPERATIONS: [&str; 7] =
    ["procedure", "actor", "message", "put", "get", "entity-write", "entity-read"];

#[derive(Default, Serialize, Deserialize)]
struct Account(u64);

impl Entity for Account {
    const KIND: &str = "account";
}

#[derive(Serialize, Deserialize)]
struct Deposit(u64);

impl Request<Account> for Deposit {
    type Reply = u64;

    async fn handle(self, account: &mut Account, _: &mut EntityContext<Account>) -> Result<u64> {
        account.0 += self.0;
        Ok(account.0)
    }
}

#[derive(Serialize, Deserialize)]
struct Echo(u64);

impl ServiceRequest for Echo {
    const NAME: &str = "echo";
    type Reply = u64;
}

pub(crate) struct Workload {
    caller: Node,
    nodes: Vec<Node>,
    messages: Mutex<Subscription>,
    text: String,
    folder: PathBuf,
}

impl Workload {
    /// Starts the nodes, and waits until each operation has succeeded.
    pub(crate) async fn start() -> anyhow::Result<Self> {
        let folder = std::env::temp_dir().join(format!("macula-counts-{}", std::process::id()));
        let (realm, mut nodes) = (EphemeralRealm::new()?, Vec::new());
        for role in [Founder, Voter, Voter, Client, Client] {
            let mut config = nodes.first().map_or_else(Config::default, config_with_seed);
            config.consensus.folder = DataPath::At(folder.join(nodes.len().to_string()));
            (config.consensus.group.role, config.consensus.group.join) = (role, false);
            config.store_size.ballast_kib = 0;
            let roles: &[&str] = if role == Client { &[] } else { &["voter", "operator"] };
            let credentials = realm.issue_with_roles(roles)?;
            nodes.push(Node::builder().config(config).credentials(credentials).start().await?);
        }
        // The provider is no voter, so the path of a request does not depend on the leader.
        let [founder, voters @ .., provider, caller] = &nodes[..] else { bail!("too few nodes") };
        for voter in voters {
            let is_added = async || founder.kv().operator().add_voter(voter.id()).await.is_ok();
            Wait::LONG.until("the voter is added", is_added).await;
        }
        provider.rpc().serve("echo", |text: String| async { Ok::<_, String>(text) }).await?;
        let service = provider.service("mirror").on(|Echo(number), to| nodes::Request(number, to));
        provider.spawn_child(service.attach(responder("mirror", |number| number))).await?;
        provider.spawn_entities(Entities::<Account>::new().on::<Deposit>()).await?;
        let messages = Mutex::new(provider.pubsub().receive("load").await?);
        let all = Self { caller: caller.clone(), nodes, messages, text: "x".repeat(128), folder };
        for operation in OPERATIONS {
            let attempt = || Wait::new(Duration::from_secs(15)).try_run(all.run(operation, 0));
            Wait::LONG.until(operation, async || matches!(attempt().await, Ok(Ok(())))).await;
        }
        Ok(all)
    }

    /// Runs an operation to its end. Each caller has its own key and entity.
    pub(crate) async fn run(&self, operation: &str, caller: u32) -> anyhow::Result<()> {
        let (node, key) = (&self.caller, || caller.to_string());
        match operation {
            "procedure" => drop(node.rpc().request::<_, String>("echo", &self.text).await?),
            "actor" => drop(node.client("mirror").call(&Echo(7)).await?),
            "message" => {
                node.pubsub().send("load", &self.text).at_least_once().await?;
                self.messages.lock().await.next_message().await.context("no message")?;
            }
            "put" => drop(node.kv().put(key(), Bytes::from_static(&[7; 256])).await?),
            "get" => drop(node.kv().get(key()).await?.context("no value")?),
            "entity-write" => drop(node.entity::<Account>(key()).call(&Deposit(1)).await?),
            "entity-read" => drop(node.entity::<Account>(key()).call(&Deposit(0)).await?),
            _ => bail!("unknown operation {operation}"),
        }
        Ok(())
    }

    /// Stops the clients, and then the voters.
    pub(crate) async fn stop(self) {
        for nodes in self.nodes.chunks(3).rev() {
            join_all(nodes.iter().map(Node::shutdown)).await;
        }
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.folder));
    }
}
