//! Bodies of the fuzz targets `gateway` and `gateway_http`: all parsers that a client reaches, and the state machine of a socket.

#![expect(clippy::unwrap_used, reason = "a violated property is a panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderValue};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::{json_scan, wire};
use macula_workload::User;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::config::Limits;
use crate::error::{ClientFailure, ClientResult};
use crate::json::{self, JsonText};
use crate::patch::{self, ViewChange};
use crate::proto::{ClientConnection, GatewayPhase, Input, Output};
use crate::proxy::TrustedProxies;
use crate::wire::{ClientFrame, GatewayFrame, ProtocolRevision};

const OPEN_MAX: usize = 2;
const TOKEN_LIFETIME: Duration = Duration::from_secs(30);

/// Runs a socket. Each line is a frame of the client, or an event: `wait`, `reply`, `job`, `abort`, `fail`, `drain` or `cancel`.
///
/// # Panics
///
/// If the socket acts without a valid token, exceeds a limit, acts after its end, or changes a body.
pub fn fuzz(data: &[u8]) {
    let limits = Limits {
        connection_calls_max: OPEN_MAX,
        connection_streams_max: OPEN_MAX,
        frame_rate_max: 8,
        ..Limits::default()
    };
    let mut now = TokioClock.now();
    let mut machine = ClientConnection::new(now, limits);
    let mut model = SocketModel::default();

    for line in String::from_utf8_lossy(data).lines() {
        if line == "wait" {
            now += Duration::from_secs(8);
            machine.handle_timeout(now);
        } else if let Some(input) = model.input(line) {
            machine.handle(now, input);
        }

        while let Some(output) = machine.poll_output() {
            if let Some(input) = model.check(now, output) {
                machine.handle(now, input);
            }
        }

        // An open socket always has a timer in the future, and a closed one has none.
        assert_eq!(
            machine.poll_timeout().map(|(at, _)| at > now),
            (!model.is_closed).then_some(true)
        );
    }
}

/// Reads two lines as bodies of `POST` and versions of a view, and the first one also as a proxy's header and as a token.
///
/// # Panics
///
/// If a body changes, a patch is wrong or too long, a client chooses its address, or a token passes without a signature.
pub fn fuzz_http(data: &[u8]) {
    let mut lines = data.splitn(2, |byte| *byte == b'\n');
    let first = lines.next().unwrap_or_default();
    let second = lines.next().unwrap_or_default();

    let accept = |body| echo(serde_json::from_slice(body).ok()?).ok();
    if let Some(old) = accept(first)
        && let Some(new) = accept(second)
    {
        check_patch(old.get(), new.get());
    }
    check_address_header(first);
    #[cfg(feature = "jwt")]
    check_token(first);
}

/// Checks the patches between two values against another implementation of RFC 6902.
pub(crate) fn check_patch(old: &str, new: &str) {
    let parse = |text: &str| json_scan::parse::<Value>(text.as_bytes()).unwrap();
    for revision in [ProtocolRevision::First, ProtocolRevision::Second] {
        match patch::diff(old, new, revision) {
            ViewChange::None => assert_eq!(parse(old), parse(new)),
            ViewChange::Whole => assert_ne!(old, new),
            ViewChange::Patch(text) => {
                assert!(text.get().len() < new.len());
                let mut view = parse(old);
                apply_patch(&mut view, &parse(text.get()), revision);
                assert_eq!(view, parse(new));
            }
        }
    }
}

/// Applies a patch as a client of a revision does.
pub(crate) fn apply_patch(view: &mut Value, operations: &Value, revision: ProtocolRevision) {
    for operation in operations.as_array().unwrap() {
        let text = |field| operation.get(field).and_then(Value::as_str).unwrap();
        let number = |field| usize::try_from(operation.get(field)?.as_u64()?).ok();
        let is_of_first = ["add", "remove", "replace"].contains(&text("op"));
        assert!(is_of_first || revision > ProtocolRevision::First, "{operation}");

        if !["append", "splice"].contains(&text("op")) {
            json_patch::patch(view, &[serde_json::from_value(operation.clone()).unwrap()]).unwrap();
            continue;
        }
        let target = view.pointer_mut(text("path")).unwrap();
        let mut characters = Vec::from_iter(target.as_str().unwrap().chars());
        let at = number("at").unwrap_or(characters.len());
        characters.splice(at..at + number("remove").unwrap_or(0), text("value").chars());
        *target = String::from_iter(characters).into();
    }
}

/// Checks that no header of a client changes the address that a proxy appends to it.
fn check_address_header(sent: &[u8]) {
    let proxy = IpAddr::from([10, 0, 0, 1]);
    let client = IpAddr::from([192, 0, 2, 1]);

    for (name, appended) in [("x-forwarded-for", ", 192.0.2.1"), ("forwarded", ",for=192.0.2.1")] {
        let proxies = TrustedProxies::new(&[proxy.to_string()], name).unwrap();
        let client_of = |line: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_bytes(line).ok()?);
            Some(proxies.client_of(proxy, &headers))
        };
        if client_of(sent).is_some() {
            assert_eq!(client_of(&[sent, appended.as_bytes()].concat()), Some(client));
        }
    }
}

