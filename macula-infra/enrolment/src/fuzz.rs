//! Bodies of the fuzz targets for the parsers that strangers and members reach, and valid inputs for them.
//!
//! A function panics if its property is violated.

#![expect(clippy::unwrap_used, clippy::missing_panics_doc, reason = "only tests use it")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{
    Authority, Certificate, IssuerScope, Keypair, NodeSerial, NodeSubject, Revocation, Validity,
    certificate_request, read_certificate_request,
};
use macula_core::machine::Machine as _;
use macula_core::wire::{Limits, encode, from_body};
use macula_infra_peers::link::ConnId;
use macula_infra_transport::tls::{HeldList, ListId, SignedList};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::applicant::verify_enrolment;
use crate::issuer::subject_of;
use crate::proto::{EncodedList, Input, ListSpread};
use crate::token::{EnrolmentToken, PROOF_CONTEXT, with_checksum};
use crate::wire::{
    IssuedChain, IssuerRequest, IssuerResponse, IssuerResult, ListMessage, ListPart, ListVersion,
    to_wire,
};

/// Inputs of a target, by the names of their files.
pub type Corpus = BTreeMap<&'static str, Vec<u8>>;

const VALID: Validity =
    Validity { not_before: Duration::from_secs(1), not_after: Duration::from_secs(4_000_000_000) };

/// Realm with one issuer and one invited node. All keys are fixed, so inputs of earlier runs stay valid.
struct FuzzRealm {
    authority: Authority,
    issuer: Authority,
    node: Keypair,
    token: EnrolmentToken,
}

static REALM: LazyLock<FuzzRealm> = LazyLock::new(|| {
    let [root, issuer, node] = [1, 2, 3].map(|seed| Keypair::from_seed([seed; 32]));
    let authority = Authority::with_key("home", root, VALID).unwrap();
    let scope = IssuerScope {
        node: issuer.node_id(),
        own_roles: BTreeSet::new(),
        roles: Some(["device".to_owned()].into()),
    };
    let certificate = authority.delegate(&scope, VALID).unwrap();

    let token = EnrolmentToken {
        secret: Zeroizing::new([4; 32]),
        realm_keys: vec![authority.key().node_id()],
        seeds: vec!["127.0.0.1:7400".parse().unwrap(), "localhost:7400".parse().unwrap()],
        name: "site7".to_owned(),
        is_for_group: false,
        mesh_realm: Some("tenant".to_owned()),
    };
    let issuer = Authority::with_certificate(&certificate.to_pem(), issuer).unwrap();
    FuzzRealm { authority, issuer, node, token }
});

/// Checks that a token which is accepted has a text that is accepted too. The input is tried as a text, and as the content of
/// a token with a right checksum.
pub fn token(data: &[u8]) {
    for text in [String::from_utf8_lossy(data).as_ref(), &with_checksum(data)] {
        if let Ok(token) = text.parse::<EnrolmentToken>() {
            let again: EnrolmentToken = token.expose().parse().unwrap();
            assert_eq!(again.expose(), token.expose());
        }
    }
}

/// Checks that no request or response verifies unless the right key has signed it. The input is tried as each of them, as a
/// certificate request and as a certificate.
pub fn request(data: &[u8]) {
    let node = REALM.node.node_id();
    let limits = Limits::for_body(data.len());
    let check_request = |der: &[u8]| {
        if let Ok(subject) = read_certificate_request(der) {
            assert_eq!(subject.node, node, "a request of an unknown key has verified");
        }
    };

    check_request(data);
    if let Ok(certificate) = Certificate::from_der(data) {
        drop((
            NodeSubject::of(&certificate),
            certificate.issuer_scope(),
            certificate.renewal_time(),
        ));
        assert!(!(certificate.is_applicant() && is_signed_by_realm(&certificate)));
    }

    match from_body(data, &limits) {
        Ok(IssuerRequest::Enrol { proof }) => {
            assert!(proof.verify(PROOF_CONTEXT).is_err() || proof.author() == REALM.token.id());
            check_request(proof.unverified_body());
        }
        Ok(IssuerRequest::Renew { request, chain }) => {
            check_request(&request);
            drop(subject_of(&chain));
        }
        Ok(_) | Err(_) => {}
    }

    match from_body::<IssuerResult>(data, &limits) {
        Ok(Ok(IssuerResponse::Issued(issued))) => {
            if let Ok(enrolled) = verify_enrolment(&REALM.token, node, &issued) {
                assert!(enrolled.authorities.iter().all(is_signed_by_realm));
                assert_eq!(subject_of(&issued.chain).unwrap().0.roles, ["device"]);
            }
        }
        // The text of an error formats dates of any size.
        Ok(Err(error)) => drop(error.to_string()),
        Ok(Ok(_)) | Err(_) => {}
    }
}

