//! Group commit: when a commit leaves, and how much it holds.

use std::collections::BTreeSet;

use bytes::Bytes;
use macula_core::settings::ms;

use super::driver::{HostDriver, address, message, read, record, shard, write};
use crate::limits::{COMMIT_LEN_MAX, REQUEST_LEN_MAX};
use crate::proto::host::Input;
use crate::proto::host::commit_window::{COMMITS_MAX, LARGE_COMMIT_ENTITIES};
use crate::proto::placement::ShardOrder;
use crate::rows::own::{CallParking, RowActions, TurnWakes};
use crate::{EntityMessage, EntityStoreError, StoreCommit, TurnOutcome};

/// Returns an outcome with one row for the state, and one for each message.
fn send(count: usize, body_len: usize) -> TurnOutcome {
    let mut outcome = write(1);
    for _ in 0..count {
        let message = EntityMessage { body: vec![0; body_len].into(), ..message("message") };
        outcome.actions.tell(address("b"), message).unwrap();
    }
    outcome
}

/// Returns a host with two commits in flight, behind which an entity waits with each outcome.
fn congested(outcomes: Vec<TurnOutcome>) -> HostDriver {
    let mut host = HostDriver::new();
    for id in ["a", "b"] {
        host.running(id, &record(1));
        assert_eq!(host.finish(id, write(1)), "commit");
    }
    for (number, outcome) in outcomes.into_iter().enumerate() {
        host.running(&number.to_string(), &record(1));
        assert_eq!(host.finish(&number.to_string(), outcome), "");
    }
    host
}

fn first_group(outcomes: Vec<TurnOutcome>) -> StoreCommit {
    let mut host = congested(outcomes);
    assert_eq!(host.committed(Ok(())), "done, commit");
    host.last_commit().clone()
}

#[test]
fn third_commit_waits_until_it_is_large() {
    let mut host = congested(vec![write(1); LARGE_COMMIT_ENTITIES - 1]);
    host.running("c", &record(1));
    assert_eq!(host.finish("c", write(1)), "commit");
    assert_eq!(host.last_commit().writes.len(), LARGE_COMMIT_ENTITIES);
}

#[test]
fn group_ends_before_entity_that_exceeds_row_limit() {
    assert_eq!(first_group(vec![send(63, 0), send(63, 0)]).writes.len(), 128);
    assert_eq!(first_group(vec![send(63, 0), send(64, 0)]).writes.len(), 64);
}

#[test]
fn group_ends_before_entity_that_exceeds_length_limit() {
    let rows = |len| first_group(vec![write(900_000), write(900_000), write(len)]).writes;
    let row_len = |(key, value): (String, Option<Bytes>)| key.len() + value.unwrap().len();
    let free_len = COMMIT_LEN_MAX - rows(100_000).into_iter().map(row_len).sum::<usize>();
    assert_eq!(rows(100_000 + free_len).len(), 3);
    assert_eq!(rows(100_001 + free_len).len(), 2);
}

#[test]
fn commits_in_flight_follow_the_speed_of_the_store() {
    for (interval_ms, expected) in [(1, 5), (600, 3)] {
        let mut host = HostDriver::new();
        for number in 0..4 {
            let id = format!("earlier-{number}");
            host.running(&id, &record(1));
            host.finish(&id, write(1));
            host.pass(interval_ms);
            host.committed(Ok(()));
        }

        for number in 0..5 * LARGE_COMMIT_ENTITIES {
            host.running(&number.to_string(), &record(1));
            host.finish(&number.to_string(), write(1));
        }
        assert_eq!(host.commits.len(), expected, "one commit in {interval_ms} ms");
    }
}

/// Returns a host whose last commit has taken a time, and whose next one, that of `a`, has just left.
fn after_commit_of(took_ms: u64, is_embedded: bool) -> HostDriver {
    let mut host = HostDriver::new();
    host.handle(Input::Store { is_embedded });
    for id in ["earlier", "a", "b", "c"] {
        host.running(id, &record(1));
    }

    host.finish("earlier", write(1));
    host.pass(took_ms);
    host.committed(Ok(()));
    assert_eq!(host.finish("a", write(1)), "commit", "a lone write waits");
    host
}

#[test]
fn entities_behind_a_short_commit_share_the_next_one() {
    let mut host = after_commit_of(9, true);
    for id in ["b", "c"] {
        assert_eq!(host.finish(id, write(1)), "");
    }
    assert_eq!(host.committed(Ok(())), "done, commit");
    assert_eq!(host.last_commit().writes.len(), 2);
}

#[test]
fn stuck_commit_delays_the_next_one_only_until_it_is_long() {
    let mut host = after_commit_of(1, true);
    assert_eq!(host.finish("b", write(1)), "");
    assert_eq!(host.timeout(), Some(host.now + ms(10)));
    assert_eq!(host.after(10), "commit");
}

