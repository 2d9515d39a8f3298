//! Deletions of entities and of their rows, beside late messages, late calls and refused commits.

use super::driver::{HostDriver, START_MS, address, message, read, record, with, write};
use crate::TurnActions;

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
