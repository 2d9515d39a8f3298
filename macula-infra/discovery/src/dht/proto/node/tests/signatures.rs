//! A node skips the signature check only for an exact copy of an entry that it has verified.
//!
//! The tests plant an entry with an invalid signature as verified. Its copy passes only without a check.

use std::sync::Arc;

use macula_core::identity::Envelope;
use macula_core::wire::{Limits, from_body, to_body};

use super::super::harness::{contact, key, keypair};
use super::super::{Command, DhtQueryResult, GetRecordOk};
use super::scripted::{EPOCH, OWN, PEER, ScriptedNode, record};
use super::{MINUTE, provider};
use crate::dht::proto::cache::SearchOutcome;
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::provider::DhtProviderRecord;
use crate::dht::signed::{SignableContent, Signed};
use crate::dht::wire::OpResult;

fn replaced<T>(signed: &Signed<T>, old: &[u8], new: &[u8]) -> Signed<T> {
    let mut bytes = to_body(signed, 4_096).unwrap().to_vec();
    let at = bytes.windows(old.len()).position(|part| part == old).unwrap();
    bytes[at..at + new.len()].copy_from_slice(new);
    from_body(&bytes, &Limits::for_body(4_096)).unwrap()
}

/// Checks copies that are identical, or differ only in signature, body or author. `is_counted` plants
/// its first entry, and lets the peer return the second.
fn assert_only_identical_copy_passes<T: SignableContent>(
    content: &T,
    is_counted: impl Fn(&mut ScriptedNode, &Signed<T>, Signed<T>) -> bool,
) {
    let sign = |context| {
        Signed::<T>::from(Envelope::sign(keypair(OWN), context, content.encode().unwrap()))
    };
    for known in [sign("planted"), sign(T::CONTEXT)] {
        let mut node = ScriptedNode::new();
        assert!(is_counted(&mut node, &known, known.clone()), "the signature was checked again");
        assert_eq!(node.offences, []);
        for (part, copy) in [
            ("signature", sign("another")),
            ("body", replaced(&known, b"v1", b"v2")),
            (
                "author",
                replaced(&known, contact(OWN).node.as_bytes(), contact(PEER).node.as_bytes()),
            ),
        ] {
            let mut node = ScriptedNode::new();
            assert!(!is_counted(&mut node, &known, copy), "another {part} passed");
            assert_eq!(node.offences, [DhtPenaltyReason::Forged], "{part}");
        }
    }
}

#[test]
fn get_skips_signature_only_for_identical_copy_of_stored_record() {
    assert_only_identical_copy_passes(&record("a"), |node, known, record| {
        node.store(known);
        node.command(Command::Get { key: key("a"), fresh: true });
        node.respond(&OpResult::Value { record, contacts: Vec::new() });
        let Some(Ok(DhtQueryResult::Value(got))) = node.answers.pop() else { panic!("no value") };
        assert_eq!(got.record.unwrap().signed(), known);
        got.answered == 2
    });
}

#[test]
fn get_skips_signature_only_for_identical_copy_of_cached_record() {
    assert_only_identical_copy_passes(&record("a"), |node, known, record| {
        let known = Arc::new(known.revalidate(EPOCH, None, &node.dht.rules).unwrap());
        let value = GetRecordOk { record: Some(known), agreed: 1, answered: 1 };
        node.dht.cache.insert(
            node.at.now,
            key("a"),
            SearchOutcome::Value { value, len: 1, ttl: MINUTE },
        );
        node.command(Command::Get { key: key("a"), fresh: true });
        node.respond(&OpResult::Value { record, contacts: Vec::new() });
        matches!(&node.answers[0], Ok(DhtQueryResult::Value(got)) if got.record.is_some())
    });
}

#[test]
fn find_skips_signature_only_for_identical_copy_of_stored_provider() {
    let provider =
        DhtProviderRecord { issued_at: EPOCH, expires_at: EPOCH + MINUTE, ..provider(OWN) };
    assert_only_identical_copy_passes(&provider, |node, known, copy| {
        let known = known.revalidate(EPOCH, None, &node.dht.rules).unwrap();
        let _outcome = node.dht.providers.put(node.at, &known);
        node.command(Command::Find { key: known.key(), max: 9 });
        node.respond(&OpResult::Providers {
            providers: vec![copy],
            total: 1,
            contacts: Vec::new(),
        });
        let Some(Ok(DhtQueryResult::Providers(found))) = node.answers.pop() else {
            panic!("no providers")
        };
        assert_eq!(found.providers, [known]);
        found.answered == 1
    });
}
