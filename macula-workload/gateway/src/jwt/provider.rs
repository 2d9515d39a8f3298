//! Keys of an OpenID provider, by its discovery document.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::jwk::{Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::{Error, Result};
use parking_lot::Mutex;
use reqwest::Url;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::claims::ANY_TENANT;
use crate::error::misconfigured;

/// Time after which the keys are fetched again, so that a withdrawn key ends.
const KEYS_AGE_MAX: Duration = Duration::from_secs(600);

/// Minimum time between two fetches. Any client can name an unknown key.
const FETCH_INTERVAL: Duration = Duration::from_secs(30);

/// The same while no key is known.
const FIRST_FETCH_INTERVAL: Duration = Duration::from_secs(1);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which a token with a known key waits for newer keys.
const REFRESH_WAIT: Duration = Duration::from_secs(1);

/// Time by which the clock of a provider may be behind ours.
const CLOCK_MARGIN: Duration = Duration::from_secs(5);

/// Maximum length of a document of the provider, in bytes.
const DOCUMENT_LEN_MAX: usize = 1 << 20;

pub(super) struct TokenKey {
    pub(super) id: Option<String>,
    /// Issuer for which alone the key may sign. Entra names it, because its tenants can have keys of their own.
    pub(super) issuer: Option<String>,
    pub(super) key: DecodingKey,
    pub(super) algorithms: Vec<Algorithm>,
}

pub(super) struct IdentityProvider {
    issuer: String,
    /// `None` if the discovery document names it.
    keys_url: Option<String>,
    client: reqwest::Client,
    /// Lock that the task of a fetch holds.
    fetch: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    keys: Vec<Arc<TokenKey>>,
    fresh_until: Option<Instant>,
    next_fetch: Option<Instant>,
    /// Time since the epoch at which the last fetch has ended.
    fetched_at: Duration,
    /// Reason why the last fetch has failed.
    failure: Option<String>,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeyDocument {
    keys: Vec<Value>,
}

impl IdentityProvider {
    pub(super) fn new(issuer: &str, keys_url: Option<&str>) -> Result<Self> {
        // A redirect must not leave TLS either. A provider on loopback needs no certificates, which a container may lack.
        let client = match secure_url(keys_url.unwrap_or(issuer))?.scheme() {
            "https" => reqwest::Client::builder().https_only(true),
            _ => reqwest::Client::builder()
                .no_proxy()
                .redirect(reqwest::redirect::Policy::none())
                .tls_certs_only([]),
        };
        let client = client
            .timeout(REQUEST_TIMEOUT)
            .user_agent("macula-gateway")
            .build()
            .map_err(Error::other)?;

        Ok(Self {
            issuer: issuer.to_owned(),
            keys_url: keys_url.map(str::to_owned),
            client,
            fetch: Arc::default(),
            state: Mutex::default(),
        })
    }

    /// Returns the keys with an id, or all for a token without one. The error says that there may be such a key.
    pub(super) async fn keys(
        self: &Arc<Self>,
        id: Option<&str>,
        issued_at: impl FnOnce() -> Option<Duration>,
    ) -> Result<Vec<Arc<TokenKey>>> {
        let asked_at = TokioClock.since_epoch();
        let matching = || {
            let state = self.state.lock();
            Vec::from_iter(
                state.keys.iter().filter(|key| id.is_none() || key.id.as_deref() == id).cloned(),
            )
        };

        if matching().is_empty() {
            self.refresh().await;
        } else if self.state.lock().fresh_until.is_none_or(|until| until < TokioClock.now()) {
            drop(tokio::time::timeout(REFRESH_WAIT, self.refresh()).await);
        }

        let keys = matching();
        if !keys.is_empty() {
            return Ok(keys);
        }
        let failure = self.state.lock().failure.clone();
        if let Some(reason) = failure {
            return Err(Error::other(reason));
        }

        // A provider may use a new key at once. Only a fetch after the issue of a token can tell that its key is none.
        let fetched_at = self.state.lock().fetched_at;
        let may_be_newer = |time: Duration| time.saturating_add(CLOCK_MARGIN) > fetched_at;
        if fetched_at < asked_at && issued_at().is_some_and(may_be_newer) {
            return Err(Error::other(
                "the key of the token is unknown, and the next fetch of the keys comes within 30 s",
            ));
        }
        Ok(keys)
    }

