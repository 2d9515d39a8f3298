//! Detects when a node knows the members.
//!
//! A node that has just joined knows only some members. Code that counts members, as a quorum does,
//! has to wait until the node knows the others. So the node compares its view with that of a member,
//! and then pings the member at once. The pages of the view arrive before the response to the ping.
//! Once the node knows all nodes on these pages, it knows the members.
//!
//! In a large mesh, pages can be missing: a response has at most 64, and a full queue drops them. In both cases much
//! data arrives before the response to the ping. Such a comparison does not count, and the next one has fewer pages.
//!
//! A malicious member can list nodes that do not exist. So only the pages of one member count, and
//! after some time those of another one.
//!
//! A node that has no other node as a seed founds a mesh, and knows the members at once: there are
//! none. If it remembers members from before its restart, it first tries them a few times.

use std::collections::BTreeSet;

use macula_core::identity::NodeId;

use super::api::{PAGE_ENTRIES_MAX, ViewPage};

/// Number of entries from which pages may be missing. Any 64 pages of a longer response have as many, and these take
/// half of the default queue of a connection.
const ENTRIES_MAX: usize = 31 * PAGE_ENTRIES_MAX;

/// Length of a record with its certificate, in entries of a page.
const RECORD_ENTRIES: usize = 10;

/// Progress of this node's first view of the mesh.
#[derive(Debug, Default)]
pub(super) struct FirstView {
    /// True once this node knows the members.
    pub(super) is_complete: bool,
    /// True if no other node is configured as a seed.
    pub(super) is_founder: bool,
    /// Member whose view was requested last.
    source: Option<NodeId>,
    /// Number of the ping that follows the digest.
    nonce: Option<u64>,
    is_acked: bool,
    /// Data of that member between the request and the response to the ping, in entries of a page.
    entries: usize,
    /// Nodes on the pages of that member that are not known yet.
    listed: BTreeSet<NodeId>,
}

impl FirstView {
    /// Records the ping that was sent to a member after a digest. The response follows the pages.
    pub(super) fn on_request(&mut self, source: NodeId, nonce: u64) {
        self.source = Some(source);
        self.nonce = Some(nonce);
        self.is_acked = false;
        self.entries = 0;
        self.listed.clear();
    }

    /// Records the unknown nodes on a page, up to a maximum number of nodes.
    pub(super) fn add_page(
        &mut self,
        from: NodeId,
        page: &ViewPage,
        max: usize,
        is_known: impl Fn(NodeId) -> bool,
    ) {
        self.add_entries(from, page.entries.len());
        if !self.is_complete && self.source == Some(from) {
            let present = page.entries.iter().filter(|entry| !entry.gone);
            let unknown = present.map(|entry| entry.node).filter(|node| !is_known(*node));
            self.listed.extend(unknown.take(max.saturating_sub(self.listed.len())));
        }
    }

    /// Counts records that a member has sent.
    pub(super) fn add_records(&mut self, from: NodeId, count: usize) {
        self.add_entries(from, count * RECORD_ENTRIES);
    }

    fn add_entries(&mut self, from: NodeId, count: usize) {
        if !self.is_acked && self.source == Some(from) {
            self.entries = self.entries.saturating_add(count);
        }
    }

    /// Returns true if this is the response to the ping that followed a digest, and records it.
    pub(super) fn on_ack(&mut self, nonce: u64) -> bool {
        let is_ack = self.nonce.take_if(|sent| *sent == nonce).is_some();
        self.is_acked |= is_ack;
        is_ack
    }

    /// Completes the view once all nodes on its pages are known. Returns true if no view was
    /// requested yet.
    pub(super) fn update(&mut self, is_known: impl Fn(NodeId) -> bool) -> bool {
        if self.is_acked && self.entries < ENTRIES_MAX {
            while self.listed.first().is_some_and(|node| is_known(*node)) {
                self.listed.pop_first();
            }
            self.is_complete = self.listed.is_empty();
        }
        !self.is_acked && self.nonce.is_none()
    }
}
