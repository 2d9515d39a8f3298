//! The routes, and how requests are answered.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use macula_core::escape;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::super::context::NodeContext;
use super::super::exact_value::ExactValue;
use super::super::handlers;
use super::super::limits::AdminLimits;
use super::super::request::{RequestFailure, with};
use super::super::streams::EventStream;
use super::api::{AdminRoute, Method, ROUTES};
use super::clients::ClientActivity;
use super::guard::{Guard, HttpDenyReason, RequestEffect};
use super::{console, openapi, sse};
use crate::health::Health;

/// Time limit for a client to send a request.
pub(super) const REQUEST_WITHIN: Duration = Duration::from_secs(10);

/// The longest body of a request, in bytes.
const BODY_LEN_MAX: usize = 8 << 20;

/// Maximum number of readiness probes that are answered concurrently, and of requests for metrics. Further ones wait.
const MONITORING_MAX: usize = 4;

/// The media type of the text format of Prometheus.
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The body of a response.
pub(super) type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Reason for an error response.
enum ApiFailure {
    Refused(HttpDenyReason),
    Declined(RequestFailure),
    Other(StatusCode, String),
}

impl From<HttpDenyReason> for ApiFailure {
    fn from(refused: HttpDenyReason) -> Self {
        Self::Refused(refused)
    }
}

impl From<RequestFailure> for ApiFailure {
    fn from(declined: RequestFailure) -> Self {
        Self::Declined(declined)
    }
}

impl ApiFailure {
    fn into_response(self) -> Response<Body> {
        let (status, why) = match self {
            Self::Refused(refused) => (refused.status(), refused.to_string()),
            Self::Declined(RequestFailure::Wrong(why)) => (StatusCode::BAD_REQUEST, why),
            Self::Declined(RequestFailure::Failed(why)) => (StatusCode::SERVICE_UNAVAILABLE, why),
            Self::Other(status, why) => (status, why),
        };
        let mut response = json_response(status, &json!({ "error": why }));
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// Returns a response with a text of this media type.
pub(super) fn response(
    status: StatusCode,
    media: &'static str,
    text: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Full::new(text.into()).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media));
    response
}

/// Returns a response with a JSON body. The body has no hidden characters, since people read it on
/// terminals too.
fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    response(status, "application/json", escape::json(&value.to_string()).into_owned())
}

