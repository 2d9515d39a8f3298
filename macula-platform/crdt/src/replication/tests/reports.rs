//! Members that report others which do not exist, or that evict others without the right to do so.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;

use super::world::{FRAME, config};
use crate::config::Config;
use crate::context::DotSet;
use crate::replication::gc::epoch::{GcGeneration, GroupAncestry};
use crate::replication::members::{BucketMemberEntry, BucketMemberStatus, BucketMemberTable};
use crate::replication::message::{CrdtHeader, Message};
use crate::replication::{Event, Input, Output, Replica, ReplicaParts, fragments};

const HEADER: CrdtHeader = CrdtHeader { epoch: GcGeneration::numbered(0), start: 1, lineage: 0 };

/// Replica of node 1, to which other nodes send messages.
struct Told {
    replica: Replica,
    now: Instant,
}

impl Told {
    /// Creates a replica that reaches the nodes from 2 to `last`.
    fn new(config: Config, last: u64) -> Self {
        let (kinds, saved) = (Arc::default(), None);
        let replica =
            Replica::new(ReplicaParts { config, kinds, node: 1, life: 1, seed: 1, saved });
        let mut told = Self { replica: replica.unwrap(), now: TokioClock.now() };
        told.event(Event::Near((2..=last).collect()));
        told
    }

    fn event(&mut self, event: Event) {
        self.now += Duration::from_secs(1);
        self.replica.handle(self.now, Input { wall: Duration::from_secs(1), event });
    }

    fn hello(&mut self, from: u64) {
        let (version, incarnation, members, summary) = (1, 1, 0, 0);
        let ancestry = GroupAncestry::default();
        let hello =
            Message::Hello { wants_reply: false, version, incarnation, members, summary, ancestry };
        self.say(from, &hello, true);
    }

    fn say(&mut self, from: u64, message: &Message, may_evict: bool) {
        for frame in fragments::split(&message.encode(HEADER), FRAME) {
            self.event(match may_evict {
                true => Event::Frame { from, frame },
                false => Event::RestrictedFrame { from, frame },
            });
        }
    }

    /// Has a member report that others hold the bucket.
    fn report(&mut self, from: u64, holders: impl IntoIterator<Item = u64>) {
        let status = BucketMemberStatus::Holds(1);
        let table = table(holders, &BucketMemberEntry { version: 1, status });
        self.say(from, &Message::Members { table }, false);
    }

    /// Returns the member tables that were sent to a node.
    fn tables_to(&mut self, node: u64) -> Vec<BucketMemberTable> {
        let mut tables = Vec::new();
        while let Some(output) = self.replica.poll_output() {
            if let Output::Send { to, frame } = output
                && to == node
                && let Ok(Some(message)) =
                    fragments::Fragments::default().take(&frame, usize::MAX, usize::MAX)
                && let Ok((_, Message::Members { table })) =
                    Message::decode(self.replica.bucket().kinds(), &self.replica.config, &message)
            {
                tables.push(table);
            }
        }
        tables
    }
}

fn table(nodes: impl IntoIterator<Item = u64>, entry: &BucketMemberEntry) -> BucketMemberTable {
    let mut table = BucketMemberTable::default();
    for node in nodes {
        table.join_entry(node, entry, usize::MAX);
    }
    table
}

#[test]
fn one_member_cannot_invent_unreachable_members() {
    let mut told = Told::new(config(), 3);
    told.hello(2);
    told.hello(3);
    told.report(3, 1_000..2_000);
    assert_eq!(told.replica.members(), [1, 2, 3]);
    // Most members know a node that is away.
    told.report(2, [50]);
    assert_eq!(told.replica.members(), [1, 2, 3]);
    told.report(3, (50..51).chain(1_000..2_000));
    assert_eq!(told.replica.members(), [1, 2, 3, 50]);
}

#[test]
fn single_other_member_is_trusted_once_no_other_node_can_hold_the_bucket() {
    let mut told = Told::new(config(), 3);
    told.hello(2);
    told.report(2, [50]);
    assert_eq!(told.replica.members(), [1, 2], "node 3 may hold the bucket, too");
    told.say(3, &Message::NotMember, true);
    assert_eq!(told.replica.members(), [1, 2, 50]);
}

#[test]
fn one_member_fills_at_most_an_eighth_of_member_table() {
    let mut told = Told::new(Config { members_max: 64, ..config() }, 60);
    told.hello(2);
    told.report(2, 3..=60);
    assert_eq!(told.replica.members().len(), 2 + 8);
    told.report(2, 3..=60);
    assert_eq!(told.replica.members().len(), 2 + 8);
    // Nodes that send a hello count without reports of others.
    (3..=20).for_each(|node| told.hello(node));
    assert_eq!(told.replica.members().len(), 20);
    told.report(2, 3..=60);
    assert_eq!(told.replica.members().len(), 20 + 8);
}

#[test]
fn connected_member_is_evicted_only_by_members_that_may() {
    let mut told = Told::new(config(), 3);
    told.hello(2);
    told.hello(3);
    drop(told.tables_to(3));
    let status = BucketMemberStatus::Retired(DotSet::default());
    let evicted = table([3], &BucketMemberEntry { version: 2, status });
    let message = Message::Members { table: evicted };
    told.say(2, &message, false);
    assert_eq!(told.replica.members(), [1, 2, 3]);
    // The member is told, and can contradict.
    let tables = told.tables_to(3);
    assert!(tables.iter().any(|table| !table.holds(3)), "{tables:?}");
    told.say(2, &message, true);
    assert_eq!(told.replica.members(), [1, 2]);
}

#[test]
fn reported_version_cannot_exhaust_versions() {
    let mut told = Told::new(config(), 3);
    told.hello(2);
    told.hello(3);
    let status = BucketMemberStatus::Retired(DotSet::default());
    let evicted = table([3], &BucketMemberEntry { version: u64::MAX, status });
    told.say(2, &Message::Members { table: evicted }, true);
    assert_eq!(told.replica.members(), [1, 2, 3]);
}
