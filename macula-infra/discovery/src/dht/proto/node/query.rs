//! Queries in progress: each has a lookup and a purpose.

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

use super::api::{CommandId, DhtStoreStatus, PutRecordOk, Quorum};
use super::quorum::{FoundProviders, QuorumTally};
use crate::dht::key::KademliaId;
use crate::dht::proto::lookup::Lookup;
use crate::dht::proto::published::RepublishKey;
use crate::dht::proto::records::RecordCondition;
use crate::dht::proto::requests::{DhtOperationId, DhtOperationOutcome};
use crate::dht::provider::VerifiedProviderEntry;
use crate::dht::record::VerifiedRecordEntry;
use crate::dht::signed::ContentRejected;
use crate::dht::validation::RecordPolicy;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

/// Identifier of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DhtQueryId(pub(super) u64);

/// Lookup with its purpose.
#[derive(Debug)]
pub(super) struct DhtQuery {
    pub(super) lookup: Lookup,
    pub(super) deadline: Instant,
    pub(super) kind: DhtQueryKind,
    /// Operations of the lookup, and those that store.
    pub(super) operations: Vec<DhtOperationId>,
    /// True if overload prevented a request or its response.
    pub(super) is_overloaded: bool,
}

/// Purpose of a query.
#[derive(Debug)]
pub(super) enum DhtQueryKind {
    /// Find nodes, for a command or for the routing table.
    Nodes(Option<CommandId>),
    /// Find a record, for a command that bypasses the cache or for all callers that wait for it.
    Value(QuorumTally, Option<CommandId>),
    /// Find providers.
    Providers { command: CommandId, max: usize, found: FoundProviders },
    /// Store a record or provider with the closest nodes.
    Store(DhtStoreQuery),
}

/// Part of a node's response that the lookup needs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StepResponse {
    pub(super) contacts: Vec<Contact>,
    /// True if the node has the record, or a provider.
    pub(super) found: bool,
}

impl DhtQueryKind {
    /// Returns the command that waits for the query, if there is exactly one.
    pub(super) const fn command(&self) -> Option<CommandId> {
        match self {
            Self::Nodes(command) | Self::Value(_, command) => *command,
            Self::Providers { command, .. } => Some(*command),
            Self::Store(store) => store.command,
        }
    }

    /// Returns true if the query stores a withdrawal.
    pub(super) fn is_withdrawal(&self) -> bool {
        let Self::Store(DhtStoreQuery { item: DhtStoreItem::Provider { provider }, .. }) = self
        else {
            return false;
        };
        provider.provider().is_withdrawal()
    }

    /// Returns the operation for the nodes on the way.
    pub(super) const fn request(&self, key: KademliaId) -> KademliaRpc {
        match self {
            Self::Nodes(_) | Self::Store(_) => KademliaRpc::FindNode { target: key },
            Self::Value(..) => KademliaRpc::FindValue { key },
            Self::Providers { found, .. } => {
                KademliaRpc::FindProviders { key, max: found.page_len() }
            }
        }
    }

    /// Adds the response of a node, given the wall-clock time and the key. The error is the reason
    /// why a record or provider is refused, if the response has one.
    pub(super) fn add_response(
        &mut self,
        node: NodeId,
        outcome: DhtOperationOutcome,
        since_epoch: Duration,
        key: KademliaId,
        rules: &RecordPolicy,
    ) -> Result<StepResponse, Option<ContentRejected>> {
        let DhtOperationOutcome::Answered(result) = outcome else { return Err(None) };
        match (self, result) {
            (Self::Value(tally, _), OpResult::Value { record, contacts }) => {
                // Nodes return the same record. One verification is enough.
                let verified = match tally.verified(&record) {
                    Some(known) => Ok(known.clone()),
                    None if tally.is_earlier(&record) => {
                        record.revalidate(since_epoch, Some(key), rules)
                    }
                    None => record.verify(since_epoch, Some(key), rules),
                };

                match verified {
                    Ok(record) => tally.add_record(node, record),
                    // The node has other access rules. Its record does not count, but its contacts do.
                    Err(refusal) if refusal.is_of_rules() => {
                        tally.add_absent();
                        return Ok(StepResponse { contacts, found: false });
                    }
                    Err(refusal) => return Err(Some(refusal)),
                }
                Ok(StepResponse { contacts, found: true })
            }
            (Self::Value(tally, _), OpResult::Nodes { contacts }) => {
                tally.add_absent();
                Ok(StepResponse { contacts, found: false })
            }
            (Self::Providers { found, .. }, OpResult::Providers { providers, total, contacts }) => {
                let verified = providers
                    .iter()
                    // Nodes return the same providers. One verification of each is enough.
                    .map(|provider| match found.verified(provider) {
                        Some(known) => Ok(known.clone()),
                        None => provider.verify(since_epoch, Some(key), rules),
                    })
                    // Clocks and access rules differ between nodes. The other entries count.
                    .filter(|verified| !matches!(verified, Err(refusal) if refusal.is_harmless()))
                    .collect::<Result<Vec<_>, _>>()?;

                let has_any = !verified.is_empty();
                found.add_response(verified);
                found.expect(providers.len(), usize::try_from(total).unwrap_or(usize::MAX));
                Ok(StepResponse { contacts, found: has_any })
            }
            (Self::Nodes(_) | Self::Store(_), OpResult::Nodes { contacts }) => {
                Ok(StepResponse { contacts, found: false })
            }
            (_, _) => Err(None),
        }
    }
}

