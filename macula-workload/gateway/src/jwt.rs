//! Authentication by JSON Web Tokens.

mod provider;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::json_scan::{self, check_nesting};
use macula_workload::{Error, Result, User};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use self::provider::{IdentityProvider, TokenKey};
use crate::auth::{Authenticator, time_left};
use crate::error::misconfigured;
use crate::json::DEPTH_MAX;

/// Claims that describe the token, and not its user.
const REGISTERED_CLAIMS: [&str; 7] = ["iss", "aud", "sub", "exp", "nbf", "iat", "jti"];

/// Maximum length of the encoded header of a token, in bytes. The header is parsed before any signature is checked.
const HEADER_LEN_MAX: usize = 16 << 10;

/// Minimum length of a secret, in bytes: that of the hash of HS256.
const SECRET_LEN_MIN: usize = 32;

/// [`Authenticator`] for JSON Web Tokens. The id of the user is the claim `sub`. Clones share the keys.
///
/// A token needs the right issuer and audience, and an expiry. The key decides which algorithms are valid.
/// The reasons for refused tokens are in the log at the level `debug`.
///
/// ```
/// # use macula_gateway::Jwt;
/// let jwt = Jwt::issuer("https://id.example.com/realms/games", "arena")?.claims(["org", "roles"]);
/// # macula_workload::Result::<()>::Ok(())
/// ```
#[derive(derive_more::Debug, Clone)]
#[debug("Jwt({issuer:?}, {audience:?})")]
#[doc(alias("OIDC", "OAuth", "JWKS"))]
pub struct Jwt {
    issuer: String,
    audience: String,
    keys: TokenKeySource,
    claims: Option<Vec<String>>,
}

#[derive(Clone)]
enum TokenKeySource {
    Secret { signing: EncodingKey, verifying: Arc<TokenKey> },
    Provider(Arc<IdentityProvider>),
}

impl Jwt {
    /// Accepts the tokens that an OpenID provider has issued for an audience. `issuer` is exactly the claim `iss`.
    ///
    /// The keys are fetched for the first token, after ten minutes, and for an unknown key at most every 30 s.
    /// A failed fetch keeps the old keys.
    ///
    /// # Errors
    ///
    /// [`Invalid`](macula_workload::ErrorCode::Invalid) unless the issuer is a URL with `https`, or one on loopback.
    pub fn issuer(issuer: &str, audience: &str) -> Result<Self> {
        let provider = IdentityProvider::new(issuer)?;
        Ok(Self::new(issuer, audience, TokenKeySource::Provider(provider.into())))
    }

    /// Accepts the tokens that are signed with a shared secret (HS256), for instance by [`sign`](Self::sign).
    ///
    /// # Errors
    ///
    /// [`Invalid`](macula_workload::ErrorCode::Invalid) for a secret of fewer than 32 bytes.
    pub fn secret(secret: impl AsRef<[u8]>, issuer: &str, audience: &str) -> Result<Self> {
        let secret = secret.as_ref();
        if secret.len() < SECRET_LEN_MIN {
            return Err(misconfigured(format!(
                "a secret for tokens needs {SECRET_LEN_MIN} random bytes, and this one has {}",
                secret.len()
            )));
        }

        let key = TokenKey {
            id: None,
            key: DecodingKey::from_secret(secret).map_err(misconfigured)?,
            algorithms: vec![Algorithm::HS256],
        };
        let signing = EncodingKey::from_secret(secret).map_err(misconfigured)?;
        Ok(Self::new(issuer, audience, TokenKeySource::Secret { signing, verifying: key.into() }))
    }

    /// Gives users only these claims of their tokens. By default they get all, and a token fails if they exceed 2 KiB.
    #[must_use]
    pub fn claims(mut self, names: impl IntoIterator<Item: Into<String>>) -> Self {
        self.claims.get_or_insert_default().extend(names.into_iter().map(Into::into));
        self
    }