/// Adds the headers that all answers have: nothing is cached, guessed, or shown in a frame.
fn add_headers(headers: &mut HeaderMap) {
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    let plain = [
        ("x-content-type-options", "nosniff"),
        ("x-frame-options", "DENY"),
        ("referrer-policy", "no-referrer"),
    ];
    for (name, value) in plain {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
}

/// Answers the requests to a node.
pub(super) struct Router {
    about: Arc<OnceLock<NodeContext>>,
    guard: Guard,
    limits: AdminLimits,
    probes: Semaphore,
    scrapes: Semaphore,
}

impl Router {
    pub(super) fn new(
        about: Arc<OnceLock<NodeContext>>,
        guard: Guard,
        limits: AdminLimits,
    ) -> Self {
        let (probes, scrapes) = (Semaphore::new(MONITORING_MAX), Semaphore::new(MONITORING_MAX));
        Self { about, guard, limits, probes, scrapes }
    }

    /// Answers a request.
    pub(super) async fn answer(
        &self,
        from: SocketAddr,
        client: &ClientActivity,
        request: Request<Incoming>,
    ) -> Response<Body> {
        client.touch();
        let answered = Box::pin(self.route(from, client, request)).await;
        client.touch();
        let mut response = answered.unwrap_or_else(ApiFailure::into_response);
        add_headers(response.headers_mut());
        response
    }

    async fn route(
        &self,
        from: SocketAddr,
        client: &ClientActivity,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, ApiFailure> {
        let path = request.uri().path().to_owned();
        // A response to `HEAD` is that to `GET` without its body.
        let name = match request.method().as_str() {
            "HEAD" => "GET",
            // HAProxy probes with this method, unless it is configured otherwise.
            "OPTIONS" if matches!(&*path, "/healthz" | "/readyz") => "GET",
            name => name,
        };
        let mut allowed = Vec::new();
        for route in ROUTES {
            let Some(parameters) = path_parameters(route.path, &path) else { continue };
            if route.method.name() == name {
                return self.api(route, &parameters, from, client, request).await;
            }
            allowed.push(route.method.name());
        }
        if allowed.is_empty() {
            if name == "GET" {
                return self.page(&path, request.headers()).await;
            }
            allowed.push("GET");
        }
        let why = format!("this path has other methods: {}", allowed.join(", "));
        let mut refused = ApiFailure::Other(StatusCode::METHOD_NOT_ALLOWED, why).into_response();
        refused
            .headers_mut()
            .extend(HeaderValue::try_from(allowed.join(", ")).map(|all| (ALLOW, all)));
        Ok(refused)
    }

    /// Answers a request outside of `/api`.
    async fn page(&self, path: &str, headers: &HeaderMap) -> Result<Response<Body>, ApiFailure> {
        match path {
            "/healthz" => {
                self.guard.check(headers, RequestEffect::Probe)?;
                Ok(response(StatusCode::OK, "text/plain; charset=utf-8", "ok\n"))
            }
            "/readyz" => self.readyz(headers).await,
            "/metrics" => self.metrics(headers).await,
            "/api/v1/openapi.json" => {
                self.guard.check(headers, RequestEffect::Read)?;
                Ok(json_response(StatusCode::OK, &openapi::document()))
            }
            _ => {
                self.guard.serves_all_paths()?;
                console::file(path).ok_or_else(|| {
                    let why = "unknown path: see /console and /api/v1/openapi.json";
                    ApiFailure::Other(StatusCode::NOT_FOUND, why.to_owned())
                })
            }
        }
    }

    fn about(&self) -> Result<&NodeContext, ApiFailure> {
        self.about.get().ok_or_else(|| RequestFailure::failed("the node is starting").into())
    }

    /// Returns the readiness of the node. The findings are included only for clients that may read.
    async fn readyz(&self, headers: &HeaderMap) -> Result<Response<Body>, ApiFailure> {
        self.guard.check(headers, RequestEffect::Probe)?;
        let _turn = self.probes.acquire().await;
        let health = match self.about.get() {
            Some(about) => about.health.now().await,
            None => Health::starting(),
        };
        let status = match health.is_ready() {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        let mut answer = json!({ "ready": health.is_ready() });
        if self.guard.may_read(headers) {
            answer = with(answer, "findings", Some(json!(health.problems().collect::<Vec<_>>())));
            answer = with(answer, "warnings", Some(json!(health.warnings().collect::<Vec<_>>())));
        }
        Ok(json_response(status, &answer))
    }

    async fn metrics(&self, headers: &HeaderMap) -> Result<Response<Body>, ApiFailure> {
        self.guard.check(headers, RequestEffect::Metrics)?;
        let _turn = self.scrapes.acquire().await;
        match handlers::metrics(self.about()?).await {
            Some(text) => Ok(response(StatusCode::OK, PROMETHEUS, text)),
            None => {
                let why = "this program has another metrics recorder, or has not called telemetry::install";
                Err(ApiFailure::Other(StatusCode::NOT_IMPLEMENTED, why.to_owned()))
            }
        }
    }

    async fn api(
        &self,
        route: &'static AdminRoute,
        path: &[(&str, &str)],
        from: SocketAddr,
        client: &ClientActivity,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, ApiFailure> {
        let access =
            if route.method == Method::Get { RequestEffect::Read } else { RequestEffect::Change };
        let by = format!("HTTP from {from}");
        if let Err(refused) = self.guard.check(request.headers(), access) {
            if let (RequestEffect::Change, Some(about)) = (access, self.about.get()) {
                handlers::deny(&about.mesh, route.command, &by, &refused.to_string());
            }
            return Err(refused.into());
        }
        // The permit also limits the memory of bodies.
        let _turn = self
            .limits
            .http_request(route.command)
            .map_err(|why| ApiFailure::Other(StatusCode::TOO_MANY_REQUESTS, why))?;
        let _busy = client.busy();
        let path = decoded(path)?;
        let query = request.uri().query().unwrap_or_default().as_bytes();
        let mut query: Vec<(String, String)> = form_urlencoded::parse(query).into_owned().collect();
        sse::resume(route, request.headers(), &mut query);
        let body = body(request.into_body()).await?;
        let request = route.request(&path, &query, body).map_err(RequestFailure::Wrong)?;
        let about = self.about()?;
        if route.is_stream {
            let permit = self.limits.http_stream(route.command, client.busy())?;
            let (first, events) = Box::pin(EventStream::open(about, request, permit)).await?;
            return Ok(sse::stream(&first, events));
        }
        let answer = Box::pin(handlers::answer(about, &by, request)).await?;
        let missed =
            handlers::crdt::missed_level(&answer).filter(|_| route.command == "crdt_update");
        let status =
            if missed.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
        Ok(json_response(status, &with(answer, "error", missed)))
    }
}

/// Matches a path with the pattern of a route. Returns the parameters by name, still encoded. The
/// last one may have several segments: `{*name}`.
fn path_parameters<'a>(
    pattern: &'static str,
    path: &'a str,
) -> Option<Vec<(&'static str, &'a str)>> {
    let (mut parameters, mut rest) = (Vec::new(), path);
    for part in pattern.split('/').skip(1) {
        rest = rest.strip_prefix('/')?;
        let end =
            if part.starts_with("{*") { rest.len() } else { rest.find('/').unwrap_or(rest.len()) };
        let (segment, after) = rest.split_at_checked(end)?;
        rest = after;
        match part.strip_prefix('{').and_then(|part| part.strip_suffix('}')) {
            Some(name) if !segment.is_empty() => {
                parameters.push((name.trim_start_matches('*'), segment));
            }
            None if segment == part => {}
            _ => return None,
        }
    }
    rest.is_empty().then_some(parameters)
}

/// Decodes the parameters of a path.
fn decoded(parameters: &[(&str, &str)]) -> Result<Vec<(String, String)>, RequestFailure> {
    let decode = |&(name, text): &(&str, &str)| {
        let text = percent_decode_str(text).decode_utf8();
        let text = text.map_err(|error| RequestFailure::Wrong(format!("{name}: {error}")))?;
        Ok((name.to_owned(), text.into_owned()))
    };
    parameters.iter().map(decode).collect()
}

/// Reads the body of a request: a JSON object, or nothing.
async fn body(body: Incoming) -> Result<Map<String, Value>, ApiFailure> {
    let body = timeout(REQUEST_WITHIN, Limited::new(body, BODY_LEN_MAX).collect()).await;
    let body = body.map_err(|_elapsed| {
        let why = format!("the request body was incomplete after {} s", REQUEST_WITHIN.as_secs());
        ApiFailure::Other(StatusCode::REQUEST_TIMEOUT, why)
    })?;
    let body = body.map_err(|error| {
        let status = match error.is::<LengthLimitError>() {
            true => StatusCode::PAYLOAD_TOO_LARGE,
            false => StatusCode::BAD_REQUEST,
        };
        ApiFailure::Other(status, format!("cannot read the request body: {error}"))
    })?;
    let body = body.to_bytes();
    ExactValue::check_integers(&body).map_err(RequestFailure::Wrong)?;
    match body {
        empty if empty.is_empty() => Ok(Map::new()),
        body => serde_json::from_slice(&body).map_err(|error| {
            RequestFailure::Wrong(format!("the body is not a JSON object: {error}")).into()
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::super::api::{AdminRoute, ROUTES};
    use super::path_parameters;

    #[test]
    fn route_patterns_match_segments_and_rest_of_path() {
        let found = |pattern, path| path_parameters(pattern, path);
        assert_eq!(found("/kv", "/kv"), Some(vec![]));
        assert_eq!(found("/kv/{*key}", "/kv/a/b"), Some(vec![("key", "a/b")]));
        assert_eq!(found("/a/{x}/{*y}", "/a/1/2/3"), Some(vec![("x", "1"), ("y", "2/3")]));
        assert_eq!(found("/a/{x}/b", "/a/1/b"), Some(vec![("x", "1")]));
        for (pattern, path) in [
            ("/kv", "/kv/"),
            ("/kv", "/kvx"),
            ("/kv/{*key}", "/kv"),
            ("/kv/{*key}", "/kv/"),
            ("/a/{x}/b", "/a//b"),
            ("/a/{x}/b", "/a/1/2/b"),
            ("/a/{x}", "/a/1/2"),
        ] {
            assert_eq!(found(pattern, path), None, "{pattern} {path}");
        }
    }

    #[test]
    fn each_path_matches_patterns_of_one_route_only() {
        for route in ROUTES {
            let path = route.path.replace(['{', '}', '*'], "");
            let matches = |of: &&AdminRoute| path_parameters(of.path, &path).is_some();
            let mut matching = ROUTES.iter().filter(matches);
            assert!(matching.all(|of| of.path == route.path), "{}", route.path);
        }
    }
}