/// Checks a text as the header of an unsigned token, and as the claims of a signed one.
#[cfg(feature = "jwt")]
fn check_token(json: &[u8]) {
    use futures_util::FutureExt as _;

    use crate::{Authenticator as _, Jwt};

    let secret = [1; 32];
    let jwt = Jwt::secret(secret, "app", "app").unwrap();
    let user_of = |token| jwt.authenticate(token).now_or_never().unwrap().ok().flatten();

    let header = data_encoding::BASE64URL_NOPAD.encode(json);
    assert!(user_of(format!("{header}.e30.")).is_none());

    let Ok(claims) = serde_json::from_slice::<&RawValue>(json) else { return };
    let key = jsonwebtoken::EncodingKey::from_secret(&secret).unwrap();
    let header = jsonwebtoken::Header::new(jsonwebtoken::Algorithm::HS256);
    if let Some(user) = user_of(jsonwebtoken::encode(&header, &claims, &key).unwrap()) {
        let claims: Value = json_scan::parse(json).unwrap();
        assert!(user.claims().iter().all(|(name, value)| claims.get(name) == Some(value)));
    }
}

#[derive(Default)]
struct SocketModel {
    /// First user, and the end of the last token.
    token: Option<(String, Instant)>,
    calls: BTreeMap<u64, GatewayFrame>,
    streams: BTreeSet<u64>,
    attempts: BTreeSet<(u64, u64)>,
    last_claim: u64,
    is_closed: bool,
}

impl SocketModel {
    fn input(&mut self, line: &str) -> Option<Input> {
        if line == "job" {
            self.last_claim += 1;
        }
        let claim = self.last_claim;
        let frame = match line {
            "reply" => return self.calls.pop_first().map(|(id, end)| Input::CallEnded(id, end)),
            "drain" => return Some(Input::Phase(GatewayPhase::Draining(Duration::ZERO))),
            "cancel" => return Some(Input::Phase(GatewayPhase::Serving)),
            "job" => {
                GatewayFrame::Job { claim, job: String::new(), attempt: 1, value: echo(None).ok()? }
            }
            "abort" => GatewayFrame::Abort { claim },
            "fail" => GatewayFrame::Error(ClientFailure::forbidden()),
            _ => return Some(Input::Frame(ClientFrame::parse(line))),
        };
        Some(Input::Stream(*self.streams.first()?, frame))
    }

    fn check(&mut self, now: Instant, output: Output) -> Option<Input> {
        assert!(!self.is_closed, "{output:?} after the end");
        let is_valid = |user: &User| {
            self.token.as_ref().is_some_and(|(id, end)| id == user.id() && now < *end)
        };
        match output {
            Output::Authenticate(token) => {
                let user = User::new(&token).ok().map(|user| (user, TOKEN_LIFETIME));
                let (_, end) = self.token.get_or_insert((token, now));
                *end = now + TOKEN_LIFETIME;
                return Some(Input::Authenticated(user.ok_or_else(ClientFailure::forbidden)));
            }
            Output::Call(id, call) => {
                assert!(is_valid(&call.user) && self.calls.len() < OPEN_MAX);
                let end = echo(call.frame.body.as_deref())
                    .map_or_else(GatewayFrame::Error, GatewayFrame::reply);
                assert!(self.calls.insert(id, end).is_none());
            }
            Output::Open(id, user, _) => {
                assert!(
                    is_valid(&user) && self.streams.len() < OPEN_MAX && self.streams.insert(id)
                );
            }
            Output::Recheck(user) => assert!(is_valid(&user)),
            Output::End { id, .. } => assert!(self.streams.remove(&id)),
            Output::Result(id, result) => {
                assert!(self.streams.contains(&id) && self.attempts.remove(&(id, result.claim)));
            }
            Output::Emit(id, emit) => assert!(self.attempts.contains(&(id, emit.claim))),
            Output::Set(id, _) => assert!(self.streams.contains(&id)),
            Output::Send(Some(id), GatewayFrame::Job { claim, .. }) => {
                assert!(self.attempts.insert((id, claim)));
            }
            Output::Send(Some(id), GatewayFrame::Abort { claim }) => {
                assert!(self.attempts.remove(&(id, claim)));
            }
            Output::Send(id, frame) => {
                let sent: Value = serde_json::from_str(&frame.encode(id)).unwrap();
                assert_eq!(sent.get("id").and_then(Value::as_u64), id);
            }
            Output::Close(_) => self.is_closed = true,
        }
        None
    }
}

/// Checks that an accepted body can be stored, loaded and sent back unchanged.
fn echo(body: Option<&RawValue>) -> ClientResult<JsonText> {
    drop(json::decode::<(i128, f32, BTreeMap<u64, Result<char, ()>>)>(body));
    let value: Value = json::decode(body)?;
    let loaded: Value = wire::decode(&wire::encode_readable(&value).unwrap()).unwrap();
    let text = json::encode(&loaded, usize::MAX).unwrap();
    assert_eq!(json::decode(serde_json::from_str(text.get()).ok()), Ok(value));
    Ok(text)
}
