//! Pages of scans, sweeps and inboxes, and rows that are out of date or invalid.

use bytes::Bytes;

use super::driver::{HostDriver, KIND, START_MS, address, shard};
use crate::proto::host::InboxRead;
use crate::proto::host::{Input, RangePurpose};
use crate::{RowPage, rows};

fn page(key: &str, has_more: bool) -> RowPage {
    RowPage { rows: vec![(key.to_owned(), Bytes::new())], has_more }
}

fn dues(page: RowPage) -> Input {
    Input::Range(RangePurpose::Dues { shard: shard("a"), epoch: 1 }, Ok(page))
}

#[test]
fn scan_reads_next_page_only_while_rows_are_due() {
    let (mut host, entity) = (HostDriver::new(), address("a"));
    let (first, due) = (rows::dues(entity.shard()), rows::due(&entity, START_MS));
    let end = rows::end_of(&first);
    assert_eq!(host.handle(dues(page(&due, true))), "scan a, load a");
    assert_eq!(host.last_range, (rows::after(&due), end.clone()));
    assert_eq!(host.handle(dues(page(&rows::due(&entity, START_MS + 100), true))), "");
    assert_eq!(host.after(100), "scan a");
    assert_eq!(host.last_range, (first, end));
}

#[test]
fn scan_is_repeated_when_too_many_entities_are_due_and_skips_them_while_the_queue_is_full() {
    let own = shard("a");
    for (opened, from) in [(0, rows::dues(&own)), (1_000, rows::dues_at(&own, START_MS))] {
        let mut host = HostDriver::new();
        // The queue drops the entities of shards that are not open.
        (0..opened).for_each(|id: u32| host.open(&id.to_string()));
        let due = |id: u32| (rows::due(&address(&id.to_string()), 1), Bytes::new());
        host.handle(dues(RowPage { rows: (0..16_385).map(due).collect(), has_more: false }));
        assert_eq!(host.after(1_000), "scan a");
        assert_eq!(host.last_range.0, from);
    }
}

#[test]
fn sweep_skips_rest_of_inbox_and_of_foreign_shard() {
    let (mut host, own, foreign) = (HostDriver::notified(), address("a"), address("b"));
    let end = rows::end_of(&rows::kind_inboxes(KIND));
    for (to, skipped) in
        [(&own, rows::inbox(&own)), (&foreign, rows::shard_inboxes(foreign.shard()))]
    {
        let page = page(&rows::message(to, 1, &own), true);
        host.sweeps = 0;
        assert_eq!(host.handle(Input::Range(RangePurpose::Inboxes(KIND.into()), Ok(page))), "");
        assert_eq!(host.sweeps, 1);
        assert_eq!(host.last_range, (rows::end_of(&skipped), end.clone()));
    }
}

#[test]
fn host_deletes_due_row_of_missing_record() {
    let mut host = HostDriver::new();
    host.scanned("a", Some(5));
    assert_eq!(host.loaded("a", Ok(None)), "commit");
    assert_eq!(host.last_commit().writes, [(rows::due(&address("a"), 5), None)]);
}

#[test]
fn undecodable_message_is_reported_and_blocks_no_call() {
    let mut host = HostDriver::notified();
    let key = rows::message(&address("a"), START_MS * 1_000, &address("b"));
    let inbox = RangePurpose::Inbox(host.activations["a"].clone(), InboxRead::Usual);
    assert_eq!(host.handle(Input::Range(inbox, Ok(page(&key, false)))), "problem a, commit");
    let problem = &host.last_problem;
    assert!(
        problem.contains(rows::message_id(&key)) && problem.contains("cannot be decoded"),
        "{problem}"
    );
    assert_eq!(host.call("a"), "run a call");
}
