//! Inputs and timeouts of a node, and the outputs of its parts.
//!
//! The inputs also report the members of the mesh, whose entries have precedence over those of
//! unknown authors.

use std::time::Instant;

use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_infra_transport::contact::Contact;

use super::serving::DhtRequester;
use super::{
    BOOTSTRAP_TIME_MAX, DhtOperationContext, Input, Kademlia, MAINTENANCE_TIMEOUT, Output, Purpose,
    REPLICATE_DELAY_MAX,
};
use crate::dht::key::KademliaId;
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::requests::{self, DhtOperationId, DhtOperationOutcome};
use crate::dht::proto::usage::EntryOrigin;
use crate::dht::proto::{lookup, published, records, table};
use crate::dht::wire::KademliaRpc;

/// Maximum number of remembered members. The entries of others have no precedence.
const MEMBERS_MAX: usize = 262_144;

impl Kademlia {
    /// Executes the outputs of all parts.
    fn drive_parts(&mut self, now: Instant) {
        loop {
            if let Some(output) = self.requests.poll_output() {
                self.on_request_output(now, output);
            } else if let Some(output) = self.table.poll_output() {
                match output {
                    table::Output::Refresh { key } if !self.needs_refresh(now, key) => {}
                    table::Output::Refresh { key } => self.refresh(now, key),
                    table::Output::Ping { peer } => {
                        let deadline = now + MAINTENANCE_TIMEOUT;
                        self.submit(now, peer, KademliaRpc::Ping, deadline, Purpose::Ping);
                    }
                }
            } else if let Some(records::Output::Replicate { key }) = self.records.poll_output() {
                if let Some(record) = self.records.get(now, &key).cloned() {
                    self.store_again(now, &record);
                }
            } else if let Some(output) = self.published.poll_output() {
                match output {
                    published::Output::Store { record, .. } => self.store_again(now, &record),
                    published::Output::Issue { key, provider } => {
                        self.emit(Output::Sign { key, provider });
                    }
                }
            } else {
                return self.end_departure();
            }
        }
    }

    fn on_request_output(&mut self, now: Instant, output: requests::Output) {
        match output {
            requests::Output::Send { id, to, ops, .. } => self.emit(Output::Send { id, to, ops }),
            requests::Output::Done { op_id, outcome, .. } => {
                self.on_operation_outcome(now, op_id, outcome);
            }
            requests::Output::Slow { op_id } => {
                if let Some(DhtOperationContext { peer, purpose: Purpose::Step(query) }) =
                    self.operations.get(&op_id)
                {
                    self.feed(now, *query, lookup::Input::Slow { node: peer.node() });
                }
            }
            requests::Output::Misbehaved { peer, misbehaviour } => {
                self.penalize(now, peer, DhtPenaltyReason::of_misbehaviour(misbehaviour));
            }
        }
    }

    /// Handles the outcome of an operation.
    fn on_operation_outcome(
        &mut self,
        now: Instant,
        op_id: DhtOperationId,
        outcome: DhtOperationOutcome,
    ) {
        let Some(DhtOperationContext { peer, purpose }) = self.operations.remove(&op_id) else {
            return;
        };

        match &outcome {
            DhtOperationOutcome::Answered(_) => self.on_contact(now, &peer, false),
            DhtOperationOutcome::TimedOut | DhtOperationOutcome::Undelivered(_) => {
                // The membership reports a node that returns.
                if self.is_preferred(peer.node()) {
                    self.table.on_failure(now, &peer);
                } else {
                    self.table.forget(&peer);
                }
            }
            // Such outcomes do not concern the peer, or were reported before.
            DhtOperationOutcome::Misbehaved(_)
            | DhtOperationOutcome::Busy(_)
            | DhtOperationOutcome::TooLong { .. } => {}
        }

        match purpose {
            Purpose::Step(query) => self.on_step_outcome(now, query, &peer, outcome),
            Purpose::Store(query) => self.on_store_outcome(now, query, peer.node(), outcome),
            Purpose::Transfer(item) => self.on_transfer_outcome(now, peer.node(), item, &outcome),
            Purpose::Ping | Purpose::Repair => {}
        }
    }

