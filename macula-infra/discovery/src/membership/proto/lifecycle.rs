//! Joining, refuting, reconnecting and leaving: actions of a node for itself.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

use super::super::config::Config;
use super::super::update::{
    MemberRole, MemberStatus, NodeRecord, RecordVersion, SignedNodeRecord, Update,
};
use super::anti_entropy::SYNC_SHORT_INTERVAL;
use super::api::{GossipBody, Output, SEEDS_MAX};
use super::probe_list::below;
use super::swim::{Stage, Swim, Timer};

/// Number of seeds that are contacted at once.
const JOIN_FANOUT: usize = 3;

/// Number of times that a node without seeds tries the members that it remembers, before it
/// considers itself the first.
const FOUNDER_ATTEMPTS: u32 = 3;

/// Minimum interval between refutations.
const REFUTE_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum interval between changes of the incarnation. Without it, two processes with one key
/// would replace each other endlessly.
const EXCEED_INTERVAL: Duration = Duration::from_secs(3_600);

/// Maximum number of accusers that are answered together.
const ACCUSERS_MAX: usize = 8;

/// Number of departure announcements, receivers of each, and the interval between them.
const DEPARTURES: u32 = 3;
const DEPARTURE_FANOUT: usize = 8;
const DEPARTURE_INTERVAL: Duration = Duration::from_millis(100);

impl Swim {
    pub(super) fn join(&mut self, now: Instant, seeds: Vec<Contact>) {
        let local = self.local.node();
        let others = seeds.into_iter().filter(|seed| seed.node != local);
        self.seeds = others.take(SEEDS_MAX).collect();

        if self.stage == Stage::Idle {
            self.stage = Stage::Active;
            self.is_newcomer = !self.seeds.is_empty();
            self.start_timers(now);
            self.broadcast(now, Update::Presence(Arc::clone(&self.local)));
        }

        self.join_attempts = 0;
        self.found_if_alone();
        self.try_join(now);
    }

    fn start_timers(&mut self, now: Instant) {
        self.set_randomized(Timer::Tick, now, self.config.probe_interval);
        self.set_randomized(Timer::Sync, now, SYNC_SHORT_INTERVAL);
        self.set_randomized(Timer::Reconnect, now, self.config.reconnect_interval);
    }

    pub(super) fn reconfigure(&mut self, now: Instant, config: Config) {
        self.config = config;
        if self.stage == Stage::Active {
            self.start_timers(now);
        }
    }

    /// Continues with the members of an earlier state machine of this incarnation, and their
    /// status. No event reports them, because they joined before. They depart once they do not
    /// respond, or once their departure is reported.
    pub fn resume(
        &mut self,
        now: Instant,
        members: BTreeMap<NodeId, (Arc<SignedNodeRecord>, MemberStatus)>,
    ) {
        let mut suspects = Vec::new();
        for (node, (record, status)) in members {
            if self.record(node).is_none() {
                self.add_member(now, record, false);
                if status == MemberStatus::Suspect {
                    suspects.push(node);
                }
            }
        }

        // The neighbours are known only once all members are.
        for node in suspects {
            self.resume_suspicion(now, node);
        }
    }

    /// Returns true if this node knows the members.
    #[must_use]
    pub const fn knows_members(&self) -> bool {
        self.first_view.is_complete
    }

    /// Continues after an earlier state machine of this process that knew the members.
    pub const fn resume_view(&mut self) {
        self.first_view.is_complete = true;
    }

    /// Records that no other node is configured as a seed.
    pub(super) fn set_founder(&mut self) {
        self.first_view.is_founder = true;
        self.found_if_alone();
    }

    /// Makes a founder that reaches no other node the first member.
    fn found_if_alone(&mut self) {
        let is_alone = self.members.is_empty()
            && (self.seeds.is_empty() || self.join_attempts > FOUNDER_ATTEMPTS);
        if self.first_view.is_founder && is_alone {
            self.first_view.is_complete = true;
        }
    }

    /// Requests the view of a member, and checks whether all nodes in it are known.
    pub(super) fn update_first_view(&mut self, now: Instant) {
        let Some(first) = self.members.keys().next().copied() else { return };
        if self.first_view.is_complete || self.is_leaving() {
            return;
        }

        let mut view = std::mem::take(&mut self.first_view);
        let is_missing = view.update(|node| self.record(node).is_some());
        self.first_view = view;
        if is_missing {
            self.send_digest(now, first);
        }
    }

