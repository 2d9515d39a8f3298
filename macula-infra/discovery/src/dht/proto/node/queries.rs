//! Queries of a node: lookups for commands and for maintenance.

use std::time::Instant;

use macula_core::machine::Machine as _;

use super::handoff::LEAVING;
use super::query::{DhtQuery, DhtQueryId, DhtQueryKind, DhtStoreItem, DhtStoreQuery, StepResponse};
use super::quorum::{FoundProviders, QuorumTally};
use super::{
    Command, CommandId, DhtQueryError, DhtQueryResult, GetRecordOk, Kademlia, MAINTENANCE_TIMEOUT,
    Output, PendingProvider, Purpose, QUERIES_MAX, RETRY_DELAY_MAX, RecordRole,
};
use crate::dht::key::KademliaId;
use crate::dht::proto::cache::{CachedAnswer, SearchOutcome};
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::lookup::{self, DhtLookupOutcome, DhtStopReason, Lookup};
use crate::dht::proto::peer::KeyedContact;
use crate::dht::proto::requests::DhtOperationOutcome;
use crate::dht::wire::{CONTACTS_MAX, DhtRejectReason, KademliaRpc, OpResult};

/// Failure of a command that overload leaves without a reliable result. The caller can try again.
pub(super) const OVERLOADED: DhtQueryError = DhtQueryError::Busy("too many concurrent operations");

impl Kademlia {
    pub(super) fn command(
        &mut self,
        now: Instant,
        id: CommandId,
        command: Command,
        deadline: Instant,
    ) {
        match command {
            Command::Lookup { key } => {
                self.start_query(now, key, DhtQueryKind::Nodes(Some(id)), deadline);
            }
            Command::Get { key, fresh } => self.get(now, id, key, fresh, deadline),
            Command::GetAny { key } => {
                let tally = self.own_tally(now, &key).with_first_record();
                self.start_query(now, key, DhtQueryKind::Value(tally, Some(id)), deadline);
            }
            Command::Find { key, max } => {
                let found = self.own_providers(now, &key, max);
                let kind = DhtQueryKind::Providers { command: id, max, found };
                self.start_query(now, key, kind, deadline);
            }
            Command::Put { record, condition, quorum } => {
                match record.verify(self.read_clocks(now).since_epoch, None, &self.rules) {
                    Err(refusal) => self.fail(id, refusal.into()),
                    Ok(record) => {
                        self.cache.forget(&record.key());
                        let item = DhtStoreItem::Record { record: Box::new(record), condition };
                        let store = DhtStoreQuery::new(Some(id), item, quorum);
                        self.start_store(now, store, deadline);
                    }
                }
            }
            Command::Leave => self.leave(now, id),
            Command::Provide { .. } if self.departure.is_some() => self.fail(id, LEAVING),
            Command::Provide { provider, ttl, quorum } => {
                let at = self.read_clocks(now);
                let key = provider.key();
                if self.published.provide(at, provider, ttl).is_ok() {
                    self.expect_issue(key, PendingProvider { command: id, quorum, deadline });
                } else {
                    let full = "this node publishes dht.published.count_max providers";
                    self.fail(id, DhtQueryError::Busy(full));
                }
            }
            Command::Withdraw { key, quorum } => {
                match self.published.withdraw(self.read_clocks(now), key) {
                    None => self.fail(id, DhtQueryError::NotProvided),
                    Some(provider) => {
                        self.expect_issue(key, PendingProvider { command: id, quorum, deadline });
                        self.emit(Output::Sign { key, provider });
                    }
                }
            }
        }
    }

    fn expect_issue(&mut self, key: KademliaId, issue: PendingProvider) {
        if let Some(before) = self.issues.insert(key, issue) {
            let replaced = "replaced by a newer request for the same key";
            self.fail(before.command, DhtQueryError::Busy(replaced));
        }
    }

    fn get(
        &mut self,
        now: Instant,
        id: CommandId,
        key: KademliaId,
        fresh: bool,
        deadline: Instant,
    ) {
        let mut earlier = None;
        if fresh {
            earlier = self.cache.get_mut(&key).and_then(|got| got.record.take());
            // A query that began earlier may have missed a recent put.
            self.cache.forget(&key);
        } else {
            match self.cache.get(now, key, id) {
                CachedAnswer::Known(got) => {
                    self.stats.hits += 1;
                    return self.done(id, DhtQueryResult::Value(got.unwrap_or_default()));
                }
                CachedAnswer::Joined => return,
                CachedAnswer::Busy => {
                    let busy = "too many requests wait for the same key";
                    return self.fail(id, DhtQueryError::Busy(busy));
                }
                CachedAnswer::Search => {}
            }
        }

        let tally = self.own_tally(now, &key).with_earlier(earlier);
        let kind = DhtQueryKind::Value(tally, fresh.then_some(id));
        self.start_query(now, key, kind, deadline);
    }

