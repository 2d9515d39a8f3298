//! Bodies of the fuzz targets: properties that hold for any input.
//!
//! libFuzzer runs them in `tests/fuzz`, and the smoke test runs them with mutants of the corpus. A
//! function panics if its property is violated.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Certificate, Keypair, NodeId, crl_from_pem};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::wire::{
    self, Frame, FrameDecoder, Limits, MalformedFrame, encode_raw, from_body, to_body_within,
    validate,
};
use macula_infra::link::ConnId;
use macula_infra::nat::proto::{Input, Link, LocalIdentity, Output, Route, Traversal, UdpPath};
use macula_infra::nat::wire::Probe;
use macula_infra::transport::{Side, SocketId};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use serde_json::Value;

/// The longest body of a frame in a stream, in bytes: short, so that frames are refused too.
const FRAME_LEN_MAX: usize = 1024;

/// Message with a field for each type of serde's data model.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Message {
    /// A bool.
    pub truth: bool,
    /// Signed numbers.
    pub signed: (i8, i16, i32, i64),
    /// Unsigned numbers.
    pub unsigned: (u8, u16, u32, u64),
    /// A number that is written as a blob.
    pub huge: u128,
    /// Broken numbers.
    pub broken: (f32, f64),
    /// A letter.
    pub letter: char,
    /// A text.
    pub text: String,
    /// A blob.
    pub blob: ByteBuf,
    /// Something that may be absent.
    pub maybe: Option<String>,
    /// A list.
    pub list: Vec<u32>,
    /// A map.
    pub map: BTreeMap<String, Option<i64>>,
    /// An enum.
    pub choice: Choice,
}

/// A variant of each form.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub enum Choice {
    /// Without anything.
    #[default]
    Unit,
    /// With one value.
    Newtype(u64),
    /// With two.
    Tuple(String, ByteBuf),
    /// With named ones, which nest.
    Struct {
        /// A message in a message.
        inner: Box<Message>,
        /// More choices.
        others: Vec<Self>,
    },
}

/// Checks a stream of frames. The first byte is the length of the pieces in which it arrives.
///
/// # Panics
///
/// If the pieces change the decoded frames, or the decoded frames are not encoded as before.
pub fn frames(data: &[u8]) {
    let Some((step, stream)) = data.split_first() else { return };
    let stream = Bytes::copy_from_slice(stream);
    let whole = decode(&stream, stream.len());
    let pieces = decode(&stream, usize::from(*step));
    assert_eq!(whole, pieces, "how a stream is cut does not change it");
    let limits = Limits { frame_len_max: FRAME_LEN_MAX, ..Limits::default() };
    let mut again = BytesMut::new();
    for Frame { kind, flags, id, body: bytes } in &whole.0 {
        let appended = encode_raw(&mut again, *kind, *flags, *id, bytes, &limits);
        assert!(appended.is_ok(), "what was taken can be sent: {appended:?}");
        body(bytes);
    }
    assert!(stream.starts_with(&again), "the frames are the stream");
    assert_eq!(whole.1.is_ok(), again.len() == stream.len(), "{:?}", whole.1);
}

/// All frames of a stream, and how it ends.
fn decode(stream: &Bytes, step: usize) -> (Vec<Frame>, Result<(), MalformedFrame>) {
    let limits = Limits { frame_len_max: FRAME_LEN_MAX, ..Limits::default() };
    let (mut decoder, mut frames, mut rest) =
        (FrameDecoder::new(limits), Vec::new(), stream.clone());
    while !rest.is_empty() {
        decoder.push(rest.split_to(step.clamp(1, rest.len())));
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(decoder.finish(), Err(error.clone()), "an error stays");
                    return (frames, Err(error));
                }
            }
        }
    }
    (frames, decoder.finish())
}

/// Checks one body.
///
/// # Panics
///
/// If the scan and serde disagree about it, or a message decoded from it changes when it is encoded
/// and decoded again.
pub fn body(data: &[u8]) {
    stored_json_value(data);

    let limits = Limits::default();
    let ignored = from_body::<IgnoredAny>(data, &limits).map(drop);
    assert_eq!(validate(data, &limits), ignored, "serde reads what the scan takes");
    let Ok(message) = from_body::<Message>(data, &limits) else { return };
    assert_eq!(ignored, Ok(()), "nothing is read that the scan refuses");
    // Names make a body longer than one that was written without them.
    let limits = Limits { frame_len_max: usize::MAX, depth_max: 64, count_max: usize::MAX };
    let written = to_body_within(&message, &limits);
    assert!(written.is_ok(), "what was read can be written: {written:?}");
    let written = written.unwrap_or_default();
    let again = from_body::<Message>(&written, &limits);
    assert!(again.is_ok(), "what was written can be read: {again:?}");
    assert_eq!(to_body_within(&again.unwrap_or_default(), &limits), Ok(written));
}