/// Record or provider to store.
#[derive(Debug, Clone)]
pub(super) enum DhtStoreItem {
    Record { record: Box<VerifiedRecordEntry>, condition: RecordCondition },
    Provider { provider: Box<VerifiedProviderEntry> },
}

impl DhtStoreItem {
    pub(super) fn key(&self) -> KademliaId {
        let (RepublishKey::Record(key) | RepublishKey::Provider(key)) = self.republish_key();
        key
    }

    pub(super) fn republish_key(&self) -> RepublishKey {
        match self {
            Self::Record { record, .. } => RepublishKey::Record(record.key()),
            Self::Provider { provider } => RepublishKey::Provider(provider.key()),
        }
    }

    /// Returns the operation for the nodes that are to store the item.
    pub(super) fn request(&self) -> KademliaRpc {
        match self {
            Self::Record { record, condition } => {
                KademliaRpc::Store { record: record.signed().clone(), condition: *condition }
            }
            Self::Provider { provider } => {
                KademliaRpc::Provide { provider: provider.signed().clone() }
            }
        }
    }
}

/// Storage of a record or provider.
#[derive(Debug)]
pub(super) struct DhtStoreQuery {
    pub(super) command: Option<CommandId>,
    pub(super) item: DhtStoreItem,
    quorum: Quorum,
    /// Number of nodes to find, if the lookup was widened.
    pub(super) widened: Option<usize>,
    /// Target nodes and their results.
    pub(super) nodes: Vec<(NodeId, Option<DhtStoreStatus>)>,
}

impl DhtStoreQuery {
    pub(super) const fn new(
        command: Option<CommandId>,
        item: DhtStoreItem,
        quorum: Quorum,
    ) -> Self {
        Self { command, item, quorum, widened: None, nodes: Vec::new() }
    }

    /// Returns the time of the newer issue that nodes store instead of this one: the median, since
    /// a node may lie.
    pub(super) fn newer_issue(&self) -> Option<Duration> {
        let newer = |(_, status): &(NodeId, Option<DhtStoreStatus>)| match status {
            Some(DhtStoreStatus::Refused(DhtRejectReason::Older { stored })) => Some(*stored),
            _ => None,
        };
        let mut newer: Vec<u64> = self.nodes.iter().filter_map(newer).collect();
        newer.sort_unstable();
        newer.get(newer.len() / 2).copied().map(Duration::from_millis)
    }

    /// Returns true if most nodes store a newer record, and none stores this one.
    pub(super) fn is_superseded(&self) -> bool {
        let statuses = || self.nodes.iter().filter_map(|(_, status)| status.as_ref());
        let is_older = |status: &&DhtStoreStatus| {
            matches!(status, DhtStoreStatus::Refused(DhtRejectReason::Older { .. }))
        };
        statuses().filter(is_older).count() > self.nodes.len() / 2
            && !statuses().any(DhtStoreStatus::is_kept)
    }

    /// Adds the result of a node. Returns true if all nodes have one.
    pub(super) fn add_result(&mut self, node: NodeId, result: DhtStoreStatus) -> bool {
        if let Some((_, status)) = self.nodes.iter_mut().find(|(target, _)| *target == node) {
            status.get_or_insert(result);
        }
        self.nodes.iter().all(|(_, status)| status.is_some())
    }

    pub(super) fn result(&self) -> PutRecordOk {
        let silent = DhtStoreStatus::Failed("no response");
        let status = |status: &Option<DhtStoreStatus>| status.as_ref().unwrap_or(&silent).clone();
        let nodes: Vec<(NodeId, DhtStoreStatus)> =
            self.nodes.iter().map(|(node, of_node)| (*node, status(of_node))).collect();
        let kept = nodes.iter().filter(|(_, status)| status.is_kept()).count();
        let wanted = self.quorum.of(nodes.len());
        PutRecordOk { nodes, kept, wanted, is_renewed: false }
    }
}