    /// Reports a value to the command that bypassed the cache, or to all that wait for it.
    fn complete_get(
        &mut self,
        now: Instant,
        key: KademliaId,
        command: Option<CommandId>,
        result: &Result<GetRecordOk, DhtQueryError>,
    ) {
        let since_epoch = self.read_clocks(now).since_epoch;
        let found = match result {
            Err(_) => SearchOutcome::Failed,
            Ok(got) => got.record.as_ref().map_or(SearchOutcome::Nothing, |record| {
                let ttl = record.record().expires_at.saturating_sub(since_epoch);
                SearchOutcome::Value { value: got.clone(), len: record.stored_len(), ttl }
            }),
        };

        let waiters = if let Some(id) = command {
            self.cache.insert(now, key, found);
            vec![id]
        } else {
            self.cache.complete_search(now, key, found)
        };

        for id in waiters {
            self.emit(Output::Done { id, result: result.clone().map(DhtQueryResult::Value) });
        }
    }

    /// Returns a tally with the record that this node stores under the key.
    fn own_tally(&self, now: Instant, key: &KademliaId) -> QuorumTally {
        let mut tally = QuorumTally::default();
        let since_epoch = self.read_clocks(now).since_epoch;
        let own = self.records.get(now, key);
        let own = own.map(|own| own.revalidate(since_epoch, Some(*key), &self.rules));
        if let Some(Ok(record)) = own {
            tally.add_record(self.own.node(), record);
        }
        tally
    }

    fn own_providers(&mut self, now: Instant, key: &KademliaId, max: usize) -> FoundProviders {
        let since_epoch = self.read_clocks(now).since_epoch;
        let mut found = FoundProviders::default();
        let stored = self.providers.find(now, key, max.max(CONTACTS_MAX));
        found.expect(stored.len(), self.providers.count(now, key));
        for own in stored {
            if let Ok(own) = own.revalidate(since_epoch, Some(*key), &self.rules) {
                found.add(own);
            }
        }
        found
    }

    /// Looks up a key to refresh the routing table.
    pub(super) fn refresh(&mut self, now: Instant, key: KademliaId) {
        self.start_query(now, key, DhtQueryKind::Nodes(None), now + MAINTENANCE_TIMEOUT);
    }

    /// Stores a record or provider with the nodes that are closest to its key.
    pub(super) fn start_store(&mut self, now: Instant, store: DhtStoreQuery, deadline: Instant) {
        self.start_query(now, store.item.key(), DhtQueryKind::Store(store), deadline);
    }

    fn start_query(
        &mut self,
        now: Instant,
        key: KademliaId,
        kind: DhtQueryKind,
        deadline: Instant,
    ) {
        if self.queries.len() >= QUERIES_MAX {
            let busy = DhtQueryError::Busy("too many concurrent lookups");
            return match (&kind, kind.command()) {
                (DhtQueryKind::Value(..), command) => {
                    self.complete_get(now, key, command, &Err(busy));
                }
                (_, Some(id)) => self.fail(id, busy),
                (DhtQueryKind::Store(store), None) => {
                    self.published.expedite(now, store.item.republish_key(), RETRY_DELAY_MAX);
                }
                (_, None) => {}
            };
        }

        self.table.on_lookup_started(now, key);
        let id = DhtQueryId(self.next_query);
        self.next_query += 1;
        if let Some(command) = kind.command() {
            self.commands.insert(command, id);
        }

        let lookup = self.lookup(now, key, deadline, self.config.lookup.k);
        let operations = Vec::new();
        let query = DhtQuery { lookup, deadline, kind, operations, is_overloaded: false };
        self.queries.insert(id, Box::new(query));
        self.drive(now, id);
    }

    pub(super) fn lookup(
        &self,
        now: Instant,
        key: KademliaId,
        deadline: Instant,
        k: usize,
    ) -> Lookup {
        let left = deadline.saturating_duration_since(now);
        let seeds = self.table.seeds(key, k);
        let config = lookup::Config {
            k,
            // A store needs time after the lookup.
            deadline: (left * 2 / 3).min(self.config.lookup.deadline),
            population: self.estimator.population(),
            ..self.config.lookup.clone()
        };
        Lookup::new(now, self.own.key(), key, &seeds, config)
    }

