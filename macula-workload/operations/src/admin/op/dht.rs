//! Operations on the distributed hash table.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use macula_infra::dht::DhtInternals as _;
use macula_infra::dht::proto::node::Quorum;
use macula_infra::dht::proto::records::RecordCondition;
use macula_infra::mesh::Mesh;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{count, majority, number};
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::{RequestFailure, shortened};
use crate::admin::operation::Handler;
use crate::admin::scope::AdminScope;

/// Read a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DhtGet {
    /// The key space, such as `any`.
    pub space: String,
    /// The name in the space.
    pub name: String,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct DhtGetResult {
    found: bool,
    #[serde(flatten)]
    record: Option<DhtRecordFields>,
    /// Number of nodes that have this record.
    agreed: usize,
    /// Number of nodes that have responded.
    #[serde(rename = "answered")]
    responded: usize,
}

#[derive(Debug, Serialize, JsonSchema)]
struct DhtRecordFields {
    /// The value, if it is text.
    value: Option<String>,
    value_hex: String,
    author: String,
    sequence: u64,
    /// Seconds since the Unix epoch.
    expires_at_s: u64,
}

impl Handler for DhtGet {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mesh = &call.node.mesh;
        let got = mesh.dht().entry(&self.space, self.name.as_bytes()).fresh().get().await?;
        if got.record.is_none() && got.answered == 0 {
            expect_mesh(mesh)?;
        }

        let record =
            got.record.as_ref().map(|verified| verified.record()).map(|record| DhtRecordFields {
                value: std::str::from_utf8(&record.value).ok().map(str::to_owned),
                value_hex: data_encoding::HEXLOWER.encode(&record.value),
                author: record.author.to_string(),
                sequence: record.sequence,
                expires_at_s: record.expires_at.as_secs(),
            });
        let found = record.is_some();
        Ok(DhtGetResult {
            found,
            record,
            agreed: if found { got.agreed } else { 0 },
            responded: got.answered,
        })
    }
}

/// Store a record, signed by the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DhtPut {
    /// The key space, such as `any`.
    pub space: String,
    /// The name in the space. In `own`, it begins with the id of the node.
    pub name: String,
    /// The value.
    pub value: String,
    /// Time to live in seconds, at most `dht.record_ttl_max`.
    #[serde(default = "number::<3_600>")]
    pub ttl_s: u64,
    /// Required sequence number of the stored record; 0 if no record may exist; by default any. Numbers far
    /// above the time in milliseconds since 1970 are refused.
    pub expected: Option<u64>,
    /// Nodes that must store the record: `one`, `majority`, `all` or a number.
    #[serde(default = "majority")]
    pub quorum: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DhtPutResult {
    pub sequence: u64,
    /// True if enough nodes store the record.
    pub reached: bool,
    /// Number of nodes that store the record.
    #[serde(rename = "kept")]
    pub stored_on: usize,
    pub wanted: usize,
    pub renewed: bool,
    pub nodes: Vec<DhtStoreOutcome>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DhtStoreOutcome {
    pub node: String,
    pub outcome: String,
}

impl Handler for DhtPut {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let condition = match self.expected {
            None => RecordCondition::Any,
            Some(0) => RecordCondition::Absent,
            Some(sequence) => RecordCondition::Sequence(sequence),
        };
        let quorum = parse_quorum(&self.quorum)?;
        let ttl = Duration::from_secs(self.ttl_s);

        let (sequence, stored) = call
            .node
            .mesh
            .dht()
            .entry(self.space.as_str(), self.name.as_bytes())
            .ttl(ttl)
            .condition(condition)
            .quorum(quorum)
            .put(Bytes::from(self.value))
            .await
            .map_err(|error| match error {
                macula_infra::dht::Error::TooLasting { .. } => {
                    RequestFailure::from(error).of_field("ttl_s")
                }
                _ => error.into(),
            })?;

        let nodes = stored.nodes.iter().map(|(node, status)| DhtStoreOutcome {
            node: node.to_string(),
            outcome: call.node.mesh.dht().describe_status(status),
        });
        Ok(DhtPutResult {
            sequence,
            reached: stored.is_reached(),
            stored_on: stored.kept,
            wanted: stored.wanted,
            renewed: stored.is_renewed,
            nodes: nodes.collect(),
        })
    }

    /// The value is data of a program.
    fn is_audited(&self, _scope: AdminScope) -> bool {
        false
    }
}

fn parse_quorum(text: &str) -> Result<Quorum, RequestFailure> {
    let quorum = match text {
        "one" => Some(Quorum::One),
        "majority" => Some(Quorum::Majority),
        "all" => Some(Quorum::All),
        number => number.parse().ok().filter(|number| *number > 0).map(Quorum::N),
    };
    quorum.ok_or_else(|| {
        RequestFailure::invalid(format!(
            "invalid quorum {:?}: use one, majority, all or a number",
            shortened(text)
        ))
    })
}

