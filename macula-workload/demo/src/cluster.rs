//! Nodes of the demo, in a temporary realm, and their roles.

use std::time::Duration;

use anyhow::Context as _;
use macula_workload::bootstrap::Seed;
use macula_workload::consensus;
use macula_workload::identity::EphemeralRealm;
use macula_workload::names::NamedHandle;
use macula_workload::raft::ClusterMembers;
use macula_workload::remote::{CallError, RemoteHandle, Unavailability};
use macula_workload::supervision::Event;
use macula_workload::transport::tls::Credentials;
use macula_workload::{Config, Node};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::broadcast;

/// Maximum number of nodes that count scores.
const SCORERS_MAX: usize = 3;

/// Maximum time to wait for an expected state before the demo fails.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// Delay before a refused request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Purpose of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DemoRole {
    /// Runs the players and the tournament.
    Players,
    /// Runs the game rooms.
    Rooms,
    /// Runs a scoreboard.
    Scores,
}

impl DemoRole {
    const ALL: [Self; 3] = [Self::Players, Self::Rooms, Self::Scores];

    const fn name(self) -> &'static str {
        match self {
            Self::Players => "players",
            Self::Rooms => "rooms",
            Self::Scores => "scores",
        }
    }
}

/// Node with its name, and the credentials and configuration for its restart.
pub(super) struct DemoNode {
    pub(super) name: String,
    credentials: Credentials,
    config: Config,
    node: Option<Node>,
    pub(super) events: Option<broadcast::Receiver<Event>>,
}

impl DemoNode {
    async fn start(&mut self) -> anyhow::Result<()> {
        let builder = Node::builder().config(self.config.clone());
        let node = builder.credentials(self.credentials.clone()).start().await?;
        // A restarted node listens on the same addresses.
        self.config.transport.listen = node.mesh().listening();
        self.events = Some(node.events());
        self.node = Some(node);
        Ok(())
    }

    /// The node, while it runs.
    pub(super) fn node(&self) -> anyhow::Result<&Node> {
        self.node.as_ref().with_context(|| format!("node {} is not running", self.name))
    }

    pub(super) fn next_event(&mut self) -> Result<Event, broadcast::error::TryRecvError> {
        match &mut self.events {
            Some(events) => events.try_recv(),
            None => Err(broadcast::error::TryRecvError::Empty),
        }
    }
}

/// All nodes of the demo.
pub(super) struct DemoCluster(Vec<DemoNode>);

/// Returns the number of voters: three if there are enough nodes, so that one can fail, and
/// otherwise one.
const fn voters(count: usize) -> usize {
    if count < 3 { 1 } else { 3 }
}

/// Returns the role of a node in the Raft cluster that elects the matchmaker.
const fn cluster_role(number: usize, count: usize) -> consensus::ClusterRole {
    match number {
        0 => consensus::ClusterRole::Founder,
        _ if number < voters(count) => consensus::ClusterRole::Voter,
        _ => consensus::ClusterRole::Client,
    }
}

impl DemoCluster {
    /// Starts the nodes of a new realm, and introduces them to one another.
    pub(super) async fn start(count: usize) -> anyhow::Result<Self> {
        let realm = EphemeralRealm::new()?;
        let mut members = Vec::new();
        for number in 0..count {
            let name = match DemoRole::ALL.get(number) {
                Some(role) if count >= DemoRole::ALL.len() => role.name().to_owned(),
                _ => format!("node{}", number + 1),
            };

            let mut config = Config::default();
            config.node.name.clone_from(&name);
            config.consensus.group.role = cluster_role(number, count);
            let first = members.first().and_then(|first: &DemoNode| first.node.as_ref());
            let seeds = first.into_iter().flat_map(|first| first.mesh().listening());
            config.mesh.bootstrap.seeds = seeds.map(Seed::Address).collect();

            let credentials = realm.issue()?;
            let mut member = DemoNode { name, credentials, config, node: None, events: None };
            member.start().await.with_context(|| format!("node {}", member.name))?;
            members.push(member);
        }

        let cluster = Self(members);
        cluster.exchange_addresses()?;
        // The first node is the founder, and votes already.
        for (_, node) in cluster.nodes().take(voters(count)).skip(1) {
            cluster.add_as_voter(node).await?;
        }
        Ok(cluster)
    }