    /// Contacts some seeds, and repeats this until a member is known.
    pub(super) fn try_join(&mut self, now: Instant) {
        if self.stage != Stage::Active || !self.members.is_empty() || self.seeds.is_empty() {
            return;
        }

        let start = below(&mut self.entropy, self.seeds.len());
        let seeds = self.seeds.iter().cycle().skip(start);
        let seeds: Vec<Contact> = seeds.take(JOIN_FANOUT.min(self.seeds.len())).cloned().collect();
        for seed in seeds {
            let sums = self.checksums.all().to_vec();
            self.send_to(seed, true, GossipBody::Digest { sums });
        }

        self.join_attempts = self.join_attempts.saturating_add(1);
        self.found_if_alone();
        let Config { join_backoff_initial, join_backoff_max, .. } = self.config;
        let wait = exponential_delay(join_backoff_initial, join_backoff_max, self.join_attempts);
        self.set_jittered(Timer::Join, now, wait);
    }

    /// Contacts a newly connected node if it is unknown or considered down.
    pub(super) fn on_connected(&mut self, now: Instant, node: NodeId) {
        if node == self.local.node() || self.members.contains_key(&node) || self.is_leaving() {
            return;
        }
        if self.departed.get(&node).is_some() {
            self.notify_departed(now, node);
        } else {
            self.send_with_record(node, GossipBody::Ask { nodes: vec![node] });
        }
    }

    /// Handles an accusation that this node is suspect or down.
    pub(super) fn handle_accusation(&mut self, now: Instant, from: NodeId, stamp: RecordVersion) {
        if self.is_leaving() {
            return;
        }

        let current = self.local.stamp();
        if stamp > current {
            // Request the record: this process has not signed that version, but an earlier one of
            // this incarnation may have.
            return self.wanted.push(self.local.node());
        }

        if self.accusers.len() < ACCUSERS_MAX && !self.accusers.contains(&from) {
            self.accusers.push(from);
        }
        if stamp == current {
            self.refute(now);
        }
    }

    pub(super) fn refute(&mut self, now: Instant) {
        self.refute_above(now, self.local.stamp());
    }

    /// Signs a record whose version exceeds `stamp`, now or once the minimum interval has passed.
    pub(super) fn refute_above(&mut self, now: Instant, stamp: RecordVersion) {
        if self.is_leaving() {
            return;
        }

        self.refuted = self.refuted.max(stamp);
        if let Some(soonest) = self.refuted_at.map(|at| at + REFUTE_INTERVAL).filter(|at| *at > now)
        {
            return self.timers.set(Timer::Refute, soonest);
        }

        self.refuted_at = Some(now);
        self.stats.refutations += 1;
        // Other nodes had a reason to suspect this one.
        self.health.degrade(1);

        let current = self.local.stamp().version;
        let next = self.refuted.max(self.local.stamp()).version.saturating_add(1);
        let is_same =
            planted!(self.config.bug, super::bug::MembershipDefect::RefutesWithTheSameVersion);
        let version = if is_same { current } else { next };
        self.sign_record(now, |record| record.stamp.version = version);
        self.respond_to_accusers();
    }

    /// Handles a later incarnation of this node that other nodes know.
    ///
    /// Usually an earlier process had it, and its number was lost while the clock was set back:
    /// this node continues with a greater one. If that happens again soon, another process runs
    /// with this key.
    pub(super) fn exceed_incarnation(&mut self, now: Instant, later: u64) {
        if self.is_leaving() {
            return;
        }

        let is_repeated = self.exceeded_at.is_some_and(|at| now < at + EXCEED_INTERVAL)
            || planted!(self.config.bug, super::bug::MembershipDefect::KeepsIncarnation);
        if !is_repeated && let Some(incarnation) = later.checked_add(1) {
            self.exceeded_at = Some(now);
            self.out.push_back(Output::Exceeded { incarnation });
            self.sign_record(now, |record| record.stamp = RecordVersion::new(incarnation, 0));
            self.respond_to_accusers();
        } else if later > self.superseded {
            self.superseded = later;
            self.out.push_back(Output::Superseded { incarnation: later });
        }
    }

    /// Contacts the nodes that consider this one suspect or down, unless a refutation is due
    /// anyway.
    pub(super) fn respond_to_accusers(&mut self) {
        if self.timers.get(Timer::Refute).is_none() {
            for accuser in std::mem::take(&mut self.accusers) {
                self.send_with_record(accuser, GossipBody::Gossip);
            }
        }
    }

