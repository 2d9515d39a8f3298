//! Deletions of entities and of their rows, beside late messages, late calls and refused commits.

use super::driver::{HostDriver, START_MS, address, message, read, record, with, write};
use crate::address::SYSTEM_KIND;
use crate::limits::RECORD_LEN_MAX;
use crate::proto::host::{Input, RangePurpose};
use crate::rows::record::inventory::ALL_ENTRIES;
use crate::rows::usage::TenantMeasurement;
use crate::{
    Config, EntityAddress, EntityStoreError, RowPage, STATE_REQUEST, TurnActions, TurnOutcome,
};

/// Lets all commits succeed, and returns the outputs.
fn commit_all(host: &mut HostDriver) -> String {
    let mut outputs = Vec::new();
    while !host.commits.is_empty() {
        outputs.push(host.committed(Ok(())));
    }
    outputs.join(", ")
}

#[test]
fn deletion_drops_an_uncommitted_message_of_the_entity_to_itself() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.finish("a", with(write(2), |it| it.tell(address("a"), message("message")).unwrap()));
    assert_eq!(host.call("a"), "run a call");
    assert_eq!(host.finish("a", with(read(), TurnActions::delete)), "inbox a");
    host.inbox("a", &[], false);

    assert!(commit_all(&mut host).contains("inbox a"));
    assert_eq!(host.inbox("a", &[START_MS], false), "commit");
    assert!(commit_all(&mut host).contains("done"));
}

#[test]
fn refused_upkeep_goes_on_in_small_commits() {
    let mut stored = record(1);
    stored.rows.garbage.insert(1, ALL_ENTRIES);
    let first_commit_len = |host: &mut HostDriver| {
        host.call("a");
        assert_eq!(host.loaded("a", Ok(stored.to_row(&address("a")))), "upkeep");
        let (from, to) = host.last_range.clone();
        let rows = (0..9).map(|index| (format!("{from}{index}"), "entry".into())).collect();
        let purpose = RangePurpose::Upkeep(host.activations["a"].clone(), from..to);
        host.handle(Input::Range(purpose, Ok(RowPage { rows, has_more: false })));
        host.last_commit().writes.len()
    };

    let mut host = HostDriver::new();
    assert_eq!(first_commit_len(&mut host), 10);
    host.committed(Err(EntityStoreError::Full("too much is replaced".to_owned())));
    assert_eq!(first_commit_len(&mut host), 3);
    assert_eq!(commit_all(&mut host).matches("commit").count(), 2);
}

#[test]
fn late_first_attempt_of_a_retry_that_a_deletion_has_refused_does_not_run() {
    for waits in [true, false] {
        let mut host = HostDriver::new();
        host.running("a", &record(1));
        if waits {
            host.call_with("a", None, true);
        }
        host.finish("a", with(read(), TurnActions::delete));
        host.inbox("a", &[], false);
        commit_all(&mut host);
        if !waits {
            host.call_with("a", None, true);
        }
        assert!(host.last_error.contains("was deleted before"), "{}", host.last_error);

        host.serial -= 1;
        assert_eq!(host.call("a"), "Unknown");
    }
}

#[test]
fn item_is_refused_if_the_record_cannot_name_its_keeper() {
    let keeper = |number: usize| format!("{number:0>250}");
    let mut stored = record(1);
    let mut count = 0;
    while stored.keepers_excess_len([keeper(count).as_str()]) + stored.data_len() <= RECORD_LEN_MAX
    {
        stored.note_keeper(&keeper(count));
        count += 1;
    }

    for (number, is_refused) in [(0, false), (count, true)] {
        let to = EntityAddress::new(SYSTEM_KIND, &keeper(number)).unwrap();
        let mut host = HostDriver::new();
        host.running("a", &stored);
        let mut outcome = with(write(2), |it| it.tell(to.clone(), message("item")).unwrap());
        outcome.actions.keepers.insert(to);
        host.finish("a", outcome);
        assert_eq!(host.last_error.contains("names of its receivers"), is_refused);
    }
}

#[test]
fn deletion_refuses_a_waiting_call_and_keeps_a_waiting_read() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.call("a");
    host.call_named("a", STATE_REQUEST);

    let outputs = host.finish("a", with(read(), TurnActions::delete));
    assert_eq!(outputs.matches("Conflict").count(), 1, "{outputs}");
    host.inbox("a", &[], false);
    commit_all(&mut host);
    assert_eq!(host.turns["a"].message.name, STATE_REQUEST);
    assert_eq!(host.turns["a"].state, None);
}

#[test]
fn tenant_beyond_its_quota_and_its_reserve_can_still_remove_an_entity() {
    let mut host = HostDriver::with_config(Config { tenant_quota_kib: 1, ..Config::default() });
    host.running("acme/a", &record(1));
    // The stored reply is longer than the state that it replaces.
    let outcome = TurnOutcome { reply: vec![0; 500].into(), ..read() };
    assert_eq!(host.finish("acme/a", with(outcome, TurnActions::expire_now)), "measure acme");

    let found = TenantMeasurement { replies_len: 1 << 20, ..TenantMeasurement::default() };
    assert_eq!(host.handle(Input::Measured("acme".to_owned(), Ok(found))), "commit");
    assert_eq!(host.committed(Ok(())), "done");
}
