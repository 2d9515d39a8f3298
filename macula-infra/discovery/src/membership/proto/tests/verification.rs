//! Pace and order in which reported nodes are asked for their own records. Their numbers begin at 10.

use std::ops::Range;

use macula_core::sim::Address;
use macula_infra_transport::tls::TrustStatus;

use super::super::swim::Timer;
use super::fixture::{LocalNode, alive, id, receivers, unproven, update};
use super::{Config, Contact, Input, NodeRecord, ms, presence, secs, unsigned};
use crate::membership::update::Proof;

const NONE: [u32; 0] = [];

/// Delivers records without proof. Returns the reported nodes that are asked next.
fn report(local: &mut LocalNode, from: u32, nodes: Range<u32>) -> Vec<u32> {
    let mut asked = receivers(&local.gossip(from, nodes.map(unproven).collect()));
    asked.retain(|number| *number >= 10);
    asked
}

fn respond(local: &mut LocalNode, number: u32) -> Vec<u32> {
    report(local, number, number..number + 1)
}

/// Returns the nodes that are asked on the first message after a wait.
fn asked_after(local: &mut LocalNode, wait_ms: u64) -> Vec<u32> {
    local.now += ms(wait_ms);
    report(local, 1, 0..0)
}

/// Reports a node that cannot be reached, each time after the longest pause.
fn report_unreachable(local: &mut LocalNode, from: u32, times: u32) {
    for _ in 0..times {
        local.now += secs(30);
        assert_eq!(report(local, from, 10..11), [10]);
        local.input(Input::Undelivered { to: id(10) });
    }
}

#[test]
fn verification_window_grows_with_response_and_halves_with_failure() {
    let mut local = LocalNode::new(1);
    assert_eq!(report(&mut local, 1, 10..20), [10, 11, 12, 13]);
    local.input(Input::Undelivered { to: id(10) });
    assert_eq!(respond(&mut local, 11), [14]);
    assert_eq!(respond(&mut local, 12), [15, 16]);
    assert_eq!((local.swim.stats().members, local.swim.unverified_len()), (3, 7));
}

#[test]
fn verification_times_out_after_ten_seconds_and_pauses() {
    let mut local = LocalNode::new(1);
    report(&mut local, 1, 10..16);
    // Four failures in a row lead to a pause of four seconds.
    for (wait_ms, unverified) in [(9_999, 6), (1, 2), (3_999, 2)] {
        assert_eq!(asked_after(&mut local, wait_ms), NONE);
        assert_eq!(local.swim.unverified_len(), unverified);
    }
    assert_eq!(asked_after(&mut local, 1), [14]);
}

#[test]
fn verification_skips_repeated_reports_and_nodes_proven_meanwhile() {
    let mut local = LocalNode::new(2);
    report(&mut local, 1, 10..16);
    assert_eq!(report(&mut local, 2, 10..16), NONE);
    local.gossip(2, vec![alive(14, 1, 0)]);
    assert_eq!(respond(&mut local, 10), [15]);
}

#[test]
fn verification_ignores_nodes_that_cannot_be_dialled() {
    let record = presence(Address(10), 1, 0);
    let without_address = NodeRecord { contact: Contact::new(id(10), []), ..record };
    for (record, trust_status) in
        [(without_address, TrustStatus::Unproven), (record, TrustStatus::Unlisted)]
    {
        let record = unsigned(record).proved_by(Proof { trust_status, certificate: None });
        assert_eq!(LocalNode::new(1).gossip(1, vec![update(record)]), []);
    }
}

#[test]
fn verification_prefers_reporter_with_fewer_failures() {
    let (member, rival, stranger) = (1, 2, 9);
    // The true report halves the four failures. Those of a node that is no member are forgotten.
    for (reporter, rival_failures, first) in [(member, 1, 21), (member, 3, 20), (stranger, 1, 20)] {
        let mut local = LocalNode::new(2);
        report_unreachable(&mut local, reporter, 4);
        local.now += secs(30);
        report(&mut local, reporter, 11..12);
        respond(&mut local, 11);
        report_unreachable(&mut local, rival, rival_failures);
        local.fire(Timer::Reconnect);
        report(&mut local, reporter, 20..21);
        report(&mut local, rival, 21..22);
        local.fire(Timer::Reconnect);
        assert_eq!(asked_after(&mut local, 30_000), [first], "{reporter}, {rival_failures}");
    }
}

#[test]
fn verification_list_limits_each_reporter_and_evicts_only_from_larger_share() {
    let mut local = LocalNode::idle(Config { unverified_max: 24, ..Config::default() });
    for from in 1..=8 {
        assert_eq!(report(&mut local, from, 10 * from..10 * from + 4), NONE);
        assert_eq!(local.swim.stats().refused, u64::from(from));
    }
    for (number, refused) in [(90, 8), (91, 8), (92, 9)] {
        report(&mut local, 9, number..number + 1);
        assert_eq!((local.swim.unverified_len(), local.swim.stats().refused), (24, refused));
    }
}

#[test]
fn verification_keeps_waiting_nodes_when_reporters_exceed_limit() {
    let mut local = LocalNode::with_config(9, Config { unverified_max: 8, ..Config::default() });
    for from in 1..=9 {
        report(&mut local, from, 10 + from..11 + from);
    }
    let mut asked: Vec<u32> = (11..=14).flat_map(|number| respond(&mut local, number)).collect();
    asked.sort_unstable();
    assert_eq!(asked, [15, 16, 17, 18, 19]);
}