    /// Returns a token with the id and the claims of a user, which is valid for a time.
    ///
    /// # Errors
    ///
    /// [`Invalid`](macula_workload::ErrorCode::Invalid) without a [secret](Self::secret).
    pub fn sign(&self, user: &User, lifetime: Duration) -> Result<String> {
        let TokenKeySource::Secret { signing: key, .. } = &self.keys else {
            return Err(misconfigured("only the provider signs its tokens: use `Jwt::secret`"));
        };

        let expiry_s = TokioClock.since_epoch().saturating_add(lifetime).as_secs();
        let registered = [
            ("iss", json!(self.issuer)),
            ("aud", json!(self.audience)),
            ("sub", json!(user.id())),
            ("exp", json!(expiry_s)),
        ];
        let mut claims = user.claims().clone();
        claims.extend(registered.map(|(name, value)| (name.to_owned(), value)));
        jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, key).map_err(Error::other)
    }

    fn new(issuer: &str, audience: &str, keys: TokenKeySource) -> Self {
        // The library panics without a choice, if another crate enables its second provider. An earlier choice stays.
        jsonwebtoken::crypto::aws_lc::DEFAULT_PROVIDER.install_default().ok();
        Self { issuer: issuer.to_owned(), audience: audience.to_owned(), keys, claims: None }
    }

    fn verify(&self, token: &str, key: &TokenKey) -> Option<Map<String, Value>> {
        let mut validation = Validation {
            algorithms: key.algorithms.clone(),
            validate_nbf: true,
            ..Validation::default()
        };
        validation.set_required_spec_claims(&["iss", "aud", "sub", "exp"]);
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);

        // A provider also signs claims that its users edit. So the library returns the text, which is checked before it is parsed.
        let verified = jsonwebtoken::decode::<Box<RawValue>>(token, &key.key, &validation);
        let claims = verified.map_err(log_refusal).ok()?.claims;
        json_scan::parse(claims.get().as_bytes()).map_err(log_refusal).ok()
    }

    fn user_of(&self, claims: &Map<String, Value>) -> Result<Option<User>> {
        let id = claims.get("sub").and_then(Value::as_str).unwrap_or_default();
        let Ok(mut user) = User::new(id).map_err(log_refusal) else { return Ok(None) };

        for (name, value) in claims {
            let is_kept = match &self.claims {
                Some(kept) => kept.contains(name),
                None => !REGISTERED_CLAIMS.contains(&name.as_str()),
            };
            if is_kept {
                user = user
                    .with_claim(name, value)
                    .map_err(|error| misconfigured(format!("{error}, with `Jwt::claims`")))?;
            }
        }

        let expiry_s = claims
            .get("exp")
            .and_then(Value::as_f64)
            .unwrap_or_default()
            .clamp(0.0, u32::MAX.into());
        let user = user.with_expiry(UNIX_EPOCH + Duration::from_secs_f64(expiry_s));

        // The library allows a minute for clocks, which is meant only for the start of a token. So the end is checked again.
        let has_expired = time_left(&user).is_none();
        Ok(if has_expired { None } else { Some(user) })
    }
}

impl Authenticator for Jwt {
    fn authenticate(&self, token: String) -> BoxFuture<'_, Result<Option<User>>> {
        Box::pin(async move {
            let Some(header) = read_header(&token) else {
                return Ok(None);
            };

            let keys = match &self.keys {
                TokenKeySource::Secret { verifying, .. } => vec![Arc::clone(verifying)],
                TokenKeySource::Provider(provider) => provider.keys(header.kid.as_deref()).await?,
            };
            if keys.is_empty() {
                log_refusal("the provider has no such key");
            }

            match keys.iter().find_map(|key| self.verify(&token, key)) {
                Some(claims) => self.user_of(&claims),
                None => Ok(None),
            }
        })
    }
}

/// Reads the header, which anyone can have written.
fn read_header(token: &str) -> Option<Header> {
    let encoded = token.split('.').next()?;
    if encoded.len() > HEADER_LEN_MAX {
        log_refusal(format_args!("the header has more than {HEADER_LEN_MAX} bytes"));
        return None;
    }

    let json = data_encoding::BASE64URL_NOPAD.decode(encoded.as_bytes());
    let json = json.map_err(log_refusal).ok()?;
    check_nesting(&json, DEPTH_MAX).map_err(log_refusal).ok()?;
    jsonwebtoken::decode_header(token).map_err(log_refusal).ok()
}

fn log_refusal(reason: impl std::fmt::Display) {
    tracing::debug!(%reason, "refused a token");
}
