//! Anti-entropy: the exchange of whole views finds what gossip misses.
//!
//! A node sends the checksums of its view, bucket by bucket. The other responds with the buckets
//! that differ, page by page. Each page has all that it knows of the nodes in a range. The first
//! node then sends the records that it has in a later version, and requests those that it has in an
//! earlier one. So the cost follows the difference.
//!
//! Departed members are not in the checksums: they are remembered up to a bound, and two nodes need
//! not remember the same. But they are on the pages.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::super::update::{
    Accusation, AccusedStatus, MemberState, MemberStatus, SignedNodeRecord, Update,
};
use super::api::{
    BUCKETS, DigestEntry, GossipBody, MembershipViolation, PAGE_ENTRIES_MAX, TELL_UPDATES_MAX,
    ViewPage,
};
use super::probe_list::below;
use super::swim::{Swim, Timer};
use super::table::{DepartedMember, bucket};

/// Maximum number of pages in response to one digest.
const PAGES_MAX: usize = 64;

/// Maximum number of nodes whose records are sent in response to one page or request.
const RECORDS_MAX: usize = 256;

/// Maximum length of the certificates in one [`GossipBody::Tell`], in bytes. The records need the
/// rest of a message.
const CERTIFICATES_LEN_MAX: usize = 32 * 1_024;

/// Number of down members from which a node takes no further ones from other views. Views have no times, so nodes
/// would pass each down member on for ever.
const REPORTED_DOWN_MAX: usize = 64;

/// Delay of the next comparison after one that brought updates to either side.
pub(super) const SYNC_SHORT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of such comparisons in a row that bring nothing new to this node. Two views may
/// differ for long, if one node counts members that the other does not.
const FRUITLESS_SYNCS_MAX: u32 = 8;

impl Swim {
    /// Compares views with a random member.
    pub(super) fn sync(&mut self, now: Instant) {
        self.renew_certificate(now);

        let views_differed =
            std::mem::take(&mut self.views_differed) && self.fruitless_syncs < FRUITLESS_SYNCS_MAX;
        if views_differed {
            // The comparison counts as fruitless until `receive_records` changes the view.
            self.fruitless_syncs += 1;
        } else if !self.members.is_empty() {
            self.is_newcomer = false;
        }

        let is_incomplete =
            !self.first_view.is_complete && self.fruitless_syncs < FRUITLESS_SYNCS_MAX;
        let is_soon = views_differed || self.is_newcomer || is_incomplete;
        let wait = if is_soon { SYNC_SHORT_INTERVAL } else { self.config.sync_interval };
        self.set_jittered(Timer::Sync, now, wait);

        let Some(node) = self.probe_list.pick(1, None, &mut self.entropy).pop() else { return };
        if is_soon || !self.first_view.is_complete {
            self.send_digest(now, node);
        } else {
            // The own record with its certificate is most of a digest. A member that lacks the record asks for it.
            self.synced_at = Some(now);
            self.send(node, GossipBody::Digest { sums: self.checksums.all().to_vec() });
        }
    }

    pub(super) fn send_digest(&mut self, now: Instant, node: NodeId) {
        self.synced_at = Some(now);
        let sums = self.checksums.all().to_vec();
        self.send_with_record(node, GossipBody::Digest { sums });
        if !self.first_view.is_complete {
            let nonce = self.entropy.next_u64();
            self.first_view.on_request(node, nonce);
            self.send_with_record(node, GossipBody::Ping { nonce });
        }
    }

    /// Compares views with a node that was considered down: it may come from the other side of a
    /// partition.
    pub(super) fn sync_with_returned(&mut self, now: Instant, node: NodeId) {
        if self.synced_at.is_none_or(|at| now >= at + SYNC_SHORT_INTERVAL) {
            self.send_digest(now, node);
        }
    }

    /// Responds to a digest with all buckets that differ.
    pub(super) fn compare_views(&mut self, from: NodeId, sums: &[u64]) {
        if sums.len() != BUCKETS {
            return self.report(from, MembershipViolation::Digest);
        }

        let pairs = self.checksums.all().iter().zip(sums).zip(0_u8..);
        let differing = pairs.filter(|((own, theirs), _)| own != theirs);
        let mut buckets: BTreeMap<u8, Vec<DigestEntry>> =
            differing.map(|(_, bucket)| (bucket, Vec::new())).collect();
        if buckets.is_empty() {
            return;
        }

        for entry in self.view() {
            if let Some(entries) = buckets.get_mut(&bucket(entry.node)) {
                entries.push(entry);
            }
        }

        let mut pages: Vec<ViewPage> = Vec::new();
        for (bucket, mut entries) in buckets {
            entries.sort_unstable_by_key(|entry| entry.node);
            paginate(bucket, &entries, &mut pages);
        }

        // The rest comes with another digest, beginning elsewhere.
        let start = below(&mut self.entropy, pages.len());
        pages.rotate_left(start);
        for page in pages.into_iter().take(PAGES_MAX) {
            self.send(from, GossipBody::Page(page));
        }
    }

