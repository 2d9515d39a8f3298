//! State machine that spreads revocation lists over the connections of a node.
//!
//! A node offers the numbers of its lists to each new peer, and to all peers after a change. It repeats an offer until the
//! peer acknowledges it. A peer fetches the lists that are newer than its own, part by part, and then offers them in turn. So
//! an idle mesh sends nothing, and a node that was away gets all lists with its first connection.
//!
//! The machine does not verify lists: it reports them, and learns from [`Input::Held`] which ones the node has taken.
//!
//! # Invariants
//!
//! - `wanted` of a peer has only lists that this node [wants](ListSpread::wants).
//! - A transfer is for a version in `wanted` of its peer. A node has at most one transfer, over all its connections.
//! - The peer whose last transfer is the oldest comes first, and a transfer that takes long gets a rival. So a peer that
//!   withholds or forges a list only delays it by seconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_infra_peers::link::ConnId;
use macula_infra_transport::tls::{LIST_LEN_MAX, LISTS_MAX, ListId};

use crate::wire::{ListMessage, ListPart, ListVersion};

/// Maximum length of an encoded list with the certificate of its issuer, in bytes.
const ENCODED_LEN_MAX: usize = LIST_LEN_MAX + 128 * 1024;

/// Maximum number of concurrent transfers.
const TRANSFERS_MAX: usize = 16;

/// Time in which a peer has to send the next part of a list.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// Delays until a list is also fetched from another peer. Each is twice the one before.
const RIVAL_DELAY_MIN: Duration = Duration::from_secs(1);
const RIVAL_DELAY_MAX: Duration = Duration::from_secs(8);

/// Delays until an offer without an acknowledgement is repeated.
const REPEAT_DELAY_MIN: Duration = Duration::from_secs(2);
const REPEAT_DELAY_MAX: Duration = Duration::from_secs(60);

/// List that this node has, as its peers fetch it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EncodedList {
    pub(crate) number: u64,
    pub(crate) bytes: Bytes,
}

#[derive(Debug)]
pub(crate) enum Input {
    /// All lists that this node has now.
    Held(BTreeMap<ListId, EncodedList>),
    /// A new connection.
    Connected {
        conn: ConnId,
        node: NodeId,
    },
    /// A connection from before the start of this machine, whose peer believes that its offer is known.
    Resumed {
        conn: ConnId,
        node: NodeId,
    },
    /// The end of a connection, or the notice that its peer does not share lists.
    Closed {
        conn: ConnId,
    },
    Message {
        conn: ConnId,
        message: ListMessage,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// A message, which may be lost.
    Send { conn: ConnId, message: ListMessage },
    /// An encoded list to verify.
    Received { from: NodeId, bytes: Bytes },
}

#[derive(Debug)]
struct ListPeer {
    node: NodeId,
    /// Numbers of the lists that the peer offers and this node wants.
    wanted: BTreeMap<ListId, u64>,
    transfer: Option<ListTransfer>,
    /// Start of the last transfer.
    fetched_at: Option<Instant>,
    unacknowledged: Option<SentOffer>,
}

#[derive(Debug)]
struct ListTransfer {
    list: ListVersion,
    bytes: Vec<u8>,
    deadline: Instant,
}

#[derive(Debug)]
struct SentOffer {
    serial: u64,
    wants_offer: bool,
    attempts: u32,
    repeat_at: Instant,
}

/// Pause between the transfers of one list.
#[derive(Debug)]
struct RivalPause {
    transfers: u32,
    until: Instant,
}

/// Spread of the revocation lists of one node.
#[derive(Debug)]
pub(crate) struct ListSpread {
    /// List that this node signs if it is an issuer.
    own: ListId,
    /// Maximum length of a part, in bytes.
    part_len_max: usize,
    held: BTreeMap<ListId, EncodedList>,
    peers: BTreeMap<ConnId, ListPeer>,
    pauses: BTreeMap<ListId, RivalPause>,
    /// End of the earliest pause that keeps a wanted list waiting.
    resume_at: Option<Instant>,
    last_serial: u64,
    outputs: VecDeque<Output>,
    /// Planted bug: a list that a peer has sent is not offered to the others.
    #[cfg(test)]
    pub(crate) keeps_lists_to_itself: bool,
}

impl ListSpread {
    pub(crate) fn new(node: NodeId, part_len_max: usize) -> Self {
        Self {
            own: ListId::of_issuer(node),
            part_len_max,
            held: BTreeMap::new(),
            peers: BTreeMap::new(),
            pauses: BTreeMap::new(),
            resume_at: None,
            last_serial: 0,
            outputs: VecDeque::new(),
            #[cfg(test)]
            keeps_lists_to_itself: false,
        }
    }

