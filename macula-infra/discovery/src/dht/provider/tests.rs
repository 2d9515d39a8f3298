//! Providers: each refusal has its own error.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use macula_core::identity::Envelope;
use macula_core::wire::{Limits, from_body, to_body};
use macula_infra_transport::contact::Contact;
use serde::{Deserialize, Serialize};

use super::{ContentRejected, DhtProviderRecord, SignableContent as _, SignedProviderEnvelope};
use crate::dht::key::RealmId;
use crate::dht::record::tests::{NOW, keypair, rules};
use crate::dht::validation::{Oversized, Part, SignError, space};

const TTL: Duration = Duration::from_secs(300);
const MS: Duration = Duration::from_millis(1);

pub(in crate::dht) fn provider(seed: u8, name: &str) -> DhtProviderRecord {
    let address = SocketAddr::from(([10, 0, 0, seed], 4433));
    DhtProviderRecord {
        realm: RealmId::named("tests"),
        space: space::NAME.to_owned(),
        name: name.as_bytes().to_vec(),
        contact: Contact::new(keypair(seed).node_id(), [address]),
        metadata: Bytes::from_static(b"weight=1"),
        issued_at: NOW,
        expires_at: NOW + TTL,
    }
}

fn signed(provider: &DhtProviderRecord) -> SignedProviderEnvelope {
    provider.sign(&keypair(1)).unwrap()
}

fn refused(provider: &DhtProviderRecord) -> ContentRejected {
    signed(provider).verify(NOW, None, &rules()).unwrap_err()
}

#[test]
fn provider_encoding_is_stable() {
    let provider = provider(1, "name");
    let all = [signed(&provider), signed(&provider.withdrawal(NOW + MS))];
    let all = all.map(|signed| HEXLOWER.encode(&to_body(&signed, 4096).unwrap()));
    insta::assert_snapshot!(all.join("\n"));
}

#[test]
fn signed_provider_verifies_and_round_trips() {
    let provider = provider(1, "name");
    let verified = signed(&provider).verify(NOW, Some(provider.key()), &rules()).unwrap();
    assert_eq!((verified.provider(), verified.key()), (&provider, provider.key()));
    assert_eq!(verified.kept_until(), provider.expires_at);
    assert_eq!(verified.into_what(), provider);
}

#[test]
fn withdrawal_is_newer_than_provider_and_expires_later() {
    let provider = provider(1, "name");
    let withdrawal = provider.withdrawal(NOW);
    assert!(withdrawal.is_withdrawal() && withdrawal.issued_at > provider.issued_at);
    let limits = rules().limits;
    let last = withdrawal.issued_at + limits.provider_ttl_max + limits.skew_max;
    let verified = signed(&withdrawal).verify(last - MS, None, &rules()).unwrap();
    assert_eq!(verified.kept_until(), last);
    let refused = signed(&withdrawal).verify(last, None, &rules()).unwrap_err();
    assert_eq!(refused, ContentRejected::Expired { ago: Duration::ZERO });
}

/// Signed content, as releases 546fc10 and 0f40337 write and read it.
#[derive(Serialize, Deserialize)]
struct ReleasedBody {
    realm: RealmId,
    space: String,
    name: Bytes,
    addresses: Vec<SocketAddr>,
    metadata: Bytes,
    issued_ms: u64,
    expires_ms: u64,
}

#[test]
fn withdrawal_is_short_issue_for_released_nodes_and_theirs_is_understood() {
    let withdrawal = provider(1, "name").withdrawal(NOW + MS);
    let body = withdrawal.encode().unwrap();
    let read: ReleasedBody = from_body(&body, &Limits::for_body(4096)).unwrap();
    assert_eq!(read.expires_ms - read.issued_ms, 5_000, "a released node stores it for so long");
    let theirs = to_body(&ReleasedBody { expires_ms: 0, ..read }, 4096).unwrap();
    for body in [body, theirs] {
        let envelope = Envelope::sign(&keypair(1), DhtProviderRecord::CONTEXT, body);
        let verified = SignedProviderEnvelope::from(envelope).verify(NOW, None, &rules()).unwrap();
        assert_eq!(verified.provider(), &withdrawal);
    }
}

#[test]
fn invalid_provider_is_rejected_with_specific_error() {
    let good = provider(1, "name");
    let body = good.encode().unwrap();
    let forged =
        SignedProviderEnvelope::from(Envelope::sign(&keypair(1), "macula dht record 1", body));
    assert_eq!(forged.verify(NOW, None, &rules()).unwrap_err(), ContentRejected::Forged);
    let garbage = SignedProviderEnvelope::from(Envelope::sign(
        &keypair(1),
        DhtProviderRecord::CONTEXT,
        &b"\xc0"[..],
    ));
    let malformed = garbage.verify(NOW, None, &rules()).unwrap_err();
    assert!(matches!(malformed, ContentRejected::Malformed(_)), "{malformed}");
    let other = DhtProviderRecord { realm: RealmId::named("other"), ..good.clone() };
    assert_eq!(refused(&other), ContentRejected::OtherRealm);
    let long = DhtProviderRecord { metadata: vec![0; 1025].into(), ..good.clone() };
    let oversized = Oversized { part: Part::Value, len: 1025, max: 1024 };
    assert_eq!(refused(&long), ContentRejected::Oversized(oversized));
    let mut crowded = good.clone();
    crowded.contact.addresses = vec![good.contact.addresses[0]; 9];
    assert_eq!(refused(&crowded), ContentRejected::TooManyAddresses { len: 9 });
    let asked = provider(1, "other").key();
    let wrong = signed(&good).verify(NOW, Some(asked), &rules()).unwrap_err();
    assert_eq!(wrong, ContentRejected::WrongKey { belongs: good.key(), asked });
    let over = DhtProviderRecord { expires_at: NOW, ..good.clone() };
    assert_eq!(refused(&over), ContentRejected::Expired { ago: Duration::ZERO });
    let ahead = rules().limits.skew_max + MS;
    let early =
        DhtProviderRecord { issued_at: NOW + ahead, expires_at: NOW + ahead + TTL, ..good.clone() };
    assert_eq!(refused(&early), ContentRejected::FromTheFuture { ahead });
    let max = rules().limits.provider_ttl_max;
    let long = DhtProviderRecord { expires_at: NOW + max + MS, ..good.clone() };
    assert_eq!(refused(&long), ContentRejected::LivesTooLong { ttl: max + MS, max });
    let unknown = DhtProviderRecord { space: "unknown".to_owned(), ..good.clone() };
    assert!(matches!(refused(&unknown), ContentRejected::Invalid(_)));
    assert!(matches!(good.sign(&keypair(2)), Err(SignError::NotTheAuthor { .. })));
}
