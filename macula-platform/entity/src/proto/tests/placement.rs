//! Lease, offer and assignments of the first host of a table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::settings::{ms, secs};
use macula_core::wire;
use macula_platform_storage::harness::node;
use macula_platform_store::kv::command::{Compare, LeaseId, Revision, Txn, TxnCondition, TxnOp};
use macula_platform_store::kv::limits::ROW_STORE;

use super::driver::KIND;
use super::plans::TableHost::{self, Leaving, Staying, Upgraded};
use super::plans::table;
use crate::Config;
use crate::address::ShardId;
use crate::placement::table::{
    COPY_KEY, HostOffer, PlacementTable, ShardAssignment, VersionStart, host_key, shard_key,
};
use crate::proto::placement::{Input, LeaseRenewal, Output, ShardOrder, ShardPlacement};
use crate::wire::StoreMarker;

const MARKER: Revision = 7;
const EVEN: &[TableHost] = &[Staying(64), Staying(64)];

fn shard(number: u8) -> ShardId {
    ShardId { number, kind: KIND.into() }
}

/// Driver whose steps return orders and outputs as a short text, such as `open 0..64, delay drain`.
///
/// The tables of the tests cannot know the start that the host computes. So the driver writes that start without an output.
struct PlacementDriver {
    placement: ShardPlacement,
    now: Instant,
    table: PlacementTable,
    /// Conditions of the last transaction.
    conditions: Vec<TxnCondition>,
    /// Start in the last offer of each kind.
    starts: BTreeMap<Arc<str>, VersionStart>,
}

impl PlacementDriver {
    /// Returns a host that waits for its lease and for the check of the store.
    fn new(hosts: &[TableHost]) -> Self {
        let placement = ShardPlacement::new(node(1), "old".to_owned(), Config::default());
        let marker = Some((StoreMarker::default(), MARKER));
        let table = PlacementTable { marker, ..PlacementTable::default() };
        let mut driver = Self {
            placement,
            now: TokioClock.now(),
            table,
            conditions: Vec::new(),
            starts: BTreeMap::new(),
        };
        driver.handle(Input::Kind { kind: KIND.into(), is_hosted: true });
        assert_eq!(driver.set_hosts(hosts), "check store, grant");
        driver
    }

    fn serving(hosts: &[TableHost]) -> Self {
        let mut driver = Self::new(hosts);
        driver.store_checked(true);
        driver.granted(1);
        driver
    }

    fn store_checked(&mut self, is_usable: bool) -> String {
        let result =
            is_usable.then(|| [(KIND.into(), None)].into()).ok_or_else(|| "down".to_owned());
        self.handle(Input::StoreChecked { marker: Some(MARKER), result })
    }

    /// Grants a lease that needs no renewal during a test.
    fn granted(&mut self, lease: LeaseId) -> String {
        self.handle(Input::Granted(Some((lease, self.now + secs(3_600)))))
    }

    fn renewed(&mut self, lease: LeaseId, renewal: LeaseRenewal) -> String {
        self.handle(Input::Renewed { lease, renewal })
    }

    fn set_hosts(&mut self, hosts: &[TableHost]) -> String {
        self.table.kinds.insert(KIND.into(), table(hosts));
        self.publish()
    }

    /// Ends the transaction in flight, and delivers the table with a new revision.
    fn publish(&mut self) -> String {
        self.deliver_table();
        self.outputs()
    }

    fn deliver_table(&mut self) {
        for (kind, start) in &self.starts {
            let own = self.table.kinds.get_mut(kind).and_then(|kind| kind.hosts.get_mut(&node(1)));
            if let Some(own) = own {
                own.offer.start = *start;
            }
        }

        self.placement.handle(self.now, Input::TxnDone);
        self.table.revision += 1;
        self.placement.handle(self.now, Input::Table(Arc::new(self.table.clone())));
    }