    /// Executes the outputs of a query's lookup.
    pub(super) fn drive(&mut self, now: Instant, id: DhtQueryId) {
        while let Some(query) = self.queries.get_mut(&id) {
            match query.lookup.poll_output() {
                Some(lookup::Output::Query { peer, .. }) => {
                    let op = query.kind.request(query.lookup.target());
                    let deadline = query.deadline;
                    self.submit(now, peer, op, deadline, Purpose::Step(id));
                }
                Some(lookup::Output::Done(outcome)) => {
                    self.deadlines.clear(id);
                    return self.on_lookup_done(now, id, outcome);
                }
                None => {
                    return match query.lookup.poll_timeout() {
                        Some((at, _)) => self.deadlines.set(id, at),
                        None => self.deadlines.clear(id),
                    };
                }
            }
        }
    }

    /// Handles the outcome of a step of a lookup.
    pub(super) fn on_step_outcome(
        &mut self,
        now: Instant,
        id: DhtQueryId,
        peer: &KeyedContact,
        outcome: DhtOperationOutcome,
    ) {
        let since_epoch = self.read_clocks(now).since_epoch;
        let Some(query) = self.queries.get_mut(&id) else { return };
        let key = query.lookup.target();
        let node = peer.node();
        query.is_overloaded |= matches!(
            outcome,
            DhtOperationOutcome::Busy(_)
                | DhtOperationOutcome::Answered(OpResult::Refused(DhtRejectReason::Busy { .. }))
        );

        let input =
            match query.kind.add_response(node, outcome, since_epoch, key, &self.reader_rules) {
                Ok(StepResponse { contacts, found }) => {
                    let contacts = contacts.into_iter().take(lookup::PEERS_MAX);
                    let peers = contacts.map(KeyedContact::new).collect();
                    lookup::Input::Answered { node, peers, found }
                }
                Err(refusal) => {
                    if let Some(refusal) = refusal {
                        let offence = DhtPenaltyReason::of_refused_response(&refusal);
                        self.refuse(node, RecordRole::Reader, refusal.into());
                        if let Some(offence) = offence {
                            self.penalize(now, node, offence);
                        }
                    }
                    lookup::Input::Failed { node }
                }
            };

        self.feed(now, id, input);
        self.end_if_enough(now, id);
    }

    /// Passes an input to the lookup of a query.
    pub(super) fn feed(&mut self, now: Instant, id: DhtQueryId, input: lookup::Input) {
        if let Some(query) = self.queries.get_mut(&id) {
            query.lookup.handle(now, input);
            self.drive(now, id);
        }
    }

    /// Ends a query that has found enough.
    fn end_if_enough(&mut self, now: Instant, id: DhtQueryId) {
        let agree = self.config.agree.max(1);
        let is_enough = self.queries.get(&id).is_some_and(|query| match &query.kind {
            DhtQueryKind::Value(tally, _) => tally.is_enough(agree),
            DhtQueryKind::Providers { found, max, .. } => {
                found.is_filled() || found.count(|node| self.is_preferred(node)) >= *max
            }
            DhtQueryKind::Nodes(_) | DhtQueryKind::Store(_) => false,
        });
        if is_enough {
            self.feed(now, id, lookup::Input::Enough);
        }
    }

    /// Handles the end of a lookup.
    fn on_lookup_done(&mut self, now: Instant, id: DhtQueryId, outcome: DhtLookupOutcome) {
        let Some(query) = self.queries.get(&id) else { return };
        let key = query.lookup.target();
        let is_store = matches!(query.kind, DhtQueryKind::Store(_));
        if is_store || matches!(query.kind, DhtQueryKind::Nodes(_)) {
            self.estimator.add(&key, &outcome.closest, self.config.lookup.k);
        }
        if is_store {
            return self.store(now, id, &outcome);
        }

        let has_queried_all =
            matches!(outcome.end, DhtStopReason::Converged | DhtStopReason::Exhausted);
        if has_queried_all && self.repeat_search(now, id) {
            return self.drive(now, id);
        }

        let Some(query) = self.close(id) else { return };
        match query.kind {
            DhtQueryKind::Nodes(None) | DhtQueryKind::Store(_) => {}
            DhtQueryKind::Nodes(Some(command)) => {
                self.done(command, DhtQueryResult::Nodes(outcome));
            }
            DhtQueryKind::Value(ref tally, _) => self.report_value(now, &query, tally, &outcome),
            DhtQueryKind::Providers { command, max, found } => {
                let overload = query.is_overloaded.then_some(OVERLOADED);
                let silence = self.no_response_error(&outcome);
                let is_unanswered = matches!(silence, Some(DhtQueryError::Unanswered { .. }));
                let has_queried_all = has_queried_all && overload.is_none() && !is_unanswered;
                let found = found.take(max, has_queried_all, |node| self.is_preferred(node));

                // An empty list is a result only if a node has responded, and no overload has
                // prevented a request.
                let failure = if found.answered == 0 { overload.or(silence) } else { overload };
                match failure {
                    Some(failure) if found.providers.is_empty() => self.fail(command, failure),
                    _ => self.done(command, DhtQueryResult::Providers(found)),
                }
            }
        }
    }

