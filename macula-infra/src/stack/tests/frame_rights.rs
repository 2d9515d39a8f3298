//! The right that each kind of frame needs, and what peers without that right can cause.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::{Authority, Keypair, Validity};
use macula_core::wire::{Limits, MessageKind, from_body, to_body};
use macula_infra_calls::remote::wire::{
    CALL, CallFailure, CallRequest, FAILURE, MONITOR, MonitorRequest,
};
use macula_infra_calls::remote::{CallError, CallErrorInternals as _, CallRefusal};
use macula_infra_calls::rpc::stream::WINDOW;
use macula_infra_calls::rpc::stream::wire::{END, OPEN, StreamEnd, StreamOpenRequest};
use macula_infra_discovery::dht::DhtInternals as _;
use macula_infra_discovery::dht::key::RealmId;
use macula_infra_peers::harness::{declared_kinds, until};
use macula_infra_peers::link::{PeerConnection, SenderRight};
use macula_infra_transport::harness::{BarePeer, completes, framed, message_of, node_id};
use macula_infra_transport::lane::{BULK, Lane};
use macula_infra_transport::tls::{Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust};
use macula_infra_transport::{EmptyBody, Endpoint, LocalNode, Sockets, Twin, Unsupported, kind};

use super::link::{linked, lone_node};
use super::{Config, NOW, Node, authority, believing, node_of, transport};
use crate::frames::wire::{NOTICE, REQUEST};
use crate::stack::Discovery;

/// Kinds of all services by their rights. A new kind needs an entry here.
const RIGHTS: [(SenderRight, &[u8]); 4] = [
    (
        SenderRight::Connected,
        &[0x11, 0x12, 0x13, 0x15, 0x16, 0x17, 0x18, 0x41, 0x42, 0x43, 0x44, 0x45, 0x82, 0x83, 0x84],
    ),
    (SenderRight::Named, &[0x10, 0x14, 0x40, 0x80, 0x81]),
    (
        SenderRight::Trusted,
        &[
            0x20, 0x30, 0x31, 0x60, 0x61, 0x62, 0x63, 0x64, 0x65, 0x66, 0x70, 0x71, 0x90, 0x91,
            0x92, 0x93,
        ],
    ),
    (SenderRight::Realm, &[0x50, 0x51, 0x52, 0x72, 0x73, 0x74]),
];

/// Kinds of the control lane. They concern only the sender's own connection, so any connected peer may send them.
const CONTROL: std::ops::RangeInclusive<u8> = kind::HELLO.0..=kind::TWIN.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerStanding {
    Untrusted,
    OtherRealm,
    Member,
}

impl PeerStanding {
    fn has(self, right: SenderRight) -> bool {
        match right {
            SenderRight::Connected | SenderRight::Named => true,
            SenderRight::Trusted => self != Self::Untrusted,
            SenderRight::Realm => self == Self::Member,
            _ => panic!("{right:?} has no test"),
        }
    }
}

fn rights() -> BTreeMap<u8, SenderRight> {
    RIGHTS.iter().flat_map(|(right, kinds)| kinds.iter().map(|kind| (*kind, *right))).collect()
}