    /// Notes the start in an offer. Returns true if the transaction changes nothing else.
    fn note_start(&mut self, txn: &Txn) -> bool {
        let [TxnOp::Put { key, value, .. }] = &txn.then[..] else { return false };
        let mut kinds = self.table.kinds.iter();
        let Some((kind, table)) = kinds.find(|(kind, _)| host_key(kind, node(1)) == key) else {
            return false;
        };

        let mut offer: HostOffer = wire::decode(value).unwrap();
        self.starts.insert(Arc::clone(kind), offer.start);
        let Some(found) = table.hosts.get(&node(1)) else { return false };
        offer.start = found.offer.start;
        offer == found.offer
    }

    fn handle(&mut self, input: Input) -> String {
        self.placement.handle(self.now, input);
        self.outputs()
    }

    fn pass(&mut self, span_ms: u64) -> String {
        self.now += ms(span_ms);
        while let Some((at, _)) = self.placement.poll_timeout().filter(|(at, _)| *at <= self.now) {
            self.placement.handle_timeout(at);
        }
        self.outputs()
    }

    /// Returns the outputs after a span, and asserts that there are none before its end.
    #[track_caller]
    fn after(&mut self, span_ms: u64) -> String {
        assert_eq!(self.pass(span_ms - 1), "", "outputs before {span_ms} ms");
        self.pass(1)
    }

    fn outputs(&mut self) -> String {
        let orders = std::iter::from_fn(|| self.placement.poll_order()).map(|order| match order {
            ShardOrder::Open(shard) => ("open", shard.number),
            ShardOrder::Close(shard) => ("close", shard.number),
            ShardOrder::Abort(shard, _) => ("abort", shard.number),
        });
        let mut texts = ranges(&orders.collect::<Vec<_>>());
        while let Some(output) = self.placement.poll_output() {
            texts.push(match output {
                Output::Grant(_) => "grant".to_owned(),
                Output::Renew(lease) => format!("renew {lease}"),
                Output::Joined(_) | Output::Lapsed => continue,
                Output::Revoke(lease) | Output::RevokeLapsed(lease) => format!("revoke {lease}"),
                Output::Txn(txn) if self.note_start(&txn) => {
                    self.deliver_table();
                    continue;
                }
                Output::Txn(Txn { conditions, then, .. }) => {
                    self.conditions = conditions;
                    describe(&then)
                }
                Output::CheckStore(_) => "check store".to_owned(),
                Output::RefreshTable => "refresh".to_owned(),
                Output::DelayDrain(true) => "delay drain".to_owned(),
                Output::DelayDrain(false) => "allow drain".to_owned(),
                Output::Stopped => "stopped".to_owned(),
            });
        }
        texts.join(", ")
    }
}

/// Joins equal actions on consecutive shards.
fn ranges(actions: &[(&str, u8)]) -> Vec<String> {
    let runs = actions.chunk_by(|before, next| (before.0, before.1 + 1) == *next);
    runs.map(|run| format!("{} {}..{}", run[0].0, run[0].1, run[run.len() - 1].1 + 1)).collect()
}

fn describe(ops: &[TxnOp]) -> String {
    let own = host_key(KIND, node(1));
    let action = |op: &TxnOp| {
        let (_, number) = str::from_utf8(op.key()).unwrap().rsplit_once("/shard/").unwrap();
        (if matches!(op, TxnOp::Delete(_)) { "release" } else { "take" }, number.parse().unwrap())
    };
    match ops {
        [TxnOp::Delete(key)] if *key == own => "delete offer".to_owned(),
        [TxnOp::Put { key, value, lease: Some(1) }] if *key == own => {
            let offer: HostOffer = wire::decode(value).unwrap();
            String::from(if offer.is_leaving { "offer as leaving" } else { "offer" })
        }
        _ => ranges(&ops.iter().map(action).collect::<Vec<_>>()).join(", "),
    }
}