    /// Returns true if this node wants a version of a list.
    ///
    /// An issuer wants each other version of its own list: after the loss of its file, an older one has revocations that it lacks.
    fn wants(&self, id: ListId, number: u64) -> bool {
        self.held.get(&id).is_none_or(|held| {
            if id == self.own { number != held.number } else { number > held.number }
        })
    }

    fn on_held(&mut self, now: Instant, lists: BTreeMap<ListId, EncodedList>) {
        let is_new = |id: &&ListId| {
            self.held.get(id).map(|held| held.number) != lists.get(id).map(|list| list.number)
        };
        let changed: BTreeSet<ListId> = lists.keys().filter(is_new).copied().collect();
        self.held = lists;
        if changed.is_empty() {
            return;
        }
        self.pauses.retain(|id, _| !changed.contains(id));

        let conns: Vec<ConnId> = self.peers.keys().copied().collect();
        for conn in conns {
            let offered = self.peers.get(&conn).map(|peer| peer.wanted.clone());
            self.set_wanted(conn, offered.unwrap_or_default());

            #[cfg(test)]
            if self.keeps_lists_to_itself && !changed.contains(&self.own) {
                continue;
            }
            self.begin_offer(now, conn, false);
        }
    }

    fn add_peer(&mut self, conn: ConnId, node: NodeId) {
        self.peers.entry(conn).or_insert_with(|| ListPeer {
            node,
            wanted: BTreeMap::new(),
            transfer: None,
            fetched_at: None,
            unacknowledged: None,
        });
    }

    /// Sends the present offer to a peer, in place of an earlier one.
    fn begin_offer(&mut self, now: Instant, conn: ConnId, wants_offer: bool) {
        let Some(peer) = self.peers.get_mut(&conn) else { return };
        let still_wants = peer.unacknowledged.as_ref().is_some_and(|offer| offer.wants_offer);

        self.last_serial += 1;
        peer.unacknowledged = Some(SentOffer {
            serial: self.last_serial,
            wants_offer: wants_offer || still_wants,
            attempts: 0,
            repeat_at: now,
        });
        self.send_offer(now, conn);
    }

    fn send_offer(&mut self, now: Instant, conn: ConnId) {
        let offer = self.peers.get_mut(&conn).and_then(|peer| peer.unacknowledged.as_mut());
        let Some(offer) = offer else { return };
        offer.attempts = offer.attempts.saturating_add(1);
        offer.repeat_at =
            now + exponential_delay(REPEAT_DELAY_MIN, REPEAT_DELAY_MAX, offer.attempts);

        let lists = self.held.iter().map(|(id, list)| (*id, list.number)).collect();
        let message =
            ListMessage::Offer { serial: offer.serial, lists, wants_offer: offer.wants_offer };
        self.outputs.push_back(Output::Send { conn, message });
    }

    /// Notes which of a peer's lists this node wants, and ends a transfer of any other version.
    fn set_wanted(&mut self, conn: ConnId, mut offered: BTreeMap<ListId, u64>) {
        offered.retain(|id, number| self.wants(*id, *number));
        let Some(peer) = self.peers.get_mut(&conn) else { return };

        peer.transfer
            .take_if(|transfer| offered.get(&transfer.list.id) != Some(&transfer.list.number));
        peer.wanted = offered;
    }

    fn on_message(&mut self, now: Instant, conn: ConnId, message: ListMessage) {
        let Some(peer) = self.peers.get_mut(&conn) else { return };
        match message {
            ListMessage::Offer { lists, .. } if lists.len() > LISTS_MAX => {}
            ListMessage::Offer { serial, lists, wants_offer } => {
                self.outputs.push_back(Output::Send { conn, message: ListMessage::Ack { serial } });
                self.set_wanted(conn, lists);
                if wants_offer {
                    self.begin_offer(now, conn, false);
                }
            }
            ListMessage::Ack { serial } => {
                peer.unacknowledged.take_if(|offer| offer.serial == serial);
            }
            ListMessage::Fetch { list, offset } => self.send_part(now, conn, list, offset),
            ListMessage::Part(part) => self.on_part(now, conn, part),
        }
    }

    fn send_part(&mut self, now: Instant, conn: ConnId, list: ListVersion, offset: u64) {
        let Some(held) = self.held.get(&list.id).filter(|held| held.number == list.number) else {
            // The peer goes by an outdated offer.
            return self.begin_offer(now, conn, false);
        };

        let len = held.bytes.len();
        let start = usize::try_from(offset).unwrap_or(len).min(len);
        let end = len.min(start + self.part_len_max);
        let bytes = held.bytes.slice(start..end);
        let message = ListMessage::Part(ListPart { list, offset, bytes, is_last: end == len });
        self.outputs.push_back(Output::Send { conn, message });
    }