    /// Returns all entries of the view, this node's own among them.
    fn view(&self) -> impl Iterator<Item = DigestEntry> {
        let entry = |record: &SignedNodeRecord, gone| DigestEntry {
            node: record.node(),
            stamp: record.stamp(),
            gone,
        };
        let members = self.members.values().map(move |member| entry(&member.state.seen, false));
        let departed = self.departed.iter().map(move |gone| entry(&gone.state.seen, true));
        members.chain(departed).chain([entry(&self.local, false)])
    }

    /// Processes a page of another node's view. Sends the records that the other lacks, and requests
    /// those that it has in a later version.
    pub(super) fn read_page(&mut self, now: Instant, from: NodeId, page: &ViewPage) {
        if !page.is_valid() {
            return self.report(from, MembershipViolation::Page);
        }

        let mut view = std::mem::take(&mut self.first_view);
        view.add_page(from, page, self.config.members_max, |node| self.record(node).is_some());
        self.first_view = view;

        // The sender lacks the records that it lists in an older version, and those in the range of
        // the page that it does not list.
        let entries = page.entries.iter();
        let older = entries.filter(|entry| self.is_newer_here(now, from, **entry));
        let mut missing: Vec<NodeId> = older.map(|entry| entry.node).collect();
        let is_listed =
            |node: &NodeId| page.entries.binary_search_by_key(node, |entry| entry.node).is_ok();
        let own = self.members_within(page).into_iter().chain([self.local.node()]);
        missing.extend(own.filter(|node| page.covers(*node) && !is_listed(node)));

        self.views_differed |= !missing.is_empty() || !self.wanted.is_empty();
        self.send_records(from, &missing);
    }

    /// Returns the members in the range of a valid page, in the order of their ids.
    fn members_within(&self, page: &ViewPage) -> Vec<NodeId> {
        let is_covered = |node: &NodeId| page.covers(*node);
        // The bounds of a bucket are no valid ids, so the search begins at an entry.
        let Some(DigestEntry { node: inside, .. }) = page.entries.first() else {
            return self.members.keys().copied().filter(is_covered).collect();
        };
        let before = self.members.range(..inside).rev().map(|(node, _)| *node);
        let first = before.take_while(is_covered).last().unwrap_or(*inside);
        self.members.range(first..).map(|(node, _)| *node).take_while(is_covered).collect()
    }

    /// Compares an entry of another node's view, and adds the node to `wanted` if the other has a
    /// later version. Returns true if this node has one.
    fn is_newer_here(&mut self, now: Instant, from: NodeId, entry: DigestEntry) -> bool {
        let DigestEntry { node, stamp, gone } = entry;
        if node == self.local.node() {
            if gone {
                self.handle_accusation(now, from, stamp);
            }
            !gone && stamp < self.local.stamp()
        } else if let Some(member) = self.members.get(&node) {
            let known = member.state.seen.stamp();
            match stamp.cmp(&known) {
                Ordering::Greater => self.wanted.push(node),
                Ordering::Equal if gone => {
                    let verdict = AccusedStatus::Down;
                    let accusation = Accusation { node, stamp, verdict, by: from };
                    self.apply_accusation(now, from, accusation);
                }
                Ordering::Equal | Ordering::Less => {}
            }
            stamp < known
        } else if let Some(departed) = self.departed.get(&node) {
            let known = departed.state.seen.stamp();
            if stamp > known && !gone {
                self.wanted.push(node);
            }
            stamp < known || (stamp == known && !gone)
        } else {
            // Also request a node that is down: this node may be the only one left to find it again.
            if !gone || self.takes_down_members() {
                self.wanted.push(node);
            }
            false
        }
    }

    /// Returns true if this node remembers a further down member that it has never known.
    fn takes_down_members(&self) -> bool {
        self.departed.len() < self.config.departed_max
            && self.departed.down_len() < REPORTED_DOWN_MAX
    }

