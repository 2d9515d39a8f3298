//! Admission of calls: the limits that all callers of a host share.
//!
//! A limit is divided into *shares*, so that no tenant takes all of it. A *follower* is a node that gets a notice when the entity
//! changes. A *repair* is the call of an operator. `self.calls` only counts the open calls of the host, and `activation.calls` has
//! the waiting calls of one entity.

use std::time::{Duration, Instant};

use macula_core::clock::deadline_after;
use macula_core::fair_shares::SHARES;

use super::ShardHost;
use super::backlog::OPEN_CALLS_MIN;
use super::calls::WaitingCall;
use super::followers::{FOLLOWED_MAX, next_read};
use super::messages::{CallResponder, Output};
use super::residence::IdleStay;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::wire::{CallAttempt, EntityCallId, RELABEL_REQUEST, Response};

impl ShardHost {
    /// Queues a call at its entity, or refuses it if a limit is reached.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        attempt: Box<CallAttempt>,
        responder: CallResponder,
    ) {
        let address = attempt.to.clone();
        let arrived = attempt.arrived.unwrap_or(now);
        let deadline = deadline_after(arrived, Duration::from_millis(attempt.timeout_ms));
        if let Err(refusal) = self.count_call(now, &attempt, deadline) {
            return self.outputs.push_back(Output::Respond(responder, *refusal));
        }

        // From here on, the call has a unit of `calls`, which only `respond` releases.

        // A busy entity needs no further share. An idle or absent one does, and an absent one also needs free memory, or an idle
        // entity to evict.
        let found = self.activations.get(&address).map(|found| &found.residence);
        let is_busy = found.is_some_and(|found| !found.is_idle());
        let has_share = is_busy || self.occupancy.has_share(address.tenant_key());
        if !has_share || !self.has_memory_for(&address) {
            let what = "busy entities (entities.entities_max)";
            let refusal = overloaded(&address, what, self.config.entities_max);
            return self.respond(&address, responder, refusal);
        }

        // A check of labels derives the labels of a whole kind again, and calls each entity once. So the entity leaves memory as
        // soon as it is idle, unless other callers have used it.
        let is_only_checked = attempt.message.name == RELABEL_REQUEST
            && found.is_none_or(|found| found.stay() == IdleStay::Brief);
        let stay = if is_only_checked { IdleStay::Brief } else { IdleStay::Usual };

        let id = self.activate(now, address);
        self.change_current(now, &id, |_, activation| {
            activation.residence.set_stay(stay);
            activation.calls.push(WaitingCall::new(attempt, responder, deadline));
        });
    }

    /// Counts a call against the limits of followers and of calls, or returns its refusal.
    fn count_call(
        &mut self,
        now: Instant,
        attempt: &CallAttempt,
        deadline: Instant,
    ) -> Result<(), Box<Response>> {
        let address = &attempt.to;
        if !self.shards.is_open(address.shard()) {
            return Err(Box::new(Response::NotOwner));
        }
        if let Some(response) = self.shed(now, attempt, deadline) {
            return Err(Box::new(response));
        }

        if let Some(node) = &attempt.follower
            && !self.followers.insert(next_read(now, attempt.follow_s), address, **node)
        {
            let what = "followers of this node or tenant";
            return Err(Box::new(overloaded(address, what, FOLLOWED_MAX)));
        }

        // The more calls wait at an entity, the more it has to leave to the others.
        let reserve = match self.activations.get(address) {
            Some(found) if !attempt.is_repair() => found.calls.queued().len() / (SHARES - 1),
            _ => 0,
        };
        let tenant = address.tenant_key();
        if !self.calls.has_capacity(tenant, 1 + reserve) || !self.calls.take(tenant, 1) {
            let what = "calls that wait (entities.calls_max)";
            return Err(Box::new(overloaded(address, what, self.config.calls_max)));
        }
        Ok(())
    }

    /// Returns the response to a call that has expired on its way to the host, or that should wait at its caller.
    fn shed(&mut self, now: Instant, attempt: &CallAttempt, deadline: Instant) -> Option<Response> {
        if deadline < now {
            let reason = format!(
                "the call to {} has waited for its owner until its time limit: see `macula doctor` there",
                attempt.to
            );
            return Some(Response::Refused(Error::Unavailable(reason)));
        }
        if let Some(refusal) = self.refuse_beside_outage(attempt) {
            return Some(refusal);
        }
        if self.calls.used() < OPEN_CALLS_MIN || !attempt.can_be_deferred() {
            return None;
        }

        let waited = now.saturating_duration_since(attempt.arrived?);
        let reason = self.backlog.overload(
            now,
            waited,
            self.commits.unfinished(),
            self.commits.finished(),
        )?;
        Some(Response::Retry { reason: reason.to_owned(), may_have_run: false })
    }

    /// Refuses a call whose server is down, if its wait could keep out those for the servers that work.
    fn refuse_beside_outage(&self, attempt: &CallAttempt) -> Option<Response> {
        let address = &attempt.to;
        let failure = self.servers.failure_of(address.shard())?;

        let is_crowded = self.calls.used() >= self.config.calls_max / 2
            || self.occupancy.busy_count() >= self.config.entities_max / 2;
        // A node has few reads of followers in flight, and repeats them by itself.
        if !is_crowded && attempt.follower.is_none() {
            return None;
        }
        let reason = format!("the rows of {address} cannot be reached: {failure}");
        Some(Response::Refused(Error::Unavailable(reason)))
    }

    /// Responds with the entities whose handlers wait for this one.
    pub(super) fn report_waiters(
        &mut self,
        now: Instant,
        entity: &EntityAddress,
        responder: CallResponder,
    ) {
        let calls = self.activations.get(entity).into_iter().flat_map(|found| found.open_calls());
        let waiters = calls
            .filter(|call| call.deadline > now)
            .filter_map(|call| call.attempt.chain.last().cloned());
        self.outputs.push_back(Output::Respond(responder, Response::Waiters(waiters.collect())));
    }

    /// Fails a call that closes a cycle, unless its turn has begun.
    pub(super) fn withdraw(
        &mut self,
        now: Instant,
        to: &EntityAddress,
        id: EntityCallId,
        cycle: Vec<String>,
    ) {
        // The entity may have waited for something that only this call needs, so it takes a step.
        self.change(now, to, |host, activation| {
            if let Some(call) = activation.calls.remove(id) {
                host.respond(to, call.responder, Response::Refused(Error::Cycle(cycle)));
            }
        });
    }
}

