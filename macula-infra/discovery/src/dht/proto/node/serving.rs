//! Operations that this node executes for others.

use std::time::Instant;

use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

use super::{DhtMode, Kademlia, OUTPUTS_MAX, Output, RecordRole};
use crate::dht::key::KademliaId;
use crate::dht::proto::limits::{DhtAdmission, DhtPenaltyReason};
use crate::dht::proto::peer::KeyedContact;
use crate::dht::signed::ContentRejected;
use crate::dht::wire::{
    CONTACTS_MAX, DhtRejectReason, DhtReply, KademliaRpc, OpResult, PROVIDERS_MAX,
};

/// Sender of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct DhtRequester<'a> {
    pub(super) contact: &'a Contact,
    /// True if the sender uses the names of another realm.
    pub(super) is_foreign: bool,
}

impl Kademlia {
    /// Handles a request of a peer. The reply is immediate, with one result for each operation.
    pub(super) fn request(
        &mut self,
        now: Instant,
        requester: DhtRequester<'_>,
        id: u64,
        ops: Option<Vec<KademliaRpc>>,
    ) {
        let from = requester.contact;
        let Some(ops) = ops else {
            return self.penalize(now, from.node, DhtPenaltyReason::Malformed);
        };
        if self.out.len() >= OUTPUTS_MAX {
            // The driver of this node does not catch up; the peer's request times out.
            self.stats.limited += 1;
            return;
        }

        let results: Vec<OpResult> =
            ops.into_iter().map(|op| self.serve(now, requester, op)).collect();
        self.emit(Output::Reply { to: from.node, id, reply: DhtReply::fitting(results) });

        if !from.addresses.is_empty() {
            // The peer is alive. Its own ping shows whether it can be dialled.
            self.table.add_candidate(now, &KeyedContact::new(from.clone()));
        }
    }

    /// Executes an operation. A peer of another realm finds nodes here, but no records of this
    /// realm.
    fn serve(&mut self, now: Instant, requester: DhtRequester<'_>, op: KademliaRpc) -> OpResult {
        #[cfg(any(test, feature = "harness"))]
        if let Some(lie) = self.lies.instead_of(&op) {
            return lie;
        }

        let DhtRequester { contact: from, is_foreign } = requester;
        match self.limits.admit(now, from.node, op.cost()) {
            DhtAdmission::Admitted => {}
            DhtAdmission::Busy { retry_in } | DhtAdmission::Ignored { left: retry_in } => {
                self.stats.limited += 1;
                return OpResult::Refused(DhtRejectReason::Busy { retry_in });
            }
        }

        self.stats.served += 1;
        let at = self.read_clocks(now);
        let is_server = self.mode == DhtMode::Server;
        match op {
            KademliaRpc::Ping => OpResult::Pong,
            KademliaRpc::FindNode { target } => {
                OpResult::Nodes { contacts: self.contacts(&target, from) }
            }
            KademliaRpc::FindValue { key } => {
                let contacts = self.contacts(&key, from);
                if is_foreign {
                    self.report_foreign(now, from.node, &key);
                }
                match self.records.get(now, &key) {
                    Some(record) if is_server && !is_foreign => {
                        OpResult::Value { record: record.clone(), contacts }
                    }
                    _ => OpResult::Nodes { contacts },
                }
            }
            KademliaRpc::FindProviders { key, .. } if is_foreign => {
                self.report_foreign(now, from.node, &key);
                let contacts = self.contacts(&key, from);
                OpResult::Providers { providers: Vec::new(), total: 0, contacts }
            }
            KademliaRpc::FindProviders { key, max } => {
                let contacts = self.contacts(&key, from);
                let total = u64::try_from(self.providers.count(now, &key)).unwrap_or(u64::MAX);
                let providers = self.providers.find(now, &key, max.min(PROVIDERS_MAX));
                OpResult::Providers { providers, total, contacts }
            }
            KademliaRpc::Store { .. } | KademliaRpc::Provide { .. } if is_foreign => {
                let refused = OpResult::Refused(DhtRejectReason::OtherRealm);
                self.store_result(now, from.node, Ok(refused))
            }
            KademliaRpc::Store { record, condition } if is_server => {
                let verified = record.verify_from(from.node, at.since_epoch, &self.rules);
                let stored = verified.map(|record| {
                    self.cache.forget(&record.key());
                    let origin = self.origin(record.record().author, from.node);
                    self.records.put_from(at, &record, condition, origin).into()
                });
                self.store_result(now, from.node, stored)
            }
            KademliaRpc::Provide { provider } if is_server => {
                let verified = provider.verify_from(from.node, at.since_epoch, &self.rules);
                let stored = verified.map(|provider| {
                    let origin = self.origin(provider.provider().node(), from.node);
                    self.providers.put_from(at, &provider, origin).into()
                });
                self.store_result(now, from.node, stored)
            }
            KademliaRpc::Store { .. }
            | KademliaRpc::Provide { .. }
            | KademliaRpc::Unknown { .. } => OpResult::Refused(DhtRejectReason::Unsupported),
        }
    }

    /// Returns the result of storing a record or provider of a peer. Reports a refusal, and
    /// penalizes an offence.
    fn store_result(
        &mut self,
        now: Instant,
        from: NodeId,
        stored: Result<OpResult, ContentRejected>,
    ) -> OpResult {
        let result = stored.unwrap_or_else(|refusal| {
            if let Some(offence) = DhtPenaltyReason::of(&refusal) {
                self.penalize(now, from, offence);
            }
            refusal.into()
        });
        if let OpResult::Refused(refusal) = &result {
            self.refuse(from, RecordRole::Replica, refusal.clone());
        }
        result
    }

    /// Reports a node of another realm that requests a record stored here. Requests for other keys
    /// concern its own realm.
    fn report_foreign(&mut self, now: Instant, from: NodeId, key: &KademliaId) {
        let is_here = self.records.get(now, key).is_some() || self.providers.count(now, key) > 0;
        if is_here {
            self.refuse(from, RecordRole::Server, DhtRejectReason::OtherRealm);
        }
    }

    /// Returns the closest known nodes to a key, without the sender of the request.
    fn contacts(&self, key: &KademliaId, requester: &Contact) -> Vec<Contact> {
        let closest = self.table.closest(*key, CONTACTS_MAX);
        let others = closest.iter().filter(|peer| peer.node() != requester.node);
        others.map(|peer| peer.contact().clone()).collect()
    }
}