    /// Makes a node a voter. A restarted node has lost its state, and replaces its earlier member.
    async fn add_as_voter(&self, node: &Node) -> anyhow::Result<()> {
        let operator = self.node(DemoRole::Players)?.kv().operator();
        let added = async {
            loop {
                let members = operator.status(None).await.map(|status| status.members);
                let votes = |members: &ClusterMembers| {
                    members.voters.iter().any(|voter| voter.node() == Ok(node.id()))
                };
                let done = match members {
                    Ok(members) if votes(&members) => operator.replace(node.id(), node.id()).await,
                    Ok(_) => operator.add_voter(node.id()).await,
                    Err(error) => Err(error),
                };
                if done.is_ok() {
                    return;
                }
                // The nodes have not found one another yet.
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(TIMEOUT, added).await.context("a node did not become a voter in time")
    }

    /// Returns the running nodes, with their names.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&str, &Node)> {
        self.0.iter().filter_map(|member| Some((member.name.as_str(), member.node.as_ref()?)))
    }

    /// Returns the running nodes that count scores.
    pub(super) fn scorers(&self) -> impl Iterator<Item = &Node> + Clone {
        self.0.iter().take(SCORERS_MAX).filter_map(|member| member.node.as_ref())
    }

    /// Returns the name of the node with a role.
    pub(super) fn name(&self, role: DemoRole) -> anyhow::Result<&str> {
        Ok(&self.0.get(self.index_of(role)).context("no such node")?.name)
    }

    fn exchange_addresses(&self) -> anyhow::Result<()> {
        for one in self.0.iter().filter_map(|member| member.node.as_ref()) {
            for other in self.0.iter().filter_map(|member| member.node.as_ref()) {
                one.mesh().add_address(other.id(), other.mesh().listening());
            }
        }
        Ok(())
    }

    pub(super) fn members(&mut self) -> &mut [DemoNode] {
        &mut self.0
    }

    /// Returns the index of the node with a role. With few nodes, some have several roles.
    fn index_of(&self, role: DemoRole) -> usize {
        let number = DemoRole::ALL.iter().position(|other| *other == role).unwrap_or_default();
        number % self.0.len().max(1)
    }

    /// Returns true if the node with this role has no other.
    pub(super) fn has_dedicated_node(&self, role: DemoRole) -> bool {
        DemoRole::ALL
            .iter()
            .all(|other| *other == role || self.index_of(*other) != self.index_of(role))
    }

    pub(super) fn member(&mut self, role: DemoRole) -> anyhow::Result<&mut DemoNode> {
        let index = self.index_of(role);
        self.0.get_mut(index).context("no such node")
    }

    pub(super) fn node(&self, role: DemoRole) -> anyhow::Result<&Node> {
        self.0.get(self.index_of(role)).context("no such node")?.node()
    }

    /// Stops a node in good order.
    pub(super) async fn leave(&mut self, role: DemoRole) -> anyhow::Result<()> {
        let node = self.member(role)?.node.take().context("the node is already stopped")?;
        node.shutdown().await?;
        Ok(())
    }

    /// Restarts a node with its identity, at its old address.
    pub(super) async fn restart(&mut self, role: DemoRole) -> anyhow::Result<()> {
        self.member(role)?.start().await?;
        self.exchange_addresses()?;
        if self.index_of(role) < voters(self.0.len()) {
            self.add_as_voter(self.node(role)?).await?;
        }
        Ok(())
    }

    /// Ends a node without a hand-over, as `kill -9` does.
    pub(super) async fn kill(&mut self, role: DemoRole) -> anyhow::Result<()> {
        let node = self.member(role)?.node.take().context("the node is already stopped")?;
        node.kill().await;
        Ok(())
    }

    pub(super) async fn stop(self) -> anyhow::Result<()> {
        for node in self.0.into_iter().filter_map(|member| member.node) {
            node.shutdown().await?;
        }
        Ok(())
    }
}

/// Repeats a call to an actor on another node until there is a response: all requests of the game
/// may be repeated.
pub(super) async fn call_remote<Q: Serialize, R: DeserializeOwned>(
    handle: &RemoteHandle<Q, R>,
    request: &Q,
) -> anyhow::Result<R> {
    let response = async {
        loop {
            match handle.call(request).await {
                Err(CallError::Unavailable(Unavailability::NoAddress)) => {
                    anyhow::bail!("no address of the node is known")
                }
                response => match unless_retryable(response)? {
                    Some(response) => return Ok(response),
                    None => tokio::time::sleep(RETRY_DELAY).await,
                },
            }
        }
    };
    tokio::time::timeout(TIMEOUT, response).await.context("no response in time")?
}

/// Repeats a call to a named actor until there is a response, from any node that serves it by then.
pub(super) async fn call_named<Q: Serialize, R: DeserializeOwned>(
    handle: &NamedHandle<Q, R>,
    request: &Q,
) -> anyhow::Result<R> {
    let response = async {
        loop {
            match handle.call(request).await {
                // The matchmaker is no longer the leader.
                Err(CallError::Failed(_)) => tokio::time::sleep(RETRY_DELAY).await,
                response => match unless_retryable(response)? {
                    Some(response) => return Ok(response),
                    None => tokio::time::sleep(RETRY_DELAY).await,
                },
            }
        }
    };
    tokio::time::timeout(TIMEOUT, response).await.context("no response in time")?
}

/// Returns the response, or `None` if the call must be repeated.
fn unless_retryable<R>(response: Result<R, CallError>) -> anyhow::Result<Option<R>> {
    match response {
        Ok(response) => Ok(Some(response)),
        Err(
            CallError::Unavailable(_)
            | CallError::Interrupted(_)
            | CallError::TimedOut { .. }
            | CallError::RemotePanic
            | CallError::Refused(_),
        ) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::Keypair;

    use super::*;

    #[tokio::test]
    async fn cluster_of_two_has_numbered_nodes_and_restarts_its_client() {
        let mut cluster = DemoCluster::start(2).await.unwrap();
        let names: Vec<_> = cluster.nodes().map(|(name, _)| name).collect();
        assert_eq!(names, ["node1", "node2"]);

        cluster.leave(DemoRole::Rooms).await.unwrap();
        cluster.restart(DemoRole::Rooms).await.unwrap();
        let operator = cluster.node(DemoRole::Players).unwrap().kv().operator();
        assert_eq!(operator.status(None).await.unwrap().members.voters.len(), 1);
        assert_eq!(cluster.nodes().count(), 2);
    }

    #[test]
    fn node_has_no_events_before_its_start() {
        let mut node = DemoNode {
            name: "rooms".to_owned(),
            credentials: EphemeralRealm::new().unwrap().issue().unwrap(),
            config: Config::default(),
            node: None,
            events: None,
        };
        assert_eq!(node.next_event(), Err(broadcast::error::TryRecvError::Empty));
    }

    #[tokio::test(start_paused = true)]
    async fn cluster_gives_up_adding_a_voter_without_its_founder() {
        let cluster = DemoCluster::start(1).await.unwrap();
        cluster.node(DemoRole::Players).unwrap().shutdown().await.unwrap();

        let node = Node::start().await.unwrap();
        let error = cluster.add_as_voter(&node).await.unwrap_err();
        assert_eq!(error.to_string(), "a node did not become a voter in time");
    }

    #[tokio::test(start_paused = true)]
    async fn remote_call_fails_without_an_address() {
        let node = Node::start().await.unwrap();
        let unknown = Keypair::from_seed([7; 32]).node_id();
        let room = node.remote(unknown).handle::<u32, u32>("room");
        let error = call_remote(&room, &1).await.unwrap_err();
        assert_eq!(error.to_string(), "no address of the node is known");
    }

    #[tokio::test(start_paused = true)]
    async fn named_call_is_repeated_while_no_node_serves_the_name() {
        let node = Node::start().await.unwrap();
        let error = call_named(&node.named::<u32, u32>("nobody"), &1).await.unwrap_err();
        assert_eq!(error.to_string(), "no response in time");
    }

    #[test]
    fn call_is_not_repeated_after_an_invalid_response() {
        let error = unless_retryable::<u32>(Err(CallError::NotUnderstood("text".to_owned())));
        assert_eq!(error.unwrap_err().to_string(), "invalid response: text");
    }
}