/// Providers of a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DhtProviders {
    /// The key space, such as `any`.
    pub space: String,
    /// The name in the space.
    pub name: String,
    /// Maximum number of providers.
    #[serde(default = "count::<20>")]
    pub max: usize,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DhtProviderList {
    pub providers: Vec<DhtProviderFields>,
    /// Number of nodes that have responded.
    #[serde(rename = "answered")]
    pub responded: usize,
    /// False if there may be more providers.
    #[schemars(with = "bool")]
    pub complete: Option<bool>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DhtProviderFields {
    pub node: String,
    pub addresses: Vec<SocketAddr>,
    pub metadata: String,
}

impl Handler for DhtProviders {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mesh = &call.node.mesh;
        let found = mesh.dht().entry(&self.space, &self.name).providers(self.max).await?;
        if found.providers.is_empty() && found.answered == 0 {
            expect_mesh(mesh)?;
        }

        let providers =
            found.providers.iter().map(|verified| verified.provider()).map(|provider| {
                DhtProviderFields {
                    node: provider.node().to_string(),
                    addresses: provider.contact.addresses.clone(),
                    metadata: String::from_utf8_lossy(&provider.metadata).into_owned(),
                }
            });
        Ok(DhtProviderList {
            providers: providers.collect(),
            responded: found.answered,
            complete: Some(found.is_complete),
        })
    }
}

/// Fails until the node has found its mesh: before that, a missing record proves nothing.
fn expect_mesh(mesh: &Mesh) -> Result<(), RequestFailure> {
    let is_known = *mesh.membership().is_known().borrow();
    if !is_known {
        return Err(RequestFailure::unavailable("this node has not found its mesh yet: try again"));
    }
    Ok(())
}

/// Nodes closest to the key of a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DhtLookup {
    /// The key space, such as `any`.
    pub space: String,
    /// The name in the space.
    pub name: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DhtLookupResult {
    pub key: String,
    pub nodes: Vec<DhtContactFields>,
    /// Number of queried nodes.
    #[serde(rename = "asked")]
    pub queried: usize,
    pub hops: usize,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DhtContactFields {
    pub node: String,
    pub addresses: Vec<SocketAddr>,
    /// Only in the routing table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen_ago_s: Option<u64>,
}

impl Handler for DhtLookup {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let dht = call.node.mesh.dht();
        let key = dht.checked_key(&self.space, self.name.as_bytes())?;
        let found = dht.lookup(key).await?;

        let nodes =
            found.closest.iter().map(|peer| peer.contact()).map(|contact| DhtContactFields {
                node: contact.node.to_string(),
                addresses: contact.addresses.clone(),
                seen_ago_s: None,
            });
        Ok(DhtLookupResult {
            key: key.to_string(),
            nodes: nodes.collect(),
            queried: found.asked,
            hops: found.hops,
        })
    }
}

/// Routing table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DhtTable {}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DhtTableStatus {
    pub entries: Vec<DhtContactFields>,
    pub buckets: usize,
    pub questionable: usize,
    pub cached: usize,
    /// Number of records that the node stores.
    pub records: usize,
    /// Number of providers that the node stores.
    pub providers: usize,
    /// Estimate of the number of nodes.
    pub population: Option<f64>,
}

impl Handler for DhtTable {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let dht = call.node.mesh.dht();
        let entries = dht.saved().entries.into_iter().map(|saved| DhtContactFields {
            node: saved.contact.node.to_string(),
            addresses: saved.contact.addresses,
            seen_ago_s: Some(saved.seen_ago_s),
        });
        let stats = dht.stats();
        Ok(DhtTableStatus {
            entries: entries.collect(),
            buckets: stats.table.buckets,
            questionable: stats.table.questionable,
            cached: stats.table.cached,
            records: stats.records,
            providers: stats.providers,
            population: stats.population,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{RequestFailure, expect_mesh};
    use crate::tests::{node_with, until};

    #[tokio::test(start_paused = true)]
    async fn empty_dht_result_counts_only_if_the_mesh_is_known() {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let seed = silent.local_addr().unwrap();
        let joining = node_with(&format!("nat.tcp = false\nmesh.seeds = ['{seed}']")).await;
        let reason = "this node has not found its mesh yet: try again";
        assert_eq!(expect_mesh(joining.mesh()), Err(RequestFailure::unavailable(reason)));
        let alone = node_with("").await;
        until(async || expect_mesh(alone.mesh()).is_ok()).await;
    }
}