/// Starts a node that also accepts peers that it does not trust.
pub(super) async fn reporting_node() -> Node {
    let (key, valid) =
        (Keypair::from_seed([1; 32]), Validity::from_now(NOW, Duration::from_secs(3_600)));
    let chain = vec![authority().issue(key.node_id(), valid, &[]).unwrap()];
    let authorities = vec![authority().certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    let credentials =
        Credentials::new(&KeyAndChain { key, chain }, trust, Enforcement::Report, || NOW);
    node_of(Config::new(credentials.unwrap(), 1)).await
}

pub(super) async fn connect(
    node: &Node,
    seed: u8,
    standing: PeerStanding,
) -> (BarePeer, Arc<PeerConnection>) {
    let valid = Validity::from_now(NOW, Duration::from_secs(86_400));
    let (home, other) =
        (authority(), Authority::with_key("other", Keypair::from_seed([98; 32]), valid).unwrap());
    let issuer = if standing == PeerStanding::Untrusted { &other } else { &home };
    let realm = if standing == PeerStanding::OtherRealm {
        "other".to_owned()
    } else {
        Discovery::default().realm
    };
    let (credentials, realm) =
        (believing(&[&home, &other], issuer, seed), *RealmId::named(&realm).as_bytes());
    let me = LocalNode { credentials, incarnation: 1, listen: Vec::new(), realm, seed: None };
    let config = transport::Config::default();
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let (endpoint, _) = Endpoint::start(config, sockets, me).await.unwrap();
    let mut peer = BarePeer::dial_from(endpoint, node.infra.mesh.listening()[0]).await;
    peer.ping().await;
    let link = || node.infra.mesh.links().into_iter().find(|link| link.node() == node_id(seed));
    until(|| link().is_some()).await;
    (peer, link().unwrap())
}

/// Returns the kinds that the node reports as unsupported, once it has handled all frames of the control lane.
async fn unsupported_kinds(peer: &mut BarePeer) -> BTreeSet<u8> {
    peer.send(kind::PING, &EmptyBody {}).await;
    let mut kinds = BTreeSet::new();
    loop {
        let frame = completes(peer.control.next()).await.unwrap().unwrap();
        if frame.kind == kind::PONG {
            return kinds;
        }
        if frame.kind == kind::UNSUPPORTED {
            kinds.insert(from_body::<Unsupported>(&frame.body, &Limits::default()).unwrap().kind);
        }
    }
}

#[tokio::test]
async fn each_frame_kind_reaches_its_service_only_with_its_declared_right() {
    let (node, rights) = (reporting_node().await, rights());
    let declared = declared_kinds(&node.infra.mesh.calling.pool).into_iter();
    assert_eq!(declared.map(|(kind, right)| (kind.0, right)).collect::<BTreeMap<_, _>>(), rights);
    let all = || (0..=u8::MAX).filter(|kind| !CONTROL.contains(kind));
    let closed: BTreeSet<u8> = all().filter(|kind| !rights.contains_key(kind)).collect();
    let standings = [PeerStanding::Untrusted, PeerStanding::OtherRealm, PeerStanding::Member];
    for (seed, standing) in (2..).zip(standings) {
        let (mut peer, link) = connect(&node, seed, standing).await;
        let has_right = |kind: &u8| rights.get(kind).is_some_and(|right| standing.has(*right));
        let passed =
            || Vec::from_iter((0..=u8::MAX).filter(|kind| link.has_passed(MessageKind(*kind))));
        for kind in (0..=u8::MAX).filter(|kind| !has_right(kind)) {
            let mut stream = peer.open(framed(&[BULK], MessageKind(kind), &[])).await;
            if rights.contains_key(&kind) {
                // The node stops the stream once it has refused the body.
                completes(async { while stream.send(vec![0; 8_192].into()).await.is_ok() {} })
                    .await;
            } else {
                let response: Unsupported = message_of(&mut peer.control, kind::UNSUPPORTED).await;
                assert_eq!(response.kind, kind, "{standing:?}");
            }
        }
        assert_eq!((passed(), link.memory().used()), (Vec::new(), 0), "long bodies: {standing:?}");
        for kind in all() {
            peer.send(MessageKind(kind), &EmptyBody {}).await;
        }
        assert_eq!(unsupported_kinds(&mut peer).await, closed, "{standing:?}");
        assert_eq!(passed(), Vec::from_iter(all().filter(has_right)), "{standing:?}");
    }
    node.root.stop().await;
}

#[tokio::test]
async fn each_frame_kind_with_name_is_refused_without_right_to_that_name() {
    let node = reporting_node().await;
    let number = to_body(&5, 8).unwrap();
    for (seed, standing, to) in
        [(2, PeerStanding::Untrusted, "macula/any"), (3, PeerStanding::OtherRealm, "counter")]
    {
        let (mut peer, link) = connect(&node, seed, standing).await;
        let (within_ms, mut responses) = (60_000, None);
        for (kind, _) in rights().into_iter().filter(|(_, right)| *right == SenderRight::Named) {
            let (kind, body) = (MessageKind(kind), serde_bytes::Bytes::new(&number));
            let (headers, depth) = (None, None);
            match kind {
                CALL => {
                    peer.send(
                        kind,
                        &CallRequest { to, within_ms, body, bulk_len: None, headers, depth },
                    )
                    .await;
                }
                MONITOR => {
                    peer.send(kind, &MonitorRequest { to: to.to_owned(), incarnation: None }).await;
                }
                OPEN => {
                    peer.send(
                        kind,
                        &StreamOpenRequest {
                            to,
                            within_ms,
                            idle_ms: None,
                            depth,
                            credit: WINDOW,
                            headers,
                        },
                    )
                    .await;
                }
                // A bare frame gets no reason, so `frames.rs` tests it.
                REQUEST | NOTICE => continue,
                _ => panic!("{kind:?} has no sample"),
            }
            if responses.is_none() {
                responses = Some(peer.lane(Lane::Rpc).await);
            }
            let lane = responses.as_mut().unwrap();
            let failure: CallFailure = match kind {
                OPEN => message_of::<StreamEnd>(lane, END).await.failure.unwrap(),
                _ => message_of(lane, FAILURE).await,
            };
            let error = CallError::from_wire(failure, Duration::ZERO);
            assert!(
                matches!(error, CallError::Refused(CallRefusal::Forbidden(_))),
                "{kind:?}: {error}"
            );
        }
        assert_eq!(link.memory().used(), 0);
    }
    let mesh = &node.infra.mesh;
    assert_eq!(mesh.remote(mesh.node()).handle::<u64, u64>("counter").call(&0).await, Ok(0));
    node.root.stop().await;
}

#[tokio::test]
async fn frames_that_cause_log_lines_use_up_log_limit_of_their_sender() {
    let node = reporting_node().await;
    let twin = Twin { address: node.infra.mesh.listening()[0] };
    // The body is malformed for the membership and pub/sub, and any body counts as a relay's refusal.
    for (seed, kind) in (2..).zip([kind::TWIN.0, 0x20, 0x50, 0x62]) {
        let (mut peer, link) = connect(&node, seed, PeerStanding::Member).await;
        assert!(link.may_log());
        for _ in 0..20 {
            peer.send(MessageKind(kind), &twin).await;
        }
        peer.ping().await;
        assert!(!(0..3).all(|_| link.may_log()), "kind {kind:#x} has no limit");
    }
    node.root.stop().await;
}

#[tokio::test]
async fn dht_notice_of_unsupported_request_stays_within_inbox() {
    let node = lone_node().await;
    let (mut peer, _link) = linked(&node, 2).await;
    let inbox = macula_core::driver::InputQueue::new(2);
    let _attached = node.infra.mesh.dht().actor().attach(&inbox);
    for _ in 0..20 {
        peer.send(kind::UNSUPPORTED, &Unsupported { kind: 0x30 }).await;
    }
    peer.ping().await;
    assert_eq!(inbox.len(), 2);
    node.root.stop().await;
}