    /// Gives a search for providers a new lookup if the responses have left some out. Returns true if so.
    fn repeat_search(&mut self, now: Instant, id: DhtQueryId) -> bool {
        let Some(query) = self.queries.get_mut(&id) else { return false };
        let key = query.lookup.target();
        let deadline = query.deadline;
        let DhtQueryKind::Providers { found, max, .. } = &mut query.kind else { return false };
        if found.count(|_node| true) >= *max || !found.repeat() {
            return false;
        }

        let lookup = self.lookup(now, key, deadline, self.config.lookup.k);
        let Some(query) = self.queries.get_mut(&id) else { return false };
        query.lookup = lookup;
        true
    }

    /// Reports the record that counts, and sends it to the closest nodes that lack it.
    fn report_value(
        &mut self,
        now: Instant,
        query: &DhtQuery,
        tally: &QuorumTally,
        outcome: &DhtLookupOutcome,
    ) {
        let key = query.lookup.target();
        let command = query.kind.command();
        let got = tally.result();
        // A record that may be outdated is neither cached nor sent to other nodes.
        if let Some(id) = command
            && got.record.is_some()
            && tally.may_be_outdated()
        {
            return self.done(id, DhtQueryResult::Value(got));
        }

        let Some(record) = got.record.clone() else {
            let overload = query.is_overloaded.then_some(OVERLOADED);
            let silence = if got.answered == 0 { self.no_response_error(outcome) } else { None };
            let failure = silence.or(overload);
            return self.complete_get(now, key, command, &failure.map_or(Ok(got), Err));
        };
        self.complete_get(now, key, command, &Ok(got));

        let own = self.own.node();
        for (node, stored) in tally.outdated().filter(|(node, _)| *node != own) {
            self.refuse(node, RecordRole::Reader, DhtRejectReason::Older { stored });
            self.penalize(now, node, DhtPenaltyReason::Stale);
        }
        for peer in outcome.closest.iter().filter(|peer| tally.is_behind(peer)) {
            self.send_repair(now, peer, KademliaRpc::store(record.signed().clone()));
        }
    }

    /// Removes a query with its pending operations.
    pub(super) fn close(&mut self, id: DhtQueryId) -> Option<DhtQuery> {
        let query = self.queries.remove(&id)?;
        self.deadlines.clear(id);
        for operation in &query.operations {
            if self.operations.remove(operation).is_some() {
                self.requests.cancel(*operation);
            }
        }
        if let Some(command) = query.kind.command() {
            self.commands.remove(&command);
        }
        Some(*query)
    }

    /// Cancels the query of an abandoned command.
    pub(super) fn forget(&mut self, id: CommandId) {
        if let Some(query) = self.commands.remove(&id) {
            drop(self.close(query));
        }
        self.issues.retain(|_, issue| issue.command != id);
    }

    pub(super) fn done(&mut self, id: CommandId, result: DhtQueryResult) {
        self.emit(Output::Done { id, result: Ok(result) });
    }

    pub(super) fn fail(&mut self, id: CommandId, failure: DhtQueryError) {
        self.emit(Output::Done { id, result: Err(failure) });
    }

    /// Returns the reason why no node responded, if none did.
    pub(super) fn no_response_error(&self, outcome: &DhtLookupOutcome) -> Option<DhtQueryError> {
        match (outcome.asked, outcome.closest.is_empty()) {
            (0, _) if self.members.is_empty() => Some(DhtQueryError::Alone),
            (0, _) => Some(DhtQueryError::NoReplica { members: self.members.len() }),
            (asked, true) => Some(DhtQueryError::Unanswered { asked }),
            (_, false) => None,
        }
    }
}