    /// Handles a node that has joined or left the mesh.
    fn set_member(&mut self, now: Instant, node: NodeId, is_member: bool) {
        let has_changed = match is_member {
            true => self.members.len() < MEMBERS_MAX && self.members.insert(node),
            false => self.members.remove(&node),
        };
        if !has_changed {
            return;
        }

        self.records.set_member(node, is_member);
        self.providers.set_member(now, node, is_member);
        self.members_changed_at = Some(now);

        if !is_member {
            self.has_lost_members = true;
            self.published.expedite_stored_by(now, node, REPLICATE_DELAY_MAX);
        } else if self.has_lost_members {
            // A partition may have healed, whose other side has dropped the providers of this node.
            self.published.expedite_providers(now, REPLICATE_DELAY_MAX);
        }
    }

    /// Returns true if a refresh of a key may find a node that the routing table lacks. The membership reports each new
    /// node, so that is only so if the table is incomplete, and the members have changed since the last refresh.
    pub(super) fn needs_refresh(&self, now: Instant, key: KademliaId) -> bool {
        let table::Config { refresh_after, refresh_own_after, .. } = self.config.table;
        let interval = if key == self.own.key() { refresh_own_after } else { refresh_after };
        // The interval of a refresh has jitter, so a quarter more covers the time since the last
        // one.
        let has_changed = self.members_changed_at.is_some_and(|at| now < at + interval * 5 / 4);

        let table = self.table.stats();
        let is_incomplete = table.entries + table.cached < self.members.len();
        self.members.is_empty() || table.questionable > 0 || (has_changed && is_incomplete)
    }

    /// Returns true for a member. Without known members, all nodes are equal.
    ///
    /// A search returns such providers before others. The routing table keeps such a node although it
    /// has failed.
    pub(super) fn is_preferred(&self, node: NodeId) -> bool {
        self.members.is_empty() || self.members.contains(&node) || node == self.own.node()
    }

    /// Returns the origin of an entry that `sender` hands over.
    pub(super) fn origin(&self, author: NodeId, sender: NodeId) -> EntryOrigin {
        let is_member = author == self.own.node() || self.members.contains(&author);
        EntryOrigin { relayed_by: (sender != author).then_some(sender), is_member }
    }
}

impl Machine for Kademlia {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Command { id, command, deadline } => self.command(now, id, command, deadline),
            Input::Renew(record) => self.renew(now, &record),
            Input::Forget { id } => self.forget(id),
            Input::Signed { key, provider } => self.issue(now, key, &provider),
            Input::Request { from, is_foreign, id, ops } => {
                let requester = DhtRequester { contact: &from, is_foreign };
                self.request(now, requester, id, ops);
            }
            Input::Reply { from, id, results } => {
                self.requests.on_response(now, from, id, results);
            }
            Input::Undelivered { id, fault } => self.requests.on_undelivered(now, id, fault),
            Input::Connected(contact) => self.on_contact(now, &contact.into(), false),
            Input::Restarted(contact) => self.on_contact(now, &contact.into(), true),
            Input::MembersAdded(contacts) => {
                for contact in contacts {
                    self.set_member(now, contact.node, true);
                    self.table.add_candidate(now, &contact.into());
                }
            }
            Input::Lost { node, is_connected } => {
                self.requests.on_connection_lost(now, node, is_connected);
            }
            Input::Gone(node) => {
                self.set_member(now, node, false);

                self.table.forget(&Contact::new(node, []).into());
                self.transfers.cancel(node);
                // Pending requests to the peer will get no response.
                self.requests.on_connection_lost(now, node, false);
            }
            Input::WallClock(since_epoch) => self.set_clock(now, since_epoch),
            Input::Resumed => self.published.expedite_providers(now, BOOTSTRAP_TIME_MAX),
            Input::Mode(mode) => self.mode = mode,
        }

        self.drive_parts(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.requests.handle_timeout(now);
        self.table.handle_timeout(now);
        self.records.handle_timeout(now);
        self.providers.handle_timeout(now);
        self.published.handle_timeout(self.read_clocks(now));
        self.cache.handle_timeout(now);

        while let Some(node) = self.transfers.next_resumed(now) {
            self.transfer(now, node);
        }
        while let Some(id) = self.deadlines.due(now) {
            if let Some(query) = self.queries.get_mut(&id) {
                query.lookup.handle_timeout(now);
            }
            self.drive(now, id);
        }

        self.drive_parts(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let deadline = self.deadlines.next().map(|(at, _query)| (at, "lookup deadline"));
        let parts = [
            self.requests.poll_timeout(),
            self.table.poll_timeout(),
            self.records.poll_timeout(),
            self.providers.poll_timeout(),
            self.published.poll_timeout(),
            self.cache.poll_timeout(),
            self.transfers.poll_timeout(),
            deadline,
        ];
        parts.into_iter().flatten().min_by_key(|(at, _reason)| *at)
    }
}