    /// Sends all that is known of some nodes.
    pub(super) fn send_records(&mut self, to: NodeId, nodes: &[NodeId]) {
        let known = nodes.iter().take(RECORDS_MAX).flat_map(|node| {
            let record = self.record(*node).map(|record| Update::Presence(Arc::clone(record)));
            record.into_iter().chain(self.accusation(*node).map(Update::Claim))
        });
        let updates: Vec<Update> = known.collect();

        let mut rest = updates.as_slice();
        while !rest.is_empty() {
            // An accusation stays together with its record.
            let mut len = fitting_len(rest);
            if matches!(rest.get(len), Some(Update::Claim(_))) {
                len -= 1;
            }
            let (page, more) = rest.split_at(len);
            rest = more;
            self.send(to, GossipBody::Tell { updates: page.to_vec() });
        }
    }

    /// Merges the records that another node has in a later version.
    pub(super) fn receive_records(&mut self, now: Instant, from: NodeId, updates: Vec<Update>) {
        if updates.len() > TELL_UPDATES_MAX {
            return self.report(from, MembershipViolation::TooMany);
        }

        self.first_view.add_records(from, updates.len());
        self.views_differed |= !updates.is_empty();

        let wanted_before = self.wanted.len();
        let checksums_before = *self.checksums.all();
        let mut updates = updates.into_iter().peekable();
        while let Some(update) = updates.next() {
            if let Update::Presence(record) = update {
                let accusation = updates.next_if(|next| is_down(next, &record));
                self.receive_record(now, from, record, accusation);
            } else {
                self.merge(now, from, update);
            }
        }

        // Do not request what is still unknown: the response would be the same.
        self.wanted.truncate(wanted_before);
        if checksums_before != *self.checksums.all() {
            self.fruitless_syncs = 0;
        }
    }

    fn receive_record(
        &mut self,
        now: Instant,
        from: NodeId,
        record: Arc<SignedNodeRecord>,
        accusation: Option<Update>,
    ) {
        let is_unknown = self.record(record.node()).is_none();
        if is_unknown && let Some(Update::Claim(accusation)) = &accusation {
            // The node was down before this one could know it, so no event is needed.
            if self.takes_down_members() && self.is_proven(from, &record) {
                self.unverified.remove(record.node());
                let state = MemberState { seen: record, status: MemberStatus::Down };
                let accuser = accusation.by;
                let gone = DepartedMember {
                    state,
                    accuser,
                    was_member: false,
                    notified_at: None,
                    since: now,
                };
                self.store_departed(gone);
            }
            return;
        }

        // All nodes are unknown to a newcomer, and no other node needs its updates about them.
        let spread = !(is_unknown && self.is_newcomer);
        self.merge_record(now, from, record, spread);
        if let Some(accusation) = accusation {
            self.merge(now, from, accusation);
        }
    }
}

/// Returns the number of updates at the beginning of a list that fit into a message, together with
/// the certificates of their nodes. At least two, if there are as many.
fn fitting_len(updates: &[Update]) -> usize {
    let mut len = 0;
    let fits = |update: &&Update| {
        len += update.certificate_len();
        len <= CERTIFICATES_LEN_MAX
    };
    updates.iter().take(TELL_UPDATES_MAX).take_while(fits).count().max(2).min(updates.len())
}

fn is_down(update: &Update, record: &SignedNodeRecord) -> bool {
    matches!(update, Update::Claim(accusation) if accusation.verdict == AccusedStatus::Down
        && accusation.node == record.node() && accusation.stamp == record.stamp())
}

/// Cuts a bucket into pages, which together cover all of it.
fn paginate(bucket: u8, entries: &[DigestEntry], pages: &mut Vec<ViewPage>) {
    let mut after = None;
    let mut rest = entries;
    loop {
        let (entries, more) = rest.split_at(PAGE_ENTRIES_MAX.min(rest.len()));
        // The last page has no upper bound.
        let last = if more.is_empty() { None } else { entries.last().map(|entry| entry.node) };
        pages.push(ViewPage { bucket, after, upto: last, entries: entries.to_vec() });
        if more.is_empty() {
            return;
        }
        after = last;
        rest = more;
    }
}

impl ViewPage {
    fn covers(&self, node: NodeId) -> bool {
        bucket(node) == self.bucket
            && self.after.is_none_or(|after| node > after)
            && self.upto.is_none_or(|upto| node <= upto)
    }

    fn is_valid(&self) -> bool {
        self.entries.len() <= PAGE_ENTRIES_MAX
            && self.entries.iter().all(|entry| self.covers(entry.node))
            && self.entries.is_sorted_by(|a, b| a.node < b.node)
    }
}