#[test]
fn second_commit_leaves_at_once_for_distant_voters_and_for_a_database() {
    for (took_ms, is_embedded) in [(10, true), (1, false)] {
        let mut host = after_commit_of(took_ms, is_embedded);
        assert_eq!(host.finish("b", write(1)), "commit", "after a commit of {took_ms} ms");
    }
}

#[test]
fn group_refused_by_full_store_is_repeated_as_bounded_number_of_single_commits() {
    let full = || Err(EntityStoreError::Full("quota".to_owned()));
    let mut host = congested(vec![write(1); COMMITS_MAX + 1]);
    host.committed(Ok(()));
    host.committed(Ok(()));
    assert_eq!(host.committed(full()), ["commit"; COMMITS_MAX].join(", "));
    assert!(host.commits.iter().all(|(_, commit)| commit.writes.len() == 1));
    assert_eq!(host.committed(full()), "Full, stop 0, commit");
    assert_eq!(host.committed(Ok(())), "done");
}

#[test]
fn next_job_waits_for_commit_that_it_could_overfill() {
    for (outcome, before, after) in [
        (send(58, 0), "run a call, commit", "done, notify"),
        (send(59, 0), "commit", "done, run a call, notify"),
        (send(1, REQUEST_LEN_MAX / 2), "run a call, commit", "done, notify"),
        (send(1, REQUEST_LEN_MAX), "commit", "done, run a call, notify"),
    ] {
        let mut host = HostDriver::new();
        host.running("a", &record(1));
        host.call("a");
        assert_eq!(host.finish("a", outcome), before);
        assert_eq!(host.committed(Ok(())), after);
    }
}

#[test]
fn partitioned_store_gets_one_commit_for_each_number_of_shard() {
    let mut host = HostDriver::new();
    host.handle(Input::Partitioned(true));
    for id in ["a", "b", "c"] {
        host.running(id, &record(1));
        assert_eq!(host.finish(id, write(1)), "commit");
    }

    let ids: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    for id in &ids {
        host.running(id, &record(1));
        host.finish(id, write(1));
    }

    let mut sizes = Vec::new();
    while !host.commits.is_empty() {
        let (_, commit) = &host.commits[0];
        assert_eq!(commit.fences.len(), 1, "{commit:?}");
        sizes.push(commit.writes.len());
        host.committed(Ok(()));
    }
    let shards: BTreeSet<_> = ids.iter().map(|id| address(id).shard_number()).collect();
    assert_eq!(sizes.len(), 3 + shards.len());
    assert_eq!(sizes.iter().sum::<usize>(), 3 + ids.len());
}

/// Returns a host at which a call has run a turn with an outcome, and is parked for 100 ms.
fn parked(mut outcome: TurnOutcome) -> HostDriver {
    let mut host = HostDriver::new();
    host.idle("a", &record(1));
    assert_eq!(host.call_idempotent("a"), "run a call");

    let parking = CallParking { signal: 7, takes_any: false, wait: ms(100) };
    let wakes = TurnWakes { parking: Some(parking), ..TurnWakes::default() };
    outcome.actions.rows = Some(Box::new(RowActions { wakes, ..RowActions::default() }));
    host.finish("a", outcome);
    host
}

#[test]
fn reply_of_a_parked_call_waits_for_its_time_and_its_commit() {
    assert_eq!(parked(read()).after(100), "done");

    let mut host = parked(write(2));
    assert_eq!(host.pass(100), "");
    assert_eq!(host.committed(Ok(())), "done");
}

#[test]
fn reply_of_a_released_call_does_not_wait_for_the_commit_of_the_releasing_turn() {
    let mut host = parked(read());
    assert_eq!(host.call("a"), "run a call");

    let mut outcome = write(2);
    let wakes = TurnWakes { releases: vec![7], ..TurnWakes::default() };
    outcome.actions.rows = Some(Box::new(RowActions { wakes, ..RowActions::default() }));
    assert_eq!(host.finish("a", outcome), "done, commit");
}

#[test]
fn parked_call_learns_that_a_full_store_has_refused_its_changes() {
    let mut host = parked(write(2));
    let full = EntityStoreError::Full("no space".to_owned());
    assert_eq!(host.committed(Err(full)), "Full, stop a");
}

#[test]
fn queued_changes_of_a_lost_shard_get_no_commit() {
    let mut host = congested(vec![write(1)]);
    host.handle(Input::Shard(ShardOrder::Abort(shard("0"), "lost")));
    assert_eq!(host.committed(Ok(())), "done");
    assert_eq!(host.commits.len(), 1);
}
