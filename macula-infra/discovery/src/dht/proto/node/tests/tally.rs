//! Quorums, and the choice among the records and providers that several nodes return.

use macula_core::settings::ms;

use super::super::Quorum;
use super::super::quorum::{FoundProviders, QuorumTally};
use crate::dht::provider::tests::provider;
use crate::dht::provider::{DhtProviderRecord, VerifiedProviderEntry};
use crate::dht::record::Record;
use crate::dht::record::tests::{NOW, keypair, record, rules};

fn add(tally: &mut QuorumTally, author: u8, sequence: u64) {
    let record = Record { value: "same".into(), ..record(author, "a", sequence) };
    let signed = record.sign(&keypair(author)).unwrap();
    tally.add_record(record.author, signed.verify(NOW, None, &rules()).unwrap());
}

fn verified(seed: u8, provider: &DhtProviderRecord) -> VerifiedProviderEntry {
    provider.sign(&keypair(seed)).unwrap().verify(NOW, None, &rules()).unwrap()
}

#[test]
fn quorum_follows_number_of_nodes_and_is_at_least_one() {
    let quorums = [Quorum::One, Quorum::N(0), Quorum::N(7), Quorum::Majority, Quorum::All];
    for (nodes, wanted) in [(0, [1, 1, 7, 1, 1]), (4, [1, 1, 7, 3, 4]), (5, [1, 1, 7, 3, 5])] {
        assert_eq!(quorums.map(|quorum| quorum.of(nodes)), wanted);
    }
}

#[test]
fn tally_prefers_most_common_author_among_records_of_equal_content() {
    let mut tally = QuorumTally::default();
    [1, 2, 2, 3].into_iter().for_each(|author| add(&mut tally, author, 1));
    let got = tally.result();
    assert_eq!((got.record.unwrap().record().author, got.agreed), (keypair(2).node_id(), 2));
    assert_eq!(tally.outdated().count(), 0);
}

#[test]
fn tally_considers_sixteen_different_records() {
    let mut tally = QuorumTally::default();
    (1..=17).for_each(|sequence| add(&mut tally, 1, sequence));
    let got = tally.result();
    assert_eq!((got.record.unwrap().record().sequence, got.answered), (16, 17));
}

#[test]
fn provider_list_has_first_of_newest_issues_and_no_withdrawn_provider() {
    let mut found = FoundProviders::default();
    let issues =
        [(1, "old"), (2, "new"), (2, "twin"), (0, "oldest")].map(|(after_ms, metadata)| {
            let (issued_at, metadata) = (NOW + ms(after_ms), metadata.into());
            verified(1, &DhtProviderRecord { issued_at, metadata, ..provider(1, "a") })
        });
    found.add_response(issues.to_vec());
    found.add(verified(2, &provider(2, "a")));
    found.add(verified(2, &provider(2, "a").withdrawal(NOW)));
    assert_eq!(found.take(9, true, |_| true).providers, issues[1..2]);
}

#[test]
fn provider_list_is_complete_only_if_all_nodes_were_asked_and_no_provider_is_cut_off() {
    for (max, has_queried_all, is_complete) in
        [(2, true, true), (1, true, false), (2, false, false)]
    {
        let mut found = FoundProviders::default();
        (1..=2).for_each(|seed| found.add(verified(seed, &provider(seed, "a"))));
        let list = found.take(max, has_queried_all, |node| node == keypair(1).node_id());
        assert_eq!((list.providers.len(), list.is_complete), (max, is_complete));
    }
}