    /// Waits for a running fetch, and makes one if its time has come. A caller that gives up does not cancel it.
    async fn refresh(self: &Arc<Self>) {
        let turn = Arc::clone(&self.fetch).lock_owned().await;
        let is_too_early = self.state.lock().next_fetch.is_some_and(|next| next > TokioClock.now());
        if is_too_early {
            return;
        }

        let provider = Arc::clone(self);
        let fetch = async move {
            let fetched = provider.fetch_keys().await;
            let now = TokioClock.now();
            let mut state = provider.state.lock();
            match fetched {
                Ok(keys) => {
                    state.keys = keys;
                    state.fresh_until = Some(now + KEYS_AGE_MAX);
                    state.failure = None;
                }
                Err(error) => {
                    tracing::warn!(
                        issuer = provider.issuer,
                        ?error,
                        "cannot fetch the keys of the identity provider: known keys stay valid"
                    );
                    state.failure =
                        Some(format!("cannot fetch the keys of {}: {error:?}", provider.issuer));
                }
            }

            let interval =
                if state.keys.is_empty() { FIRST_FETCH_INTERVAL } else { FETCH_INTERVAL };
            state.next_fetch = Some(now + interval);
            state.fetched_at = TokioClock.since_epoch();
            drop(turn);
        };
        drop(tokio::spawn(fetch).await);
    }

    async fn discover_keys_url(&self) -> Result<String> {
        let base = self.issuer.trim_end_matches('/').replace(ANY_TENANT, "common");
        let url = format!("{base}/.well-known/openid-configuration");
        let DiscoveryDocument { issuer, jwks_uri } = self.get(&url).await?;
        if issuer != self.issuer {
            return Err(misconfigured(format!(
                "the provider calls itself {issuer:?}: give `Jwt::issuer` exactly that, or use `Jwt::keys_url`"
            )));
        }
        Ok(jwks_uri)
    }

    async fn fetch_keys(&self) -> Result<Vec<Arc<TokenKey>>> {
        let jwks_uri = match &self.keys_url {
            Some(url) => url.clone(),
            None => self.discover_keys_url().await?,
        };

        let KeyDocument { keys } = self.get(&jwks_uri).await?;
        let keys: Vec<_> = keys.into_iter().filter_map(signing_key).map(Arc::new).collect();
        if keys.is_empty() {
            Err(Error::other(format!("{jwks_uri} has no public key for signatures")))
        } else {
            Ok(keys)
        }
    }

    async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T> {
        let response = self.client.get(secure_url(url)?).send().await;
        let mut response =
            response.and_then(reqwest::Response::error_for_status).map_err(Error::other)?;

        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(Error::other)? {
            body.extend(chunk);
            if body.len() > DOCUMENT_LEN_MAX {
                return Err(Error::other(format!("{url} has more than {DOCUMENT_LEN_MAX} bytes")));
            }
        }

        macula_core::json_scan::parse(&body)
            .map_err(|error| Error::other(format!("{url} is malformed: {error}")))
    }
}

/// Reads a key; `None` if it is for encryption, of an unknown type, or a published secret.
fn signing_key(mut document: Value) -> Option<TokenKey> {
    // Some providers pad the modulus, or begin it with the zero of a signed number. The library accepts neither.
    if let Some(Value::String(modulus)) = document.get_mut("n") {
        let bytes = BASE64URL_NOPAD.decode(modulus.trim_end_matches('=').as_bytes()).ok()?;
        *modulus = BASE64URL_NOPAD.encode(bytes.strip_prefix(&[0]).unwrap_or(&bytes));
    }

    let issuer = document.get("issuer").and_then(Value::as_str).map(str::to_owned);
    let jwk: Jwk = serde_json::from_value(document).ok()?;
    let key =
        DecodingKey::from_jwk(&jwk).ok().filter(|key| key.family() != AlgorithmFamily::Hmac)?;
    let algorithms = match jwk.common.key_algorithm {
        Some(algorithm) => vec![algorithm.try_into().ok()?],
        None => key.family().algorithms().to_vec(),
    };
    let signs = jwk.common.public_key_use.is_none_or(|usage| usage == PublicKeyUse::Signature);
    let is_of_signatures =
        |it: &KeyOperations| matches!(it, KeyOperations::Sign | KeyOperations::Verify);
    let verifies = jwk.common.key_operations.is_none_or(|all| all.iter().any(is_of_signatures));
    (signs && verifies).then_some(TokenKey { id: jwk.common.key_id, issuer, key, algorithms })
}

fn secure_url(text: &str) -> Result<Url> {
    let is_loopback = |host: &str| {
        host == "localhost"
            || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    let is_secure = |url: &Url| {
        url.scheme() == "https"
            || (url.scheme() == "http" && url.host_str().is_some_and(is_loopback))
    };
    Url::parse(text).ok().filter(is_secure).ok_or_else(|| {
        misconfigured(format!("{text:?} is no URL with `https`, nor one on loopback"))
    })
}