    fn on_part(&mut self, now: Instant, conn: ConnId, part: ListPart) {
        let ListPart { list, offset, bytes, is_last } = part;
        let Some(peer) = self.peers.get_mut(&conn) else { return };
        let is_next = |transfer: &mut ListTransfer| {
            transfer.list == list && u64::try_from(transfer.bytes.len()) == Ok(offset)
        };
        let Some(mut transfer) = peer.transfer.take_if(is_next) else { return };

        transfer.bytes.extend_from_slice(&bytes);
        if transfer.bytes.len() > ENCODED_LEN_MAX {
            peer.wanted.remove(&list.id);
        } else if is_last {
            // The list may be invalid, so the peer has to offer it again before it gets another try.
            peer.wanted.remove(&list.id);
            self.outputs
                .push_back(Output::Received { from: peer.node, bytes: transfer.bytes.into() });
        } else {
            self.fetch(now, conn, list, transfer.bytes);
        }
    }

    /// Requests the part of a list that follows the received bytes.
    fn fetch(&mut self, now: Instant, conn: ConnId, list: ListVersion, bytes: Vec<u8>) {
        let Some(peer) = self.peers.get_mut(&conn) else { return };
        let offset = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        peer.transfer = Some(ListTransfer { list, bytes, deadline: now + PART_TIMEOUT });
        self.outputs.push_back(Output::Send { conn, message: ListMessage::Fetch { list, offset } });
    }

    /// Begins the transfers that are due.
    fn start_transfers(&mut self, now: Instant) {
        let wanted: BTreeSet<&ListId> =
            self.peers.values().flat_map(|peer| peer.wanted.keys()).collect();
        self.pauses.retain(|id, _| wanted.contains(id));
        self.resume_at = None;

        let transferring = self.peers.values().filter(|peer| peer.transfer.is_some());
        let mut busy: BTreeSet<NodeId> = transferring.map(|peer| peer.node).collect();
        let waiting = self.peers.iter().filter(|(_, peer)| !peer.wanted.is_empty());
        let mut waiting: Vec<_> = waiting.map(|(conn, peer)| (peer.fetched_at, *conn)).collect();
        waiting.sort_unstable();

        for (_fetched_at, conn) in waiting {
            let Some(peer) = self.peers.get_mut(&conn) else { continue };
            if busy.len() >= TRANSFERS_MAX || busy.contains(&peer.node) {
                continue;
            }

            let due_at = |id: &ListId| self.pauses.get(id).map_or(now, |pause| pause.until);
            let next = peer.wanted.iter().min_by_key(|(id, _)| due_at(id));
            let Some((&id, &number)) = next else { continue };
            let due_at = due_at(&id);
            if due_at > now {
                self.resume_at = Some(self.resume_at.map_or(due_at, |at| at.min(due_at)));
                continue;
            }

            busy.insert(peer.node);
            peer.fetched_at = Some(now);
            let transfers =
                self.pauses.get(&id).map_or(0, |pause| pause.transfers).saturating_add(1);
            let until = now + exponential_delay(RIVAL_DELAY_MIN, RIVAL_DELAY_MAX, transfers);
            self.pauses.insert(id, RivalPause { transfers, until });
            self.fetch(now, conn, ListVersion { id, number }, Vec::new());
        }
    }
}

impl Machine for ListSpread {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Held(lists) => self.on_held(now, lists),
            Input::Connected { conn, node } => {
                self.add_peer(conn, node);
                if !self.held.is_empty() {
                    self.begin_offer(now, conn, false);
                }
            }
            Input::Resumed { conn, node } => {
                self.add_peer(conn, node);
                self.begin_offer(now, conn, true);
            }
            Input::Closed { conn } => drop(self.peers.remove(&conn)),
            Input::Message { conn, message } => self.on_message(now, conn, message),
        }
        self.start_transfers(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let mut unanswered = Vec::new();
        for (conn, peer) in &mut self.peers {
            // The list stays wanted, so this peer gets another try after the others.
            peer.transfer.take_if(|transfer| transfer.deadline <= now);
            if peer.unacknowledged.as_ref().is_some_and(|offer| offer.repeat_at <= now) {
                unanswered.push(*conn);
            }
        }

        for conn in unanswered {
            self.send_offer(now, conn);
        }
        self.start_transfers(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let of_peers = self.peers.values().flat_map(|peer| {
            let part = peer.transfer.as_ref().map(|transfer| (transfer.deadline, "part"));
            let offer = peer.unacknowledged.as_ref().map(|offer| (offer.repeat_at, "offer"));
            part.into_iter().chain(offer)
        });
        of_peers.chain(self.resume_at.map(|at| (at, "rival transfer"))).min()
    }
}

#[cfg(test)]
mod tests;