#[test]
fn host_offers_itself_after_store_check_and_takes_shards_in_guarded_batches() {
    let mut host = PlacementDriver::new(&[]);
    assert_eq!(host.granted(1), "");
    assert_eq!(host.store_checked(true), "offer");
    assert_eq!(host.set_hosts(&[Staying(0)]), "take 0..64");
    assert_eq!(host.set_hosts(&[Staying(127)]), "open 0..127, take 127..128, delay drain");
    let guards = [
        TxnCondition { key: shard_key(&shard(127)), holds: Compare::Absent },
        TxnCondition { key: COPY_KEY.into(), holds: Compare::Absent },
        TxnCondition { key: ROW_STORE.into(), holds: Compare::ModifiedAt(MARKER) },
    ];
    assert_eq!(host.conditions, guards);
}

#[test]
fn transaction_without_effect_is_repeated_after_its_response_and_a_delay() {
    let mut host = PlacementDriver::serving(&[]);
    assert_eq!(host.handle(Input::TxnDone), "");
    assert_eq!(host.handle(Input::Table(Arc::new(host.table.clone()))), "");
    assert_eq!(host.after(200), "refresh, offer");
    assert_eq!(host.after(200), "refresh");
    assert_eq!(host.handle(Input::TxnDone), "offer");
}

#[test]
fn lease_is_renewed_after_a_fifth_of_its_ttl_and_aborts_shards_when_it_lapses() {
    let mut host = PlacementDriver::new(EVEN);
    host.handle(Input::Granted(None));
    assert_eq!(host.after(200), "grant");
    host.store_checked(true);
    host.handle(Input::Granted(Some((1, host.now + ms(2_500)))));
    assert_eq!(host.after(500), "renew 1");
    assert_eq!(host.renewed(1, LeaseRenewal::Failed), "");
    assert_eq!(host.after(50), "renew 1");
    assert_eq!(host.renewed(1, LeaseRenewal::Until(host.now + ms(2_500))), "");
    assert_eq!(host.after(500), "renew 1");
    assert_eq!(host.after(950), "check store");
    assert_eq!(host.after(1_050), "abort 0..64, revoke 1, grant, allow drain");
    assert_eq!(host.granted(9), "revoke 1, delete offer");
}

#[test]
fn ended_lease_aborts_shards_only_if_it_is_the_current_one() {
    let mut host = PlacementDriver::serving(EVEN);
    assert_eq!(host.renewed(9, LeaseRenewal::Ended), "");
    assert_eq!(host.renewed(1, LeaseRenewal::Ended), "abort 0..64, grant, allow drain");
}

#[test]
fn offer_of_earlier_lease_is_deleted_only_for_hosted_kind() {
    for (is_hosted, expected) in [(true, "delete offer"), (false, "")] {
        let mut host = PlacementDriver::new(EVEN);
        host.handle(Input::Kind { kind: KIND.into(), is_hosted });
        host.store_checked(true);
        assert_eq!(host.granted(9), expected);
    }
}

#[test]
fn host_closes_shards_of_removed_kind_and_deletes_its_offer() {
    let mut host = PlacementDriver::serving(EVEN);
    let removed = Input::Kind { kind: KIND.into(), is_hosted: false };
    assert_eq!(host.handle(removed), "close 0..64, delete offer");
}

#[test]
fn host_closes_shards_while_store_is_copied() {
    let mut host = PlacementDriver::serving(EVEN);
    host.table.is_copying = true;
    assert_eq!(host.publish(), "close 0..64");
}

#[test]
fn host_aborts_shard_that_another_host_has_taken() {
    let mut host = PlacementDriver::serving(EVEN);
    assert_eq!(host.set_hosts(&[Staying(63), Staying(65)]), "abort 63..64");
}

#[test]
fn host_with_unusable_store_releases_shards_without_opening_them() {
    let mut host = PlacementDriver::new(EVEN);
    host.store_checked(false);
    assert_eq!(host.after(200), "check store");
    assert_eq!(host.granted(1), "offer as leaving, delay drain");
    let mut offered = table(&[Leaving(64), Staying(64)]);
    offered.hosts.get_mut(&node(1)).unwrap().offer.problem = Some("down".to_owned());
    host.table.kinds.insert(KIND.into(), offered);
    assert_eq!(host.publish(), "release 0..64");
}