/// Checks that a stored value which is loaded as a `Value` hides no further levels, and is stored again unchanged or not at all.
fn stored_json_value(data: &[u8]) {
    let Ok(value) = wire::decode::<Value>(data) else { return };
    let limits = Limits::for_body(usize::MAX);
    if validate(data, &limits).is_ok() {
        assert!(to_body_within(&value, &limits).is_ok(), "the value is deeper than its bytes");
    }

    for stored in [wire::encode_readable(&value), wire::encode_over(&value, data)] {
        let Ok(stored) = stored else { continue };
        assert_eq!(wire::decode::<Value>(&stored).as_ref(), Ok(&value));
    }
}

/// A datagram or a frame of NAT traversal, for a node with a direct and a relayed connection.
///
/// # Panics
///
/// If the node sends more than a few probes in the next minute, or one to an address of no single other machine.
pub fn nat(data: &[u8]) {
    /// Ten addresses in eight rounds, and the probes of a check.
    const PROBES_MAX: usize = 84;
    static NODES: LazyLock<[NodeId; 3]> = LazyLock::new(|| {
        let mut nodes = [1, 2, 3].map(|seed| Keypair::from_seed([seed; 32]).node_id());
        nodes.sort_unstable();
        nodes
    });
    let ([peer, node, relay], now, limits) = (*NODES, TokioClock.now(), Limits::default());
    let me =
        LocalIdentity { node, secret: [0; 32].into(), advertised: Vec::new(), is_relay: false };
    let mut machine =
        Traversal::new(now, me, macula_infra::nat::Config::default(), SeededRng::from_seed(1));
    let (remote, conn) = (SocketAddr::from(([192, 0, 2, 1], 7_400)), ConnId(1));
    let direct = Link {
        peer: relay,
        side: Side::Dialler,
        remote,
        route: Route::Udp { socket: SocketId(0), port: Some(7_400) },
    };
    let probe = Probe::decode(data);
    assert!(probe.is_none_or(|probe| probe.encode() == data), "a probe has two encodings");
    let inputs = [
        Some(Input::Interfaces(vec![([10, 0, 0, 2], 7_400).into()])),
        Some(Input::Opened { conn, link: direct }),
        Some(Input::Opened {
            conn: ConnId(2),
            link: Link { peer, route: Route::Relayed, ..direct },
        }),
        probe.map(|probe| Input::Probe { path: UdpPath::to(remote), probe }),
        from_body(data, &limits).ok().map(|report| Input::Report { conn, report }),
        from_body(data, &limits).ok().map(|signal| Input::Signal {
            peer,
            signal,
            round_trip: Duration::ZERO,
        }),
    ];
    inputs.into_iter().flatten().for_each(|input| machine.handle(now, input));
    while let Some((at, _)) =
        machine.poll_timeout().filter(|(at, _)| *at < now + Duration::from_secs(60))
    {
        machine.handle_timeout(at);
    }
    let probed = std::iter::from_fn(|| machine.poll_output()).filter_map(|output| match output {
        Output::Probe { path, .. } => Some(path.remote.ip().to_canonical()),
        Output::DialBack { to, .. } => Some(to.ip()),
        _ => None,
    });
    let probed: Vec<_> = probed.collect();
    assert!(probed.len() <= PROBES_MAX, "{} probes", probed.len());
    assert!(
        !probed.iter().any(|ip| ip.is_loopback() || ip.is_multicast() || ip.is_unspecified()),
        "{probed:?}"
    );
}

/// A certificate in DER, or certificates and revocation lists in PEM.
///
/// # Panics
///
/// If one that has facts has no pin, or does not survive PEM.
pub fn certificate(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data) {
        drop(crl_from_pem(text));
        for certificate in Certificate::read_pem_bundle(text).unwrap_or_default() {
            drop(certificate.parse());
        }
    }
    let Ok(certificate) = Certificate::from_der(data) else { return };
    assert_eq!(certificate.der(), data);
    if certificate.parse().is_ok() {
        assert!(certificate.spki_sha256().is_ok(), "whose facts are known, its pin is");
    }
    assert!(!format!("{certificate:?}").is_empty());
    assert_eq!(Certificate::read_pem_bundle(&certificate.to_pem()), Ok(vec![certificate]));
}