fn is_signed_by_realm(certificate: &Certificate) -> bool {
    certificate.is_signed_by(REALM.authority.key().node_id())
}

/// Checks that only the realm's lists verify, and that any message leaves the state machine with bounded output.
pub fn lists(data: &[u8]) {
    let limits = Limits::for_body(data.len());
    let bare = SignedList {
        issuer: Some(REALM.issuer.certificate().der().to_vec().into()),
        der: data.to_vec().into(),
    };
    for list in from_body::<SignedList>(data, &limits).into_iter().chain([bare]) {
        if let Ok(held) =
            HeldList::verify(list, std::slice::from_ref(REALM.authority.certificate()))
        {
            assert_eq!(*held.nodes(), BTreeSet::from([NodeSerial::of(REALM.node.node_id())]));
        }
    }

    let Ok(message) = from_body::<ListMessage>(data, &limits) else { return };
    let now = TokioClock.now();
    let conn = ConnId(1);
    let mut spread = ListSpread::new(REALM.node.node_id(), 4);
    let held = EncodedList { number: 1, bytes: vec![7; 10].into() };
    spread.handle(now, Input::Held(BTreeMap::from([(list_version().id, held)])));
    spread.handle(now, Input::Connected { conn, node: REALM.issuer.key().node_id() });
    spread.handle(now, Input::Message { conn, message });
    spread.handle_timeout(now + Duration::from_secs(60));
    assert!(std::iter::from_fn(|| spread.poll_output()).count() <= 6);
}

fn list_version() -> ListVersion {
    ListVersion { id: ListId::of_issuer(REALM.issuer.key().node_id()), number: 1 }
}

/// Returns valid inputs of [`token`].
#[must_use]
pub fn token_corpus() -> Corpus {
    let text = REALM.token.expose().as_bytes().to_vec();
    [("text.bin", text), ("content.bin", REALM.token.content().to_vec())].into()
}

/// Returns valid inputs of [`request`].
#[must_use]
pub fn request_corpus() -> Corpus {
    let FuzzRealm { authority, issuer, node, token } = &*REALM;
    let subject = NodeSubject {
        node: node.node_id(),
        name: Some("site7".to_owned()),
        roles: vec!["device".to_owned()],
    };
    let request = certificate_request(node, subject.name.as_deref(), &subject.roles).unwrap();
    let leaf = issuer.issue_renewable(&subject, VALID, VALID.not_after / 2).unwrap();
    let chain = to_wire(&[leaf.der(), issuer.certificate().der()]);

    let authorities = to_wire(&[authority.certificate().der()]);
    let issued = IssuedChain { chain: chain.clone(), authorities, issuer_clock: 1_000 };
    let expired = crate::Error::TokenExpired { expired_at: 1, issuer_clock: 2 };
    [
        ("enrol.bin", bytes(&IssuerRequest::Enrol { proof: token.prove(request.clone()) })),
        ("renew.bin", bytes(&IssuerRequest::Renew { request: request.clone().into(), chain })),
        ("issued.bin", bytes(&IssuerResult::Ok(IssuerResponse::Issued(issued)))),
        ("refused.bin", bytes(&IssuerResult::Err(expired))),
        ("request.bin", request),
        ("leaf.bin", leaf.der().to_vec()),
        ("issuer.bin", issuer.certificate().der().to_vec()),
    ]
    .into()
}

/// Returns valid inputs of [`lists`].
#[must_use]
pub fn lists_corpus() -> Corpus {
    let entries = [Revocation {
        serial: NodeSerial::of(REALM.node.node_id()).to_serial(),
        at: VALID.not_before,
    }];
    let of_issuer = REALM.issuer.revocation_list(&entries, 1, VALID).unwrap();
    let of_realm = REALM.authority.revocation_list(&entries, 1, VALID).unwrap();
    let issuer = Some(REALM.issuer.certificate().der().to_vec().into());

    let list = list_version();
    let lists = BTreeMap::from([(list.id, 2)]);
    [
        ("of_issuer.bin", bytes(&SignedList { issuer, der: of_issuer.clone().into() })),
        ("of_realm.bin", bytes(&SignedList { issuer: None, der: of_realm.into() })),
        ("der.bin", of_issuer),
        ("offer.bin", bytes(&ListMessage::Offer { serial: 1, lists, wants_offer: true })),
        ("fetch.bin", bytes(&ListMessage::Fetch { list, offset: 4 })),
        (
            "part.bin",
            bytes(&ListMessage::Part(ListPart {
                list,
                offset: 0,
                bytes: vec![7; 4].into(),
                is_last: true,
            })),
        ),
    ]
    .into()
}

fn bytes(message: &impl Serialize) -> Vec<u8> {
    encode(message).unwrap().to_vec()
}