#[test]
fn drain_closes_few_shards_at_a_time_and_releases_each_once_closed() {
    let mut host = PlacementDriver::serving(EVEN);
    assert_eq!(host.handle(Input::Drain(true)), "offer as leaving");
    assert_eq!(host.set_hosts(&[Leaving(64), Staying(64)]), "close 0..8");
    assert_eq!(host.handle(Input::Closed(shard(3))), "release 3..4");
    let own_assignment = TxnCondition { key: shard_key(&shard(3)), holds: Compare::CreatedAt(1) };
    assert_eq!(host.conditions, [own_assignment]);
}

#[test]
fn drain_does_not_wait_for_shards_without_successor() {
    let mut host = PlacementDriver::serving(&[Staying(128), Leaving(0)]);
    assert_eq!(host.handle(Input::Drain(true)), "offer as leaving, allow drain");
    assert_eq!(host.handle(Input::Drain(false)), "delay drain");
}

#[test]
fn stop_revokes_lease_once_all_shards_are_closed() {
    let mut host = PlacementDriver::serving(&[Staying(2), Staying(126)]);
    assert_eq!(host.handle(Input::Stop), "close 0..2, offer as leaving");
    for input in [Input::Drain(false), Input::Revoked, Input::Closed(shard(0))] {
        assert_eq!(host.handle(input), "");
    }
    assert_eq!(host.handle(Input::Closed(shard(1))), "revoke 1");
    assert_eq!(host.handle(Input::Stop), "");
    assert_eq!(host.handle(Input::Revoked), "stopped");
}

#[test]
fn stop_requests_no_new_lease_when_lease_ends() {
    let mut host = PlacementDriver::serving(EVEN);
    host.handle(Input::Stop);
    assert_eq!(host.renewed(1, LeaseRenewal::Ended), "abort 0..64, stopped, allow drain");
}

#[test]
fn host_takes_own_share_first_and_that_of_others_after_a_second_without_progress() {
    let mut host = PlacementDriver::serving(&[Staying(62), Staying(62)]);
    assert_eq!(host.pass(1_000), "refresh");
    assert_eq!(host.handle(Input::TxnDone), "take 124..126");
    assert_eq!(host.set_hosts(&[Staying(64), Staying(62)]), "open 62..64");
    assert_eq!(host.after(1_000), "check store, take 126..128");
}

#[test]
fn shards_that_were_taken_back_from_a_slow_receiver_stay_open() {
    let mut host = PlacementDriver::serving(&[Staying(128)]);
    assert_eq!(host.set_hosts(&[Staying(128), Staying(0)]), "close 0..8");
    for number in 0..8 {
        host.handle(Input::Closed(shard(number)));
        host.table.kinds.get_mut(KIND).unwrap().assignments.remove(&number);
    }
    assert_eq!(host.publish(), "");
    assert_eq!(host.after(1_000), "take 0..8");

    let assignment = ShardAssignment { node: node(1), lease: 1, created: 9 };
    host.table
        .kinds
        .get_mut(KIND)
        .unwrap()
        .assignments
        .extend((0..8).map(|number| (number, assignment)));
    assert_eq!(host.publish(), "open 0..8, close 8..16");
}

#[test]
fn draining_host_takes_no_overdue_shards() {
    let mut host = PlacementDriver::serving(&[Leaving(0), Staying(120)]);
    host.handle(Input::Drain(true));
    assert_eq!(host.publish(), "");
    assert_eq!(host.pass(1_500), "");
}

#[test]
fn old_version_receives_shards_ten_minutes_after_last_change_of_hosts() {
    let mut host = PlacementDriver::serving(&[Staying(64), Staying(0), Upgraded(64)]);
    assert_eq!(host.after(2_000), "check store");
    assert_eq!(host.after(598_000), "close 0..4");
}