    /// Signs and gossips a changed record of this node.
    fn sign_record(&mut self, now: Instant, change: impl FnOnce(&mut NodeRecord)) {
        let mut record = self.local.presence().clone();
        change(&mut record);
        // The first toggle removes the old version from the checksums, and the second adds the new
        // one.
        self.checksums.toggle(self.local.node(), self.local.stamp());
        self.local = Arc::new(self.signer.seal(record));
        self.checksums.toggle(self.local.node(), self.local.stamp());
        self.broadcast(now, Update::Presence(Arc::clone(&self.local)));
    }

    /// Signs the record again if the node has new certificates, so that other nodes receive them.
    pub(super) fn renew_certificate(&mut self, now: Instant) {
        if !self.is_leaving() && !self.signer.is_current(&self.local) {
            self.sign_record(now, |record| {
                record.stamp.version = record.stamp.version.saturating_add(1);
            });
        }
    }

    /// Changes the addresses and the role of this node.
    pub(super) fn change_record(
        &mut self,
        now: Instant,
        addresses: Vec<SocketAddr>,
        role: MemberRole,
    ) {
        let contact = Contact::new(self.local.node(), addresses);
        let current = self.local.presence();
        if self.is_leaving() || (current.contact == contact && current.role == role) {
            return;
        }

        self.sign_record(now, |record| {
            record.contact = contact;
            record.role = role;
            record.stamp.version = record.stamp.version.saturating_add(1);
        });
    }

    /// Pings a down member, or a seed that is not a member, to detect its return.
    pub(super) fn reconnect(&mut self, now: Instant) {
        self.set_jittered(Timer::Reconnect, now, self.config.reconnect_interval);
        self.forget_departed(now);

        let is_down =
            |node| self.departed.get(node).is_some_and(|gone| gone.accusation().is_some());
        let seeds = self.seeds.iter().filter(|seed| !self.members.contains_key(&seed.node));
        let seeds: Vec<Contact> = seeds.filter(|seed| !is_down(&seed.node)).cloned().collect();

        // One draw selects among the down members and the seeds, which follow them.
        let down = self.departed.down_len();
        let position = below(&mut self.entropy, down + seeds.len());
        let nonce = self.entropy.next_u64();
        if let Some(node) = self.departed.nth_down(position) {
            if !self.record(node).is_some_and(|record| self.is_replaced(&record.presence().contact))
            {
                self.send_with_record(node, GossipBody::Ping { nonce });
            }
        } else if let Some(seed) = seeds.into_iter().nth(position - down)
            && !self.is_replaced(&seed)
        {
            self.send_to(seed, true, GossipBody::Ping { nonce });
        }
    }

    /// Returns true if members have all addresses of a former one. A dial would only be refused, and audited.
    fn is_replaced(&self, former: &Contact) -> bool {
        let is_taken = |address: &SocketAddr| {
            let mut records =
                self.members().map(|(record, _)| record).chain([self.local.presence()]);
            records.any(|record| record.contact.addresses.contains(address))
        };
        !former.addresses.is_empty() && former.addresses.iter().all(is_taken)
    }

    /// Forgets the members that departed long ago.
    fn forget_departed(&mut self, now: Instant) {
        for node in self.departed.remove_old(now) {
            self.broadcasts.remove(node);
        }
        self.unverified.retain_reporters(|node| self.members.contains_key(&node));
    }

    pub(super) const fn is_leaving(&self) -> bool {
        matches!(self.stage, Stage::Leaving(_) | Stage::Departed)
    }

    pub(super) fn leave(&mut self, now: Instant) {
        if self.is_leaving() {
            return;
        }

        self.timers.clear_all();
        self.probes.clear();
        self.probed.clear();
        self.watched.clear();
        self.heartbeats.clear();
        self.indirect_pings.clear();

        self.stage = Stage::Leaving(DEPARTURES);
        self.sign_record(now, |record| {
            record.leaving = true;
            record.stamp.version = record.stamp.version.saturating_add(1);
        });
        self.announce_departure(now);
    }

    /// Announces the departure to some members. After the last announcement this node sends nothing
    /// more.
    pub(super) fn announce_departure(&mut self, now: Instant) {
        let Stage::Leaving(left) = self.stage else { return };
        // A node without other members has none to notify.
        if left == 0 || self.members.is_empty() {
            self.stage = Stage::Departed;
            self.timers.clear_all();
            return self.out.push_back(Output::Departed);
        }

        self.stage = Stage::Leaving(left - 1);
        for node in self.probe_list.pick(DEPARTURE_FANOUT, None, &mut self.entropy) {
            self.send_with_record(node, GossipBody::Gossip);
        }
        self.timers.set(Timer::Leave, now + DEPARTURE_INTERVAL);
    }
}