fn overloaded(address: &EntityAddress, what: &str, max: usize) -> Response {
    Response::Refused(Error::Overloaded(format!(
        "the owner of {address} has too many {what}: all callers share {max}, so try again later"
    )))
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_platform_storage::harness::node;

    use super::*;
    use crate::config::Config;
    use crate::proto::host::followers::FollowerNodes;
    use crate::wire::EntityMessage;

    #[test]
    fn full_table_of_followers_refuses_only_the_calls_of_followers() {
        let now = TokioClock.now();
        let address = EntityAddress::new("cart", "a").unwrap();
        let mut host = ShardHost::new(Config::default(), (now, Duration::ZERO), 1);
        host.shards.open(address.shard().clone(), 0);
        host.followers = FollowerNodes::new(0);

        let message = EntityMessage { name: "read".to_owned(), body: "".into() };
        let mut attempt = CallAttempt::new(address, message, EntityCallId { client: 1, serial: 1 });
        assert_eq!(host.count_call(now, &attempt, now), Ok(()));

        attempt.follower = Some(Box::new(node(1)));
        let refusal = overloaded(&attempt.to, "followers of this node or tenant", FOLLOWED_MAX);
        assert_eq!(host.count_call(now, &attempt, now), Err(Box::new(refusal)));
        assert_eq!(host.calls.used(), 1, "the refused call is counted");
    }
}