#[test]
fn draining_host_takes_overdue_shards_if_no_other_host_works() {
    let mut host = PlacementDriver::serving(&[Leaving(64), Leaving(0)]);
    host.handle(Input::Drain(true));
    assert_eq!(host.publish(), "");
    assert_eq!(host.after(1_000), "take 64..128");
}

#[test]
fn further_kind_is_sampled_at_once_and_not_offered_before() {
    let mut host = PlacementDriver::serving(EVEN);
    assert_eq!(host.handle(Input::Kind { kind: "other".into(), is_hosted: true }), "check store");
    assert_eq!(host.store_checked(true), "");
    assert_eq!(host.after(10), "check store");
}

#[test]
fn silent_store_aborts_shards_only_if_another_host_works() {
    for (other, aborted) in [(Staying(64), "abort 0..64, "), (Leaving(64), "")] {
        let mut host = PlacementDriver::serving(&[Staying(64), other]);
        let outputs = host.handle(Input::StoreSilent("silent".to_owned()));
        assert_eq!(outputs, format!("{aborted}offer as leaving"));
    }
}

#[test]
fn kinds_take_turns_with_their_transactions() {
    let mut host = PlacementDriver::serving(&[Staying(120)]);
    host.table.kinds.insert("other".into(), table(&[Staying(127)]));
    host.handle(Input::Table(Arc::new(host.table.clone())));
    host.handle(Input::Kind { kind: "other".into(), is_hosted: true });
    let result = Ok([(KIND.into(), None), ("other".into(), None)].into());
    host.handle(Input::StoreChecked { marker: Some(MARKER), result });
    // The first turn of the further kind writes its start.
    for expected in ["take 120..128", "take 127..128", "take 120..128", "take 127..128"] {
        assert_eq!(host.publish(), expected);
    }
}

#[test]
fn renewal_that_waits_behind_other_inputs_keeps_shards() {
    let mut host = PlacementDriver::new(EVEN);
    let began = host.now;
    host.store_checked(true);
    host.handle(Input::Granted(Some((1, began + ms(2_500)))));
    host.placement.confirmed.extend(1, began + ms(4_500));
    assert_eq!(host.pass(2_500), "renew 1, check store, renew 1");

    host.renewed(1, LeaseRenewal::Until(began + ms(3_000)));
    assert_eq!(host.pass(1_999), "renew 1");
    assert_eq!(host.pass(1), "abort 0..64, revoke 1, grant, allow drain");
}

/// Returns a host that has lost some leases and has a new one. The other host has joined at a revision.
fn after_losses(count: usize, other: TableHost, joined: Revision) -> (PlacementDriver, String) {
    let mut host = PlacementDriver::serving(EVEN);
    for _ in 0..count {
        host.renewed(1, LeaseRenewal::Ended);
        host.granted(1);
    }

    let mut rest = table(&[Staying(0), other]);
    rest.hosts.remove(&node(1));
    rest.hosts.get_mut(&node(2)).unwrap().joined = joined;
    host.table.kinds.insert(KIND.into(), rest);
    let outputs = host.publish();
    (host, outputs)
}

#[test]
fn host_delays_its_offer_longer_after_each_lost_lease() {
    for (count, delay_ms) in [(1, 1_000), (2, 2_000), (9, 8_000)] {
        let (mut host, outputs) = after_losses(count, Staying(128), 1);
        assert!(!outputs.contains("offer") && !host.pass(delay_ms - 1).contains("offer"));
        assert!(host.pass(1).contains("offer"), "no offer after {count} losses");
    }
}

#[test]
fn host_offers_itself_after_lost_lease_if_no_other_host_takes_over() {
    // The other host leaves, or has lost its lease too.
    for (other, joined) in [(Leaving(128), 1), (Staying(128), 9)] {
        let (_, outputs) = after_losses(9, other, joined);
        assert!(outputs.contains("offer"), "{other:?}: {outputs}");
    }

    let (mut host, _) = after_losses(9, Staying(64), 1);
    assert_eq!(host.after(1_000), "offer");
}
